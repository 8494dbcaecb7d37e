//! Tests the timings of earlier migrations that a plan passes to the pre-copy stop rule.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{Blackout, FinishMigration, MigrationPhase, RaiseFeatureLevel, Receipt};
use drover_state::levels::{LINK_RATES, ROUTE_TIMES};
use drover_state::{State, round_trip_us, rows_visited, transfer_rate};

use crate::common::*;

fn cluster(level: u32) -> Cluster {
    let mut c = Cluster::running();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    c
}

/// Migrates vm1 with a commit time of `commit_us`. The pause takes a tenth of that time, the device state a fifth.
fn migrate(c: &mut Cluster, to: &str, commit_us: u64) {
    migrate_over(c, to, commit_us, 0);
}

fn migrate_over(c: &mut Cluster, to: &str, commit_us: u64, round_trip_us: u64) {
    let id = c.copying("vm1", to);
    c.ok(commit(&id, to, "vm1", c.epoch("vm1") + 1));
    c.ok(Kind::FinishMigration(FinishMigration {
        id,
        receipt: Some(Receipt {
            blackout_us: Some(Blackout {
                pause: commit_us / 10,
                state: commit_us / 5,
                commit: commit_us,
                resume: 500,
                ..Blackout::default()
            }),
            round_trip_us,
            ..Receipt::default()
        }),
    }));
}

/// The expected pause, device state and commit times in a migration plan for vm1, in microseconds.
fn expected(c: &Cluster, to: &str) -> [u32; 3] {
    let planned = c.clone().ok(plan("vm1", to)).migration.unwrap();
    let options = planned.options.unwrap();
    [options.pause_us, options.state_us, options.commit_us]
}

fn go_to_host2_and_back(c: &mut Cluster, commit_us: u64) {
    migrate(c, "host2", commit_us);
    migrate(c, "host1", 1_000);
}

#[test]
fn plan_uses_the_median_timings_of_its_source_and_target() {
    let mut c = cluster(ROUTE_TIMES);
    let commits = [6_000, 900_000, 800_000, 5_000, 7_000].map(|commit_us| {
        go_to_host2_and_back(&mut c, commit_us);
        expected(&c, "host2")[2]
    });
    assert_eq!(commits, [6_500, 6_500, 40_000, 6_500, 7_500]);
    assert_eq!(expected(&c, "host2"), [700, 1_400, 7_500]);
    assert_eq!(expected(&c, "host3"), [0; 3]);
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

#[test]
fn plan_uses_the_latest_round_trip_time_in_either_direction() {
    let mut c = cluster(ROUTE_TIMES);
    let measured = [("host2", 300), ("host1", 20_000), ("host2", 0), ("host1", 200)];
    let known = measured.map(|(to, time_us)| {
        c.now_ms += 1;
        migrate_over(&mut c, to, 1_000, time_us);
        round_trip_us(&c.state, "host1", "host2")
    });
    assert_eq!(known, [300, 20_000, 20_000, 200]);
    assert_eq!(round_trip_us(&c.state, "host1", "host3"), 0);
}

#[test]
fn migration_timings_expire_after_one_hour() {
    let mut c = cluster(ROUTE_TIMES);
    go_to_host2_and_back(&mut c, 900_000);
    c.now_ms += 59 * 60_000;
    assert_eq!(expected(&c, "host2"), [20_000, 20_000, 40_000]);
    c.now_ms += 60_000;
    assert_eq!(expected(&c, "host2"), [0; 3]);
}

#[test]
fn planning_cost_does_not_grow_with_the_migration_history() {
    let work = |earlier: usize| {
        let mut c = cluster(ROUTE_TIMES);
        for _ in 0..earlier {
            go_to_host2_and_back(&mut c, 5_000);
        }
        for _ in 0..earlier {
            let id = c.copying("vm1", "host2");
            c.ok(abort(&id, "", Code::Stalled));
        }
        let command = drover_proto::v1::Command {
            kind: Some(plan("vm1", "host2")),
            ..Default::default()
        };
        let before = rows_visited();
        drover_state::apply(&mut c.state, &command);
        rows_visited() - before
    };
    assert_eq!(work(10), work(30));
}

#[test]
fn older_feature_level_estimates_from_second_slowest_migration() {
    let mut c = cluster(ROUTE_TIMES - 1);
    let mut hosts = ["host2", "host1"].into_iter().cycle();
    let commits = [6_000, 900_000, 5_000, 7_000, 800_000].map(|commit_us| {
        migrate(&mut c, hosts.next().unwrap(), commit_us);
        expected(&c, "host3")[2]
    });
    assert_eq!(commits, [6_500, 6_500, 6_500, 7_500, 40_000]);
    assert_eq!(expected(&c, "host3"), [20_000, 20_000, 40_000]);
}

#[test]
fn plan_has_the_rate_of_the_last_long_migration_over_its_link() {
    for (level, expected) in [(LINK_RATES - 1, [0; 3]), (LINK_RATES, [100, 100, 300])] {
        let mut c = cluster(level);
        let moves = [
            ("host2", 100, "host1"),
            ("host1", 1, "host2"),
            ("host2", 300, "host1"),
        ];
        let rates_mib_s = moves.map(|(to, mib, next)| {
            let id = c.copying("vm1", to);
            c.ok(commit(&id, to, "vm1", c.epoch("vm1") + 1));
            let receipt = Some(Receipt {
                total_ms: 1_000,
                bytes: mib << 20,
                blackout_us: Some(Blackout::default()),
                ..Receipt::default()
            });
            c.ok(Kind::FinishMigration(FinishMigration { id, receipt }));
            let planned = c.clone().ok(plan("vm1", next)).migration.unwrap();
            planned.options.unwrap().link_bytes_per_s >> 20
        });
        assert_eq!(rates_mib_s, expected);
    }
}

#[test]
fn bandwidth_estimate_ignores_migrations_of_mostly_zero_pages() {
    let with_zeros = |zero_pages| Receipt {
        total_ms: 1_000,
        bytes: 256 << 20,
        pages: 1 << 16,
        zero_pages,
        ..Receipt::default()
    };
    assert_eq!(transfer_rate(&with_zeros(1 << 20)), Some(256 << 20));
    assert_eq!(transfer_rate(&with_zeros(1 << 26)), None);
}

#[test]
fn latency_correction_at_most_doubles_the_bandwidth_estimate() {
    let over = |round_trip_us| Receipt {
        total_ms: 1_000,
        bytes: 400 << 20,
        rounds: 10,
        round_trip_us,
        ..Receipt::default()
    };
    assert_eq!(transfer_rate(&over(20_000)), Some(500 << 20));
    assert_eq!(transfer_rate(&over(u64::MAX)), Some(800 << 20));
}

#[test]
fn a_capped_migration_leaves_the_rate_of_its_link_unknown() {
    let mut c = cluster(LINK_RATES);
    let Kind::PlanMigration(mut capped) = plan("vm1", "host2") else {
        unreachable!("it is a plan")
    };
    capped.options.get_or_insert_default().bandwidth_mib_s = 100;
    let id = c.ok(Kind::PlanMigration(capped)).migration.unwrap().id;
    c.ok(advance(&id, MigrationPhase::Preparing, ""));
    c.ok(advance(&id, MigrationPhase::PreCopy, "127.0.0.1:9000"));
    c.ok(commit(&id, "host2", "vm1", c.epoch("vm1") + 1));
    let receipt = Some(Receipt {
        total_ms: 1_000,
        bytes: 100 << 20,
        blackout_us: Some(Blackout::default()),
        ..Receipt::default()
    });
    c.ok(Kind::FinishMigration(FinishMigration { id, receipt }));
    let planned = c.ok(plan("vm1", "host1")).migration.unwrap();
    assert_eq!(planned.options.unwrap().link_bytes_per_s, 0);
}
