//! The maintenance gate and its flags. The managed Ceph's quiet period is 15 s, and it is asked every 2 s.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{CephAction, DrainPhase};

use super::world::{World, address, assert_contains};
use crate::ceph::Planner;

impl World {
    fn with_host1_drained() -> Self {
        let mut world = Self::managed();
        world.start_drain("host1");
        world.assert_empty_after("host1", 16);
        world
    }

    #[track_caller]
    fn assert_empty_after(&mut self, host: &str, seconds: u64) {
        self.run(seconds - 1);
        assert_ne!(self.drain(host).phase(), DrainPhase::Empty);
        self.run(1);
        assert_eq!(self.drain(host).phase(), DrainPhase::Empty);
    }

    fn obstacle(&self, host: &str) -> &str {
        &self.drain(host).ceph_obstacle.as_ref().unwrap().message
    }

    fn restore(&mut self, host: &str) {
        self.apply(Kind::RestoreHost(message!(RestoreHostRequest, name: host)));
    }

    fn flags(&self) -> Vec<bool> {
        self.map.osds.iter().map(|osd| osd.noout).collect()
    }
}

#[test]
fn a_second_drain_begins_its_quiet_period_when_the_permit_returns() {
    let mut world = World::managed();
    world.start_drain("host1");
    world.start_drain("host2");
    world.run(60);
    assert_contains(world.obstacle("host2"), "host1 holds the maintenance permit");
    assert_eq!(world.flags(), [true, false, false]);
    world.restore("host1");
    world.assert_empty_after("host2", 16);
    assert_eq!(world.flags(), [false, true, false]);
}

#[test]
fn a_dead_disk_blocks_only_other_hosts_and_does_not_fill_the_log() {
    let mut world = World::managed();
    world.osd(3).up = false;
    world.start_drain("host1");
    world.run(40);
    let commands = world.commands;
    world.run(60);
    assert_eq!(world.commands, commands);
    assert_contains(world.obstacle("host1"), "osd.3 on host3 is down");
    world.start_drain("host3");
    world.assert_empty_after("host3", 16);
    assert_eq!(world.flags(), [false; 3]);
}

#[test]
fn a_needed_monitor_or_manager_blocks_the_drain() {
    let mut world = World::managed();
    world.map.monitors[1].in_quorum = false;
    world.start_drain("host1");
    world.run(20);
    assert_contains(world.obstacle("host1"), "mon.host2 on host2 is down");
    world.map.monitors[1].in_quorum = true;
    world.map.managers.push("host1".to_owned());
    world.run(20);
    assert_contains(world.obstacle("host1"), "only manager");
}

#[test]
fn a_monitor_with_a_wrong_clock_blocks_only_other_hosts() {
    // In the second case, the leading monitor is on host2.
    for skews_ms in [[0, 1_500, 0], [1_500, 0, 1_500]] {
        let mut world = World::managed();
        world.set_clocks(skews_ms);
        world.start_drain("host1");
        world.run(40);
        assert_contains(world.obstacle("host1"), "the clock of mon.host2 is wrong");
        world.start_drain("host2");
        world.assert_empty_after("host2", 16);
    }
}

#[test]
fn a_drain_and_a_monitors_removal_do_not_wait_for_each_other() {
    for in_quorum in [true, false] {
        let mut world = World::with_host1_drained();
        world.map.monitors[2].in_quorum = in_quorum;
        world.apply(Kind::RemoveHost(message!(RemoveHostRequest, name: "host3")));
        world.run(60);
        let reason = world.drain("host1").reason.as_ref().unwrap();
        assert_contains(&reason.message, "run `ctl ceph join --monitor`");
        assert_eq!(world.map.monitors.len(), 3, "two monitors would need host1");

        let fourth = message!(CephMonitor, name: "host4", address: address(4), in_quorum: true);
        world.map.monitors.push(fourth);
        world.run(60);
        let names: Vec<&String> = world.map.monitors.iter().map(|monitor| &monitor.name).collect();
        assert_eq!(names, ["host1", "host2", "host4"]);
        assert_eq!(world.state.ceph().permit.as_ref().unwrap().host, "host1");
    }
}

#[test]
fn the_quiet_period_restarts_after_a_flap_a_failed_call_or_an_election() {
    for (cause, seconds) in [("flap", 18), ("failed call", 18), ("election", 16)] {
        let mut world = World::managed();
        world.start_drain("host1");
        world.run(14);
        match cause {
            "flap" => world.osd(2).down_at += 1,
            "failed call" => world.silent.push("host2"),
            _ => world.planner = Planner::default(),
        }
        world.assert_empty_after("host1", seconds);
    }
}

#[test]
fn the_quiet_period_continues_after_corrections_of_the_clusters_time() {
    let mut world = World::managed();
    world.run(60);
    world.start_drain("host1");
    for offset_ms in [-2_000_i64, 7_000] {
        world.run(6);
        world.apply_as("leader", Kind::SetClock(message!(SetClock, offset_ms: offset_ms)));
    }
    world.assert_empty_after("host1", 4);
}

#[test]
fn a_correction_of_the_clusters_time_does_not_reuse_the_quiet_period_of_an_earlier_drain() {
    let mut world = World::managed();
    world.start_drain("host1");
    world.run(14);
    world.apply_as("leader", Kind::SetClock(message!(SetClock, offset_ms: 7_000_i64)));
    world.apply(Kind::AbortDrain(message!(AbortDrainRequest, name: "host1")));
    world.restore("host1");
    world.start_drain("host1");
    world.assert_empty_after("host1", 16);
}

#[test]
fn a_later_failure_withdraws_the_clearance_until_ceph_is_quiet_again() {
    let mut world = World::with_host1_drained();
    world.osd(2).up = false;
    world.run(8);
    assert_eq!(world.drain("host1").phase(), DrainPhase::Empty);
    world.run(1);
    assert_eq!(world.drain("host1").phase(), DrainPhase::Failed);
    assert_eq!(world.problems(), ["disk_down", "drain_unsafe", "copies_missing"]);
    assert_eq!(world.flags(), [true, false, false]);
    world.osd(2).up = true;
    world.assert_empty_after("host1", 18);
}

#[test]
fn lasting_silence_withdraws_the_clearance() {
    let mut world = World::with_host1_drained();
    world.silent = vec!["host1", "host2", "host3"];
    world.run(29);
    assert_eq!(world.drain("host1").phase(), DrainPhase::Empty);
    world.run(1);
    assert_contains(
        &world.drain("host1").reason.as_ref().unwrap().message,
        "does not answer",
    );
}

#[test]
fn the_permit_waits_five_minutes_for_daemons_and_the_flag_record_one_more() {
    let mut world = World::with_host1_drained();
    world.osd(1).up = false;
    world.run(1);
    world.restore("host1");
    world.run(299);
    assert!(world.state.ceph().has_permit("host1"));
    world.run(1);
    assert!(!world.state.ceph().has_permit("host1") && !world.osd(1).noout);
    let down = Vec::from_iter(
        world
            .record()
            .osds()
            .filter(|osd| osd.reported_down)
            .map(|osd| osd.osd),
    );
    assert_eq!(
        down,
        [Some(1)],
        "a maintenance run must not take the host for healthy"
    );
    world.run(50);
    // A deposed leader's call arrives late.
    world.osd(1).noout = true;
    world.run(15);
    assert!(!world.osd(1).noout && world.record().flagged_osds.is_empty());
}

#[test]
fn the_administrators_flag_stays() {
    let mut world = World::managed();
    world.osd(1).noout = true;
    world.start_drain("host1");
    world.assert_empty_after("host1", 16);
    world.restore("host1");
    world.run(100);
    assert!(world.osd(1).noout);
    assert_eq!(world.problems(), ["flags_set"]);
}

#[test]
fn a_failing_flag_blocks_the_drain_but_a_denied_one_does_not() {
    let mut world = World::managed();
    world.failing = Some((CephAction::SetNoout, Code::CephUnavailable));
    world.start_drain("host1");
    world.run(30);
    assert_contains(world.obstacle("host1"), "noout cannot be set");
    world.failing = Some((CephAction::SetNoout, Code::CephDenied));
    world.run(2);
    assert_eq!(world.drain("host1").phase(), DrainPhase::Empty);
    assert_eq!(world.problems(), ["noout_denied"]);
    world.restore("host1");
    world.run(70);
    assert!(world.problems().is_empty());
}

#[test]
fn a_refusal_before_the_first_clearance_returns_the_permit() {
    let mut world = World::managed();
    world.failing = Some((CephAction::SetNoout, Code::CephUnavailable));
    world.start_drain("host1");
    world.run(16);
    assert!(world.state.ceph().has_permit("host1"));
    world.osd(2).up = false;
    world.run(2);
    assert_eq!(world.state.ceph().permit, None);
}

#[test]
fn a_host_that_shuts_down_skips_an_unused_ceph_and_blocks_other_drains() {
    let mut world = World::managed();
    world.apply_as(
        "host/host1",
        Kind::DrainHost(message!(DrainHostRequest, name: "host1")),
    );
    world.start_drain("host2");
    world.run(0);
    assert_eq!(world.drain("host1").phase(), DrainPhase::Empty);
    world.run(30);
    assert_contains(world.obstacle("host2"), "host1 may go down");
}

#[test]
fn a_drain_waits_for_the_discovery_of_a_foreign_ceph_and_for_its_default_grace() {
    let mut world = World::foreign();
    world.apply_as(
        "host/host1",
        Kind::DrainHost(message!(DrainHostRequest, name: "host1", within_ms: 60_000_u64)),
    );
    world.assert_empty_after("host1", 32);
}

#[test]
fn a_drain_that_ended_before_the_discovery_fails() {
    let mut world = World::foreign();
    world.silent = vec!["host1", "host2", "host3"];
    world.start_drain("host1");
    world.run(0);
    assert_eq!(world.drain("host1").phase(), DrainPhase::Empty);
    world.silent.clear();
    world.run(10);
    assert_eq!(world.drain("host1").phase(), DrainPhase::Failed);
}

#[test]
fn a_cluster_shutdown_flags_each_osd_until_it_is_up_again() {
    let mut world = World::managed();
    world.apply(Kind::ShutdownCluster(message!(ShutdownClusterRequest)));
    assert!(world.planner.holds_shutdown(&world.state, world.now));
    world.run(0);
    assert!(!world.planner.holds_shutdown(&world.state, world.now));
    assert_eq!(world.flags(), [true; 3]);
    world.planner = Planner::default();
    world.osd(3).up = false;
    world.apply(Kind::StartCluster(message!(StartClusterRequest)));
    world.run(290);
    assert_eq!(world.flags(), [false, false, true]);
    world.run(20);
    assert_eq!(world.flags(), [false; 3]);
}

#[test]
fn a_silent_ceph_delays_a_cluster_shutdown_by_15_seconds() {
    let mut world = World::managed();
    world.silent = vec!["host1", "host2", "host3"];
    world.apply(Kind::ShutdownCluster(message!(ShutdownClusterRequest)));
    for (seconds, is_held) in [(14, true), (1, false)] {
        world.run(seconds);
        assert_eq!(world.planner.holds_shutdown(&world.state, world.now), is_held);
    }
}

#[test]
fn cephs_consent_is_not_enough_with_two_hosts_up_or_with_nodown() {
    let mut world = World::managed();
    world.always_agrees = true;
    world.osd(3).up = false;
    world.start_drain("host1");
    world.run(20);
    assert_contains(world.obstacle("host1"), "osd.3 on host3 is down");
    world.osd(3).up = true;
    world.map.flags.push("nodown".to_owned());
    world.run(20);
    assert_contains(world.obstacle("host1"), "unset nodown");
    world.map.flags.clear();
    world.map.nodown = vec!["osd.3".to_owned(), "host2".to_owned()];
    world.run(20);
    assert_contains(world.obstacle("host1"), "unset-group nodown osd.3 host2");
    assert!(world.problems().iter().any(|code| *code == "flags_set"));
}

#[test]
fn silence_after_a_refusal_does_not_delay_the_withdrawal() {
    let mut world = World::with_host1_drained();
    world.osd(2).up = false;
    world.run(5);
    world.silent = vec!["host1", "host2", "host3"];
    world.run(4);
    assert_eq!(world.drain("host1").phase(), DrainPhase::Failed);
}
