//! The audit log: who asked for which change, and the result. `crate::audit` finds the old and new values.

use drover_proto::v1::command::Kind;
use drover_proto::v1::note_action::Action;
use drover_proto::v1::{AuditRecord, ChangeList, Command, CommandResponse, ImageOnHost, NoteAction, Reason};

use crate::apply::{Applied, Effect, Tx, bounded};
use crate::fields::truncate;
use crate::levels::ACCESS;
use crate::limits::{AUDIT_MAX, AUDIT_TEXT_BYTES_MAX, HOSTS_MAX};
use crate::requests::subjects::{action_and_subject, debug_assert_filterable, vm_of_backups};

/// The prefix of `Command.caller` for users, as opposed to reconcilers, hosts and controllers.
const USER: &str = "user/";

/// Whether the command is audited even if a controller proposes it, for a joining machine or an identity provider.
pub(crate) fn grants_access(kind: Option<&Kind>) -> bool {
    matches!(kind, Some(Kind::UseJoinToken(_) | Kind::ChangeUser(_)))
}

impl Tx<'_> {
    /// Records the command if a user asked for it, or if it hands out a key or certificate. Older controllers have no audit log.
    pub(crate) fn record_audit(
        &mut self,
        command: &Command,
        response: &CommandResponse,
        changes: Option<ChangeList>,
    ) {
        // Rejected commands of controllers are not audited, because anybody with a used token could fill the log.
        let is_access = |kind: &Kind| match kind {
            Kind::NoteAction(note) => matches!(
                note.action,
                Some(
                    Action::IssueAdminCertificate(_)
                        | Action::ExportAuthority(_)
                        | Action::ExportRecoveryKey(_)
                )
            ),
            _ => grants_access(Some(kind)) && !self.effects.is_empty(),
        };
        let Some(kind) = command
            .kind
            .as_ref()
            .filter(|kind| command.caller.starts_with(USER) || is_access(kind))
        else {
            return;
        };
        if self.state.feature_level < ACCESS {
            return;
        }
        let short = |text: &str| {
            let mut text = text.to_owned();
            truncate(&mut text, AUDIT_TEXT_BYTES_MAX);
            text
        };
        let (action, subject) = action_and_subject(kind);
        let subject = vm_of_backups(self.state, kind).map_or(subject, |vm| format!("vm/{vm}"));
        // After a restore, skip the numbers of the audit records that were written after the backup.
        let is_restore = matches!(kind, Kind::RestoreCluster(_)) && response.current;
        let backup = self.state.restored_backup.filter(|_| is_restore);
        let skipped = backup.map_or(0, |backup| backup.gap);
        let record = AuditRecord {
            seq: self.state.audit.last().map_or(1, |last| last.seq + 1) + skipped,
            time_ms: self.now_ms,
            caller: short(&command.caller),
            from: short(&command.from),
            token: short(&command.token),
            action: action.to_owned(),
            subject: short(&subject),
            request_id: short(&command.request_id),
            error: failure_of(response).map(|error| Reason {
                code: error.code,
                message: short(&error.message),
                details: Vec::new(),
            }),
            changes,
        };
        // A silence and a refused request may name any subject.
        if record.error.is_none() && !matches!(kind, Kind::SetSilence(_) | Kind::DeleteSilences(_)) {
            debug_assert_filterable(&record.subject);
        }
        for change in record.changes.iter().flat_map(|list| &list.fields) {
            debug_assert_filterable(&change.subject);
        }
        self.state.audit.push(record.seq, record.clone(), AUDIT_MAX);
        self.effects.push(Effect::Audit(record));
    }
}

/// The command's error, or else the failure of the first host on which an image change failed.
fn failure_of(response: &CommandResponse) -> Option<Reason> {
    let of_host = |on: &ImageOnHost| {
        on.failure.as_ref().map(|failure| Reason {
            code: failure.code.clone(),
            message: format!("{}: {}", on.host, failure.message),
            details: Vec::new(),
        })
    };
    let refusal = response.error.clone();
    refusal.or_else(|| response.image_hosts.iter().find_map(of_host))
}

impl Tx<'_> {
    /// Turns the result of an action that changes no state into a response, so that the result is audited and kept for retries.
    pub(crate) fn note_action(&mut self, note: &NoteAction) -> Applied {
        let on_host = |on: &ImageOnHost| ImageOnHost {
            failure: on.failure.as_ref().map(bounded),
            ..on.clone()
        };
        Ok(CommandResponse {
            error: note.error.as_ref().map(bounded),
            field: note.field.clone(),
            image_hosts: note.hosts.iter().take(HOSTS_MAX).map(on_host).collect(),
            ..CommandResponse::default()
        })
    }
}
