//! `ctl cluster shutdown` and `ctl cluster start`.

use std::time::Duration;

use clap::Args;
use drover_proto::{Code, rpc, v1};
use drover_views::{ClusterView, ShutdownPhase};

use crate::client::RetryPolicy;
use crate::commands::Session;
use crate::confirm::confirm;
use crate::failure::{CliError, Exit, Result};
use crate::units::{parse_up_to_days, to_ms};
use crate::wait::{TimeoutArg, Wait, WaitStatus};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

const AFTER_HELP: &str = "\
Guests shut down by priority, the lowest first. This command powers no machine off.

Exit codes:
  0  all guests have stopped
  1  the shutdown was ended early, or the controllers are too old for it
  4  all guests have stopped except those on lost hosts [host_down], or the request was refused
  5  no controller answers or leads
  7  guests still run after --timeout";

/// `ctl cluster shutdown …`
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub struct ShutdownArgs {
    /// Do not prompt for confirmation, e.g. in the script of a UPS
    #[arg(long)]
    yes: bool,
    /// Time that each guest has to shut down before its VM is stopped. The three priorities take turns, so the whole
    /// shutdown can take three times as long [default: 3m]
    #[arg(long, value_parser = parse_up_to_days::<1>, value_name = "DURATION")]
    force_after: Option<Duration>,
    /// Do not wait until the guests have stopped
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    timeout: TimeoutArg,
}

/// `ctl cluster shutdown`
pub async fn shutdown(session: &Session, args: &ShutdownArgs) -> Result<()> {
    if !args.yes {
        let id = read(session).await?.id;
        confirm(
            &format!("This shuts down all guests of cluster {id}.\nType {id} to confirm: "),
            &id,
            "cannot prompt for confirmation, standard input is not a terminal; add --yes to shut all guests down",
        )?;
    }
    let deadline = args.timeout.deadline();
    let request = v1::ShutdownClusterRequest {
        request_id: String::new(),
        force_after_ms: args.force_after.map_or(0, to_ms),
    };
    let accepted = session.client.ask::<rpc::ShutdownCluster>(request).await?;
    if args.no_wait {
        let sentence =
            "the guests are shutting down; `ctl cluster status` shows when the machines can be powered off";
        return session.out.done(&ClusterView::from(accepted), sentence);
    }
    let wait = Wait {
        sequel: "the shutdown continues, `ctl cluster start` ends it".to_owned(),
        interval: POLL_INTERVAL,
        notice_delay: Duration::ZERO,
        ..Wait::new(session.out, "the cluster to shut down", deadline)
    };
    let cluster = wait.until(async || read(session).await, progress).await?;
    let outcome = match cluster
        .shutdown
        .as_ref()
        .filter(|shutdown| !shutdown.operations.is_empty())
    {
        Some(shutdown) => format!("but {}", shutdown.line()),
        None => "and the machines can be powered off".to_owned(),
    };
    let sentence = format!(
        "all guests have stopped, {outcome}; the VMs start again when the hosts have rebooted, or with `ctl cluster start`"
    );
    session.out.done(&cluster, &sentence)
}

fn progress(cluster: &ClusterView) -> WaitStatus {
    let Some(shutdown) = &cluster.shutdown else {
        let message = "the shutdown was ended and VMs are starting again; do not power the machines off";
        return WaitStatus::Failed(CliError::new(Exit::Failed, Code::Cancelled.as_str(), message));
    };
    match (shutdown.phase, shutdown.vms_unreachable) {
        (ShutdownPhase::Stopped, 0) => WaitStatus::Done,
        (ShutdownPhase::Stopped, count) => {
            let message = format!(
                "VMs on lost hosts could not be shut down: {count}, see `ctl vm list`; all other guests have stopped, and \
                 their machines can be powered off. On a lost host that still runs, use `ctl local shutdown --all`"
            );
            WaitStatus::Failed(CliError::new(Exit::Refused, Code::HostDown.as_str(), message))
        }
        _ => WaitStatus::Pending(shutdown.line()),
    }
}

/// `ctl cluster start`
pub async fn start(session: &Session) -> Result<()> {
    let sentence = match read(session).await?.shutdown {
        Some(_) => "the shutdown has ended; the VMs start by priority, see `ctl vm list`",
        None => "the cluster is not shut down",
    };
    let cluster = session
        .client
        .ask::<rpc::StartCluster>(Default::default())
        .await?;
    session.out.done(&ClusterView::from(cluster), sentence)
}

async fn read(session: &Session) -> Result<ClusterView> {
    Ok(session
        .client
        .cluster(false, RetryPolicy::default())
        .await?
        .into())
}
