//! Starts this machine's daemons and waits until the cluster has them.

use std::process::Command;
use std::time::Duration;

use drover_pki::ClusterCa;
use drover_proto::Code;
use drover_views::{CheckResult, HostChecksView, MemberRole};
use tokio::net::TcpStream;

use super::files::{AGENT_FILE, CONTROLLER_FILE, DATA_DIR, DIR, Member, admin_client};
use super::machine::unfit;
use crate::client::joining::{check_own_host, is_registered};
use crate::client::{Client, RetryPolicy};
use crate::commands::ca::set_authority;
use crate::commands::host::check as host_check;
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::wait::{Deadline, Wait, WaitStatus};

/// A wait within the set-up. Ctrl-C ends the process, and the same command continues.
pub fn wait_for(what: &str, sequel: &str, timeout: Duration, out: Output) -> Wait {
    Wait {
        sequel: sequel.to_owned(),
        interval: Duration::from_millis(200),
        handles_interrupt: false,
        ..Wait::new(out, what, Deadline::after(timeout))
    }
}

fn done_if(is_done: &bool) -> WaitStatus {
    match is_done {
        true => WaitStatus::Done,
        false => WaitStatus::Pending(String::new()),
    }
}

/// Fails if the cluster rejects the certificate of a host that has joined before. Its daemons would never be admitted.
pub async fn check_not_removed(member: &Member) -> Result<()> {
    if !member.host {
        return Ok(());
    }
    let outcome = is_registered(&member.host_context(), &member.name).await;
    outcome
        .map(drop)
        .map_err(|failure| with_removal_remedy(failure, member.controller))
}

/// Only a removed host may delete its folders. One with a revoked or a wrong certificate may still run VMs.
fn with_removal_remedy(failure: CliError, is_controller: bool) -> CliError {
    if failure.exit != Exit::Denied || !failure.message.contains("was removed from the cluster") {
        return failure;
    }
    let remedy = match is_controller {
        false => format!(
            "or run `systemctl stop drover-agent && rm -r {DIR}/{AGENT_FILE} {DATA_DIR}/agent`, and join with an unused token"
        ),
        true => format!(
            "or, if this machine's controller was removed too, run `systemctl stop drover-agent drover-controller && \
             rm -r {DIR}/{AGENT_FILE} {DIR}/{CONTROLLER_FILE} {DATA_DIR}/agent {DATA_DIR}/controller`, and join with an unused token"
        ),
    };
    failure.followed_by(&remedy)
}

pub async fn start(member: &Member, timeout: Duration, out: Output) -> Result<()> {
    systemctl(&["daemon-reload"])?;
    if member.controller {
        let client = admin_client()?;
        start_unit("drover-controller", timeout, out, async || {
            let cluster = client.cluster(false, RetryPolicy::ONE_ROUND).await;
            let mut members = cluster
                .map(|cluster| cluster.members)
                .unwrap_or_default()
                .into_iter();
            let votes = |role| matches!(role, Some(MemberRole::Leader | MemberRole::Follower));
            Ok(members.any(|other| other.name == member.name && votes(MemberRole::parse(&other.role))))
        })
        .await?;
    }
    if member.host {
        let context = member.host_context();
        start_unit("drover-agent", timeout, out, async || {
            is_registered(&context, &member.name).await
        })
        .await?;
        systemctl(&["enable", "--now", "drover-leave"])?;
    }
    Ok(())
}

/// Restarts the agent with its new configuration. Its VMs keep running.
pub async fn restart_agent(member: &Member, timeout: Duration, out: Output) -> Result<()> {
    systemctl(&["daemon-reload"])?;
    systemctl(&["restart", "drover-agent"])?;
    out.note("restarted drover-agent");
    let answers = async || Ok(TcpStream::connect(member.advertise).await.is_ok());
    let sequel = "see `journalctl -u drover-agent`";
    let wait = wait_for("drover-agent to start", sequel, timeout, out);
    wait.until(answers, done_if).await.map(drop)
}

/// Checks this host, and prints its problems as a note.
pub async fn check(member: &Member, out: Output) -> Result<Option<HostChecksView>> {
    if !member.host {
        return Ok(None);
    }
    let checks = check_own_host(&member.host_context(), &member.name).await?;
    let checks = checks.map(HostChecksView::from);
    match &checks {
        Some(found) if host_check::count(found, CheckResult::Ok) == found.checks.len() => {}
        Some(found) => out.note(&host_check::text(found, false)),
        None => out.note(&format!(
            "{0} could not be checked; try `ctl host check {0}`",
            member.name
        )),
    }
    Ok(checks)
}

async fn start_unit(
    unit: &str,
    timeout: Duration,
    out: Output,
    is_ready: impl AsyncFn() -> Result<bool>,
) -> Result<()> {
    out.note(&format!("starting {unit}"));
    systemctl(&["enable", "--now", unit])?;
    let sequel = format!(
        "see `journalctl -u {unit}`, check that the machines reach each other at ports 7001 and 7101 to 7103, and repeat this command"
    );
    let wait = wait_for(&format!("{unit} to join the cluster"), &sequel, timeout, out);
    wait.until(is_ready, done_if).await.map(drop)
}

/// Gives the CA to a new cluster, which takes it once it has raised its feature level.
pub async fn entrust(client: &Client, ca: &ClusterCa, timeout: Duration, out: Output) -> Result<()> {
    let too_early = async || match set_authority(client, ca).await {
        Err(failure) if failure.code == Code::ProtocolVersion.as_str() => Ok(Some(failure.message)),
        done => done.map(|_| None),
    };
    let status = |why: &Option<String>| why.clone().map_or(WaitStatus::Done, WaitStatus::Pending);
    let wait = wait_for(
        "the cluster to accept its CA",
        "repeat this command",
        timeout,
        out,
    );
    wait.until(too_early, status).await.map(drop)
}

pub fn systemctl(words: &[&str]) -> Result<()> {
    let ended = Command::new("systemctl").args(words).output();
    let ended = ended.map_err(|error| CliError::io("cannot run systemctl", &error))?;
    if ended.status.success() {
        return Ok(());
    }
    Err(unfit(format!(
        "systemctl {}: {}",
        words.join(" "),
        String::from_utf8_lossy(&ended.stderr).trim()
    )))
}

#[cfg(test)]
mod tests {
    use drover_proto::ApiError;

    use super::*;

    #[test]
    fn only_a_removed_host_is_told_to_delete_its_folders() {
        let revoked = ApiError::new(Code::Denied, "revoked");
        let misnamed = ApiError::new(Code::Denied, "misnamed").field("host");
        let removed = ApiError::new(Code::Denied, "host node4 was removed from the cluster").field("host");
        for is_controller in [false, true] {
            let message = |fault: &ApiError| with_removal_remedy(fault.clone().into(), is_controller).message;
            assert!(message(&removed).contains(DATA_DIR));
            assert_eq!(message(&revoked), "revoked");
            assert_eq!(message(&misnamed), "misnamed");
        }
    }
}
