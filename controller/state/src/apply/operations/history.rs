//! Stores operations, ends them, and bounds their history.

use drover_proto::Code;
use drover_proto::v1::{OperationState, Reason, StepState, StoredOperation, StoredStep, Vm};

use crate::apply::side_effects::forget_undone_effects;
use crate::apply::{Tx, reason};
use crate::event_kind;
use crate::limits::{
    OPERATION_STEPS_KEPT_MAX, OPERATIONS_ENDED_MAX, OPERATIONS_ENDED_OF_TEAM_USER_MAX,
    OPERATIONS_ENDED_SCHEDULED_MAX,
};
use crate::operations::outcome;
use crate::operations::table::{OperationBy, id_of};
use crate::state::spec_of;

impl Tx<'_> {
    /// Returns the ID of the new operation.
    pub(super) fn insert_operation(&mut self, mut operation: StoredOperation) -> String {
        self.state.last_operation += 1;
        operation.number = self.state.last_operation;
        operation.set_state(OperationState::Running);
        self.caller.clone_into(&mut operation.requested_by);
        operation.of_team = self.is_called_by_team();
        operation.created_ms = self.now_ms;
        let id = id_of(&operation);
        let message = format!("{} started {id}: {}", self.caller, operation.title);
        self.event(
            event_kind!("operation.started"),
            format!("operation/{id}"),
            message,
        );
        self.store_operation(operation);
        id
    }

    pub(super) fn store_operation(&mut self, mut operation: StoredOperation) {
        operation.changed_ms = self.now_ms;
        operation.revision += 1;
        let problems = operation.steps.iter_mut().map(|step| &mut step.problem);
        for why in problems.chain([&mut operation.reason]) {
            *why = why.take().map(|why| self.stored(why));
        }
        operation.notes = operation
            .notes
            .into_iter()
            .map(|note| self.stored(note))
            .collect();
        self.state.operations.insert(operation.number, operation);
    }

    /// Moves an operation into the history. Evicts the oldest entry if the history, or this entry's share of it, is full.
    pub(super) fn finish_operation(&mut self, mut operation: StoredOperation) {
        let state = outcome(operation.reason.as_ref());
        let result = match (state, &operation.reason) {
            (OperationState::Failed, Some(why)) => format!("has failed [{}]", why.code),
            (OperationState::Cancelled, _) => "was cancelled".to_owned(),
            _ => "has succeeded".to_owned(),
        };
        let is_incomplete = operation.steps.iter().any(|step| step.problem.is_some());
        let remark = if is_incomplete {
            ", with an incomplete clean-up"
        } else {
            ""
        };
        let id = id_of(&operation);
        let message = format!("{id} {result}{remark}: {}", operation.title);
        operation.set_state(state);
        (operation.request, operation.end_event) = (None, self.take_id());
        operation.token_roles.clear();
        forget_undone_effects(&mut operation);
        if operation.steps.len() > OPERATION_STEPS_KEPT_MAX {
            // Keep the steps that report a leftover object or side effects first.
            operation
                .steps
                .sort_by_key(|step| step.problem.is_none() && step.side_effects.is_empty());
            operation.steps.truncate(OPERATION_STEPS_KEPT_MAX);
            operation.subjects.truncate(OPERATION_STEPS_KEPT_MAX);
            if operation.vms.len() > OPERATION_STEPS_KEPT_MAX {
                // An operation without VMs is visible only to its own user and to cluster-wide roles.
                operation.vms.clear();
            }
        }
        self.event(event_kind!("operation.ended"), format!("operation/{id}"), message);
        let user = operation.requested_by.clone();
        self.store_operation(operation);
        self.drop_oldest_operations(
            OperationBy::EndedOfTeamUser,
            &user,
            OPERATIONS_ENDED_OF_TEAM_USER_MAX,
        );
        if !self.state.backups.stores.is_empty() {
            self.drop_oldest_operations(OperationBy::EndedScheduled, "", OPERATIONS_ENDED_SCHEDULED_MAX);
        }
        self.drop_oldest_operations(OperationBy::Ended, "", OPERATIONS_ENDED_MAX);
    }

    fn drop_oldest_operations(&mut self, by: OperationBy, name: &str, kept: usize) {
        let ended = self.state.operations.tagged(by, name);
        for (_, number) in ended.keys().take(ended.len().saturating_sub(kept)) {
            self.state.operations.remove(number);
        }
    }

    /// Stores the last labels of a VM that is being removed. They decide who sees its operations from now on.
    pub(crate) fn keep_labels_in_operations(&mut self, vm: &Vm) {
        let spec = spec_of(vm);
        for (_, number) in self.state.operations.tagged(OperationBy::Vm, &spec.uuid).keys() {
            let vms = self.state.operations.get_mut(number).into_iter();
            for then in vms.flat_map(|operation| &mut operation.vms) {
                if then.uuid == spec.uuid {
                    then.labels.clone_from(&spec.labels);
                }
            }
        }
    }

    /// Ends the active operations of a restored backup. Nothing is undone: they may have succeeded since, and their objects
    /// may hold data by now.
    pub(crate) fn end_restored_operations(&mut self) {
        let active = self.state.operations.find(OperationBy::Active, "");
        for mut operation in active.cloned().collect::<Vec<_>>() {
            for step in &mut operation.steps {
                if matches!(step.state(), StepState::Running | StepState::Undoing) {
                    step.set_state(StepState::Failed);
                }
            }
            let message = "the cluster was restored from a backup, so the outcome is unknown and nothing was undone; check the operation's subjects, and delete those that you do not need";
            operation.reason = Some(reason(Code::Recovering, message));
            self.finish_operation(operation);
        }
    }
}

/// Finishes undoing a step. `problem` is the reason why its object could not be removed, if any.
pub(super) fn settle(step: &mut StoredStep, problem: Option<Reason>) {
    if problem.is_some() {
        step.set_state(StepState::Failed);
    } else if step.state() != StepState::Failed {
        step.set_state(StepState::Undone);
    }
    (step.settled, step.problem) = (true, problem);
}
