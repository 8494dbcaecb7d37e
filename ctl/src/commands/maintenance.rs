//! `ctl maintenance …`: starts, shows and steers the cluster's maintenance runs.
//!
//! The cluster orders the hosts, drains them and checks them. Only the command of `run --exec` runs on this machine.

mod args;
mod exec;
mod follow;
mod notes;
mod outcome;
mod schedule;
mod shell;
mod start;

use std::time::Duration;

use drover_proto::levels::Since;
use drover_proto::maintenance::FEATURE_LEVEL;
use drover_proto::{Code, rpc, v1};
use drover_views::{MaintenanceRunView, ScheduledMaintenanceView};

pub use self::args::MaintenanceCommand;
use super::Session;
use crate::failure::{CliError, Exit, Result};
use crate::view::maintenance::{RunRow, run_text, schedule_text};

/// `ctl maintenance …`
pub async fn run(session: Session, command: MaintenanceCommand) -> Result<()> {
    let feature = Since::new("maintenance", FEATURE_LEVEL);
    session.client.check_level(Some(feature)).await?;
    match command {
        MaintenanceCommand::Run(args) => start::run(session, &args).await,
        MaintenanceCommand::Status { run } => status(&session, run).await,
        MaintenanceCommand::List => session.out.list_as(read(&session).await?.runs, RunRow::from),
        MaintenanceCommand::Pause => pause(&session).await,
        MaintenanceCommand::Resume { skip, no_wait } => resume(session, skip, no_wait).await,
        MaintenanceCommand::Abort => abort(&session).await,
        MaintenanceCommand::Schedule(args) => schedule::run(&session, args).await,
    }
}

async fn read(session: &Session) -> Result<v1::ListMaintenanceResponse> {
    session
        .client
        .ask::<rpc::ListMaintenance>(Default::default())
        .await
}

async fn status(session: &Session, number: Option<u64>) -> Result<()> {
    let v1::ListMaintenanceResponse { runs, schedule } = read(session).await?;
    let run = (runs.into_iter()).rfind(|run| number.is_none_or(|number| number == run.number));
    if let (Some(number), None) = (number, &run) {
        let message = format!("maintenance run {number} not found; `ctl maintenance list` shows the runs");
        return Err(CliError::with_code(
            Exit::NotFound,
            Code::MaintenanceNotFound,
            message,
        ));
    }
    let run = run.map(MaintenanceRunView::from);
    let text = format!(
        "{}\n\n{}",
        (run.as_ref()).map_or_else(|| "there has been no maintenance run".to_owned(), run_text),
        schedule_text(&ScheduledMaintenanceView::from(schedule))
    );
    session.out.done(&run, &text)
}

async fn pause(session: &Session) -> Result<()> {
    let run = session
        .client
        .ask::<rpc::PauseMaintenance>(Default::default())
        .await?;
    let mut lines = vec![run.summary()];
    lines.extend(run.remedy());
    session
        .out
        .done(&MaintenanceRunView::from(run), &lines.join("\n"))
}

async fn resume(mut session: Session, skip: Vec<String>, no_wait: bool) -> Result<()> {
    let request_id = String::new();
    let request = v1::ResumeMaintenanceRequest { request_id, skip };
    let run = session.client.ask::<rpc::ResumeMaintenance>(request).await?;
    if run.exec && run.client.is_empty() && run.is_unfinished() {
        let text = format!(
            "{}\nthe run has no client; the same `ctl maintenance run --exec` command continues it",
            run.summary()
        );
        return session.out.done(&MaintenanceRunView::from(run), &text);
    }
    if run.exec || no_wait {
        return follow::detach(&session, run);
    }
    let timeout_ms = run.options.as_ref().map_or(0, |options| options.timeout_ms);
    (session.client).wait_out_outages(Duration::from_millis(timeout_ms), session.out);
    follow::to_end(&session, run).await
}

async fn abort(session: &Session) -> Result<()> {
    let run = session
        .client
        .ask::<rpc::AbortMaintenance>(Default::default())
        .await?;
    let text = outcome::ending(&run);
    session.out.done(&MaintenanceRunView::from(run), &text)
}
