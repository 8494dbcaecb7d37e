//! Follows a maintenance run by long polls. Ctrl-C stops only the waiting.

use std::time::{Duration, Instant};

use drover_proto::maintenance::CLIENT_INTERVAL;
use drover_proto::{rpc, v1};
use drover_views::MaintenanceRunView;

use super::notes::{self, Notes};
use super::outcome;
use crate::commands::{Session, not_too_soon};
use crate::failure::{CliError, Exit, Result};
use crate::interrupt::Interrupts;

/// Length of a long poll while VMs migrate. Their drain is read after each poll, because it does not change the run.
const DRAIN_INTERVAL: Duration = Duration::from_millis(500);

const CONTINUES: &str = "continues without this command; `ctl maintenance status` shows it";

/// Prints the result of a command that does not wait for the run.
pub fn detach(session: &Session, run: v1::MaintenanceRun) -> Result<()> {
    let text = format!("{}\n`ctl maintenance status` shows the progress", run.summary());
    session.out.done(&MaintenanceRunView::from(run), &text)
}

/// Follows a run without a client until it ends or a failure pauses it, and prints the result.
pub async fn to_end(session: &Session, mut run: v1::MaintenanceRun) -> Result<()> {
    let mut interrupts = Interrupts::catch("wait")?;
    let continues = format!("maintenance run {} {CONTINUES}", run.number);
    session.out.note(&format!(
        "following maintenance run {}; it continues if you stop this command",
        run.number
    ));
    notes::name_unpatched(session.out, &run);
    let following = async {
        let mut notes = Notes::new(session);
        loop {
            notes.show(&run).await;
            if let Some(verdict) = outcome::verdict(&run) {
                return Ok(verdict);
            }
            run = next(session, &run).await?;
        }
    };
    let verdict = (interrupts.during(following).await).map_err(|failure| match failure.exit {
        Exit::Interrupted => CliError::interrupted("stopped waiting").followed_by(&continues),
        Exit::Unreachable => failure.followed_by(&continues),
        _ => failure,
    })?;
    let (text, remedy) = (outcome::result_text(&run), run.remedy());
    if verdict.is_ok() || session.out.json() {
        session.out.done(&MaintenanceRunView::from(run), &text)?;
    }
    verdict.map_err(|failure| outcome::with_remedy(failure, remedy))
}

/// The run after its next change, or after a short time without one.
pub async fn next(session: &Session, seen: &v1::MaintenanceRun) -> Result<v1::MaintenanceRun> {
    let wait = match seen.hosts.iter().any(notes::moves_vms) {
        true => DRAIN_INTERVAL,
        false => CLIENT_INTERVAL,
    };
    watch(session, seen, wait, "").await
}

/// One long poll. A `client` that is not empty tells the cluster that this client is still there.
pub async fn watch(
    session: &Session,
    seen: &v1::MaintenanceRun,
    wait: Duration,
    client: &str,
) -> Result<v1::MaintenanceRun> {
    let request = v1::WatchMaintenanceRequest {
        number: seen.number,
        seen_revision: seen.revision,
        wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
        client: client.to_owned(),
    };
    let asked = Instant::now();
    let answer = session.client.ask::<rpc::WatchMaintenance>(request).await;
    if !answer.as_ref().is_ok_and(|run| run.revision != seen.revision) {
        not_too_soon(asked).await;
    }
    answer
}
