//! The commands that clone a VM, cancel an operation, and end a wait.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AbortDrainRequest, AbortMigrationRequest, CancelOperationRequest, CloneVmRequest, CommandResponse,
    CreateSnapshot, ExpireOperation, OperationRecord, OperationState, ReportSnapshotRequest, SnapshotUpdate,
};
use drover_proto::{ApiError, Code};

use super::engine::stop_steps;
use crate::access::Scope;
use crate::apply::{Applied, Tx, applied, reason};
use crate::levels::OPERATIONS;
use crate::limits::{OPERATIONS_ACTIVE_MAX, OPERATIONS_OF_TEAM_USER_MAX};
use crate::operations::steps::restore::{as_clone, clone_request};
use crate::operations::table::{OperationBy, is_client_driven};
use crate::operations::{Operation, operation_not_found};

impl Tx<'_> {
    /// Checks the feature level, because the leader may propose a command shortly before it raises the level.
    pub(super) fn check_operations_enabled(&self) -> Result<(), ApiError> {
        let level = self.state.feature_level;
        if level >= OPERATIONS {
            return Ok(());
        }
        let message = format!(
            "operations need feature level {OPERATIONS}, but the cluster has {level}; upgrade all controllers"
        );
        Err(ApiError::new(Code::ProtocolVersion, message))
    }

    pub(crate) fn check_operation_fits(&self) -> Result<(), ApiError> {
        self.check_operations_enabled()?;
        let own = self.state.operations.tagged(OperationBy::User, self.caller).len();
        let (whose, max) = if self.state.active_operations() >= OPERATIONS_ACTIVE_MAX {
            ("the cluster", OPERATIONS_ACTIVE_MAX)
        } else if own >= OPERATIONS_OF_TEAM_USER_MAX && self.is_called_by_team() {
            (self.caller, OPERATIONS_OF_TEAM_USER_MAX)
        } else {
            return Ok(());
        };
        let message = format!("{whose} has {max} active operations, the maximum: wait, or cancel some");
        Err(ApiError::new(Code::InvalidArgument, message))
    }

    /// Starts a clone by taking its temporary snapshot, after a dry run of the clone on a copy of the state.
    pub(crate) fn clone_vm(&mut self, request: &CloneVmRequest) -> Applied {
        self.check_operation_fits()?;
        let team = self.team_of_clone(request)?;
        let name = &request.clone;
        self.check_new_name("clone", name)?;
        let mut others = self.state.operations_on(&format!("vm/{name}"));
        if others.any(|other| {
            other.state() == OperationState::Running
                && clone_request(other).is_some_and(|of| of.clone == *name)
        }) {
            let message = format!("another operation is creating a clone named {name}: choose another name");
            return Err(ApiError::new(Code::OperationConflict, message).field("clone"));
        }
        let take = Kind::CreateSnapshot(CreateSnapshot {
            vm: request.vm.clone(),
            ..CreateSnapshot::default()
        });
        let (state, effects) = (self.state.clone(), self.effects.len());
        let trial = self.within_quotas(|tx| tx.try_clone(&take, request, &team));
        *self.state = state;
        self.effects.truncate(effects);
        trial.map_err(|fault| match fault.field.as_str() {
            "snapshot" => fault.field("vm"),
            _ => fault,
        })?;
        let number = self.state.next_snapshot;
        let response = self.take_for_clone(&take, &team)?;
        // With a linked snapshot, the data is copied only once. An RBD snapshot copies no data.
        let is_on_ceph = |pool: &str| self.state.ceph_pools.contains_key(pool);
        if (response.snapshot.as_ref()).is_some_and(|taken| taken.of_stopped_vm && !is_on_ceph(&taken.pool)) {
            self.snapshot_mut(number).linked = true;
        }
        Ok(response)
    }

    /// Takes the temporary snapshot. `team` is empty unless the clone is that of a published VM.
    fn take_for_clone(&mut self, take: &Kind, team: &str) -> Applied {
        let number = self.state.next_snapshot;
        let mut response = self.kind(Some(take))?;
        if let Some(taken) = &mut response.snapshot {
            team.clone_into(&mut taken.clone_team);
            team.clone_into(&mut self.snapshot_mut(number).clone_team);
        }
        Ok(response)
    }

    fn try_clone(&mut self, take: &Kind, request: &CloneVmRequest, team: &str) -> Applied {
        let snapshot = self.take_for_clone(take, team)?.snapshot.unwrap_or_default();
        self.report_snapshot(&ReportSnapshotRequest {
            host: snapshot.host,
            snapshot: snapshot.id.clone(),
            epoch: snapshot.epoch,
            news: SnapshotUpdate::Done.into(),
            ..ReportSnapshotRequest::default()
        })?;
        self.kind(Some(&as_clone(request, &snapshot.id)))
    }

    pub(crate) fn cancel_operation(&mut self, request: &CancelOperationRequest) -> Applied {
        self.check_operations_enabled()?;
        let id = &request.id;
        let operation = self.state.operation(id).ok_or_else(|| operation_not_found(id))?;
        let is_undoing = matches!(operation, Operation::Stored(stored)
            if stored.state() == OperationState::Undoing && stored.reason.is_some());
        if is_undoing {
            return Ok(operation_response(id));
        }
        if !operation.can_cancel() {
            return Err(too_late(&operation.record(self.state, &|_| None)).field("id"));
        }
        let is_foreign = operation.client().is_some_and(|client| client != self.caller);
        if let Some(principal) = self.principal.as_ref().filter(|_| is_foreign) {
            // Require a cluster-wide role, because the clean-up also deletes unattached volumes, networks and images.
            let what = "cancelling what another user's client does";
            principal.check(self.state, what, operation.role(), || Scope::Cluster)?;
        }
        let why = Some(reason(Code::Cancelled, format!("cancelled by {}", self.caller)));
        match operation {
            Operation::Stored(stored) => {
                let mut stored = stored.clone();
                stop_steps(&mut stored, why);
                self.store_operation(stored);
            }
            Operation::Migration(_) => {
                self.abort_migration(&AbortMigrationRequest {
                    migration: id.clone(),
                    reason: why,
                    ..AbortMigrationRequest::default()
                })?;
            }
            Operation::Drain(host, _) => {
                let abort = AbortDrainRequest {
                    name: host.to_owned(),
                    ..AbortDrainRequest::default()
                };
                self.abort_drain(&abort)?;
            }
        }
        Ok(operation_response(id))
    }

    /// Times out an operation's wait for a client or a host. Ignored if the operation has changed since.
    pub(crate) fn expire_operation(&mut self, expire: &ExpireOperation) -> Applied {
        let Some(mut operation) = self.state.stored_operation(&expire.id).cloned() else {
            return Ok(CommandResponse::default());
        };
        let is_running = operation.state() == OperationState::Running;
        if expire.abandoned && is_running && is_client_driven(&operation) {
            let message = format!(
                "its client has been silent for {} s, so the operation was abandoned",
                operation.idle_timeout_ms / 1_000
            );
            stop_steps(&mut operation, Some(reason(Code::DeadlineExceeded, message)));
            self.store_operation(operation);
        } else if !expire.abandoned
            && expire.revision == operation.revision
            && (!is_running || self.state.current_work(&operation).is_limited)
        {
            self.advance(operation.number, true);
        }
        Ok(applied())
    }
}

/// The error for cancelling an operation that has ended or can no longer be cancelled.
fn too_late(operation: &OperationRecord) -> ApiError {
    let id = &operation.id;
    let outcome = match (operation.state(), &operation.reason) {
        (OperationState::Succeeded, _) => "has succeeded".to_owned(),
        (OperationState::Cancelled, _) => "was cancelled".to_owned(),
        (OperationState::Failed, Some(why)) => format!("has failed [{}]", why.code),
        (OperationState::Failed, None) => "has failed".to_owned(),
        _ => {
            let message =
                format!("operation {id} is past the point at which it can be undone; wait until it ends");
            return ApiError::new(Code::OperationConflict, message);
        }
    };
    ApiError::new(
        Code::OperationEnded,
        format!("operation {id} has ended: it {outcome}"),
    )
}

pub(super) fn operation_response(id: &str) -> CommandResponse {
    CommandResponse {
        operation: id.to_owned(),
        ..applied()
    }
}
