//! `ctl alert …`, and the warnings of `ctl cluster status`.

use std::time::Duration;

use clap::Subcommand;
use drover_proto::{rpc, v1};
use drover_views::ProblemListView;

use super::Session;
use super::silence::{self, SilenceCommand};
use crate::client::RetryPolicy;
use crate::failure::Result;
use crate::output::Output;
use crate::view::problem::urgency;

/// Maximum number of problems of one kind that get a note.
const NOTES_PER_KIND_MAX: usize = 3;
/// How long `ctl cluster status` waits for the problems. It covers a controller's wait for an election.
const REMARK_TIMEOUT: Duration = Duration::from_secs(8);

/// `ctl alert …`
#[derive(Debug, Subcommand)]
pub enum AlertCommand {
    /// List the current problems, with their remedies
    #[command(alias = "ls")]
    List,
    #[command(flatten)]
    Silences(SilenceCommand),
}

/// `ctl alert …`
pub async fn run(session: &Session, command: AlertCommand) -> Result<()> {
    match command {
        AlertCommand::List => list(session).await,
        AlertCommand::Silences(command) => silence::run(session, command).await,
    }
}

async fn list(session: &Session) -> Result<()> {
    let request = v1::ListProblemsRequest { allow_stale: false };
    let list = ProblemListView::from(session.client.ask::<rpc::ListProblems>(request).await?);
    session.out.list(&list.problems)?;
    explain(session.out, &list);
    Ok(())
}

/// Notes the problems below the cluster's status. `allow_stale`: the status is not the leader's.
pub async fn remark_on_cluster(session: &Session, allow_stale: bool) {
    if !session.out.is_verbose() {
        return;
    }
    let request = v1::ListProblemsRequest { allow_stale };
    let asked =
        (session.client).ask_with::<rpc::ListProblems>(request, RetryPolicy::ONE_ROUND, REMARK_TIMEOUT);
    match Box::pin(asked).await.map(ProblemListView::from) {
        Ok(list) => explain(session.out, &list),
        Err(failure) => Output::warn(&format!("cannot list the problems: {}", failure.message)),
    }
}

/// Notes the detail, the remedy and the runbook of the first problems of each kind, and warns if the list is incomplete.
fn explain(out: Output, list: &ProblemListView) {
    for group in list.problems.chunk_by(|one, next| one.kind == next.kind) {
        for problem in group.iter().take(NOTES_PER_KIND_MAX) {
            let detail = problem.detail.as_ref().map(|detail| format!(": {detail}"));
            let (urgency, detail) = (urgency(problem), detail.unwrap_or_default());
            out.note(&format!(
                "{urgency}: {}{detail} [{}]",
                problem.title, problem.kind
            ));
            if !problem.planned {
                out.note(&format!("    fix: {} ({})", problem.remedy, problem.runbook));
            }
        }
        let kind = list.kinds.iter().find(|kind| kind.kind == group[0].kind);
        if let Some(kind) = kind.filter(|_| group.len() > NOTES_PER_KIND_MAX) {
            out.note(&format!(
                "{} {}; `ctl alert list` names all",
                group.len(),
                kind.plural
            ));
        }
    }
    // Scripts get this warning too, because they would take an empty list for good news.
    if let Some(why) = &list.incomplete {
        Output::warn(why);
    }
}
