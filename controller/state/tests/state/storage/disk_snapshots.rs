//! Tests snapshots without memory, and clones of stopped VMs.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::job::Work;
use drover_proto::v1::{
    CloudInit, CreateSnapshot, FreezePolicy, HostSpec, JobUpdate, OperationState, ReportJobRequest,
    ReportSnapshotRequest, Restore, SnapshotPhase, SnapshotUpdate, VmDisk, VmState, WatchDesiredRequest,
};
use drover_state::{HostView, broken_references};

use crate::common::*;
use crate::operations::steps::clone_vm;
use crate::recovery::adoption::end;
use crate::recovery::restore::formed;

const HOSTS: [&str; 2] = ["host1", "host2"];

pub fn take_disks(vm: &str, name: &str) -> Kind {
    Kind::CreateSnapshot(CreateSnapshot {
        vm: vm.into(),
        name: name.into(),
        disks_only: true,
        ..CreateSnapshot::default()
    })
}

pub fn disks_restored(restore: &Restore, update: SnapshotUpdate) -> Kind {
    Kind::ReportSnapshot(ReportSnapshotRequest {
        host: restore.host.clone(),
        restore: restore.number,
        news: update.into(),
        ..ReportSnapshotRequest::default()
    })
}

/// A cluster in which vm1 runs on host1, with the volume `data`, a NIC and a host name.
fn running(supports_disk_snapshots: bool) -> Cluster {
    let mut c = formed("prod", 1_000);
    for host in HOSTS {
        c.ok(Kind::RegisterHost(HostSpec {
            supports_disk_snapshots,
            supports_cloud_init: true,
            supports_content_ids: true,
            ..host_spec(host)
        }));
    }
    c.ok(create_volume("data", "", 8 << 20));
    c.ok(create_network("net", 5, "10.1.0.0/24"));
    let Kind::CreateVm(mut create) = create_with_nics("vm1", &["net"]) else {
        unreachable!()
    };
    let spec = create.spec.as_mut().unwrap();
    spec.disks.push(VmDisk {
        volume: "data".into(),
        ..VmDisk::default()
    });
    spec.cloud_init = Some(CloudInit {
        hostname: "template".into(),
        ..CloudInit::default()
    });
    c.ok(Kind::CreateVm(create));
    c.run("vm1", "host1");
    c
}

fn stopped() -> Cluster {
    let mut c = running(true);
    end(&mut c, "vm1", stop);
    c
}

/// The reports that the hosts would send for their snapshots and restores.
fn reports(c: &Cluster) -> Vec<Kind> {
    let request = WatchDesiredRequest {
        knows_jobs: true,
        ..WatchDesiredRequest::default()
    };
    let mut all = Vec::new();
    for host in HOSTS {
        let report = ReportJobRequest {
            host: host.into(),
            update: JobUpdate::Done.into(),
            ..ReportJobRequest::default()
        };
        let jobs = HostView::new(&c.state, host).answer(&request).jobs;
        let works = jobs.into_iter().filter_map(|job| job.work);
        let works = works.filter(|work| matches!(work, Work::DiskSnapshot(_) | Work::DiskRestore(_)));
        all.extend(works.filter_map(|work| work.command(&report)));
    }
    all
}

/// Reports all jobs as finished, and returns their number.
fn finish_jobs(c: &mut Cluster) -> usize {
    let all = reports(c);
    for report in &all {
        assert!(c.ok(report.clone()).current);
        assert_eq!(broken_references(&c.state), [""; 0]);
    }
    all.len()
}

fn content(c: &Cluster) -> u64 {
    c.state.volume("data").unwrap().content_id
}

#[test]
fn disk_snapshot_on_an_old_agent_is_rejected_with_an_upgrade_hint() {
    let mut c = running(false);
    let of_running = c.fault(take_disks("vm1", "a"));
    end(&mut c, "vm1", stop);
    for fault in [
        of_running,
        c.fault(take("vm1", "a")),
        c.fault(clone_vm("vm1", "vm2")),
    ] {
        assert_eq!(fault.code, Code::ProtocolVersion);
        assert!(fault.message.ends_with("upgrade it"), "{fault}");
    }
}

fn take_frozen(disks_only: bool, freeze: i32) -> Kind {
    Kind::CreateSnapshot(CreateSnapshot {
        vm: "vm1".into(),
        name: String::new(),
        disks_only,
        freeze,
    })
}

#[test]
fn snapshot_fails_if_required_filesystem_freeze_is_missing() {
    for (freeze, quiesced, phase) in [
        (FreezePolicy::Auto, false, SnapshotPhase::Ready),
        (FreezePolicy::Require, true, SnapshotPhase::Ready),
        (FreezePolicy::Require, false, SnapshotPhase::Failed),
    ] {
        let mut c = running(true);
        let taken = c.ok(take_frozen(true, freeze.into())).snapshot.unwrap();
        assert_eq!(taken.freeze(), freeze);
        c.ok(Kind::ReportSnapshot(ReportSnapshotRequest {
            host: taken.host,
            snapshot: taken.id,
            epoch: taken.epoch,
            news: SnapshotUpdate::Done.into(),
            quiesced,
            ..ReportSnapshotRequest::default()
        }));
        let snapshot = c.state.snapshot("s1").unwrap();
        assert_eq!((snapshot.phase(), snapshot.quiesced), (phase, quiesced));
    }
}

#[test]
fn required_freeze_applies_only_to_disk_snapshot_of_running_vm() {
    let (mut c, require) = (running(true), i32::from(FreezePolicy::Require));
    assert_eq!(c.fault(take_frozen(false, require)).field, "freeze");
    assert_eq!(c.fault(take_frozen(true, 9)).field, "freeze");
    let mut c = stopped();
    c.ok(take_frozen(true, require));
    let report = reports(&c).remove(0);
    c.ok(report);
    assert_eq!(c.state.snapshot("s1").unwrap().phase(), SnapshotPhase::Ready);
}

#[test]
fn the_guest_agents_port_changes_only_while_the_vm_is_stopped() {
    let add = || update("vm1", |asked| asked.guest_agent = Some(true));
    assert_eq!(drover_state::levels::level_of(&add()), 3);
    assert_eq!(running(true).fault(add()).code, Code::VmState);
    assert!(stopped().ok(add()).vm.unwrap().spec.unwrap().guest_agent);
}

#[test]
fn starting_vm_aborts_pending_offline_snapshot() {
    let mut c = stopped();
    assert!(c.ok(take("vm1", "a")).snapshot.unwrap().disks_only);
    let late = reports(&c).remove(0);
    c.ok(start("vm1"));
    c.ok(place("vm1", "host2", c.epoch("vm1")));
    assert!(!c.ok(late).current);
    let snapshot = c.state.snapshot("s1").unwrap();
    assert_eq!(snapshot.phase(), SnapshotPhase::Failed);
    assert_eq!(snapshot.reason.as_ref().unwrap().code, "volume_changed");
}

#[test]
fn a_restore_leaves_the_vm_stopped_and_a_start_waits_for_it() {
    let mut c = stopped();
    c.ok(take("vm1", "a"));
    assert_eq!(finish_jobs(&mut c), 1);
    let before = content(&c);
    c.ok(restore("vm1", "a", ""));
    assert_eq!((c.vm("vm1").state(), content(&c)), (VmState::Stopped, before));
    c.ok(start("vm1"));
    assert!(c.apply(place("vm1", "host1", c.epoch("vm1"))).is_err());
    assert_eq!(finish_jobs(&mut c), 1);
    assert_eq!(content(&c), 2);
    c.ok(place("vm1", "host1", c.epoch("vm1")));
    assert!(c.vm("vm1").restore.is_none());
}

#[test]
fn a_failed_restore_keeps_the_volumes_and_cancels_a_waiting_start() {
    let mut c = stopped();
    c.ok(take("vm1", "a"));
    finish_jobs(&mut c);
    let before = content(&c);
    c.ok(restore("vm1", "a", ""));
    c.ok(start("vm1"));
    let pending = c.vm("vm1").restore.clone().unwrap();
    c.ok(disks_restored(&pending, SnapshotUpdate::Failed));
    assert_eq!((c.vm("vm1").state(), content(&c)), (VmState::Stopped, before));
    assert!(c.vm("vm1").restore.is_none());
}

#[test]
fn restore_job_is_reassigned_when_its_host_goes_down() {
    let mut c = stopped();
    c.ok(take("vm1", "a"));
    finish_jobs(&mut c);
    c.ok(restore("vm1", "a", ""));
    let first = c.vm("vm1").restore.clone().unwrap();
    c.ok(host_down(&first.host));
    assert!(!c.ok(disks_restored(&first, SnapshotUpdate::Done)).current);
    assert_eq!(finish_jobs(&mut c), 1);
    assert_eq!(content(&c), 2);
}

#[test]
fn clones_of_a_stopped_vm_proceed_concurrently_and_get_new_identities() {
    let mut c = stopped();
    for clone in ["vm2", "vm3"] {
        c.ok(clone_vm("vm1", clone));
    }
    assert_eq!([finish_jobs(&mut c), finish_jobs(&mut c)], [2, 2]);
    let mut identities = std::collections::BTreeSet::new();
    for name in ["vm1", "vm2", "vm3"] {
        let vm = c.vm(name);
        assert_eq!((vm.state(), vm.restore.is_none()), (VmState::Stopped, true));
        let spec = vm.spec.as_ref().unwrap();
        assert_eq!(spec.nics.len(), 1);
        for value in [
            &spec.uuid,
            &spec.nics[0].mac,
            &spec.nics[0].ip,
            &spec.disks[0].volume,
        ] {
            assert!(identities.insert(value.clone()), "{value} of {name}");
        }
    }
    c.ok(start("vm2"));
    c.ok(place("vm2", "host1", c.epoch("vm2")));
    let meta_data = &c.vm("vm2").seed.as_ref().unwrap().meta_data;
    assert!(
        meta_data.contains("vm2-") && !meta_data.contains("template"),
        "{meta_data}"
    );
}

#[test]
fn starting_the_source_vm_rolls_back_a_clone_that_reads_its_files() {
    let mut c = stopped();
    let id = c.ok(clone_vm("vm1", "vm2")).operation;
    finish_jobs(&mut c);
    let late = reports(&c).remove(0);
    c.ok(start("vm1"));
    c.ok(place("vm1", "host1", c.epoch("vm1")));
    assert!(!c.ok(late).current);
    assert!(c.state.vm("vm2").is_none() && c.state.volume("vm2-data").is_none());
    let record = c.state.operation(&id).unwrap().record(&c.state, &|_| None);
    assert_eq!(record.state(), OperationState::Undoing);
    assert_eq!(record.reason.unwrap().code, "volume_changed");
}

#[test]
fn refusal_during_a_disk_restore_does_not_mention_a_start() {
    let mut c = stopped();
    c.ok(take_disks("vm1", "a"));
    finish_jobs(&mut c);
    let id = c.ok(restore("vm1", "a", "")).operation;
    let fault = c.fault(detach_disk("vm1", "data"));
    let remedy = format!("wait for the restore, or cancel it (in progress: operation {id})");
    assert!(fault.message.ends_with(&remedy), "{fault}");
}

#[test]
fn refusal_does_not_name_an_unrelated_snapshot_deletion() {
    let mut c = stopped();
    c.ok(take_disks("vm1", "a"));
    finish_jobs(&mut c);
    assert_ne!(c.ok(drop_snapshot("vm1", "a")).operation, "");
    let fault = c.fault(plan("vm1", "host2"));
    assert_eq!(fault.code, Code::VmState);
    assert!(!fault.message.contains("operation"), "{fault}");
}
