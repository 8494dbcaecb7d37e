//! Compares the forecast with the source's state machine on a simulated clock. The guest writes exactly as sampled and
//! the link has exactly the assumed bandwidth, so the migration must match the forecast.

use std::time::Duration;

use drover_migration::bandwidth::time;
use drover_migration::codec::{Hello, HelloAck, Message, Run};
use drover_migration::convergence::{Costs, Intent};
use drover_migration::forecast::{ForecastInput, Threads, Window, WorkingSet, simulate};
use drover_migration::handshake::VERSIONS;
use drover_migration::handshake::feature;
use drover_migration::source::{Action, Config, Event, Outcome, Sent, SourceProtocol};
use drover_migration::vm::{PAGE_SIZE, PageSet};
use drover_proto::Code;
use proptest::prelude::*;

const MIB: u64 = 1 << 20;
const PAGE: u64 = PAGE_SIZE as u64;
const ROUND_TRIP: Duration = Duration::from_millis(1);

/// A migration's outcome: error code, time until the pause or abort, number of rounds, and highest throttle.
#[derive(Debug, PartialEq, Eq)]
struct Went {
    ended: Result<(), Code>,
    took: Duration,
    rounds: u32,
    throttle: u32,
}

fn go(input: &ForecastInput, intent: Intent) -> Went {
    let pages = input.memory / PAGE;
    let mut protocol = SourceProtocol::new(Config {
        hello: Hello {
            version_min: *VERSIONS.start(),
            version_max: *VERSIONS.end(),
            features: feature::REQUIRED,
            ..Hello::default()
        },
        total_pages: pages,
        intent,
        costs: input.costs,
        tracker: "bitmap".to_owned(),
        skip_final_pass: false,
        drop_deferred: false,
    });
    let (mut now, mut taken_at) = (Duration::ZERO, Duration::ZERO);
    // Bytes sent in this round. Timing the total avoids a rounding error per batch.
    let mut sent = 0;
    let (mut rounds, mut throttle, mut most) = (0, 0, 0);
    let mut asked = None;
    let mut event = Event::Connected;
    loop {
        let mut next = None;
        for action in protocol.handle(now, event) {
            match action {
                Action::Throttle(percent) => {
                    throttle = percent;
                    most = most.max(percent);
                }
                Action::Send(message) => asked = Some(message),
                Action::Receive => {
                    now += ROUND_TRIP;
                    next = Some(Event::Received(match asked.take() {
                        Some(Message::RoundEnd(end)) => {
                            rounds = end.round;
                            Message::RoundAck(drover_migration::codec::RoundAck { round: end.round })
                        }
                        _ => Message::HelloAck(HelloAck {
                            version: *VERSIONS.end(),
                            features: feature::REQUIRED,
                            ..HelloAck::default()
                        }),
                    }));
                }
                Action::StartLog => {
                    taken_at = now;
                    next = Some(Event::LogStarted);
                }
                Action::SendBatch { runs, .. } => {
                    let pages: u64 = runs.iter().map(|run| run.count).sum();
                    sent += pages * PAGE;
                    now = taken_at + time(sent, input.bandwidth);
                    next = Some(Event::BatchSent(Sent {
                        pages,
                        zero_pages: 0,
                        bytes: pages * PAGE,
                    }));
                }
                Action::FetchDirty => {
                    let ran = (now - taken_at) * (100 - throttle) / 100;
                    (taken_at, sent) = (now, 0);
                    let mut dirty = PageSet::empty(pages);
                    dirty.insert(Run {
                        first: 0,
                        count: input.working_set.bytes_within(ran) / PAGE,
                    });
                    next = Some(Event::DirtyFetched(dirty));
                }
                // Report no pages, because the simulation under test does not model deferral.
                Action::PeekDirty => next = Some(Event::DirtyPeeked(PageSet::empty(pages))),
                Action::Pause => {
                    return Went {
                        ended: Ok(()),
                        took: now,
                        rounds: rounds + 1,
                        throttle: most,
                    };
                }
                Action::End(Outcome::FailedRunning(fault)) => {
                    return Went {
                        ended: Err(fault.code),
                        took: now,
                        rounds,
                        throttle: most,
                    };
                }
                Action::PausePoint(_) | Action::Report(_) => {}
                action => panic!("{action:?} before the pause"),
            }
        }
        event = next.expect("a list ends with what brings the next event");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn a_migration_matches_its_forecast(
        memory in 4u64..64,
        written in proptest::collection::vec(0u64..64, 4),
        bandwidth in 10u64..1000,
        max_downtime in 20u64..400,
        max_throttle in prop_oneof![Just(0), 1u32..=99],
    ) {
        let windows: Vec<_> = [30, 100, 400, 1000]
            .into_iter()
            .zip(written)
            .map(|(ms, mib)| Window { length: Duration::from_millis(ms), bytes: mib * MIB })
            .collect();
        let input = ForecastInput {
            memory: memory * MIB,
            populated: memory * MIB,
            working_set: WorkingSet::new(&windows, memory * MIB),
            threads: Threads::default(),
            bandwidth: bandwidth * MIB,
            packings: Vec::new(),
            disks: Vec::new(),
            costs: Costs::default(),
        };
        let intent = Intent { max_downtime: Duration::from_millis(max_downtime), max_throttle, ..Intent::default() };
        let (told, went) = (simulate(&input, &intent, ROUND_TRIP), go(&input, intent));
        prop_assert_eq!(told.ended.as_ref().map_err(|fault| fault.code).copied(), went.ended);
        let before_pause = if went.ended.is_ok() { told.total - told.blackout } else { told.total };
        prop_assert_eq!((before_pause, told.rounds, told.throttle), (went.took, went.rounds, went.throttle));
    }
}
