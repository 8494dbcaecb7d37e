//! Tests what a team gets when a VM is handed to it, and what the former team keeps.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BackupSource, CommandResponse, CreateUserRequest, ExportVolumeRequest, Reason, RenameVolumeRequest, Role,
    RoleBinding, SideEffectKind, SnapshotUpdate, User, VmState,
};
use drover_proto::{Code, rpc};
use drover_state::access::{Permissions, Principal, Scoped};

use crate::backups::restores::spec;
use crate::backups::support::*;
use crate::common::*;
use crate::operations::steps::{by_ada, settle, with_team};

pub fn operator(label: &str) -> Vec<RoleBinding> {
    vec![RoleBinding {
        role: Role::Operator.into(),
        vms: label.into(),
    }]
}

pub fn create_operator(name: &str, label: &str) -> Kind {
    let user = User {
        name: name.into(),
        roles: operator(label),
        ..User::default()
    };
    Kind::CreateUser(CreateUserRequest {
        user: Some(user),
        ..CreateUserRequest::default()
    })
}

pub fn subjects(response: &CommandResponse, kind: SideEffectKind) -> Vec<String> {
    let effects = response
        .side_effects
        .iter()
        .filter(|effect| effect.kind() == kind);
    effects.flat_map(|effect| effect.subjects.clone()).collect()
}

fn label(vm: &str, label: &str) -> Kind {
    update(vm, |change| change.set_labels = vec![label.into()])
}

/// The stopped VM `app` of team=blue has the volume `spare`. Its backup and its snapshot `old`, which has memory, also
/// contain `payroll`. That volume is detached now, and belongs to team=blue. The token is that of ada, of team=web.
fn before_handover() -> (Cluster, String, BackupSource) {
    let (mut c, token) = with_team();
    c.ok(add_store(|_, _| ()));
    c.ok(create_operator("bob", "team=blue"));
    c.ok(create_volume("payroll", "", MIB));
    c.ok(create_with_disks("app", &["spare", "payroll"]));
    c.ok(label("app", "team=blue"));
    c.run("app", "host1");
    let source = backed_up(&mut c, "app");
    let snapshot = c.ok(take("app", "old")).snapshot.unwrap();
    c.ok(news("host1", &snapshot.id, snapshot.epoch, SnapshotUpdate::Done));
    halt(&mut c, "app");
    c.ok(detach_disk("app", "payroll"));
    c.ok(create_with_disks("books", &["payroll"]));
    c.ok(label("books", "team=blue"));
    c.ok(stop("books"));
    c.ok(delete("books"));
    assert_eq!(c.state.volume("payroll").unwrap().kept_for, ["team=blue"]);
    (c, token, source)
}

fn handed_over() -> (Cluster, String, BackupSource) {
    let (mut c, token, source) = before_handover();
    c.ok(label("app", "team=web"));
    (c, token, source)
}

fn volumes(c: &Cluster, vm: &str) -> Vec<String> {
    spec(c, vm).disks.iter().map(|disk| disk.volume.clone()).collect()
}

fn notes(c: &Cluster, id: &str) -> String {
    let notes = operation(c, id).notes.into_iter();
    Vec::from_iter(notes.map(|Reason { message, .. }| message)).join("\n")
}

fn export(c: &Cluster, volume: &str) -> Result<(), Code> {
    let ada = Principal {
        name: "user/ada",
        permissions: Permissions::new(&operator("team=web"), &[]),
        sso_labels: &[],
        now_ms: c.now_ms,
    };
    let request = ExportVolumeRequest {
        volume: volume.into(),
        snapshot: "app/old".into(),
    };
    let scope = || rpc::ExportVolume::scope(&request, &c.state);
    let allowed = ada.check(&c.state, "ExportVolume", Role::Operator, scope);
    allowed.map_err(|fault| fault.code)
}

#[test]
fn detach_from_a_running_vm_reports_at_once_that_its_team_loses_the_volume() {
    let (mut c, _) = with_team();
    let detached = c.ok(detach_disk("vm1", "data"));
    assert_eq!(
        volumes(&c, "vm1"),
        ["data"],
        "the guest has not released the disk"
    );
    assert_eq!(subjects(&detached, SideEffectKind::DataHidden), ["volume/data"]);
}

#[test]
fn new_team_restores_only_the_volumes_that_were_handed_over() {
    let (handed, token, source) = handed_over();
    for (request, vm, expected) in [
        (restore_as(&source, "one"), "one", &["one-spare"][..]),
        (restore_as(&source, ""), "app", &["spare"]),
        (attach_backup(&source, "app"), "app", &["spare", "app-spare"]),
        (clone_anew("app", "old", "one"), "one", &["one-spare"]),
        (restore("app", "old", ""), "app", &["spare"]),
    ] {
        let mut c = handed.clone();
        let id = by_ada(&mut c, &token, request).unwrap().operation;
        settle(&mut c);
        assert_eq!(failure_of(&c, &id), None);
        assert_eq!(volumes(&c, vm), expected);
        assert_eq!(c.vm(vm).state(), VmState::Stopped, "no saved memory is resumed");
        assert!(
            notes(&c, &id).contains("can restore them: payroll"),
            "{}",
            notes(&c, &id)
        );
        assert_eq!(c.state.volume("payroll"), handed.state.volume("payroll"));
    }
    assert_eq!(export(&handed, "spare"), Ok(()));
    assert_eq!(export(&handed, "payroll"), Err(Code::Denied));
}

#[test]
fn request_for_a_volume_of_the_former_team_is_denied() {
    let (mut c, token, source) = handed_over();
    let mut attach = attach_backup(&source, "app");
    if let Kind::AttachVmBackup(of) = &mut attach {
        of.asked.as_mut().unwrap().volumes = vec!["payroll".into()];
    }
    let in_place = restore_backup(&source, |asked| asked.volumes = vec!["payroll".into()]);
    for request in [attach, in_place] {
        assert_eq!(by_ada(&mut c, &token, request).unwrap_err().code, Code::Denied);
    }
}

#[test]
fn renames_deletions_and_namesakes_do_not_change_the_owner_of_a_saved_volume() {
    let (mut c, token, source) = handed_over();
    c.ok(Kind::RenameVolume(RenameVolumeRequest {
        name: "spare".into(),
        new_name: "system".into(),
        ..RenameVolumeRequest::default()
    }));
    c.ok(delete_volume("payroll"));
    settle(&mut c);
    by_ada(&mut c, &token, create_volume("payroll", "", MIB)).unwrap();
    by_ada(&mut c, &token, delete("app")).unwrap();
    assert_eq!(export(&c, "system"), Ok(()));
    assert_eq!(export(&c, "payroll"), Err(Code::Denied));
    by_ada(&mut c, &token, restore_as(&source, "one")).unwrap();
    settle(&mut c);
    assert_eq!(volumes(&c, "one"), ["one-spare"]);
}

#[test]
fn restore_fails_if_a_volume_changes_its_owner_while_it_is_read() {
    for as_disks in [false, true] {
        let (mut c, token, source) = handed_over();
        c.ok(attach_disk("app", "payroll"));
        let request = match as_disks {
            true => attach_backup(&source, "app"),
            false => restore_as(&source, "one"),
        };
        let id = by_ada(&mut c, &token, request).unwrap().operation;
        c.ok(detach_disk("app", "payroll"));
        end_job(&mut c, None);
        settle(&mut c);
        assert_eq!(failure_of(&c, &id), Some(Code::Denied));
    }
}

#[test]
fn operator_restores_all_volumes_and_is_told_if_another_team_gets_them() {
    let (mut c, _, source) = handed_over();
    let id = c.ok(restore_as(&source, "one")).operation;
    settle(&mut c);
    assert_eq!(volumes(&c, "one"), ["one-spare", "one-payroll"]);
    assert!(
        notes(&c, &id).contains("to prevent that: payroll"),
        "{}",
        notes(&c, &id)
    );

    c.ok(label("one", "team=blue"));
    let id = c.ok(attach_backup(&source, "one")).operation;
    assert_eq!(notes(&c, &id), "");
}

#[test]
fn handover_names_the_data_that_changes_its_readers() {
    let (mut c, ..) = before_handover();
    let lists = |response: CommandResponse| {
        [SideEffectKind::DataShared, SideEffectKind::DataHidden].map(|kind| subjects(&response, kind))
    };
    let nothing = [[""; 0]; 2];
    assert_eq!(
        lists(c.ok(label("app", "env=test"))),
        nothing,
        "no role names this label"
    );
    let along = ["backups/app", "snapshot/app/old", "volume/spare"];
    assert_eq!(lists(c.ok(label("app", "team=web"))), [along; 2]);
    assert_eq!(
        lists(c.ok(attach_disk("app", "payroll"))),
        [["volume/payroll"]; 2]
    );
    let [shared, hidden] = lists(c.ok(detach_disk("app", "payroll")));
    assert_eq!((shared.len(), hidden), (0, vec!["volume/payroll".to_owned()]));
    assert_eq!(lists(c.ok(delete("app"))), nothing, "the team keeps everything");
}

#[test]
fn refusal_of_an_unlabelled_vm_names_the_label() {
    let request = drover_proto::v1::CreateVmRequest {
        spec: Some(vm_spec("vm1")),
        ..Default::default()
    };
    let c = crate::recovery::restore::formed("prod", 1_000);
    let ada = Principal {
        name: "user/ada",
        permissions: Permissions::new(&operator("team=db"), &[]),
        sso_labels: &[],
        now_ms: c.now_ms,
    };
    let scope = || rpc::CreateVm::scope(&request, &c.state);
    let fault = ada
        .check(&c.state, "CreateVm", Role::Operator, scope)
        .unwrap_err();
    assert!(
        fault.message.ends_with("none of them; give it the label team=db"),
        "{}",
        fault.message
    );
    assert_eq!(fault.field, "spec.labels");
}
