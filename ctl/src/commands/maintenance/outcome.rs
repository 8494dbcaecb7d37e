//! Turns a maintenance run that has ended or paused into a result, or into an error with its exit code.

use drover_proto::Code;
use drover_proto::v1::{self, MaintenanceState, MaintenanceStep};

use crate::failure::{CliError, Exit, Result, exit_for};
use crate::view::maintenance::output_text;

/// Whether the run is paused for a reason with this code.
pub fn is_paused_with(run: &v1::MaintenanceRun, code: Code) -> bool {
    run.state() == MaintenanceState::Paused
        && run.reason.as_ref().is_some_and(|why| why.code == code.as_str())
}

/// How a command that follows the run ends; `None` if it keeps waiting. An error lacks the remedy.
pub fn verdict(run: &v1::MaintenanceRun) -> Option<Result<()>> {
    let waits = is_paused_with(run, Code::Cancelled) || is_paused_with(run, Code::ClientLost);
    match run.state() {
        MaintenanceState::Running | MaintenanceState::Unspecified => None,
        MaintenanceState::Paused => (!waits).then(|| Err(pause_failure(run))),
        MaintenanceState::Done => Some(Ok(())),
        MaintenanceState::Aborted | MaintenanceState::Expired => {
            let code = (run.reason.as_ref()).map_or(Code::Cancelled.as_str(), |why| why.code.as_str());
            Some(Err(CliError::new(Exit::Aborted, code, ending(run))))
        }
    }
}

/// A line for each host, and the run's summary.
pub fn result_text(run: &v1::MaintenanceRun) -> String {
    let hosts = run.hosts.iter().map(v1::MaintenanceHost::summary);
    hosts.chain([ending(run)]).collect::<Vec<_>>().join("\n")
}

/// The summary of an ended run, and its reason, which names the hosts that stay cordoned.
pub fn ending(run: &v1::MaintenanceRun) -> String {
    match &run.reason {
        Some(why) => format!(
            "{}\nreason: {}",
            run.summary(),
            drover_text::one_line(&why.message)
        ),
        None => run.summary(),
    }
}

/// Appends the remedy, on a line of its own if the message ends with a program's output.
pub fn with_remedy(mut failure: CliError, remedy: Option<String>) -> CliError {
    if let Some(remedy) = remedy {
        let separator = if failure.message.contains('\n') {
            "\n"
        } else {
            "; "
        };
        failure.message += &format!("{separator}{remedy}");
    }
    failure
}

fn pause_failure(run: &v1::MaintenanceRun) -> CliError {
    let why = run.reason.clone().unwrap_or_default();
    let is_named = |entry: &&v1::MaintenanceHost| why.message.starts_with(&format!("{}: ", entry.host));
    let cause = run.failed_hosts().find(is_named);
    let mut lines = vec![format!(
        "maintenance run {} is paused: {}",
        run.number, why.message
    )];
    for entry in run.failed_hosts() {
        if cause != Some(entry) {
            lines.push(entry.summary());
        }
        if !entry.output.is_empty() {
            lines.push(output_text(&entry.host, &entry.output));
        }
    }
    let exit = match (cause.map(v1::MaintenanceHost::step), Code::parse(&why.code)) {
        // As for `ctl host drain`.
        (Some(MaintenanceStep::Draining), _) => Exit::Refused,
        (_, Some(Code::DeadlineExceeded)) => return CliError::timed_out(lines.join("\n")),
        (_, code) => code.map_or(Exit::Failed, exit_for),
    };
    CliError::new(exit, &why.code, lines.join("\n"))
}
