//! The name and subject of each command, for the audit log, and for `if_match`.

use drover_proto::v1::NoteAction;
use drover_proto::v1::command::Kind;
use drover_proto::v1::note_action::Action;

/// The command's name, and its subject as in events: `("StartVm", "vm/web")`. Without a subject it is about the whole
/// cluster. Both come from state.proto, except for the cases here.
pub fn action_and_subject(kind: &Kind) -> (&'static str, String) {
    match kind {
        Kind::ForgetController(of) if of.name.is_empty() => (kind.name(), format!("controller/{}", of.id)),
        Kind::ForgetController(_) => ("RemoveController", kind.subject()),
        Kind::UpdateHost(_) => ("RegisterHost", kind.subject()),
        Kind::DrainHost(of) if of.ignore_ceph => ("DrainHostIgnoringCeph", kind.subject()),
        Kind::RemoveHost(of) if of.ignore_ceph => ("RemoveHostIgnoringCeph", kind.subject()),
        // The subject of a clone request is the new VM, not the source.
        Kind::RestoreVm(of) if !of.clone.is_empty() => (kind.name(), format!("vm/{}", of.clone)),
        Kind::CreateToken(of) if of.token.as_ref().is_some_and(|token| token.session) => {
            ("LogIn", kind.subject())
        }
        Kind::NoteAction(NoteAction {
            action: Some(action), ..
        }) => match action {
            Action::ImportImage(name) => ("ImportImage", format!("image/{name}")),
            Action::DeleteImage(name) => ("DeleteImage", format!("image/{name}")),
            Action::MoveController(of) => ("MoveController", format!("controller/{}", of.name)),
            Action::IssueAdminCertificate(user) => ("IssueAdminCertificate", format!("user/{user}")),
            Action::UndeleteBackupStore(name) => ("UndeleteBackupStore", format!("backup-store/{name}")),
            Action::StepDown(_) => ("StepDown", String::new()),
        },
        _ => (kind.name(), kind.subject()),
    }
}

/// The subject of the cluster's policy.
pub(crate) const POLICY: &str = "policy";
