//! Tests storage migration of running VMs between host-local pools.

use drover_proto::Code;
use drover_proto::pool_mark::local_pool_name;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    DrainHostRequest, HostSpec, MigrationPhase, MoveVolumeRequest, PlanMigration, RaiseFeatureLevel,
    RemoveHostRequest, SnapshotUpdate, VmState, Volume, VolumeUpdate,
};
use drover_state::levels::VOLUME_MOVES;
use drover_state::limits::DRAIN_MS;
use drover_state::{State, desired, drain};

use crate::common::*;
use crate::storage::volume_moves::{copied, removals};

const BYTES: u64 = 8 << 20;

fn register(c: &mut Cluster, host: &str, shared: &[&str]) {
    let shared = shared.iter().map(|pool| (*pool).to_owned());
    c.ok(Kind::RegisterHost(HostSpec {
        pools: shared.chain([local_pool_name(host)]).collect(),
        local_pool: local_pool_name(host),
        supports_volume_moves: true,
        ..host_spec(host)
    }));
}

/// A cluster in which vm1 runs on host1 with `data`, which was created without naming a pool.
fn cluster(shared: &[&str], create: Kind) -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: VOLUME_MOVES }));
    for host in ["host1", "host2", "host3"] {
        register(&mut c, host, shared);
    }
    c.ok(create_volume("data", "", BYTES));
    c.ok(create);
    c.run("vm1", "host1");
    c
}

fn with_local_disk() -> Cluster {
    cluster(&[], create_with_disks("vm1", &["data"]))
}

fn data(c: &Cluster) -> Volume {
    c.state.volume("data").unwrap().clone()
}

fn plan_into(to: &str, pool: &str) -> Kind {
    Kind::PlanMigration(PlanMigration {
        vm: "vm1".into(),
        to: to.into(),
        pool: pool.into(),
        move_disks: true,
        ..PlanMigration::default()
    })
}

fn commit_with_disk(id: &str) -> Kind {
    let Kind::CommitHandover(mut request) = commit(id, "host2", "vm1", 2) else {
        unreachable!()
    };
    request.stored_disks = 1;
    Kind::CommitHandover(request)
}

#[test]
fn an_empty_volume_gets_the_local_pool_of_its_first_host() {
    let mut c = with_local_disk();
    c.ok(create_volume("other", "", BYTES));
    c.ok(create_with_disks("vm2", &["other"]));
    c.run("vm2", "host3");
    assert_eq!(data(&c).pool, "local-host1");
    assert_eq!(c.state.volume("other").unwrap().pool, "local-host3");
}

#[test]
fn volume_switches_to_target_copy_only_at_migration_commit() {
    let mut c = with_local_disk();
    let old = data(&c);
    let id = c.copying("vm1", "host2");
    let copy = desired(&c.state, "host2").vms[0].volumes[0].clone();
    assert_eq!(copy.pool, "local-host2");
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
    assert!(
        !c.ok(copied("host2", "data", copy.content_id, VolumeUpdate::Filled))
            .current
    );
    assert_eq!(c.refused(commit(&id, "host2", "vm1", 2)), Code::InvalidArgument);
    assert_eq!((data(&c).content_id, removals(&c)), (old.content_id, vec![]));

    assert!(c.ok(commit_with_disk(&id)).current);
    let new = data(&c);
    assert_eq!((&*new.pool, new.content_id), ("local-host2", copy.content_id));
    assert!(new.writer_generation > old.writer_generation);
    c.ok(host_down("host2"));
    assert_eq!(data(&c).content_id, copy.content_id, "it never falls back");
    assert_eq!(removals(&c), [("local-host1".into(), old.content_id)]);
}

#[test]
fn aborted_migration_keeps_the_old_file_and_removes_the_copy() {
    let endings = [
        abort("m1", "host1", Code::LinkLost),
        stop("vm1"),
        report("host1", "vm1", 1, VmState::Failed),
    ];
    for ending in endings {
        let mut c = with_local_disk();
        let old = data(&c);
        let id = c.copying("vm1", "host2");
        let copy = data(&c).moving.unwrap().content_id;
        c.ok(ending);
        assert_eq!(c.phase(&id), MigrationPhase::Aborted);
        assert!(!c.ok(commit_with_disk(&id)).current);
        assert_eq!((data(&c).content_id, data(&c).moving), (old.content_id, None));
        assert_eq!(removals(&c), [("local-host2".into(), copy)]);
    }
}

#[test]
fn disk_migration_conflicts_with_snapshots_and_disk_changes() {
    let mut c = with_local_disk();
    assert_eq!(c.refused(plan_into("host2", "none")), Code::PoolNotFound);
    assert_eq!(c.refused(plan_into("host2", "local-host3")), Code::NoHostFits);
    let id = c.copying("vm1", "host2");
    let again = Kind::MoveVolume(MoveVolumeRequest {
        name: "data".into(),
        pool: "local-host3".into(),
        ..MoveVolumeRequest::default()
    });
    assert_eq!(c.refused(again), Code::VolumeMoving);
    for change in [take("vm1", "before"), detach_disk("vm1", "data")] {
        assert_eq!(c.refused(change), Code::MigrationActive);
    }
    c.ok(abort(&id, "host1", Code::LinkLost));
    let snapshot = c.ok(take("vm1", "before")).snapshot.unwrap();
    c.ok(news("host1", &snapshot.id, snapshot.epoch, SnapshotUpdate::Done));
    let fault = c.fault(plan("vm1", "host2"));
    assert!(fault.message.contains("snapshot before of vm1"), "{fault}");
}

#[test]
fn ha_vm_leaves_shared_storage_only_on_request_and_with_a_warning() {
    let mut c = cluster(
        &["default"],
        highly_available(create_with_disks("vm1", &["data"])),
    );
    register(&mut c, "host2", &[]);
    let fault = c.fault(plan_into("host2", ""));
    assert!(fault.message.contains("--pool local-host2"), "{fault}");
    c.ok(plan_into("host2", "local-host2"));
    c.ok(advance("m1", MigrationPhase::Preparing, ""));
    c.ok(advance("m1", MigrationPhase::PreCopy, "127.0.0.1:9000"));
    let events = c.events_of(commit_with_disk("m1"));
    assert!(
        events.iter().any(|event| event.starts_with("vm.no_failover")),
        "{events:?}"
    );
}

#[test]
fn drain_plan_includes_local_disk_size() {
    let plan = drain::plan(&with_local_disk().state, "host1").unwrap();
    assert_eq!((&*plan.moves[0].to, plan.moves[0].disk_bytes), ("host2", BYTES));
}

#[test]
fn drain_deadline_includes_the_time_to_copy_local_disks() {
    let mut c = with_local_disk();
    let request = DrainHostRequest {
        name: "host1".into(),
        ..DrainHostRequest::default()
    };
    let drain = c.ok(Kind::DrainHost(request)).host.unwrap().drain.unwrap();
    assert!(drain.deadline_ms - drain.started_ms > DRAIN_MS);
}

#[test]
fn a_host_with_volumes_in_its_pool_cannot_be_removed() {
    let mut c = with_local_disk();
    c.ok(create_volume("other", "local-host2", BYTES));
    let remove = Kind::RemoveHost(RemoveHostRequest {
        name: "host2".into(),
        ..RemoveHostRequest::default()
    });
    assert!(c.fault(remove.clone()).message.contains("volume other"));
    c.ok(delete_volume("other"));
    c.ok(remove);
}

#[test]
fn volume_shared_with_a_stopped_vm_stays_with_that_vms_other_disks() {
    let mut c = cluster(&[], create_with_disks("vm1", &["data:ro"]));
    c.ok(create_volume("other", "local-host1", BYTES));
    c.ok(create_with_disks("vm2", &["other", "data:ro"]));
    let fault = c.fault(plan("vm1", "host2"));
    assert!(fault.message.contains("no host could run VM vm2"), "{fault}");
}
