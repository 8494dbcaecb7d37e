//! Tests that the stop rule uses the times measured by the source's protocol. The guest is idle, and the clock is
//! simulated.

use std::time::Duration;

use drover_migration::codec::{HelloAck, Kind, Message, RoundAck};
use drover_migration::convergence::Costs;
use drover_migration::handshake::{TOKEN_BYTES, VERSIONS, feature};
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
    SourceProtocol::new(params.config(&layout(PAGES), PAGES, costs))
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
                        features: feature::REQUIRED,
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
fn one_slow_dirty_log_fetch_delays_the_pause_by_one_round() {
    let protocol = protocol(MigrationOptions::default());
    assert_eq!(paused_after(protocol, 1, &[500, 5]), Ok(2));
}

#[test]
fn blackout_estimate_does_not_double_count_the_round_trip() {
    let options = MigrationOptions {
        state_us: 30_000,
        ..MigrationOptions::default()
    };
    // Pause 2 ms, state 37.5 ms, commit 10 ms, and one round trip.
    assert_eq!(paused_after(protocol(options), 45, &[0]), Ok(1));
    assert_eq!(
        paused_after(protocol(options), 55, &[0]),
        Err(Code::NoConvergence)
    );
}

/// The kinds of the messages that the source sends before each wait for an answer, up to Ready, over
/// a link with this round trip.
fn flights(round_trip: Duration) -> Vec<Vec<Kind>> {
    let mut params = source_params(1, false);
    params.options.streams = 2;
    let costs = Costs {
        state_bytes: 20 << 10,
        ..Costs::default()
    };
    let mut protocol = SourceProtocol::new(params.config(&layout(PAGES), PAGES, costs));
    let (mut now, mut event, mut flights) = (Duration::ZERO, Event::Connected, vec![Vec::new()]);
    loop {
        let mut actions = protocol.handle(now, event);
        let last = actions.pop().unwrap();
        let flight = flights.last_mut().unwrap();
        flight.extend(actions.iter().filter_map(|action| match action {
            Action::Send(message) => Some(message.kind()),
            _ => None,
        }));
        let took = Duration::ZERO;
        event = match last {
            Action::Receive if flight.contains(&Kind::State) => return flights,
            Action::Receive => {
                flights.push(Vec::new());
                now += round_trip;
                Event::Received(match protocol.sample(now).round {
                    0 => Message::HelloAck(HelloAck {
                        version: *VERSIONS.end(),
                        streams: 2,
                        token: vec![7; TOKEN_BYTES],
                        features: feature::REQUIRED,
                        ..HelloAck::default()
                    }),
                    round => Message::RoundAck(RoundAck { round }),
                })
            }
            Action::OpenStreams { .. } => Event::StreamsOpen,
            Action::StartLog => Event::LogStarted,
            Action::SendBatch { .. } => Event::BatchSent(Sent::default()),
            Action::EndStreams { .. } => Event::StreamsEnded(Sent::default()),
            Action::FetchDirty => Event::DirtyFetched(PageSet::empty(PAGES)),
            Action::Pause => Event::Paused { took, flush: took },
            Action::Save => Event::Saved { state: vec![1], took },
            action => panic!("unexpected {action:?}"),
        };
    }
}

#[test]
fn source_sends_the_state_without_waiting_for_the_last_ack() {
    use Kind::{Hello, RoundEnd, State};
    let short = Duration::from_micros(100);
    assert_eq!(
        flights(short),
        [vec![Hello], vec![RoundEnd], vec![RoundEnd, State]]
    );
}

#[test]
fn source_sends_padding_before_the_pause_on_a_high_latency_link() {
    use Kind::{Padding, RoundEnd, State};
    let long = Duration::from_millis(20);
    assert_eq!(
        flights(long)[1..],
        [vec![Padding, Padding, Padding, RoundEnd], vec![RoundEnd, State]]
    );
}

#[test]
fn the_stop_rule_follows_a_changed_bandwidth_limit() {
    let with_limit = |bandwidth_mib_s, changed_to| {
        let mut params = source_params(1, false);
        params.options = MigrationOptions {
            max_downtime_ms: 100,
            streams: 1,
            bandwidth_mib_s,
            ..MigrationOptions::default()
        };
        let costs = Costs {
            state_bytes: 1 << 20,
            ..Costs::default()
        };
        let mut protocol = SourceProtocol::new(params.config(&layout(PAGES), PAGES, costs));
        protocol.set_bandwidth(changed_to);
        paused_after(protocol, 1, &[0])
    };
    // At 1 MiB/s the state alone would take a second.
    assert_eq!(with_limit(0, Some(1 << 20)), Err(Code::NoConvergence));
    assert_eq!(with_limit(1, None), Ok(1));
}

#[test]
fn source_waits_for_an_ack_after_every_64_discard_frames() {
    // Number of pages in 40 GiB, which need 160 `Discard` frames.
    const MANY: u64 = 10 << 20;
    let mut params = source_params(1, false);
    (params.options.streams, params.options.allow_postcopy) = (2, true);
    let mut protocol = SourceProtocol::new(params.config(&layout(MANY), MANY, Costs::default()));
    protocol.request_post_copy();
    let (now, mut event, mut frames) = (Duration::ZERO, Event::Connected, Vec::new());
    loop {
        let mut actions = protocol.handle(now, event);
        let is_discard = |action: &&Action| matches!(action, Action::Send(Message::Discard(_)));
        frames.extend(Some(actions.iter().filter(is_discard).count()).filter(|count| *count > 0));
        event = match actions.pop().unwrap() {
            Action::Receive => Event::Received(match protocol.sample(now).round {
                0 => Message::HelloAck(HelloAck {
                    version: *VERSIONS.end(),
                    streams: 2,
                    token: vec![7; TOKEN_BYTES],
                    features: feature::ALL_POST_COPY | feature::REQUIRED,
                    ..HelloAck::default()
                }),
                round => Message::RoundAck(RoundAck { round }),
            }),
            Action::OpenStreams { .. } => Event::StreamsOpen,
            Action::StartLog => Event::LogStarted,
            Action::SendBatch { .. } => Event::BatchSent(Sent::default()),
            Action::EndStreams { .. } => Event::StreamsEnded(Sent::default()),
            Action::FetchDirty => Event::DirtyFetched(PageSet::full(MANY)),
            Action::Pause => break,
            action => panic!("unexpected {action:?}"),
        };
    }
    assert_eq!(frames, [64, 64, 32]);
}
