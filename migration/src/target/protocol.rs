//! The target's protocol without IO: an event goes in, a list of actions comes out.
//!
//! ```text
//!  Waiting ──Hello──▶ (Adopting ──MemoryAdopted──▶) Receiving ──RoundEnd{last}──▶ AwaitingDevices ──State──▶ Restoring ──Restored──▶ SendingReady ──▶ Ended{ReadyVm}
//!  post-copy: Receiving ──RoundEnd{post_copy}──▶ RegisteringMissing ──▶ AwaitingDevices ─▶ Restoring ─▶ PostCopy ──no page missing──▶ Ended{ReadyVm}
//!  any ──an unexpected frame, a wrong count, a failed connection, a failed VM──▶ Ended{ApiError}
//! ```
//!
//! Pages arrive on the control channel or, if negotiated, on page streams. A round is over when the control channel
//! delivers `RoundEnd` *and* every page stream has ended its part and was written; only then is it acknowledged, and
//! only then is a page of the next round accepted. So no older content of a page can overwrite a newer one, on whichever
//! stream they travel.
//!
//! In an upgrade the memory itself was passed with the control channel. It is taken over as soon as the hello is
//! accepted, before the source pauses; no page may arrive, and the only round is the empty one after the pause, which
//! says that the source is paused.
//!
//! No frame is trusted: a page beyond memory, a wrong round, more pages in a round than memory has, counts that
//! differ from the received pages, a page that never arrived, pages after the last round, or a different digest each
//! end the attempt. Ready is sent only if every check passed and the VM was restored.

mod discard;
mod memory;
mod reconnect;

use std::time::Duration;

use drover_proto::v1::{Blackout, EncodingReceipt, MigrationPhase, PostCopyReceipt, Progress, Receipt};
use drover_proto::{ApiError, Code};

use crate::codec::{
    ChangedBlocks, Complete, CpuDescription, Frame, HelloAck, Message, PageRequest, Ready, Refusal, RoundAck,
    RoundEnd, StateFrame, bad_frame, truncated,
};
use crate::convergence::{self, THROTTLE_MAX};
use crate::digest::{Totals, digest};
use crate::handshake::{self, Expected, Negotiated, feature};
use crate::meter;
use crate::pages::{PAGE_SIZE, PageSet};
use crate::post_copy::{FaultAction, MissingPages};
use crate::stream_auth::StreamAuth;
use crate::target::coverage::Coverage;
use crate::target::events::{Action, Event, ReadyVm};
use crate::target::switchover_times::SwitchoverTimes;

/// Interval of progress reports inside a round.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of rounds that the target accepts. Higher than the limit of any source version.
pub const ROUNDS_ACCEPTED_MAX: u32 = 16 * convergence::ROUNDS_MAX;
/// Maximum length of the dirty tracker's name in the receipt, in bytes.
const TRACKER_BYTES_MAX: usize = 16;
const _: () = assert!(
    handshake::STREAMS_MAX <= u32::BITS,
    "each stream has a bit in a mask"
);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Waiting,
    Adopting,
    Receiving,
    /// The handling of page faults is being started.
    RegisteringMissing,
    AwaitingDevices,
    Restoring,
    /// The driver is executing the final actions, which send Ready and may still fail.
    SendingReady,
    /// The VM may run, although pages are missing.
    PostCopy,
    Ended,
}

/// The state of the target's side of a migration.
#[derive(Debug)]
pub struct TargetProtocol {
    expected: Expected,
    total_pages: u64,
    state: State,
    negotiated: Negotiated,
    /// Whether the source has agreed to describe the guest's CPU, and has not done so yet.
    awaits_cpu_description: bool,
    /// Bit mask of the page streams that have ended their part of the round.
    streams_ended: u32,
    /// Bit mask of the page streams that have carried pages.
    streams_used: u32,
    covered: Coverage,
    round: u32,
    round_pages: u64,
    round_zero_pages: u64,
    totals: Totals,
    encoding: EncodingReceipt,
    bytes: u64,
    began_at: Duration,
    reported_at: Duration,
    times: SwitchoverTimes,
    done: Option<ReadyVm>,
    digest: [u8; 32],
    /// The pages that the source has declared missing so far.
    discarded: Option<MissingPages>,
    link: reconnect::Link,
    /// The pages that are still missing. Set once the whole missing set is known and discarded.
    missing_pages: Option<MissingPages>,
    /// Whether the VM was marked ready to receive a grant.
    marked_ready: bool,
    /// Bit mask of the failed page streams. A post-copy continues without them.
    broken_streams: u32,
    /// Why the requested post-copy is unavailable; otherwise empty.
    post_copy_unavailable: String,
}

impl TargetProtocol {
    /// Creates the state machine, which then waits for the source's `Hello`. Rejects an invalid layout.
    pub fn new(expected: Expected) -> Result<Self, ApiError> {
        let total_pages = handshake::total_pages(&expected.layout)?;
        Ok(Self {
            total_pages,
            expected,
            state: State::Waiting,
            negotiated: Negotiated::default(),
            awaits_cpu_description: false,
            streams_ended: 0,
            streams_used: 0,
            covered: Coverage::new(total_pages),
            round: 1,
            round_pages: 0,
            round_zero_pages: 0,
            totals: Totals::default(),
            encoding: EncodingReceipt::default(),
            bytes: 0,
            began_at: Duration::ZERO,
            reported_at: Duration::ZERO,
            times: SwitchoverTimes::default(),
            done: None,
            digest: [0; 32],
            discarded: None,
            link: reconnect::Link::default(),
            missing_pages: None,
            marked_ready: false,
            broken_streams: 0,
            post_copy_unavailable: String::new(),
        })
    }

    /// Handles one event. `now` is a monotonic time since any fixed instant. If an action fails, the rest of its list
    /// is replaced by the list that the failure returns. After an `End` no further event may follow.
    pub fn handle<'a>(&mut self, now: Duration, event: Event<'a>) -> Vec<Action<'a>> {
        if self.state == State::Ended {
            return Vec::new();
        }
        let step = match event {
            Event::Received(frame, bytes) => {
                self.bytes = self.bytes.saturating_add(bytes as u64);
                self.receive(now, frame, bytes)
            }
            Event::MemoryAdopted if self.state == State::Adopting => {
                self.state = State::Receiving;
                Ok(self.acknowledge_hello(now))
            }
            Event::MemoryAdopted => Err(ApiError::new(
                Code::Internal,
                "unexpected event: guest memory was adopted without a request",
            )),
            Event::Restored if self.state == State::Restoring => Ok(self.restored(now)),
            Event::Restored => Err(ApiError::new(
                Code::Internal,
                "unexpected event: the VM was restored without a request",
            )),
            Event::MissingRegistered if self.state == State::RegisteringMissing => {
                Ok(self.on_missing_registered(now))
            }
            Event::MissingRegistered => Err(ApiError::new(
                Code::Internal,
                "unexpected event: the VM was armed without a request",
            )),
            Event::MarkedReady => {
                self.marked_ready = true;
                Ok(Vec::new())
            }
            Event::Placed(runs) => {
                if let Some(missing_pages) = &mut self.missing_pages {
                    missing_pages.placed(now, runs);
                }
                Ok(self.missing_pages_report(now))
            }
            Event::LinkBroken(fault) => return self.on_link_broken(now, fault),
            Event::Reconnected => self.on_reconnected(now),
            Event::ConnectionFailed(fault) if fault.code == Code::LinkLost => return self.fail(fault),
            Event::ConnectionFailed(fault) | Event::VmFailed(fault) => Err(fault),
            Event::Cancelled => {
                // The VM will not run here any more, so its missing pages are no loss. A cancel from the source is
                // different: it may follow the commit.
                self.marked_ready = false;
                Err(ApiError::new(
                    Code::Cancelled,
                    "the target's VMM was asked to exit",
                ))
            }
        };
        step.unwrap_or_else(|fault| {
            let mut actions = vec![Action::Send(Message::Refusal(Refusal::from(&fault)))];
            actions.extend(self.fail(fault));
            actions
        })
    }

    fn receive<'a>(
        &mut self,
        now: Duration,
        frame: Frame<'a>,
        bytes: usize,
    ) -> Result<Vec<Action<'a>>, ApiError> {
        match (self.state, frame) {
            (_, Frame::Message(Message::Cancel(cancel))) => Ok(self.on_source_cancelled(now, cancel.fault())),
            (State::Waiting, Frame::Message(Message::Hello(hello))) => {
                self.negotiated = handshake::check(&hello, &self.expected)?;
                self.negotiated.features &= !self.link.refused_features();
                self.awaits_cpu_description = self.has_feature(feature::CPU_DESCRIPTION);
                if let (true, Err(why)) = (hello.features & feature::POST_COPY != 0, &self.expected.post_copy)
                {
                    self.post_copy_unavailable = truncated(&why.message);
                }
                self.began_at = now;
                if self.negotiated.local {
                    // The adopted memory is complete: no page is missing, and none may be sent.
                    self.covered = Coverage::new(0);
                    self.state = State::Adopting;
                    return Ok(vec![Action::AdoptMemory]);
                }
                self.state = State::Receiving;
                Ok(self.acknowledge_hello(now))
            }
            (State::Receiving, frame) if self.pages_on_control_channel() && is_memory(&frame) => {
                self.memory(now, frame, bytes)
            }
            (State::Receiving, Frame::Message(Message::Discard(pages))) => self.discard(now, &pages),
            (State::Receiving, Frame::Message(Message::RoundEnd(end))) => self.end_round(now, end),
            (State::Restoring | State::PostCopy, frame @ (Frame::Pages(_) | Frame::Zeros(_))) => {
                if let (Frame::Pages(pages), Some(missing_pages)) = (&frame, &mut self.missing_pages) {
                    missing_pages.on_content(pages.runs.pages());
                }
                self.on_missing_pages(frame)
            }
            (State::Restoring | State::PostCopy, Frame::Message(Message::PageAnswer(_)))
                if self.missing_pages.is_some() =>
            {
                self.link.on_answer();
                if let Some(missing_pages) = &mut self.missing_pages {
                    missing_pages.on_answer(now);
                }
                Ok(Vec::new())
            }
            (State::AwaitingDevices, Frame::Message(Message::State(frame))) => self.check_state(now, frame),
            (_, Frame::Message(Message::ChangedBlocks(blocks))) if self.accepts_changed_blocks() => {
                let answer = Action::Send(Message::ChangedBlocks(ChangedBlocks::default()));
                Ok(Vec::from_iter(blocks.wants_answer.then_some(answer)))
            }
            (_, Frame::Message(Message::CpuDescription(_))) if self.accepts_cpu_description() => {
                self.awaits_cpu_description = false;
                Ok(vec![Action::Send(Message::CpuDescription(
                    CpuDescription::default(),
                ))])
            }
            (State::Receiving, Frame::Message(Message::Padding(_))) => Ok(Vec::new()),
            (state, frame) => Err(bad_frame(format!(
                "the source sent {:?} while the target was {state:?}",
                frame.kind()
            ))),
        }
    }

    /// Whether a `ChangedBlocks` frame is valid now. The caller applies the frame to the VM before calling
    /// [`TargetProtocol::handle`].
    pub fn accepts_changed_blocks(&self) -> bool {
        self.state == State::Receiving && self.has_feature(feature::CHANGED_BLOCKS)
    }

    /// Whether a `CpuDescription` frame is valid now. The caller applies the frame to the VM before calling
    /// [`TargetProtocol::handle`].
    pub fn accepts_cpu_description(&self) -> bool {
        self.state == State::Receiving && self.awaits_cpu_description
    }

    fn has_feature(&self, feature: u32) -> bool {
        self.negotiated.features & feature != 0
    }

    /// Number of streams in the progress and the receipt. An unused reserve does not count.
    fn reported_streams(&self) -> u32 {
        if self.has_feature(feature::RESERVE_STREAMS) {
            self.streams_used.count_ones().max(1)
        } else {
            self.negotiated.streams.max(1)
        }
    }

    /// Whether pages arrive on the control channel.
    fn pages_on_control_channel(&self) -> bool {
        self.negotiated.streams == 0 && !self.negotiated.local
    }

    fn acknowledge_hello<'a>(&mut self, now: Duration) -> Vec<Action<'a>> {
        let Negotiated {
            version,
            streams,
            plaintext,
            features,
            ..
        } = self.negotiated;
        let token = self.expected.token;
        let mut actions = vec![Action::Send(Message::HelloAck(HelloAck {
            version,
            streams,
            token: if streams > 0 { token.to_vec() } else { Vec::new() },
            features,
            post_copy_unavailable: self.post_copy_unavailable.clone(),
        }))];
        if streams > 0 {
            actions.push(Action::AcceptStreams(StreamAuth {
                streams,
                plaintext,
                token,
            }));
        }
        actions.push(Action::PausePoint("target.after_hello"));
        actions.push(self.report(now, MigrationPhase::PreCopy));
        actions
    }

    /// Handles a frame of `bytes` bytes from a page stream. An error ends the attempt, but through the control channel:
    /// the caller passes it to [`TargetProtocol::handle`] as `ConnectionFailed`.
    pub fn stream<'a>(
        &mut self,
        now: Duration,
        stream: u32,
        frame: Frame<'a>,
        bytes: usize,
    ) -> Result<Vec<Action<'a>>, ApiError> {
        self.bytes = self.bytes.saturating_add(bytes as u64);
        let bit = 1_u32.checked_shl(stream).unwrap_or(0);
        let stream_is_open = stream < self.negotiated.streams && self.streams_ended & bit == 0;
        if !matches!(frame, Frame::Message(_)) {
            self.streams_used |= bit;
        }
        match (self.state, frame) {
            (State::PostCopy, frame @ (Frame::Pages(_) | Frame::Zeros(_))) if stream_is_open => {
                self.on_missing_pages(frame)
            }
            (State::PostCopy, Frame::Message(Message::StreamEnd(end)))
                if stream_is_open && end.last && end.round == self.round + 1 =>
            {
                self.streams_ended |= bit;
                Ok(Vec::new())
            }
            (State::Receiving, Frame::PageList(list)) if stream_is_open => self.page_list(now, list, bytes),
            (State::Receiving, frame) if stream_is_open && is_memory(&frame) => {
                self.memory(now, frame, bytes)
            }
            (State::Receiving, Frame::Message(Message::StreamEnd(end)))
                if stream_is_open && end.round == self.round =>
            {
                self.streams_ended |= bit;
                Ok(Vec::new())
            }
            (state, frame) => Err(bad_frame(format!(
                "received an unexpected {:?} frame on stream {stream} in round {} while the target was {state:?}",
                frame.kind(),
                self.round
            ))),
        }
    }

    /// Whether a frame from this page stream belongs to the next round, and must wait until the current one is over.
    pub(super) fn is_stream_ahead(&self, stream: u32) -> bool {
        self.state == State::Receiving && self.streams_ended & 1_u32.checked_shl(stream).unwrap_or(0) != 0
    }

    /// A page stream has failed. Returns whether the migration continues: in a post-copy the rest is requested over
    /// the control channel.
    pub fn tolerates_broken_stream(&mut self, stream: u32) -> bool {
        let tolerated = self.state == State::PostCopy;
        if tolerated {
            self.broken_streams |= 1_u32.checked_shl(stream).unwrap_or(0);
        }
        tolerated
    }

    /// The missing pages of a post-copy; `None` until they are registered.
    pub fn missing_pages(&self) -> Option<&MissingPages> {
        self.missing_pages.as_ref()
    }

    /// The earliest and the latest instant at which the source saved the state.
    pub fn saved_between(&self) -> (Duration, Duration) {
        self.times.saved_between()
    }

    /// Records the arrival time of a `RoundEnd`. Pass the frame to [`TargetProtocol::handle`] only once
    /// [`TargetProtocol::streams_have_ended`] is true.
    pub fn round_end_arrived(&mut self, now: Duration) {
        self.times.round_end_arrived(now);
    }

    /// Takes the pages that were still missing when the attempt ended; `None` without a post-copy.
    pub fn take_missing(&mut self) -> Option<PageSet> {
        self.missing_pages
            .take()
            .map(|missing_pages| missing_pages.missing().clone())
    }

    /// Post-copy: handles a page fault. A page that was never missing is to be placed as zero.
    pub fn fault(&mut self, now: Duration, page: u64) -> FaultAction {
        let Some(missing_pages) = &mut self.missing_pages else {
            return FaultAction::Wait;
        };
        let action = missing_pages.fault(now, page);
        // During the restore, neighbours would lengthen the blackout.
        if action == FaultAction::Wait && self.state == State::PostCopy {
            missing_pages.prefetch_around(page);
        }
        action
    }

    /// Post-copy: the next request to send to the source, if one is due.
    pub fn next_request(&mut self, now: Duration) -> Option<PageRequest> {
        if self.is_waiting_for_link() {
            return None;
        }
        let finished = self.streams_ended | self.broken_streams;
        let streams_finished =
            self.state == State::PostCopy && finished.count_ones() == self.negotiated.streams;
        let pages = self.missing_pages.as_mut()?.next_request(now, streams_finished)?;
        Some(PageRequest { pages })
    }

    /// Ends the post-copy if no page is missing any more and all requests are answered. Closing the connection
    /// earlier would reset it, and the source would miss `Complete`.
    pub fn complete<'a>(&mut self, now: Duration) -> Option<Vec<Action<'a>>> {
        let is_complete = self
            .missing_pages
            .as_ref()
            .is_some_and(|missing_pages| missing_pages.left() == 0 && !missing_pages.awaits_answer());
        if self.state != State::PostCopy || !is_complete {
            return None;
        }
        let mut done = self.done.take()?;
        let missing_pages = self.missing_pages.as_ref()?;
        done.receipt.bytes = self.bytes;
        done.receipt.streams = self.reported_streams();
        done.receipt.pages = self.totals.pages;
        done.receipt.zero_pages = self.totals.zero_pages;
        done.receipt.post_copy = Some(PostCopyReceipt {
            duration_us: u64::try_from(now.saturating_sub(done.ready_at).as_micros()).unwrap_or(u64::MAX),
            ..missing_pages.receipt()
        });
        self.state = State::Ended;
        let complete = Action::Send(Message::Complete(Complete {}));
        Some(vec![
            Action::PausePoint("target.before_complete"),
            complete,
            Action::End(Ok(done)),
        ])
    }

    /// Handles a frame that delivers missing pages during a post-copy.
    fn on_missing_pages<'a>(&mut self, frame: Frame<'a>) -> Result<Vec<Action<'a>>, ApiError> {
        let (round, runs) = match &frame {
            Frame::Pages(pages) => (pages.round, pages.runs),
            Frame::Zeros(zeros) => (zeros.round, zeros.runs),
            Frame::PageList(_) | Frame::CompressedPages(_) | Frame::Deltas(_) | Frame::Message(_) => {
                return Err(bad_frame(format!(
                    "received {:?}, expected plain pages",
                    frame.kind()
                )));
            }
        };
        let Some(missing_pages) = self.missing_pages.as_ref().filter(|_| round == self.round + 1) else {
            return Err(bad_frame(format!(
                "received pages of round {round} after the VM's state"
            )));
        };
        missing_pages.check(runs)?;
        Ok(vec![match frame {
            Frame::Pages(pages) => {
                self.totals.pages = self.totals.pages.saturating_add(runs.pages());
                Action::Place {
                    runs,
                    data: pages.data,
                }
            }
            _ => {
                self.totals.zero_pages = self.totals.zero_pages.saturating_add(runs.pages());
                Action::PlaceZeros { runs }
            }
        }])
    }

    fn on_missing_registered<'a>(&mut self, now: Duration) -> Vec<Action<'a>> {
        let mut missing_pages = self
            .discarded
            .take()
            .unwrap_or_else(|| MissingPages::new(now, PageSet::empty(self.total_pages)));
        missing_pages.restart_keepalive(now);
        self.missing_pages = Some(missing_pages);
        self.state = State::AwaitingDevices;
        self.streams_ended = 0;
        self.times.last_pages_written(now, false);
        let ack = Action::Send(Message::RoundAck(RoundAck { round: self.round }));
        vec![ack, Action::PausePoint("target.after_last_pages")]
    }

    fn missing_pages_report<'a>(&mut self, now: Duration) -> Vec<Action<'a>> {
        if self.state != State::PostCopy || now.saturating_sub(self.reported_at) < REPORT_INTERVAL {
            return Vec::new();
        }
        vec![self.report(now, MigrationPhase::PostCopy)]
    }

    /// Whether every page stream has ended its part of the round. Until then the protocol must not see the end of the
    /// round.
    pub fn streams_have_ended(&self) -> bool {
        self.streams_ended.count_ones() == self.negotiated.streams
    }

    fn end_round<'a>(&mut self, now: Duration, end: RoundEnd) -> Result<Vec<Action<'a>>, ApiError> {
        if end.round != self.round || end.round >= ROUNDS_ACCEPTED_MAX {
            return Err(bad_frame(format!(
                "the source ended round {}, expected round {} and fewer than {ROUNDS_ACCEPTED_MAX} rounds",
                end.round, self.round
            )));
        }
        if self.awaits_cpu_description {
            return Err(bad_frame(
                "the source ended a round before it described the guest's CPU",
            ));
        }
        if !self.streams_have_ended() {
            return Err(bad_frame(format!(
                "the source ended round {} before its pages had arrived on every stream",
                end.round
            )));
        }
        if (end.pages, end.zero_pages) != (self.round_pages, self.round_zero_pages) {
            return Err(ApiError::new(
                Code::DigestMismatch,
                format!(
                    "in round {} the source sent {} pages and {} zero pages, but the target received {} and {}",
                    end.round, end.pages, end.zero_pages, self.round_pages, self.round_zero_pages
                ),
            ));
        }
        let post_copy = end.last && end.post_copy && self.has_feature(feature::POST_COPY);
        if end.last && !post_copy {
            self.refuse_after_discard("a last round without post-copy")?;
        }
        let declared = match &self.discarded {
            Some(discarded) if post_copy => discarded.left(),
            _ => 0,
        };
        if end.post_copy != post_copy || end.missing != declared {
            return Err(ApiError::new(
                Code::DigestMismatch,
                format!(
                    "the source reports {} missing pages, but listed {declared}",
                    end.missing
                ),
            ));
        }
        let absent = self.covered.absent();
        if end.last && absent > 0 {
            return Err(ApiError::new(
                Code::DigestMismatch,
                format!(
                    "{absent} of {} pages had not arrived when round {} ended",
                    self.total_pages, end.round
                ),
            ));
        }
        self.totals.rounds = end.round;
        self.totals.pages += end.pages;
        self.totals.zero_pages += end.zero_pages;
        if post_copy {
            self.state = State::RegisteringMissing;
            return Ok(vec![Action::RegisterMissing]);
        }
        let ack = Action::Send(Message::RoundAck(RoundAck { round: end.round }));
        if end.last {
            self.state = State::AwaitingDevices;
            // The source of a local hand-over waits for the acknowledgement.
            let is_early = self.has_feature(feature::EARLY_STATE);
            self.times.last_pages_written(now, is_early);
            let mut actions = Vec::from_iter((!is_early).then_some(ack));
            actions.push(Action::PausePoint("target.after_last_pages"));
            return Ok(actions);
        }
        self.times.acknowledged(now);
        self.round += 1;
        self.streams_ended = 0;
        (self.round_pages, self.round_zero_pages) = (0, 0);
        // The point precedes the acknowledgement, after which the source could pause and send its state unanswered.
        Ok(vec![
            Action::PausePoint("target.round_end"),
            ack,
            self.report(now, MigrationPhase::PreCopy),
        ])
    }

    fn check_state<'a>(&mut self, now: Duration, frame: StateFrame) -> Result<Vec<Action<'a>>, ApiError> {
        let last_pages = self.times.state_arrived(now, &frame);
        let announced = Totals {
            rounds: frame.rounds,
            pages: frame.pages,
            zero_pages: frame.zero_pages,
        };
        if announced != self.totals {
            let came = self.totals;
            return Err(ApiError::new(
                Code::DigestMismatch,
                format!("the source sent {announced:?}, but the target received {came:?}"),
            ));
        }
        self.digest = digest(&frame.state, announced);
        if frame.digest != self.digest {
            return Err(ApiError::new(
                Code::DigestMismatch,
                "the digest of the received VM state differs from the source's",
            ));
        }
        let mut tracker = frame.tracker;
        if tracker.len() > TRACKER_BYTES_MAX || !tracker.is_ascii() {
            tracker = "unknown".to_owned();
        }
        self.done = Some(ReadyVm {
            receipt: Receipt {
                bytes: self.bytes,
                rounds: announced.rounds,
                pages: announced.pages,
                zero_pages: announced.zero_pages,
                tracker,
                streams: self.reported_streams(),
                plaintext: self.negotiated.plaintext,
                throttle_percent: frame.throttle_percent.min(THROTTLE_MAX),
                post_copy_unavailable: self.post_copy_unavailable.clone(),
                encoding: Some(self.encoding),
                round_trip_us: frame.round_trip_us,
                blackout_us: Some(Blackout {
                    pause: frame.pause_us,
                    last_pages,
                    flush: frame.flush_us,
                    ..Blackout::default()
                }),
                ..Receipt::default()
            },
            before_blackout: Duration::from_micros(frame.before_blackout_us),
            ready_at: Duration::ZERO,
        });
        self.state = State::Restoring;
        Ok(vec![
            Action::PausePoint("target.before_restore"),
            Action::Restore(frame.state),
        ])
    }

    fn restored<'a>(&mut self, now: Duration) -> Vec<Action<'a>> {
        let Some(mut done) = self.done.take() else {
            return self.fail(ApiError::new(
                Code::Internal,
                "the VM was restored before its state was verified",
            ));
        };
        done.ready_at = now;
        if let Some(blackout) = &mut done.receipt.blackout_us {
            let state = now.saturating_sub(self.times.last_pages_at()).as_micros();
            blackout.state = u64::try_from(state).unwrap_or(u64::MAX);
        }
        // No progress report here: the VMM reports once that the VM is ready, with all details.
        let mut actions = vec![
            Action::PausePoint("target.before_ready"),
            Action::Send(self.ready()),
            Action::PausePoint("target.after_ready"),
        ];
        if self.missing_pages.is_some() {
            self.done = Some(done.clone());
            actions.push(Action::MarkReady(done));
            self.state = State::PostCopy;
        } else {
            actions.push(Action::End(Ok(done)));
            self.state = State::SendingReady;
        }
        actions
    }

    fn ready(&self) -> Message {
        Message::Ready(Ready {
            digest: self.digest.to_vec(),
            pages: self.totals.pages,
            zero_pages: self.totals.zero_pages,
        })
    }

    fn fail<'a>(&mut self, fault: ApiError) -> Vec<Action<'a>> {
        let left = self.missing_pages.as_ref().map_or(0, MissingPages::left);
        let fault = match self.state {
            State::PostCopy if self.marked_ready => ApiError::new(
                Code::PostCopyLost,
                format!("{left} pages that only the source had were still missing: {fault}"),
            ),
            _ => fault,
        };
        self.state = State::Ended;
        vec![Action::End(Err(fault))]
    }

    fn with_progress<'a>(&mut self, now: Duration, action: Action<'a>) -> Vec<Action<'a>> {
        let mut actions = vec![action];
        if now.saturating_sub(self.reported_at) >= REPORT_INTERVAL {
            actions.push(self.report(now, MigrationPhase::PreCopy));
        }
        actions
    }

    fn report<'a>(&mut self, now: Duration, phase: MigrationPhase) -> Action<'a> {
        self.reported_at = now;
        // Report discarded pages too, so that the controllers see the switch to post-copy before the pause.
        let missing = self.missing_pages.as_ref().or(self.discarded.as_ref());
        let left = missing.map_or(0, MissingPages::left);
        Action::Report(Progress {
            phase: phase.into(),
            round: self.round,
            bytes_sent: self.bytes,
            bytes_total: self.total_pages.saturating_mul(PAGE_SIZE as u64),
            bandwidth_bytes_per_s: meter::reported_rate(self.bytes, now.saturating_sub(self.began_at)),
            streams: self.reported_streams(),
            bytes_remaining: left.saturating_mul(PAGE_SIZE as u64),
            link_lost_ms: self.link.lost_ms(now),
            ..Progress::default()
        })
    }
}

/// Whether a frame carries guest memory.
fn is_memory(frame: &Frame<'_>) -> bool {
    !matches!(frame, Frame::PageList(_) | Frame::Message(_))
}
