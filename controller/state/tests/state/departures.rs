//! VMs whose guests are shut down because the controllers' quorum ends.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{ReportVmRequest, RestartPolicy, StopLeasedVms, VmPriority, VmState};

use crate::common::*;
use crate::drains::{drain_host, ended, uncordon};
use crate::leases::{agent, running};

/// vm1 runs on host1, and the quorum ends with host2.
fn quorum_ends(restart: RestartPolicy) -> Cluster {
    let mut c = running(restart);
    let stop_leased = Kind::StopLeasedVms(StopLeasedVms { host: "host2".into() });
    assert_eq!(c.refused(stop_leased.clone()), Code::VmState, "it is not drained");
    for step in [drain_host("host2"), ended("host2"), stop_leased] {
        c.ok(step);
    }
    c
}

#[test]
fn a_guest_without_a_lease_outlives_the_quorum() {
    assert_eq!(quorum_ends(RestartPolicy::Never).vm("vm1").shutdown, 0);
}

#[test]
fn a_leased_vm_is_shut_down_until_the_departure_ends_unless_a_user_stops_it() {
    for end in [host_down("host2"), uncordon("host2"), drain_host("host2")] {
        for expected in [VmState::Pending, VmState::Stopped] {
            let mut c = quorum_ends(RestartPolicy::OnFailure);
            assert_eq!(c.vm("vm1").shutdown, 1);
            c.ok(report("host1", "vm1", 1, VmState::Stopped));
            assert_eq!(c.vm("vm1").state(), VmState::Stopped);
            if expected == VmState::Stopped {
                c.ok(stop("vm1"));
            }
            c.ok(end.clone());
            assert_eq!(c.vm("vm1").state(), expected, "{end:?}");
        }
    }
}

#[test]
fn a_vm_that_its_host_shut_down_starts_again_unless_a_user_has_stopped_it() {
    let reboot = || agent("host1", "boot-2", "first");
    for (before, expected) in [
        (vec![], VmState::Pending),
        (vec![host_down("host1"), reboot()], VmState::Pending),
        (vec![stop("vm1")], VmState::Stopped),
        (vec![host_down("host1"), reboot(), stop("vm1")], VmState::Stopped),
    ] {
        let mut c = running(RestartPolicy::Never);
        for step in &before {
            c.ok(step.clone());
        }
        c.ok(Kind::ReportVm(ReportVmRequest {
            host: "host1".into(),
            vm: "vm1".into(),
            epoch: 1,
            state: VmState::Stopped.into(),
            host_left: true,
            ..ReportVmRequest::default()
        }));
        assert_eq!(c.vm("vm1").state(), expected, "{before:?}");
    }
}

#[test]
fn a_guest_that_powers_off_after_the_departure_has_ended_starts_again() {
    let mut c = quorum_ends(RestartPolicy::OnFailure);
    c.ok(host_down("host2"));
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    assert_eq!((c.vm("vm1").state(), c.epoch("vm1")), (VmState::Starting, 2));
}

#[test]
fn a_withdrawn_shutdown_announces_no_forced_restart() {
    let mut c = quorum_ends(RestartPolicy::OnFailure);
    c.ok(uncordon("host2"));
    let vm = c.vm("vm1");
    assert_eq!((vm.restarting, vm.shutdown, vm.force_after_ms), (true, 0, 0));
    assert!(!vm.reason.as_ref().unwrap().message.contains("forced after"));
}

#[test]
fn one_entry_shuts_down_a_bounded_number_of_guests() {
    let mut c = Cluster::with_hosts(&[65_536; 31]);
    for number in 0..1_030 {
        let host = format!("host{}", 2 + number % 30);
        c.run_new(&format!("vm{number}"), &host, 64, VmPriority::Normal);
    }
    c.ok(drain_host("host1"));
    c.ok(ended("host1"));
    for left in [6, 0] {
        c.ok(Kind::StopLeasedVms(StopLeasedVms { host: "host1".into() }));
        assert_eq!(c.state.vms().filter(|vm| vm.desired_running).count(), left);
    }
}
