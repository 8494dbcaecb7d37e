//! Tests reports of VMMs that do not answer.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{ReportVmRequest, RestartPolicy, VmState};
use drover_state::desired;
use drover_state::levels::level_of;

use crate::common::*;
use crate::hosts::leases::running;

fn hangs(epoch: u64, hangs: bool) -> Kind {
    Kind::ReportVm(ReportVmRequest {
        host: "host1".into(),
        vm: "vm1".into(),
        epoch,
        unresponsive: Some(hangs),
        ..ReportVmRequest::default()
    })
}

#[test]
fn hung_vmm_is_reported_once_without_stopping_vm() {
    let mut c = running(RestartPolicy::OnFailure);
    for (now, kind) in [(true, "vm.unresponsive"), (false, "vm.responsive")] {
        assert_eq!(level_of(&hangs(1, now)), 3);
        assert!(c.events_of(hangs(1, now))[0].starts_with(kind));
        assert!(c.events_of(hangs(1, now)).is_empty());
        assert_eq!(c.vm("vm1").reason.is_some(), now);
        assert_eq!(desired(&c.state, "host1").vms[0].unresponsive, now);
        assert_eq!(
            (c.vm("vm1").state(), c.granted("host1").len()),
            (VmState::Running, 1)
        );
    }
}

#[test]
fn a_report_for_another_epoch_or_a_stopping_vm_changes_nothing() {
    let mut c = running(RestartPolicy::Never);
    assert!(c.events_of(hangs(2, true)).is_empty());
    c.ok(stop("vm1"));
    assert!(c.events_of(hangs(1, true)).is_empty());
}
