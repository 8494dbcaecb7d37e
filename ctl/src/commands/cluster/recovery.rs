//! The end of `ctl cluster restore`: waits for the hosts' reports, and asks for the final confirmation.

use std::io::{IsTerminal, stdin};
use std::time::Duration;

use drover_proto::{ApiError, Code, rpc, v1};
use drover_views::ClusterView;
use tokio::time::{Instant, sleep};

use crate::client::RetryPolicy;
use crate::commands::Session;
use crate::confirm::confirm;
use crate::failure::Result;

/// Below feature level 3, the leader waits up to 35 s for the leases of the lost controllers.
const END_RECOVERY_TIMEOUT: Duration = Duration::from_secs(41);
/// How long to wait for the next report of a host. Longer than the leader waits for hosts that the backup does not know.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const REMEDY: &str = "Make sure that every machine that has not reported its VMs is powered off, then confirm it: ctl cluster restore --end";

/// Follows a restore that needs the final confirmation. Gives that only after all known hosts have reported.
pub async fn follow(session: &Session, restored: v1::Cluster, yes: bool) -> Result<()> {
    session
        .out
        .note("backup restored; waiting for the hosts to report their VMs");
    let (cluster, summary) = match await_reports(session, restored.clone()).await {
        Ok(reported) => reported,
        Err(failure) if yes => return Err(failure),
        // The backup's users and tokens have replaced those of the new cluster.
        Err(failure) => (restored, format!("Cannot follow the restore: {failure}")),
    };
    if cluster.awaited_confirmation.is_none() {
        return session
            .out
            .done(&ClusterView::from(cluster), "the restore is complete");
    }
    let has_reports = cluster.recovery.is_none();
    let pending = format!("{summary}\n{REMEDY}");
    if yes && !has_reports {
        return Err(ApiError::new(Code::Recovering, pending).into());
    }
    if yes || has_reports && stdin().is_terminal() && ask(&cluster, &summary).is_ok() {
        return send_end(session, &cluster).await;
    }
    session.out.done(&ClusterView::from(cluster), &pending)
}

/// `ctl cluster restore --end`
pub async fn end(session: &Session, yes: bool) -> Result<()> {
    let cluster = session.client.cluster(false, RetryPolicy::default()).await?;
    if cluster.awaited_confirmation.is_some() && !yes {
        let vms = session.client.vms(RetryPolicy::default()).await?;
        ask(&cluster, &summary(&cluster, &vms))?;
    }
    send_end(session, &cluster).await
}

/// Waits until the recovery has ended, or no further host reports. Returns the cluster and its [`summary`].
async fn await_reports(session: &Session, mut cluster: v1::Cluster) -> Result<(v1::Cluster, String)> {
    let mut changed = Instant::now();
    while cluster.recovery.is_some() && changed.elapsed() < REPORT_TIMEOUT {
        sleep(POLL_INTERVAL).await;
        let now = session.client.cluster(false, RetryPolicy::default()).await?;
        if now.recovery != cluster.recovery {
            changed = Instant::now();
        }
        cluster = now;
    }
    let summary = summary(&cluster, &session.client.vms(RetryPolicy::default()).await?);
    Ok((cluster, summary))
}

/// Names the missing hosts, and the VMs that wait for the final confirmation.
fn summary(cluster: &v1::Cluster, vms: &[v1::Vm]) -> String {
    let missing = cluster
        .recovery
        .as_ref()
        .map(|recovery| recovery.hosts.join(", "));
    let hosts = match missing.filter(|hosts| !hosts.is_empty()) {
        Some(hosts) => format!("These hosts have not reported their VMs: {hosts}."),
        None => "No host of the backup is missing, but hosts that joined after the backup may be.".to_owned(),
    };
    let waiting = vms.iter().filter(|vm| vm.awaits_confirmation);
    let names: Vec<&str> = waiting
        .flat_map(|vm| &vm.spec)
        .map(|spec| spec.name.as_str())
        .collect();
    if names.is_empty() {
        return format!(
            "{hosts}\nNo VM waits for the final confirmation, but the backup's volumes cannot be attached without it."
        );
    }
    format!(
        "{hosts}\nThese VMs cannot start or resume without the final confirmation: {}.",
        names.join(", ")
    )
}

fn ask(cluster: &v1::Cluster, summary: &str) -> Result<()> {
    let id = &cluster.id;
    let question = format!(
        "{summary}\nIf a machine that has not reported is only disconnected, its VMs run twice and damage their disks.\nType {id} to confirm that all such machines are powered off: "
    );
    let without_terminal = "cannot ask whether all machines that have not reported their VMs are powered off, standard input is not a terminal; add --yes if they are";
    confirm(&question, id, without_terminal)
}

/// Ends the recovery of the cluster `before`, with the final confirmation if it awaits that.
async fn send_end(session: &Session, before: &v1::Cluster) -> Result<()> {
    let machines_off = before.awaited_confirmation.is_some();
    let request = v1::EndRecoveryRequest {
        request_id: String::new(),
        machines_off,
    };
    let cluster = session
        .client
        .ask_with::<rpc::EndRecovery>(request, RetryPolicy::default(), END_RECOVERY_TIMEOUT)
        .await?;
    let sentence = match &before.recovery {
        _ if machines_off => "restore confirmed; paused VMs resume, and `ctl vm start` starts held ones",
        Some(_) => "recovery ended; hosts that have not reported their VMs count as lost",
        None => "no recovery is in progress",
    };
    session.out.done(&ClusterView::from(cluster), sentence)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_names_the_missing_hosts_and_only_the_waiting_vms() {
        let vm = |name: &str, awaits_confirmation| v1::Vm {
            spec: Some(v1::VmSpec {
                name: name.to_owned(),
                ..v1::VmSpec::default()
            }),
            awaits_confirmation,
            ..v1::Vm::default()
        };
        let cluster = v1::Cluster {
            recovery: Some(v1::Recovery {
                hosts: vec!["node3".to_owned()],
                ..v1::Recovery::default()
            }),
            ..v1::Cluster::default()
        };
        assert_eq!(
            summary(&cluster, &[vm("db", true), vm("web", false)]),
            "These hosts have not reported their VMs: node3.\nThese VMs cannot start or resume without the final confirmation: db."
        );
    }
}
