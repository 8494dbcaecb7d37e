//! Tests that volumes and snapshots move between hosts that share no pool, and snapshots stay restorable.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AdoptHost, EndSnapshotMove, HostRuns, HostSpec, MoveSnapshotRequest, MoveVolumeRequest, OperationState,
    ReportSnapshotRequest, Snapshot, SnapshotCopy, SnapshotUpdate, VmState, VolumeUpdate,
};
use drover_proto::{ApiError, Code};
use drover_state::placement::select_host;
use drover_state::{HostView, broken_references, desired, start_purpose};

use crate::common::*;
use crate::operations::steps::cancel;
use crate::recovery::adoption::{end, restored};
use crate::recovery::restore::formed;
use crate::storage::volume_moves::{begin_move, copied};

const HOSTS: [&str; 2] = ["host1", "host2"];

fn register(c: &mut Cluster, host: &str, supports_transfers: bool) {
    c.ok(Kind::RegisterHost(HostSpec {
        pools: vec![format!("local-{host}")],
        local_pool: format!("local-{host}"),
        supports_volume_moves: true,
        supports_transfers,
        ..host_spec(host)
    }));
}

/// A cluster in which vm1 runs on host1, writes `data` and reads `base`, and has the snapshot `a`, s1.
fn running() -> Cluster {
    let mut c = formed("prod", 1_000);
    for host in HOSTS {
        register(&mut c, host, true);
    }
    for volume in ["data", "base"] {
        c.ok(create_volume(volume, "local-host1", 8 << 20));
    }
    c.ok(create_with_disks("vm1", &["data", "base:ro"]));
    c.run("vm1", "host1");
    c.ok(take("vm1", "a"));
    c.ok(news("host1", "s1", c.epoch("vm1"), SnapshotUpdate::Done));
    c
}

fn stopped() -> Cluster {
    let mut c = running();
    end(&mut c, "vm1", stop);
    c
}

/// Like [`stopped`], after both volumes have moved to host2.
fn left_behind() -> Cluster {
    let mut c = stopped();
    for volume in ["data", "base"] {
        let copy = begin_move(&mut c, volume, "local-host2");
        c.ok(copied("host2", volume, copy, VolumeUpdate::Filled));
    }
    remove_all(&mut c);
    c
}

pub fn move_snapshot(name: &str, pool: &str) -> Kind {
    Kind::MoveSnapshot(MoveSnapshotRequest {
        vm: "vm1".into(),
        name: name.into(),
        pool: pool.into(),
        ..MoveSnapshotRequest::default()
    })
}

pub fn snapshot_copied(host: &str, snapshot: &Snapshot, failure: Option<Code>) -> Kind {
    Kind::EndSnapshotMove(EndSnapshotMove {
        snapshot: snapshot.id.clone(),
        number: snapshot.moving.as_ref().unwrap().number,
        host: host.into(),
        failure: failure.map(|code| ApiError::new(code, "said by the host").into()),
    })
}

fn snapshot(c: &Cluster) -> Snapshot {
    c.state.snapshot("s1").unwrap().clone()
}

fn end_copy(c: &mut Cluster, host: &str, failure: Option<Code>) {
    let report = snapshot_copied(host, &snapshot(c), failure);
    assert!(c.ok(report).current);
    assert_eq!(broken_references(&c.state), [""; 0]);
}

/// Reports all removals as done, and returns the pools and the stored IDs of the removed snapshots.
fn remove_all(c: &mut Cluster) -> Vec<String> {
    let removals = HOSTS.map(|host| desired(&c.state, host).removals()).concat();
    let mut removed = Vec::new();
    for removal in removals {
        removed.push(format!("{}/{}", removal.pool, removal.snapshot));
        c.ok(Kind::ReportSnapshot(ReportSnapshotRequest {
            news: SnapshotUpdate::Removed.into(),
            removal: Some(removal),
            ..ReportSnapshotRequest::default()
        }));
    }
    removed
}

fn outcome(c: &Cluster, id: &str) -> OperationState {
    c.state.operation(id).unwrap().record(&c.state, &|_| None).state()
}

fn host_for(c: &Cluster, name: &str) -> Option<String> {
    let vm = c.vm(name);
    select_host(&c.state, vm.spec.as_ref().unwrap(), start_purpose(&c.state, vm)).ok()
}

#[test]
fn transfer_is_sent_to_source_and_target_only_while_both_are_up() {
    let mut c = stopped();
    begin_move(&mut c, "data", "local-host2");
    let offer = desired(&c.state, "host1").offers.remove(0);
    assert_eq!([&offer.from, &offer.to], HOSTS);
    let has_job =
        |c: &Cluster| HOSTS.map(|host| HostView::new(&c.state, host).job(&offer.job_id()).is_some());
    assert_eq!(has_job(&c), [false, true]);
    assert!(desired(&c.state, "host2").offers.is_empty());
    c.ok(host_down("host1"));
    assert_eq!(has_job(&c), [false, false]);
    assert_eq!(c.state.operations_with_limited_waits().len(), 1);
}

#[test]
fn move_to_host_with_old_agent_is_rejected() {
    let mut c = stopped();
    register(&mut c, "host2", false);
    let volume = Kind::MoveVolume(MoveVolumeRequest {
        name: "data".into(),
        pool: "local-host2".into(),
        ..MoveVolumeRequest::default()
    });
    for kind in [volume, move_snapshot("a", "local-host2")] {
        let fault = c.fault(kind);
        assert_eq!(fault.code, Code::ProtocolVersion);
        assert!(fault.message.contains("host2"), "{fault}");
    }
}

#[test]
fn a_snapshot_does_not_prevent_a_migration_with_its_disks() {
    let migration = running().ok(plan("vm1", "host2")).migration.unwrap();
    assert_eq!(migration.disks.len(), 2);
}

#[test]
fn snapshot_moved_back_to_its_pool_is_stored_under_a_new_id() {
    let mut c = stopped();
    for host in ["host2", "host1"] {
        c.ok(move_snapshot("a", &format!("local-{host}")));
        end_copy(&mut c, host, None);
    }
    assert_eq!(remove_all(&mut c), ["local-host1/s1", "local-host2/s2"]);
    assert!(c.state.operations(true).is_empty());
    c.ok(drop_snapshot("vm1", "a"));
    assert_eq!(remove_all(&mut c), ["local-host1/s3"]);
    assert!(c.state.snapshot("s1").is_none());
}

#[test]
fn deleting_a_moving_snapshot_removes_both_copies() {
    let mut c = stopped();
    c.ok(delete("vm1"));
    let id = c.ok(move_snapshot("a", "local-host2")).operation;
    let late = snapshot_copied("host2", &snapshot(&c), None);
    c.ok(drop_snapshot("vm1", "a"));
    assert!(!c.ok(late).current);
    assert_eq!(remove_all(&mut c), ["local-host1/s1", "local-host2/s2"]);
    assert_eq!(outcome(&c, &id), OperationState::Cancelled);
}

#[test]
fn snapshot_cannot_move_while_a_restore_needs_it() {
    let mut c = stopped();
    c.ok(restore("vm1", "a", ""));
    let fault = c.fault(move_snapshot("a", "local-host2"));
    assert!(fault.message.contains("`ctl vm stop vm1`"), "{fault}");
    c.ok(place("vm1", "host1", c.epoch("vm1")));
    assert_eq!(c.refused(move_snapshot("a", "local-host2")), Code::SnapshotInUse);
}

#[test]
fn restore_first_moves_the_snapshot_to_the_host_of_the_volumes() {
    for (clone, vm, volume) in [("", "vm1", "data"), ("vm2", "vm2", "vm2-data")] {
        let mut c = left_behind();
        let id = c.ok(restore("vm1", "a", clone)).operation;
        assert_eq!(host_for(&c, vm), None);
        end_copy(&mut c, "host2", None);
        assert_eq!(host_for(&c, vm).as_deref(), Some("host2"));
        c.ok(place(vm, "host2", c.epoch(vm)));
        let pending = desired(&c.state, "host2").vms.remove(0).restore.unwrap();
        let source = pending.source.unwrap();
        assert_eq!((&*source.pool, &*source.id), ("local-host2", "s3"));
        c.ok(begin("host2", vm, c.epoch(vm), pending.number));
        c.ok(report("host2", vm, c.epoch(vm), VmState::Running));
        remove_all(&mut c);
        assert_eq!(outcome(&c, &id), OperationState::Succeeded);
        assert_eq!(c.state.volume(volume).unwrap().pool, "local-host2");
    }
}

#[test]
fn cancelled_or_failed_restore_rolls_back_snapshot_move() {
    type Ending = fn(&mut Cluster, &str, &str);
    let endings: [(Ending, OperationState); 3] = [
        (|c, _, id| drop(c.ok(cancel(id))), OperationState::Cancelled),
        (|c, vm, _| drop(c.ok(stop(vm))), OperationState::Cancelled),
        (
            |c, _, _| end_copy(c, "host2", Some(Code::HostUnreachable)),
            OperationState::Failed,
        ),
    ];
    for (ending, expected) in endings {
        for (clone, vm) in [("", "vm1"), ("vm2", "vm2")] {
            let mut c = left_behind();
            let id = c.ok(restore("vm1", "a", clone)).operation;
            ending(&mut c, vm, &id);
            assert!(remove_all(&mut c).contains(&"local-host2/s3".to_owned()));
            assert_eq!(outcome(&c, &id), expected);
            assert_eq!((&*snapshot(&c).pool, snapshot(&c).moving), ("local-host1", None));
            assert!(c.state.vms().all(|vm| !vm.desired_running));
        }
    }
}

#[test]
fn cluster_restore_adopts_snapshot_moved_after_backup() {
    let mut lost = stopped();
    lost.ok(move_snapshot("a", "local-host2"));
    let moving = snapshot(&lost);
    let first = moving.moving.as_ref().unwrap().number;
    // After the backup, either this move was committed, or a second move was committed as well.
    for number in [first, first + 1] {
        let mut c = restored(&lost.state, &lost);
        let late = c.apply(snapshot_copied("", &moving, Some(Code::Internal)));
        assert!(!late.is_ok_and(|response| response.current));
        let copy = SnapshotCopy {
            pool: "local-host2".into(),
            id: "s1".into(),
            number,
        };
        c.ok(Kind::AdoptHost(AdoptHost {
            spec: Some(host_spec("host2")),
            runs: Some(HostRuns {
                snapshot_copies: vec![copy],
                ..HostRuns::default()
            }),
            ..AdoptHost::default()
        }));
        let now = snapshot(&c);
        assert_eq!((&*now.pool, now.copy_number), ("local-host2", number));
    }
}
