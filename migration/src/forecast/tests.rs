use drover_proto::Code;
use proptest::prelude::*;

use super::*;

const MIB: u64 = 1 << 20;

fn simulate(input: &ForecastInput, intent: &Intent) -> Estimate {
    super::simulate(input, intent, ROUND_TRIP_MIN)
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A guest of 1 GiB that writes `rate` MiB per second into `hot` MiB, sampled for a second, with a bandwidth of 500 MiB
/// per second.
fn hot(hot: u64, per_s: u64) -> ForecastInput {
    let windows = [30, 100, 400, 1000].map(|length| Window {
        length: ms(length),
        bytes: (per_s * MIB * length / 1000).min(hot * MIB),
    });
    ForecastInput {
        memory: 1024 * MIB,
        populated: 1024 * MIB,
        working_set: WorkingSet::new(&windows, 1024 * MIB),
        threads: Threads::default(),
        bandwidth: 500 * MIB,
        packings: Vec::new(),
        disks: Vec::new(),
        costs: Costs::default(),
    }
}

#[test]
fn the_copy_of_the_disks_counts_towards_the_deadline() {
    let input = ForecastInput {
        disks: vec![MovingDisk {
            bytes: 5_000 * MIB,
            packings: Vec::new(),
        }],
        ..hot(0, 0)
    };
    let within = |seconds, post_copy| Intent {
        deadline: Some(Duration::from_secs(seconds)),
        post_copy,
        ..Intent::default()
    };
    let in_time = forecast(&input, &within(13, false), Duration::ZERO);
    assert_eq!((in_time.disk_ms, in_time.total_ms / 1_000), (10_000, 12));
    assert!(in_time.converges);

    let late = forecast(&input, &within(4, false), Duration::ZERO);
    assert_eq!((late.converges, late.total_ms, late.bytes), (false, 4_000, 0));
    // 6,024 MiB must arrive within four seconds.
    assert_eq!(late.bandwidth_bytes_per_s_needed / MIB / 10, 150);

    let switched = forecast(&input, &within(4, true), Duration::ZERO);
    assert_eq!((switched.post_copy_ms, switched.total_ms / 1_000), (2_048, 12));
}

#[test]
fn range_allows_for_faster_and_slower_processors_if_they_are_the_limit() {
    let input = ForecastInput {
        packings: vec![Packing {
            per_mille: 100,
            speed: 512 * MIB,
        }],
        ..hot(0, 0)
    };
    let forecast = forecast(&input, &Intent::default(), Duration::ZERO);
    let range = forecast.total_range_ms.unwrap();
    assert_eq!(
        [range.low, forecast.total_ms, range.high].map(|ms| ms / 1_000),
        [1, 2, 4]
    );
}

#[test]
fn compression_shortens_a_migration_until_the_processors_are_the_limit() {
    let packed = Packing {
        per_mille: 250,
        speed: 512 * MIB,
    };
    let seconds_and_mib = |link_mib_s: u64| {
        let input = ForecastInput {
            bandwidth: link_mib_s * MIB,
            packings: vec![Packing::NONE, packed],
            ..hot(0, 0)
        };
        let estimate = simulate(&input, &Intent::default());
        (estimate.total.as_secs(), estimate.bytes / MIB)
    };
    assert_eq!(
        [32, 256, 1024].map(seconds_and_mib),
        [(8, 256), (2, 256), (1, 1024)]
    );
}

#[test]
fn the_working_set_is_interpolated_between_the_measured_points() {
    let point = |length, bytes| Window {
        length: ms(length),
        bytes,
    };
    let working_set = WorkingSet::new(&[point(400, 100), point(100, 80), point(0, 7)], 150);
    for (length, bytes) in [(0, 0), (50, 40), (100, 80), (250, 90), (400, 100), (1600, 125)] {
        assert_eq!(working_set.bytes_within(ms(length)), bytes, "within {length} ms");
    }
    assert_eq!(
        working_set.bytes_within(Duration::MAX),
        150,
        "never more than the memory"
    );
    assert_eq!(WorkingSet::default().bytes_within(ms(1)), 0);
    assert_eq!(
        WorkingSet::new(&[point(5, 200), point(9, 10)], 150).bytes_within(ms(9)),
        150
    );
}

#[test]
fn growing_working_set_is_extrapolated_linearly() {
    let working_set = hot(1024, 100).working_set;
    assert_eq!(working_set.bytes_within(ms(5000)), 500 * MIB);
}

#[test]
fn deferral_shortens_the_forecast_of_a_busy_guest() {
    let (input, intent) = (hot(1024, 300), Intent::default());
    let (reported, cautious) = (
        forecast(&input, &intent, Duration::ZERO),
        simulate(&input, &intent),
    );
    assert!(reported.converges);
    assert!(
        reported.total_ms < millis(cautious.total) * 9 / 10,
        "{reported:?}"
    );
    assert!(reported.bytes > input.populated);
}

#[test]
fn bandwidth_limit_narrows_the_forecast_duration_range() {
    let ranges = |intent: Intent| {
        let reported = forecast(&hot(0, 0), &intent, Duration::ZERO);
        (
            reported.total_range_ms.unwrap(),
            reported.blackout_range_us.unwrap(),
        )
    };
    // 1 GiB at 1000 and at 250 MiB per second. The fixed parts are 13.6 ms.
    let (total, blackout) = ranges(Intent::default());
    assert_eq!((total.low / 100, total.high / 100), (10, 41));
    assert_eq!((blackout.low / 1000, blackout.high / 1000), (10, 40));
    let (total, _) = ranges(Intent {
        bandwidth: Some(100 * MIB),
        ..Intent::default()
    });
    assert_eq!((total.low / 100, total.high / 100), (102, 103));
}

#[test]
fn range_under_a_bandwidth_limit_allows_for_memory_and_disks_that_compress_unlike_their_samples() {
    let packings = vec![Packing {
        per_mille: 400,
        speed: u64::MAX,
    }];
    let input = ForecastInput {
        disks: vec![MovingDisk {
            bytes: 1024 * MIB,
            packings: packings.clone(),
        }],
        packings,
        ..hot(0, 0)
    };
    let limited = Intent {
        bandwidth: Some(100 * MIB),
        ..Intent::default()
    };
    let forecast = forecast(&input, &limited, Duration::ZERO);
    let range = forecast.total_range_ms.unwrap();
    assert_eq!(
        [range.low, forecast.total_ms, range.high].map(|ms| ms / 1_000),
        [6, 8, 10]
    );
}

#[test]
fn the_blackout_range_covers_25_to_100_percent_of_the_flush() {
    let mut input = hot(0, 0);
    input.costs.flush = Flush::Takes(ms(50));
    let reported = forecast(&input, &Intent::default(), Duration::ZERO);
    let range = reported.blackout_range_us.unwrap();
    // Without disks the estimate is 15 ms and the lower bound 10 ms. The flush counts as 40 ms.
    assert_eq!(
        [range.low, reported.blackout_us, range.high].map(|us| us / 1000),
        [20, 55, 80]
    );
}

#[test]
fn a_dirty_rate_just_below_the_bandwidth_predicts_extra_rounds() {
    // At the sampled speed each round would leave 4/5 of its pages dirty, so there would be no extra rounds.
    let (input, intent) = (hot(256, 400), Intent::default());
    assert!(simulate(&input, &intent).blackout > ms(60));
    assert!(forecast(&input, &intent, Duration::ZERO).blackout_us < 30_000);
}

#[test]
fn forecast_adds_round_trip_time_to_blackout_and_total_time() {
    let over = |time| forecast(&hot(0, 0), &Intent::default(), ms(time));
    let (near, far) = (over(1), over(21));
    assert_eq!(far.blackout_us - near.blackout_us, 20_000);
    assert_eq!(far.total_ms - near.total_ms, 60);
    // The upper bound (3 x 13.6 ms of fixed costs plus three round trips) would exceed the blackout limit.
    let range = far.blackout_range_us.unwrap();
    assert_eq!((range.low / 1000, range.high), (30, 100_000));
}

#[test]
fn a_long_round_trip_predicts_an_abort_and_suggests_a_limit() {
    let reported = forecast(&hot(0, 0), &Intent::default(), ms(150));
    assert!(!reported.converges);
    assert_eq!(reported.max_downtime_ms_needed, 170);
}

#[test]
fn an_idle_guest_needs_one_round_and_a_minimal_blackout() {
    let input = hot(0, 0);
    let estimate = simulate(&input, &Intent::default());
    assert_eq!(
        (estimate.ended, estimate.rounds, estimate.throttle),
        (Ok(()), 2, 0)
    );
    assert_eq!(estimate.bytes, 1024 * MIB + input.costs.state_bytes);
    let copy = time(1024 * MIB, input.bandwidth);
    assert!(
        estimate.total > copy && estimate.total < copy + ms(40),
        "{:?}",
        estimate.total
    );
    let half = ForecastInput {
        populated: 512 * MIB,
        ..input
    };
    assert!(
        simulate(&half, &Intent::default()).total < copy,
        "what is a hole is not copied"
    );
}

#[test]
fn oversized_hot_set_predicts_an_abort_with_working_suggestions() {
    let input = hot(64, 3000);
    let intent = Intent::default();
    let estimate = simulate(&input, &intent);
    assert_eq!(estimate.ended.unwrap_err().code, Code::NoConvergence);
    let suggestions = suggest(&input, &intent, ROUND_TRIP_MIN);
    let needed = suggestions.max_downtime.unwrap();
    assert!(needed > ms(128) && needed < ms(250), "{needed:?}");
    let link = suggestions.bandwidth.unwrap();
    assert!(link > 600 * MIB && link < 1200 * MIB, "{}", link / MIB);
    let percent = suggestions.throttle.unwrap();
    assert!((20..=99).contains(&percent), "{percent}");
}

#[test]
fn a_forecast_suggests_a_downtime_only_once() {
    for limit_ms in [1, 100] {
        let intent = Intent {
            max_downtime: ms(limit_ms),
            ..Intent::default()
        };
        let reported = forecast(&hot(64, 3000), &intent, Duration::ZERO);
        let message = reported.reason.unwrap().message;
        assert!(
            message.ends_with(&format!(" {limit_ms} ms are allowed")),
            "{message}"
        );
        assert!(reported.max_downtime_ms_needed > 128);
    }
}

#[test]
fn forecast_lowers_the_dirty_rate_under_cpu_contention() {
    let threads = |processors, vcpus, streams| Threads {
        processors,
        vcpus,
        streams,
    };
    let fast_link = [
        threads(32, 4, 4),
        threads(2, 1, 2),
        threads(2, 2, 2),
        threads(4, 12, 4),
    ];
    assert_eq!(
        fast_link.map(|threads| threads.speed_percent(2048 * MIB)),
        [100, 66, 50, 75]
    );
    assert_eq!(
        threads(2, 2, 2).speed_percent(16 * MIB),
        97,
        "streams that wait for a slow link"
    );
    let converges = |threads| {
        simulate(
            &ForecastInput {
                threads,
                ..hot(256, 600)
            },
            &Intent::default(),
        )
        .ended
        .is_ok()
    };
    assert_eq!([threads(8, 2, 2), threads(2, 2, 2)].map(converges), [false, true]);
}

#[test]
fn an_allowed_throttle_is_used_and_reported() {
    let input = hot(256, 3000);
    let intent = Intent {
        max_throttle: 99,
        ..Intent::default()
    };
    let estimate = simulate(&input, &intent);
    assert_eq!(estimate.ended, Ok(()));
    assert!(estimate.throttle >= 20 && estimate.blackout <= intent.max_downtime);
    assert_eq!(suggest(&input, &intent, ROUND_TRIP_MIN), Suggestions::default());
}

#[test]
fn a_deadline_ends_the_simulation_in_the_middle_of_a_round() {
    let intent = Intent {
        deadline: Some(ms(1000)),
        ..Intent::default()
    };
    let estimate = simulate(&hot(0, 0), &intent);
    assert_eq!(estimate.ended.unwrap_err().code, Code::DeadlineExceeded);
    assert_eq!((estimate.total, estimate.rounds), (ms(1000), 1));
    assert!(
        estimate.bytes > 490 * MIB && estimate.bytes <= 500 * MIB,
        "{}",
        estimate.bytes / MIB
    );
    let link = suggest(&hot(0, 0), &intent, ROUND_TRIP_MIN).bandwidth.unwrap();
    assert!(link > 1024 * MIB && link < 1200 * MIB, "{}", link / MIB);
}

fn any_packings() -> impl Strategy<Value = Vec<Packing>> {
    let packing = (0u64..=1000, any::<u64>()).prop_map(|(per_mille, speed)| Packing { per_mille, speed });
    proptest::collection::vec(packing, 0..3)
}

prop_compose! {
    fn any_input()(
        packings in any_packings(),
        disks in proptest::collection::vec((0u64..1 << 50, any_packings()), 0..3),
        memory in any::<u64>(),
        populated in any::<u64>(),
        windows in proptest::collection::vec((any::<u32>(), any::<u64>()), 0..6),
        (processors, vcpus, streams) in any::<(u32, u32, u32)>(),
        bandwidth in any::<u64>(),
        costs in (0u64..1_000_000, 0u64..1_000_000, any::<u64>(), 0u64..1_000_000, proptest::option::of(0u64..1_000_000)),
    ) -> ForecastInput {
        let windows: Vec<_> = windows
            .into_iter()
            .map(|(us, bytes)| Window { length: Duration::from_micros(us.into()), bytes })
            .collect();
        ForecastInput {
            packings,
            disks: disks.into_iter().map(|(bytes, packings)| MovingDisk { bytes, packings }).collect(),
            memory,
            populated,
            working_set: WorkingSet::new(&windows, memory),
            threads: Threads { processors, vcpus, streams },
            bandwidth,
            costs: Costs {
                pause: Duration::from_micros(costs.0),
                flush: costs.4.map_or(Flush::Never, |us| Flush::Takes(Duration::from_micros(us))),
                state: Duration::from_micros(costs.1),
                state_bytes: costs.2,
                commit: Duration::from_micros(costs.3),
            },
        }
    }
}

prop_compose! {
    fn any_intent()(
        max_downtime in 0u64..700_000,
        deadline in proptest::option::of(0u64..1_000_000),
        bandwidth in proptest::option::of(1..u64::MAX),
        max_throttle in 0u32..=99,
    ) -> Intent {
        Intent { max_downtime: ms(max_downtime), deadline: deadline.map(ms), bandwidth, max_throttle, post_copy: false }
    }
}

proptest! {
    #[test]
    fn for_any_input_the_simulation_ends_within_all_limits(input in any_input(), intent in any_intent()) {
        let forecast_result = forecast(&input, &intent, Duration::ZERO);
        prop_assert!(forecast_result.rounds <= ROUNDS_MAX + 1);
        prop_assert_eq!(forecast_result.converges, forecast_result.reason.is_none());
        prop_assert!(forecast_result.throttle_percent <= intent.max_throttle);
        if forecast_result.converges {
            prop_assert!(Duration::from_micros(forecast_result.blackout_us) <= intent.max_downtime);
        }
    }

    #[test]
    fn ranges_contain_the_estimate_and_span_a_factor_of_four_at_most(
        input in any_input(),
        intent in any_intent(),
        step_ms in 0u64..10_000,
        round_trip_us in prop_oneof![0u64..100_000, any::<u64>()],
    ) {
        let mut reported = forecast(&input, &intent, Duration::from_micros(round_trip_us));
        add_step(&mut reported, step_ms);
        for (range, estimate) in [
            (reported.total_range_ms, reported.total_ms),
            (reported.blackout_range_us, reported.blackout_us),
        ] {
            prop_assert_eq!(range.is_some(), reported.converges);
            if let Some(v1::ForecastRange { low, high }) = range {
                prop_assert!(low <= estimate && estimate <= high && high <= low.saturating_mul(4));
            }
        }
    }

    #[test]
    fn every_suggestion_makes_the_migration_succeed(input in any_input(), intent in any_intent()) {
        let suggestions = suggest(&input, &intent, ROUND_TRIP_MIN);
        if let Some(max_downtime) = suggestions.max_downtime {
            prop_assert!(max_downtime > intent.max_downtime);
            prop_assert_eq!(simulate(&input, &Intent { max_downtime, ..intent }).ended, Ok(()));
        }
        if let Some(bandwidth) = suggestions.bandwidth {
            let input = ForecastInput { bandwidth, ..input.clone() };
            prop_assert_eq!(simulate(&input, &Intent { bandwidth: None, ..intent }).ended, Ok(()));
        }
        if let Some(max_throttle) = suggestions.throttle {
            prop_assert_eq!(simulate(&input, &Intent { max_throttle, ..intent }).ended, Ok(()));
        }
    }

    #[test]
    fn a_guest_that_writes_more_never_migrates_faster_or_with_fewer_bytes(
        bytes in proptest::collection::vec((0u64..512, 0u64..512), 4),
        bandwidth in 20u64..2000,
        max_downtime in 20u64..1000,
    ) {
        // Pages written during the pause are left out: they are computed from the rate, which falls as a round
        // gets longer.
        let costs = Costs { pause: Duration::ZERO, ..Costs::default() };
        let input = |more: bool| {
            let windows: Vec<_> = [30, 100, 400, 1000]
                .into_iter()
                .zip(&bytes)
                .map(|(length, (some, extra))| Window {
                    length: ms(length),
                    bytes: (some + if more { *extra } else { 0 }) * MIB,
                })
                .collect();
            // Extend both curves horizontally beyond the last point, so that they never cross.
            let mut working_set = WorkingSet::new(&windows, 1024 * MIB);
            let last = working_set.windows().last().map_or(0, |window| window.bytes);
            working_set.windows.push(Window { length: ms(3_600_000), bytes: last });
            ForecastInput { working_set, bandwidth: bandwidth * MIB, costs, ..hot(0, 0) }
        };
        let intent = Intent { max_downtime: ms(max_downtime), ..Intent::default() };
        let (less, more) = (simulate(&input(false), &intent), simulate(&input(true), &intent));
        if let (Some(less), Some(more)) = (less.allowed_at, more.allowed_at) {
            prop_assert!(less <= more, "{less:?} {more:?}");
        }
        if less.ended.is_err() && less.rounds < ROUNDS_MAX {
            // A larger working set may keep shrinking for longer and avoid the abort, but then takes more time.
            prop_assert!(more.ended.is_err() || more.total >= less.total);
        }
    }
}
