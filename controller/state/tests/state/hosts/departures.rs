//! Tests VMs whose guests are shut down because the controllers' quorum ends.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    HostSpec, OfferTerms, ReportVmRequest, ReportedTerms, RestartPolicy, SetWitnesses, StopLeasedVms,
    VmPriority, VmState, WitnessRef,
};

use crate::common::*;
use crate::hosts::drains::{drain_host, ended, uncordon};
use crate::hosts::leases::{agent, running};
use crate::hosts::unreachable::{HEARD, note_unreachable};

/// A cluster in which vm1 runs on host1, and the shutdown of host2 is about to end the quorum.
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
fn planned_quorum_loss_does_not_shut_down_vm_without_lease() {
    assert_eq!(quorum_ends(RestartPolicy::Never).vm("vm1").shutdown, 0);
}

#[test]
fn leased_vm_restarts_after_planned_quorum_loss_unless_user_stopped_it() {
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
fn vm_restarts_after_host_shutdown_unless_user_stopped_it() {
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
fn guest_restarts_if_it_powers_off_after_departing_host_is_down() {
    let mut c = quorum_ends(RestartPolicy::OnFailure);
    c.ok(host_down("host2"));
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    assert_eq!((c.vm("vm1").state(), c.epoch("vm1")), (VmState::Starting, 2));
}

#[test]
fn cancelled_host_departure_clears_force_off_timeout() {
    let mut c = quorum_ends(RestartPolicy::OnFailure);
    c.ok(uncordon("host2"));
    let vm = c.vm("vm1");
    assert_eq!((vm.restarting, vm.shutdown, vm.force_after_ms), (false, 0, 0));
    assert_eq!(vm.reason, None);
}

#[test]
fn stop_leased_vms_limits_shutdowns_per_command() {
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

/// Whether the highly available VM on host1 needs the quorum after `steps`. Each entry of `terms` has the numbers of the
/// hosts that are its witnesses; a negative number stands for the controller with that host's name.
fn needs_quorum(terms: &[&[i8]], steps: Vec<Kind>) -> bool {
    let addrs = || vec!["127.0.0.1:7102".to_owned()];
    let mut c = Cluster::with_hosts(&[]);
    for number in 1..=4 {
        c.ok(Kind::RegisterHost(HostSpec {
            witness_addrs: addrs(),
            ..host_spec(&format!("host{number}"))
        }));
    }
    c.ok(highly_available(create("vm1")));
    c.run("vm1", "host1");
    for numbers in terms {
        let witness = |number: &i8| WitnessRef {
            name: format!("host{}", number.abs()),
            is_controller: *number < 0,
            addrs: addrs(),
        };
        let witnesses = numbers.iter().map(witness).collect();
        c.ok(Kind::SetWitnesses(SetWitnesses {
            witnesses,
            is_default: false,
        }));
        let hosts = vec![ReportedTerms {
            host: "host1".into(),
            number: 0,
        }];
        c.ok(Kind::OfferTerms(OfferTerms { hosts }));
    }
    assert_eq!(c.state.host("host1").unwrap().terms.len(), terms.len());
    for step in steps {
        c.ok(step);
    }
    c.state.vms_needing_quorum().count() == 1
}

#[test]
fn leased_guest_needs_no_quorum_while_most_witnesses_stay_up() {
    assert!(needs_quorum(&[], vec![]));
    assert!(!needs_quorum(&[&[1, 2, 3]], vec![drain_host("host2")]));
    for loss in [
        drain_host("host3"),
        host_down("host3"),
        note_unreachable("host3", HEARD),
    ] {
        assert!(
            needs_quorum(&[&[1, 2, 3]], vec![drain_host("host2"), loss.clone()]),
            "{loss:?}"
        );
    }
}

#[test]
fn controllers_do_not_count_as_remaining_witnesses() {
    assert!(!needs_quorum(&[&[1, 2, -3]], vec![]));
    assert!(needs_quorum(&[&[1, -2, -3]], vec![]));
}

#[test]
fn vm_needs_quorum_if_old_or_new_witness_set_lacks_majority() {
    assert!(!needs_quorum(&[&[1, 2, 3], &[1, 2, 4]], vec![]));
    assert!(needs_quorum(&[&[1, -2, -3], &[1, 2, 4]], vec![]));
    assert!(needs_quorum(&[&[1, 2, 3], &[]], vec![]));
}
