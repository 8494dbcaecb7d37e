//! The VMs that a drain with `--on-stuck stop` has shut down, and that must run again elsewhere.

use std::time::Duration;

use drover_proto::Code;
use drover_proto::v1::{self, DrainPhase};
use drover_views::{DrainedVmView, VmState};

use super::drain_progress::DrainProgress;
use crate::commands::Session;
use crate::failure::{CliError, Exit, Result};
use crate::wait::{Deadline, Wait, WaitStatus};

/// Maximum time for these VMs to start.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);

/// The VMs of an empty host that do not run again yet.
fn restarting(host: &v1::Host) -> Vec<DrainedVmView> {
    let drain = host
        .drain
        .iter()
        .filter(|drain| drain.phase() == DrainPhase::Empty);
    let vms = drain.flat_map(|drain| drain.vms.clone()).map(DrainedVmView::from);
    vms.filter(|vm| vm.restarting).collect()
}

/// Names the VMs whose fate is still open.
fn undecided(host: &v1::Host) -> Vec<String> {
    let vms = restarting(host).into_iter().filter(|vm| vm.reason.is_none());
    vms.map(|vm| vm.vm).collect()
}

/// The host once each such VM runs or has a reason, or when the time is over.
pub async fn settled(
    session: &Session,
    name: &str,
    host: v1::Host,
    progress: &mut DrainProgress,
    deadline: Deadline,
) -> Result<v1::Host> {
    let names = undecided(&host);
    if names.is_empty() {
        return Ok(host);
    }
    let deadline = deadline.within(RESTART_TIMEOUT);
    let status = |host: &v1::Host| {
        progress.report(session.out, host, DrainPhase::Moving);
        match undecided(host).is_empty() || deadline.has_passed() {
            true => WaitStatus::Done,
            false => WaitStatus::Pending(String::new()),
        }
    };
    let what = format!("{} to run again", names.join(", "));
    let wait = Wait::new(session.out, what, Deadline::never());
    let wait = wait.with_sequel(format!(
        "{name} itself is empty, `ctl host show {name}` shows its VMs"
    ));
    wait.until(async || session.client.host(name).await, status).await
}

/// A line for each VM that can run only on the drained host.
///
/// # Errors
/// Another VM does not run.
pub async fn check(session: &Session, name: &str, host: &v1::Host) -> Result<Vec<String>> {
    let (mut lines, mut failure) = (Vec::new(), None);
    for drained in restarting(host) {
        let vm = &drained.vm;
        lines.push(match &drained.reason {
            Some(why) if why.code == Code::NoHostFits.as_str() => {
                format!(
                    "{vm} was shut down, and stays off until `ctl host restore {name}`: {}",
                    why.message
                )
            }
            Some(why) => {
                failure = Some(CliError::new(Exit::Failed, &why.code, ""));
                format!(
                    "{vm} was shut down, and does not run again: {}",
                    drover_text::one_line(&why.message)
                )
            }
            None => {
                failure.get_or_insert_with(|| CliError::timed_out(""));
                format!(
                    "{vm} was shut down, and does not run yet: {}",
                    state_of(session, vm).await
                )
            }
        });
    }
    match failure {
        Some(failure) => Err(CliError {
            message: format!("{name} itself is empty, but {}", lines.join("; ")),
            ..failure
        }),
        None => Ok(lines),
    }
}

async fn state_of(session: &Session, name: &str) -> String {
    match session.client.vm(name).await {
        Ok(vm) => {
            let why = (vm.reason.as_ref()).map_or_else(String::new, |why| {
                format!(" ({})", drover_text::one_line(&why.message))
            });
            format!("it is {}{why}", VmState::from(vm.state()))
        }
        Err(failure) => failure.message,
    }
}
