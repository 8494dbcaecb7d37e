//! Tests which settings restores and clones take from the copy or keep, and the notes of their operations.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{BackupSource, PlacementRuleKind, VmPriority, VmSpec};
use drover_state::levels::COPY_RULES;

use crate::backups::support::{add_store, backed_up, halt, operation, restore_as, restore_backup};
use crate::common::*;
use crate::operations::conflict_samples::{able_host, cluster_at, message};
use crate::operations::steps::{cancel, settle};
use crate::storage::disk_snapshots::take_disks;

const OLD_KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIold";
const NEW_KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAInew";
const FORWARDS: &str =
    "port forwards are left out, see `ctl network forward add`: tcp/8443 of nat to port 443";
const SAVED_KEYS: &str =
    "the VM has the saved SSH keys; remove any that were withdrawn since, in the guest too";
const PIN: &str = "left out, wholly or in part: pinned host";

/// The stopped vm1 is pinned to host2, and has a backup and the snapshots `memory` and `disks`.
fn copied(level: u32) -> (Cluster, BackupSource) {
    let mut c = cluster_at(level, |spec| {
        spec.set_priority(VmPriority::Low);
        spec.cloud_init = Some(message!(CloudInit, ssh_keys: [OLD_KEY.to_owned()]));
    });
    let pin = update("vm1", |asked| asked.host = Some("host2".into()));
    for kind in [
        pin,
        add_store(|_, _| ()),
        take("vm1", "memory"),
        take_disks("vm1", "disks"),
    ] {
        c.ok(kind);
        settle(&mut c);
    }
    let source = backed_up(&mut c, "vm1");
    halt(&mut c, "vm1");
    (c, source)
}

fn change_settings(c: &mut Cluster) {
    c.ok(update("vm1", |asked| {
        asked.vcpus = 2;
        asked.set_priority(VmPriority::High);
        asked.cloud_init =
            Some(message!(CloudInitChange, set: message!(CloudInit, ssh_keys: [NEW_KEY.to_owned()])));
    }));
    c.ok(attach_disk("vm1", "spare"));
}

fn in_place(source: &BackupSource) -> [Kind; 3] {
    [
        restore("vm1", "memory", ""),
        restore("vm1", "disks", ""),
        restore_as(source, ""),
    ]
}

fn as_vm2(source: &BackupSource) -> [Kind; 3] {
    [
        clone_anew("vm1", "memory", "vm2"),
        restore("vm1", "disks", "vm2"),
        restore_as(source, "vm2"),
    ]
}

/// The restored VM's specification, and the notes of the operation.
fn restored(c: &Cluster, kind: Kind) -> (VmSpec, Vec<String>) {
    let mut c = c.clone();
    let id = c.ok(kind).operation;
    settle(&mut c);
    let ended = operation(&c, &id);
    assert_eq!(ended.reason, None);
    let spec = c.state.vms().last().unwrap().spec.clone().unwrap();
    (spec, ended.notes.into_iter().map(|note| note.message).collect())
}

#[test]
fn every_copy_has_the_saved_hardware_and_from_level_4_the_current_settings() {
    for (level, priority, key) in [
        (3, VmPriority::Low, OLD_KEY),
        (COPY_RULES, VmPriority::High, NEW_KEY),
    ] {
        let (mut c, source) = copied(level);
        change_settings(&mut c);
        for kind in [in_place(&source), as_vm2(&source)].concat() {
            let (spec, notes) = restored(&c, kind);
            assert_eq!((spec.vcpus, spec.disks.len(), spec.priority()), (1, 1, priority));
            assert_eq!(spec.cloud_init.unwrap().ssh_keys, [key]);
            assert_eq!(notes.is_empty(), level < COPY_RULES);
        }
    }
}

#[test]
fn in_place_restore_reports_changed_and_kept_settings() {
    let (unchanged, source) = copied(COPY_RULES);
    let mut c = unchanged.clone();
    change_settings(&mut c);
    for kind in in_place(&source) {
        assert_eq!(restored(&unchanged, kind.clone()).1, [""; 0]);
        assert_eq!(
            restored(&c, kind).1,
            [
                "changed since the copy was taken, and kept: priority, SSH keys",
                "the restored disks may still contain a withdrawn SSH key; remove it in the guest",
                "cloud-init runs again at the next boot, to install the current SSH keys",
                "the restore changes: vCPUs from 2 to 1",
                "the VM no longer has: volume spare",
            ]
        );
    }
}

#[test]
fn in_place_restore_reports_a_volume_that_shrinks_from_level_4() {
    for level in [3, COPY_RULES] {
        let (mut c, source) = copied(level);
        c.ok(Kind::ResizeVolume(drover_proto::v1::ResizeVolume {
            name: "data".into(),
            size_bytes: 3 << 20,
        }));
        let note = "volumes shrink to their saved size: data from 3 to 1 MiB";
        let expected = Vec::from_iter((level == COPY_RULES).then_some(note));
        for kind in in_place(&source) {
            assert_eq!(restored(&c, kind).1, expected);
        }
        if level == COPY_RULES {
            let partial = restore_backup(&source, |asked| asked.volumes = vec!["data".into()]);
            assert_eq!(restored(&c, partial).1, expected);
        }
        for kind in as_vm2(&source) {
            assert!(!restored(&c, kind).1.concat().contains("shrink"));
        }
    }
}

#[test]
fn a_cancelled_restore_changes_nothing_and_has_no_notes() {
    let (mut c, source) = copied(COPY_RULES);
    change_settings(&mut c);
    let before = c.vm("vm1").spec.clone();
    for kind in in_place(&source) {
        let id = c.ok(kind).operation;
        assert_eq!(c.state.operation_of_vm(c.vm("vm1")), id);
        c.ok(cancel(&id));
        settle(&mut c);
        assert_eq!(
            (&c.vm("vm1").spec, operation(&c, &id).notes),
            (&before, Vec::new())
        );
    }
}

#[test]
fn copy_to_a_new_vm_reports_omitted_pin_and_port_forwards() {
    let (c, source) = copied(COPY_RULES);
    for kind in as_vm2(&source)
        .into_iter()
        .chain([crate::operations::steps::clone_vm("vm1", "vm2")])
    {
        let (spec, notes) = restored(&c, kind);
        assert_eq!(spec.host, "");
        assert_eq!(notes, [PIN, FORWARDS]);
    }
}

#[test]
fn restore_of_a_deleted_vm_keeps_the_pin_only_if_the_host_is_suitable() {
    let (mut c, source) = copied(COPY_RULES);
    c.ok(delete("vm1"));
    c.ok(delete_volume("data"));
    settle(&mut c);
    let (spec, notes) = restored(&c, restore_as(&source, ""));
    assert_eq!(spec.host, "host2");
    assert_eq!(notes, [SAVED_KEYS, FORWARDS]);

    let mut with_rule = source.clone();
    let saved = with_rule.vm.as_mut().unwrap().spec.as_mut().unwrap();
    saved.rules = vec![message!(PlacementRule, kind: PlacementRuleKind::HostLabel, name: "rack=z")];
    assert_eq!(restored(&c, restore_as(&with_rule, "")).0.host, "");

    let (mut without_network, mut host) = (c.clone(), able_host("host2"));
    host.vxlan.clear();
    without_network.ok(Kind::RegisterHost(host));
    assert_eq!(restored(&without_network, restore_as(&source, "")).0.host, "");

    c.ok(host_down("host2"));
    let (spec, notes) = restored(&c, restore_as(&source, ""));
    assert_eq!(spec.host, "");
    assert_eq!(notes, [PIN, SAVED_KEYS, FORWARDS]);
}

#[test]
fn deleted_vm_returns_with_its_last_labels() {
    let (mut c, source) = copied(COPY_RULES);
    c.ok(Kind::ChangeVm(
        message!(ChangeVmRequest, vm: "vm1", set_labels: ["env=prod".to_owned()]),
    ));
    c.ok(delete("vm1"));
    settle(&mut c);
    let (spec, notes) = restored(&c, restore_as(&source, ""));
    assert!(spec.labels.contains(&"env=prod".to_owned()));
    assert_eq!(
        notes[..2],
        ["changed since the copy was taken, and kept: labels", SAVED_KEYS]
    );
}

#[test]
fn access_and_availability_can_be_changed_while_a_backup_is_restored() {
    let (mut c, source) = copied(COPY_RULES);
    c.ok(restore_as(&source, ""));
    assert_eq!(c.state.restoring_backup(c.vm("vm1")), source.backup.unwrap().id);
    c.ok(update("vm1", |asked| {
        asked.set_labels = vec!["team=db".into()];
        asked.set_priority(VmPriority::High);
    }));
    settle(&mut c);
    assert_eq!(c.state.restoring_backup(c.vm("vm1")), "");
    assert_eq!(c.vm("vm1").spec.as_ref().unwrap().labels, ["team=db"]);
}
