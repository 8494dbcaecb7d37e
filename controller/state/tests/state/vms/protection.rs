//! Tests that protected VMs and volumes cannot be deleted or overwritten.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{BackupSource, HostSpec, OperationState};

use crate::backups::support::{MIB, add_store, backed_up, backup_host, restore_as};
use crate::common::*;
use crate::operations::conflict_samples::message;
use crate::operations::steps::{by_ada, clone_vm, cluster, record, settle, with_team};
use crate::storage::trash::undelete;

fn protect_vm(name: &str, protected: bool) -> Kind {
    update(name, |vm| vm.protected = Some(protected))
}

fn protect_volume(name: &str, protected: bool) -> Kind {
    Kind::SetVolumeProtection(message!(SetVolumeProtectionRequest, name: name, protected: protected))
}

/// vm1 is stopped, and has the snapshot `a` and a backup.
fn with_copies() -> (Cluster, BackupSource) {
    let mut c = cluster();
    c.ok(add_store(|_, _| ()));
    let source = backed_up(&mut c, "vm1");
    for kind in [take("vm1", "a"), stop("vm1")] {
        c.ok(kind);
        settle(&mut c);
    }
    (c, source)
}

/// Asserts that `command` is refused exactly while the object is protected, and that the refusal names the remedy.
fn assert_guarded(c: &Cluster, protect: impl Fn(bool) -> Kind, command: &Kind) {
    let mut c = c.clone();
    c.ok(protect(true));
    let refusal = c.fault(command.clone());
    assert_eq!(refusal.code, Code::Protected, "{command:?}");
    assert!(refusal.message.contains("--no-protect"), "{refusal}");
    c.ok(protect(false));
    c.ok(command.clone());
}

#[test]
fn protected_vms_and_volumes_are_not_deleted() {
    let c = cluster();
    assert_guarded(&c, |on| protect_vm("vm1", on), &delete("vm1"));
    for remove_content in [false, true] {
        let deletion =
            Kind::DeleteVolume(message!(DeleteVolume, name: "spare", remove_content: remove_content));
        assert_guarded(&c, |on| protect_volume("spare", on), &deletion);
    }
}

#[test]
fn protected_data_is_not_overwritten() {
    let (c, source) = with_copies();
    let file = message!(PoolFile, size_bytes: MIB, content_id: 777_u64);
    let found = message!(PoolVolume, pool: "default", name: "found", files: [file]);
    let asked = message!(AdoptVolumeRequest, pool: "default", data: "found", replace: true);
    for command in [
        restore("vm1", "a", ""),
        restore_disks("vm1", "a", ""),
        restore_as(&source, ""),
        Kind::AdoptVolume(message!(AdoptVolume, asked: asked, name: "data", found: found)),
    ] {
        assert_guarded(&c, |on| protect_vm("vm1", on), &command);
        assert_guarded(&c, |on| protect_volume("data", on), &command);
    }
}

#[test]
fn protected_data_is_not_replaced_from_the_trash() {
    let (mut c, _) = with_copies();
    c.ok(restore_disks("vm1", "a", ""));
    settle(&mut c);
    assert_guarded(&c, |on| protect_vm("vm1", on), &undelete("data", ""));
    assert_guarded(&c, |on| protect_volume("data", on), &undelete("data", ""));
}

#[test]
fn protected_data_is_not_abandoned_with_its_host() {
    let mut c = cluster();
    c.ok(Kind::RegisterHost(HostSpec {
        pools: vec!["default".into(), "own".into()],
        ..backup_host("host3")
    }));
    for kind in [
        create_volume("far", "own", MIB),
        create_with_disks("vm2", &["far"]),
        stop("vm2"),
        host_down("host3"),
    ] {
        c.ok(kind);
    }
    let removal = Kind::RemoveHost(message!(RemoveHostRequest, name: "host3", abandon_data: true));
    assert_guarded(&c, |on| protect_vm("vm2", on), &removal);
    assert_guarded(&c, |on| protect_volume("far", on), &removal);
}

#[test]
fn protected_uefi_variables_are_not_deleted_with_their_vm() {
    let mut c = cluster();
    c.ok(Kind::RegisterHost(host_with_firmware("host4")));
    let spec = message!(VmSpec, name: "efi", vcpus: 1_u32, memory_mib: 256_u64, boot: drover_proto::v1::BootMode::Uefi);
    let created = c.ok(Kind::CreateVm(message!(CreateVm, spec: spec))).vm.unwrap();
    let spec = created.spec.unwrap();
    let variables = spec.variables_volume().unwrap();
    assert_guarded(&c, |on| protect_volume(variables, on), &delete("efi"));
}

#[test]
fn a_restore_may_detach_a_protected_volume_that_it_does_not_overwrite() {
    let (mut c, _) = with_copies();
    for kind in [
        attach_disk("vm1", "spare"),
        protect_volume("spare", true),
        restore("vm1", "a", ""),
    ] {
        c.ok(kind);
    }
    settle(&mut c);
    assert!(c.state.volume("spare").unwrap().protected);
}

#[test]
fn nothing_becomes_protected_while_a_restore_is_about_to_overwrite_it() {
    let (base, source) = with_copies();
    for command in [
        restore("vm1", "a", ""),
        restore_disks("vm1", "a", ""),
        restore_as(&source, ""),
    ] {
        let mut c = base.clone();
        c.ok(command);
        for protection in [protect_vm("vm1", true), protect_volume("data", true)] {
            assert_eq!(c.refused(protection), Code::RestoreActive);
        }
    }
}

#[test]
fn copies_of_a_protected_vm_are_not_protected() {
    let (mut base, source) = with_copies();
    base.ok(protect_vm("vm1", true));
    base.ok(protect_volume("data", true));
    for command in [
        clone_vm("vm1", "vm2"),
        restore("vm1", "a", "vm2"),
        restore_as(&source, "vm2"),
    ] {
        let mut c = base.clone();
        let id = c.ok(command).operation;
        settle(&mut c);
        assert_eq!(record(&c, &id).state(), OperationState::Succeeded);
        assert!(!c.vm("vm2").spec.as_ref().unwrap().protected);
        assert!(!c.state.volume("vm2-data").unwrap().protected);
    }
}

#[test]
fn a_team_changes_the_protection_of_only_its_own_volumes() {
    let (mut c, token) = with_team();
    by_ada(&mut c, &token, protect_vm("vm1", true)).unwrap();
    by_ada(&mut c, &token, protect_volume("data", true)).unwrap();
    c.ok(protect_volume("spare", true));
    by_ada(&mut c, &token, protect_volume("spare", false)).unwrap_err();
    assert!(c.state.volume("spare").unwrap().protected);
}
