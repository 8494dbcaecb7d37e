//! Advances the operations whose subjects a command has changed, until none can make progress.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    Command, CommandResponse, OperationState, Reason, StepState, StoredOperation, StoredStep,
};
use drover_proto::{ApiError, Code};

use super::history::settle;
use crate::access::Permissions;
use crate::apply::side_effects::{add_to_current_step, is_step_report};
use crate::apply::{Applied, Tx, reason};
use crate::hosts::has_pool;
use crate::levels::{ALL_CONFLICTS, OPERATIONS};
use crate::limits::OPERATION_WAIT_MS;
use crate::operations::command_conflicts::with_operation_ids;
use crate::operations::drain_id;
use crate::operations::kinds::{SNAPSHOT_DELETION, action_of, kind_of, started_by};
use crate::operations::steps::restore::clone_request;
use crate::operations::steps::{Claim, OwnVms, Status, add_subject, is_temporary, new_step};
use crate::operations::table::{OperationBy, id_of, is_active, is_client_driven};
use crate::state::{State, specs_of};

impl Tx<'_> {
    /// Applies a command, then starts and advances the affected operations.
    pub(crate) fn with_operations(&mut self, command: &Command) -> Applied {
        let before =
            self.state_before(is_step_report(command.kind.as_ref()) && self.state.active_operations() > 0);
        let mut response = self
            .as_part(command)
            .map_err(|fault| with_operation_ids(self.state, command, fault))?;
        if let Some(before) = before {
            self.note_report_effects(&before, reported_operations(self.state));
        }
        if let Some(kind) = command
            .kind
            .as_ref()
            .filter(|_| self.state.feature_level >= OPERATIONS)
        {
            self.start_operation(command, kind, &mut response);
            if matches!(kind, Kind::RemoveHost(_) | Kind::RemovePool(_)) {
                self.expire_without_pools();
            }
            self.update_disk_jobs();
            self.update_backup_tasks();
            self.advance_touched();
            // Operation steps may have started or ended disk jobs, backup tasks or removals.
            while self.withdraw_failed_restores()
                || self.give_up_failed_runs_of_restores()
                || self.update_disk_jobs()
                || self.update_backup_tasks()
                || self.skip_dropped_removals()
            {
                self.advance_touched();
            }
        }
        Ok(response)
    }

    /// Records the operation that an accepted command has started, and names it in the response.
    fn start_operation(&mut self, command: &Command, request: &Kind, response: &mut CommandResponse) {
        let Some((kind, title)) = started_by(self.state, request, response) else {
            return;
        };
        let steps = kind
            .steps
            .iter()
            .map(|action| new_step(*action, StepState::Pending));
        let mut operation = StoredOperation {
            kind: kind.name.to_owned(),
            title,
            steps: steps.collect(),
            notes: std::mem::take(&mut response.notes),
            parent: match request {
                Kind::DrainData(of) => drain_id(&of.host),
                _ => command.operation.clone(),
            },
            request: (kind.steps.len() > 1).then(|| command.clone()),
            ..StoredOperation::default()
        };
        if let Some(token) = self
            .state
            .token(self.token)
            .filter(|_| operation.request.is_some())
        {
            operation.token_roles.clone_from(&token.roles);
        }
        operation.steps[0].set_state(StepState::Running);
        kind.steps[0].bind(self.state, response, &mut operation, 0);
        if let Some(name) = clone_request(&operation).map(|request| request.clone.clone()) {
            add_subject(&mut operation, "vm", &name);
        }
        // A snapshot can be deleted repeatedly.
        let mut same = self
            .state
            .operations_on(&format!("snapshot/{}", operation.steps[0].name));
        let same = same.find(|other| kind.name == SNAPSHOT_DELETION.name && other.kind == kind.name);
        let id = match same.map(id_of) {
            Some(id) => id,
            // At the operation limit, the work continues without a record, as it does below this feature level.
            None if self.check_operation_fits().is_err() => return,
            None => self.insert_operation(operation),
        };
        let fields = [
            response.vm.as_mut().map(|vm| &mut vm.operation),
            response.volume.as_mut().map(|volume| &mut volume.operation),
            response.snapshot.as_mut().map(|snapshot| &mut snapshot.operation),
            Some(&mut response.operation),
        ];
        for field in fields.into_iter().flatten() {
            field.clone_from(&id);
        }
    }

    /// Expires the operations that wait for a pool that no host has any more.
    fn expire_without_pools(&mut self) {
        let state = &*self.state;
        let is_gone = |pool: &String| !state.hosts().any(|host| has_pool(host, pool));
        let active = state.operations.find(OperationBy::Active, "");
        let hopeless: Vec<u64> = active
            .filter(|operation| state.current_work(operation).pools.iter().any(is_gone))
            .map(|operation| operation.number)
            .collect();
        for number in hopeless {
            self.advance(number, true);
        }
    }

    /// Advances the affected operations until none changes. Terminates because steps only move forward.
    fn advance_touched(&mut self) {
        let mut has_advanced = true;
        while std::mem::take(&mut has_advanced) && self.state.active_operations() > 0 {
            for number in touched_operations(self.state) {
                has_advanced |= self.advance(number, false);
            }
        }
    }

    /// Advances an operation as far as possible, and returns whether it changed. `expired`: its wait has timed out.
    pub(super) fn advance(&mut self, number: u64, mut expired: bool) -> bool {
        let stored = self.state.operations.get(&number);
        let Some(before) = stored.filter(|operation| is_active(operation)).cloned() else {
            return false;
        };
        let mut operation = before.clone();
        let own = OwnVms::of(&operation);
        for step in &mut operation.steps {
            update_claim(self.state, &own, step);
        }
        if operation.state() == OperationState::Running && !is_client_driven(&operation) {
            self.run_steps(&mut operation, &mut expired);
        }
        let has_ended = operation.state() == OperationState::Undoing
            && self.undo_steps(&mut operation, &mut expired)
            && (expired || !self.state.awaits_removals(&operation));
        if !has_ended && operation == before {
            return false;
        }
        // A step may have deleted a VM, whose last labels were stored meanwhile.
        let stored = self.state.operations.get(&number);
        for (vm, stored) in operation
            .vms
            .iter_mut()
            .zip(stored.iter().flat_map(|stored| &stored.vms))
        {
            vm.labels.clone_from(&stored.labels);
        }
        match has_ended {
            true => self.finish_operation(operation),
            false => self.store_operation(operation),
        }
        true
    }

    fn run_steps(&mut self, operation: &mut StoredOperation, expired: &mut bool) {
        for at in 0..operation.steps.len() {
            let action = action_of(&operation.steps[at]);
            let started = match operation.steps[at].state() {
                StepState::Pending => self.start_step(operation, at),
                StepState::Running if operation.steps[at].problem.is_some() => self.start_step(operation, at),
                StepState::Running => Ok(()),
                _ => continue,
            };
            if let Err(fault) = &started
                && action.is_clean_up()
                && awaits_retry(self.state, &mut operation.steps[at], fault, *expired)
            {
                return;
            }
            operation.steps[at].problem = None;
            let status = match started {
                Ok(()) => action.examine(self.state, operation, &operation.steps[at]),
                Err(fault) => Status::Failed(fault.into()),
            };
            let keeps_failed = kind_of(operation).keeps_failed;
            let step = &mut operation.steps[at];
            step.committed |= matches!(status, Status::Committed);
            let why = match status {
                Status::Done => {
                    step.set_state(StepState::Done);
                    *expired = false;
                    continue;
                }
                Status::Failed(why) => {
                    (step.kept, *expired) = (keeps_failed && !action.must_be_undone(self.state, step), false);
                    why
                }
                _ if std::mem::take(expired) => {
                    action.work(self.state, step).waits_for.unwrap_or_else(too_slow)
                }
                _ => return,
            };
            if at > 0 && action.is_clean_up() {
                step.set_state(StepState::Failed);
                step.problem = Some(why);
                continue;
            }
            if why.code != Code::Cancelled.as_str() {
                step.set_state(StepState::Failed);
            }
            return stop_steps(operation, Some(why));
        }
        stop_steps(operation, None);
    }

    fn start_step(&mut self, operation: &mut StoredOperation, at: usize) -> Result<(), ApiError> {
        let action = action_of(&operation.steps[at]);
        operation.steps[at].set_state(StepState::Running);
        let Some(kind) = action.start(self.state, operation) else {
            return Ok(());
        };
        let before = self.state_before(!action.is_clean_up());
        let response = match &operation.request {
            Some(request) if !action.is_clean_up() => {
                let granted = permissions_now(self.state, operation, request)?;
                let command = Command {
                    kind: Some(kind),
                    ..request.clone()
                };
                self.nested(&command, granted, false)?
            }
            _ => self.nested(&unchecked(operation, kind), None, true)?,
        };
        action.bind(self.state, &response, operation, at);
        if let Some(before) = before {
            add_to_current_step(operation, self.side_effects_since(&before, None));
        }
        operation.notes.extend(response.notes);
        // Lost data comes first.
        operation
            .notes
            .sort_by_key(|note| note.code != Code::RangeZeroed.as_str());
        Ok(())
    }

    /// Undoes the steps one by one, and returns whether all are handled. A step that cannot be undone records why.
    fn undo_steps(&mut self, operation: &mut StoredOperation, expired: &mut bool) -> bool {
        if operation.reason.is_none() && !is_client_driven(operation) {
            return true;
        }
        let mut order: Vec<usize> = (0..operation.steps.len()).collect();
        order.retain(|at| operation.steps[*at].state() != StepState::Pending);
        order.sort_by_cached_key(|at| (action_of(&operation.steps[*at]).layer(), Reverse(*at)));
        let own = OwnVms::of(operation);
        for at in order {
            update_claim(self.state, &own, &mut operation.steps[at]);
            let step = &operation.steps[at];
            if step.settled {
                continue;
            }
            let action = action_of(step);
            let refusal = match step.undo_begun || step.kept {
                true => None,
                false => self.begin_undo(operation, step).err(),
            };
            let step = &mut operation.steps[at];
            if step.state() != StepState::Failed {
                step.set_state(StepState::Undoing);
            }
            if let Some(fault) = &refusal
                && awaits_retry(self.state, step, fault, *expired)
            {
                return false;
            }
            (step.undo_begun, step.problem) = (true, None);
            let problem = match refusal {
                Some(fault) => Some(fault.into()),
                None if action.is_undone(self.state, step) => None,
                None if *expired => Some(too_slow()),
                None => return false,
            };
            *expired = false;
            settle(step, problem);
        }
        true
    }

    fn begin_undo(&mut self, operation: &StoredOperation, step: &StoredStep) -> Result<(), ApiError> {
        let action = action_of(step);
        action.check_undo(self.state, step)?;
        for kind in action.undo_all(self.state, operation, step) {
            self.nested(&unchecked(operation, kind), None, true)?;
        }
        Ok(())
    }

    /// Applies the command of a step, and checks the caller's access if the command requires it.
    fn nested(&mut self, command: &Command, granted: Option<Permissions>, is_clean_up: bool) -> Applied {
        let mut tx = Tx {
            state: &mut *self.state,
            now_ms: self.now_ms,
            caller: &command.caller,
            token: &command.token,
            in_use: &[],
            principal: None,
            is_clean_up,
            ids_taken: self.ids_taken,
            effects: Vec::new(),
        };
        let response = tx
            .authorize_with(command, granted)
            .and_then(|()| tx.as_part(command));
        let effects = tx.effects;
        self.effects.extend(effects);
        response
    }
}

/// Stops running the operation's steps, so that its clean-up can begin.
pub(super) fn stop_steps(operation: &mut StoredOperation, why: Option<Reason>) {
    operation.set_state(OperationState::Undoing);
    operation.reason = why;
}

/// The current permissions of the operation's user, limited to the roles that its token had. The token may have
/// expired, because an operation outlives its client. `None` if the user authenticated with a certificate.
fn permissions_now(
    state: &State,
    operation: &StoredOperation,
    request: &Command,
) -> Result<Option<Permissions>, ApiError> {
    if request.token.is_empty() || request.authorization.is_none() {
        return Ok(None);
    }
    let name = request.caller.strip_prefix("user/").unwrap_or_default();
    // Tokens are deleted with their user. Without the token, only the creation time reveals a recreated user.
    let has_token = state
        .token(&request.token)
        .is_some_and(|token| token.user == name);
    let user = state
        .user(name)
        .filter(|user| has_token || user.created_ms <= operation.created_ms);
    let what = match user {
        Some(user) if !user.disabled => {
            return Ok(Some(Permissions::new(&user.roles, &operation.token_roles)));
        }
        Some(_) => "disabled",
        None => "deleted",
    };
    let message = format!("user {name}, who started the operation, was {what}");
    Err(ApiError::new(Code::Denied, message))
}

/// A command that removes the operation's own objects, without checking the user's current permissions.
fn unchecked(operation: &StoredOperation, kind: Kind) -> Command {
    Command {
        caller: operation.requested_by.clone(),
        kind: Some(kind),
        ..Command::default()
    }
}

fn too_slow() -> Reason {
    let minutes = OPERATION_WAIT_MS / 60_000;
    let message =
        format!("the hosts have not finished the removal within {minutes} minutes; they keep trying");
    reason(Code::DeadlineExceeded, message)
}

/// Whether a rejected removal will be retried. If so, records the error in the step.
fn awaits_retry(state: &State, step: &mut StoredStep, fault: &ApiError, expired: bool) -> bool {
    let awaits_restore = fault.code == Code::RestoreActive && state.feature_level >= ALL_CONFLICTS;
    if expired || !(awaits_restore || is_temporary(fault.code)) {
        return false;
    }
    // Any change of the operation resets its timeout, so the error is stored only if its code changes.
    if step
        .problem
        .as_ref()
        .is_none_or(|why| why.code != fault.code.as_str())
    {
        step.problem = Some(fault.to_reason());
    }
    true
}

/// Excludes a finished step's object from the clean-up if the object is gone or has another owner.
fn update_claim(state: &State, own: &OwnVms, step: &mut StoredStep) {
    let was_refused = step.state() == StepState::Undoing && !step.undo_begun;
    if step.settled || step.state() != StepState::Done && !was_refused {
        return;
    }
    match action_of(step).claim(state, own, step) {
        Claim::Own => return,
        Claim::Gone => step.set_state(StepState::Undone),
        Claim::Taken => {
            step.set_state(StepState::Done);
            step.kept = true;
        }
    }
    (step.settled, step.problem) = (true, None);
}

/// The operations that a report concerns. A backup task has the number of its operation.
fn reported_operations(state: &State) -> Vec<u64> {
    let tasks: Vec<u64> = state.backups.tasks.changed_keys().copied().collect();
    match tasks.is_empty() {
        true => touched_operations(state).into_iter().collect(),
        false => tasks,
    }
}

/// The operations that this command's changes may affect. No other operation can make progress.
fn touched_operations(state: &State) -> BTreeSet<u64> {
    let mut numbers: BTreeSet<u64> = state.operations.changed_keys().copied().collect();
    numbers.extend(state.backups.tasks.changed_keys().copied());
    // Only clean-ups depend on hosts: they wait for hosts that are up. They also wait for volumes that import their
    // image, and for restores. A deleted volume or an ended task names no object, so recheck all clean-ups in each case.
    let tasks = &state.backups.tasks;
    let has_task_ended = state.feature_level >= ALL_CONFLICTS
        && tasks.changed_keys().any(|number| tasks.get(number).is_none());
    let is_deleted = |name: &String| state.volume(name).is_none();
    if has_task_ended
        || state.hosts.changed_keys().next().is_some()
        || state.volumes.changed_keys().any(is_deleted)
    {
        let undoing = state.operations.tagged(OperationBy::Undoing, "");
        numbers.extend(undoing.keys().map(|(_, number)| *number));
    }
    let mut subjects = BTreeSet::new();
    for name in state.vms.changed_keys() {
        subjects.insert(format!("vm/{name}"));
        let Some(vm) = state.vm(name) else { continue };
        subjects.extend(
            vm.restore
                .iter()
                .map(|restore| format!("snapshot/{}", restore.snapshot)),
        );
        for spec in specs_of(vm) {
            subjects.extend(spec.disks.iter().map(|disk| format!("volume/{}", disk.volume)));
            subjects.extend(spec.nics.iter().map(|nic| format!("network/{}", nic.network)));
            subjects.extend([&spec.kernel, &spec.initrd, &spec.cdrom].map(|image| format!("image/{image}")));
        }
    }
    for name in state.volumes.changed_keys() {
        subjects.insert(format!("volume/{name}"));
        subjects.extend(state.volume(name).map(|volume| format!("image/{}", volume.image)));
    }
    for (stored, _) in state.removals.changed_keys() {
        subjects.extend(
            state
                .stored_volume(stored)
                .map(|volume| format!("volume/{}", volume.name)),
        );
    }
    subjects.extend(
        state
            .removals
            .changed_keys()
            .map(|(name, _)| match name.starts_with("snapshot/") {
                true => name.clone(),
                false => format!("volume/{name}"),
            }),
    );
    subjects.extend(
        state
            .networks
            .changed_keys()
            .map(|name| format!("network/{name}")),
    );
    subjects.extend(
        state
            .snapshots
            .changed_keys()
            .map(|number| format!("snapshot/s{number}")),
    );
    let concerned = subjects.iter().flat_map(|subject| state.operations_on(subject));
    numbers.extend(concerned.map(|operation| operation.number));
    numbers
}
