//! `ctl backup status`, and the remarks about backups in other commands.

use std::collections::BTreeSet;
use std::time::Duration;

use drover_proto::backups::problem;
use drover_proto::{rpc, v1};
use drover_views::BackupStatusView;

use crate::client::RetryPolicy;
use crate::commands::Session;
use crate::failure::Result;
use crate::output::Output;
use crate::units::instant;
use crate::view::backup::problem_kinds;

/// How long another command waits for its remark.
const REMARK_TIMEOUT: Duration = Duration::from_secs(2);

/// The status of one VM in each store, or of all VMs if `vm` is empty.
pub async fn read(session: &Session, vm: String) -> Result<Vec<BackupStatusView>> {
    let allow_stale = false;
    let request = v1::ListBackupStatusRequest { vm, allow_stale };
    let response = session.client.ask::<rpc::ListBackupStatus>(request).await?;
    Ok(response.statuses.into_iter().map(Into::into).collect())
}

/// `ctl backup status`
pub async fn show(session: &Session, vm: String) -> Result<()> {
    let statuses = read(session, vm).await?;
    session.out.list(&statuses)?;
    for status in &statuses {
        for note in notes(status) {
            session.out.note(&format!("{}: {note}", status.vm));
        }
    }
    if statuses.len() > 1 {
        session.out.note(&summary(&statuses));
    }
    Ok(())
}

fn notes(status: &BackupStatusView) -> Vec<String> {
    let mut notes = Vec::new();
    for problem in &status.problems {
        let policy = problem.policy.as_ref().map(|name| format!(" (policy {name})"));
        notes.push(format!(
            "{}{}: {}",
            problem.kind,
            policy.unwrap_or_default(),
            problem.reason.line()
        ));
    }
    if !status.excluded.is_empty() {
        notes.push(format!("excluded from backups: {}", status.excluded.join(", ")));
    }
    if let Some(time_ms) = status.expires_ms {
        notes.push(format!("its unprotected backups expire at {}", instant(time_ms)));
    }
    notes
}

/// Whether the status has a problem of this kind.
pub fn has_problem(status: &BackupStatusView, kind: &str) -> bool {
    status.problems.iter().any(|problem| problem.kind == kind)
}

/// After a change of a VM's labels, warns if it has no scheduled backups.
pub async fn warn_if_unscheduled(session: &Session, vm: &str) {
    let statuses = try_read(session, vm, false).await.unwrap_or_default();
    let mut problems = statuses.iter().flat_map(|status| &status.problems);
    if let Some(found) = problems.find(|found| found.kind == problem::UNSCHEDULED) {
        Output::warn(&format!("{vm}: {}", found.reason.message));
    }
}

/// The number of VMs that a policy selects; `None` if the status cannot be read.
pub async fn count_selected(session: &Session, policy: &str) -> Option<usize> {
    let statuses = try_read(session, "", false).await?;
    let policies = statuses.iter().flat_map(|status| &status.policies);
    Some(policies.filter(|name| *name == policy).count())
}

/// Notes the last good backup of a VM in each store.
pub async fn remark_on_vm(session: &Session, vm: &str) {
    for status in read_for_remark(session, vm).await {
        let Some(store) = &status.store else { continue };
        let last = match &status.last_good {
            Some(backup) => format!("{} at {}", backup.id, instant(backup.time_ms)),
            None => "none".to_owned(),
        };
        let problems = match problem_kinds(&status).as_slice() {
            [] => String::new(),
            kinds => format!(" ({})", kinds.join(", ")),
        };
        session
            .out
            .note(&format!("Last good backup in store {store}: {last}{problems}"));
    }
}

/// Notes how many VMs have a backup, in a cluster that uses backups.
pub async fn remark_on_cluster(session: &Session) {
    let statuses = read_for_remark(session, "").await;
    if statuses.iter().any(|status| status.store.is_some()) {
        session
            .out
            .note(&format!("{}; see `ctl backup status`", summary(&statuses)));
    }
}

async fn read_for_remark(session: &Session, vm: &str) -> Vec<BackupStatusView> {
    if !session.out.is_verbose() {
        return Vec::new();
    }
    try_read(session, vm, true).await.unwrap_or_default()
}

/// `None` after any error, because the caller only adds a remark.
async fn try_read(session: &Session, vm: &str, allow_stale: bool) -> Option<Vec<BackupStatusView>> {
    let request = v1::ListBackupStatusRequest {
        vm: vm.to_owned(),
        allow_stale,
    };
    let client = &session.client;
    let asked = client.ask_with::<rpc::ListBackupStatus>(request, RetryPolicy::ONE_ROUND, REMARK_TIMEOUT);
    let response = Box::pin(asked).await.ok()?;
    Some(response.statuses.into_iter().map(Into::into).collect())
}

fn summary(statuses: &[BackupStatusView]) -> String {
    let count = |counts: fn(&BackupStatusView) -> bool| {
        let counted = statuses
            .iter()
            .filter(|status| !status.vm_deleted && counts(status));
        counted.map(|status| &status.vm).collect::<BTreeSet<_>>().len()
    };
    // The backups of a deleted VM can have problems too.
    let troubled = statuses.iter().filter(|status| !problem_kinds(status).is_empty());
    format!(
        "VMs with a backup: {} of {}; overdue: {}; with problems: {}",
        count(|status| status.last_good.is_some()),
        count(|_| true),
        count(|status| status.overdue),
        troubled.map(|status| &status.uuid).collect::<BTreeSet<_>>().len()
    )
}
