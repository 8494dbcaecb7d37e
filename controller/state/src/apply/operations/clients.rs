//! Client-driven operations. The objects that the client's calls create are recorded for the clean-up.

use drover_proto::v1::command::Kind;
use drover_proto::v1::note_action::Action as Noted;
use drover_proto::v1::{
    BeginOperationRequest, Command, CommandResponse, EndOperationRequest, NoteAction, OperationState, Reason,
    RecordImage, ReportImageRemoval, StepState, StoredOperation, StoredStep,
};
use drover_proto::{ApiError, Code};

use super::commands::operation_response;
use super::engine::stop_steps;
use super::history::settle;
use crate::access::Scope;
use crate::apply::{Applied, Tx, applied, bounded, reason};
use crate::fields::{self, invalid, quoted};
use crate::limits::{
    CLIENT_OPERATIONS_OF_USER_MAX, DISKS_MAX, IDLE_TIMEOUT_MS, IDLE_TIMEOUTS_MS, NAME_BYTES_MAX,
    OPERATION_STEPS_MAX,
};
use crate::operations::kinds::{VALIDATION, VM_CREATION, VM_IMPORT};
use crate::operations::steps::created::{NewImage, NewNetwork, NewSnapshot, NewVm, NewVolume};
use crate::operations::steps::{Action, add_subject, is_temporary, new_step};
use crate::operations::table::{OperationBy, id_of, is_active};
use crate::state::{State, spec_of};
use crate::storage::images::image_on;

impl Tx<'_> {
    pub(crate) fn begin_operation(&mut self, request: &BeginOperationRequest) -> Applied {
        self.check_operation_fits()?;
        let BeginOperationRequest { kind, vm, .. } = request;
        let title = match kind.as_str() {
            name if name == VM_IMPORT.name => format!("import {vm}"),
            name if name == VM_CREATION.name => format!("create {vm}"),
            name if name == VALIDATION.name => "validate the cluster".to_owned(),
            other => {
                let message = format!(
                    "kind is {}, expected vm-import, vm-creation or validation",
                    quoted(other)
                );
                return Err(invalid("kind", message));
            }
        };
        let is_validation = kind == VALIDATION.name;
        if !is_validation {
            fields::name("vm", vm)?;
        } else if let Some(principal) = &self.principal {
            // Requires a cluster-wide role, because otherwise a team could block all other validations.
            principal.check(self.state, "a validation", VALIDATION.role, || Scope::Cluster)?;
        }
        let idle_timeout_ms = match request.idle_timeout_ms {
            0 => IDLE_TIMEOUT_MS,
            asked => asked,
        };
        fields::check_range("idle_timeout_ms", idle_timeout_ms.into(), IDLE_TIMEOUTS_MS)?;
        let others: Vec<_> = self.state.operations.find(OperationBy::Client, "").collect();
        if let Some(other) = others.iter().find(|other| is_validation && other.kind == *kind) {
            let id = id_of(other);
            let message = format!(
                "validation {id} of {} is in progress; wait for it, or run `ctl operation cancel {id}`",
                other.requested_by
            );
            return Err(ApiError::new(Code::OperationConflict, message).field("kind"));
        }
        let own = others.iter().filter(|other| other.requested_by == self.caller);
        if own.count() >= CLIENT_OPERATIONS_OF_USER_MAX {
            let message = format!(
                "{} has begun {CLIENT_OPERATIONS_OF_USER_MAX} operations, the maximum: end or cancel some first",
                self.caller
            );
            return Err(ApiError::new(Code::InvalidArgument, message));
        }
        let id = self.insert_operation(StoredOperation {
            kind: kind.clone(),
            title,
            subjects: Vec::from_iter((!is_validation).then(|| format!("vm/{vm}"))),
            idle_timeout_ms,
            ..StoredOperation::default()
        });
        Ok(operation_response(&id))
    }

    pub(crate) fn end_operation(&mut self, request: &EndOperationRequest) -> Applied {
        self.check_operations_enabled()?;
        let mut operation = self.state.operation_of_client(&request.id, self.caller)?.clone();
        if operation.state() == OperationState::Running {
            // Operations other than validations succeed only through their `CreateVm` command.
            let unfinished = (operation.kind != VALIDATION.name)
                .then(|| reason(Code::Cancelled, "its client ended it without creating the VM"));
            let failure = request.failure.as_ref().map(bounded_failure);
            stop_steps(&mut operation, failure.or(unfinished));
            self.store_operation(operation);
        }
        Ok(operation_response(&request.id))
    }

    /// Applies a command, and records the created objects in the operation named by `command.operation`.
    pub(super) fn as_part(&mut self, command: &Command) -> Applied {
        let (id, kind) = (command.operation.as_str(), command.kind.as_ref());
        let is_part = !id.is_empty()
            && !matches!(
                kind,
                // Never reject a `NoteAction` here: its action has already happened, and must reach the audit log.
                Some(
                    Kind::NoteAction(_)
                        | Kind::BeginOperation(_)
                        | Kind::EndOperation(_)
                        | Kind::CancelOperation(_)
                )
            );
        if is_part {
            self.check_step_fits(id, kind)
                .map_err(|fault| fault.field("operation"))?;
        }
        let response = self.within_quotas(|tx| tx.kind(kind))?;
        if let Some(Kind::NoteAction(note)) = kind {
            self.record_upload(id, note);
        }
        match kind {
            Some(Kind::NoteAction(note)) if self.caller.starts_with("user/") && note.error.is_none() => {
                match &note.action {
                    Some(Noted::ImportImage(name)) => self.release_image(name, id),
                    // Release the image only if all hosts have deleted it. Otherwise the clean-up retries the deletion.
                    Some(Noted::DeleteImage(name)) if note.hosts.iter().all(|on| on.failure.is_none()) => {
                        self.take_publication("image", name);
                        self.release_image(name, "")
                    }
                    _ => {}
                }
            }
            Some(kind) if is_part => self.record_created(id, kind, &response),
            _ => {}
        }
        Ok(response)
    }

    fn check_step_fits(&self, id: &str, kind: Option<&Kind>) -> Result<(), ApiError> {
        self.state.check_operation_open(id, self.caller)?;
        let operation = self.state.stored_operation(id);
        // Reject clones and restores except in validations, because a rollback would delete a guest that has run.
        if matches!(kind, Some(Kind::CloneVm(_) | Kind::RestoreVm(_)))
            && operation.is_some_and(|found| found.kind != VALIDATION.name)
        {
            let message = format!(
                "a clone or a restore cannot be a part of operation {id}; request it without the operation"
            );
            return Err(ApiError::new(Code::InvalidArgument, message));
        }
        let steps = operation.map_or(0, |found| found.steps.len());
        // Leave enough steps for the command that creates the most objects: a restore as a new VM.
        if steps + DISKS_MAX + 2 <= OPERATION_STEPS_MAX {
            return Ok(());
        }
        let message = format!("operation {id} has created {steps} objects, the maximum: end it");
        Err(ApiError::new(Code::InvalidArgument, message))
    }

    fn record_created(&mut self, id: &str, kind: &Kind, response: &CommandResponse) {
        let state = &*self.state;
        let Some(mut operation) = state.stored_operation(id).cloned() else {
            return;
        };
        match kind {
            Kind::CreateVm(_) => {
                add_step(state, &mut operation, &NewVm, response);
                if operation.kind != VALIDATION.name {
                    if let Some(step) = operation.steps.last_mut() {
                        (step.kept, step.settled) = (true, true);
                    }
                    stop_steps(&mut operation, None);
                }
            }
            Kind::RestoreVm(restore) if !restore.clone.is_empty() => {
                add_step(state, &mut operation, &NewVm, response);
                let disks = response.vm.iter().flat_map(|vm| &spec_of(vm).disks);
                for disk in disks.filter(|disk| !disk.read_only) {
                    let created = CommandResponse {
                        volume: state.volume(&disk.volume).cloned().map(Box::new),
                        ..CommandResponse::default()
                    };
                    add_step(state, &mut operation, &NewVolume, &created);
                }
            }
            Kind::CreateSnapshot(_) | Kind::CloneVm(_) => {
                add_step(state, &mut operation, &NewSnapshot, response)
            }
            Kind::CreateVolume(_) => add_step(state, &mut operation, &NewVolume, response),
            Kind::CreateNetwork(_) => add_step(state, &mut operation, &NewNetwork, response),
            Kind::RecordImage(RecordImage { name }) => {
                // This operation must not remove an image that a host already has or that another operation uploads.
                let is_new = state.operations_on(&format!("image/{name}")).next().is_none()
                    && state.hosts().all(|host| image_on(host, name).is_none());
                if !is_new {
                    if let Some(step) = image_step(&mut operation, name) {
                        step.open_uploads = step.open_uploads.saturating_add(1);
                        self.store_operation(operation);
                    }
                    return self.release_image(name, id);
                }
                add_subject(&mut operation, "image", name);
                let mut step = new_step(&NewImage, StepState::Done);
                step.name.clone_from(name);
                step.open_uploads = 1;
                operation.steps.push(step);
            }
            _ => return,
        }
        self.store_operation(operation);
    }

    /// Records the result of an upload in the step of the operation that has announced it.
    fn record_upload(&mut self, id: &str, note: &NoteAction) {
        let Some(Noted::ImportImage(name)) = &note.action else {
            return;
        };
        let found = self.state.operation_of_client(id, self.caller).ok();
        let Some(mut operation) = found.filter(|found| is_active(found)).cloned() else {
            return;
        };
        let Some(step) = image_step(&mut operation, name) else {
            return;
        };
        step.open_uploads = step.open_uploads.saturating_sub(1);
        let is_stored = note.error.is_none() && note.hosts.iter().any(|on| on.failure.is_none());
        step.number = match is_stored || step.number == NewImage::UPLOADED {
            true => NewImage::UPLOADED,
            false => NewImage::UPLOAD_FAILED,
        };
        self.store_operation(operation);
    }

    /// Excludes the image from the clean-up of all operations other than `except`.
    fn release_image(&mut self, name: &str, except: &str) {
        let holders = self.state.operations_on(&format!("image/{name}"));
        let holders: Vec<_> = holders.filter(|found| id_of(found) != except).cloned().collect();
        for mut operation in holders {
            for step in &mut operation.steps {
                if step.action == NewImage.name() && step.name == name && !step.settled {
                    step.set_state(StepState::Done);
                    (step.kept, step.settled, step.problem) = (true, true, None);
                }
            }
            self.store_operation(operation);
        }
    }

    /// Announces an image upload before it starts. `as_part` records the image in the operation.
    pub(crate) fn record_image(&mut self, record: &RecordImage) -> Applied {
        fields::image_name("name", &record.name)?;
        Ok(applied())
    }

    pub(crate) fn report_image_removal(&mut self, report: &ReportImageRemoval) -> Applied {
        let Some(mut operation) = self.state.stored_operation(&report.operation).cloned() else {
            return Ok(CommandResponse::default());
        };
        let is_undoing = operation.state() == OperationState::Undoing;
        let mut images = operation
            .steps
            .iter_mut()
            .filter(|step| step.action == NewImage.name());
        let step = images.find(|step| step.name == report.name && step.undo_begun && !step.settled);
        let Some(step) = step.filter(|_| is_undoing) else {
            return Ok(CommandResponse::default());
        };
        let failure = report.failure.as_ref().map(bounded);
        if failure
            .as_ref()
            .and_then(|why| Code::parse(&why.code))
            .is_some_and(is_temporary)
        {
            // The engine asks the leader to retry the removal once no volume is importing the image.
            (step.undo_begun, step.problem) = (false, failure);
        } else {
            settle(step, failure);
        }
        self.store_operation(operation);
        Ok(applied())
    }
}

/// The operation's latest step that imports this image.
fn image_step<'a>(operation: &'a mut StoredOperation, name: &str) -> Option<&'a mut StoredStep> {
    let mut steps = operation.steps.iter_mut();
    steps.rfind(|step| step.action == NewImage.name() && step.name == name)
}

fn add_step(state: &State, operation: &mut StoredOperation, action: &dyn Action, response: &CommandResponse) {
    let at = operation.steps.len();
    operation.steps.push(new_step(action, StepState::Done));
    action.bind(state, response, operation, at);
}

/// Limits the size of a client's reason. Clients have codes of their own, such as `check_failed`.
fn bounded_failure(failure: &Reason) -> Reason {
    let mut why = bounded(failure);
    let is_code = |byte: u8| byte.is_ascii_lowercase() || byte == b'_';
    if (1..=NAME_BYTES_MAX).contains(&failure.code.len()) && failure.code.bytes().all(is_code) {
        why.code.clone_from(&failure.code);
    }
    why
}
