//! `ctl migrate … --dry-run`: shows what a migration would be like, and ends as the migration itself would.

use std::time::Duration;

use drover_proto::{Code, rpc};
use drover_views::requests::MigrationRequest;
use drover_views::{DryRunView, ReasonView};

use super::policy::with_advice;
use crate::client::RetryPolicy;
use crate::commands::Session;
use crate::failure::{CliError, Exit, Result, exit_for};

/// Time limit of a dry run, which watches the guest for a second.
const FORECAST_TIMEOUT: Duration = Duration::from_secs(7);

/// Checks a migration or a VMM upgrade without starting it.
pub async fn forecast(session: &Session, new: MigrationRequest) -> Result<DryRunView> {
    let (client, policy) = (&session.client, RetryPolicy::default());
    let answer = client.ask_with::<rpc::ForecastMigration>(new.into(), policy, FORECAST_TIMEOUT);
    Ok(answer.await?.into())
}

/// `ctl migrate … --dry-run`
pub async fn run(session: &Session, new: MigrationRequest) -> Result<()> {
    let view = as_move(forecast(session, new).await?);
    if session.out.json() || !session.out.quiet {
        session.out.show(&view)?;
    }
    verdict(&view)
}

/// A VM that does not run cannot migrate live, and `ctl migrate` moves its volumes instead. The check `move` then decides.
fn as_move(view: DryRunView) -> DryRunView {
    let Some(found) = view.findings.iter().find(|found| found.check == "move").cloned() else {
        return view;
    };
    let message = found.message.clone();
    DryRunView {
        feasible: found.passed,
        works: found.passed,
        refusal: found.code.clone().map(|code| ReasonView { code, message }),
        refusal_field: None,
        findings: vec![found],
        ..view
    }
}

/// A refusal has the exit code that the migration's would have, one that would be given up that of an aborted one, and one of
/// which nothing is known that of what is in the way of knowing.
pub fn verdict(view: &DryRunView) -> Result<()> {
    if let Some(refusal) = &view.refusal {
        let mut failure = failure(refusal, "the migration would be refused");
        failure.field = view.refusal_field.clone().unwrap_or_default();
        return Err(failure);
    }
    if let Some(unknown) = &view.unknown {
        return Err(failure(
            unknown,
            "the VM can migrate, but duration and blackout are unknown",
        ));
    }
    match view
        .forecast
        .as_ref()
        .and_then(|forecast| forecast.reason.as_ref())
    {
        Some(reason) => {
            let message = format!("the migration would be aborted: {}", reason.message);
            let aborted = CliError::new(Exit::Aborted, &reason.code, message);
            Err(with_advice(aborted, &view.vm, view.from == view.to))
        }
        None => Ok(()),
    }
}

fn failure(reason: &ReasonView, what: &str) -> CliError {
    let exit = Code::parse(&reason.code).map_or(Exit::Failed, exit_for);
    CliError::new(exit, &reason.code, format!("{what}: {}", reason.message))
}
