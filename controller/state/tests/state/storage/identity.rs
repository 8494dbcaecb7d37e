//! Tests renames, volume adoption, and the use of volume identities in a cluster restore.

use crate::common::*;
use crate::recovery::adoption::{
    cluster, end, end_recovery, folder, recover, report_pool, restored, with_one,
};
use crate::storage::volume_moves::{begin_move, run_again, with_both_pools};
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AdoptHost, AdoptVolume, AdoptVolumeRequest, DeleteVolume, HostRuns, PoolEntryKind, PoolListing,
    PoolVolume, RenameVmRequest, RenameVolumeRequest, SnapshotCopy, SnapshotUpdate, VmState,
};
use drover_state::{broken_references, desired, pool_entries, uuid_of};

const MIB: u64 = 1 << 20;

pub fn rename_vm(name: &str, new_name: &str) -> Kind {
    Kind::RenameVm(RenameVmRequest {
        request_id: String::new(),
        name: name.into(),
        new_name: new_name.into(),
    })
}

fn rename_volume(name: &str, new_name: &str) -> Kind {
    Kind::RenameVolume(RenameVolumeRequest {
        request_id: String::new(),
        name: name.into(),
        new_name: new_name.into(),
    })
}

fn adopt(name: &str, found: &PoolVolume, replace: bool) -> Kind {
    let asked = AdoptVolumeRequest {
        pool: found.pool.clone(),
        name: name.into(),
        replace,
        ..Default::default()
    };
    Kind::AdoptVolume(AdoptVolume {
        asked: Some(asked),
        name: name.into(),
        found: Some(found.clone()),
    })
}

fn forget(name: &str, remove_content: bool) -> Kind {
    Kind::DeleteVolume(DeleteVolume {
        name: name.into(),
        remove_content,
        purge: false,
    })
}

/// The pool report for the volume `db`, including the volume's identity.
fn marked(c: &Cluster) -> PoolVolume {
    let mut found = folder(&c.state, "db");
    found.files[0].identity = c.state.volume("db").unwrap().identity("prod");
    found
}

/// A cluster in which the VM `one` is stopped and has the snapshot `first`. Also returns the snapshot's id.
fn with_snapshot() -> (Cluster, String) {
    let mut c = with_one();
    let id = c.ok(take("one", "first")).snapshot.unwrap().id;
    let epoch = c.epoch("one");
    c.ok(news("host1", &id, epoch, SnapshotUpdate::Done));
    end(&mut c, "one", stop);
    (c, id)
}

#[test]
fn vm_rename_does_not_reuse_epochs() {
    let mut c = with_one();
    assert_eq!(c.refused(rename_vm("one", "two")), Code::VmState);
    end(&mut c, "one", stop);
    c.ok(create("two"));
    c.run("two", "host2");
    end(&mut c, "two", stop);
    run_again(&mut c, "two", "host2");
    assert_eq!(c.refused(rename_vm("one", "two")), Code::VmExists);
    let (uuid, of_one, of_two) = (uuid_of(c.vm("one")).to_owned(), c.epoch("one"), c.epoch("two"));
    end(&mut c, "two", delete);
    c.ok(rename_vm("one", "two"));
    run_again(&mut c, "two", "host2");
    assert_eq!((uuid_of(c.vm("two")), c.epoch("two")), (&*uuid, of_two + 1));
    c.ok(create("one"));
    assert_eq!(c.epoch("one"), of_one);
}

#[test]
fn a_snapshot_restores_after_its_vm_and_volume_were_renamed() {
    let (mut c, _) = with_snapshot();
    c.ok(rename_vm("one", "two"));
    c.ok(rename_volume("db", "data"));
    assert_eq!(broken_references(&c.state), [""; 0]);
    let spec = c.ok(restore("two", "first", "")).vm.unwrap().spec.unwrap();
    assert_eq!(
        (&*spec.name, &*spec.disks[0].volume, &*spec.disks[0].serial),
        ("two", "data", "db")
    );
}

#[test]
fn renamed_volume_keeps_its_stored_name_and_new_volume_avoids_it() {
    let mut c = with_one();
    assert_eq!(c.refused(rename_volume("db", "old")), Code::VolumeInUse);
    end(&mut c, "one", stop);
    c.ok(rename_volume("db", "old"));
    c.ok(create_volume("db", "", MIB));
    c.ok(create_with_disks("two", &["db"]));
    c.run("two", "host1");
    run_again(&mut c, "one", "host1");
    let vms = desired(&c.state, "host1").vms;
    for (vm, stored) in vms.iter().zip(["db", "db-2"]) {
        let disk = &vm.spec.as_ref().unwrap().disks[0];
        assert_eq!(
            (&*disk.volume, &*vm.volumes[0].name, &*disk.serial),
            (stored, stored, "db")
        );
    }
    assert_eq!(vms.len(), 2);
}

#[test]
fn cluster_restore_detects_vm_renamed_after_backup() {
    let mut lost = with_one();
    let backup = lost.state.clone();
    end(&mut lost, "one", stop);
    lost.ok(rename_vm("one", "two"));
    lost.ok(rename_volume("db", "data"));
    run_again(&mut lost, "two", "host2");
    let mut c = restored(&backup, &lost);
    recover(&mut c, &["host1", "host2", "host3"], &lost);
    assert!(c.state.vm("one").is_none());
    assert_eq!(
        (uuid_of(c.vm("two")), c.vm("two").state()),
        (uuid_of(lost.vm("two")), VmState::Running)
    );
    assert_eq!(c.state.volumes_with_users().len(), 1);
}

#[test]
fn kept_data_of_deleted_volume_can_be_adopted_once() {
    let mut c = cluster();
    let found = PoolVolume {
        writer_generation: 1 << 45,
        ..marked(&c)
    };
    let listing = PoolListing {
        volumes: vec![found.clone()],
        foreign_images: Vec::new(),
        loose_files: Vec::new(),
    };
    assert_eq!(c.refused(adopt("other", &found, false)), Code::VolumeInUse);
    let uuid = c.ok(forget("db", false)).volume.unwrap().uuid;
    assert_eq!(
        pool_entries(&c.state, "default", &listing)[0].kind(),
        PoolEntryKind::Unused
    );
    let volume = c.ok(adopt("back", &found, false)).volume.unwrap();
    assert_eq!((&volume.uuid, volume.stored_as()), (&uuid, "db"));
    assert!(volume.writer_generation > found.writer_generation);
    assert_eq!(c.refused(adopt("again", &found, false)), Code::VolumeInUse);
    assert!(pool_entries(&c.state, "default", &listing).is_empty());
    assert_eq!(
        pool_entries(&c.state, "default", &PoolListing::default())[0].kind(),
        PoolEntryKind::Missing
    );
}

#[test]
fn adoption_rejects_data_being_removed_in_use_or_from_another_cluster() {
    let mut c = cluster();
    let found = marked(&c);
    c.ok(forget("db", true));
    assert_eq!(c.refused(adopt("db", &found, false)), Code::VolumeInUse);
    let mut foreign = PoolVolume {
        name: "theirs".into(),
        ..found
    };
    foreign.files[0].identity.as_mut().unwrap().cluster_id = "test".into();
    assert_eq!(c.refused(adopt("theirs", &foreign, false)), Code::VolumeInUse);

    let mut c = with_one();
    c.ok(Kind::RegisterHost(with_both_pools("host2")));
    end(&mut c, "one", stop);
    let mut copy = PoolVolume {
        pool: "fast".into(),
        ..marked(&c)
    };
    copy.files[0].content_id = begin_move(&mut c, "db", "fast");
    assert_eq!(c.refused(adopt("db", &copy, true)), Code::VolumeInUse);
}

#[test]
fn recovery_keeps_moved_volume_attached_if_its_identity_matches() {
    let mut lost = with_one();
    end(&mut lost, "one", stop);
    for (has_identity, disks) in [(true, 1), (false, 0)] {
        let mut found = marked(&lost);
        found.files[0].content_id = (lost.now_ms + 60_000) * 1_000;
        found.files[0].identity.take_if(|_| !has_identity);
        let mut c = restored(&lost.state, &lost);
        assert_eq!(report_pool(&mut c, "host1", vec![found.clone()]), 1);
        end_recovery(&mut c);
        assert_eq!(
            c.state.volume("db").unwrap().content_id,
            found.files[0].content_id
        );
        assert_eq!(c.vm("one").spec.as_ref().unwrap().disks.len(), disks);
    }
}

#[test]
fn the_newest_copy_of_a_snapshot_that_moved_after_the_backup_is_found() {
    let (lost, id) = with_snapshot();
    let mut c = restored(&lost.state, &lost);
    let copy = |pool: &str, number| SnapshotCopy {
        pool: pool.into(),
        id: id.clone(),
        number,
    };
    let runs = HostRuns {
        snapshot_copies: vec![copy("fast", 9), copy("slow", 8)],
        ..HostRuns::default()
    };
    c.ok(Kind::AdoptHost(AdoptHost {
        spec: Some(host_spec("host1")),
        runs: Some(runs),
        ..AdoptHost::default()
    }));
    let snapshot = c.state.snapshot(&id).unwrap();
    assert_eq!((&*snapshot.pool, snapshot.copy_number), ("fast", 9));
}

#[test]
fn adoption_rejects_replacing_volume_with_another_volumes_data() {
    let mut c = cluster();
    let found = marked(&c);
    c.ok(forget("db", false));
    c.ok(create_volume("new", "", MIB));
    assert_eq!(c.refused(adopt("new", &found, true)), Code::VolumeChanged);
}
