//! The times that the source's protocol measures itself count in its stop rule. The guest is idle, and only the test
//! moves the clock.

use std::time::Duration;

use drover_migration::codec::{HelloAck, Message, RoundAck};
use drover_migration::convergence::Costs;
use drover_migration::handshake::VERSIONS;
use drover_migration::source::{Action, Event, Outcome, Sent, SourceProtocol};
use drover_migration::vm::{PAGE_SIZE, PageSet};
use drover_proto::Code;
use drover_proto::v1::MigrationOptions;

use crate::common::cluster::source_params;
use crate::common::layout;

const PAGES: u64 = 64;

/// The protocol with a limit of 100 ms, for a VM whose own costs are 17 ms.
fn protocol(options: MigrationOptions) -> SourceProtocol {
    let mut params = source_params(1, false);
    params.options = MigrationOptions {
        max_downtime_ms: 100,
        streams: 1,
        ..options
    };
    let costs = Costs {
        state_bytes: 0,
        ..Costs::default()
    };
    SourceProtocol::new(params.config(&layout(PAGES), PAGES, costs)).with_own_state_time(costs.state)
}

/// Returns the round after which the guest is paused, or the code of the abort. `fetch_ms`: the time of each fetch of
/// the dirty log; the last one repeats.
fn paused_after(mut protocol: SourceProtocol, round_trip_ms: u64, fetch_ms: &[u64]) -> Result<u32, Code> {
    let (mut now, mut round, mut event) = (Duration::ZERO, 0, Event::Connected);
    loop {
        event = match protocol.handle(now, event).pop().unwrap() {
            Action::Receive => {
                now += Duration::from_millis(round_trip_ms);
                round = protocol.sample(now).round;
                Event::Received(match round {
                    0 => Message::HelloAck(HelloAck {
                        version: *VERSIONS.end(),
                        ..HelloAck::default()
                    }),
                    _ => Message::RoundAck(RoundAck { round }),
                })
            }
            Action::StartLog => Event::LogStarted,
            Action::SendBatch { .. } => Event::BatchSent(Sent {
                pages: PAGES,
                zero_pages: 0,
                bytes: PAGES * PAGE_SIZE as u64,
            }),
            Action::FetchDirty => {
                now += Duration::from_millis(fetch_ms[(round as usize).min(fetch_ms.len()) - 1]);
                Event::DirtyFetched(PageSet::empty(PAGES))
            }
            Action::Pause => return Ok(round),
            Action::End(Outcome::FailedRunning(fault)) => return Err(fault.code),
            action => panic!("{action:?} before the pause"),
        };
    }
}

#[test]
fn the_time_to_fetch_the_dirty_log_counts_towards_the_blackout() {
    let fetching = |fetch_ms| paused_after(protocol(MigrationOptions::default()), 1, &[fetch_ms]);
    assert_eq!(fetching(80), Ok(1));
    assert_eq!(fetching(90), Err(Code::NoConvergence));
}

#[test]
fn one_slow_fetch_costs_only_another_round() {
    let protocol = protocol(MigrationOptions::default());
    assert_eq!(paused_after(protocol, 1, &[500, 5]), Ok(2));
}

#[test]
fn the_round_trip_within_a_measured_state_time_counts_once() {
    let options = MigrationOptions {
        state_us: 30_000,
        ..MigrationOptions::default()
    };
    // Pause 2 ms, state 7.5 ms without its round trip, commit 10 ms, and two round trips.
    assert_eq!(paused_after(protocol(options), 30, &[0]), Ok(1));
    // The VM's own 5 ms for the state remain.
    assert_eq!(
        paused_after(protocol(options), 42, &[0]),
        Err(Code::NoConvergence)
    );
}
