//! Tests the jobs for disk-only snapshots.

use std::fs;

use drover_proto::v1::job::Work;
use drover_proto::v1::{DiskRestore, RestoredDisk, Snapshot, VmDisk, VmSpec, Volume};

use crate::transfer_tests::perform;
use crate::world::World;

pub async fn a_stopped_vm_is_cloned_through_a_linked_snapshot() {
    let world = World::new().await;
    let _agent = world.agent().await;
    let (pool, data) = (&world.config.pools["default"], vec![7; 1 << 20]);
    fs::create_dir_all(pool.join("root")).unwrap();
    fs::write(pool.join("root/data-1.raw"), &data).unwrap();
    let volume = |name: &str, content_id| Volume {
        name: name.into(),
        pool: "default".into(),
        size_bytes: 1 << 20,
        content_id,
        initialized: true,
        ..Volume::default()
    };
    let snapshot = Snapshot {
        id: "s1".into(),
        pool: "default".into(),
        spec: Some(VmSpec {
            disks: vec![VmDisk {
                slot: 3,
                ..VmDisk::default()
            }],
            ..VmSpec::default()
        }),
        volumes: vec![volume("root", 1)],
        disks_only: true,
        of_stopped_vm: true,
        linked: true,
        ..Snapshot::default()
    };
    perform(&world, Work::DiskSnapshot(snapshot.clone())).await;
    let restore = DiskRestore {
        vm: "vm2".into(),
        number: 2,
        source: Some(snapshot),
        disks: vec![RestoredDisk {
            slot: 3,
            volume: Some(volume("vm2-root", 2)),
        }],
    };
    perform(&world, Work::DiskRestore(restore)).await;
    fs::write(pool.join("root/data-1.raw"), "changed").unwrap();
    assert!(fs::read(pool.join("vm2-root/data-2.raw")).unwrap() == data);
}
