//! Restoring and attaching backups, including by teams and from repositories with forged metadata.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BackupSource, ExpireOperation, HostSpec, NetworkMapping, OperationState, ReadBackup, StepState, VmSpec,
    VmState, backup_job,
};
use drover_state::{broken_references, uuid_of};

use crate::access::quotas::quota;
use crate::backups::support::*;
use crate::common::*;
use crate::operations::steps::{by_ada, with_team};
use crate::recovery::adoption;
use crate::storage::volume_moves::removals;

pub fn spec<'a>(c: &'a Cluster, vm: &str) -> &'a VmSpec {
    c.vm(vm).spec.as_ref().unwrap()
}

pub fn reading(c: &Cluster) -> ReadBackup {
    match only_job(c).1.work {
        Some(backup_job::Work::Read(read)) => read,
        other => panic!("{other:?} reads no backup"),
    }
}

fn filled_content(c: &Cluster) -> u64 {
    reading(c).disks[0].volume.as_ref().unwrap().content_id
}

fn complete(c: &mut Cluster, request: Kind) {
    let id = c.ok(request).operation;
    end_job(c, None);
    assert_eq!(operation(c, &id).reason, None);
    assert_eq!(broken_references(&c.state), [""; 0]);
}

pub fn saved_spec(source: &mut BackupSource) -> &mut VmSpec {
    source.vm.as_mut().unwrap().spec.as_mut().unwrap()
}

#[test]
fn retried_in_place_restore_uses_data_of_last_attempt() {
    let mut c = with_vm();
    let source = backed_up(&mut c, "vm1");
    assert_eq!(c.refused(restore_as(&source, "")), Code::VmState);
    halt(&mut c, "vm1");
    let (before, old) = (c.vm("vm1").clone(), c.state.volume("data").unwrap().clone());
    c.ok(restore_as(&source, ""));
    assert_eq!(c.refused(start("vm1")), Code::RestoreActive);
    let abandoned = filled_content(&c);
    end_job(&mut c, Some(Code::BackupInterrupted));
    assert_eq!((c.vm("vm1"), c.state.volume("data")), (&before, Some(&old)));

    plan_after(&mut c, 1_000);
    let content = filled_content(&c);
    end_job(&mut c, None);
    assert_eq!(c.state.volume("data").unwrap().content_id, content);
    assert_eq!(removals(&c), [("fast".to_owned(), abandoned)]);
    assert!(c.state.is_in_trash("data", old.content_id));
    let vm = c.vm("vm1");
    assert_eq!((vm.state(), uuid_of(vm)), (VmState::Stopped, uuid_of(&before)));
    assert_ne!(vm.generation, before.generation);
    assert_eq!(spec(&c, "vm1").nics[0].mac, before.spec.unwrap().nics[0].mac);
}

#[test]
fn in_place_restore_does_not_overwrite_a_newer_volume_of_the_same_name() {
    let mut c = with_vm();
    let source = backed_up(&mut c, "vm1");
    halt(&mut c, "vm1");
    let old = c.state.volume("data").unwrap().content_id;
    c.ok(detach_disk("vm1", "data"));
    c.ok(delete_volume("data"));
    c.ok(create_volume("data", "fast", 100 * MIB));
    c.ok(attach_disk("vm1", "data"));
    let newer = c.state.volume("data").unwrap().content_id;
    assert_ne!(newer, old);
    complete(&mut c, restore_as(&source, ""));
    assert_eq!(c.state.volume("data").unwrap().content_id, newer);
    assert_ne!(spec(&c, "vm1").disks[0].volume, "data");
}

#[test]
fn in_place_restore_uses_another_pool_if_the_original_is_gone() {
    let mut c = with_vm();
    let source = backed_up(&mut c, "vm1");
    halt(&mut c, "vm1");
    for host in ["host1", "host2", "host3"] {
        c.ok(Kind::RegisterHost(HostSpec {
            pools: vec!["default".into()],
            ..backup_host(host)
        }));
    }
    complete(&mut c, restore_as(&source, ""));
    assert_eq!(c.state.volume("data").unwrap().pool, "default");
    c.ok(start("vm1"));
    c.run("vm1", "host2");
}

#[test]
fn restore_as_new_vm_assigns_new_uuid_and_addresses() {
    let mut c = with_vm();
    let source = backed_up(&mut c, "vm1");
    complete(&mut c, restore_as(&source, "vm2"));
    let (old, new) = (spec(&c, "vm1"), spec(&c, "vm2"));
    assert!(new.uuid != old.uuid && new.nics[0].mac != old.nics[0].mac && new.nics[0].ip != old.nics[0].ip);
    assert_eq!(
        (&*new.disks[0].volume, &*new.disks[0].serial),
        ("vm2-data", "data")
    );
    assert_eq!(c.vm("vm2").instance_name, "");
    let twin = restore_backup(&source, |asked| {
        (asked.new_name, asked.keep_identity) = ("vm3".into(), true)
    });
    assert_eq!(c.refused(twin), Code::VmExists);
}

#[test]
fn restore_into_a_new_cluster_keeps_vm_identity_network_and_kernel() {
    let mut old = with_vm();
    let source = backed_up(&mut old, "vm1");
    let mut c = empty_cluster("new");
    c.ok(restore_as(&source, ""));
    assert_eq!(reading(&c).disks[1].image, "probe");
    assert!(c.state.vm("vm1").is_none() && c.state.network("net").is_none());
    end_job(&mut c, None);

    let (then, now) = (spec(&old, "vm1"), spec(&c, "vm1"));
    assert_eq!((&now.uuid, &now.nics[0].mac), (&then.uuid, &then.nics[0].mac));
    assert_eq!(
        (&*now.nics[0].ip, now.disks[0].slot, now.nics[0].slot),
        ("10.1.0.77", 1, 2)
    );
    assert_eq!(c.vm("vm1").instance_ms, old.vm("vm1").created_ms);
    assert_eq!(c.state.network("net").unwrap().vni, 5);
    assert!(c.state.volume("data").unwrap().initialized && status(&c, "vm1").last_good.is_some());
}

/// Begins to restore vm2, whose kernel no host has. Returns the operation's ID.
fn restore_with_lost_kernel(c: &mut Cluster) -> String {
    let mut source = backed_up(c, "vm1");
    saved_spec(&mut source).kernel = "lost".into();
    c.ok(restore_as(&source, "vm2")).operation
}

fn warns_of(events: &[String], hosts: &str) -> bool {
    let words = format!("has not brought image lost to {hosts}");
    events
        .iter()
        .any(|event| event.starts_with("backup.image_missing") && event.contains(&words))
}

#[test]
fn restore_copies_missing_kernel_to_all_eligible_hosts() {
    let mut c = with_vm();
    let mut apart = backup_host("host4");
    apart.pools.retain(|pool| pool != "fast");
    c.ok(Kind::RegisterHost(apart));
    let id = restore_with_lost_kernel(&mut c);
    let content = filled_content(&c);
    assert!(warns_of(
        &c.events_of(job_ended(&only_job(&c), None)),
        "host4, so"
    ));
    for host in ["host2", "host3"] {
        let (job, disks) = (only_job(&c), reading(&c).disks);
        assert_eq!((&*job.0, disks.len(), &*disks[0].image), (host, 1, "lost"));
        assert!(!warns_of(&c.events_of(job_ended(&job, None)), ""));
    }
    assert_eq!(operation(&c, &id).state(), OperationState::Succeeded);
    assert_eq!(c.state.volume("vm2-data").unwrap().content_id, content);
    assert_eq!(operation(&c, &id).notes[0].code, Code::ImageNotFound.as_str());
}

#[test]
fn restore_succeeds_with_warning_if_kernel_copy_fails() {
    let mut filled = with_vm();
    let id = restore_with_lost_kernel(&mut filled);
    end_job(&mut filled, None);
    filled.ok(host_down("host3"));
    for ending in [
        job_ended(&only_job(&filled), Some(Code::StoreRefused)),
        host_down("host2"),
    ] {
        let mut c = filled.clone();
        let events = c.events_of(ending);
        assert!(
            warns_of(&events, "host2") && warns_of(&events, "host3"),
            "{events:?}"
        );
        assert_eq!(operation(&c, &id).state(), OperationState::Succeeded);
        assert!(removals(&c).is_empty());
    }
}

#[test]
fn cancelling_a_restore_during_kernel_distribution_removes_its_data() {
    let mut c = with_vm();
    let id = restore_with_lost_kernel(&mut c);
    let content = filled_content(&c);
    end_job(&mut c, None);
    c.ok(crate::operations::steps::cancel(&id));
    assert!(backup_jobs(&c.state).is_empty() && c.state.vm("vm2").is_none());
    assert_eq!(removals(&c), [("fast".to_owned(), content)]);
}

#[test]
fn network_mapping_keeps_the_mac_and_assigns_a_new_ip() {
    let mut old = with_vm();
    let source = backed_up(&mut old, "vm1");
    let mut c = empty_cluster("new");
    c.ok(create_network("test", 5, "10.2.0.0/24"));
    let fault = c.fault(restore_as(&source, ""));
    assert!(fault.message.contains("--network net=NAME"), "{fault}");
    let mapping = NetworkMapping {
        from: "net".into(),
        to: "test".into(),
    };
    complete(
        &mut c,
        restore_backup(&source, |asked| asked.networks.push(mapping)),
    );
    let nic = &spec(&c, "vm1").nics[0];
    assert_eq!((&nic.mac, &*nic.ip), (&spec(&old, "vm1").nics[0].mac, "10.2.0.2"));
}

#[test]
fn deleted_vm_restored_under_a_new_name_keeps_snapshots_and_old_volume() {
    let mut c = with_vm();
    let source = backed_up(&mut c, "vm1");
    let uuid = spec(&c, "vm1").uuid.clone();
    c.ok(take("vm1", "a"));
    c.ok(news("host1", "s1", 1, drover_proto::v1::SnapshotUpdate::Done));
    halt(&mut c, "vm1");
    c.ok(delete("vm1"));
    assert_eq!(c.state.backed_up_uuids("vm1"), [uuid.as_str()]);
    c.ok(create("vm1"));
    assert_eq!(c.refused(restore_as(&source, "")), Code::VmExists);

    let back = restore_backup(&source, |asked| {
        (asked.new_name, asked.keep_identity) = ("back".into(), true)
    });
    complete(&mut c, back);
    let disk = &spec(&c, "back").disks[0];
    assert_eq!((&*disk.volume, &*disk.serial), ("data-2", "data"));
    assert_eq!(
        (&spec(&c, "back").uuid, &*c.vm("back").instance_name),
        (&uuid, "vm1")
    );
    assert_eq!(c.state.snapshot("s1").unwrap().vm, "back");
    assert!(!status(&c, "back").vm_deleted);
}

#[test]
fn at_level_3_a_restore_rolls_back_if_vm_name_is_taken_concurrently() {
    let mut c = with_vm_at(3);
    let source = backed_up(&mut c, "vm1");
    let id = c.ok(restore_as(&source, "vm2")).operation;
    let content = filled_content(&c);
    c.ok(create("vm2"));
    end_job(&mut c, None);
    assert_eq!(failure_of(&c, &id), Some(Code::VmExists));
    assert!(c.state.volume("vm2-data").is_none() && spec(&c, "vm2").disks.is_empty());
    assert_eq!(removals(&c), [("fast".to_owned(), content)]);
}

#[test]
fn attached_backup_does_not_share_a_folder_with_a_same_named_volume() {
    let mut c = with_vm();
    let source = backed_up(&mut c, "vm1");
    let id = c.ok(attach_backup(&source, "vm1")).operation;
    c.ok(create_volume("vm1-data", "", MIB));
    end_job(&mut c, None);
    assert_eq!(operation(&c, &id).state(), OperationState::Running);
    c.ok(plugged(&c.state, None));
    assert_eq!(operation(&c, &id).state(), OperationState::Succeeded);
    let copy = c.state.volume(&spec(&c, "vm1").disks[1].volume).unwrap();
    assert_eq!(
        (&*copy.name, copy.stored_as(), &*copy.pool),
        ("vm1-data-2", "vm1-data", "fast")
    );
    assert_ne!(c.state.volume("vm1-data").unwrap().stored_as(), "vm1-data");
}

#[test]
fn backup_attach_operation_waits_for_hot_plug_or_vm_stop() {
    let mut filled = with_vm();
    let source = backed_up(&mut filled, "vm1");
    let id = filled.ok(attach_backup(&source, "vm1")).operation;
    end_job(&mut filled, None);
    let waiting = operation(&filled, &id);
    assert_eq!(
        (waiting.state(), waiting.can_cancel),
        (OperationState::Running, false)
    );

    let mut c = filled.clone();
    c.ok(plugged(&c.state, Some(Code::DiskUnusable)));
    assert_eq!(failure_of(&c, &id), Some(Code::DiskUnusable));
    assert_eq!(operation(&c, &id).steps[0].state(), StepState::Done);
    assert!(spec(&c, "vm1").disks.len() == 2 && removals(&c).is_empty());

    let mut c = filled.clone();
    let (_, revision) = c.state.operations_with_limited_waits().remove(0);
    c.ok(Kind::ExpireOperation(ExpireOperation {
        id: id.clone(),
        abandoned: false,
        revision,
    }));
    assert_eq!(failure_of(&c, &id), Some(Code::DeviceBusy));

    halt(&mut filled, "vm1");
    assert_eq!(operation(&filled, &id).state(), OperationState::Succeeded);
}

#[test]
fn spec_from_a_repository_is_validated_like_a_new_vm() {
    let mut c = with_vm();
    let good = backed_up(&mut c, "vm1");
    let lies: [fn(&mut BackupSource); 9] = [
        |source| saved_spec(source).vcpus = 100_000,
        |source| saved_spec(source).kernel = "../shadow".into(),
        |source| saved_spec(source).disks[0].volume = "../data".into(),
        |source| saved_spec(source).disks[0].slot = 2,
        |source| saved_spec(source).labels = vec!["no label".into()],
        |source| source.vm.as_mut().unwrap().volumes.clear(),
        |source| source.vm.as_mut().unwrap().instance_name = "a\nruncmd: x".into(),
        |source| source.backup.as_mut().unwrap().disks[0].size_bytes = u64::MAX,
        |source| source.backup.as_mut().unwrap().id = "--delete".into(),
    ];
    for (at, lie) in lies.into_iter().enumerate() {
        let mut source = good.clone();
        lie(&mut source);
        assert_eq!(c.refused(restore_as(&source, "vm2")), Code::BackupDamaged, "{at}");
    }
}

/// A cluster in which vm1 belongs to a team and has a backup.
pub fn team_with_backup() -> (Cluster, String, BackupSource) {
    let (mut c, token) = with_team();
    c.ok(add_store(|_, _| ()));
    let source = backed_up(&mut c, "vm1");
    (c, token, source)
}

fn give_away(vm: &str) -> Kind {
    update(vm, |change| change.set_labels = vec!["team=db".into()])
}

#[test]
fn backup_restore_cannot_bypass_team_permissions() {
    let (mut c, token, mut source) = team_with_backup();
    c.ok(create_network("net", 5, ""));
    saved_spec(&mut source).labels = vec!["team=db".into()];
    let mut with_nic = source.clone();
    saved_spec(&mut with_nic).nics.push(drover_proto::v1::VmNic {
        network: "net".into(),
        slot: 2,
        ..Default::default()
    });
    let mut with_image = source.clone();
    saved_spec(&mut with_image).initrd = "debian".into();
    for (request, code) in [
        (restore_as(&with_nic, "vm2"), Code::NetworkNotFound),
        (restore_as(&with_image, "vm2"), Code::Denied),
        (
            restore_backup(&source, |asked| asked.pool = "fast".into()),
            Code::Denied,
        ),
    ] {
        assert_eq!(by_ada(&mut c, &token, request).unwrap_err().code, code);
    }
    by_ada(&mut c, &token, restore_as(&source, "vm2")).unwrap();
    assert_eq!(reading(&c).disks.len(), 1);
    end_job(&mut c, None);
    assert_eq!(spec(&c, "vm2").labels, ["team=web"]);
}

#[test]
fn team_cannot_restore_a_new_vm_into_a_placement_group_with_hidden_vms() {
    let (mut c, token, mut source) = team_with_backup();
    let rules = vec![drover_proto::v1::PlacementRule {
        kind: drover_proto::v1::PlacementRuleKind::AntiAffinity.into(),
        name: "spread".into(),
        preferred: true,
    }];
    c.ok(create("hidden"));
    for vm in ["hidden", "vm1"] {
        c.ok(update(vm, |change| change.rules.clone_from(&rules)));
    }
    let refused = by_ada(&mut c, &token, restore_as(&source, "vm2"));
    assert_eq!(refused.unwrap_err().code, Code::Denied);

    // A placement group that the original VM has left does not prevent the restore.
    saved_spec(&mut source).rules = rules;
    c.ok(update("vm1", |change| change.clear_rules = true));
    by_ada(&mut c, &token, restore_as(&source, "vm2")).unwrap();
}

#[test]
fn team_restores_a_deleted_vm_without_a_network_it_cannot_access() {
    let (mut c, token, mut source) = team_with_backup();
    c.ok(create_network("net", 5, ""));
    saved_spec(&mut source).nics.push(drover_proto::v1::VmNic {
        network: "net".into(),
        slot: 2,
        ..Default::default()
    });
    halt(&mut c, "vm1");
    c.ok(delete("vm1"));
    let fault = by_ada(&mut c, &token, restore_as(&source, "")).unwrap_err();
    assert!(fault.message.contains("`--network OLD=`"), "{fault}");
    let without_nics = restore_backup(&source, |asked| {
        asked.networks.push(NetworkMapping {
            from: "net".into(),
            to: String::new(),
        });
    });
    by_ada(&mut c, &token, without_nics).unwrap();
    end_job(&mut c, None);
    let restored = spec(&c, "vm1");
    assert_eq!((restored.disks.len(), restored.nics.len()), (1, 0));
}

#[test]
fn team_loses_backup_access_when_it_loses_access_to_the_vm() {
    let (mut c, token, source) = team_with_backup();
    let id = by_ada(&mut c, &token, restore_as(&source, "vm2"))
        .unwrap()
        .operation;
    c.ok(give_away("vm1"));
    end_job(&mut c, None);
    assert_eq!(failure_of(&c, &id), Some(Code::VmNotFound));

    halt(&mut c, "vm1");
    c.ok(delete("vm1"));
    c.ok(create("vm1"));
    c.ok(update("vm1", |change| {
        change.set_labels = vec!["team=web".into()]
    }));
    for request in [restore_as(&source, "vm2"), attach_backup(&source, "vm1")] {
        assert_eq!(
            by_ada(&mut c, &token, request).unwrap_err().code,
            Code::VmNotFound
        );
    }
}

#[test]
fn restore_checks_the_quota_at_request_and_at_commit() {
    let (mut c, token, source) = team_with_backup();
    c.ok(quota([0, 0, 2]));
    let id = by_ada(&mut c, &token, attach_backup(&source, "vm1"))
        .unwrap()
        .operation;
    c.ok(quota([0, 0, 1]));
    end_job(&mut c, None);
    assert_eq!(failure_of(&c, &id), Some(Code::QuotaExceeded));
    assert_eq!(spec(&c, "vm1").disks.len(), 1);
    let refused = by_ada(&mut c, &token, restore_as(&source, "vm2"));
    assert_eq!(refused.unwrap_err().code, Code::QuotaExceeded);
}

#[test]
fn cluster_backup_taken_during_a_vm_restore_adopts_the_restored_data() {
    for (new_name, volume) in [("", "db"), ("vm2", "vm2-db")] {
        let mut lost = adoption::cluster();
        lost.ok(Kind::RegisterHost(backup_host("host1")));
        lost.ok(add_store(|_, _| ()));
        lost.ok(create_with_disks("vm1", &["db"]));
        lost.run("vm1", "host1");
        let source = backed_up(&mut lost, "vm1");
        halt(&mut lost, "vm1");
        lost.ok(restore_as(&source, new_name));
        let saved = lost.state.clone();
        end_job(&mut lost, None);
        let filled = adoption::folder(&lost.state, volume);
        let content = filled.files[0].content_id;

        let mut c = adoption::restored(&saved, &lost);
        if new_name.is_empty() {
            // While the old file exists, the restore may not have been committed.
            let mut both = adoption::folder(&saved, volume);
            both.files.extend(filled.files.clone());
            adoption::report_pool(&mut c, "host2", vec![both]);
            assert_ne!(c.state.volume(volume).unwrap().content_id, content);
        }
        adoption::report_pool(&mut c, "host1", vec![filled]);
        adoption::recover(&mut c, &["host1", "host2", "host3"], &lost);
        let found = c.state.volume(volume).unwrap();
        assert_eq!((found.content_id, found.initialized), (content, true));
        assert_eq!(spec(&c, "vm1").disks[0].volume, "db");
    }
}

#[test]
fn restore_fails_with_the_name_of_an_abandoned_volume() {
    let mut c = empty_cluster("prod");
    c.ok(Kind::RegisterHost(HostSpec {
        local_pool: "local-host1".into(),
        pools: vec!["local-host1".into()],
        ..backup_host("host1")
    }));
    c.ok(create_volume("data", "local-host1", MIB));
    c.ok(create_with_disks("vm1", &["data"]));
    c.run("vm1", "host1");
    let source = backed_up(&mut c, "vm1");
    halt(&mut c, "vm1");
    let id = c.ok(restore_as(&source, "")).operation;
    c.ok(crate::world::remove_host1(true));
    let restore = operation(&c, &id);
    let message = &restore.reason.as_ref().unwrap().message;
    assert!(message.contains("volume data was abandoned"), "{message}");
}
