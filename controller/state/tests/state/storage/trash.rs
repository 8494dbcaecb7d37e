//! Tests the trash: what goes there, what comes back, who may do so, and when entries are given up.

use drover_proto::Code;
use drover_proto::space::Space;
use drover_proto::trash::{RETENTION_MS_DEFAULT, entry_number};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{PoolFile, PoolStatus, Role, RoleBinding, VmState, Volume, VolumeUpdate};
use drover_state::access::Permissions;
use drover_state::levels::TRASH;
use drover_state::limits::{TRASH_BYTES_MAX, TRASH_ENTRY_BYTES_MIN};
use drover_state::{State, broken_references, trash_space, uuid_of};

use crate::access::quotas::{quota, used};
use crate::backups::restores::spec;
use crate::backups::support::{
    MIB, backed_up, empty_cluster, end_job, end_removals, halt, restore_as, with_vm, with_vm_at,
};
use crate::common::*;
use crate::operations::conflict_samples::{cluster, message};
use crate::operations::steps::{by_ada, settle, with_team};
use crate::recovery::adoption::{end, folder, report_pool, restored, with_snapshot};
use crate::storage::volume_moves::{move_to, removals};
use crate::world::{BYTES, drain_with_data, remove_host1};

const GIB: u64 = 1 << 30;

pub fn undelete(name: &str, new_name: &str) -> Kind {
    Kind::RestoreFromTrash(message!(RestoreFromTrashRequest, name: name, new_name: new_name))
}

pub fn empty(name: &str) -> Kind {
    Kind::EmptyTrash(message!(EmptyTrashRequest, name: name))
}

pub fn retention(ms: u64) -> Kind {
    Kind::UpdateSettings(message!(UpdateSettingsRequest, trash_retention_ms: ms))
}

fn open_images() -> Kind {
    Kind::UpdateSettings(message!(UpdateSettingsRequest, team_images: true))
}

fn ids(c: &Cluster) -> Vec<String> {
    ids_for(c, &Permissions::of_certificate())
}

fn ids_for(c: &Cluster, permissions: &Permissions) -> Vec<String> {
    let entries = c.state.list_trash(permissions).into_iter();
    entries.map(|entry| entry.id).collect()
}

fn data(c: &Cluster) -> Volume {
    c.state.volume("data").unwrap().clone()
}

fn delete_vm1_and_data(c: &mut Cluster) {
    end(c, "vm1", delete);
    c.ok(delete_volume("data"));
}

/// Deletes a volume of this team that a VM has written to.
fn trash_used_volume(c: &mut Cluster, name: &str, pool: &str, team: &str, size_bytes: u64) {
    c.ok(create_volume(name, pool, size_bytes));
    c.ok(create_with_disks("writer", &[name]));
    c.ok(update("writer", |change| change.set_labels = vec![team.into()]));
    c.run("writer", if pool == "local-host2" { "host2" } else { "host1" });
    end(c, "writer", |name| {
        Kind::DeleteVm(message!(DeleteVm, name: name, purge: true))
    });
    c.ok(delete_volume(name));
}

#[test]
fn deleted_vm_comes_back_stopped_with_its_identity_disks_and_ports() {
    let mut c = cluster();
    let (vm, volume) = (c.vm("vm1").clone(), data(&c));
    let forwards = c.state.network("nat").unwrap().forwards.clone();
    let deleted = c.ok(delete("vm1")).vm.unwrap();
    assert_eq!(c.refused(undelete("vm1", "twin")), Code::VmState);
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    c.ok(delete_volume("data"));
    assert_eq!(
        (ids(&c).contains(&deleted.trash_entry), removals(&c)),
        (true, vec![])
    );
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);

    let change = c.ok(undelete("vm1", "")).trash_change.unwrap();
    assert_eq!((change.entry_count, change.notes), (2, vec![]));
    // The devices get the slots that their order has implied.
    let mut expected = vm.spec.clone().unwrap();
    (expected.disks[0].slot, expected.nics[0].slot) = (1, 2);
    assert_eq!(
        (c.vm("vm1").state(), spec(&c, "vm1")),
        (VmState::Stopped, &expected)
    );
    assert_eq!(
        (data(&c).content_id, data(&c).uuid),
        (volume.content_id, volume.uuid)
    );
    assert!(data(&c).writer_generation > volume.writer_generation);
    assert_eq!(c.state.network("nat").unwrap().forwards, forwards);
    assert_eq!(broken_references(&c.state), [""; 0]);
    c.ok(start("vm1"));
    c.run("vm1", "host1");
    assert!(c.epoch("vm1") > 1);
}

#[test]
fn names_are_free_at_once_and_new_objects_never_get_the_old_data() {
    let mut c = with_vm();
    let (uuid, old) = (uuid_of(c.vm("vm1")).to_owned(), data(&c));
    delete_vm1_and_data(&mut c);
    c.ok(create_volume("data", "fast", MIB));
    c.ok(create_with_nics("vm1", &["net,ip=10.1.0.77"]));
    assert_ne!(data(&c).stored_as(), old.stored_as());
    assert_eq!(c.refused(undelete("vm1", "")), Code::VmExists);
    assert_eq!(c.refused(undelete("data", "")), Code::VolumeExists);

    let notes = c.ok(undelete("vm1", "old")).trash_change.unwrap().notes;
    let back = spec(&c, "old");
    assert_eq!(back.uuid, uuid);
    assert_eq!(
        c.state.volume(&back.disks[0].volume).unwrap().content_id,
        old.content_id
    );
    assert_ne!(back.nics[0].ip, "10.1.0.77");
    assert!(notes[0].message.contains("10.1.0.77"), "{notes:?}");
}

#[test]
fn refused_restore_leaves_the_vm_and_its_volumes_in_the_trash() {
    let mut c = with_vm();
    delete_vm1_and_data(&mut c);
    c.ok(delete_network("net"));
    assert_eq!(c.refused(undelete("vm1", "")), Code::NetworkNotFound);
    c.ok(create_network("net", 5, "10.1.0.0/24"));
    c.ok(create_volume("other", "fast", MIB));
    c.ok(undelete("data", ""));
    c.ok(create_with_disks("vm2", &["data"]));
    assert_eq!(c.refused(undelete("vm1", "")), Code::VolumeInUse);
}

#[test]
fn data_is_removed_by_purge_emptying_and_expiry_but_not_before() {
    let mut base = with_vm();
    let removed = vec![("fast".to_owned(), data(&base).content_id)];
    end(&mut base, "vm1", |name| {
        Kind::DeleteVm(message!(DeleteVm, name: name, purge: true))
    });
    assert_eq!(ids(&base), [""; 0]);

    let mut c = base.clone();
    c.ok(Kind::DeleteVolume(
        message!(DeleteVolume, name: "data", remove_content: true, purge: true),
    ));
    assert_eq!((ids(&c), removals(&c)), (vec![], removed.clone()));

    let mut c = base.clone();
    c.ok(Kind::DeleteVolume(message!(DeleteVolume, name: "data")));
    assert_eq!(
        (ids(&c), removals(&c)),
        (vec![], vec![]),
        "kept data never expires"
    );

    let mut c = base.clone();
    c.ok(retention(0));
    c.ok(delete_volume("data"));
    assert_eq!((ids(&c), removals(&c)), (vec![], removed.clone()));

    base.ok(delete_volume("data"));
    let mut c = base.clone();
    c.ok(empty("data"));
    assert_eq!((ids(&c), removals(&c)), (vec![], removed.clone()));

    let mut c = base;
    let due_ms = c.now_ms + RETENTION_MS_DEFAULT;
    assert_eq!(trash_space::expired(&c.state, due_ms - 1).count(), 0);
    let trim =
        Kind::TrimTrash(message!(TrimTrash, expired: Vec::from_iter(trash_space::expired(&c.state, due_ms))));
    c.ok(trim.clone());
    assert_eq!(removals(&c), []);
    c.now_ms = due_ms;
    c.ok(trim);
    assert_eq!((ids(&c), removals(&c)), (vec![], removed));
}

/// The volume's UUID in the last event of this kind.
fn uuid_in_last_event(c: &Cluster, kind: &str) -> String {
    let events = c.state.events_after(0, usize::MAX);
    let last = events
        .filter(|event| event.kind == kind)
        .max_by_key(|event| event.seq);
    last.unwrap().volume_uuid.clone()
}

#[test]
fn deletion_event_has_the_uuid_with_which_the_volume_comes_back() {
    let mut c = with_vm();
    delete_vm1_and_data(&mut c);
    c.ok(undelete("data", "back"));
    let back = c.state.volume("back").unwrap();
    assert_eq!(
        uuid_in_last_event(&c, "volume.deleted"),
        c.state.volume_uuid(back)
    );

    let mut c = with_vm_at(TRASH - 1);
    delete_vm1_and_data(&mut c);
    assert_eq!(uuid_in_last_event(&c, "volume.deleted"), "");
}

#[test]
fn creation_event_of_a_clones_volume_has_its_uuid() {
    let mut c = cluster();
    c.ok(restore("vm1", "old", "twin"));
    settle(&mut c);
    let created = c.state.volume("twin-data").unwrap();
    assert_eq!(
        uuid_in_last_event(&c, "volume.created"),
        c.state.volume_uuid(created)
    );
}

#[test]
fn there_is_no_trash_below_its_feature_level() {
    let mut c = with_vm_at(TRASH - 1);
    delete_vm1_and_data(&mut c);
    assert_eq!((ids(&c), removals(&c).len()), (vec![], 1));
}

#[test]
fn restore_of_a_backup_or_snapshot_can_be_undone_and_redone() {
    let mut from_backup = with_vm();
    let source = backed_up(&mut from_backup, "vm1");
    for (mut c, request) in [
        (from_backup, restore_as(&source, "")),
        (cluster(), restore("vm1", "old", "")),
    ] {
        halt(&mut c, "vm1");
        let newer = data(&c).content_id;
        c.ok(request);
        settle(&mut c);
        let (older, generation) = (data(&c).content_id, c.vm("vm1").generation.clone());
        assert_ne!(older, newer);
        assert!(c.state.is_in_trash("data", newer));

        let mut running = c.clone();
        running.ok(start("vm1"));
        running.run("vm1", "host1");
        assert_eq!(running.refused(undelete("data", "")), Code::VolumeInUse);

        c.ok(undelete("data", ""));
        assert_eq!(data(&c).content_id, newer);
        assert_ne!(c.vm("vm1").generation, generation);
        c.ok(undelete("data", ""));
        assert_eq!((data(&c).content_id, removals(&c)), (older, vec![]));
    }
}

#[test]
fn replaced_disk_names_its_user_follows_a_rename_and_reports_its_pool() {
    let (mut c, token) = with_team();
    for kind in [take("vm1", "a"), stop("vm1")] {
        c.ok(kind);
        settle(&mut c);
    }
    by_ada(&mut c, &token, restore("vm1", "a", "")).unwrap();
    settle(&mut c);
    halt(&mut c, "vm1");
    let pool = data(&c).pool;
    c.ok(move_to("data", if pool == "fast" { "default" } else { "fast" }));
    settle(&mut c);
    c.ok(Kind::RenameVolume(
        message!(RenameVolumeRequest, name: "data", new_name: "root"),
    ));
    let entry = c.state.list_trash(&Permissions::of_certificate()).remove(0);
    assert_eq!(
        (entry.id.as_str(), entry.deleted_by.as_str()),
        ("root@1", "user/ada")
    );
    assert_eq!(c.refused(undelete("data", "")), Code::TrashEntryNotFound);
    let notes = c.ok(undelete("root", "")).trash_change.unwrap().notes;
    assert!(
        notes[0]
            .message
            .starts_with(&format!("root is in pool {pool} again")),
        "{notes:?}"
    );
}

#[test]
fn repeated_restores_in_another_cluster_leave_one_volume() {
    let source = backed_up(&mut with_vm(), "vm1");
    let mut c = empty_cluster("standby");
    c.ok(create_network("net", 5, "10.1.0.0/24"));
    for _ in 0..3 {
        c.ok(restore_as(&source, ""));
        end_job(&mut c, None);
        end_removals(&mut c);
        let volumes = c.state.volumes_with_users().into_iter();
        assert_eq!(Vec::from_iter(volumes.map(|volume| volume.name)), ["data"]);
    }
    assert_eq!(ids(&c), ["data@1", "data@2"]);
}

#[test]
fn repeated_restores_in_another_cluster_also_replace_a_read_only_disk() {
    let mut source = backed_up(&mut with_vm(), "vm1");
    source.vm.as_mut().unwrap().spec.as_mut().unwrap().disks[0].read_only = true;
    let mut c = empty_cluster("standby");
    c.ok(create_network("net", 5, "10.1.0.0/24"));
    for _ in 0..3 {
        c.ok(restore_as(&source, ""));
        end_job(&mut c, None);
        end_removals(&mut c);
    }
    assert_eq!(c.state.volumes_with_users().len(), 1);
    assert_eq!(ids(&c), ["data@1", "data@2"]);
}

#[test]
fn repeated_restores_of_a_deleted_vm_leave_one_volume() {
    let mut c = with_vm();
    let source = backed_up(&mut c, "vm1");
    delete_vm1_and_data(&mut c);
    for _ in 0..3 {
        c.ok(restore_as(&source, ""));
        end_job(&mut c, None);
        end_removals(&mut c);
        let volumes = c.state.volumes_with_users().into_iter();
        assert_eq!(Vec::from_iter(volumes.map(|volume| volume.name)), ["data"]);
    }
    assert_eq!(c.refused(undelete("vm1", "twin")), Code::VmExists);
}

#[test]
fn team_sees_restores_and_empties_only_its_own_entries() {
    let (mut c, token) = with_team();
    trash_used_volume(&mut c, "secret", "", "team=db", MIB);
    delete_vm1_and_data(&mut c);
    let role = RoleBinding {
        role: Role::Viewer.into(),
        vms: "team=web".into(),
    };
    assert_eq!(ids_for(&c, &Permissions::new(&[role], &[])), ["vm1@2", "data@3"]);
    for kind in [
        undelete("secret", ""),
        undelete("secret@1", "mine"),
        empty("secret@1"),
    ] {
        assert_eq!(
            by_ada(&mut c, &token, kind).unwrap_err().code,
            Code::TrashEntryNotFound
        );
    }
    // The name of its kernel may have been reused, so the team needs access to that image.
    assert_eq!(
        by_ada(&mut c, &token, undelete("vm1", "")).unwrap_err().code,
        Code::Denied
    );
    c.ok(open_images());
    by_ada(&mut c.clone(), &token, undelete("vm1", "")).unwrap();
    by_ada(&mut c, &token, empty("")).unwrap();
    assert_eq!(ids(&c), ["secret@1"]);
}

#[test]
fn team_cannot_restore_a_vm_whose_volume_has_another_owner_now() {
    let (mut c, token) = with_team();
    end(&mut c, "vm1", delete);
    c.ok(create_with_disks("theirs", &["data"]));
    c.ok(update("theirs", |change| {
        change.set_labels = vec!["team=db".into()]
    }));
    c.ok(delete("theirs"));
    for in_trash in [false, true] {
        if in_trash {
            c.ok(delete_volume("data"));
        }
        assert!(by_ada(&mut c, &token, undelete("vm1", "")).is_err());
        assert!(c.state.vm("vm1").is_none());
    }
}

#[test]
fn quota_is_free_at_once_and_checked_again_by_a_restore() {
    let (mut c, token) = with_team();
    c.ok(open_images());
    c.ok(quota([1, 0, 0]));
    delete_vm1_and_data(&mut c);
    assert_eq!(used(&c), [0, 0, 0]);
    c.ok(create("vm2"));
    c.ok(update("vm2", |change| {
        change.set_labels = vec!["team=web".into()]
    }));
    assert_eq!(
        by_ada(&mut c, &token, undelete("vm1", "")).unwrap_err().code,
        Code::QuotaExceeded
    );
    assert_eq!(ids(&c), ["vm1@1", "data@2"]);
}

#[test]
fn full_pool_takes_the_oldest_entries_of_the_largest_holder_first() {
    let (mut c, _) = with_team();
    c.ok(Kind::SetQuota(
        message!(SetQuotaRequest, label: "team=db", vcpus: 9_u64),
    ));
    for (name, team, gib) in [
        ("web", "team=web", 30),
        ("db-a", "team=db", 20),
        ("db-b", "team=db", 20),
    ] {
        trash_used_volume(&mut c, name, "", team, gib * GIB);
    }
    let chosen = |c: &Cluster, free_gib: u64| {
        let pool = PoolStatus {
            name: "default".into(),
            size_bytes: 1_000 * GIB,
            free_bytes: free_gib * GIB,
            ..PoolStatus::default()
        };
        trash_space::for_space(&c.state, &pool, drover_proto::trash::missing_bytes(&pool, 0), 1)
    };
    assert_eq!(
        [100, 99, 70, 0].map(|free| chosen(&c, free)),
        [vec![], vec![2], vec![2, 1], vec![2, 1, 3]]
    );
    let events = c.events_of(Kind::TrimTrash(message!(TrimTrash, for_space: [2_u64])));
    assert!(
        events[0].starts_with("trash.given_up: db-a@2 (20480 MiB in pool default)"),
        "{events:?}"
    );
    assert_eq!(removals(&c).len(), 1);
}

#[test]
fn drain_takes_space_from_the_trash_and_all_of_it_after_a_second_failure() {
    let mut w = crate::hosts::drain_data::stopped();
    w.c.ok(drop_snapshot("vm1", "nightly"));
    w.c.ok(Kind::CordonHost(message!(CordonHostRequest, name: "host3")));
    for name in ["a", "b", "c"] {
        trash_used_volume(&mut w.c, name, "local-host2", "team=web", BYTES);
    }
    w.c.ok(drain_with_data());
    let space = Space::with_fixed_reserve(GIB / 2);
    let why = space
        .check(MIB)
        .unwrap_err()
        .to_error("pool local-host2")
        .to_reason();
    for left in [2, 0] {
        w.c.now_ms += 600_000;
        w.step_drains();
        let content_id = data(&w.c).moving.unwrap().content_id;
        w.c.ok(Kind::ReportVolume(message!(ReportVolumeRequest,
            host: "host2", volume: "data", content_id: content_id, news: VolumeUpdate::Failed, reason: why.clone())));
        assert_eq!(ids(&w.c).len(), left);
    }
}

#[test]
fn trash_does_not_keep_a_host_from_being_removed() {
    let mut w = crate::hosts::drain_data::stopped();
    w.c.ok(drop_snapshot("vm1", "nightly"));
    w.c.ok(detach_disk("vm1", "data"));
    let id = w.c.ok(delete_volume("data")).volume.unwrap().trash_entry;
    assert!(entry_number(&id).is_some());
    w.c.ok(drain_with_data());
    assert_eq!(w.finish_drain(|_| {}), None);
    w.rounds(3);
    let events = w.c.events_of(remove_host1(false));
    assert!(
        events
            .iter()
            .any(|event| event.starts_with(&format!("trash.given_up: {id}"))),
        "{events:?}"
    );
    assert_eq!((ids(&w.c), without_audit(&w.c.state).removals), (vec![], vec![]));
}

#[test]
fn restored_cluster_removes_no_data_that_may_have_left_the_trash_since_its_backup() {
    let mut lost = with_vm();
    delete_vm1_and_data(&mut lost);
    let backup = lost.state.clone();
    lost.ok(undelete("vm1", ""));
    let c = restored(&backup, &lost);
    assert_eq!((ids(&c), without_audit(&c.state).removals), (vec![], vec![]));
}

#[test]
fn restored_cluster_gives_a_volume_the_data_that_was_written_last() {
    let mut lost = with_snapshot();
    lost.ok(Kind::SetVolumeProtection(
        message!(SetVolumeProtectionRequest, name: "db", protected: true),
    ));
    let recorded = folder(&lost.state, "db");
    let uuid = lost.state.volume("db").unwrap().uuid.clone();
    // The recorded file, two restores of snapshots, and the restore of a backup.
    let contents = [recorded.files[0].content_id, 2, 3, 9_000_000_000_000_000];
    for current in contents {
        let mut found = recorded.clone();
        found.writer_generation += 2;
        let file = |content_id| PoolFile {
            content_id,
            size_bytes: recorded.files[0].size_bytes,
            identity: Some(message!(VolumeIdentity, uuid: uuid.clone())),
            writer_generation: found.writer_generation - u64::from(content_id != current),
        };
        found.files = contents.map(file).into();
        let mut c = restored(&lost.state, &lost);
        for host in ["host1", "host2"] {
            report_pool(&mut c, host, vec![found.clone()]);
            let volume = c.state.volume("db").unwrap();
            assert_eq!((volume.content_id, volume.protected), (current, true));
        }
    }
}

#[test]
fn number_of_entries_is_bounded() {
    let mut c = empty_cluster("prod");
    let count_max = TRASH_BYTES_MAX / TRASH_ENTRY_BYTES_MIN;
    for number in 0..=count_max {
        let name = format!("v{number}");
        c.ok(create_volume(&name, "fast", MIB));
        c.ok(delete_volume(&name));
    }
    let ids = ids(&c);
    assert_eq!((ids.len(), ids[0].as_str()), (count_max, "v1@2"));
    State::decode(&c.state.encode()).unwrap();
}
