//! Tests how drains wait for Ceph.

use drover_proto::Code;
use drover_proto::v1::CephGateStep::{Clear, Release, Take, Wait, Waive};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{DrainPhase, OnStuck, VmState};
use drover_state::levels::{CEPH_ON_HOSTS, level_of};
use drover_state::{Effect, Topic, action_and_subject, apply, desired, drain_steps};

use crate::backups::support::operation;
use crate::ceph::support::*;
use crate::common::*;
use crate::hosts::drains::{drain_host, ended, uncordon};
use crate::operations::conflict_samples::message;

fn planned(c: &Cluster) -> Vec<Kind> {
    drain_steps::plan(&c.state, c.now_ms)
}

fn progress(c: &Cluster) -> (DrainPhase, bool) {
    let drain = drain_of(&c.state, "host1");
    (drain.phase(), drain.ceph_cleared)
}

#[test]
fn only_a_storage_hosts_drain_needs_the_permit_and_a_clearance() {
    let mut c = foreign();
    assert_eq!(
        ["host1", "host2"].map(|host| desired(&c.state, host).runs_ceph),
        [true, false]
    );
    c.ok(drain_host("host1"));
    c.ok(drain_host("host2"));
    assert_eq!(planned(&c), [ended("host2")]);
    c.ok(ended("host2"));
    assert_eq!(c.refused(gate(&c.state, "host1", Clear)), Code::CephConflict);
    c.ok(gate(&c.state, "host1", Take));
    assert_eq!(c.refused(ended("host1")), Code::CephUnsafe);
    c.ok(gate(&c.state, "host1", Clear));
    assert_eq!(planned(&c), [ended("host1")]);
    let permit = c.state.ceph().permit.clone().unwrap();
    assert!(permit.was_cleared && permit.awaited == ["host1"]);
}

#[test]
fn a_second_host_waits_until_the_leader_releases_the_permit() {
    let mut c = managed();
    pass_gate(&mut c, "host1");
    c.ok(drain_host("host2"));
    assert_eq!(c.refused(gate(&c.state, "host1", Release)), Code::CephConflict);
    c.ok(uncordon("host1"));
    assert_eq!(c.refused(gate(&c.state, "host2", Take)), Code::CephConflict);
    c.ok(gate(&c.state, "host1", Release));
    c.ok(gate(&c.state, "host2", Take));
    assert!(c.state.ceph().has_permit("host2"));
}

#[test]
fn a_decision_about_other_records_or_an_earlier_drain_is_refused() {
    let mut c = managed();
    c.ok(drain_host("host1"));
    let stale = gate(&c.state, "host1", Take);
    c.ok(remove_disk(2, |_| ()));
    assert_eq!(c.refused(stale), Code::Changed);
    let stale = gate(&c.state, "host1", Take);
    c.ok(Kind::AbortDrain(message!(AbortDrainRequest, name: "host1")));
    c.ok(drain_host("host1"));
    assert_eq!(c.refused(stale), Code::Changed);
}

#[test]
fn a_withdrawn_drain_keeps_the_permit_and_becomes_empty_again() {
    let mut c = managed();
    pass_gate(&mut c, "host1");
    assert_eq!(
        c.events_of(gate(&c.state, "host1", Wait)),
        [format!(
            "ceph.drain_unsafe: host1 is no longer safe to reboot: {OBSTACLE}"
        )]
    );
    assert_eq!(progress(&c), (DrainPhase::Failed, false));
    assert!(c.events_of(gate(&c.state, "host1", Wait)).is_empty());
    assert!(c.events_of(gate(&c.state, "host1", Clear))[0].starts_with("host.empty"));
    assert_eq!(progress(&c), (DrainPhase::Empty, true));
    assert_eq!(drain_of(&c.state, "host1").reason, None);
    c.ok(drain_host("host1"));
    assert_eq!(progress(&c), (DrainPhase::Moving, false));
}

#[test]
fn a_waiting_drain_shows_its_obstacle_and_fails_with_it_at_the_deadline() {
    let mut c = managed();
    c.ok(Kind::DrainHost(
        message!(DrainHostRequest, name: "host1", on_stuck: OnStuck::Stop),
    ));
    let stale = message!(Reason, code: Code::OperationConflict.as_str(), message: "o1");
    c.ok(Kind::NoteDataObstacle(
        message!(NoteDataObstacle, host: "host1", reason: stale),
    ));
    c.ok(planned(&c).remove(0));
    assert_eq!(drain_of(&c.state, "host1").data_obstacle, None);
    assert_eq!(c.events_of(gate(&c.state, "host1", Wait)).len(), 1);
    assert!(c.events_of(gate(&c.state, "host1", Wait)).is_empty());
    let step = operation(&c, "drain-host1").steps.remove(0);
    assert_eq!(step.waits_for.unwrap().message, OBSTACLE);
    assert!(planned(&c).is_empty());
    c.now_ms = drain_of(&c.state, "host1").deadline_ms;
    c.ok(planned(&c).remove(0));
    let why = drain_of(&c.state, "host1").reason.unwrap();
    assert_eq!(
        (why.code.as_str(), why.message.as_str()),
        ("ceph_unsafe", OBSTACLE)
    );
}

/// The drain of host1 has shut vm1 down at its deadline.
fn emptied_late() -> Cluster {
    let mut c = managed();
    c.ok(create("vm1"));
    c.run("vm1", "host1");
    c.ok(Kind::DrainHost(
        message!(DrainHostRequest, name: "host1", on_stuck: OnStuck::Stop),
    ));
    assert_eq!(c.refused(gate(&c.state, "host1", Take)), Code::CephConflict);
    c.now_ms = drain_of(&c.state, "host1").deadline_ms;
    c.ok(planned(&c).remove(0));
    c.ok(Kind::ForceOffVm(
        message!(ForceOffVm, vm: "vm1", epoch: c.epoch("vm1"), shutdown: c.vm("vm1").shutdown),
    ));
    c.ok(report("host1", "vm1", c.epoch("vm1"), VmState::Stopped));
    assert_eq!(c.vm("vm1").state(), VmState::Stopped);
    c
}

#[test]
fn a_host_whose_guests_stop_at_the_deadline_can_still_pass_the_gate() {
    let mut c = emptied_late();
    for step in [Take, Wait, Clear] {
        assert!(planned(&c).is_empty());
        assert_eq!(
            drain_steps::plan(&c.state, c.now_ms + 600_000).len(),
            1,
            "the wait has no end"
        );
        c.ok(gate(&c.state, "host1", step));
    }
    assert_eq!(planned(&c), [ended("host1")]);
}

#[test]
fn stopped_guests_do_not_wait_for_ceph() {
    let mut c = emptied_late();
    c.ok(gate(&c.state, "host1", Wait));
    assert_eq!(c.vm("vm1").state(), VmState::Pending);
    c.ok(planned(&c).remove(0));
    assert_eq!(progress(&c), (DrainPhase::Failed, false));
}

#[test]
fn a_drain_that_ignores_ceph_is_audited_and_not_called_safe() {
    let mut c = managed();
    c.ok(drain_host("host1"));
    let ignore = Kind::DrainHost(message!(DrainHostRequest, name: "host1", ignore_ceph: true));
    assert_eq!(
        (action_and_subject(&ignore).0, level_of(&ignore)),
        ("DrainHostIgnoringCeph", CEPH_ON_HOSTS)
    );
    assert!(c.events_of(ignore)[0].starts_with("ceph.gate_ignored"));
    assert_eq!(
        c.events_of(ended("host1")),
        ["host.empty: host1 is drained: Ceph was not asked whether it needs the host"]
    );
    assert_eq!(c.refused(gate(&c.state, "host1", Wait)), Code::CephConflict);
    c.ok(drain_host("host1"));
    assert_eq!(c.refused(ended("host1")), Code::CephUnsafe);
}

#[test]
fn only_a_hosts_own_drain_can_be_waived() {
    let mut c = managed();
    c.ok(drain_host("host1"));
    assert_eq!(c.refused(gate(&c.state, "host1", Waive)), Code::CephConflict);
    apply(&mut c.state, &own_drain("host1", c.now_ms));
    let waive = message!(Command, kind: gate(&c.state, "host1", Waive));
    assert!(
        apply(&mut c.state, &waive)
            .1
            .contains(&Effect::Touched(Topic::Drains))
    );
    assert_eq!(planned(&c), [ended("host1")]);
}

#[test]
fn a_pool_is_used_by_the_hosts_that_run_its_vms() {
    let mut c = managed();
    c.ok(offer("host2", &["default"]));
    c.ok(create_volume("data", "", 1 << 20));
    c.ok(create_with_disks("vm1", &["data"]));
    let pools = c.state.ceph_pool_names();
    assert!(c.state.hosts_using_pools(&pools).is_empty());
    c.run("vm1", "host2");
    assert_eq!(Vec::from_iter(c.state.hosts_using_pools(&pools)), ["host2"]);
    assert!(c.state.hosts_using_pools(&["other".to_owned()]).is_empty());
    c.ok(host_down("host2"));
    assert!(c.state.hosts_using_pools(&pools).is_empty());
}

#[test]
fn the_permit_is_essential_and_keeps_its_age_when_the_clock_is_set() {
    let mut c = managed();
    let essentials = c.state.encode_essentials();
    pass_gate(&mut c, "host1");
    assert_ne!(c.state.encode_essentials(), essentials);
    let since_ms = |c: &Cluster| c.state.ceph().permit.as_ref().unwrap().since_ms;
    let before_ms = since_ms(&c);
    c.ok(Kind::SetClock(message!(SetClock, offset_ms: 60_000_i64)));
    assert_eq!(since_ms(&c), before_ms + 60_000);
}
