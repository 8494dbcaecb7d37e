//! Waiting for an operation of any kind, with its progress, and cancelling it on Ctrl-C.
//!
//! ```text
//! running ─┬─► succeeded
//!          └─► undoing ─► failed or cancelled      the wait for the undoing is limited to UNDO_TIMEOUT
//! ```

use std::cell::Cell;
use std::time::Duration;

use drover_proto::{ApiError, Code, rpc, v1};
use drover_views::{OperationState, OperationView, StepState};

use super::unrecorded::Job;
use crate::client::Client;
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::side_effects;
use crate::wait::{Wait, WaitStatus};

/// One long poll. Notes are printed only between two polls.
const POLL_TIME: Duration = Duration::from_secs(1);
/// Pause between two long polls. It delays the end of a command.
const POLL_PAUSE: Duration = Duration::from_millis(10);
/// How long a command waits for steps to be undone. A host that is down can delay that without limit.
pub const UNDO_TIMEOUT: Duration = Duration::from_secs(60);

/// The work that a request has started.
#[derive(Clone, Copy)]
pub struct Started<'a> {
    /// The ID of its operation; `None` if the cluster has recorded none.
    operation: Option<&'a str>,
    job: Job<'a>,
}

impl<'a> Started<'a> {
    /// The operation that the response names, or else `job`.
    pub fn new(operation: Option<&'a str>, job: Job<'a>) -> Self {
        Self { operation, job }
    }

    /// Waits for its success. Ctrl-C only stops waiting.
    pub async fn wait(self, client: &Client, wait: Wait) -> Result<()> {
        let Some(id) = self.operation else {
            return self.job.wait(client, wait).await;
        };
        let ended = until_succeeded(client, id, wait).await;
        ended.map(drop).map_err(|failure| self.of_job(failure))
    }

    /// Gives a failure the code and the exit code that the command also has without an operation.
    fn of_job(self, mut failure: CliError) -> CliError {
        let is_cancelled = failure.code == Code::Cancelled.as_str();
        let code = match self.job {
            Job::VolumeMove(_) if failure.exit == Exit::Refused => {
                failure.exit = Exit::Failed;
                return failure;
            }
            Job::Snapshot(_) if is_cancelled => Code::SnapshotNotReady,
            Job::Restore(_) if is_cancelled => Code::VmStopped,
            Job::VolumeCreation(_) if is_cancelled => Code::VolumeNotFound,
            _ => return failure,
        };
        code.as_str().clone_into(&mut failure.code);
        failure
    }

    /// Waits for its success. Ctrl-C cancels it, and the result is then `cancelled`, unless it was too late.
    pub async fn wait_or_cancel(self, client: &Client, wait: Wait, cancelled: CliError) -> Result<()> {
        if let Some(id) = self.operation {
            let ended = until_succeeded_or_cancel(client, id, wait, cancelled).await;
            return ended.map(drop).map_err(|failure| self.of_job(failure));
        }
        match self.job.wait(client, wait.clone()).await {
            Err(failure) if failure.exit == Exit::Interrupted => note_cancelling(&wait),
            ended => return ended,
        }
        self.job.cancel(client, wait).await.and(Err(cancelled))
    }
}

/// [`until_succeeded`], but Ctrl-C cancels the operation. The result is then `cancelled`, unless it was too late.
pub async fn until_succeeded_or_cancel(
    client: &Client,
    id: &str,
    wait: Wait,
    cancelled: CliError,
) -> Result<OperationView> {
    match until_succeeded(client, id, wait.clone()).await {
        Err(failure) if failure.exit == Exit::Interrupted => note_cancelling(&wait),
        ended => return ended,
    }
    if !try_cancel(client, id).await? {
        return until_succeeded(client, id, wait).await;
    }
    let wait = Wait {
        what: format!("operation {id} to be undone"),
        deadline: wait.deadline.within(UNDO_TIMEOUT),
        sequel: "it was cancelled, and its cleanup continues".to_owned(),
        ..wait
    };
    match until_ended(client, id, wait).await {
        Ok(ended) if ended.state == OperationState::Succeeded => Ok(ended),
        // It had failed before, and keeps its object.
        Ok(ended) if ended.state == OperationState::Failed => Err(failure(&ended)),
        Ok(ended) => Err(leftovers(&ended).map_or(cancelled, |left| CliError::interrupted(left.message))),
        Err(failure) => Err(CliError::interrupted(failure.message)),
    }
}

fn note_cancelling(wait: &Wait) {
    let note = format!("cancelling {} (Ctrl-C again: stop waiting)", wait.what);
    wait.out.note(&note);
}

/// What a command prints if it does not wait: `sentence`, and the ID of the operation if there is one.
pub fn with_wait_hint(sentence: &str, operation: Option<&str>) -> String {
    match operation {
        Some(id) => format!("{sentence}; see `ctl operation wait {id}`"),
        None => sentence.to_owned(),
    }
}

/// The operation as it is now.
pub async fn get(client: &Client, id: &str) -> Result<OperationView> {
    Ok(poll(client, id, 0, Duration::ZERO).await?.0.into())
}

async fn poll(client: &Client, id: &str, seen: u64, time: Duration) -> Result<(v1::OperationRecord, u64)> {
    let request = v1::WatchOperationRequest {
        id: id.to_owned(),
        seen,
        wait_ms: u32::try_from(time.as_millis()).unwrap_or(u32::MAX),
    };
    let answer = client.ask::<rpc::WatchOperation>(request).await?;
    Ok((answer.operation.unwrap_or_default(), answer.seen))
}

/// Cancels the operation, without waiting.
pub async fn cancel(client: &Client, id: &str) -> Result<OperationView> {
    let request = v1::CancelOperationRequest {
        request_id: String::new(),
        id: id.to_owned(),
    };
    Ok(client.ask::<rpc::CancelOperation>(request).await?.into())
}

/// Like [`cancel`], but returns false if it is too late.
pub async fn try_cancel(client: &Client, id: &str) -> Result<bool> {
    let too_late = [Code::OperationEnded, Code::OperationConflict].map(Code::as_str);
    match cancel(client, id).await {
        Err(failure) if too_late.contains(&failure.code.as_str()) => Ok(false),
        cancelled => cancelled.map(|_| true),
    }
}

/// Waits until the operation has ended, with any result.
pub async fn until_ended(client: &Client, id: &str, wait: Wait) -> Result<OperationView> {
    until(client, id, wait, OperationView::has_ended).await
}

/// Waits until the operation has ended, and prints its notes. Its failure or cancellation is an error.
pub async fn until_succeeded(client: &Client, id: &str, wait: Wait) -> Result<OperationView> {
    let out = wait.out;
    let is_decided = |seen: &OperationView| seen.has_ended() || is_failing(seen);
    let mut seen = until(client, id, wait.clone(), is_decided).await?;
    if !seen.has_ended() {
        let wait = Wait {
            deadline: wait.deadline.within(UNDO_TIMEOUT),
            ..wait
        };
        match until_ended(client, id, wait).await {
            Ok(ended) => seen = ended,
            Err(error) if error.exit == Exit::Interrupted => return Err(error),
            Err(_) => return Err(failure(&seen).followed_by("the cleanup continues")),
        }
    }
    if seen.state != OperationState::Succeeded {
        return Err(failure(&seen));
    }
    for note in &seen.notes {
        match Code::parse(&note.code) {
            Some(Code::SettingChanged | Code::SettingKept | Code::SettingOmitted) => out.note(&note.message),
            _ => Output::warn(&note.message),
        }
    }
    Ok(seen)
}

fn is_failing(operation: &OperationView) -> bool {
    operation.state == OperationState::Undoing && operation.reason.is_some()
}

async fn until(
    client: &Client,
    id: &str,
    wait: Wait,
    is_done: impl Fn(&OperationView) -> bool,
) -> Result<OperationView> {
    let wait = Wait {
        interval: POLL_PAUSE,
        ..wait
    };
    let (seen, deadline) = (Cell::new(0), wait.deadline);
    let effects = Cell::new(Vec::new());
    let ask = async || {
        let time = deadline.left().map_or(POLL_TIME, |left| left.min(POLL_TIME));
        let (operation, fingerprint) = poll(client, id, seen.get(), time).await?;
        seen.set(fingerprint);
        effects.set(operation.side_effects.clone());
        Ok::<_, CliError>(OperationView::from(operation))
    };
    let status = |operation: &OperationView| match is_done(operation) {
        true => WaitStatus::Done,
        false => progress(operation),
    };
    let ended = wait.until(ask, status).await;
    // The rollback of a failing operation removes effects, and the caller waits for it next.
    if !ended.as_ref().is_ok_and(is_failing) {
        side_effects::report(&effects.take());
    }
    match ended {
        Err(failure) if failure.exit == Exit::Unreachable => {
            Err(failure.followed_by(&format!("see `ctl operation show {id}` later")))
        }
        ended => ended,
    }
}

fn progress(operation: &OperationView) -> WaitStatus {
    let Some(step) = operation.current_step() else {
        return WaitStatus::Pending(String::new());
    };
    match (&step.waits_for, step.progress) {
        (None, Some(progress)) if progress.bytes_total > 0 => WaitStatus::Progress(progress),
        _ => WaitStatus::Pending(step.line()),
    }
}

/// The error of an operation that has failed or was cancelled.
pub fn failure(operation: &OperationView) -> CliError {
    let OperationView { id, title, .. } = operation;
    let (code, why) = match &operation.reason {
        Some(reason) => (reason.code.as_str(), format!(": {}", reason.message)),
        None => (Code::Cancelled.as_str(), String::new()),
    };
    let (exit, result) = match (operation.state, Code::parse(code)) {
        (OperationState::Cancelled, _) | (OperationState::Undoing, Some(Code::Cancelled)) => {
            (Exit::Refused, "was cancelled")
        }
        // These have the same exit code whether they refuse the request or a later step.
        (_, Some(Code::NoHostFits | Code::VmExists | Code::VolumeExists)) => (Exit::Refused, "failed"),
        _ => (Exit::Failed, "failed"),
    };
    let left = leftovers(operation).map(|left| left.message);
    CliError::new(exit, code, format!("operation {id} ({title}) {result}{why}"))
        .followed_by(&left.unwrap_or_default())
}

/// What the cleanup could not remove. An operation ends all the same, and may have succeeded.
pub fn leftovers(operation: &OperationView) -> Option<CliError> {
    let mut failed = operation
        .steps
        .iter()
        .filter(|step| step.state == StepState::Failed);
    let (step, why) = failed.find_map(|step| Some((step, step.waits_for.as_ref()?)))?;
    let message = format!(
        "the cleanup of step \"{}\" is incomplete: {}; see `ctl operation show {}`",
        step.title, why.message, operation.id
    );
    Some(ApiError::reported(&why.code, message).into())
}
