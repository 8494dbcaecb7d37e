//! Tests `ctl cluster shutdown`, and the restart of the VMs afterwards.

use drover_proto::Code;
use drover_proto::v1::VmPriority::{High, Low, Normal};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AdvanceShutdown, DrainHostRequest, DrainPhase, MigrationPhase, ShutdownPhase, VmState,
};
use drover_state::cluster_shutdown::{progress, step_at};

use crate::common::*;

const VMS: [&str; 3] = ["low", "normal", "high"];

/// One VM on each host; only `high` is highly available.
fn running() -> Cluster {
    let mut c = Cluster::with_hosts(&[1_024; 3]);
    for (name, host, priority) in [
        ("low", "host1", Low),
        ("normal", "host2", Normal),
        ("high", "host3", High),
    ] {
        c.run_new(name, host, 256, priority);
    }
    c.never_restart("low", false);
    c.never_restart("normal", false);
    c
}

fn shutting_down(mut c: Cluster) -> Cluster {
    c.ok(Kind::ShutdownCluster(Default::default()));
    take_steps(&mut c, false);
    c
}

fn take_steps(c: &mut Cluster, has_waited: bool) {
    while step_at(&c.state, has_waited, 0).is_some() {
        c.ok(Kind::AdvanceShutdown(AdvanceShutdown { has_waited }));
    }
}

/// Asserts that the guests are asked to shut down one at a time in this order, and powers each off.
fn power_off(c: &mut Cluster, order: &[&str]) {
    for name in order {
        assert_eq!(c.state.shutdown().unwrap().phase(), ShutdownPhase::Stopping);
        let asked: Vec<&str> = VMS.into_iter().filter(|vm| c.vm(vm).shutdown != 0).collect();
        assert_eq!(asked, [*name]);
        c.report_run(name, VmState::Stopped);
        take_steps(c, false);
    }
    assert_eq!(c.state.shutdown().unwrap().phase(), ShutdownPhase::Stopped);
}

#[test]
fn vms_restart_after_cluster_shutdown_once_all_hosts_reboot() {
    let mut c = shutting_down(running());
    power_off(&mut c, &VMS);
    c.ok(stop("normal"));
    c.state = drover_state::State::decode(&c.state.encode()).unwrap();
    for host in ["host1", "host2", "host3"] {
        assert_eq!(
            c.serve_queue(&[]),
            ["high:cluster_shutdown", "low:cluster_shutdown"]
        );
        assert_eq!(c.refused(place("high", host, 1)), Code::ClusterShutdown);
        c.reboot_host(host);
        take_steps(&mut c, false);
    }
    assert_eq!(c.serve_queue(&[]), ["high@host3", "low@host1"]);
}

#[test]
fn cluster_shutdown_stays_active_until_most_hosts_reboot() {
    let mut c = shutting_down(running());
    power_off(&mut c, &VMS);
    for (host, ends) in [("host1", false), ("host2", true)] {
        c.reboot_host(host);
        take_steps(&mut c, true);
        assert_eq!(c.state.shutdown().is_none(), ends);
    }
}

#[test]
fn vms_restart_even_if_power_failed_before_their_shutdown() {
    let mut c = shutting_down(running());
    c.ok(host_down("host2"));
    c.reboot_host("host1");
    c.reboot_host("host3");
    take_steps(&mut c, true);
    assert_eq!(c.serve_queue(&[]), ["high@host3", "low@host1"]);
    c.reboot_host("host2");
    assert_eq!(c.serve_queue(&[]), ["normal@host2"]);
}

#[test]
fn host_loss_during_cluster_shutdown_does_not_trigger_failover() {
    let mut c = shutting_down(running());
    c.ok(host_down("host3"));
    assert_eq!(c.serve_queue(&[]), ["high:cluster_shutdown"]);
    power_off(&mut c, &["low", "normal"]);
    assert_eq!(progress(&c.state).unwrap().vms_unreachable, 1);
    c.ok(host_up("host3", "boot-1"));
    take_steps(&mut c, false);
    power_off(&mut c, &["high"]);
}

#[test]
fn a_shutdown_ends_migrations_and_drains_and_refuses_new_ones() {
    let mut c = running();
    let drain = Kind::DrainHost(DrainHostRequest {
        name: "host3".into(),
        ..Default::default()
    });
    c.ok(drain.clone());
    let id = c.copying("high", "host1");
    let mut c = shutting_down(c);
    assert_eq!(c.phase(&id), MigrationPhase::Aborted);
    assert_eq!(
        drover_state::drain_phase(c.state.host("host3").unwrap()),
        DrainPhase::Failed
    );
    for kind in [drain, plan("high", "host1"), take("high", "late")] {
        assert_eq!(c.refused(kind), Code::ClusterShutdown);
    }
}

#[test]
fn early_cluster_start_cancels_force_off_and_restarts_stopped_guests() {
    let mut c = shutting_down(running());
    c.ok(Kind::StartCluster(Default::default()));
    assert_eq!(VMS.map(|name| c.vm(name).force_after_ms), [0; 3]);
    c.report_run("low", VmState::Stopped);
    assert_eq!(VMS.map(|name| c.epoch(name)), [2, 1, 1]);
}
