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
            Some(Err(CliError::new(Exit::Aborted, code, early_end(run))))
        }
    }
}

/// A line for each host, and the run's summary.
pub fn result_text(run: &v1::MaintenanceRun) -> String {
    let hosts = run.hosts.iter().map(v1::MaintenanceHost::summary);
    hosts.chain([run.summary()]).collect::<Vec<_>>().join("\n")
}

/// Describes a run that was aborted or has expired, and names the hosts that it leaves cordoned.
pub fn early_end(run: &v1::MaintenanceRun) -> String {
    let mut lines = vec![run.summary()];
    lines.extend(run.reason.as_ref().map(|why| format!("reason: {}", why.message)));
    for entry in &run.hosts {
        if entry.began_ms != 0 && !entry.step().is_final() {
            let host = &entry.host;
            lines.push(format!("{host} stays cordoned until `ctl host restore {host}`"));
        }
    }
    lines.join("\n")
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
    let has_caused =
        |entry: &&v1::MaintenanceHost| (entry.failure.as_ref()).is_some_and(|own| own.code == why.code);
    let cause = run.failed_hosts().find(has_caused);
    let place = cause.map_or_else(String::new, |entry| format!(" at {}", entry.host));
    let mut lines = vec![format!(
        "maintenance run {} is paused{place}: {}",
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
