//! A migration as it goes on: each change by a long poll, which any controller answers, the next one when the leader has changed.

use std::time::Instant;

use drover_proto::{Code, rpc, v1};
use drover_views::{MigrationPhase, MigrationView, prefixed};
use tokio::signal::unix::{SignalKind, signal};

use super::policy::with_advice;
use super::progress::Progress;
use crate::commands::{Session, not_too_soon};
use crate::failure::{CliError, Exit, Result};
use crate::wait::Deadline;

/// One long poll; also how long a controller that hangs can go unnoticed, beside the time that any call may take.
const WAIT_MS: u32 = 5_000;

/// Waits for changes of a migration.
pub struct MigrationWatcher {
    id: String,
    seen: u64,
    /// The time of the last request, unless it was answered with news.
    asked: Option<Instant>,
}

impl MigrationWatcher {
    /// Nothing of migration `id` was seen yet: the first request is answered at once.
    pub fn new(id: &str) -> Self {
        Self {
            id: id.to_owned(),
            seen: 0,
            asked: None,
        }
    }

    /// Waits until something is new, and gives it; now and then what is known already. Cancel-safe: what is dropped is
    /// seen by the next call.
    pub async fn next(&mut self, session: &Session) -> Result<MigrationView> {
        if let Some(asked) = self.asked {
            not_too_soon(asked).await;
        }
        self.asked = Some(Instant::now());
        let request = v1::WatchMigrationRequest {
            id: self.id.clone(),
            seen: self.seen,
            wait_ms: WAIT_MS,
        };
        let answer = session.client.ask::<rpc::WatchMigration>(request).await?;
        self.asked.take_if(|_| answer.seen != self.seen);
        self.seen = answer.seen;
        Ok(MigrationView::from(answer.migration.unwrap_or_default()))
    }
}

/// The error of a migration that continues but cannot be watched any more.
pub fn watch_lost(id: &str, mut failure: CliError) -> CliError {
    failure.message = format!(
        "cannot watch {id} any more, the migration continues: {}",
        failure.message
    );
    failure
}

/// The failure of a migration that ended aborted. `cancelled`: this process had asked for it.
pub fn aborted(ended: &MigrationView, cancelled: bool) -> CliError {
    let (code, why) = match &ended.reason {
        Some(reason) => (reason.code.as_str(), format!(": {}", reason.message)),
        None => ("aborted", String::new()),
    };
    let exit = if cancelled && code == Code::Cancelled.as_str() {
        Exit::Interrupted
    } else {
        Exit::Aborted
    };
    let during = prefixed(" during ", ended.ended_in);
    let MigrationView { id, vm, from, .. } = ended;
    let message = format!("{id} was aborted{during}, {vm} stays on {from}{why}");
    CliError::new(exit, code, message)
}

/// `ctl migration show ID --follow`: to the migration's end, whose exit code is ours. Ctrl-C only stops following.
pub async fn follow(session: &Session, id: &str, deadline: Deadline) -> Result<()> {
    let mut interrupts =
        signal(SignalKind::interrupt()).map_err(|error| CliError::io("cannot handle Ctrl-C", &error))?;
    let mut progress = Progress::new(session.out);
    let mut watcher = MigrationWatcher::new(id);
    let mut last: Option<MigrationView> = None;
    let ended = loop {
        let next = tokio::select! {
            next = watcher.next(session) => next,
            () = deadline.passed() => break Err(timed_out(deadline, id, last.as_ref())),
            _ = interrupts.recv() => break Err(stopped(id, last.as_ref())),
        };
        match next {
            Ok(view) if last.as_ref() != Some(&view) => {
                if session.out.json() {
                    session.out.stream(&view, "")?;
                }
                progress.show(&view);
                let ended = view.ended();
                last = Some(view.clone());
                if ended {
                    break Ok(view);
                }
            }
            Ok(_) => {}
            Err(failure) if last.is_some() => break Err(watch_lost(id, failure)),
            Err(failure) => break Err(failure),
        }
    };
    progress.finish();
    let ended = ended?;
    if session.out.is_verbose() {
        session.out.show(&ended)?;
    }
    if ended.phase == MigrationPhase::Done {
        return Ok(());
    }
    Err(with_advice(
        aborted(&ended, false),
        &ended.vm,
        ended.from == ended.to,
    ))
}

/// The error of a watch that Ctrl-C has ended.
pub fn stopped(id: &str, last: Option<&MigrationView>) -> CliError {
    let phase = last.map_or_else(String::new, |view| format!(" ({})", view.phase));
    CliError::interrupted(format!("stopped watching {id}{phase}, the migration continues"))
}

/// The error of a migration that has not ended by the deadline.
pub fn timed_out(deadline: Deadline, id: &str, last: Option<&MigrationView>) -> CliError {
    let phase = last.map_or_else(String::new, |view| format!(" ({})", view.phase));
    let sequel = format!("the migration continues, `ctl migration show {id} --follow` shows its progress");
    deadline.error(&format!("{id}{phase}"), &sequel)
}

#[cfg(test)]
mod tests {
    use drover_views::ReasonView;

    use super::*;

    fn ended(code: &str) -> MigrationView {
        let mut view = MigrationView::from(v1::Migration {
            id: "m1".to_owned(),
            vm: "vm1".to_owned(),
            from: "host1".to_owned(),
            phase: v1::MigrationPhase::Aborted.into(),
            ended_in: v1::MigrationPhase::PreCopy.into(),
            ..Default::default()
        });
        view.reason = Some(ReasonView {
            code: code.to_owned(),
            message: "because".to_owned(),
        });
        view
    }

    #[test]
    fn an_abort_has_its_exit_code_and_an_own_cancel_another() {
        assert_eq!(aborted(&ended("link_lost"), false).exit, Exit::Aborted);
        assert_eq!(aborted(&ended("cancelled"), false).exit, Exit::Aborted);
        assert_eq!(aborted(&ended("cancelled"), true).exit, Exit::Interrupted);
        assert_eq!(aborted(&ended("link_lost"), true).exit, Exit::Aborted);
        let failure = aborted(&ended("link_lost"), false);
        assert_eq!(failure.code, "link_lost");
        assert_eq!(
            failure.message,
            "m1 was aborted during pre-copy, vm1 stays on host1: because"
        );
    }
}
