//! Feeds single events to one state machine. Checks the happy path's actions and the error code of each invalid input.

use std::time::Duration;

use drover_migration::codec::{
    self, Batch, CpuDescription, Frame, Hello, HelloAck, Message, Ready, Refusal, RoundAck, RoundEnd, Run,
    StateFrame,
};
use drover_migration::convergence::{Costs, Intent};
use drover_migration::digest::{Totals, digest};
use drover_migration::handshake::{Expected, TOKEN_BYTES, VERSIONS, feature};
use drover_migration::source::{self, Outcome};
use drover_migration::target;
use drover_migration::vm::PageSet;
use drover_proto::v1::MigrationPhase;
use drover_proto::{ApiError, Code};

use crate::exercise::{PAGES, hello, layout};

const NOW: Duration = Duration::from_secs(1);

struct Target(target::TargetProtocol);

impl Target {
    fn new() -> Self {
        let protocol = target::TargetProtocol::new(Expected {
            versions: VERSIONS,
            migration: "m1".into(),
            vm: "vm1".into(),
            from_host: "host1".into(),
            epoch: 2,
            layout: layout(),
            device_model: 1,
            cpu_profile: "baseline".into(),
            cpu_vendor: "GenuineIntel".into(),
            plaintext: false,
            local: false,
            token: [7; TOKEN_BYTES],
            post_copy: Err(drover_migration::post_copy::unavailable()),
        });
        Self(protocol.unwrap())
    }

    /// A target that has agreed to the hello.
    fn greeted() -> Self {
        let mut target = Self::new();
        target.tell(Message::Hello(hello())).unwrap();
        target
    }

    /// A target that has received all memory in a single, final round.
    fn swept() -> Self {
        let mut target = Self::greeted();
        target.zeros(1, 0, PAGES).unwrap();
        target.tell(round_end(1, 0, PAGES, true)).unwrap();
        target
    }

    /// Feeds `frame` to the target. On an error, asserts that the source was sent the same error code.
    fn take(&mut self, frame: Frame<'_>) -> Result<(), ApiError> {
        let actions = self.0.handle(NOW, target::Event::Received(frame, 100));
        let Some(target::Action::End(result)) = actions.last() else {
            return Ok(());
        };
        let fault = result.clone().unwrap_err();
        let told = actions.iter().any(|action| {
            matches!(action, target::Action::Send(Message::Refusal(Refusal { code, .. })) if code == fault.code.as_str())
        });
        assert!(told, "the source was not told of {fault}");
        let after = self.0.handle(NOW, target::Event::Restored);
        assert!(after.is_empty(), "something was done after the end");
        Err(fault)
    }

    fn tell(&mut self, message: Message) -> Result<(), ApiError> {
        self.take(Frame::Message(message))
    }

    fn pages(&mut self, round: u32, first: u64, count: u64) -> Result<(), ApiError> {
        self.batch(round, first, count, 7)
    }

    fn zeros(&mut self, round: u32, first: u64, count: u64) -> Result<(), ApiError> {
        self.batch(round, first, count, 0)
    }

    fn batch(&mut self, round: u32, first: u64, count: u64, byte: u8) -> Result<(), ApiError> {
        let mut batch = Batch::default();
        batch.begin(round);
        batch.add(Run { first, count }, |_, out| out.fill(byte));
        let frame = if byte == 0 {
            batch.seal_zeros(0)
        } else {
            batch.seal_pages(0)
        };
        self.take(codec::decode(frame.unwrap().unwrap(), 0).unwrap().0)
    }
}

fn round_end(round: u32, pages: u64, zero_pages: u64, last: bool) -> Message {
    Message::RoundEnd(RoundEnd {
        round,
        pages,
        zero_pages,
        last,
        ..RoundEnd::default()
    })
}

#[test]
fn the_cpu_is_described_exactly_once_and_only_if_that_was_agreed() {
    let description = || Message::CpuDescription(CpuDescription::default());
    let agreed = || {
        let mut target = Target::new();
        let features = feature::REQUIRED | feature::CPU_DESCRIPTION;
        target
            .tell(Message::Hello(Hello { features, ..hello() }))
            .unwrap();
        target.zeros(1, 0, PAGES).unwrap();
        target
    };
    let (mut twice, mut never) = (agreed(), agreed());
    twice.tell(description()).unwrap();
    for result in [
        Target::greeted().tell(description()),
        twice.tell(description()),
        never.tell(round_end(1, 0, PAGES, true)),
    ] {
        assert_eq!(result.unwrap_err().code, Code::BadFrame);
    }
}

/// The valid state frame for a target created by [`Target::swept`].
fn state() -> StateFrame {
    let totals = Totals {
        rounds: 1,
        pages: 0,
        zero_pages: PAGES,
    };
    StateFrame {
        state: b"state".to_vec(),
        digest: digest(b"state", totals).to_vec(),
        rounds: totals.rounds,
        pages: totals.pages,
        zero_pages: totals.zero_pages,
        ..StateFrame::default()
    }
}

fn code(result: Result<(), ApiError>) -> Code {
    result.expect_err("the lie was believed").code
}

#[test]
fn a_target_refuses_frames_that_arrive_too_early() {
    assert_eq!(code(Target::new().zeros(1, 0, 1)), Code::BadFrame);
    assert_eq!(code(Target::new().tell(round_end(1, 0, 0, true))), Code::BadFrame);
    assert_eq!(
        code(Target::greeted().tell(Message::State(state()))),
        Code::BadFrame
    );
    assert_eq!(
        code(Target::greeted().tell(Message::RoundAck(RoundAck { round: 1 }))),
        Code::BadFrame
    );
}

#[test]
fn a_target_refuses_frames_that_arrive_twice_or_too_late() {
    assert_eq!(
        code(Target::greeted().tell(Message::Hello(hello()))),
        Code::BadFrame
    );
    assert_eq!(code(Target::swept().pages(1, 0, 1)), Code::BadFrame);
    assert_eq!(code(Target::swept().zeros(2, 0, 1)), Code::BadFrame);
    assert_eq!(
        code(Target::swept().tell(round_end(2, 0, 0, true))),
        Code::BadFrame
    );
    let mut restoring = Target::swept();
    restoring.tell(Message::State(state())).unwrap();
    assert_eq!(code(restoring.tell(Message::State(state()))), Code::BadFrame);
}

#[test]
fn a_target_refuses_pages_that_lie_outside_memory_or_their_round() {
    assert_eq!(code(Target::greeted().pages(1, PAGES, 1)), Code::BadFrame);
    assert_eq!(code(Target::greeted().zeros(1, PAGES - 1, 2)), Code::BadFrame);
    assert_eq!(code(Target::greeted().zeros(1, u64::MAX - 9, 3)), Code::BadFrame);
    assert_eq!(code(Target::greeted().pages(0, 0, 1)), Code::BadFrame);
    assert_eq!(code(Target::greeted().pages(2, 0, 1)), Code::BadFrame);
    let mut flooded = Target::greeted();
    flooded.zeros(1, 0, PAGES).unwrap();
    assert_eq!(
        code(flooded.pages(1, 0, 1)),
        Code::BadFrame,
        "more pages in a round than memory has"
    );
}

#[test]
fn a_target_accepts_only_valid_page_lists() {
    let send = |on_stream: bool, round, first| {
        let mut target = Target::new();
        let hello = Hello {
            streams: u32::from(on_stream),
            ..hello()
        };
        target.tell(Message::Hello(hello)).unwrap();
        let mut batch = Batch::default();
        batch.begin(round);
        batch.add(Run { first, count: 2 }, |_, out| out.fill(7));
        let (frame, _) = codec::decode(batch.seal_page_list(0, true).unwrap().unwrap(), 0).unwrap();
        if on_stream {
            target.0.stream(NOW, 0, frame, 100).map(drop)
        } else {
            target.take(frame)
        }
    };
    assert_eq!(send(true, 1, PAGES - 2), Ok(()));
    assert_eq!(code(send(true, 1, PAGES - 1)), Code::BadFrame);
    assert_eq!(code(send(true, 2, 0)), Code::BadFrame);
    assert_eq!(code(send(false, 1, 0)), Code::BadFrame);
}

#[test]
fn a_target_that_is_held_at_the_end_of_a_round_has_not_acknowledged_it() {
    let mut target = Target::greeted();
    target.zeros(1, 0, PAGES).unwrap();
    let end = Frame::Message(round_end(1, 0, PAGES, false));
    let actions = target.0.handle(NOW, target::Event::Received(end, 100));
    assert!(matches!(
        actions[..],
        [
            target::Action::PausePoint("target.round_end"),
            target::Action::Send(Message::RoundAck(RoundAck { round: 1 })),
            ..
        ]
    ));
}

#[test]
fn a_target_refuses_counts_that_differ_from_the_received_pages() {
    for (pages, zero_pages) in [(1, PAGES), (0, PAGES - 1), (0, u64::MAX), (u64::MAX, u64::MAX)] {
        let mut target = Target::greeted();
        target.zeros(1, 0, PAGES).unwrap();
        assert_eq!(
            code(target.tell(round_end(1, pages, zero_pages, false))),
            Code::DigestMismatch
        );
    }
    let mut hole = Target::greeted();
    hole.zeros(1, 1, PAGES - 1).unwrap();
    hole.tell(round_end(1, 0, PAGES - 1, false)).unwrap();
    hole.zeros(2, 1, 5).unwrap();
    assert_eq!(
        code(hole.tell(round_end(2, 0, 5, true))),
        Code::DigestMismatch,
        "page 0 never came"
    );
    let mut skipped = Target::greeted();
    skipped.zeros(1, 0, PAGES).unwrap();
    assert_eq!(code(skipped.tell(round_end(2, 0, PAGES, false))), Code::BadFrame);
}

#[test]
fn a_target_refuses_a_state_whose_digest_or_totals_differ() {
    type Change = fn(&mut StateFrame);
    let changes: [Change; 6] = [
        |state| state.state.push(0),
        |state| state.digest[0] ^= 1,
        |state| state.digest.clear(),
        |state| state.rounds += 1,
        |state| state.pages += 1,
        |state| state.zero_pages -= 1,
    ];
    for change in changes {
        let mut lie = state();
        change(&mut lie);
        assert_eq!(
            code(Target::swept().tell(Message::State(lie))),
            Code::DigestMismatch
        );
    }
    assert_eq!(Target::swept().tell(Message::State(state())), Ok(()));
}

fn source_config() -> source::Config {
    source::Config {
        hello: hello(),
        total_pages: PAGES,
        intent: Intent::default(),
        costs: Costs::NONE,
        tracker: "bitmap".into(),
        skip_final_pass: false,
        drop_deferred: false,
    }
}

/// A source that has received `answers`. Its VM is idle and completes every action immediately.
fn source_after(answers: &[Message]) -> (source::SourceProtocol, Vec<source::Action>) {
    let mut protocol = source::SourceProtocol::new(source_config());
    let mut actions = protocol.handle(NOW, source::Event::Connected);
    for answer in answers {
        actions = protocol.handle(NOW, source::Event::Received(answer.clone()));
        loop {
            let event = match actions.last().unwrap() {
                source::Action::StartLog => source::Event::LogStarted,
                source::Action::SendBatch { runs, .. } => source::Event::BatchSent(source::Sent {
                    zero_pages: runs.iter().map(|run| run.count).sum(),
                    ..source::Sent::default()
                }),
                source::Action::FetchDirty => source::Event::DirtyFetched(PageSet::empty(PAGES)),
                source::Action::Pause => source::Event::Paused {
                    took: Duration::from_micros(50),
                    flush: Duration::from_micros(20),
                },
                source::Action::Save => source::Event::Saved {
                    state: b"state".to_vec(),
                    took: Duration::from_micros(70),
                },
                _ => break,
            };
            actions = protocol.handle(NOW, event);
        }
    }
    (protocol, actions)
}

fn hello_ack() -> Message {
    Message::HelloAck(HelloAck {
        version: 2,
        features: feature::REQUIRED,
        ..HelloAck::default()
    })
}

fn ack(round: u32) -> Message {
    Message::RoundAck(RoundAck { round })
}

fn ready() -> Message {
    let totals = Totals {
        rounds: 2,
        pages: 0,
        zero_pages: PAGES,
    };
    Message::Ready(Ready {
        digest: digest(b"state", totals).to_vec(),
        pages: 0,
        zero_pages: PAGES,
    })
}

#[test]
fn a_source_goes_through_its_states_in_order() {
    use source::Action;
    let protocol = source::SourceProtocol::new(source_config()).handle(NOW, source::Event::Connected);
    assert_eq!(protocol, [Action::Send(Message::Hello(hello())), Action::Receive]);
    let (_, actions) = source_after(&[hello_ack()]);
    assert_eq!(
        actions,
        [Action::Send(round_end(1, 0, PAGES, false)), Action::Receive]
    );
    let (protocol, actions) = source_after(&[hello_ack(), ack(1)]);
    assert!(protocol.has_paused());
    let [
        Action::Send(last_round),
        Action::Send(Message::State(sent)),
        Action::PausePoint("source.after_state"),
        Action::Receive,
    ] = &actions[..]
    else {
        panic!("{actions:?}")
    };
    assert_eq!(*last_round, round_end(2, 0, 0, true));
    assert_eq!(
        (sent.rounds, sent.zero_pages, sent.pause_us, sent.save_us),
        (2, PAGES, 50, 70)
    );
    let (_, actions) = source_after(&[hello_ack(), ack(1), ready()]);
    let [
        Action::PausePoint("source.ready_received"),
        Action::YieldCpu,
        Action::Report(progress),
        Action::End(Outcome::AwaitOutcome),
    ] = &actions[..]
    else {
        panic!("{actions:?}")
    };
    assert_eq!(progress.phase(), MigrationPhase::Ready);
}

#[test]
fn a_source_refuses_unexpected_answers_and_reports_whether_it_has_paused() {
    let wrong_digest = Message::Ready(Ready {
        digest: vec![0; 32],
        pages: 0,
        zero_pages: PAGES,
    });
    let newer = Message::HelloAck(HelloAck {
        version: 9,
        features: feature::REQUIRED,
        ..HelloAck::default()
    });
    let Message::Ready(truth) = ready() else {
        panic!("it is Ready")
    };
    let counted = |pages, zero_pages| {
        let lie = Message::Ready(Ready {
            pages,
            zero_pages,
            ..truth.clone()
        });
        (vec![hello_ack(), ack(1), lie], Code::DigestMismatch, true)
    };
    for (answers, code, paused) in [
        counted(1, PAGES),
        counted(0, PAGES - 1),
        counted(0, PAGES + 1),
        (vec![ack(1)], Code::BadFrame, false),
        (vec![newer], Code::BadFrame, false),
        (vec![hello_ack(), ack(2)], Code::BadFrame, false),
        (vec![hello_ack(), hello_ack()], Code::BadFrame, false),
        (vec![hello_ack(), ready()], Code::BadFrame, false),
        (vec![hello_ack(), ack(1), ack(1)], Code::BadFrame, true),
        (vec![hello_ack(), ack(1), ack(2)], Code::BadFrame, true),
        (
            vec![hello_ack(), ack(1), wrong_digest],
            Code::DigestMismatch,
            true,
        ),
    ] {
        let (_, actions) = source_after(&answers);
        let [
            source::Action::Send(Message::Cancel(cancel)),
            source::Action::End(outcome),
        ] = &actions[..]
        else {
            panic!("{answers:?}: {actions:?}")
        };
        assert_eq!(cancel.code, code.as_str(), "{answers:?}");
        match outcome {
            Outcome::FailedRunning(fault) => assert!(!paused && fault.code == code, "{answers:?}: {fault}"),
            Outcome::FailedPaused(fault) => assert!(paused && fault.code == code, "{answers:?}: {fault}"),
            Outcome::AwaitOutcome => panic!("{answers:?} was believed"),
        }
    }
}
