//! Tests that host pins, guests, pools and restores cannot block moving data off a host. `retirement` tests random states.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    MigrationPhase, MoveSnapshotRequest, MoveVolumeRequest, OperationState, RenameVolumeRequest, VmState,
};
use drover_state::host_of;

use crate::common::*;
use crate::hosts::drain_data::{pools, running, stopped};
use crate::operations::steps::{cancel, clone_vm};
use crate::world::{BYTES, Pools, World, drain_with_data, remove_host1};

#[test]
fn a_drain_moves_a_pinned_vm_and_keeps_its_pin() {
    for mut w in [running(), stopped()] {
        w.c.ok(update("vm1", |asked| asked.host = Some("host1".into())));
        w.c.ok(drain_with_data());
        assert_eq!(w.finish_drain(|_| {}), None);
        assert_eq!(pools(&w), ["local-host2"; 3]);
        assert_eq!(w.c.vm("vm1").spec.as_ref().unwrap().host, "host1");
    }
}

#[test]
fn a_drain_never_separates_the_volumes_of_a_vm() {
    for skipped in 0..8 {
        let mut w = stopped();
        for _ in 0..skipped {
            w.roll(2);
        }
        w.is_rough = true;
        w.c.ok(drain_with_data());
        w.finish_drain(|w| assert_eq!(w.pool_of("root"), w.pool_of("data")));
    }
}

/// A world in which the guest of vm1 ignores a pending request to detach `data`.
fn detaching() -> World {
    let mut w = running();
    w.keeps_disks = true;
    w.c.ok(detach_disk("vm1", "data"));
    w.round();
    w
}

#[test]
fn pending_disk_detach_does_not_block_drain() {
    let mut w = detaching();
    w.c.ok(drain_with_data());
    let outcome = w.finish_drain(|w| assert_eq!(w.c.vm("vm1").state(), VmState::Running));
    assert_eq!((outcome, pools(&w)), (None, ["local-host2"; 3]));
    assert_eq!(w.c.state.vms_with_volume("data").count(), 1);
}

#[test]
fn migrating_a_disk_with_a_pending_detach_needs_an_upgraded_agent() {
    let mut w = detaching();
    let mut spec = w.c.state.host("host1").unwrap().spec.clone().unwrap();
    spec.moves_detaching_disks = false;
    w.c.ok(Kind::RegisterHost(spec));
    let fault = w.c.fault(plan("vm1", "host2"));
    assert!(fault.message.contains("upgrade the agent"), "{fault}");
}

#[test]
fn completed_disk_detach_aborts_storage_migration() {
    let mut w = running();
    w.c.ok(detach_disk("vm1", "data"));
    let id = w.c.ok(plan("vm1", "host2")).migration.unwrap().id;
    w.round();
    assert_eq!(w.c.phase(&id), MigrationPhase::Aborted);
    assert_eq!((host_of(w.c.vm("vm1")), pools(&w)), ("host1", ["local-host1"; 3]));
    assert!(w.c.state.volume("data").unwrap().moving.is_none());
}

#[test]
fn data_in_unconfigured_pool_blocks_host_removal_until_moved_or_deleted() {
    let mut w = World::new(Pools::SecondLocal, 0);
    w.c.ok(create_volume("data", "nvme-host1", BYTES));
    w.c.ok(create_with_disks("vm1", &["data"]));
    for command in [take("vm1", "nightly"), stop("vm1")] {
        w.rounds(2);
        w.c.ok(command);
    }
    w.round();
    let complete = w.c.state.host("host1").unwrap().spec.clone().unwrap();
    w.drop_second_pool();
    assert!(w.c.fault(remove_host1(false)).message.contains("volume data"));
    w.c.ok(drain_with_data());
    let why = w.finish_drain(|_| {}).unwrap();
    assert!(why.contains("add it again"), "{why}");

    let mut deleting = w.c.clone();
    deleting.ok(drop_snapshot("vm1", "nightly"));
    assert!(deleting.state.snapshot("s1").is_none());
    for command in [delete("vm1"), delete_volume("data"), remove_host1(false)] {
        deleting.ok(command);
    }
    assert!(deleting.state.operations(true).is_empty());

    w.c.ok(Kind::RegisterHost(complete));
    w.c.ok(drain_with_data());
    assert_eq!(w.finish_drain(|_| {}), None);
    w.c.ok(remove_host1(false));
}

#[test]
fn restore_fails_if_its_snapshot_move_fails() {
    let mut w = running();
    w.c.ok(Kind::MoveSnapshot(MoveSnapshotRequest {
        vm: "vm1".into(),
        name: "nightly".into(),
        pool: "local-host2".into(),
        ..MoveSnapshotRequest::default()
    }));
    let id = w.c.ok(restore("vm1", "nightly", "vm2")).operation;
    w.full_pool = "local-host2";
    w.rounds(3);
    let record = w.c.state.operation(&id).unwrap().record(&w.c.state, &|_| None);
    assert_eq!(record.state(), OperationState::Failed);
    assert!(w.c.state.vm("vm2").is_none());
}

#[test]
fn a_volume_is_neither_moved_nor_renamed_while_it_is_being_copied() {
    let changes = [
        Kind::MoveVolume(MoveVolumeRequest {
            name: "data".into(),
            pool: "local-host2".into(),
            ..MoveVolumeRequest::default()
        }),
        Kind::RenameVolume(RenameVolumeRequest {
            name: "data".into(),
            new_name: "other".into(),
            ..RenameVolumeRequest::default()
        }),
    ];
    for copy in [take("vm1", "cold"), clone_vm("vm1", "vm2")] {
        let mut w = stopped();
        let id = w.c.ok(copy).operation;
        for change in &changes {
            assert_eq!(w.c.refused(change.clone()), Code::SnapshotActive);
        }
        w.c.ok(cancel(&id));
        w.rounds(3);
        for change in &changes {
            w.c.clone().ok(change.clone());
        }
    }
}
