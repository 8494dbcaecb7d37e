//! The name and subject of each command, for the audit log and for `if_match`, and the kinds of all subjects.

use drover_proto::v1::NoteAction;
use drover_proto::v1::command::Kind;
use drover_proto::v1::note_action::Action;

use crate::fields;
use crate::levels::BACKUP_TITLES;
use crate::state::State;
use crate::vms::uuid;

/// The kinds in the subjects of events, operations and audit records. The last include those of silences and revocations.
pub(crate) const KINDS: &str = "backup-policy, backup-store, backups, bmc, ceph, cluster, controller, firewall, host, image, key, \
    maintenance, migration, monitor, network, notify, operation, osd, pool, publication, quota, rack, revocation, room, \
    silence, snapshot, store, token, trash, user, vm, volume, zone";
/// The subjects of audit records that have no name, because the cluster has only one such object.
pub(crate) const SINGLE_SUBJECTS: &str = "ca, cluster, maintenance, policy, settings, shutdown, witnesses";

/// Panics in tests and in the simulator if the filters would refuse the kind of a subject that is being stored.
pub(crate) fn debug_assert_filterable(subject: &str) {
    let (list, kind) = match subject.split_once('/') {
        Some((kind, _)) => (KINDS, kind),
        None => (SINGLE_SUBJECTS, subject),
    };
    debug_assert!(
        subject.is_empty() || list.split(", ").any(|known| known == kind),
        "add the kind of {subject:?} to KINDS or SINGLE_SUBJECTS"
    );
}

/// The command's name, and its subject as in events: `("StartVm", "vm/web")`. Without a subject it is about the whole
/// cluster. Both come from state.proto, except for the cases here.
pub fn action_and_subject(kind: &Kind) -> (&'static str, String) {
    match kind {
        Kind::ForgetController(of) if of.name.is_empty() => (kind.name(), format!("controller/{}", of.id)),
        Kind::ForgetController(_) => ("RemoveController", kind.subject()),
        Kind::UpdateHost(_) => ("RegisterHost", kind.subject()),
        Kind::DrainHost(of) if of.ignore_ceph => ("DrainHostIgnoringCeph", kind.subject()),
        Kind::StartMaintenance(of)
            if of
                .asked
                .iter()
                .flat_map(|asked| &asked.options)
                .any(|of| of.ignore_ceph) =>
        {
            ("StartMaintenanceIgnoringCeph", kind.subject())
        }
        Kind::RemoveHost(of) if of.ignore_ceph => ("RemoveHostIgnoringCeph", kind.subject()),
        // The subject of a clone request is the new VM, not the source.
        Kind::RestoreVm(of) if !of.clone.is_empty() => (kind.name(), format!("vm/{}", of.clone)),
        Kind::CreateToken(of) if of.token.as_ref().is_some_and(|token| token.session) => {
            ("LogIn", kind.subject())
        }
        Kind::ChangeUser(of) if !of.replaced_hash.is_empty() => ("ChangePassword", kind.subject()),
        Kind::NoteAction(NoteAction {
            action: Some(action), ..
        }) => match action {
            Action::ImportImage(name) => ("ImportImage", format!("image/{name}")),
            Action::DeleteImage(name) => ("DeleteImage", format!("image/{name}")),
            Action::MoveController(of) => ("MoveController", format!("controller/{}", of.name)),
            Action::IssueAdminCertificate(user) => ("IssueAdminCertificate", format!("user/{user}")),
            Action::UndeleteBackupStore(name) => ("UndeleteBackupStore", format!("backup-store/{name}")),
            Action::ExportAuthority(_) => ("ExportAuthority", String::new()),
            Action::ExportRecoveryKey(name) => ("ExportRecoveryKey", format!("backup-store/{name}")),
            Action::StepDown(_) => ("StepDown", String::new()),
        },
        _ => (kind.name(), kind.subject()),
    }
}

/// The name of the VM whose stored backups the command is about; `None` for other commands.
///
/// The request may have a UUID instead. It becomes the VM's current or last name, or else the name in the backup.
pub(crate) fn vm_of_backups<'a>(state: &'a State, kind: &'a Kind) -> Option<&'a str> {
    let (asked, backup) = match kind {
        Kind::VerifyVmBackups(of) => (&of.asked.as_ref()?.vm, None),
        Kind::PruneVmBackups(of) => (&of.asked.as_ref()?.vm, None),
        Kind::DeleteVmBackup(of) => (&of.asked.as_ref()?.vm, of.backup.as_ref()),
        Kind::ProtectVmBackup(of) => (&of.asked.as_ref()?.vm, of.backup.as_ref()),
        Kind::RestoreVmBackup(of) => (&of.asked.as_ref()?.vm, of.source.as_ref()?.backup.as_ref()),
        Kind::AttachVmBackup(of) => (&of.asked.as_ref()?.vm, of.source.as_ref()?.backup.as_ref()),
        _ => return None,
    };
    let asked = asked.as_str();
    if state.feature_level < BACKUP_TITLES || !uuid::is_valid(asked) || state.vm(asked).is_some() {
        return Some(asked);
    }
    let known = state.backup_owner(asked).map(|(name, _)| name);
    // Anybody who can write to the store chooses the name in a backup.
    let saved = backup
        .map(|backup| backup.vm.as_str())
        .filter(|name| fields::name("vm", name).is_ok());
    Some(known.or(saved).unwrap_or(asked))
}

/// The subject of the cluster's policy.
pub(crate) const POLICY: &str = "policy";
