//! `ctl backup status`, and the remarks about backups in `ctl vm show` and `ctl cluster status`.

use std::collections::BTreeSet;
use std::time::Duration;

use drover_proto::{rpc, v1};
use drover_views::BackupStatusView;

use crate::client::RetryPolicy;
use crate::commands::Session;
use crate::failure::Result;
use crate::units::instant;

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
        for (what, failure) in [
            ("backup", &status.failure),
            ("verification or pruning", &status.maintenance_failure),
        ] {
            if let Some(reason) = failure {
                session.out.note(&format!(
                    "{}: the last {what} failed: {}",
                    status.vm,
                    reason.line()
                ));
            }
        }
    }
    if statuses.len() > 1 {
        session.out.note(&summary(&statuses));
    }
    Ok(())
}

/// Notes the last good backup of a VM in each store.
pub async fn remark_on_vm(session: &Session, vm: &str) {
    for status in read_for_remark(session, vm).await {
        let Some(store) = &status.store else { continue };
        let last = match &status.last_good {
            Some(backup) => format!("{} at {}", backup.id, instant(backup.time_ms)),
            None => "none".to_owned(),
        };
        let overdue = if status.overdue { " (overdue)" } else { "" };
        session
            .out
            .note(&format!("Last good backup in store {store}: {last}{overdue}"));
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

/// Empty after any error, because older controllers do not know the method.
async fn read_for_remark(session: &Session, vm: &str) -> Vec<BackupStatusView> {
    if !session.out.is_verbose() {
        return Vec::new();
    }
    let request = v1::ListBackupStatusRequest {
        vm: vm.to_owned(),
        allow_stale: true,
    };
    let client = &session.client;
    let asked = client.ask_with::<rpc::ListBackupStatus>(request, RetryPolicy::ONE_ROUND, REMARK_TIMEOUT);
    let response = Box::pin(asked).await.unwrap_or_default();
    response.statuses.into_iter().map(Into::into).collect()
}

fn summary(statuses: &[BackupStatusView]) -> String {
    let count = |counts: fn(&BackupStatusView) -> bool| {
        let counted = statuses
            .iter()
            .filter(|status| !status.vm_deleted && counts(status));
        counted.map(|status| &status.vm).collect::<BTreeSet<_>>().len()
    };
    format!(
        "VMs with a backup: {} of {}; overdue: {}",
        count(|status| status.last_good.is_some()),
        count(|_| true),
        count(|status| status.overdue)
    )
}
