//! Tests the replicated state of host drains, and the return of VMs afterwards.

use crate::common::*;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AbortDrainRequest, Command, CordonHostRequest, CreateVm, DrainHostRequest, DrainPhase, EndDrain,
    FinishMigration, ForceOffVm, HostDown, MigrationPhase, NoteDrain, RaiseFeatureLevel, Receipt,
    RestartPolicy, RestoreHostRequest, ShutdownVm, UncordonHostRequest, VmSpec, VmState,
};
use drover_proto::{ApiError, Code};
use drover_state::levels::DRAINS_YIELD;
use drover_state::{State, drain, drain_phase};

pub fn drain_host(name: &str) -> Kind {
    Kind::DrainHost(DrainHostRequest {
        name: name.into(),
        ..DrainHostRequest::default()
    })
}

pub fn restore(only: &[&str], none: bool) -> Kind {
    Kind::RestoreHost(RestoreHostRequest {
        name: "host1".into(),
        only: only.iter().map(|vm| (*vm).into()).collect(),
        none,
        ..RestoreHostRequest::default()
    })
}

pub fn uncordon(name: &str) -> Kind {
    Kind::UncordonHost(UncordonHostRequest {
        name: name.into(),
        ..UncordonHostRequest::default()
    })
}

pub fn ended(host: &str) -> Kind {
    Kind::EndDrain(EndDrain {
        host: host.into(),
        reason: None,
    })
}

fn abort_drain() -> Kind {
    Kind::AbortDrain(AbortDrainRequest {
        name: "host1".into(),
        ..AbortDrainRequest::default()
    })
}

fn host_down(name: &str) -> Kind {
    Kind::HostDown(HostDown { host: name.into() })
}

fn phase(c: &Cluster) -> DrainPhase {
    drain_phase(c.state.host("host1").unwrap())
}

/// Migrates the VM to the host `to`, with the commands that the leader would propose.
fn carry(c: &mut Cluster, vm: &str, to: &str) {
    let id = c.copying(vm, to);
    let epoch = c.epoch(vm) + 1;
    c.ok(commit(&id, to, vm, epoch));
    c.ok(finish(&id, 1_000));
}

#[test]
fn cordoned_host_accepts_no_new_vms_and_keeps_its_current_vms() {
    let mut c = Cluster::running();
    let cordon = CordonHostRequest {
        name: "host2".into(),
        reason: "new fans".into(),
        ..CordonHostRequest::default()
    };
    c.ok(Kind::CordonHost(cordon));
    let fault = c.apply(plan("vm1", "host2")).unwrap_err();
    assert_eq!(fault.code, Code::NoHostFits);
    assert!(
        fault.message.contains("new fans") && fault.message.contains("ctl host uncordon host2"),
        "{fault}"
    );
    c.ok(create("vm2"));
    assert_eq!(c.refused(place("vm2", "host2", 0)), Code::NoHostFits);
    assert_eq!(c.ok(plan("vm1", "")).migration.unwrap().to, "host3");
    c.ok(uncordon("host2"));
    c.ok(place("vm2", "host2", 0));
    assert_eq!(c.refused(uncordon("host9")), Code::HostNotFound);
}

#[test]
fn host_restore_moves_back_only_selected_vms() {
    for (only, none, back) in [(vec![], false, 2), (vec!["vm2"], false, 1), (vec![], true, 0)] {
        let mut c = Cluster::running();
        c.ok(create("vm2"));
        c.run("vm2", "host1");
        c.ok(drain_host("host1"));
        assert_eq!(c.refused(ended("host1")), Code::VmState, "it has VMs");
        assert_eq!(c.refused(uncordon("host1")), Code::VmState, "it is being drained");
        assert_eq!(c.refused(restore(&[], false)), Code::VmState);
        carry(&mut c, "vm1", "host2");
        carry(&mut c, "vm2", "host3");
        c.ok(ended("host1"));
        assert_eq!(phase(&c), DrainPhase::Empty);
        assert_eq!(c.refused(restore(&["vm9"], false)), Code::VmNotFound);
        c.ok(restore(&only, none));
        let coming = c
            .state
            .host("host1")
            .unwrap()
            .drain
            .clone()
            .map_or(0, |drain| drain.vms.len());
        assert_eq!(coming, back);
        if back == 2 {
            carry(&mut c, "vm1", "host1");
            let stays = NoteDrain {
                host: "host1".into(),
                vm: "vm2".into(),
                reason: Some(ApiError::new(Code::NoHostFits, "it is full").into()),
                stays: true,
                ..NoteDrain::default()
            };
            c.ok(Kind::NoteDrain(stays));
            assert_eq!(phase(&c), DrainPhase::Unspecified, "nothing is left to come back");
        }
        assert!(c.state.host("host1").unwrap().cordon.is_none());
        assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
    }
}

#[test]
fn restarting_aborted_drain_keeps_list_of_moved_vms() {
    let mut c = Cluster::running();
    assert_eq!(c.refused(abort_drain()), Code::VmState);
    c.ok(drain_host("host1"));
    carry(&mut c, "vm1", "host2");
    c.ok(abort_drain());
    c.ok(abort_drain());
    assert!(phase(&c) == DrainPhase::Aborted && c.state.host("host1").unwrap().cordon.is_some());
    c.ok(drain_host("host1"));
    c.ok(ended("host1"));
    let vms = &c.state.host("host1").unwrap().drain.as_ref().unwrap().vms;
    assert_eq!(
        (vms.len(), vms[0].to.as_str()),
        (1, "host2"),
        "its way back is forgotten"
    );
    c.ok(host_down("host3"));
    assert_eq!(c.refused(drain_host("host3")), Code::HostDown);
}

#[test]
fn guest_shut_down_for_a_drain_restarts_when_the_drain_ends() {
    let mut c = Cluster::running();
    c.ok(drain_host("host1"));
    let stops = NoteDrain {
        host: "host1".into(),
        vm: "vm1".into(),
        stops: true,
        ..NoteDrain::default()
    };
    c.ok(Kind::NoteDrain(stops));
    assert!(!c.vm("vm1").desired_running && c.vm("vm1").shutdown > 0);
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    c.ok(ended("host1"));
    assert!(c.vm("vm1").desired_running && c.vm("vm1").state() == VmState::Pending);
    assert_eq!(c.refused(place("vm1", "host1", 1)), Code::NoHostFits);
    c.ok(restore(&[], false));
    c.ok(place("vm1", "host1", 1));
}

/// A cluster in which vm1 runs on host1, whose drain has just asked it to shut down.
fn shut_down_by_drain(level: u32) -> Cluster {
    let mut c = Cluster::running();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    c.ok(drain_host("host1"));
    c.ok(Kind::NoteDrain(NoteDrain {
        host: "host1".into(),
        vm: "vm1".into(),
        stops: true,
        ..NoteDrain::default()
    }));
    c
}

#[test]
fn finished_drain_does_not_restart_vm_stopped_by_user() {
    let shutdown = Kind::ShutdownVm(ShutdownVm {
        name: "vm1".into(),
        force_after_ms: 0,
    });
    let force_off = Kind::ForceOffVm(ForceOffVm {
        vm: "vm1".into(),
        epoch: 1,
        shutdown: 1,
    });
    let gone = || report("host1", "vm1", 1, VmState::Stopped);
    let cases = [
        (DRAINS_YIELD, [stop("vm1"), gone()], false),
        (DRAINS_YIELD, [gone(), stop("vm1")], false),
        (DRAINS_YIELD, [shutdown.clone(), gone()], false),
        (DRAINS_YIELD, [gone(), shutdown], false),
        // A force-off after the drain's timeout does not count as a user's stop, so the VM restarts.
        (DRAINS_YIELD, [force_off, gone()], true),
        (DRAINS_YIELD - 1, [gone(), stop("vm1")], true),
    ];
    for (level, commands, starts) in cases {
        for end in [ended("host1"), abort_drain()] {
            let mut c = shut_down_by_drain(level);
            for command in commands.clone() {
                c.ok(command);
            }
            c.ok(end);
            assert_eq!(c.vm("vm1").desired_running, starts, "level {level}: {commands:?}");
        }
    }
}

#[test]
fn finished_drain_does_not_restart_guest_that_shut_itself_down() {
    let mut c = shut_down_by_drain(DRAINS_YIELD);
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    c.ok(start("vm1"));
    c.run("vm1", "host2");
    c.ok(report("host2", "vm1", 2, VmState::Stopped));
    c.ok(ended("host1"));
    assert!(!c.vm("vm1").desired_running);
}

#[test]
fn finished_drain_does_not_start_recreated_vm() {
    let mut c = shut_down_by_drain(DRAINS_YIELD);
    c.ok(delete("vm1"));
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    c.ok(Kind::CreateVm(CreateVm {
        spec: Some(vm_spec("vm1")),
        start: false,
    }));
    c.ok(ended("host1"));
    assert!(!c.vm("vm1").desired_running);
}

#[test]
fn deleted_vm_is_removed_from_the_drains_return_list() {
    for is_returning in [false, true] {
        let mut c = Cluster::running();
        c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: DRAINS_YIELD }));
        c.ok(drain_host("host1"));
        carry(&mut c, "vm1", "host2");
        c.ok(ended("host1"));
        if is_returning {
            c.ok(restore(&[], false));
        }
        c.ok(delete("vm1"));
        c.ok(report("host2", "vm1", 2, VmState::Stopped));
        c.ok(create("vm1"));
        if !is_returning {
            c.ok(restore(&[], false));
        }
        assert_eq!(c.state.host("host1").unwrap().drain, None);
    }
}

#[test]
fn drain_does_not_shut_down_already_migrated_vm() {
    let mut c = Cluster::running();
    c.ok(drain_host("host1"));
    carry(&mut c, "vm1", "host2");
    c.ok(Kind::NoteDrain(NoteDrain {
        host: "host1".into(),
        vm: "vm1".into(),
        stops: true,
        ..NoteDrain::default()
    }));
    assert!(c.vm("vm1").desired_running && c.vm("vm1").shutdown == 0);
}

#[test]
fn drain_plan_lists_targets_obstacles_and_lost_failover_capacity() {
    let mut c = Cluster::new();
    for (vm, host) in [
        ("a", "host1"),
        ("b", "host1"),
        ("c", "host1"),
        ("d", "host2"),
        ("e", "host2"),
        ("f", "host3"),
    ] {
        c.ok(highly_available(create(vm)));
        c.run(vm, host);
    }
    let plan = drain::plan(&c.state, "host1").unwrap();
    assert!(
        plan.moves
            .iter()
            .all(|planned| planned.to == "host2" || planned.to == "host3"),
        "{plan:?}"
    );
    assert_eq!(
        (plan.moves.len(), plan.no_spare.is_some()),
        (3, true),
        "six VMs of 256 MiB need more than one host"
    );
    assert_eq!(
        drain::plan(&c.state, "host9").unwrap_err().code,
        Code::HostNotFound
    );
    c.ok(host_down("host2"));
    c.ok(host_down("host3"));
    let plan = drain::plan(&c.state, "host1").unwrap();
    assert!(
        plan.moves
            .iter()
            .all(|planned| planned.to.is_empty() && planned.obstacle.is_some()),
        "{plan:?}"
    );
}

#[test]
fn rebooting_guest_stays_on_a_cordoned_host() {
    for (begins, stays) in [(None, true), (Some(drain_host("host1")), false)] {
        let mut c = Cluster::running();
        let cordon = CordonHostRequest {
            name: "host1".into(),
            ..CordonHostRequest::default()
        };
        c.ok(Kind::CordonHost(cordon));
        c.now_ms += 60_000;
        begins.into_iter().for_each(|kind| drop(c.ok(kind)));
        let Kind::ReportVm(mut failed) = report("host1", "vm1", 1, VmState::Failed) else {
            unreachable!()
        };
        failed.reason = Some(ApiError::new(Code::GuestReset, "it restarted itself").into());
        c.ok(Kind::ReportVm(failed));
        assert_eq!(
            c.vm("vm1").state() == VmState::Starting,
            stays,
            "{:?}",
            c.vm("vm1")
        );
    }
}

#[test]
fn host_restore_of_selected_vms_is_idempotent() {
    let mut c = Cluster::running();
    c.ok(drain_host("host1"));
    carry(&mut c, "vm1", "host2");
    c.ok(ended("host1"));
    c.ok(restore(&["vm1"], false));
    c.ok(restore(&["vm1"], false));
    assert_eq!(phase(&c), DrainPhase::Returning);
    carry(&mut c, "vm1", "host1");
    c.ok(restore(&["vm1"], false));
    assert_eq!(phase(&c), DrainPhase::Unspecified);
    assert_eq!(c.refused(restore(&["vm9"], false)), Code::VmNotFound);
}

#[test]
fn drain_migrates_highly_available_vms_first() {
    let mut c = Cluster::running();
    let spec = Some(VmSpec {
        memory_mib: 64,
        restart: RestartPolicy::OnFailure.into(),
        ..vm_spec("web")
    });
    c.ok(Kind::CreateVm(CreateVm { spec, start: true }));
    c.run("web", "host1");
    assert_eq!(drain::leave_order(&c.state, "host1"), [c.vm("web"), c.vm("vm1")]);
}

#[test]
fn an_abort_cancels_the_migrations_of_the_drain_but_not_those_of_users() {
    let mut c = Cluster::running();
    c.ok(create("vm2"));
    c.run("vm2", "host1");
    c.ok(drain_host("host1"));
    let by_leader = Command {
        now_ms: c.now_ms,
        caller: "leader".into(),
        kind: Some(plan("vm1", "host2")),
        ..Command::default()
    };
    let of_drain = drover_state::apply(&mut c.state, &by_leader)
        .0
        .migration
        .unwrap()
        .id;
    let of_user = c.copying("vm2", "host3");
    c.ok(abort_drain());
    assert_eq!(c.phase(&of_drain), MigrationPhase::Aborted);
    assert_eq!(c.phase(&of_user), MigrationPhase::PreCopy);
}

#[test]
fn drain_plan_uses_default_times_until_a_migration_is_measured() {
    let mut c = Cluster::running();
    for vm in ["vm2", "vm3"] {
        c.ok(create(vm));
        c.run(vm, "host1");
    }
    let assumed = drain::plan(&c.state, "host1").unwrap();
    let first = &assumed.moves[0];
    assert_eq!((first.expected_ms, first.expected_blackout_us), (2_327, 100_000));
    assert_eq!((assumed.times_assumed, assumed.expected_ms), (true, 3 * 2_327));
    let id = c.copying("vm3", "host2");
    c.ok(commit(&id, "host2", "vm3", 2));
    let receipt = Some(Receipt {
        total_ms: 1_000,
        blackout_us: Some(Default::default()),
        ..Receipt::default()
    });
    c.ok(Kind::FinishMigration(FinishMigration { id, receipt }));
    let measured = drain::plan(&c.state, "host1").unwrap();
    assert_eq!((measured.times_assumed, measured.moves.len()), (false, 2));
    assert_eq!(measured.expected_ms, 1_000, "both move at once");
}
