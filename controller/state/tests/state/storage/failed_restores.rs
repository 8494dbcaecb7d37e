//! Tests what follows a failed restore of a snapshot, and the restore of its disks without its memory.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    HostSpec, OperationState, RaiseFeatureLevel, ReportVmRequest, RestartPolicy, VmState,
};
use drover_proto::{ApiError, Code};
use drover_state::levels::FEATURE_LEVEL;
use drover_state::limits::OPERATIONS_OF_TEAM_USER_MAX;

use crate::backups::support::backup_host;
use crate::common::*;
use crate::operations::steps::{by_ada, record, settle, with_objects, with_team};
use crate::recovery::restore::formed_at_level;

/// The highly available vm1 is stopped, and has the snapshot `a` with memory.
fn with_snapshot(level: u32) -> Cluster {
    let mut c = with_objects(formed_at_level("prod", 1_000, level));
    let make_available = update("vm1", |vm| vm.set_restart(RestartPolicy::OnFailure));
    for kind in [make_available, take("vm1", "a"), stop("vm1")] {
        c.ok(kind);
        settle(&mut c);
    }
    c
}

fn content(c: &Cluster) -> u64 {
    c.state.volume("data").unwrap().content_id
}

fn fail_start(c: &mut Cluster, vm: &str, code: Code) {
    c.ok(place(vm, "host1", c.epoch(vm)));
    c.ok(Kind::ReportVm(ReportVmRequest {
        host: "host1".into(),
        vm: vm.into(),
        epoch: c.epoch(vm),
        state: VmState::Failed.into(),
        reason: Some(ApiError::new(code, "said by the host").into()),
        ..ReportVmRequest::default()
    }));
    settle(c);
}

#[test]
fn a_start_does_not_revive_a_restore_that_a_stop_has_cancelled() {
    let mut c = with_snapshot(FEATURE_LEVEL);
    let newer = content(&c);
    let id = c.ok(restore("vm1", "a", "")).operation;
    c.ok(place("vm1", "host1", c.epoch("vm1")));
    c.ok(stop("vm1"));
    assert_eq!(c.refused(start("vm1")), Code::RestoreActive);
    settle(&mut c);
    c.ok(start("vm1"));
    settle(&mut c);
    assert_eq!(record(&c, &id).state(), OperationState::Cancelled);
    assert_eq!((c.vm("vm1").state(), content(&c)), (VmState::Running, newer));
}

#[test]
fn stopping_the_new_vm_of_a_restore_deletes_it() {
    let mut c = with_snapshot(FEATURE_LEVEL);
    c.ok(restore("vm1", "a", "copy"));
    c.ok(stop("copy"));
    assert!(c.state.vm("copy").is_none() && c.state.volume("copy-data").is_none());
}

#[test]
fn a_failure_after_the_commit_stops_the_vm_and_says_that_its_disks_are_restored() {
    let mut c = with_snapshot(FEATURE_LEVEL);
    let id = c.ok(restore("vm1", "a", "")).operation;
    c.ok(place("vm1", "host1", c.epoch("vm1")));
    let number = c.vm("vm1").restore.as_ref().unwrap().number;
    c.ok(begin("host1", "vm1", c.epoch("vm1"), number));
    c.report_run("vm1", VmState::Failed);
    settle(&mut c);
    let why = record(&c, &id).reason.unwrap().message;
    assert!(
        why.ends_with("vm1 is stopped, and has the disks of the snapshot already"),
        "{why}"
    );
    assert_eq!((c.vm("vm1").state(), content(&c)), (VmState::Stopped, number));
}

#[test]
fn a_failed_restore_without_an_operation_is_withdrawn() {
    let (mut c, token) = with_team();
    for kind in [take("vm1", "a"), stop("vm1")] {
        c.ok(kind);
        settle(&mut c);
    }
    for number in 0..OPERATIONS_OF_TEAM_USER_MAX {
        by_ada(&mut c, &token, restore("vm1", "a", &format!("copy{number}"))).unwrap();
    }
    assert_eq!(
        by_ada(&mut c, &token, restore("vm1", "a", "")).unwrap().operation,
        ""
    );
    c.ok(place("vm1", "host1", c.epoch("vm1")));
    c.report_run("vm1", VmState::Failed);
    assert_eq!(
        (c.vm("vm1").state(), &c.vm("vm1").restore),
        (VmState::Stopped, &None)
    );
}

#[test]
fn an_upgrade_ends_the_restores_that_have_failed_before_it() {
    for is_retrying in [false, true] {
        let mut c = with_snapshot(4);
        let newer = content(&c);
        for (clone, vm) in [("copy", "copy"), ("", "vm1")] {
            c.ok(restore("vm1", "a", clone));
            fail_start(&mut c, vm, Code::DiskUnusable);
            assert!(c.vm(vm).restore.is_some(), "released levels keep the restore");
        }
        if is_retrying {
            c.ok(pending("vm1", "restarts"));
        }
        let running = c.ok(restore("vm1", "a", "other")).operation;
        c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
            level: FEATURE_LEVEL,
        }));
        settle(&mut c);
        assert_eq!(record(&c, &running).state(), OperationState::Succeeded);
        assert_eq!(c.vm("copy").state(), VmState::Stopped);
        c.ok(start("vm1"));
        settle(&mut c);
        assert_eq!((c.vm("vm1").state(), content(&c)), (VmState::Running, newer));
    }
}

#[test]
fn disks_are_restored_without_memory_if_no_cpu_suits_the_snapshot() {
    let register = |c: &mut Cluster, features: &[&str]| {
        for host in ["host1", "host2", "host3"] {
            c.ok(Kind::RegisterHost(HostSpec {
                cpu_features: features.iter().map(|&name| name.to_owned()).collect(),
                supports_disk_snapshots: true,
                ..backup_host(host)
            }));
        }
    };
    let mut c = with_snapshot(FEATURE_LEVEL);
    register(&mut c, &["popcnt", "ssse3"]);
    for kind in [start("vm1"), take("vm1", "b"), stop("vm1")] {
        c.ok(kind);
        settle(&mut c);
    }
    register(&mut c, &["popcnt"]);
    let newer = content(&c);
    for (clone, vm) in [("copy", "copy"), ("", "vm1")] {
        let refusal = c.fault(restore("vm1", "b", clone));
        assert_eq!(refusal.code, Code::NoHostFits);
        assert!(refusal.message.contains("--disks-only"), "{refusal}");
        let id = c.ok(restore_disks("vm1", "b", clone)).operation;
        settle(&mut c);
        assert_eq!(record(&c, &id).state(), OperationState::Succeeded);
        assert_eq!(c.vm(vm).state(), VmState::Stopped);
        c.ok(start(vm));
        settle(&mut c);
        assert_eq!((c.vm(vm).state(), c.vm(vm).restored), (VmState::Running, 0));
    }
    assert_ne!(content(&c), newer);
    assert!(
        c.state.snapshots().all(|snapshot| !snapshot.disks_only),
        "the snapshot keeps its memory"
    );
}

#[test]
fn only_a_failure_of_the_saved_state_advises_a_restore_without_memory() {
    for (code, advises) in [(Code::BadState, true), (Code::DiskUnusable, false)] {
        let mut c = with_snapshot(FEATURE_LEVEL);
        let id = c.ok(restore("vm1", "a", "")).operation;
        fail_start(&mut c, "vm1", code);
        let why = record(&c, &id).reason.unwrap();
        assert_eq!(
            (why.code.as_str(), why.message.contains("--disks-only")),
            (code.as_str(), advises)
        );
    }
}
