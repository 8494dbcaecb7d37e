//! Tests `RestartVm` in each state of a VM, and what may happen before the next run begins.

use crate::common::*;
use crate::recovery::restore::{confirm_restore, formed, pieces};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    ConfirmHostOffRequest, CordonHostRequest, DrainHostRequest, FailOverVm, ForceOffVm, HostSpec,
    MigrationPhase, NoteDrain, ReportVmRequest, ShutdownVm, SnapshotUpdate, UpdateVmRequest, VmState,
};
use drover_proto::{ApiError, Code};
use drover_state::{State, desired, host_of};

fn graceful() -> Kind {
    restart_vm("vm1", false, 0)
}

fn forced() -> Kind {
    restart_vm("vm1", true, 0)
}

/// A cluster in which the VM created by `create` runs in epoch 1 on host2, which is not placement's first choice.
fn running_as(create: Kind) -> Cluster {
    let mut c = formed("prod", 1_000);
    for host in ["host1", "host2", "host3"] {
        c.ok(Kind::RegisterHost(HostSpec {
            installation: "first".into(),
            ..host_spec(host)
        }));
    }
    c.ok(create);
    c.run("vm1", "host2");
    c
}

/// A cluster in which vm1 has the restart policy `never`, and no lease.
fn running() -> Cluster {
    running_as(create("vm1"))
}

fn ended() -> Kind {
    report("host2", "vm1", 1, VmState::Stopped)
}

fn failed(code: Code) -> Kind {
    Kind::ReportVm(ReportVmRequest {
        host: "host2".into(),
        vm: "vm1".into(),
        epoch: 1,
        state: VmState::Failed.into(),
        reason: Some(ApiError::new(code, "for the test").into()),
        ..ReportVmRequest::default()
    })
}

fn shutdown() -> Kind {
    Kind::ShutdownVm(ShutdownVm {
        name: "vm1".into(),
        force_after_ms: 0,
    })
}

fn time_is_over(shutdown: u64) -> Kind {
    Kind::ForceOffVm(ForceOffVm {
        vm: "vm1".into(),
        epoch: 1,
        shutdown,
    })
}

fn drain() -> Kind {
    Kind::DrainHost(DrainHostRequest {
        name: "host2".into(),
        ..DrainHostRequest::default()
    })
}

/// State, host, epoch and `restarting` of vm1.
fn status(c: &Cluster) -> (VmState, &str, u64, bool) {
    let vm = c.vm("vm1");
    (vm.state(), host_of(vm), c.epoch("vm1"), vm.restarting)
}

fn reason(c: &Cluster) -> String {
    let why = c.vm("vm1").reason.clone().unwrap_or_default();
    format!("{}: {}", why.code, why.message)
}

const STARTS_AGAIN: (VmState, &str, u64, bool) = (VmState::Starting, "host2", 2, false);
const WAITS_FOR_A_HOST: (VmState, &str, u64, bool) = (VmState::Pending, "host2", 1, false);

#[test]
fn graceful_restart_shuts_down_guest_and_starts_it_on_same_host() {
    let mut c = running();
    assert_eq!(
        c.events_of(graceful()),
        ["vm.restarting: user/test requested a restart of vm1"]
    );
    assert_eq!(status(&c), (VmState::Running, "host2", 1, true));
    assert_eq!(desired(&c.state, "host2").vms[0].shutdown, 1);
    assert_eq!(c.granted("host2"), ["vm1@1"]);
    // Simulates a leader change: the restart continues from the replicated state alone.
    c.state = State::decode(&c.state.encode()).unwrap();
    c.ok(ended());
    assert_eq!(status(&c), STARTS_AGAIN);
    assert_eq!(c.vm("vm1").reason, None);
    assert_eq!(desired(&c.state, "host2").vms[0].shutdown, 0);
    // The restart is complete, so the guest's next shutdown leaves the VM stopped.
    c.ok(report("host2", "vm1", 2, VmState::Stopped));
    assert_eq!(status(&c), (VmState::Stopped, "host2", 2, false));
}

#[test]
fn forced_restart_waits_for_old_vmm_to_exit() {
    let mut c = running();
    c.ok(forced());
    assert_eq!(status(&c), (VmState::Stopping, "host2", 1, true));
    assert!(c.granted("host2").is_empty());
    assert_eq!(c.refused(place("vm1", "host1", 1)), Code::VmState);
    for again in [forced(), graceful(), start("vm1")] {
        assert!(c.events_of(again).is_empty());
    }
    c.ok(ended());
    assert_eq!(status(&c), STARTS_AGAIN);
    c.ok(ended());
    assert_eq!(c.granted("host2"), ["vm1@2"]);
}

#[test]
fn graceful_restart_waits_for_guest_until_forced_or_timed_out() {
    let mut c = running();
    c.ok(graceful());
    assert!(reason(&c).starts_with("restarting: waiting for the guest to shut down"));
    assert!(reason(&c).ends_with("`ctl vm restart vm1 --force`"));
    // The second request presses the button again, and has its own time limit.
    c.ok(restart_vm("vm1", false, 30_000));
    assert!(reason(&c).ends_with("forced after 30 s"));
    assert_eq!(c.refused(time_is_over(1)), Code::VmState);
    for force in [time_is_over(2), forced()] {
        let mut c = c.clone();
        c.ok(force);
        assert_eq!(status(&c), (VmState::Stopping, "host2", 1, true));
        c.ok(ended());
        assert_eq!(status(&c), STARTS_AGAIN);
    }
    assert_eq!(c.fault(restart_vm("vm1", true, 1)).field, "force_after_ms");
}

#[test]
fn run_ending_for_another_reason_completes_the_restart() {
    for end in [failed(Code::GuestTripleFault), host_up("host2", "boot-2")] {
        let mut c = running();
        c.ok(graceful());
        if matches!(end, Kind::HostUp(_)) {
            c.ok(host_down("host2"));
        }
        c.ok(end);
        assert_eq!(status(&c), STARTS_AGAIN);
    }
    let mut c = running();
    c.ok(graceful());
    c.now_ms += drover_state::limits::RESET_INTERVAL_MS;
    c.ok(failed(Code::GuestReset));
    assert_eq!(status(&c), STARTS_AGAIN);
}

#[test]
fn a_stop_shutdown_or_deletion_cancels_the_restart() {
    for restart in [graceful(), forced()] {
        for cancel in [stop("vm1"), shutdown(), delete("vm1")] {
            let mut c = running();
            c.ok(restart.clone());
            c.ok(cancel);
            assert!(!c.vm("vm1").restarting && !reason(&c).starts_with("restarting"));
            assert_eq!(c.refused(restart.clone()), Code::VmState);
            c.ok(ended());
            assert!(c.state.vm("vm1").is_none_or(|vm| vm.state() == VmState::Stopped));
        }
    }
}

#[test]
fn restart_starts_an_inactive_vm_only_if_it_is_desired_to_run() {
    let mut c = running();
    c.ok(take("vm1", "nightly"));
    c.ok(news("host2", "s1", 1, SnapshotUpdate::Done));
    c.ok(failed(Code::GuestTripleFault));
    c.ok(graceful());
    assert_eq!(status(&c), WAITS_FOR_A_HOST);
    assert!(c.events_of(forced()).is_empty());
    c.ok(stop("vm1"));
    assert!(c.fault(graceful()).message.contains("ctl vm start vm1"));
    c.ok(restore("vm1", "nightly", ""));
    assert_eq!(c.refused(forced()), Code::RestoreActive);
    assert_eq!(c.refused(restart_vm("vm2", false, 0)), Code::VmNotFound);
}

#[test]
fn graceful_restart_survives_migration_and_forced_restart_aborts_it() {
    let mut c = running();
    let id = c.copying("vm1", "host3");
    let mut moving = c.clone();
    c.ok(forced());
    assert_eq!(c.phase(&id), MigrationPhase::Aborted);
    c.ok(ended());
    assert_eq!(status(&c), STARTS_AGAIN);

    moving.ok(graceful());
    moving.ok(commit(&id, "host3", "vm1", 2));
    assert_eq!(status(&moving), (VmState::Running, "host3", 2, true));
    assert!(reason(&moving).starts_with("restarting"));
    moving.ok(report("host3", "vm1", 2, VmState::Stopped));
    assert_eq!(status(&moving), (VmState::Starting, "host3", 3, false));
}

#[test]
fn restart_reschedules_vm_after_drain_or_pin_but_not_cordon() {
    let cordon = Kind::CordonHost(CordonHostRequest {
        name: "host2".into(),
        ..CordonHostRequest::default()
    });
    let pin = update("vm1", |asked| asked.host = Some("host3".into()));
    for (before, after) in [
        (cordon, STARTS_AGAIN),
        (drain(), WAITS_FOR_A_HOST),
        (pin, WAITS_FOR_A_HOST),
    ] {
        let mut c = running();
        c.ok(before);
        c.ok(graceful());
        c.ok(ended());
        assert_eq!(status(&c), after);
    }
}

#[test]
fn shutdown_by_drain_cancels_pending_restart() {
    let mut c = running();
    c.ok(drain());
    c.ok(graceful());
    c.ok(Kind::NoteDrain(NoteDrain {
        host: "host2".into(),
        vm: "vm1".into(),
        stops: true,
        ..NoteDrain::default()
    }));
    assert_eq!(c.refused(graceful()), Code::VmState);
    c.ok(ended());
    assert_eq!(status(&c), (VmState::Stopped, "host2", 1, false));
    assert!(c.state.host("host2").unwrap().drain.as_ref().unwrap().vms[0].stopped);
}

#[test]
fn restart_without_lease_waits_until_lost_host_is_confirmed_off() {
    for restart in [graceful(), forced()] {
        let mut c = running();
        c.ok(restart);
        c.ok(host_down("host2"));
        assert!(reason(&c).contains("confirm-off"), "{}", reason(&c));
        assert_eq!(c.refused(place("vm1", "host1", 1)), Code::VmState);
        c.ok(Kind::ConfirmHostOff(ConfirmHostOffRequest {
            name: "host2".into(),
            ..ConfirmHostOffRequest::default()
        }));
        assert_eq!(status(&c), WAITS_FOR_A_HOST);
    }
}

#[test]
fn restart_stays_pending_on_lost_host_until_failover() {
    let mut c = running_as(highly_available(create("vm1")));
    c.ok(graceful());
    c.ok(host_down("host2"));
    for force in [forced(), time_is_over(1)] {
        assert_eq!(c.refused(force), Code::HostDown);
    }
    let mut returned = c.clone();
    returned.ok(host_up("host2", "boot-1"));
    assert!(reason(&returned).starts_with("restarting"));
    c.ok(Kind::FailOverVm(FailOverVm {
        vm: "vm1".into(),
        expected_epoch: 1,
        host: "host1".into(),
        reason: None,
    }));
    assert_eq!(status(&c), (VmState::Starting, "host1", 2, false));
}

#[test]
fn cluster_restore_discards_pending_vm_restart() {
    let mut old = running_as(highly_available(create("vm1")));
    old.ok(graceful());
    let mut c = formed("prod", 5_000);
    for piece in pieces(&old.state) {
        c.ok(piece);
    }
    assert!(!c.vm("vm1").restarting);
    assert_eq!(c.refused(graceful()), Code::Recovering);
    c.ok(confirm_restore());
    assert_eq!(c.refused(graceful()), Code::Held);
}

#[test]
fn restart_is_rejected_if_the_vm_could_not_start_again() {
    let mut c = running();
    c.ok(Kind::UpdateVm(UpdateVmRequest {
        vm: "vm1".into(),
        host: Some("host1".into()),
        ..UpdateVmRequest::default()
    }));
    c.ok(Kind::CordonHost(CordonHostRequest {
        name: "host1".into(),
        ..CordonHostRequest::default()
    }));
    for restart in [graceful(), forced()] {
        assert_eq!(c.refused(restart), Code::NoHostFits);
    }
    assert_eq!(status(&c), (VmState::Running, "host2", 1, false));
}

#[test]
fn a_second_restart_keeps_the_time_limit_of_the_first() {
    let mut c = running();
    c.ok(restart_vm("vm1", false, 2_000));
    c.ok(graceful());
    assert_eq!(c.state.vm("vm1").unwrap().force_after_ms, 2_000);
}
