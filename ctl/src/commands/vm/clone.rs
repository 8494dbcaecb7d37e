//! `ctl vm clone`
//!
//! Ctrl-C or a timeout cancels the clone during its first step, the snapshot. Later they only end the wait.

use std::time::Duration;

use clap::Args;
use drover_proto::{Code, rpc, v1};
use drover_views::{OperationView, StepState, VmView};

use super::copy_options::CopyArgs;
use crate::client::Client;
use crate::commands::operation::follow;
use crate::commands::{Session, parse_name};
use crate::failure::{Exit, Result};
use crate::units::parse_duration;
use crate::wait::{Deadline, Wait};

/// `ctl vm clone …`
#[derive(Debug, Args)]
pub struct CloneArgs {
    /// Name of the VM; a stopped one gives a stopped clone with a new identity
    vm: String,
    /// Name of the new VM
    name: String,
    /// Team that gets the clone of a published template, e.g. team=web [default: your team]
    #[arg(long, value_name = "LABEL")]
    team: Option<String>,
    /// Pool for the new VM's volumes [default: the pools of the original's volumes]
    #[arg(long, value_parser = parse_name)]
    pool: Option<String>,
    #[command(flatten)]
    copy: CopyArgs,
    /// Do not wait until the clone is complete; print its operation
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
    /// Stop waiting after this time [default: no limit, but fail if no host is suitable]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    timeout: Option<Duration>,
}

/// `ctl vm clone`
pub async fn run(session: &Session, args: &CloneArgs) -> Result<()> {
    let CloneArgs { vm, name, .. } = args;
    let request = v1::CloneVmRequest {
        request_id: String::new(),
        vm: vm.clone(),
        clone: name.clone(),
        team: args.team.clone().unwrap_or_default(),
        waits_for_host: args.timeout.is_some(),
        pool: args.pool.clone().unwrap_or_default(),
        copy_options: args.copy.options(),
    };
    let operation = session.client.ask::<rpc::CloneVm>(request).await?;
    if args.no_wait {
        let sentence =
            follow::with_wait_hint(&format!("cloning {vm} as {name}"), Some(operation.id.as_str()));
        return session.out.done(&OperationView::from(operation), &sentence);
    }
    cloned(session, &operation.id, args).await?;
    let view = VmView::from(session.client.vm(name).await?);
    session
        .out
        .done(&view, &format!("{}, cloned from {vm}", view.sentence()))
}

async fn cloned(session: &Session, id: &str, args: &CloneArgs) -> Result<()> {
    let (client, name) = (&session.client, &args.name);
    // A team cannot read a published template, which is always stopped.
    let is_stopped = !client.vm(&args.vm).await.is_ok_and(|vm| vm.desired_running);
    let (goal, outcome) = match is_stopped {
        true => ("created", "was created"),
        false => ("running", "runs"),
    };
    let what = format!("{name} to be {goal}");
    // The sequel depends on the step, and is added below.
    let wait = Wait::new(session.out, what, Deadline::after(args.timeout)).with_sequel("");
    match follow::until_succeeded(client, id, wait).await {
        Err(mut failure) if matches!(failure.exit, Exit::Interrupted | Exit::TimedOut) => {
            let sequel = match cancel_during_snapshot(client, id).await {
                Ok(true) => {
                    if failure.exit == Exit::Interrupted {
                        Code::Cancelled.as_str().clone_into(&mut failure.code);
                    }
                    format!("{name} was not created")
                }
                _ => format!("the operation continues, `ctl operation cancel {id}` cancels it"),
            };
            Err(failure.followed_by(&sequel))
        }
        ended => match follow::leftovers(&ended?) {
            Some(left) => Err(left.followed_by(&format!("{name} {outcome}"))),
            None => Ok(()),
        },
    }
}

/// Returns whether the clone was cancelled.
async fn cancel_during_snapshot(client: &Client, id: &str) -> Result<bool> {
    let steps = follow::get(client, id).await?.steps;
    if steps.first().is_some_and(|step| step.state == StepState::Done) {
        return Ok(false);
    }
    follow::try_cancel(client, id).await
}
