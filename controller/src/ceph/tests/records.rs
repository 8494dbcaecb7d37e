//! The inventory and the status.

use std::time::Duration;

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{CephAction, CephClusterStatus, CephDaemonKind, CephHealth, CephPhase};

use super::world::{World, address, assert_contains, new_osd};
use crate::ceph::Planner;

#[test]
fn a_ceph_off_the_hosts_is_observed_only_on_request() {
    let mut world = World::foreign();
    for (osd, monitor) in world.map.osds.iter_mut().zip(&mut world.map.monitors) {
        // The hosts have registered a loopback address.
        (osd.address, monitor.address) = (address(9), "127.0.0.1".to_owned());
    }
    world.run(0);
    let calls = world.calls;
    world.run(400);
    assert!(world.record().daemons.is_empty());
    for _ in 0..3 {
        assert!(!world.planner.poll_status(&world.state, world.now, world.now));
    }
    world.run(0);
    assert!(world.planner.poll_status(&world.state, world.now, world.now));
    assert_eq!((world.calls, world.status().daemons.len()), (calls + 1, 6));
    world.start_drain("host1");
    world.run(0);
    assert_eq!(world.events("host.empty").len(), 1);
}

#[test]
fn a_foreign_daemon_follows_its_address_but_a_silent_host_keeps_its_daemons() {
    let mut world = World::foreign();
    world.run(0);
    world.planner = Planner::default();
    world.silent.push("host1");
    world.osd(2).address = address(3);
    world.osd(3).address = address(9);
    world.run(0);
    let hosts = ["osd.1", "osd.2", "osd.3"].map(|name| world.daemon(name).map(|osd| osd.host.as_str()));
    assert_eq!(hosts, [Some("host1"), Some("host3"), None]);
}

#[test]
fn an_observation_from_before_a_join_drops_no_record() {
    let mut world = World::managed();
    world.planner = Planner::default();
    let call = world.planner.begin_calls(&world.state, world.now).remove(0);
    assert_eq!(call.request.action(), CephAction::Observe);
    let osds = [(4, CephPhase::Ready), (5, CephPhase::Joining)].map(|(number, phase): (u32, CephPhase)| {
        message!(CephDaemon, kind: CephDaemonKind::Osd, id: new_osd(number, 1).uuid, osd: number, phase: phase)
    });
    let join = message!(JoinCephRequest, host: "host1", fsid: &world.map.fsid, daemons: osds);
    world.apply(Kind::JoinCeph(join));
    world.execute(&call);
    assert!(world.planner.commands(&world.state, world.now).is_empty());
    world.run(0);
    assert!(world.daemon("osd.4").is_none());
    assert_eq!(world.problems(), ["join_unfinished"]);
}

#[test]
fn a_dead_disk_is_reported_once_with_its_serial_number() {
    let mut world = World::managed();
    assert_eq!(world.status().health(), CephHealth::Ok);
    world.osd(3).up = false;
    world.map.checks.push(message!(CephProblem, code: "OSD_DOWN"));
    world.run(30);
    assert!(world.events("ceph.disk_down").is_empty());
    assert_eq!(world.problems(), ["disk_down", "copies_missing"]);
    assert_contains(
        &world.status().problems[1].message,
        "two copies remain and cannot be rebuilt",
    );
    world.run(15);
    world.planner = Planner::default();
    world.run(60);
    assert_eq!(
        world.events("ceph.disk_down"),
        ["osd.3 on host3 (sdb, serial number S3) is down"]
    );
    world.osd(3).up = true;
    world.run(15);
    assert_eq!(world.events("ceph.disk_up").len(), 1);
}

#[test]
fn a_malformed_answer_or_another_ceph_counts_as_silence() {
    for is_malformed in [true, false] {
        let mut world = World::managed();
        match is_malformed {
            true => world.osd(1).uuid.push('\n'),
            false => world.map.fsid = world.map.fsid.replace('a', "b"),
        }
        world.run(15);
        let status = world.status();
        assert_eq!((status.health(), status.usage), (CephHealth::Unspecified, None));
        assert_eq!(
            status.daemons.iter().filter(|daemon| daemon.up.is_none()).count(),
            6
        );
        assert_eq!(world.problems(), ["no_answer"]);
    }
}

#[test]
fn other_health_checks_are_bounded_and_sorted_by_severity() {
    let mut world = World::managed();
    for code in ["MGR_MODULE_ERROR", "PG_DAMAGED"] {
        let check =
            message!(CephProblem, code: code, severity: CephHealth::Error, message: "\u{1b}ä".repeat(1_000));
        world.map.checks.push(check);
    }
    world.run(15);
    assert_eq!(world.problems(), ["PG_DAMAGED", "MGR_MODULE_ERROR"]);
    assert!(world.status().problems[0].remedy.ends_with("#scrub-errors"));
    assert_eq!(world.status().problems[0].message, " ä".repeat(341) + " ");
}

#[test]
fn space_warnings_begin_at_their_thresholds() {
    let mut world = World::managed();
    world.map.osds.push(new_osd(4, 1));
    for (used_bytes, problems) in [
        (749, ""),
        (750, "near_full"),
        (751, "near_full no_room_to_rebuild"),
    ] {
        world.osd(1).used_bytes = used_bytes;
        world.run(15);
        assert_eq!(world.problems().join(" "), problems);
    }
}

#[test]
fn an_old_answer_is_not_shown_as_healthy() {
    let mut world = World::managed();
    world.run(10);
    for (seconds, health) in [(10, CephHealth::Ok), (9, CephHealth::Unspecified)] {
        let status = world
            .planner
            .status(&world.state, world.now, 0, Duration::from_secs(seconds));
        assert_eq!(status.clusters[0].health(), health);
    }
}

/// Lets the next observation fail after `seconds`.
fn fail_observation(world: &mut World, seconds: u64) {
    let call = world.planner.begin_calls(&world.state, world.now).remove(0);
    world.now += Duration::from_secs(seconds);
    world.failing = Some((CephAction::Observe, Code::CephUnavailable));
    world.execute(&call);
    world.failing = None;
}

/// The status for a user, who accepts only an answer of the last six seconds.
fn recent_status(world: &World) -> CephClusterStatus {
    let age_max = Duration::from_secs(6);
    let mut status = world.planner.status(&world.state, world.now, 0, age_max);
    status.clusters.remove(0)
}

#[track_caller]
fn assert_unknown(status: &CephClusterStatus, code: &str, severity: CephHealth) {
    assert_eq!((status.health(), status.usage), (CephHealth::Unspecified, None));
    assert!(status.daemons.iter().all(|daemon| daemon.up.is_none()));
    assert_eq!(status.problems.len(), 1);
    let problem = &status.problems[0];
    assert_eq!((problem.code.as_str(), problem.severity()), (code, severity));
}

#[test]
fn an_outstanding_answer_is_only_a_warning() {
    let mut world = World::managed();
    world.now += Duration::from_secs(15);
    assert_eq!(world.planner.begin_calls(&world.state, world.now).len(), 1);
    world.now += Duration::from_secs(4);
    assert_unknown(&recent_status(&world), "slow_answer", CephHealth::Warning);
}

#[test]
fn only_the_third_failed_call_in_a_row_is_an_error() {
    let mut world = World::managed();
    for _ in 0..2 {
        world.now += Duration::from_secs(15);
        for _ in 0..2 {
            fail_observation(&mut world, 4);
            assert_unknown(&recent_status(&world), "slow_answer", CephHealth::Warning);
            assert_eq!(world.status().health(), CephHealth::Ok);
        }
        fail_observation(&mut world, 4);
        assert_unknown(&world.status(), "no_answer", CephHealth::Error);
        world.run(4);
        assert_eq!(recent_status(&world).health(), CephHealth::Ok);
    }
}

#[test]
fn a_call_that_hangs_refuses_a_drain_but_is_no_error() {
    let mut world = World::managed();
    let since = world.now;
    world.now += Duration::from_secs(15);
    fail_observation(&mut world, 22);
    assert_unknown(&recent_status(&world), "slow_answer", CephHealth::Warning);
    let answer = world.planner.poll_drain(&world.state, "host1", since);
    assert_contains(&answer.unwrap().unwrap_err().message, "Ceph does not answer");
}

#[test]
fn a_lost_host_is_reported_if_ceph_has_too_few_reporters() {
    let mut world = World::managed();
    world.apply_as("leader", Kind::HostDown(message!(HostDown, host: "host2")));
    world.run(15);
    assert!(world.problems().is_empty());
    world.osd(3).up = false;
    world.run(15);
    assert_eq!(
        world.problems(),
        ["disk_down", "disks_unconfirmed", "copies_missing"]
    );
    assert_contains(&world.status().problems[1].message, "lost contact with host2;");
    world.osd(2).up = false;
    world.run(15);
    assert_eq!(world.problems(), ["writes_blocked", "disk_down", "disk_down"]);
}

#[test]
fn a_monitor_that_is_short_of_space_is_a_problem_with_a_remedy() {
    let mut world = World::managed();
    let check = message!(CephProblem, code: "MON_DISK_LOW", message: "mon host2 is low on available space");
    world.map.checks = vec![check];
    world.run(15);
    assert_eq!(world.problems(), ["monitor_near_full"]);
    assert_contains(&world.status().problems[0].message, "host2");
}

#[test]
fn a_flag_that_stops_io_is_an_error() {
    let mut world = World::managed();
    for (flag, health) in [
        ("noout", CephHealth::Warning),
        ("pauserd", CephHealth::Error),
        ("pausewr", CephHealth::Error),
    ] {
        world.map.flags = vec![flag.to_owned()];
        world.run(15);
        assert_eq!(world.status().health(), health, "{flag}");
    }
}

#[test]
fn only_another_ceph_needs_its_managers_modules() {
    for (mut world, health) in [
        (World::managed(), CephHealth::Ok),
        (World::foreign(), CephHealth::Warning),
    ] {
        world.map.checks = vec![message!(CephProblem, code: "MGR_MODULE_DEPENDENCY")];
        world.run(15);
        assert_eq!(world.status().health(), health);
    }
}

#[test]
fn an_unfinished_upgrade_names_its_last_command() {
    let mut world = World::managed();
    let text = "all OSDs are running reef or later but require_osd_release < reef";
    world.map.checks = vec![message!(CephProblem, code: "OSD_UPGRADE_FINISHED", message: text)];
    world.run(15);
    assert_contains(
        &world.status().problems[0].remedy,
        "`ceph osd require-osd-release reef`",
    );
}

#[test]
fn a_clock_is_an_error_before_its_monitor_holds_requests() {
    let mut world = World::managed();
    world.map.checks = vec![message!(CephProblem, code: "MON_CLOCK_SKEW")];
    world.set_clocks([0, 300, -300]);
    world.run(15);
    assert_eq!(world.problems(), ["clocks"]);
    assert_eq!(world.status().health(), CephHealth::Warning);
    for (skews_ms, expected) in [
        (
            [0, 400, 0],
            "the clock of mon.host2 differs from the others by 0.4 s;",
        ),
        (
            [0, 0, -2_000],
            "the clock of mon.host3 differs from the others by 2.0 s;",
        ),
        (
            [0, 2_000, 2_010],
            "the clock of mon.host1 differs from the others by 2.0 s;",
        ),
    ] {
        world.set_clocks(skews_ms);
        world.run(15);
        assert_eq!(world.problems(), ["clocks"]);
        assert_eq!(world.status().health(), CephHealth::Error);
        assert_contains(&world.status().problems[0].message, expected);
    }
}

#[test]
fn a_wrong_clock_stays_listed_while_it_makes_observations_fail() {
    for (skews_ms, while_silent) in [
        ([0, 2_000, 2_000], vec!["clocks", "no_answer"]),
        ([0, 100, 100], vec!["no_answer"]),
    ] {
        let mut world = World::managed();
        world.map.checks = vec![message!(CephProblem, code: "MON_CLOCK_SKEW")];
        world.set_clocks(skews_ms);
        world.run(15);
        world.failing = Some((CephAction::Observe, Code::CephUnavailable));
        world.run(15);
        for _ in 0..240 {
            world.run(1);
            assert_eq!(world.problems(), while_silent);
        }
        assert_eq!(world.status().health(), CephHealth::Unspecified);
        world.run(60);
        assert_eq!(world.problems(), ["no_answer"]);
    }
}

#[test]
fn a_host_is_listed_until_its_osds_are_known_to_encrypt() {
    let mut world = World::managed();
    for (number, encrypts) in [(1, true), (2, false), (3, false)] {
        world.osd(number).encrypts = Some(encrypts);
    }
    world.run(15);
    assert_eq!(world.problems(), ["unencrypted"]);
    assert_contains(&world.status().problems[0].message, "disks of host2, host3");
    // The OSDs restart, and the manager does not know their settings yet.
    for osd in &mut world.map.osds {
        (osd.encrypts, osd.down_at) = (None, 7);
    }
    world.run(15);
    let status = world.status();
    let osds = status.daemons.iter().filter_map(|daemon| daemon.osd.as_ref());
    let known: Vec<Option<bool>> = osds.map(|osd| osd.encrypts).collect();
    assert_eq!(known, [None, Some(false), Some(false)]);
    for osd in &mut world.map.osds {
        osd.encrypts = Some(true);
    }
    world.run(15);
    assert!(world.problems().is_empty());
}
