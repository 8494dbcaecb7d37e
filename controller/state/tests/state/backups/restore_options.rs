//! Restores with a changed kernel, with excluded disks, of single volumes, and of damaged backups.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{BackupSource, BootMode, OperationState, ShutdownPhase};
use drover_state::{broken_references, cluster_shutdown};

use crate::access::quotas::quota;
use crate::backups::restores::{reading, saved_spec, spec, team_with_backup};
use crate::backups::support::*;
use crate::backups::tasks::without_options;
use crate::common::*;
use crate::operations::conflict_samples::message;
use crate::operations::steps::by_ada;
use crate::recovery::adoption;

const OTHER_DIGEST: &str = "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb";

/// Completes the request, and returns the notes of its operation.
fn restored(c: &mut Cluster, request: Kind) -> Vec<String> {
    let id = c.ok(request).operation;
    while !backup_jobs(&c.state).is_empty() {
        end_job(c, None);
    }
    end_removals(c);
    let ended = operation(c, &id);
    assert_eq!(ended.state(), OperationState::Succeeded, "{:?}", ended.reason);
    assert_eq!(broken_references(&c.state), [""; 0]);
    ended.notes.into_iter().map(|note| note.message).collect()
}

/// Gives host3 exactly these kernels, by name and digest.
fn set_kernels(c: &mut Cluster, kernels: &[(&str, &str)]) {
    let mut host = backup_host("host3");
    let image = |&(name, digest): &(&str, &str)| message!(Image, name: name, kind: "elf-pvh", blake3: digest);
    host.images = kernels.iter().map(image).collect();
    c.ok(Kind::RegisterHost(host));
}

fn set_digest(source: &mut BackupSource, digest: &str) {
    source.backup.as_mut().unwrap().disks.last_mut().unwrap().blake3 = digest.into();
}

pub fn exclude(volume: &str, excluded: bool) -> Kind {
    Kind::SetVolumeBackup(message!(SetVolumeBackupRequest, name: volume, excluded: excluded))
}

/// The stopped vm1 has the volumes `data` and `logs`.
fn with_two_disks() -> Cluster {
    let mut c = with_vm();
    halt(&mut c, "vm1");
    c.ok(create_volume("logs", "fast", MIB));
    c.ok(attach_disk("vm1", "logs"));
    c
}

fn contents(c: &Cluster) -> [u64; 2] {
    ["data", "logs"].map(|name| c.state.volume(name).unwrap().content_id)
}

fn disks<'a>(c: &'a Cluster, vm: &str) -> Vec<(&'a str, u32)> {
    spec(c, vm)
        .disks
        .iter()
        .map(|disk| (disk.volume.as_str(), disk.slot))
        .collect()
}

#[test]
fn restored_vm_boots_an_image_with_the_saved_digest() {
    let mut base = with_vm();
    let source = backed_up(&mut base, "vm1");
    for (kernels, expected) in [
        (vec![("probe", KERNEL_DIGEST)], "probe"),
        (vec![("probe", OTHER_DIGEST)], "probe-aaaaaaaa"),
        (vec![("probe", "")], "probe-aaaaaaaa"),
        (vec![("old", KERNEL_DIGEST), ("probe", OTHER_DIGEST)], "old"),
    ] {
        let mut c = base.clone();
        set_kernels(&mut c, &kernels);
        let notes = restored(&mut c, restore_as(&source, "vm2"));
        assert_eq!(spec(&c, "vm2").kernel, expected);
        let is_noted = notes
            .iter()
            .any(|note| note.ends_with(&format!("as image {expected}")));
        assert_eq!(is_noted, expected != "probe", "{notes:?}");
    }
}

#[test]
fn kernel_without_a_valid_digest_is_named_after_its_backup_from_level_4() {
    for (level, digest) in [(3, ""), (4, ""), (4, "/../../x")] {
        let mut c = with_vm_at(level);
        let mut source = backed_up(&mut c, "vm1");
        set_digest(&mut source, digest);
        restored(&mut c, restore_as(&source, "vm2"));
        let renamed = format!("probe-{}", source.backup.unwrap().id);
        assert_eq!(
            spec(&c, "vm2").kernel,
            if level == 3 { "probe" } else { renamed.as_str() }
        );
    }
}

#[test]
fn restore_fails_if_its_kernel_is_replaced_meanwhile() {
    let mut c = with_vm();
    let source = backed_up(&mut c, "vm1");
    let id = c.ok(restore_as(&source, "vm2")).operation;
    set_kernels(&mut c, &[("probe", OTHER_DIGEST)]);
    end_job(&mut c, None);
    assert_eq!(failure_of(&c, &id), Some(Code::ImageUnusable));
    assert!(c.state.vm("vm2").is_none());
}

#[test]
fn concurrent_restores_give_different_kernels_different_names() {
    let mut c = with_vm();
    let mut source = backed_up(&mut c, "vm1");
    saved_spec(&mut source).kernel = "lost".into();
    c.ok(restore_as(&source, "vm2"));
    set_digest(&mut source, OTHER_DIGEST);
    c.ok(restore_as(&source, "vm3"));
    while let Some(job) = backup_jobs(&c.state).pop() {
        c.ok(job_ended(&job, None));
    }
    assert_eq!(
        ["vm2", "vm3"].map(|vm| spec(&c, vm).kernel.as_str()),
        ["lost", "lost-bbbbbbbb"]
    );
}

#[test]
fn team_restores_only_if_the_cluster_has_the_saved_kernel() {
    let (mut c, token, mut source) = team_with_backup();
    set_digest(&mut source, OTHER_DIGEST);
    let fault = by_ada(&mut c, &token, restore_as(&source, "vm2")).unwrap_err();
    assert!(fault.message.contains("ask an operator"), "{fault}");
    set_kernels(&mut c, &[("old", OTHER_DIGEST)]);
    by_ada(&mut c, &token, restore_as(&source, "vm2")).unwrap();
    end_job(&mut c, None);
    assert_eq!(spec(&c, "vm2").kernel, "old");
}

#[test]
fn excluded_disk_is_not_read_and_the_status_names_it() {
    let mut c = with_two_disks();
    for (excluded, expected) in [(true, &["logs"][..]), (false, &["data", "logs"])] {
        c.ok(exclude("data", excluded));
        c.ok(back_up("vm1"));
        let take = take_of(&only_job(&c).1).clone();
        let read: Vec<&str> = take.volumes.iter().map(|volume| volume.name.as_str()).collect();
        assert_eq!(read, expected);
        end_job(&mut c, None);
        assert_eq!(status(&c, "vm1").excluded, excluded.then_some("data").as_slice());
    }
    c.ok(exclude("data", true));
    without_options(&mut c, &["host1", "host2", "host3"]);
    assert_eq!(c.refused(back_up("vm1")), Code::BackupUnsupported);
}

#[test]
fn cluster_restore_keeps_the_saved_exclusion_whatever_the_host_reports() {
    let included = adoption::with_one();
    let mut excluded = included.clone();
    excluded.ok(exclude("db", true));
    for (saved, reported, expected) in [(&excluded, &included, true), (&included, &excluded, false)] {
        let mut c = adoption::restored(&saved.state, reported);
        adoption::recover(&mut c, &["host1", "host2", "host3"], reported);
        assert_eq!(c.state.volume("db").unwrap().backup_excluded, expected);
    }
}

#[test]
fn excluded_disk_stays_in_place_and_is_missing_from_a_new_vm() {
    let mut c = with_two_disks();
    assert!(c.events_of(exclude("data", true))[0].starts_with("volume.backup_changed"));
    let source = backed_up(&mut c, "vm1");
    c.ok(exclude("data", false));
    let refusal = c.fault(restore_backup(&source, |asked| {
        asked.volumes = vec!["data".into()]
    }));
    assert!(refusal.message.contains("was excluded"), "{refusal}");
    let before = c.clone();
    let notes = restored(&mut c, restore_as(&source, ""));
    assert_eq!(
        notes,
        ["excluded from the backup, and kept with their current data: data"]
    );
    assert_eq!(disks(&c, "vm1"), disks(&before, "vm1"));
    assert_eq!(contents(&c)[0], contents(&before)[0]);
    assert_ne!(contents(&c)[1], contents(&before)[1]);

    let notes = restored(&mut c, restore_as(&source, "vm2"));
    assert_eq!(notes, ["excluded from the backup, and left out: data"]);
    assert_eq!(disks(&c, "vm2"), [("vm2-logs", 3)]);
}

#[test]
fn excluded_disk_with_a_wrong_slot_gets_a_free_one() {
    let mut c = with_two_disks();
    c.ok(exclude("logs", true));
    let mut source = backed_up(&mut c, "vm1");
    for slot in [0, 1, 2, 99] {
        source.vm.as_mut().unwrap().excluded[0].slot = slot;
        restored(&mut c, restore_as(&source, ""));
        assert_eq!(disks(&c, "vm1"), [("data", 1), ("logs", 3)]);
    }
}

#[test]
fn backup_of_a_vm_whose_only_boot_disk_is_excluded_restores() {
    let mut c = with_vm();
    halt(&mut c, "vm1");
    c.ok(exclude("data", true));
    let mut source = backed_up(&mut c, "vm1");
    let saved = saved_spec(&mut source);
    (saved.kernel, saved.initrd, saved.cmdline) = Default::default();
    saved.set_boot(BootMode::Auto);
    restored(&mut c, restore_as(&source, ""));
    assert_eq!(disks(&c, "vm1"), [("data", 1)]);
}

#[test]
fn team_cannot_exclude_a_volume() {
    let (mut c, token, _) = team_with_backup();
    let volume = message!(Volume, name: "cache", size_bytes: MIB, backup_excluded: true);
    for request in [
        exclude("data", true),
        Kind::CreateVolume(message!(CreateVolume, volume: volume)),
    ] {
        assert_eq!(
            by_ada(&mut c, &token, request.clone()).unwrap_err().code,
            Code::Denied
        );
        assert!(c.ok(request).volume.unwrap().backup_excluded);
    }
}

#[test]
fn restore_of_one_volume_changes_no_other_volume_and_no_setting() {
    let mut c = with_two_disks();
    let source = backed_up(&mut c, "vm1");
    c.ok(update("vm1", |change| change.vcpus = 2));
    let before = c.clone();
    restored(
        &mut c,
        restore_backup(&source, |asked| asked.volumes = vec!["logs".into()]),
    );
    assert_eq!(spec(&c, "vm1"), spec(&before, "vm1"));
    assert_eq!(contents(&c)[0], contents(&before)[0]);
    assert_ne!(contents(&c)[1], contents(&before)[1]);
    assert_ne!(c.vm("vm1").generation, before.vm("vm1").generation);
}

#[test]
fn restore_of_one_volume_needs_that_disk_in_the_stopped_vm() {
    let mut c = with_two_disks();
    let source = backed_up(&mut c, "vm1");
    let only = |volume: &str, name: &str| {
        restore_backup(&source, |asked| {
            (asked.volumes, asked.new_name) = (vec![volume.into()], name.into())
        })
    };
    assert_eq!(c.refused(only("other", "")), Code::VolumeNotFound);
    assert_eq!(c.refused(only("logs", "vm2")), Code::InvalidArgument);
    c.ok(detach_disk("vm1", "logs"));
    assert!(c.fault(only("logs", "")).message.contains("ctl backup attach"));
    c.ok(start("vm1"));
    assert_eq!(c.refused(only("data", "")), Code::VmState);
}

#[test]
fn zeroed_ranges_appear_in_the_first_note_and_in_an_event() {
    let mut base = with_two_disks();
    let source = backed_up(&mut base, "vm1");
    base.ok(update("vm1", |change| change.vcpus = 2));
    let asked = message!(AttachVmBackupRequest, vm: "vm1", to: "vm1", allow_damage: true);
    for request in [
        restore_backup(&source, |asked| asked.allow_damage = true),
        restore_backup(&source, |asked| {
            (asked.allow_damage, asked.volumes) = (true, vec!["data".into()])
        }),
        Kind::AttachVmBackup(message!(AttachVmBackup, asked: asked, source: source.clone())),
    ] {
        let mut c = base.clone();
        let id = c.ok(request).operation;
        assert!(reading(&c).allow_damage);
        let Kind::ReportBackupJob(mut report) = job_ended(&only_job(&c), None) else {
            unreachable!()
        };
        let zeroed =
            [0_u64, 8_192].map(|offset| message!(ZeroedRange, slot: 1_u32, offset: offset, length: 512_u64));
        report.result = Some(message!(BackupJobResult, zeroed: zeroed, zeroed_bytes: 1_024_u64));
        let events = c.events_of(Kind::ReportBackupJob(report));
        let note = operation(&c, &id).notes.remove(0);
        assert_eq!(note.code, Code::RangeZeroed.as_str());
        assert!(note.message.contains("data has zeros") && note.message.ends_with("0+512, 8192+512"));
        assert!(events.contains(&format!("backup.restored_with_damage: {}", note.message)));
    }
}

#[test]
fn copy_of_a_read_only_volume_is_noted() {
    let mut c = with_vm();
    let mut source = backed_up(&mut c, "vm1");
    saved_spec(&mut source).disks[0].read_only = true;
    let notes = restored(&mut c, restore_as(&source, "vm2"));
    assert_eq!(
        notes,
        ["read-only volumes are restored as copies: data as vm2-data"]
    );
}

#[test]
fn quota_refusal_warns_against_deleting_the_volumes_of_the_deleted_vm() {
    let (mut c, token, source) = team_with_backup();
    halt(&mut c, "vm1");
    by_ada(&mut c, &token, delete("vm1")).unwrap();
    c.ok(quota([0, 0, 1]));
    let fault = by_ada(&mut c, &token, restore_as(&source, "")).unwrap_err();
    assert_eq!(fault.code, Code::QuotaExceeded);
    assert!(fault.message.ends_with("newest data: data"), "{fault}");
}

#[test]
fn stopped_cluster_names_a_cold_backup_until_it_is_complete() {
    let mut c = with_two_disks();
    c.ok(Kind::ShutdownCluster(message!(ShutdownClusterRequest)));
    c.ok(Kind::AdvanceShutdown(message!(AdvanceShutdown)));
    let id = c.ok(back_up("vm1")).operation;
    let shutdown = cluster_shutdown::progress(&c.state).unwrap();
    assert_eq!(
        (shutdown.phase(), shutdown.operations),
        (ShutdownPhase::Stopped, vec![id])
    );
    end_job(&mut c, None);
    assert!(
        cluster_shutdown::progress(&c.state)
            .unwrap()
            .operations
            .is_empty()
    );
}

#[test]
fn clock_step_keeps_the_time_until_backups_expire() {
    const DAY_MS: u64 = 86_400_000;
    let mut c = with_two_disks();
    c.ok(add_store(|request, store| {
        (request.replace, store.expire_deleted_days) = (true, Some(30))
    }));
    backed_up(&mut c, "vm1");
    c.ok(delete("vm1"));
    let expires_ms = status(&c, "vm1").expires_ms;
    c.now_ms += 10 * DAY_MS;
    c.ok(Kind::SetClock(
        message!(SetClock, offset_ms: i64::try_from(365 * DAY_MS).unwrap()),
    ));
    assert_eq!(status(&c, "vm1").expires_ms, expires_ms + 365 * DAY_MS);
}
