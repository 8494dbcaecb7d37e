//! Post-copy tests. The first part simulates both state machines and the guest, with steps in random order. The second
//! part runs the whole engine over sockets, with a guest running at the target and with connection failures.

use std::collections::VecDeque;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use drover_migration::Control;
use drover_migration::codec::{self, Batch, Frame, Hello, Message, Run, Runs, StreamEnd};
use drover_migration::convergence::{Costs, Flush, Intent};
use drover_migration::handshake::{Expected, TOKEN_BYTES, VERSIONS, feature, regions};
use drover_migration::post_copy::{FaultAction, PostCopyVm, RECONNECT_TIMEOUT, UnsentPages};
use drover_migration::source::{self, ConnectionKind, Outcome, Sent};
use drover_migration::target::{self, Received, StreamAuth};
use drover_migration::transport::{FramedStream, StreamError};
use drover_migration::vm::{PAGE_SIZE, PageSet, SourceVm, TargetVm};
use drover_proto::v1::{Compression, MigrationOptions};
use drover_proto::{ApiError, Code};
use proptest::prelude::*;

use crate::common::{FakeVm, Flaw, Look, Rng, first_only, layout};

const STREAMS: u32 = 2;
const OUTAGES_MAX: u32 = 4;
const STEPS_MAX: usize = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    None,
    /// All connections fail, and the target does not support reconnecting.
    CutLink,
    /// All connections fail several times, and the source reconnects. The target is not notified of the lost streams.
    Outages,
    /// One page stream fails.
    CutStream,
    /// A frame on a page stream is delivered again later.
    RepeatPages,
}

#[derive(Clone, Debug)]
struct Plan {
    seed: u64,
    pages: u64,
    /// Number of batches after which the source switches to post-copy.
    switch_after: usize,
    trouble: Trouble,
    /// Number of steps between Ready and the injected fault.
    at: usize,
    /// Seeded bug: the target keeps its stale copies of the missing pages.
    keep_stale: bool,
    /// Seeded bug: the target resolves faults on missing pages with zeros.
    make_zeros: bool,
    /// The behaviour of the source VM's `peek_dirty`.
    look: Look,
    /// Number of batches before `peek_dirty` starts to report pages.
    look_after: usize,
    /// Pages that the guest writes in one step at the source.
    burst: usize,
    /// Maximum duration of a step, in µs. Long steps give the source time to peek at the dirty log.
    step_us: u64,
    /// Seeded bug: the source drops pages that were deferred because the guest rewrote them.
    drop_deferred: bool,
}

fn plans() -> impl Strategy<Value = Plan> {
    use Trouble::{CutLink, CutStream, None, Outages, RepeatPages};
    let troubles = prop::sample::select(vec![None, CutLink, Outages, Outages, CutStream, RepeatPages]);
    let looks = prop::sample::select(vec![Look::Nothing, Look::All, Look::AllTaken]);
    let paces = prop::sample::select(vec![200, 8000]);
    let plans = (
        any::<u64>(),
        1_u64..900,
        0_usize..12,
        troubles,
        0_usize..60,
        looks,
        paces,
    );
    plans.prop_map(
        |(seed, pages, switch_after, trouble, at, look, step_us): (u64, _, _, _, _, _, _)| Plan {
            seed,
            pages,
            switch_after,
            trouble,
            at,
            keep_stale: false,
            make_zeros: false,
            look,
            look_after: 0,
            burst: 1,
            step_us,
            drop_deferred: false,
        },
    )
}

struct World {
    plan: Plan,
    rng: Rng,
    now: Duration,
    source_vm: FakeVm,
    target_vm: FakeVm,
    source: source::SourceProtocol,
    target: target::TargetProtocol,
    actions: VecDeque<source::Action>,
    to_target: VecDeque<Vec<u8>>,
    to_source: VecDeque<Vec<u8>>,
    streams: Vec<VecDeque<Vec<u8>>>,
    sent: Sent,
    batches: usize,
    pushing: Option<(u32, UnsentPages)>,
    settled: bool,
    cut: bool,
    restored: bool,
    ready: bool,
    since_ready: usize,
    struck: bool,
    outages: u32,
    /// Writes of the guest since the last fetch of the dirty log before the pause.
    late_writes: u64,
    /// Pages that were discarded after the pause.
    late_discards: u64,
    /// The value that the guest at the target must find in each page.
    expected: Vec<u8>,
    waiting: Option<usize>,
    outcome: Option<Outcome>,
    end: Option<Result<target::ReadyVm, ApiError>>,
}

fn lost() -> ApiError {
    ApiError::new(Code::LinkLost, "the link was cut")
}

impl World {
    fn new(plan: Plan) -> Self {
        let mut rng = Rng(plan.seed);
        let (source_vm, target_vm) = (FakeVm::new(plan.pages), FakeVm::new(plan.pages));
        source_vm.lock().look = plan.look;
        for page in 0..usize::try_from(plan.pages).unwrap() {
            if rng.below(3) > 0 {
                source_vm.guest_writes(page, rng.byte());
            }
        }
        // A blackout limit of zero forces post-copy.
        let intent = Intent {
            post_copy: true,
            max_downtime: Duration::ZERO,
            ..Intent::default()
        };
        let source = source::SourceProtocol::new(source::Config {
            hello: Hello {
                version_min: *VERSIONS.start(),
                version_max: *VERSIONS.end(),
                migration: "m1".into(),
                vm: "vm1".into(),
                from_host: "host1".into(),
                source_epoch: 4,
                target_epoch: 5,
                page_size: 4096,
                regions: regions(&layout(plan.pages)),
                device_model: 1,
                cpu_profile: "baseline".into(),
                cpu_vendor: "GenuineIntel".into(),
                streams: STREAMS,
                plaintext: false,
                local: false,
                features: feature::ALL,
            },
            total_pages: plan.pages,
            intent,
            costs: Costs {
                flush: Flush::Unknown,
                ..Costs::NONE
            },
            tracker: "bitmap".into(),
            skip_final_pass: false,
            drop_deferred: plan.drop_deferred,
        });
        let mut target = target::TargetProtocol::new(Expected {
            versions: VERSIONS,
            migration: "m1".into(),
            vm: "vm1".into(),
            from_host: "host1".into(),
            epoch: 5,
            layout: layout(plan.pages),
            device_model: 1,
            cpu_profile: "baseline".into(),
            cpu_vendor: "GenuineIntel".into(),
            plaintext: false,
            local: false,
            token: [7; TOKEN_BYTES],
            post_copy: Ok(()),
        })
        .unwrap();
        if plan.trouble == Trouble::Outages {
            target = target.with_reconnect(RECONNECT_TIMEOUT);
        }
        Self {
            plan,
            rng,
            now: Duration::from_secs(100),
            source_vm,
            target_vm,
            source,
            target,
            actions: VecDeque::new(),
            to_target: VecDeque::new(),
            to_source: VecDeque::new(),
            streams: (0..STREAMS).map(|_| VecDeque::new()).collect(),
            sent: Sent::default(),
            batches: 0,
            pushing: None,
            settled: false,
            cut: false,
            restored: false,
            ready: false,
            since_ready: 0,
            struck: false,
            outages: 0,
            late_writes: 0,
            late_discards: 0,
            expected: Vec::new(),
            waiting: None,
            outcome: None,
            end: None,
        }
    }

    fn play(&mut self) {
        self.actions = self.source.handle(self.now, source::Event::Connected).into();
        for _ in 0..STEPS_MAX {
            if self.outcome.is_some() && self.end.is_some() {
                return;
            }
            self.now += Duration::from_micros(self.rng.next() % self.plan.step_us);
            self.since_ready += usize::from(self.ready);
            if self.since_ready > self.plan.at && !self.struck {
                self.strike();
            }
            match self.rng.below(6) {
                0 => self.step_source(),
                1 => self.target_link(),
                2 => self.target_stream(),
                3 => self.push(),
                4 => self.target_asks(),
                _ => self.guests(),
            }
        }
        panic!(
            "it did not end in {STEPS_MAX} steps: {:?} {:?}",
            self.outcome, self.end
        );
    }

    fn strike(&mut self) {
        self.struck = true;
        let stream = self.rng.below(STREAMS as usize);
        match self.plan.trouble {
            Trouble::None => {}
            Trouble::CutLink => {
                self.cut = true;
                self.to_target.clear();
                self.to_source.clear();
            }
            Trouble::Outages => {
                self.cut = true;
                self.to_target.clear();
                self.to_source.clear();
                self.streams.iter_mut().for_each(VecDeque::clear);
                self.pushing = None;
                self.outages += 1;
                self.struck = self.outages == OUTAGES_MAX;
                self.plan.at = self.since_ready + self.rng.below(80);
            }
            Trouble::CutStream => {
                self.streams[stream].clear();
                self.streams[stream].push_back(Vec::new());
            }
            Trouble::RepeatPages => match self.streams[stream].front().cloned() {
                Some(frame) if matches!(codec::decode(&frame, 0), Ok((Frame::Pages(_), _))) => {
                    self.streams[stream].push_front(frame);
                }
                _ => self.struck = false,
            },
        }
    }

    fn guests(&mut self) {
        let page = self.rng.below(usize::try_from(self.plan.pages).unwrap());
        let value = self.rng.byte();
        if !self.ready {
            if self.source_vm.guest_writes(page, value) {
                self.late_writes += self.plan.burst as u64;
            }
            for _ in 1..self.plan.burst {
                let page = self.rng.below(usize::try_from(self.plan.pages).unwrap());
                self.source_vm.guest_writes(page, self.rng.byte());
            }
            return;
        }
        // Like a vCPU, the guest blocks until the faulted page arrives.
        let page = self.waiting.take().unwrap_or(page);
        match self.target_vm.touch(page, value) {
            Some(was) => {
                assert_eq!(
                    was, self.expected[page],
                    "the guest did not find page {page} as it had left it"
                );
                self.expected[page] = value;
            }
            None => self.waiting = Some(page),
        }
    }

    fn step_source(&mut self) {
        use source::{Action, Event};
        if self.outcome.is_some() {
            return;
        }
        let waits = matches!(self.actions.front(), Some(Action::Receive));
        if waits && self.to_source.is_empty() && !self.cut {
            return;
        }
        if self.batches >= self.plan.switch_after {
            self.source.request_post_copy();
        }
        let event = match self
            .actions
            .pop_front()
            .expect("a list ends with what brings the next event")
        {
            Action::PausePoint(_)
            | Action::Report(_)
            | Action::YieldCpu
            | Action::Throttle(_)
            | Action::StartPostCopy
            | Action::Encode { .. } => return,
            Action::Send(_) if self.cut => Event::ConnectionFailed(lost()),
            Action::Send(message) => {
                let mut frame = Vec::new();
                codec::encode(&message, 0, &mut frame).unwrap();
                self.to_target.push_back(frame);
                return;
            }
            Action::Receive => match self.to_source.pop_front() {
                None => Event::ConnectionFailed(lost()),
                Some(bytes) => match codec::decode(&bytes, 0).unwrap() {
                    (Frame::Message(message), []) => Event::Received(message),
                    other => panic!("{other:?}"),
                },
            },
            Action::OpenStreams { count, .. } => {
                assert_eq!(count, STREAMS);
                Event::StreamsOpen
            }
            Action::StartLog => {
                self.source_vm.start_dirty_log().unwrap();
                Event::LogStarted
            }
            Action::SendBatch { round, runs, .. } => {
                self.batches += 1;
                let (frames, sent) = self.encode(round, &runs);
                self.on_a_stream(frames);
                self.sent.add(sent);
                Event::BatchSent(Sent::default())
            }
            Action::EndStreams { round, last } => {
                self.end_streams(round, last);
                Event::StreamsEnded(std::mem::take(&mut self.sent))
            }
            Action::Reconnect { .. } if self.end.is_some() => {
                // The `Complete` message was lost, so the source's agent ends the source.
                self.outcome = Some(Outcome::AwaitOutcome);
                return;
            }
            Action::Reconnect { .. } if self.rng.below(2) == 0 => Event::ConnectionFailed(lost()),
            Action::Reconnect { token, .. } => {
                let auth = self.target.reconnect_auth().expect("it was negotiated");
                assert!(auth.accepts(&codec::Join { token, stream: 0 }));
                self.cut = false;
                let actions = self.target.handle(self.now, target::Event::Reconnected);
                self.carry_out(actions.into_iter().map(own).collect());
                Event::Connected
            }
            Action::FetchDirty => {
                if !self.source.has_paused() {
                    self.late_writes = 0;
                }
                let mut dirty = PageSet::empty(self.plan.pages);
                self.source_vm.fetch_dirty(&mut dirty).unwrap();
                Event::DirtyFetched(dirty)
            }
            Action::PeekDirty => {
                let mut seen = PageSet::empty(self.plan.pages);
                if self.batches >= self.plan.look_after {
                    self.source_vm.peek_dirty(&mut seen).unwrap();
                }
                Event::DirtyPeeked(seen)
            }
            Action::FlushDisks => {
                self.settled = true;
                Event::DisksFlushed {
                    flush: Some(Duration::ZERO),
                }
            }
            Action::Pause => {
                assert!(self.settled, "paused with disks that were not settled");
                self.source_vm.pause().unwrap();
                let memory = &self.source_vm.lock().memory;
                self.expected = memory.iter().step_by(PAGE_SIZE).copied().collect();
                Event::Paused {
                    took: Duration::from_micros(100),
                    flush: Duration::ZERO,
                }
            }
            Action::Save => Event::Saved {
                state: self.source_vm.save().unwrap(),
                took: Duration::from_micros(100),
            },
            Action::SendRequested { round, runs } => {
                if let Some((_, outgoing)) = &mut self.pushing {
                    outgoing.mark_requested(&runs);
                }
                let (frames, _) = self.encode(round, &runs);
                if !self.cut {
                    self.to_target.extend(frames);
                }
                return;
            }
            Action::SendRemaining { .. } if self.outages > 0 => return,
            Action::SendRemaining { round, pages } => {
                self.pushing = Some((round, UnsentPages::new(pages)));
                return;
            }
            Action::End(outcome) => {
                self.outcome = Some(outcome);
                return;
            }
        };
        self.actions = self.source.handle(self.now, event).into();
    }

    fn encode(&self, round: u32, runs: &[Run]) -> (Vec<Vec<u8>>, Sent) {
        let mut batch = Batch::default();
        batch.begin(round);
        for run in runs {
            for first in run.first..run.end() {
                batch.add(Run { first, count: 1 }, |first, out| {
                    self.source_vm.read_pages(first, out)
                });
            }
        }
        let pages = batch.seal_pages(0).unwrap().map(<[u8]>::to_vec);
        let zeros = batch.seal_zeros(0).unwrap().map(<[u8]>::to_vec);
        let sent = Sent {
            pages: batch.pages(),
            zero_pages: batch.zero_pages(),
            bytes: 0,
        };
        (pages.into_iter().chain(zeros).collect(), sent)
    }

    fn on_a_stream(&mut self, frames: Vec<Vec<u8>>) {
        let stream = self.rng.below(STREAMS as usize);
        let broken = self.streams[stream].back().is_some_and(Vec::is_empty);
        if !broken && !self.cut {
            self.streams[stream].extend(frames);
        }
    }

    fn end_streams(&mut self, round: u32, last: bool) {
        let mut frame = Vec::new();
        codec::encode(&Message::StreamEnd(StreamEnd { round, last }), 0, &mut frame).unwrap();
        for stream in &mut self.streams {
            if !stream.back().is_some_and(Vec::is_empty) {
                stream.push_back(frame.clone());
            }
        }
    }

    /// Sends one job of the background transfer.
    fn push(&mut self) {
        let Some((round, outgoing)) = &mut self.pushing else {
            return;
        };
        let (round, runs) = (*round, outgoing.take());
        if runs.is_empty() {
            self.pushing = None;
            self.end_streams(round, true);
            return;
        }
        let (frames, _) = self.encode(round, &runs);
        self.on_a_stream(frames);
    }

    fn target_link(&mut self) {
        if self.end.is_some() {
            return;
        }
        let Some(frame) = self.to_target.pop_front() else {
            if self.cut && !self.target.is_waiting_for_link() {
                let actions = self.target.handle(self.now, target::Event::LinkBroken(lost()));
                self.carry_out(actions.into_iter().map(own).collect());
            }
            return;
        };
        let (decoded, _) = codec::decode(&frame, 0).unwrap();
        let round_ends = matches!(decoded, Frame::Message(Message::RoundEnd(_)));
        if round_ends && !self.target.streams_have_ended() {
            self.to_target.push_front(frame);
            return;
        }
        let event = target::Event::Received(decoded, frame.len());
        let actions = self.target.handle(self.now, event).into_iter().map(own).collect();
        self.carry_out(actions);
    }

    fn target_stream(&mut self) {
        let index = self.rng.below(STREAMS as usize);
        if self.end.is_some() {
            return;
        }
        match self.streams[index].front() {
            Some(frame) if frame.is_empty() => {
                assert!(self.target.tolerates_broken_stream(u32::try_from(index).unwrap()));
            }
            Some(_) => {
                let frame = self.streams[index].pop_front().unwrap();
                let (decoded, _) = codec::decode(&frame, 0).unwrap();
                let index = u32::try_from(index).unwrap();
                let actions = self.target.stream(self.now, index, decoded, frame.len()).unwrap();
                let actions = actions.into_iter().map(own).collect();
                self.carry_out(actions);
            }
            None => {}
        }
    }

    /// Simulates one step of the target's control channel thread and fault handler thread.
    fn target_asks(&mut self) {
        if self.end.is_some() {
            return;
        }
        let mut faults = Vec::new();
        self.target_vm.faults(Duration::ZERO, &mut faults).unwrap();
        for page in faults {
            match self.target.fault(self.now, page) {
                FaultAction::Wait if self.plan.make_zeros => self.target_vm.place_zeros(page, 1).unwrap(),
                FaultAction::Zero => self.target_vm.place_zeros(page, 1).unwrap(),
                FaultAction::Wait => {}
            }
        }
        if std::mem::take(&mut self.restored) {
            let actions = self.target.handle(self.now, target::Event::Restored);
            self.carry_out(actions.into_iter().map(own).collect());
        }
        if let Some(actions) = self.target.complete(self.now) {
            self.carry_out(actions.into_iter().map(own).collect());
        } else if let Some(request) = self.target.next_request(self.now) {
            self.say(&Message::PageRequest(request));
        }
    }

    fn say(&mut self, message: &Message) {
        if !self.cut {
            let mut frame = Vec::new();
            codec::encode(message, 0, &mut frame).unwrap();
            self.to_source.push_back(frame);
        }
    }

    fn carry_out(&mut self, actions: Vec<Owned>) {
        for action in actions {
            match action {
                Owned::Nothing => {}
                Owned::Send(message) => self.say(&message),
                Owned::Write(pages) => {
                    for (page, bytes) in pages {
                        match bytes {
                            Some(bytes) => self.target_vm.write_pages(page, &bytes).unwrap(),
                            None => self.target_vm.zero_pages(page, 1).unwrap(),
                        }
                    }
                }
                Owned::Place(frame_pages, frame) => {
                    for (page, bytes) in frame_pages {
                        let bytes = bytes.unwrap_or_else(|| vec![0; PAGE_SIZE]);
                        self.target_vm.place_pages(page, &bytes).unwrap();
                    }
                    let (decoded, _) = codec::decode(&frame, 0).unwrap();
                    let Frame::Zeros(zeros) = decoded else {
                        panic!("a list of runs")
                    };
                    self.target.handle(self.now, target::Event::Placed(zeros.runs));
                }
                Owned::Discard(runs) => {
                    if self.source.has_paused() {
                        self.late_discards += runs.iter().map(|run| run.count).sum::<u64>();
                    }
                    if !self.plan.keep_stale {
                        self.target_vm.discard(&runs).unwrap();
                    }
                }
                Owned::Arm => {
                    self.target_vm.discard(&[]).unwrap();
                    let actions = self.target.handle(self.now, target::Event::MissingRegistered);
                    self.carry_out(actions.into_iter().map(own).collect());
                }
                Owned::Restore => self.restored = true,
                Owned::Stand => {
                    self.ready = true;
                    self.target.handle(self.now, target::Event::MarkedReady);
                }
                Owned::End(result) => self.end = Some(result),
            }
        }
    }
}

/// An owned copy of an action, which can outlive its frame.
enum Owned {
    Nothing,
    Send(Message),
    Write(Vec<(u64, Option<Vec<u8>>)>),
    Place(Vec<(u64, Option<Vec<u8>>)>, Vec<u8>),
    Discard(Vec<Run>),
    Arm,
    Restore,
    Stand,
    End(Result<target::ReadyVm, ApiError>),
}

fn pages_of(runs: Runs<'_>, data: Option<&[u8]>) -> Vec<(u64, Option<Vec<u8>>)> {
    let pages = runs.iter().flat_map(|run| run.first..run.end());
    match data {
        Some(data) => pages
            .zip(data.chunks_exact(PAGE_SIZE))
            .map(|(page, bytes)| (page, Some(bytes.to_vec())))
            .collect(),
        None => pages.map(|page| (page, None)).collect(),
    }
}

/// Encodes `runs` as a `Zeros` frame.
fn listed(runs: Runs<'_>) -> Vec<u8> {
    let mut batch = Batch::default();
    batch.begin(1);
    runs.iter().for_each(|run| batch.add_zeros(run));
    batch.seal_zeros(0).unwrap().unwrap().to_vec()
}

fn own(action: target::Action<'_>) -> Owned {
    use target::Action;
    match action {
        Action::PausePoint(_) | Action::Report(_) | Action::AcceptStreams(_) | Action::HangUp => {
            Owned::Nothing
        }
        Action::AdoptMemory => panic!("no upgrade was asked for"),
        Action::Send(message) => Owned::Send(message),
        Action::Write { runs, data } => Owned::Write(pages_of(runs, Some(data))),
        Action::Decompress(_) | Action::ApplyDeltas(_) | Action::ReadContent(_) => {
            panic!("this source encodes nothing")
        }
        Action::Zero { runs } => Owned::Write(pages_of(runs, None)),
        Action::Place { runs, data } => Owned::Place(pages_of(runs, Some(data)), listed(runs)),
        Action::PlaceZeros { runs } => Owned::Place(pages_of(runs, None), listed(runs)),
        Action::Discard(runs) => Owned::Discard(runs),
        Action::RegisterMissing => Owned::Arm,
        Action::Restore(_) => Owned::Restore,
        Action::MarkReady(_) => Owned::Stand,
        Action::End(result) => Owned::End(result),
    }
}

fn check(plan: &Plan) {
    let mut world = World::new(plan.clone());
    world.play();
    let end = world.end.as_ref().unwrap();
    match (plan.trouble, end) {
        (Trouble::CutLink, Err(fault)) => {
            assert!(world.ready && fault.code == Code::PostCopyLost, "{fault}");
            assert!(
                matches!(world.outcome, Some(Outcome::FailedPaused(_))),
                "{:?}",
                world.outcome
            );
            return;
        }
        (_, end) => assert!(end.is_ok(), "{end:?}"),
    }
    assert!(
        world.late_discards <= world.late_writes,
        "{} pages were discarded in the blackout for {} late writes",
        world.late_discards,
        world.late_writes
    );
    let receipt = &end.as_ref().unwrap().receipt;
    let post_copy = receipt.post_copy.expect("the receipt of a post-copy");
    assert!(receipt.pages + receipt.zero_pages >= plan.pages && post_copy.faults <= post_copy.pages);
    let memory = &world.target_vm.lock().memory;
    let pages: Vec<u8> = memory.iter().step_by(PAGE_SIZE).copied().collect();
    assert_eq!(pages, world.expected, "memory is not as the guest had left it");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn post_copy_preserves_memory_or_reports_the_vm_as_lost(plan in plans()) {
        check(&plan);
    }
}

#[test]
#[should_panic(expected = "had left it")]
fn the_harness_detects_a_target_that_keeps_stale_pages() {
    sabotage(|plan| plan.keep_stale = true);
}

#[test]
#[should_panic(expected = "had left it")]
fn the_harness_detects_a_target_that_zeroes_missing_pages() {
    sabotage(|plan| plan.make_zeros = true);
}

/// Number of batches in a full round for the guest of [`sabotage`].
const BATCHES: usize = 11;

/// The target counts the pages that never arrived, and rejects the migration.
#[test]
#[should_panic(expected = "DigestMismatch")]
fn a_source_that_drops_deferred_pages_in_the_first_round_is_refused() {
    sabotage(|plan| {
        (plan.look, plan.step_us) = (Look::AllTaken, 8000);
        (plan.switch_after, plan.drop_deferred) = (8, true);
    });
}

/// After the first round the target has every page, and cannot detect that one is stale.
#[test]
#[should_panic(expected = "had left it")]
fn harness_detects_deferred_pages_dropped_at_switchover() {
    sabotage(|plan| {
        (plan.look, plan.step_us) = (Look::AllTaken, 8000);
        (plan.look_after, plan.switch_after) = (BATCHES + 1, BATCHES + 7);
        // Write many pages, so that the second round is as long as the first.
        (plan.burst, plan.drop_deferred) = (64, true);
    });
}

fn sabotage(change: impl Fn(&mut Plan)) {
    for seed in 0..50 {
        let mut plan = Plan {
            seed,
            pages: 700,
            switch_after: 4,
            trouble: Trouble::None,
            at: 0,
            keep_stale: false,
            make_zeros: false,
            look: Look::All,
            look_after: 0,
            burst: 1,
            step_us: 200,
            drop_deferred: false,
        };
        change(&mut plan);
        check(&plan);
    }
}

// Tests of the whole engine over sockets.

const PAGES: u64 = 4096;

fn quiet() -> Control {
    Control::new(|_| {})
}

/// A VM in which three of four pages are non-zero.
fn filled_vm() -> FakeVm {
    let (vm, mut rng) = (FakeVm::new(PAGES), Rng(11));
    for page in (0..usize::try_from(PAGES).unwrap()).filter(|page| page % 4 != 0) {
        vm.guest_writes(page, rng.byte());
    }
    vm.lock().writes_at_pause = 1000..3000;
    vm
}

/// Handles to the connections, control channel first, so that a test can cut them.
#[derive(Default)]
struct Wires(Mutex<Vec<TcpStream>>);

impl Wires {
    fn cut(&self, which: std::ops::Range<usize>) {
        for wire in &self.0.lock().unwrap()[which] {
            let _ = wire.shutdown(Shutdown::Both);
        }
    }
}

fn accepted(listener: &TcpListener) -> TcpStream {
    let wire = listener.accept().unwrap().0;
    wire.set_nodelay(true).unwrap();
    wire
}

fn admit(listener: &TcpListener, auth: &StreamAuth) -> Result<Vec<TcpStream>, ApiError> {
    let mut streams: Vec<Option<TcpStream>> = (0..auth.streams).map(|_| None).collect();
    for _ in 0..auth.streams {
        let control = quiet();
        let mut link = FramedStream::new(accepted(listener), Duration::from_secs(5), &control)?;
        let mut buffer = Vec::new();
        match link.receive(&mut buffer) {
            Ok((Frame::Message(Message::Join(join)), _)) if auth.accepts(&join) => {
                streams[join.stream as usize] = Some(link.into_stream());
            }
            Ok((frame, _)) => panic!("{frame:?}"),
            Err(StreamError::Failed(fault)) => return Err(fault),
            Err(StreamError::Cancelled) => panic!("nobody cancels"),
        }
    }
    Ok(streams.into_iter().flatten().collect())
}

/// Migrates a VM with a blackout limit that forces post-copy. Once the VM may run at the target, calls `guest` with the
/// VM, the expected page values and the connections.
fn migrate(
    source_vm: &FakeVm,
    target_vm: &FakeVm,
    guest: impl Fn(&FakeVm, Vec<u8>, &Wires) + Sync,
) -> (Outcome, Result<Received, ApiError>) {
    migrate_with(post_copy_options(), source_vm, target_vm, guest)
}

fn post_copy_options() -> MigrationOptions {
    MigrationOptions {
        // The limit covers only the fixed costs. At this bandwidth it leaves no time for the pages and the state.
        max_downtime_ms: 18,
        bandwidth_mib_s: 8,
        streams: 2,
        allow_postcopy: true,
        compression: Compression::Off.into(),
        ..MigrationOptions::default()
    }
}

/// The size of each guest write at the source.
#[derive(Clone, Copy)]
enum WorkingSet {
    Pages,
    /// A few bytes, so that the change fits a delta.
    Bytes,
}

/// Like [`migrate`], with `options`. Requests post-copy after the first round, because the rules may take long.
fn migrate_with(
    options: MigrationOptions,
    source_vm: &FakeVm,
    target_vm: &FakeVm,
    guest: impl Fn(&FakeVm, Vec<u8>, &Wires) + Sync,
) -> (Outcome, Result<Received, ApiError>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let writes = match options.compression() {
        Compression::Off => WorkingSet::Pages,
        _ => WorkingSet::Bytes,
    };
    let target_control = quiet();
    let source_control = Arc::new_cyclic(|control: &Weak<Control>| {
        let control = control.clone();
        Control::new(move |progress| {
            if progress.round >= 2
                && let Some(control) = control.upgrade()
            {
                control.switch_to_post_copy();
            }
        })
    });
    let wires = Wires::default();
    // Hold pages back, because otherwise all of them could arrive before the guest's thread runs.
    target_vm.lock().holds_pages = true;
    let source_params = source::Params {
        migration: "m1".into(),
        vm: "vm1".into(),
        from_host: "host1".into(),
        source_epoch: 1,
        target_epoch: 2,
        options,
        device_model: 1,
        cpu_profile: "baseline".into(),
        cpu_vendor: "GenuineIntel".into(),
        tracker: "bitmap",
        local: false,
        idle_timeout: Duration::from_secs(5),
    };
    let target_params = target::Params {
        migration: "m1".into(),
        vm: "vm1".into(),
        from_host: "host1".into(),
        epoch: 2,
        device_model: 1,
        cpu_profile: "baseline".into(),
        cpu_vendor: "GenuineIntel".into(),
        plaintext: false,
        local: false,
        idle_timeout: Duration::from_secs(5),
    };
    let dial = |_: ConnectionKind| {
        let wire = TcpStream::connect(addr).unwrap();
        wire.set_nodelay(true).unwrap();
        wires.0.lock().unwrap().push(wire.try_clone().unwrap());
        Ok(wire)
    };
    let over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut rng = Rng(3);
            let mut write = |page| match writes {
                WorkingSet::Pages => source_vm.guest_writes(page, rng.byte()),
                WorkingSet::Bytes => source_vm.guest_pokes(page, rng.below(PAGE_SIZE), rng.byte()),
            };
            let mut pages = Rng(4);
            while write(500 + pages.below(3000)) && !over.load(Ordering::Relaxed) {
                thread::yield_now();
            }
        });
        scope.spawn(|| {
            while target_vm.lock().stood.is_none() {
                if over.load(Ordering::Relaxed) {
                    return;
                }
                thread::yield_now();
            }
            let memory = source_vm
                .lock()
                .memory
                .iter()
                .step_by(PAGE_SIZE)
                .copied()
                .collect();
            guest(target_vm, memory, &wires);
        });
        let target = scope.spawn(|| {
            let stream = accepted(&listener);
            let admit = |auth: &StreamAuth| admit(&listener, auth);
            // Cancel the source after a failure, as its agent would.
            target::run(
                target_vm,
                stream,
                first_only(admit),
                &target_params,
                &target_control,
            )
            .inspect_err(|_| source_control.cancel())
        });
        let outcome = source::run(source_vm, dial, &source_params, &source_control);
        // Unblock a target that is still waiting for a connection.
        drop(TcpStream::connect(addr));
        let received = target.join().unwrap();
        over.store(true, Ordering::Relaxed);
        (outcome, received)
    })
}

/// Reads and writes random pages, asserting that each is intact or lost. Returns the number of accesses to lost pages.
pub(crate) fn roam(vm: &FakeVm, mut expected: Vec<u8>) -> usize {
    let (mut rng, mut lost) = (Rng(5), 0);
    for _ in 0..6000 {
        let (page, value) = (rng.below(expected.len()), rng.byte());
        match vm.touch_and_wait(page, value) {
            Some(was) => {
                assert_eq!(was, expected[page], "page {page}");
                expected[page] = value;
            }
            None => lost += 1,
        }
    }
    for (page, value) in expected.iter().enumerate() {
        match vm.touch_and_wait(page, *value) {
            Some(was) => assert_eq!(was, *value, "page {page}"),
            None => lost += 1,
        }
    }
    lost
}

#[test]
fn a_fast_writing_guest_migrates_by_post_copy() {
    let (source_vm, target_vm) = (filled_vm(), FakeVm::new(PAGES));
    let (outcome, received) = migrate(&source_vm, &target_vm, |vm, expected, _| {
        assert_eq!(roam(vm, expected), 0, "pages were lost");
    });
    assert_eq!(outcome, Outcome::AwaitOutcome);
    let receipt = received.unwrap().receipt;
    let post_copy = receipt.post_copy.unwrap();
    println!("{receipt:?}");
    assert!(
        post_copy.pages > 0 && post_copy.faults > 0 && post_copy.duration_us > 0,
        "{post_copy:?}"
    );
    assert!(post_copy.fault_longest_us >= post_copy.fault_mean_us);
    assert!(!target_vm.lock().armed, "its memory is watched no more");
}

/// Compression must not delay pages that the guest is waiting for.
#[test]
fn pages_are_compressed_before_the_switchover_and_uncompressed_after_it() {
    for compression in [Compression::Lz4, Compression::Zstd] {
        let (source_vm, target_vm) = (filled_vm(), FakeVm::new(PAGES));
        let options = MigrationOptions {
            compression: compression.into(),
            ..post_copy_options()
        };
        let (outcome, received) = migrate_with(options, &source_vm, &target_vm, |vm, expected, _| {
            assert_eq!(roam(vm, expected), 0, "pages were lost");
        });
        assert_eq!(outcome, Outcome::AwaitOutcome, "{compression:?}");
        let receipt = received.unwrap().receipt;
        println!("{compression:?}: {receipt:?}");
        let (encoding, post_copy) = (receipt.encoding.unwrap(), receipt.post_copy.unwrap());
        let packed = match compression {
            Compression::Lz4 => encoding.lz4_pages,
            _ => encoding.zstd_pages,
        };
        assert!(packed > 1000, "{encoding:?}");
        assert!(post_copy.pages > 0 && post_copy.faults > 0, "{post_copy:?}");
    }
}

#[test]
fn post_copy_survives_a_broken_page_stream() {
    let (source_vm, target_vm) = (filled_vm(), FakeVm::new(PAGES));
    let (outcome, received) = migrate(&source_vm, &target_vm, |vm, expected, wires| {
        wires.cut(1..3);
        assert_eq!(roam(vm, expected), 0, "pages were lost");
    });
    assert_eq!(outcome, Outcome::AwaitOutcome);
    assert!(received.unwrap().receipt.post_copy.is_some());
}

#[test]
fn a_page_placement_failure_after_ready_loses_the_vm() {
    let (source_vm, target_vm) = (filled_vm(), FakeVm::new(PAGES));
    let (outcome, received) = migrate(&source_vm, &target_vm, |vm, expected, _| {
        vm.lock().flaw = Some(Flaw::Place);
        assert!(roam(vm, expected) > 0, "there was nothing to lose");
    });
    assert!(matches!(outcome, Outcome::FailedPaused(_)), "{outcome:?}");
    assert_eq!(received.unwrap_err().code, Code::PostCopyLost);
}

/// The restore fails on a page before Ready is sent. The source still has the whole VM and can resume after the abort.
#[test]
fn a_page_placement_failure_during_restore_aborts_safely() {
    let (source_vm, target_vm) = (filled_vm(), FakeVm::new(PAGES));
    target_vm.lock().flaw = Some(Flaw::Place);
    let (outcome, received) = migrate(&source_vm, &target_vm, |_, _, _| {
        panic!("it was said to be ready");
    });
    assert!(matches!(outcome, Outcome::FailedPaused(_)), "{outcome:?}");
    let fault = received.unwrap_err();
    assert_eq!(fault.code, Code::BadState, "{fault}");
    assert!(target_vm.lock().stood.is_none());
}
