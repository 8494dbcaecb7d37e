use proptest::prelude::*;

use super::*;

const MIB: u64 = 1 << 20;

fn intent(max_downtime_ms: u64) -> Intent {
    Intent {
        max_downtime: Duration::from_millis(max_downtime_ms),
        ..Intent::default()
    }
}

fn costs_ms(pause: u64, state: u64, commit: u64) -> Costs {
    Costs {
        pause: Duration::from_millis(pause),
        flush: Flush::Never,
        state: Duration::from_millis(state),
        state_bytes: 256 << 10,
        commit: Duration::from_millis(commit),
    }
}

fn sample(remaining: u64, dirty_rate: u64) -> Sample {
    Sample {
        round: 1,
        elapsed: Duration::from_secs(1),
        carried: 1024 * MIB,
        remaining,
        dirty_rate,
        bandwidth: 1000 * MIB,
        round_trip: Duration::from_micros(200),
        costs: Costs::default(),
        extra_rounds: 0,
        flushes: 0,
        throttle: 0,
    }
}

/// A guest that writes a hot set of `hot` bytes at `write_rate` when unthrottled. The link speed in each round is
/// `bandwidth` times the next percentage in `wobble`, which repeats.
#[derive(Clone, Debug)]
struct Model {
    hot: u64,
    write_rate: u64,
    bandwidth: u64,
    wobble: Vec<u64>,
    costs: Costs,
    round_trip: Duration,
}

/// The result of a simulated migration.
#[derive(Debug)]
struct End {
    decision: Decision,
    sample: Sample,
    /// The actual blackout, with the slowest link speed and the full costs.
    blackout: Duration,
    throttles: Vec<u32>,
}

impl Model {
    fn new(hot: u64, write_rate: u64, bandwidth: u64) -> Self {
        Self {
            hot,
            write_rate,
            bandwidth,
            wobble: vec![100],
            costs: Costs::default(),
            round_trip: Duration::from_micros(200),
        }
    }

    fn speed(&self, round: u32) -> u64 {
        self.bandwidth * self.wobble[round as usize % self.wobble.len()] / 100
    }

    /// Bytes dirtied during `took` with a throttle of `throttle` percent.
    fn dirtied(&self, took: Duration, throttle: u32) -> u64 {
        let rate = u128::from(self.write_rate) * u128::from(100 - throttle) / 100;
        self.hot
            .min(u64::try_from(rate * took.as_nanos() / 1_000_000_000).unwrap())
    }

    /// Simulates rounds until pre-copy ends.
    fn play(&self, intent: &Intent) -> End {
        let (mut carried, mut throttle) = (1024 * MIB, 0);
        let (mut trend, mut elapsed, mut extra_rounds) = (Trend::default(), Duration::ZERO, 0);
        let mut meter = crate::meter::Meter::default();
        let mut throttles = Vec::new();
        for round in 1.. {
            let took = time(carried, self.speed(round)) + self.round_trip;
            elapsed += took;
            meter.round(carried, took);
            let remaining = self.dirtied(took, throttle);
            let sample = Sample {
                round,
                elapsed,
                carried,
                remaining,
                dirty_rate: crate::bandwidth::rate(remaining, took),
                bandwidth: meter.estimate(intent.bandwidth),
                round_trip: self.round_trip,
                costs: self.costs,
                extra_rounds,
                flushes: 0,
                throttle,
            };
            trend = trend.after(&sample);
            let decision = decide(&sample, &trend, intent);
            match decision {
                Decision::NextRound => extra_rounds += u32::from(fits(&sample, intent)),
                Decision::Throttle(percent) => {
                    throttle = percent;
                    throttles.push(percent);
                    trend = Trend::default();
                }
                decision => {
                    let written = self.dirtied(self.costs.pause, throttle);
                    let last = self.hot.min(remaining + written);
                    let slowest = self.wobble.iter().min().unwrap() * self.bandwidth / 100;
                    return End {
                        decision,
                        sample,
                        blackout: self.costs.pause
                            + time(last, slowest)
                            + time(self.costs.state_bytes, slowest)
                            + self.round_trip * 3 / 2
                            + self.costs.state
                            + self.costs.commit,
                        throttles,
                    };
                }
            }
            carried = remaining;
        }
        unreachable!("rounds are bounded")
    }
}

#[test]
fn an_idle_guest_is_switched_over_after_the_first_round() {
    assert_eq!(
        decide(&sample(0, 0), &Trend::default(), &intent(100)),
        Decision::Switchover
    );
}

#[test]
fn low_dirty_rate_converges_to_a_final_round_under_2_ms() {
    let end = Model::new(256 * MIB, 100 * MIB, 1000 * MIB).play(&intent(100));
    assert_eq!(end.decision, Decision::Switchover);
    let last = time(end.sample.remaining, end.sample.bandwidth);
    assert!(last < Duration::from_millis(2), "{end:?}");
}

#[test]
fn small_working_set_switches_over_within_the_extra_round_limit() {
    let end = Model::new(64 * MIB, 10_000 * MIB, 1000 * MIB).play(&intent(100));
    assert_eq!(end.decision, Decision::Switchover);
    assert!(end.sample.round <= 1 + EXTRA_ROUNDS_MAX, "{end:?}");
}

#[test]
fn the_expected_blackout_includes_every_cost() {
    let plain = expected_blackout(&sample(64 * MIB, 0), &intent(100));
    // Sum of: pages and state bytes plus 1/8 margin; pause, state and commit; two round trips.
    assert_eq!(plain.as_micros(), 72_000 + 562 + 17_000 + 400);
    let more = [
        Costs {
            pause: Duration::from_millis(3),
            ..Costs::default()
        },
        Costs {
            state: Duration::from_millis(6),
            ..Costs::default()
        },
        Costs {
            commit: Duration::from_millis(11),
            ..Costs::default()
        },
        Costs {
            state_bytes: Costs::default().state_bytes + MIB,
            ..Costs::default()
        },
    ];
    for costs in more {
        let sample = Sample {
            costs,
            ..sample(64 * MIB, 0)
        };
        let blackout = expected_blackout(&sample, &intent(100));
        let more = blackout - plain;
        assert!(
            more >= Duration::from_millis(1) && more < Duration::from_millis(2),
            "{costs:?} costs {more:?}"
        );
    }
    let written = expected_blackout(&sample(64 * MIB, 4000 * MIB), &intent(100));
    assert!(
        written > plain,
        "what the guest writes until it stands must be sent too"
    );
    let capped = Intent {
        bandwidth: Some(500 * MIB),
        ..intent(100)
    };
    assert!(expected_blackout(&sample(64 * MIB, 0), &capped) > plain + Duration::from_millis(70));
}

#[test]
fn the_abort_message_blames_a_slow_state_transfer() {
    let large_vm = Sample {
        costs: costs_ms(1, 120, 10),
        ..sample(4096, 4096)
    };
    let message = no_convergence(&large_vm, &intent(100)).message;
    assert!(
        message.contains("vCPUs and devices") && message.ends_with("with max-downtime"),
        "{message}"
    );
}

#[test]
fn non_converging_migration_aborts_with_measurements_and_advice() {
    let model = Model::new(64 * MIB, 10_000 * MIB, 1000 * MIB);
    let end = model.play(&intent(40));
    let Decision::Abort(fault) = end.decision else {
        panic!("{end:?}")
    };
    assert_eq!(
        (fault.code, fault.field.as_str()),
        (Code::NoConvergence, "max_downtime_ms")
    );
    assert!(fault.message.contains("64.0 MiB stay dirty"), "{fault}");
    assert!(fault.message.contains("40 ms are allowed: allow "), "{fault}");
    assert!(
        fault.message.contains("slow its vCPUs down with throttle"),
        "{fault}"
    );
    assert!(end.sample.elapsed >= STUCK_TIME && end.sample.round <= ROUNDS_MAX);
    let advised = fault.message.split("allow ").nth(1).unwrap();
    let advised = advised.split(' ').next().unwrap().parse().unwrap();
    assert_eq!(
        model.play(&intent(advised)).decision,
        Decision::Switchover,
        "the advice of {advised} ms is right"
    );
}

#[test]
fn measured_times_replace_the_defaults() {
    let measured = |pause_us, state_us, commit_us| {
        Costs::default().with_measured_times(&MigrationOptions {
            pause_us,
            state_us,
            commit_us,
            max_downtime_ms: 1_000,
            ..MigrationOptions::default()
        })
    };
    assert_eq!(measured(0, 0, 0), Costs::default());
    let quick = measured(400, 800, 4_000);
    assert_eq!(quick.pause, Duration::from_micros(500));
    assert_eq!(
        quick.state,
        Costs::default().state,
        "other VMs' states say little of this one's"
    );
    assert_eq!(quick.commit, Duration::from_millis(5));
    assert_eq!(measured(0, 8_000, 0).state, Duration::from_millis(10));
    let slow = Sample {
        costs: measured(0, 0, 80_000),
        ..sample(0, 0)
    };
    assert!(!fits(&slow, &intent(100)), "a cluster that commits slowly");
    assert!(fits(&slow, &intent(120)));
}

#[test]
fn measured_costs_are_capped_at_half_of_the_downtime_limit() {
    let after_slow_migrations = |max_downtime_ms| {
        Costs::default().with_measured_times(&MigrationOptions {
            max_downtime_ms,
            pause_us: 20_000,
            state_us: 20_000,
            commit_us: 40_000,
            ..MigrationOptions::default()
        })
    };
    let costs = after_slow_migrations(0);
    assert!(
        (49_999..=50_000).contains(&costs.min_blackout().as_micros()),
        "{costs:?}"
    );
    let busy = Sample {
        costs,
        ..sample(32 * MIB, 0)
    };
    assert!(fits(&busy, &intent(100)));
    assert_eq!(
        after_slow_migrations(200).min_blackout(),
        Duration::from_millis(100)
    );
    assert_eq!(
        after_slow_migrations(20),
        Costs::default(),
        "the VM's own estimate is not reduced"
    );
}

#[test]
fn a_limit_below_the_shortest_possible_blackout_is_refused_with_a_suggestion() {
    let costs = costs_ms(2, 3, 10);
    assert_eq!(check_min_blackout(&costs, &intent(15)), None);
    let fault = check_min_blackout(&costs, &intent(14)).unwrap();
    assert_eq!(
        (fault.code, fault.field.as_str()),
        (Code::NoConvergence, "max_downtime_ms")
    );
    assert!(
        fault.message.contains("14 ms are allowed: allow 30 ms"),
        "{fault}"
    );
}

#[test]
fn throttle_is_computed_from_dirty_rate_and_bandwidth() {
    let throttled = Intent {
        max_throttle: 99,
        ..intent(100)
    };
    // The guest dirties memory at twice the link's bandwidth, so it is throttled to a quarter of its time.
    let fast = Sample {
        round: 2,
        carried: 64 * MIB,
        ..sample(128 * MIB, 2000 * MIB)
    };
    assert_eq!(
        decide(&fast, &Trend::default(), &throttled),
        Decision::Throttle(75)
    );
    let again = Sample {
        throttle: 75,
        dirty_rate: 1000 * MIB,
        ..fast
    };
    assert_eq!(
        decide(&again, &Trend::default(), &throttled),
        Decision::Throttle(88),
        "the same share shows a higher rate than thought"
    );
    let shrinks = Sample {
        carried: 256 * MIB,
        ..fast
    };
    assert_eq!(
        decide(&shrinks, &Trend::default(), &throttled),
        Decision::NextRound,
        "what shrinks by itself needs no throttle"
    );
}

#[test]
fn the_abort_message_reports_an_insufficient_throttle() {
    let model = Model::new(64 * MIB, 10_000 * MIB, 100 * MIB);
    let end = model.play(&Intent {
        max_throttle: 50,
        ..intent(100)
    });
    let Decision::Abort(fault) = &end.decision else {
        panic!("{end:?}")
    };
    assert_eq!(end.throttles, [50]);
    assert!(fault.message.contains("vCPUs are throttled by 50 %"), "{fault}");
    assert!(fault.message.contains("allow a throttle above 50 %"), "{fault}");
}

#[test]
fn a_hot_set_over_a_slow_network_converges_in_few_throttle_steps() {
    let model = Model::new(64 * MIB, 600 * MIB, 112 * MIB);
    let end = model.play(&Intent {
        max_throttle: 99,
        ..intent(100)
    });
    assert_eq!(end.decision, Decision::Switchover, "{end:?}");
    assert!(end.throttles.len() <= 5, "{:?}", end.throttles);
    assert!(end.sample.throttle <= 96, "{:?}", end.throttles);
}

#[test]
fn missed_deadline_aborts_unless_the_downtime_limit_is_met() {
    let with = |ms| Intent {
        deadline: Some(Duration::from_millis(ms)),
        max_throttle: 90,
        ..intent(100)
    };
    let hot = sample(500 * MIB, 900 * MIB);
    assert_eq!(decide(&hot, &Trend::default(), &with(1001)), Decision::NextRound);
    let Decision::Abort(fault) = decide(&hot, &Trend::default(), &with(1000)) else {
        panic!("no abort")
    };
    assert_eq!(fault.code, Code::DeadlineExceeded);
    assert_eq!(
        decide(&sample(50 * MIB, MIB), &Trend::default(), &with(1000)),
        Decision::Switchover
    );
}

#[test]
fn trend_does_not_report_slow_convergence_as_stuck() {
    let mut trend = Trend::default();
    let mut remaining = 1000 * MIB;
    for second in 0..30 {
        let sample = Sample {
            elapsed: Duration::from_secs(second),
            ..sample(remaining, 900 * MIB)
        };
        trend = trend.after(&sample);
        assert!(!trend.is_stuck(sample.elapsed));
        remaining = remaining * 85 / 100;
    }
}

fn models() -> impl Strategy<Value = Model> {
    (
        0_u64..1024,
        1_u64..20_000,
        5_u64..5_000,
        prop::collection::vec(92_u64..=100, 1..5),
        (0_u64..5, 0_u64..20, 0_u64..30),
        0_u64..20_000,
    )
        .prop_map(
            |(hot, write_rate, bandwidth, wobble, (pause, state, commit), trip_us)| Model {
                hot: hot * MIB,
                write_rate: write_rate * MIB,
                bandwidth: bandwidth * MIB,
                wobble,
                costs: costs_ms(pause, state, commit),
                round_trip: Duration::from_micros(trip_us),
            },
        )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_switchover_keeps_the_blackout_limit(
        model in models(),
        max_downtime_ms in 1_u64..500,
        max_throttle in 0_u32..=99,
    ) {
        let intent = Intent { max_throttle, ..intent(max_downtime_ms) };
        let end = model.play(&intent);
        if end.decision == Decision::Switchover {
            prop_assert!(end.blackout <= intent.max_downtime, "{end:?}");
        }
    }

    #[test]
    fn the_throttle_rises_monotonically_up_to_its_limit(
        model in models(),
        max_downtime_ms in 1_u64..500,
        max_throttle in 0_u32..=99,
    ) {
        let end = model.play(&Intent { max_throttle, ..intent(max_downtime_ms) });
        prop_assert!(end.throttles.is_sorted_by(|low, high| low < high), "{end:?}");
        prop_assert!(end.throttles.iter().all(|&percent| percent <= max_throttle), "{end:?}");
    }

    #[test]
    fn with_full_throttle_every_migratable_guest_is_migrated(model in models(), spare_ms in 20_u64..500) {
        // At 99 % throttle the dirty rate must be below half the bandwidth, and the limit must leave time for pages.
        prop_assume!(model.write_rate / 100 < model.bandwidth * 9 / 20);
        let least = model.costs.min_blackout() + time(model.costs.state_bytes * 9 / 8, model.bandwidth * 9 / 10) + model.round_trip * 2;
        let intent = Intent {
            max_downtime: least + Duration::from_millis(spare_ms) + model.round_trip * 2,
            max_throttle: 99,
            ..Intent::default()
        };
        let end = model.play(&intent);
        prop_assert_eq!(&end.decision, &Decision::Switchover, "{:?}", end);
    }
}

#[test]
fn disks_are_flushed_until_the_blackout_meets_the_limit() {
    let judged = |flush, flushes, remaining, post_copy| {
        let sample = Sample {
            costs: Costs {
                flush,
                ..Costs::default()
            },
            flushes,
            ..sample(remaining, 0)
        };
        let intent = Intent {
            post_copy,
            ..intent(100)
        };
        decide(&sample, &Trend::default().after(&sample), &intent)
    };
    let takes = |ms| Flush::Takes(Duration::from_millis(ms));
    assert_eq!(judged(Flush::Never, 0, 0, false), Decision::Switchover);
    assert_eq!(judged(Flush::Unknown, 0, 0, false), Decision::FlushDisks);
    assert_eq!(
        judged(Flush::Unknown, 9, 0, false),
        Decision::FlushDisks,
        "no flush has ended yet"
    );
    assert_eq!(judged(takes(10), 1, 0, false), Decision::Switchover);
    assert_eq!(judged(takes(300), 1, 0, false), Decision::FlushDisks);
    assert_eq!(
        judged(takes(300), 1, 500 * MIB, false),
        Decision::NextRound,
        "its memory is not there either"
    );
    for post_copy in [false, true] {
        for (flush, words) in [
            (takes(300), "still takes 300 ms after"),
            (Flush::Unknown, "none of several flushes finished"),
        ] {
            let Decision::Abort(fault) = judged(flush, FLUSHES_MAX, 0, post_copy) else {
                panic!("its guest would stand still for its disks");
            };
            assert_eq!(fault.code, Code::NoConvergence);
            assert!(fault.message.contains(words), "{fault}");
        }
    }
}
