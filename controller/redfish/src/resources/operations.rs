//! The cluster's long-running operations as tasks, whatever their kind.

use drover_proto::v1::{
    CancelOperationRequest, ListOperationsRequest, OperationRecord, OperationState, OperationStep, StepState,
    WatchOperationRequest,
};
use drover_proto::{ApiError, Code};
use serde_json::json;

use super::tasks::{Outcome, Progress, Task};
use crate::protocol::call::Call;
use crate::protocol::fault::Fault;

/// Progress units that each step of an operation contributes to its task.
const STEP_SHARE: u64 = 100;

/// The operations that the caller sees, including migrations and drains.
pub(super) async fn list(call: &Call<'_>) -> Result<Vec<OperationRecord>, Fault> {
    let request = |allow_stale| ListOperationsRequest {
        allow_stale,
        ..ListOperationsRequest::default()
    };
    let mut listed = call.api.list_operations(call.with(request(false))).await;
    // If the leader is too old for this call, this controller answers from its own state.
    if matches!(&listed, Err(status) if ApiError::from(status).code == Code::ProtocolVersion) {
        listed = call.api.list_operations(call.with(request(true))).await;
    }
    Ok(listed?.into_inner().operations)
}

pub(super) async fn find(call: &Call<'_>, id: &str) -> Result<Task, Fault> {
    let request = WatchOperationRequest {
        id: id.to_owned(),
        ..WatchOperationRequest::default()
    };
    let watched = call.api.watch_operation(call.with(request)).await?.into_inner();
    let parts = list(call).await?.into_iter().filter(|part| part.parent == id);
    let subtasks = parts.map(|part| part.id).collect();
    Ok(task(watched.operation.unwrap_or_default(), subtasks))
}

pub(super) async fn cancel(call: &Call<'_>, id: &str) -> Result<(), Fault> {
    let request = CancelOperationRequest {
        request_id: String::new(),
        id: id.to_owned(),
    };
    call.api.cancel_operation(call.with(request)).await?;
    Ok(())
}

fn task(operation: OperationRecord, subtasks: Vec<String>) -> Task {
    let reason = operation.reason.clone().unwrap_or_default();
    let outcome = match operation.state() {
        OperationState::Succeeded => Some(Outcome::Completed),
        OperationState::Cancelled => Some(Outcome::Cancelled(reason.message)),
        OperationState::Failed => Some(Outcome::failed(&reason)),
        // Clients treat any state but `Running` as final, so a task runs until its clean-up is complete.
        OperationState::Running | OperationState::Undoing | OperationState::Unspecified => None,
    };
    let (progress, warnings) = match outcome {
        Some(outcome) => {
            let at_ms = operation.changed_ms;
            (Progress::Ended { at_ms, outcome }, Vec::new())
        }
        None => {
            let done = operation.steps.iter().map(share_done).sum();
            let total = STEP_SHARE * operation.steps.len() as u64;
            let waits = operation.steps.iter().flat_map(|step| &step.waits_for);
            let reasons = operation.reason.iter().chain(waits);
            let warnings = reasons.map(|why| why.message.clone()).collect();
            (Progress::Running { done, total }, warnings)
        }
    };
    Task {
        id: operation.id,
        name: operation.title,
        started_ms: operation.created_ms,
        progress,
        subtasks: (!subtasks.is_empty()).then_some(subtasks),
        warnings,
        side_effects: operation.side_effects,
        details: json!({}),
    }
}

/// The part of [`STEP_SHARE`] that a step has completed.
fn share_done(step: &OperationStep) -> u64 {
    match (step.state(), &step.progress) {
        (StepState::Done, _) => STEP_SHARE,
        (StepState::Running, Some(copy)) => {
            let share = copy.bytes_done.saturating_mul(STEP_SHARE);
            share.checked_div(copy.bytes_total).unwrap_or(0).min(STEP_SHARE)
        }
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{Reason, SnapshotProgress};

    use super::*;

    fn step(state: StepState, bytes_done: u64, bytes_total: u64) -> OperationStep {
        OperationStep {
            state: state.into(),
            progress: Some(SnapshotProgress {
                bytes_done,
                bytes_total,
            }),
            ..OperationStep::default()
        }
    }

    fn task_of(state: OperationState, steps: Vec<OperationStep>) -> Task {
        let reason = Reason {
            code: "no_host".into(),
            message: "no host fits".into(),
            ..Reason::default()
        };
        let operation = OperationRecord {
            state: state.into(),
            steps,
            reason: (state != OperationState::Running).then_some(reason),
            ..OperationRecord::default()
        };
        task(operation, Vec::new())
    }

    #[test]
    fn progress_counts_complete_steps_and_copied_bytes() {
        let steps = vec![
            step(StepState::Done, 0, 0),
            step(StepState::Running, 1 << 30, 4 << 30),
            step(StepState::Running, 0, 0),
            step(StepState::Pending, 0, 0),
        ];
        let progress = task_of(OperationState::Running, steps).progress;
        assert!(matches!(
            progress,
            Progress::Running {
                done: 125,
                total: 400
            }
        ));
    }

    #[test]
    fn failed_task_stays_running_with_a_warning_during_rollback() {
        let undoing = task_of(OperationState::Undoing, Vec::new());
        assert!(matches!(undoing.progress, Progress::Running { .. }));
        assert_eq!(undoing.warnings, ["no host fits"]);
        let failed = task_of(OperationState::Failed, Vec::new());
        assert!(failed.warnings.is_empty());
        assert!(matches!(
            failed.progress,
            Progress::Ended { outcome: Outcome::Failed(why), .. } if why == "no host fits [no_host]"
        ));
    }
}
