//! The stored operations and their index. `apply` finds them only through the index, and never scans the history.

use drover_proto::v1::{OperationState, StoredOperation, StoredStep};
use drover_proto::{ApiError, Code, text};

use crate::fields::quoted;
use crate::state::State;
use crate::state::backups::{MAINTAIN_STEP, TAKE_STEP};
use crate::state::collections::{Row, Tag};

/// Index keys of the operations table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OperationBy {
    Active,
    /// Active operations, by subject.
    Subject,
    /// Active client-driven operations.
    Client,
    /// Active operations, by the user who started them.
    User,
    /// Operations that are cleaning up.
    Undoing,
    /// Ended operations, in the order in which they ended.
    Ended,
    /// Ended operations of users with label-scoped roles, by user.
    EndedOfTeamUser,
    /// Ended backup and maintenance operations that the leader scheduled.
    EndedScheduled,
    /// Operations by the UUID of each of their VMs.
    Vm,
    /// Operations by the ID of each of their migrations.
    Migration,
}

impl Row for StoredOperation {
    type By = OperationBy;
    type Totals = ();

    fn tags(&self) -> Vec<Tag<'_, OperationBy>> {
        let vms = self.vms.iter().map(|vm| (OperationBy::Vm, vm.uuid.as_str(), 0));
        let mut tags: Vec<_> = vms.collect();
        for subject in &self.subjects {
            tags.extend(is_active(self).then_some((OperationBy::Subject, subject.as_str(), 0)));
            tags.extend(
                subject
                    .strip_prefix("migration/")
                    .map(|id| (OperationBy::Migration, id, 0)),
            );
        }
        if is_active(self) {
            tags.push((OperationBy::Active, "", 0));
            tags.push((OperationBy::User, self.requested_by.as_str(), 0));
            tags.extend((self.state() == OperationState::Undoing).then_some((OperationBy::Undoing, "", 0)));
            tags.extend(is_client_driven(self).then_some((OperationBy::Client, "", 0)));
        } else {
            tags.push((OperationBy::Ended, "", self.end_event));
            tags.extend(is_scheduled(self).then_some((OperationBy::EndedScheduled, "", self.end_event)));
            if self.of_team {
                tags.push((
                    OperationBy::EndedOfTeamUser,
                    self.requested_by.as_str(),
                    self.end_event,
                ));
            }
        }
        tags
    }
}

pub(crate) fn is_active(operation: &StoredOperation) -> bool {
    matches!(
        operation.state(),
        OperationState::Running | OperationState::Undoing
    )
}

/// Whether the operation takes or maintains backups. It blocks no command, and is retried after an interruption.
pub(crate) fn is_background(operation: &StoredOperation) -> bool {
    (operation.steps.iter()).any(|step| [TAKE_STEP, MAINTAIN_STEP].contains(&step.action.as_str()))
}

fn is_scheduled(operation: &StoredOperation) -> bool {
    operation.requested_by == "leader" && is_background(operation)
}

pub(crate) fn is_client_driven(operation: &StoredOperation) -> bool {
    operation.idle_timeout_ms > 0
}

pub(crate) fn id_of(operation: &StoredOperation) -> String {
    format!("o{}", operation.number)
}

/// The error for an unknown operation, and for one that the caller may not see.
pub fn operation_not_found(id: &str) -> ApiError {
    let message = format!("operation {} not found, or it ended long ago", quoted(id));
    ApiError::new(Code::OperationNotFound, message).field("id")
}

impl State {
    pub(crate) fn active_operations(&self) -> usize {
        self.operations.tagged(OperationBy::Active, "").len()
    }

    /// One stored operation, by its ID ("o7").
    pub(crate) fn stored_operation(&self, id: &str) -> Option<&StoredOperation> {
        let number: u64 = id.strip_prefix('o')?.parse().ok()?;
        self.operations.get(&number).filter(|found| id_of(found) == id)
    }

    /// The active operations on an object such as `vm/web`, oldest first.
    pub(crate) fn operations_on(&self, subject: &str) -> std::vec::IntoIter<&StoredOperation> {
        self.operations.find(OperationBy::Subject, subject)
    }

    /// The ID of the newest active operation on `subject` with a step that `fits`; empty if there is none.
    pub(crate) fn operation_with(&self, subject: &str, fits: impl Fn(&StoredStep) -> bool) -> String {
        let mut newest_first = self.operations_on(subject).rev();
        let found = newest_first.find(|operation| operation.steps.iter().any(&fits));
        found.map(id_of).unwrap_or_default()
    }

    /// The operation that `caller` has begun with `BeginOperation`, in any state.
    pub(crate) fn operation_of_client(&self, id: &str, caller: &str) -> Result<&StoredOperation, ApiError> {
        let operation = self.stored_operation(id).ok_or_else(|| operation_not_found(id))?;
        if operation.requested_by != caller {
            let message = format!("operation {id} belongs to another user; begin one of your own");
            return Err(ApiError::new(Code::Denied, message).field("id"));
        }
        if !is_client_driven(operation) {
            let message =
                format!("operation {id} runs without a client; it can only be watched or cancelled");
            return Err(ApiError::new(Code::InvalidArgument, message).field("id"));
        }
        Ok(operation)
    }

    /// Whether `caller` may renew the operation, and make calls as a part of it.
    ///
    /// # Errors
    /// `operation_not_found`, `operation_ended`, `denied`; `invalid_argument` if no client drives the operation.
    pub fn check_operation_open(&self, id: &str, caller: &str) -> Result<(), ApiError> {
        let operation = self.operation_of_client(id, caller)?;
        if operation.state() == OperationState::Running {
            return Ok(());
        }
        let message = match &operation.reason {
            Some(why) => text![format!("operation {id} has ended: "), why],
            None => text![format!("operation {id} has ended: it has succeeded")],
        };
        Err(ApiError::typed(Code::OperationEnded, message).field("id"))
    }
}
