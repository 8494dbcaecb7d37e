//! Moving a snapshot. `StoredStep.name` is the snapshot's ID, and `StoredStep.number` that of the move.
//!
//! `RestoreVm` may start a move together with its restore. Then both steps run from the start, and the VM waits for the move.

use drover_proto::text::Text;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CommandResponse, EndSnapshotMove, Snapshot, SnapshotMove, StepState, StoredOperation, StoredStep,
};
use drover_proto::{ApiError, Code};

use super::action::{Action, Claim, Layer, OwnVms, ProgressSource, Status, Work, cancelled, failed};
use super::restore::{Restore, is_stranded};
use super::snapshots::add_snapshot;
use crate::hosts::host_name;
use crate::state::State;
use crate::storage::transfers::check_route;

pub(crate) struct Move;

fn moving<'a>(state: &'a State, step: &StoredStep) -> Option<(&'a Snapshot, &'a SnapshotMove)> {
    let snapshot = state.snapshot(&step.name)?;
    let moving = snapshot.moving.as_ref()?;
    (moving.number == step.number).then_some((snapshot, moving))
}

impl Action for Move {
    fn name(&self) -> &'static str {
        "move-snapshot"
    }

    fn title(&self, step: &StoredStep) -> String {
        format!("copy snapshot {} into its new pool", step.name)
    }

    fn bind(&self, state: &State, response: &CommandResponse, operation: &mut StoredOperation, at: usize) {
        let Some(snapshot) = &response.snapshot else {
            return;
        };
        add_snapshot(state, snapshot, operation);
        operation.steps[at].name.clone_from(&snapshot.id);
        operation.steps[at].number = snapshot.moving.as_ref().map_or(0, |moving| moving.number);
        if let Some(restore) = operation.steps.get_mut(at + 1) {
            restore.set_state(StepState::Running);
            Restore.bind(state, response, operation, at + 1);
        }
    }

    fn examine(&self, state: &State, operation: &StoredOperation, step: &StoredStep) -> Status {
        // A failed restore step makes the engine undo the move. A restore that would wait forever fails the move step.
        let has_restore_failed = (operation.steps.get(1))
            .filter(|restore| !is_stranded(state, restore))
            .is_some_and(|restore| matches!(Restore.examine(state, operation, restore), Status::Failed(_)));
        match state.snapshot(&step.name) {
            _ if has_restore_failed => Status::Done,
            None => cancelled(format!("snapshot {} was deleted", step.name)),
            Some(snapshot) if snapshot.copy_number == step.number => Status::Done,
            Some(_) if moving(state, step).is_some() => Status::Running,
            Some(snapshot) => failed(snapshot.move_failure.as_ref()),
        }
    }

    fn work(&self, state: &State, step: &StoredStep) -> Work {
        let Some((snapshot, moving)) = moving(state, step) else {
            return Work::default();
        };
        let (from, to) = (snapshot.pool.as_str(), moving.pool.as_str());
        match state.snapshot_route(snapshot) {
            Some(route) => Work::on(host_name(route.to), ProgressSource::Content(step.number)),
            None => {
                let why = check_route(state, from, to).err();
                Work::without_host(why.as_ref().map_or_else(Text::default, Text::from), &[from, to])
            }
        }
    }

    /// A snapshot that has moved stays in its new pool.
    fn claim(&self, state: &State, _: &OwnVms, step: &StoredStep) -> Claim {
        match state.snapshot(&step.name) {
            Some(snapshot) if snapshot.copy_number == step.number => Claim::Taken,
            _ => Claim::Own,
        }
    }

    fn undo(&self, state: &State, step: &StoredStep) -> Option<Kind> {
        moving(state, step)?;
        Some(Kind::EndSnapshotMove(EndSnapshotMove {
            snapshot: step.name.clone(),
            number: step.number,
            host: String::new(),
            failure: Some(ApiError::new(Code::Cancelled, "its operation has ended").to_reason()),
        }))
    }

    fn layer(&self) -> Layer {
        Layer::Snapshot
    }
}
