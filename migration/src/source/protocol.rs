//! The source's protocol without IO: an event goes in, a list of actions comes out, the last of which produces the
//! next event.
//!
//! ```text
//!  New ─▶ Handshake ─▶ (OpeningStreams) ─▶ StartingDirtyLog ─▶ Sending ─▶ AwaitingAck ─▶ FetchingDirty ─┐
//!                                                                ▲            next round              │
//!                                                                ├────────────────────────────────────┤
//!                                                                │                                    ▼ stop rule
//!   Ended{AwaitOutcome} ◀── AwaitingReady ◀── Saving ◀── (AwaitingAck) ◀── Sending ◀── FinalDirtyLog ◀── Pausing
//!
//!  post-copy: … ─▶ Pausing ─▶ FinalDirtyLog ─▶ SendingMissingSet ─▶ AwaitingAck ─▶ Saving ─▶ AwaitingReady ─▶ PostCopy ─▶ Ended{AwaitOutcome}
//!                                                                                            └── answers page requests ──┘
//!  any ─▶ Ended{FailedRunning} before the pause, Ended{FailedPaused} after it
//! ```
//!
//! If the target supports it, the last round is not acknowledged: the state is saved while the last pages are on their
//! way, and follows them, which saves the blackout a round trip.
//!
//! A round that is far from the switchover is followed by the next one without a wait (`overlap`).
//!
//! Once a switchover would be allowed, and again while only the disks delay it, the disks are flushed while the guest
//! runs, and another round follows.
//!
//! Post-copy ([`crate::post_copy`]) begins when the rules or a user ask for it, also in the middle of a round: the
//! unsent pages are still in the queue, sent pages that were written again come back with the final dirty log, and
//! together they are the missing set that the target receives. The target checks that every page is either there or
//! in this set. If the target supports it, most of the set is sent before the pause (`discard`), and a broken
//! control channel is replaced (`reconnect`).
//!
//! **Why no write of the guest is lost.** [`PageQueue`] holds the pages that the target does not have. Every page
//! starts in it. A page leaves it only into a batch, and returns when the dirty log reports a write since the log was
//! last fetched; the log is re-armed before pages are read, so a write that the read missed is in the next log. After
//! the pause the log is fetched once more (`FinalDirtyLog`) and merged with the unsent pages: from then on nothing
//! writes, so when this last set is sent the target's memory equals the guest's. Fetching the log clears it. If an
//! attempt fails, the pages that it fetched and did not send are gone from the log; therefore each attempt begins
//! with all pages.
//!
//! In an upgrade the target has taken over the memory itself before it answers the hello: no page is unsent, and the
//! protocol goes from Handshake directly to Pausing. The round after the pause is empty and tells the target that
//! nothing writes any more.
//!
//! **Why no throttle outlives the attempt.** It is raised only between rounds, and whenever pre-copy ends, by the
//! pause or otherwise, the throttle is released first (`release_throttle`), before anything is written to a
//! connection that may hang.

mod discard;
mod failure;
mod overlap;
mod progress;
mod reconnect;
mod state_transfer;

use std::time::Duration;

use drover_proto::v1::{MigrationOptions, MigrationPhase};
use drover_proto::{ApiError, Code};

use crate::bandwidth;
use crate::codec::{HelloAck, Message, PageAnswer, Ready, RoundEnd, bad_frame};
use crate::convergence::{self, Costs, Decision, FLUSHES_MAX, Flush, Sample, Trend};
use crate::handshake::{self, Negotiated, feature};
use crate::meter::Meter;
use crate::pages::{PAGE_SIZE, PageSet, Run};
use crate::post_copy;
use crate::source::events::{Action, Config, Event, Outcome, Sent};
use crate::source::page_queue::PageQueue;

/// Interval of progress reports inside a round.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// Time after the start of a round before the dirty log is peeked at. Earlier, a guest that writes constantly would
/// make the rounds too short for measurements.
const PEEK_DELAY: Duration = Duration::from_millis(50);
/// Interval between two peeks; at least [`PEEK_INTERVAL_FACTOR`] times the duration of one.
const PEEK_INTERVAL_MIN: Duration = Duration::from_millis(20);
const PEEK_INTERVAL_FACTOR: u32 = 8;

/// Maximum number of pages of a job, 256 KiB: from reading them until they are handed to the kernel they stay in a
/// processor's second-level cache. With four times as many a migration took 5 to 7 % more processor time.
const JOB_PAGES: u64 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    New,
    Handshake,
    OpeningStreams,
    StartingDirtyLog,
    Sending,
    PeekingDirty,
    AwaitingEarlierAck,
    FetchingEarly,
    EndingStreams,
    AwaitingAck,
    FetchingDirty,
    FlushingDisks,
    RefreshingDirty,
    Pausing,
    FinalDirtyLog,
    FetchingOutdated,
    SendingMissingSet,
    Saving,
    AwaitingReady,
    PostCopy,
    Reconnecting,
    Ended,
}

/// The state of the source's side of a migration.
#[derive(Debug)]
pub struct SourceProtocol {
    config: Config,
    state: State,
    /// Number of page streams.
    streams: u32,
    connected_at: Duration,
    /// The pages that still have to be sent to the target.
    queue: PageQueue,
    /// Pages that were a hole after the dirty log had started.
    known_hole: Option<Run>,
    peeked_at: Duration,
    peek_interval: Duration,
    round: u32,
    round_began: Duration,
    round_sent: Sent,
    log_fetched_at: Duration,
    sent: Sent,
    meter: Meter,
    asked_at: Duration,
    round_trip: Option<Duration>,
    /// The shortest time that a fetch of the dirty log took.
    fetch_time: Option<Duration>,
    dirty_rate: u64,
    trend: Trend,
    /// The current throttle, and the highest so far, in percent.
    throttle: u32,
    throttle_max: u32,
    extra_rounds: u32,
    flushes: u32,
    /// Whether the switchover was allowed before the deadline and was delayed only by a disk flush.
    in_time: bool,
    reported_at: Duration,
    blackout: Option<Blackout>,
    digest: [u8; 32],
    /// A user has asked for post-copy.
    post_copy_requested: bool,
    /// Why the target cannot use post-copy although the user allows it.
    post_copy_unavailable: Option<String>,
    post_copy: bool,
    /// In a post-copy: the pages that the target is missing.
    missing: PageSet,
    missing_count: u64,
    overlap: overlap::Overlap,
    discards: discard::Discards,
    link: reconnect::Link,
    /// Whether this round has sent pages that the target has not acknowledged yet.
    in_round: bool,
}

/// The source's part of the blackout so far.
#[derive(Clone, Copy, Debug, Default)]
struct Blackout {
    before: Duration,
    pause: Duration,
    flush: Duration,
    paused_at: Duration,
    last_pages: Duration,
}

impl SourceProtocol {
    /// Creates the state machine, which then waits for `Connected`.
    pub fn new(config: Config) -> Self {
        let pages_to_send = if config.hello.local { 0 } else { config.total_pages };
        Self {
            queue: PageQueue::full(pages_to_send, config.drop_deferred),
            known_hole: None,
            peeked_at: Duration::ZERO,
            peek_interval: PEEK_INTERVAL_MIN,
            config,
            state: State::New,
            streams: 0,
            connected_at: Duration::ZERO,
            round: 0,
            round_began: Duration::ZERO,
            round_sent: Sent::default(),
            log_fetched_at: Duration::ZERO,
            sent: Sent::default(),
            meter: Meter::default(),
            asked_at: Duration::ZERO,
            round_trip: None,
            fetch_time: None,
            dirty_rate: 0,
            trend: Trend::default(),
            throttle: 0,
            throttle_max: 0,
            extra_rounds: 0,
            flushes: 0,
            in_time: false,
            reported_at: Duration::ZERO,
            blackout: None,
            digest: [0; 32],
            post_copy_requested: false,
            post_copy_unavailable: None,
            post_copy: false,
            missing: PageSet::default(),
            missing_count: 0,
            overlap: overlap::Overlap::default(),
            discards: discard::Discards::default(),
            link: reconnect::Link::default(),
            in_round: false,
        }
    }

    /// Replaces the VM's own estimate of the costs. Called before the `HelloAck` is handled.
    pub(super) fn set_costs(&mut self, own: Costs, options: &MigrationOptions) {
        self.config.costs = own.with_measured_times(options);
    }

    /// Requests a switch to post-copy at the next batch. Ignored unless post-copy is allowed and the target supports it.
    pub fn request_post_copy(&mut self) {
        self.post_copy_requested = true;
    }

    /// Allows the next batch of the first round to be as long as `hole`, whose pages the driver does not read.
    pub(super) fn set_known_hole(&mut self, hole: Run) {
        self.known_hole = Some(hole);
    }

    /// Sets the bandwidth limit that the stop rule expects from now on, in bytes per second.
    pub fn set_bandwidth(&mut self, rate: Option<u64>) {
        if self.config.intent.bandwidth != rate {
            self.config.intent.bandwidth = rate;
            // Reset the trend, because rounds at the old rate say nothing about convergence at the new rate.
            self.trend = Trend::default();
        }
    }

    /// Handles one event. `now` is a monotonic time since any fixed instant. Returns no actions after the end.
    pub fn handle(&mut self, now: Duration, event: Event) -> Vec<Action> {
        match (self.state, event) {
            (State::Ended, _) => Vec::new(),
            (_, Event::Cancelled) => {
                self.withdraw_pause();
                self.fail_and_notify(ApiError::new(Code::Cancelled, "the migration was cancelled"))
            }
            (_, Event::VmFailed(fault)) => self.fail_and_notify(fault),
            (_, Event::ConnectionFailed(fault)) => self.on_connection_failed(now, fault),
            (State::Reconnecting, Event::Connected) => {
                self.transition(State::AwaitingReady, [Action::Receive])
            }
            (_, Event::Received(Message::Refusal(refusal))) => self.fail(refusal.fault()),
            (State::New, Event::Connected) => self.send_hello(now),
            (State::Handshake, Event::Received(Message::HelloAck(ack))) => {
                self.measure_round_trip(now);
                let check_min_blackout =
                    convergence::check_min_blackout(&self.config.costs, &self.config.intent);
                match (handshake::check_ack(&ack, &self.config.hello), check_min_blackout) {
                    (Ok(agreed), None) if agreed.local => {
                        let mut actions = vec![Action::PausePoint("source.after_hello")];
                        actions.extend(self.begin_switchover(now, false));
                        actions
                    }
                    (Ok(agreed), None) => self.on_hello_ack(agreed, ack),
                    (Err(fault), _) | (_, Some(fault)) => self.fail_and_notify(fault),
                }
            }
            (State::OpeningStreams, Event::StreamsOpen) => self.start(),
            (State::StartingDirtyLog, Event::LogStarted) => {
                self.log_fetched_at = now;
                self.begin_round(now)
            }
            (State::Sending, Event::BatchSent(sent)) => self.on_batch_sent(now, sent),
            (State::PeekingDirty, Event::DirtyPeeked(rewritten)) => self.on_dirty_peeked(now, rewritten),
            (State::AwaitingEarlierAck, Event::Received(Message::RoundAck(ack)))
                if ack.round == self.round - 1 =>
            {
                self.on_batch_sent(now, Sent::default())
            }
            (State::FetchingEarly, Event::DirtyFetched(dirty)) => self.on_fetched_early(now, dirty),
            (State::EndingStreams | State::SendingMissingSet, Event::StreamsEnded(sent)) => {
                self.count(sent);
                self.overlap_next_round(now)
                    .unwrap_or_else(|| self.end_round(now))
            }
            (State::AwaitingAck, Event::Received(Message::RoundAck(ack))) if ack.round == self.round => {
                self.on_round_acknowledged(now)
            }
            (State::FetchingDirty, Event::DirtyFetched(dirty)) => self.plan_next_round(now, dirty),
            (State::FlushingDisks, Event::DisksFlushed { flush }) => self.on_disks_flushed(now, flush),
            (State::RefreshingDirty, Event::DirtyFetched(dirty)) => self.on_dirty_refreshed(now, dirty),
            (State::Pausing, Event::Paused { took, flush }) => self.on_paused(now, took, flush),
            (State::FetchingOutdated | State::FinalDirtyLog, Event::DirtyFetched(dirty))
                if self.post_copy =>
            {
                self.on_outdated_fetched(now, dirty)
            }
            (State::FinalDirtyLog, Event::DirtyFetched(dirty)) => {
                self.queue.next_round(dirty);
                self.send_final_pages(now)
            }
            (State::Saving, Event::Saved { state, took }) => self.on_saved(state, took),
            (State::AwaitingReady, Event::Received(Message::Ready(ready))) => self.on_ready(now, &ready),
            (State::AwaitingReady | State::PostCopy, Event::Received(Message::PageRequest(request)))
                if self.post_copy =>
            {
                self.send_requested(&request.pages)
            }
            (State::PostCopy, Event::Received(Message::Complete(_))) => {
                self.transition(State::Ended, [Action::End(Outcome::AwaitOutcome)])
            }
            (state, Event::Received(message)) => self.fail_and_notify(bad_frame(format!(
                "the target sent {:?} while the source was {state:?}",
                message.kind()
            ))),
            (state, event) => {
                let message = format!("unexpected migration event {event:?} while the source was {state:?}");
                self.fail_and_notify(ApiError::new(Code::Internal, message))
            }
        }
    }

    /// An empty set to which the dirty log can be added, which saves allocating one. Called before
    /// [`Action::FetchDirty`] or [`Action::PeekDirty`]; the set returns with their event.
    pub fn lend_page_set(&mut self) -> Option<PageSet> {
        self.queue.take_spare()
    }

    /// Passes on [`crate::vm::SourceVm::dirty_ranges`] for the set of the next event.
    pub(super) fn set_dirty_ranges(&mut self, ranges: Option<Vec<Run>>) {
        self.queue.set_dirty_ranges(ranges);
    }

    /// Called before a failure is handled that has kept the remaining actions from running. If the pause was among them,
    /// the VM still runs.
    pub(super) fn withdraw_pause(&mut self) {
        if self.state == State::Pausing {
            self.blackout = None;
        }
    }

    /// Whether the VM was, or may have been, paused.
    pub fn has_paused(&self) -> bool {
        self.blackout.is_some()
    }

    /// The measurements for the convergence rules, as of `now`.
    pub fn sample(&self, now: Duration) -> Sample {
        let [round_trip, fetch_time] = [self.round_trip, self.fetch_time].map(Option::unwrap_or_default);
        let costs = self.config.costs.with_fetch_time(fetch_time);
        // The stop rule counts two round trips, but the state does not wait for the last acknowledgement.
        let round_trip = round_trip / 2;
        Sample {
            round: self.round,
            elapsed: now.saturating_sub(self.connected_at),
            // Deferred pages count as part of the round: they were just dirtied before being sent instead of after.
            carried: (self.round_sent.pages + self.round_sent.zero_pages + self.queue.deferred())
                .saturating_mul(PAGE_SIZE as u64),
            remaining: self.queue.remaining().saturating_mul(PAGE_SIZE as u64),
            dirty_rate: self.dirty_rate,
            bandwidth: self.meter.estimate(self.config.intent.bandwidth),
            round_trip,
            costs,
            extra_rounds: self.extra_rounds,
            flushes: self.flushes,
            throttle: self.throttle,
        }
    }

    fn transition<const N: usize>(&mut self, state: State, actions: [Action; N]) -> Vec<Action> {
        self.state = state;
        actions.into()
    }

    fn send_hello(&mut self, now: Duration) -> Vec<Action> {
        self.connected_at = now;
        self.asked_at = now;
        let hello = Message::Hello(self.config.hello.clone());
        self.transition(State::Handshake, [Action::Send(hello), Action::Receive])
    }

    fn on_hello_ack(&mut self, agreed: Negotiated, ack: HelloAck) -> Vec<Action> {
        self.streams = agreed.streams;
        let can_post_copy = agreed.features & feature::POST_COPY != 0 && agreed.streams > 0;
        if self.config.intent.post_copy && !can_post_copy {
            let why = match (agreed.streams, ack.post_copy_unavailable) {
                (0, _) => "the target accepts no page streams".to_owned(),
                (_, reported) => reported,
            };
            self.post_copy_unavailable = Some(why);
        }
        self.config.intent.post_copy &= can_post_copy;
        self.link = reconnect::Link::new(agreed.features, &ack.token);
        let mut actions = Vec::new();
        if agreed.features & feature::ENCODED != 0 {
            actions.push(Action::Encode {
                features: agreed.features,
                streams: agreed.streams,
            });
        }
        actions.extend(match agreed.streams {
            0 => self.start(),
            count => self.transition(
                State::OpeningStreams,
                [Action::OpenStreams {
                    count,
                    token: ack.token,
                }],
            ),
        });
        actions
    }

    fn start(&mut self) -> Vec<Action> {
        self.transition(
            State::StartingDirtyLog,
            [Action::PausePoint("source.after_hello"), Action::StartLog],
        )
    }

    fn open_round(&mut self, now: Duration) {
        self.round += 1;
        self.round_began = now;
        self.round_sent = Sent::default();
        self.in_round = true;
    }

    fn begin_round(&mut self, now: Duration) -> Vec<Action> {
        self.open_round(now);
        let mut actions = Vec::new();
        if !self.has_paused() {
            actions.push(self.report(now, MigrationPhase::PreCopy));
        }
        self.next_batch(now, &mut actions);
        actions
    }

    /// Adds the actions to send the next batch, or to end the round and receive its acknowledgement.
    fn next_batch(&mut self, now: Duration, actions: &mut Vec<Action>) {
        let hole = self.known_hole.filter(|_| self.round == 1 && self.streams > 0);
        let runs = match hole.and_then(|hole| self.queue.take_run_within(hole)) {
            Some(run) => vec![run],
            None => self.queue.take(JOB_PAGES),
        };
        if runs.is_empty() {
            debug_assert_eq!(self.queue.left_in_round(), 0, "a round ends when nothing is due");
            let first = self.await_earlier_ack().or_else(|| self.fetch_early(now));
            return actions.extend(first.unwrap_or_else(|| self.end_streams(now)));
        }
        self.state = State::Sending;
        actions.push(Action::SendBatch {
            round: self.round,
            runs,
            capped: !self.has_paused(),
        });
    }

    /// After the pause, sends all pending pages, or in a post-copy only their page numbers.
    fn send_final_pages(&mut self, now: Duration) -> Vec<Action> {
        match self.post_copy {
            true => self.send_discards(now, &PageSet::default()),
            false => self.begin_round(now),
        }
    }

    fn send_requested(&mut self, pages: &[u64]) -> Vec<Action> {
        let runs = match post_copy::requested_runs(pages, self.config.total_pages) {
            Ok(runs) => runs,
            Err(fault) => return self.fail_and_notify(fault),
        };
        let mut actions = Vec::new();
        if !runs.is_empty() {
            let round = self.round + 1;
            actions.push(Action::SendRequested { round, runs });
        }
        actions.push(Action::Send(Message::PageAnswer(PageAnswer {})));
        actions.push(Action::Receive);
        actions
    }

    fn end_streams(&mut self, now: Duration) -> Vec<Action> {
        if self.streams == 0 {
            return self.end_round(now);
        }
        self.state = State::EndingStreams;
        let mut actions = self.padding();
        actions.push(Action::EndStreams {
            round: self.round,
            last: self.has_paused(),
        });
        actions
    }

    fn end_round(&mut self, now: Duration) -> Vec<Action> {
        if self.sends_state_early() {
            return self.save(now);
        }
        self.asked_at = now;
        self.transition(State::AwaitingAck, [self.round_end(), Action::Receive])
    }

    fn round_end(&self) -> Action {
        Action::Send(Message::RoundEnd(RoundEnd {
            round: self.round,
            pages: self.round_sent.pages,
            zero_pages: self.round_sent.zero_pages,
            last: self.has_paused(),
            post_copy: self.post_copy && self.has_paused(),
            missing: if self.has_paused() { self.missing_count } else { 0 },
        }))
    }

    fn count(&mut self, sent: Sent) {
        self.round_sent.add(sent);
        self.sent.add(sent);
    }

    fn on_batch_sent(&mut self, now: Duration, sent: Sent) -> Vec<Action> {
        self.count(sent);
        let mut actions = Vec::new();
        if !self.has_paused() {
            let elapsed = now.saturating_sub(self.connected_at);
            let late = convergence::past_deadline(elapsed, &self.config.intent).filter(|_| !self.in_time);
            if self.config.intent.post_copy && (late.is_some() || self.post_copy_requested) {
                return self
                    .await_earlier_ack()
                    .unwrap_or_else(|| self.begin_switchover(now, true));
            }
            if let Some(fault) = late {
                return self.abort(fault);
            }
            if now.saturating_sub(self.reported_at) >= REPORT_INTERVAL {
                actions.push(self.report(now, MigrationPhase::PreCopy));
            }
            if self.should_peek_dirty(now) {
                self.state = State::PeekingDirty;
                self.peeked_at = now;
                actions.push(Action::PeekDirty);
                return actions;
            }
        }
        self.next_batch(now, &mut actions);
        actions
    }

    /// Whether to check which pages of the round were rewritten.
    fn should_peek_dirty(&self, now: Duration) -> bool {
        self.queue.left_in_round() > 0
            && now.saturating_sub(self.round_began) >= PEEK_DELAY
            && now.saturating_sub(self.peeked_at) >= self.peek_interval
    }

    fn on_dirty_peeked(&mut self, now: Duration, rewritten: PageSet) -> Vec<Action> {
        let took = now.saturating_sub(self.peeked_at);
        self.peek_interval = PEEK_INTERVAL_MIN.max(took * PEEK_INTERVAL_FACTOR);
        self.peeked_at = now;
        self.queue.defer_rewritten(rewritten);
        let mut actions = Vec::new();
        self.next_batch(now, &mut actions);
        actions
    }

    /// Updates the round-trip time on a reply. Keeps the minimum, because slower replies were queued behind data.
    fn measure_round_trip(&mut self, now: Duration) {
        let took = now.saturating_sub(self.asked_at);
        self.round_trip = Some(self.round_trip.map_or(took, |least| least.min(took)));
    }

    fn on_round_acknowledged(&mut self, now: Duration) -> Vec<Action> {
        self.measure_round_trip(now);
        self.in_round = false;
        if self.has_paused() {
            return self.save(now);
        }
        if self.post_copy {
            return self.begin_switchover(now, true);
        }
        self.meter.acknowledged_round(
            self.round_sent.effective_bytes(),
            now.saturating_sub(self.round_began),
            self.round_trip.unwrap_or_default(),
        );
        self.asked_at = now;
        self.transition(
            State::FetchingDirty,
            [Action::PausePoint("source.round_end"), Action::FetchDirty],
        )
    }

    fn plan_next_round(&mut self, now: Duration, dirty: PageSet) -> Vec<Action> {
        let took = now.saturating_sub(self.asked_at);
        self.fetch_time = Some(self.fetch_time.map_or(took, |least| least.min(took)));
        let period = now.saturating_sub(self.log_fetched_at);
        let carried = self.sample(now).carried;
        let written = self.queue.next_round(dirty);
        self.dirty_rate = bandwidth::rate(written.saturating_mul(PAGE_SIZE as u64), period);
        self.log_fetched_at = now;
        let sample = Sample {
            carried,
            ..self.sample(now)
        };
        self.apply_rules(now, sample)
    }

    /// Decides what follows the round that `sample` describes. The queue already holds the next round.
    fn apply_rules(&mut self, now: Duration, sample: Sample) -> Vec<Action> {
        self.trend = self.trend.after(&sample);
        self.in_time = false;
        let decision = match convergence::decide(&sample, &self.trend, &self.config.intent) {
            Decision::Switchover => Decision::Switchover,
            _ if self.config.intent.post_copy && self.post_copy_requested => Decision::PostCopy,
            decision => decision,
        };
        match decision {
            Decision::NextRound => {
                self.extra_rounds += u32::from(convergence::fits(&sample, &self.config.intent));
                self.begin_round(now)
            }
            Decision::Throttle(percent) => {
                self.throttle = percent;
                self.throttle_max = self.throttle_max.max(percent);
                self.trend = Trend::default();
                let mut actions = vec![Action::Throttle(percent)];
                actions.extend(self.begin_round(now));
                actions
            }
            Decision::FlushDisks => {
                // If the switchover is possible before the deadline, the flush must not cause a deadline abort.
                self.in_time = convergence::fits(&sample, &self.config.intent);
                self.flush_disks(now)
            }
            Decision::Abort(fault) => self.abort(fault),
            Decision::PostCopy => self.begin_switchover(now, true),
            Decision::Switchover => self.begin_switchover(now, false),
        }
    }

    /// Discards the outdated flush time, so that the disks are flushed again before the switchover.
    pub(super) fn forget_flush(&mut self) {
        self.config.costs.flush = Flush::Unknown;
    }

    /// Requests a disk flush while the guest runs.
    fn flush_disks(&mut self, now: Duration) -> Vec<Action> {
        self.flushes += 1;
        let report = self.report(now, MigrationPhase::PreCopy);
        self.transition(State::FlushingDisks, [report, Action::FlushDisks])
    }

    /// Whether the flush time is known and keeps the minimum blackout within the limit.
    fn disks_are_fast(&self) -> bool {
        let costs = &self.config.costs;
        costs.flush != Flush::Unknown && convergence::check_min_blackout(costs, &self.config.intent).is_none()
    }

    /// The pages written during the flush are fetched before the next round begins: otherwise it would send a set
    /// that is known to be outdated, and its measurements would mislead.
    fn on_disks_flushed(&mut self, now: Duration, flush: Option<Duration>) -> Vec<Action> {
        self.config.costs.flush = flush.map_or(Flush::Unknown, Flush::Takes);
        if !self.post_copy {
            self.state = State::RefreshingDirty;
            return vec![Action::FetchDirty];
        }
        if self.disks_are_fast() || self.flushes < FLUSHES_MAX {
            return self.begin_switchover(now, true);
        }
        self.post_copy = false;
        let fault = convergence::slow_disks(&self.sample(now), &self.config.intent);
        self.abort(fault)
    }

    fn on_dirty_refreshed(&mut self, now: Duration, dirty: PageSet) -> Vec<Action> {
        self.queue.next_round(dirty);
        self.log_fetched_at = now;
        self.trend = Trend::default();
        self.extra_rounds = 0;
        self.begin_round(now)
    }

    /// Begins the switchover. Post-copy can begin at any moment, so the disks may need a flush first.
    fn begin_switchover(&mut self, now: Duration, post_copy: bool) -> Vec<Action> {
        self.post_copy = post_copy;
        if post_copy && !self.disks_are_fast() {
            return self.flush_disks(now);
        }
        if let Some(actions) = self.discard_before_pause(now) {
            return actions;
        }
        let report = self.report(now, MigrationPhase::Switchover);
        let before = now.saturating_sub(self.connected_at);
        self.blackout = Some(Blackout {
            before,
            ..Blackout::default()
        });
        self.transition(
            State::Pausing,
            [report, Action::PausePoint("source.before_pause"), Action::Pause],
        )
    }

    fn on_paused(&mut self, now: Duration, took: Duration, flush: Duration) -> Vec<Action> {
        let blackout = self.blackout.get_or_insert_default();
        (blackout.pause, blackout.flush) = (took, flush);
        blackout.paused_at = now;
        // The guest keeps running at the `before_pause` pause point, so that time counts as pre-copy.
        blackout.before = now.saturating_sub(took).saturating_sub(self.connected_at);
        let mut actions = self.release_throttle();
        actions.push(Action::PausePoint("source.after_pause"));
        // In an upgrade the target shares the memory, so it already has the guest's last writes.
        if self.config.skip_final_pass || self.config.hello.local {
            actions.extend(self.send_final_pages(now));
        } else {
            self.state = State::FinalDirtyLog;
            actions.push(Action::FetchDirty);
        }
        actions
    }

    fn on_ready(&mut self, now: Duration, ready: &Ready) -> Vec<Action> {
        let (reported, sent) = (
            (ready.pages, ready.zero_pages),
            (self.sent.pages, self.sent.zero_pages),
        );
        // In a post-copy the target may have fetched more pages meanwhile.
        let counts_fit = reported == sent || (self.post_copy && reported.0 >= sent.0 && reported.1 >= sent.1);
        if ready.digest != self.digest || !counts_fit {
            return self.fail_and_notify(ApiError::new(
                Code::DigestMismatch,
                "the target's digest of the state and pages differs from what the source sent",
            ));
        }
        if self.link.on_ready() {
            return self.transition(State::PostCopy, [Action::Receive]);
        }
        let report = self.report(now, MigrationPhase::Ready);
        if self.post_copy {
            let push = Action::SendRemaining {
                round: self.round + 1,
                pages: std::mem::take(&mut self.missing),
            };
            return self.transition(
                State::PostCopy,
                [
                    Action::PausePoint("source.ready_received"),
                    report,
                    push,
                    Action::Receive,
                ],
            );
        }
        let end = Action::End(Outcome::AwaitOutcome);
        self.transition(
            State::Ended,
            [
                Action::PausePoint("source.ready_received"),
                Action::YieldCpu,
                report,
                end,
            ],
        )
    }
}
