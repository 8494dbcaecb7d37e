//! Side effects on data, runs and credentials, and restores while the host with the VM's data is away.

use drover_proto::Code;
use drover_proto::v1::SideEffectKind::{BackupsEnd, CredentialsEnded, DataDeleted, DataKept, VmsStopped};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BackupSource, BootMode, CommandResponse, HostSpec, PoolEntryKind, PoolVolume, Role, SideEffectKind,
    SnapshotUpdate,
};
use drover_state::access::hash_secret;
use drover_state::levels::{BACKUPS, FEATURE_LEVEL};
use drover_state::pool_entries;

use crate::backups::support::*;
use crate::backups::tasks::{begin_run, keep_three, next_run, set_policy};
use crate::common::*;
use crate::hosts::unreachable::{fence, note_unreachable};
use crate::operations::conflict_samples::{able_host, message};
use crate::operations::steps::with_team;
use crate::recovery::adoption::folder;
use crate::storage::disk_snapshots::disks_restored;
use crate::storage::volume_moves::removals;

const LOCAL: &str = "local-host3";
const NONE: [&str; 0] = [];

/// The subjects of the effects of this kind, in the response and in the operation that it names.
fn subjects(c: &Cluster, response: &CommandResponse, kind: SideEffectKind) -> Vec<String> {
    let mut effects = response.side_effects.clone();
    if !response.operation.is_empty() {
        effects.extend(operation(c, &response.operation).side_effects);
    }
    effects.retain(|effect| effect.kind() == kind);
    let mut subjects: Vec<String> = effects.into_iter().flat_map(|effect| effect.subjects).collect();
    subjects.sort();
    subjects.dedup();
    subjects
}

fn affected(c: &mut Cluster, command: Kind, kind: SideEffectKind) -> Vec<String> {
    let response = c.ok(command);
    subjects(c, &response, kind)
}

/// The stopped VM `app` has a backup, and its volume `disk` is in the local pool of host3.
fn with_local_disk(level: u32) -> (Cluster, BackupSource) {
    let mut c = with_vm_at(level);
    let mut host3 = c.state.host("host3").unwrap().spec.clone().unwrap();
    (host3.local_pool, host3.supports_firmware, host3.device_model) = (LOCAL.into(), true, 11);
    host3.pools.push(LOCAL.into());
    host3.firmware = vec!["uefi".into()];
    c.ok(Kind::RegisterHost(host3));
    c.ok(create_volume("disk", LOCAL, MIB));
    c.ok(create_with_disks("app", &["disk"]));
    c.run("app", "host3");
    let source = backed_up(&mut c, "app");
    halt(&mut c, "app");
    (c, source)
}

/// Makes `app` boot with UEFI, and runs it.
fn run_with_uefi(c: &mut Cluster) {
    c.ok(update("app", |asked| {
        asked.set_boot(BootMode::Uefi);
        asked.kernel = Some(String::new());
    }));
    c.ok(start("app"));
    c.run("app", "host3");
}

fn restore_app(source: &BackupSource) -> Kind {
    restore_backup(source, |asked| asked.vm = "app".into())
}

fn announcements(c: &Cluster) -> usize {
    let events = c.state.events_after(0, usize::MAX);
    events.filter(|event| event.kind == "host.kept_data").count()
}

#[test]
fn restore_keeps_the_disk_of_a_lost_host_for_adoption() {
    let (mut c, source) = with_local_disk(FEATURE_LEVEL);
    let newer = folder(&c.state, "disk");
    let content = newer.files[0].content_id;
    c.ok(host_down("host3"));
    let response = c.ok(restore_app(&source));
    end_job(&mut c, None);
    assert_eq!(subjects(&c, &response, DataKept), ["volume/disk"]);
    assert_eq!(subjects(&c, &response, DataDeleted), NONE);
    assert_eq!(announcements(&c), 0);
    for _ in 0..2 {
        c.ok(host_up("host3", "boot-1"));
        assert_eq!((announcements(&c), removals(&c)), (1, vec![]));
    }
    let entries = pool_entries(
        &c.state,
        LOCAL,
        &message!(PoolListing, volumes: vec![newer.clone()]),
    );
    let entries = Vec::from_iter(entries.into_iter().map(|entry| (entry.kind(), entry.data)));
    assert_eq!(entries, [(PoolEntryKind::Unused, format!("disk.{content}"))]);

    let found = PoolVolume {
        name: "newer".into(),
        ..newer
    };
    let asked = message!(AdoptVolumeRequest, pool: LOCAL, name: "newer");
    c.ok(Kind::AdoptVolume(
        message!(AdoptVolume, asked: asked, name: "newer", found: found),
    ));
    c.ok(delete_volume("newer"));
    c.ok(crate::storage::trash::empty("newer"));
    assert_eq!(removals(&c), [(LOCAL.to_owned(), content)]);
}

#[test]
fn disk_is_kept_if_its_host_returns_during_the_restore() {
    let (mut c, source) = with_local_disk(FEATURE_LEVEL);
    c.ok(note_unreachable("host3", Some(Code::HeardByWitnesses)));
    c.ok(restore_app(&source));
    c.ok(note_unreachable("host3", None));
    end_job(&mut c, None);
    assert_eq!(c.state.volume("disk").unwrap().pool, "default");
    assert_eq!((announcements(&c), removals(&c)), (1, vec![]));
}

#[test]
fn level_3_removes_the_replaced_disk_of_a_lost_host() {
    let (mut c, source) = with_local_disk(BACKUPS);
    c.ok(host_down("host3"));
    c.ok(restore_app(&source));
    end_job(&mut c, None);
    c.ok(host_up("host3", "boot-1"));
    assert_eq!((announcements(&c), removals(&c).len()), (0, 1));
}

#[test]
fn restore_keeps_uefi_variables_that_are_out_of_reach() {
    let (mut c, source) = with_local_disk(FEATURE_LEVEL);
    run_with_uefi(&mut c);
    halt(&mut c, "app");
    c.ok(host_down("host3"));
    let response = c.ok(restore_app(&source));
    end_job(&mut c, None);
    assert_eq!(
        subjects(&c, &response, DataKept),
        ["volume/app-efivars", "volume/disk"]
    );
    assert_eq!(c.state.volume("app-efivars").unwrap().pool, LOCAL);
}

#[test]
fn restore_cancels_only_the_backups_that_were_requested_before_it() {
    let (mut c, source) = with_local_disk(FEATURE_LEVEL);
    c.ok(host_down("host3"));
    let earlier = c.ok(back_up("app")).operation;
    let restoring = c.ok(restore_app(&source)).operation;
    let later = c.ok(back_up("app")).operation;
    end_job(&mut c, None);
    assert_eq!(
        [&earlier, &later].map(|id| failure_of(&c, id)),
        [Some(Code::Cancelled), None]
    );
    let notes = operation(&c, &restoring).notes;
    assert!(
        notes.iter().any(|note| note.message.ends_with(&earlier)),
        "{notes:?}"
    );
    let status = status(&c, "app");
    assert_eq!((status.last_good, status.failure), (source.backup, None));
}

#[test]
fn restore_names_a_waiting_scheduled_backup_and_keeps_it() {
    let (mut c, source) = with_local_disk(FEATURE_LEVEL);
    c.ok(set_policy(|_| ()));
    c.ok(host_down("host3"));
    let run = next_run(&mut c);
    c.ok(run);
    let uuid = source.backup.clone().unwrap().uuid;
    let schedule = message!(ScheduleBackup, vm: "app", uuid: uuid, store: "far", policy: "nightly");
    let waiting = c.ok(Kind::ScheduleBackup(schedule)).operation;
    let restoring = c.ok(restore_app(&source)).operation;
    end_job(&mut c, None);
    assert_eq!(failure_of(&c, &waiting), None);
    let notes = operation(&c, &restoring).notes;
    let end = format!("as the latest backup: {waiting}");
    assert!(notes.iter().any(|note| note.message.ends_with(&end)), "{notes:?}");
}

#[test]
fn backup_restore_names_overwritten_and_detached_volumes() {
    let (mut c, source) = with_local_disk(FEATURE_LEVEL);
    c.ok(create_volume("later", "fast", MIB));
    c.ok(attach_disk("app", "later"));
    let response = c.ok(restore_app(&source));
    let announced = response
        .side_effects
        .iter()
        .find(|effect| effect.kind() == DataDeleted);
    assert_eq!(announced.unwrap().subjects, ["volume/disk"]);
    end_job(&mut c, None);
    assert_eq!(subjects(&c, &response, DataDeleted), ["volume/disk"]);
    assert_eq!(subjects(&c, &response, DataKept), ["volume/later"]);
}

#[test]
fn snapshot_restore_names_overwritten_volumes_and_cancels_an_earlier_backup() {
    let mut c = with_vm();
    c.ok(Kind::RegisterHost(HostSpec {
        device_model: 1,
        ..able_host("host1")
    }));
    halt(&mut c, "vm1");
    let id = c.ok(take("vm1", "old")).snapshot.unwrap().id;
    c.ok(news("host1", &id, 0, SnapshotUpdate::Done));
    let backup = c.ok(back_up("vm1")).operation;
    assert_eq!(
        affected(&mut c, restore("vm1", "old", ""), DataDeleted),
        ["volume/data"]
    );
    c.ok(disks_restored(
        c.vm("vm1").restore.as_ref().unwrap(),
        SnapshotUpdate::Done,
    ));
    assert_eq!(failure_of(&c, &backup), Some(Code::Cancelled));
}

#[test]
fn deleting_a_running_vm_names_what_goes_and_what_stays() {
    let (mut c, _) = with_local_disk(FEATURE_LEVEL);
    run_with_uefi(&mut c);
    let id = c.ok(take("app", "old")).snapshot.unwrap().id;
    c.ok(news("host3", &id, c.epoch("app"), SnapshotUpdate::Done));
    let response = c.ok(delete("app"));
    assert_eq!(subjects(&c, &response, DataDeleted), ["volume/app-efivars"]);
    assert_eq!(
        subjects(&c, &response, DataKept),
        ["backups/app", "snapshot/app/old", "volume/disk"]
    );
    assert_eq!(subjects(&c, &response, VmsStopped), NONE);
}

#[test]
fn deleting_a_vm_without_snapshots_mentions_only_its_volumes() {
    let (mut c, _) = with_local_disk(FEATURE_LEVEL);
    let effects = c.ok(delete("app")).side_effects;
    let kept = effects
        .iter()
        .find(|effect| effect.subjects == ["volume/disk"] && effect.kind() == DataKept);
    assert_eq!(
        kept.unwrap().message,
        "The VM's volumes stay, and take up space until you delete them."
    );
}

#[test]
fn host_removal_names_abandoned_data_and_revoked_certificates() {
    let (mut c, _) = with_local_disk(FEATURE_LEVEL);
    c.ok(host_down("host3"));
    let response = c.ok(Kind::RemoveHost(
        message!(RemoveHostRequest, name: "host3", abandon_data: true),
    ));
    assert_eq!(subjects(&c, &response, DataDeleted), ["volume/disk"]);
    assert_eq!(subjects(&c, &response, CredentialsEnded), ["host/host3"]);
}

#[test]
fn backups_end_for_a_detached_or_abandoned_disk_and_a_paused_policy() {
    let (mut c, _) = with_local_disk(FEATURE_LEVEL);
    assert_eq!(
        affected(&mut c.clone(), detach_disk("app", "disk"), BackupsEnd),
        NONE
    );
    c.ok(set_policy(|_| ()));
    assert_eq!(
        affected(&mut c.clone(), detach_disk("app", "disk"), BackupsEnd),
        ["vm/app"]
    );
    let Kind::SetBackupPolicy(mut pause) = set_policy(|policy| policy.paused = true) else {
        unreachable!()
    };
    pause.replace = true;
    assert_eq!(
        affected(&mut c.clone(), Kind::SetBackupPolicy(pause), BackupsEnd),
        ["vm/app", "vm/vm1"]
    );
    c.ok(host_down("host3"));
    let remove = Kind::RemoveHost(message!(RemoveHostRequest, name: "host3", abandon_data: true));
    assert_eq!(affected(&mut c, remove, BackupsEnd), ["vm/app"]);
}

#[test]
fn writing_to_a_volume_names_the_snapshots_that_read_it() {
    let mut c = with_vm();
    halt(&mut c, "vm1");
    assert_eq!(affected(&mut c, detach_disk("vm1", "data"), DataKept), NONE);
    c.ok(create_with_disks("reader", &["data:ro"]));
    c.run("reader", "host1");
    let id = c.ok(take("reader", "old")).snapshot.unwrap().id;
    c.ok(news("host1", &id, 1, SnapshotUpdate::Done));
    halt(&mut c, "reader");
    c.ok(detach_disk("reader", "data"));
    assert_eq!(
        affected(&mut c.clone(), attach_disk("vm1", "data:ro"), DataDeleted),
        NONE
    );
    assert_eq!(
        affected(&mut c, attach_disk("vm1", "data"), DataDeleted),
        ["snapshot/reader/old"]
    );
}

#[test]
fn only_a_shorter_retention_deletes_backups() {
    let mut c = with_vm();
    assert_eq!(affected(&mut c, set_policy(keep_three), DataDeleted), NONE);
    begin_run(&mut c);
    end_job(&mut c, None);
    for (last, expected) in [(5, &NONE[..]), (2, &["backups/vm1"][..]), (0, &NONE[..])] {
        let Kind::SetBackupPolicy(mut request) =
            set_policy(|policy| policy.keep.get_or_insert_default().last = last)
        else {
            unreachable!()
        };
        request.replace = true;
        assert_eq!(
            affected(&mut c, Kind::SetBackupPolicy(request), DataDeleted),
            expected,
            "{last}"
        );
    }
}

#[test]
fn changes_of_a_store_name_the_backups_that_expire_or_are_forgotten() {
    let (mut c, _) = with_local_disk(FEATURE_LEVEL);
    backed_up(&mut c, "vm1");
    c.ok(delete("app"));
    let expire = add_store(|asked, store| (asked.replace, store.expire_deleted_days) = (true, Some(7)));
    assert_eq!(affected(&mut c, expire, DataDeleted), ["backups/app"]);
    assert_eq!(affected(&mut c, delete("vm1"), DataDeleted), ["backups/vm1"]);
    let remove = Kind::RemoveBackupStore(message!(RemoveBackupStoreRequest, name: "far"));
    assert_eq!(affected(&mut c, remove, DataKept), ["backups/app", "backups/vm1"]);
}

#[test]
fn shutdown_fencing_and_confirmed_power_off_name_the_running_vms() {
    let (mut c, _) = with_local_disk(FEATURE_LEVEL);
    c.ok(create("other"));
    c.run("other", "host2");
    let shut_down = Kind::ShutdownCluster(message!(ShutdownClusterRequest));
    assert_eq!(
        affected(&mut c.clone(), shut_down, VmsStopped),
        ["vm/other", "vm/vm1"]
    );
    c.ok(note_unreachable("host1", Some(Code::HeardByWitnesses)));
    assert_eq!(affected(&mut c, fence("host1"), VmsStopped), ["vm/vm1"]);
    c.ok(host_down("host1"));
    let confirm = Kind::ConfirmHostOff(message!(ConfirmHostOffRequest, name: "host1"));
    assert_eq!(affected(&mut c, confirm, VmsStopped), ["vm/vm1"]);
}

#[test]
fn changes_of_a_user_name_the_tokens_that_lose_access() {
    let (mut c, of_web) = with_team();
    let role = |role: Role, vms: &str| message!(RoleBinding, role: role, vms: vms);
    let token = message!(Token, user: "ada", roles: vec![role(Role::Viewer, "team=web")], secret_hash: hash_secret("viewer"));
    let viewer = c
        .ok(Kind::CreateToken(message!(CreateToken, token: token)))
        .token
        .unwrap()
        .id;
    let give = |binding| {
        Kind::ChangeUser(message!(ChangeUserRequest, name: "ada", set_roles: true, roles: vec![binding]))
    };
    for (command, ids) in [
        (give(role(Role::Admin, "")), vec![]),
        (give(role(Role::Viewer, "team=web")), vec![&of_web]),
        (
            Kind::ChangeUser(message!(ChangeUserRequest, name: "ada", disabled: true)),
            vec![&of_web, &viewer],
        ),
        (
            Kind::DeleteUser(message!(DeleteUserRequest, name: "ada")),
            vec![&of_web, &viewer],
        ),
    ] {
        let mut expected: Vec<String> = ids.iter().map(|id| format!("token/{id}")).collect();
        expected.sort();
        assert_eq!(affected(&mut c.clone(), command, CredentialsEnded), expected);
    }
}

#[test]
fn ended_operations_follow_vms_that_swap_their_names() {
    let (mut c, source) = with_local_disk(FEATURE_LEVEL);
    let creation = c.ok(restore_as(&source, "copy")).operation;
    end_job(&mut c, None);
    let backup = c.ok(back_up("app")).operation;
    end_job(&mut c, None);
    for (name, new_name) in [("app", "old"), ("copy", "app")] {
        c.ok(Kind::RenameVm(
            message!(RenameVmRequest, name: name, new_name: new_name),
        ));
    }
    let vms = |id: &str| {
        let mut subjects = operation(&c, id).subjects;
        subjects.retain(|subject| subject.starts_with("vm/"));
        subjects
    };
    assert_eq!(vms(&backup), ["vm/old"]);
    assert_eq!(vms(&creation), ["vm/old", "vm/app"]);
}
