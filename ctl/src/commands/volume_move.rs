//! `ctl volume move`

use clap::Args;
use drover_proto::{rpc, v1};
use drover_views::VolumeView;

use super::operation::follow::{Started, with_wait_hint};
use super::operation::unrecorded::Job;
use super::{Session, pool};
use crate::failure::{CliError, Result};
use crate::wait::{Deadline, TimeoutArg, Wait};

/// `ctl volume move …`
#[derive(Debug, Args)]
pub struct MoveArgs {
    /// Name of the volume
    pub volume: String,
    /// Target pool (see `ctl pool list`); the host of a running VM must have both pools
    #[arg(long, required_unless_present = "cancel")]
    pub pool: Option<String>,
    /// Cancel the move that is in progress
    #[arg(long, conflicts_with_all = ["pool", "no_wait"])]
    pub cancel: bool,
    /// Do not wait for the end of the move
    #[arg(long)]
    pub no_wait: bool,
    /// How long to wait
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

/// `ctl volume move …`
pub async fn run(session: &Session, args: MoveArgs) -> Result<()> {
    let name = args.volume;
    let Some(pool) = args.pool else {
        let view = cancel(session, &name).await?;
        let sentence = format!("move cancelled, {name} stays in pool {}", view.pool);
        return session.out.done(&view, &sentence);
    };
    let request = v1::MoveVolumeRequest {
        request_id: String::new(),
        name: name.clone(),
        pool: pool.clone(),
    };
    let begun = VolumeView::from(session.client.ask::<rpc::MoveVolume>(request).await?);
    if args.no_wait {
        let sentence = format!("moving {name} to pool {pool}");
        let sentence = match begun.operation.as_deref() {
            None => format!("{sentence}; see `ctl volume list`"),
            operation => with_wait_hint(&sentence, operation),
        };
        session.out.done(&begun, &sentence)?;
    } else {
        let view = moved(session, &begun, args.timeout.deadline()).await?;
        session.out.done(&view, &format!("{name} moved to pool {pool}"))?;
        pool::warn_if_promised(session, &view).await;
    }
    warn_if_local(session, &pool).await;
    Ok(())
}

async fn cancel(session: &Session, name: &str) -> Result<VolumeView> {
    let request = v1::CancelVolumeMoveRequest {
        request_id: String::new(),
        name: name.to_owned(),
        content_id: 0,
    };
    Ok(session.client.ask::<rpc::CancelVolumeMove>(request).await?.into())
}

/// Waits for the end of the move that `begun` has. Ctrl-C cancels it.
async fn moved(session: &Session, begun: &VolumeView, deadline: Deadline) -> Result<VolumeView> {
    let VolumeView { name, pool, .. } = begun;
    let wait = Wait::new(session.out, format!("the move of {name}"), deadline);
    let cancelled = CliError::interrupted(format!("move cancelled, {name} stays in pool {pool}"));
    let started = Started::new(begun.operation.as_deref(), Job::VolumeMove(begun));
    started.wait_or_cancel(&session.client, wait, cancelled).await?;
    session.client.volume_again(begun).await
}

fn highly_available_spec(vm: &v1::Vm) -> Option<&v1::VmSpec> {
    vm.spec.as_ref().filter(|spec| spec.restart().restarts())
}

/// [`warn_of_failover_obstacle`] for the response to a change, which lacks the obstacle.
pub async fn warn_if_no_failover(session: &Session, vm: &v1::Vm) {
    if let Some(spec) = highly_available_spec(vm) {
        let read = session.client.vm(&spec.name).await;
        warn_of_failover_obstacle(session, read.as_ref().unwrap_or(vm));
    }
}

/// Says so if the VM is restarted after a failure, but no other host would start it.
pub fn warn_of_failover_obstacle(session: &Session, vm: &v1::Vm) {
    let Some(spec) = highly_available_spec(vm) else {
        return;
    };
    if let Some(why) = &vm.no_failover {
        session.out.note(&match spec.restart() {
            v1::RestartPolicy::Auto if vm.own_host_only() != v1::FailoverObstacle::Unspecified => {
                format!("{} restarts only on its own host: {}", spec.name, why.message)
            }
            _ => format!("warning: {} cannot fail over: {}", spec.name, why.message),
        });
    }
}

/// Warns if only one host has the pool. The change was accepted, so errors do not matter here.
pub async fn warn_if_local(session: &Session, name: &str) {
    let pools = pool::list(session).await.unwrap_or_default();
    if pools.iter().any(|pool| !pool.shared && pool.name == name) {
        let warning =
            format!("warning: only one host has pool {name}; a VM with a volume there cannot fail over");
        session.out.note(&warning);
    }
}
