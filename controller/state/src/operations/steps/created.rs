//! The objects that a client has created as a part of its operation.
//!
//! The engine checks ownership (`claim`) after every command that affects the object. So a step releases its object
//! before a new object can reuse the name, and releases it permanently once an outside VM has used it.

use drover_proto::ApiError;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CommandResponse, DeleteNetwork, DeleteVm, OperationState, StepState, StoredOperation, StoredStep, Vm,
};

use super::action::{Action, Claim, Layer, OwnVms, add_subject, bind_vm, is_temporary, vm_of};
use super::snapshots::Take;
use super::volumes::deletion;
use crate::dependents::check_image_unused;
use crate::state::State;
use crate::state::index::VmBy;

/// The step types available to client-driven operations.
pub(crate) const CLIENT_STEPS: &[&dyn Action] = &[&NewVm, &NewSnapshot, &NewVolume, &NewNetwork, &NewImage];

fn claim_with<'a>(exists: bool, own: &OwnVms, mut users: impl Iterator<Item = &'a Vm>) -> Claim {
    match exists {
        false => Claim::Gone,
        true if users.all(|vm| own.contains(vm)) => Claim::Own,
        true => Claim::Taken,
    }
}

pub(crate) struct NewVm;

impl Action for NewVm {
    fn name(&self) -> &'static str {
        "new-vm"
    }

    fn title(&self, step: &StoredStep) -> String {
        format!("create VM {}", step.name)
    }

    fn bind(&self, _: &State, response: &CommandResponse, operation: &mut StoredOperation, at: usize) {
        if let Some(vm) = &response.vm {
            bind_vm(vm, operation, at);
        }
    }

    fn claim(&self, state: &State, _: &OwnVms, step: &StoredStep) -> Claim {
        vm_of(state, step).map_or(Claim::Gone, |_| Claim::Own)
    }

    fn undo(&self, state: &State, step: &StoredStep) -> Option<Kind> {
        let name = step.name.clone();
        vm_of(state, step).map(|_| Kind::DeleteVm(DeleteVm { name, purge: true }))
    }

    fn is_undone(&self, state: &State, step: &StoredStep) -> bool {
        vm_of(state, step).is_none()
    }

    fn layer(&self) -> Layer {
        Layer::Vm
    }
}

pub(crate) struct NewSnapshot;

impl Action for NewSnapshot {
    fn name(&self) -> &'static str {
        "new-snapshot"
    }

    fn title(&self, step: &StoredStep) -> String {
        Take.title(step)
    }

    fn bind(&self, state: &State, response: &CommandResponse, operation: &mut StoredOperation, at: usize) {
        Take.bind(state, response, operation, at);
    }

    fn claim(&self, state: &State, own: &OwnVms, step: &StoredStep) -> Claim {
        let restored = state.vms.find(VmBy::Restore, &step.name);
        claim_with(state.snapshot(&step.name).is_some(), own, restored)
    }

    fn undo(&self, state: &State, step: &StoredStep) -> Option<Kind> {
        Take.undo(state, step)
    }

    fn is_undone(&self, state: &State, step: &StoredStep) -> bool {
        Take.is_undone(state, step)
    }

    fn layer(&self) -> Layer {
        Layer::Snapshot
    }
}

/// The step for a created volume. `StoredStep.number` is the creation time, which moves and restores preserve.
pub(crate) struct NewVolume;

impl Action for NewVolume {
    fn name(&self) -> &'static str {
        "new-volume"
    }

    fn title(&self, step: &StoredStep) -> String {
        format!("create volume {}", step.name)
    }

    fn bind(&self, _: &State, response: &CommandResponse, operation: &mut StoredOperation, at: usize) {
        let Some(volume) = &response.volume else { return };
        add_subject(operation, "volume", &volume.name);
        operation.steps[at].name.clone_from(&volume.name);
        operation.steps[at].number = volume.created_ms;
    }

    fn claim(&self, state: &State, own: &OwnVms, step: &StoredStep) -> Claim {
        let exists = state
            .volume(&step.name)
            .is_some_and(|found| found.created_ms == step.number);
        claim_with(exists, own, state.vms_with_volume(&step.name))
    }

    fn undo(&self, state: &State, step: &StoredStep) -> Option<Kind> {
        let volume = state.volume(&step.name);
        volume
            .filter(|found| found.created_ms == step.number)
            .map(deletion)
    }

    fn layer(&self) -> Layer {
        Layer::Volume
    }
}

/// The step for a created network. `StoredStep.number` is the network's creation time.
pub(crate) struct NewNetwork;

fn has_network(state: &State, step: &StoredStep) -> bool {
    state
        .network(&step.name)
        .is_some_and(|found| found.created_ms == step.number)
}

impl Action for NewNetwork {
    fn name(&self) -> &'static str {
        "new-network"
    }

    fn title(&self, step: &StoredStep) -> String {
        format!("create network {}", step.name)
    }

    fn bind(&self, _: &State, response: &CommandResponse, operation: &mut StoredOperation, at: usize) {
        let Some(network) = &response.network else { return };
        add_subject(operation, "network", &network.name);
        operation.steps[at].name.clone_from(&network.name);
        operation.steps[at].number = network.created_ms;
    }

    fn claim(&self, state: &State, own: &OwnVms, step: &StoredStep) -> Claim {
        claim_with(has_network(state, step), own, state.vms_in_network(&step.name))
    }

    fn undo(&self, state: &State, step: &StoredStep) -> Option<Kind> {
        let name = step.name.clone();
        has_network(state, step).then_some(Kind::DeleteNetwork(DeleteNetwork { name }))
    }

    fn layer(&self) -> Layer {
        Layer::Network
    }
}

/// The step for an uploaded image. To undo it, the leader deletes the files, and ends the step with `ReportImageRemoval`.
///
/// The step owns its image from the start of the upload, so it is stored as done. `StoredStep.number` is the result of
/// the upload, or 0 while there is none.
pub(crate) struct NewImage;

impl NewImage {
    pub(crate) const UPLOADED: u64 = 1;
    pub(crate) const UPLOAD_FAILED: u64 = 2;
}

impl Action for NewImage {
    fn name(&self) -> &'static str {
        "new-image"
    }

    fn title(&self, step: &StoredStep) -> String {
        format!("import image {}", step.name)
    }

    /// Does nothing, because `RecordImage` sets the image's name.
    fn bind(&self, _: &State, _: &CommandResponse, _: &mut StoredOperation, _: usize) {}

    fn shown_state(&self, operation: &StoredOperation, step: &StoredStep) -> StepState {
        match (step.state(), step.number) {
            (StepState::Done, Self::UPLOADED) => StepState::Done,
            (StepState::Done, 0) if operation.state() == OperationState::Running => StepState::Running,
            (StepState::Done, _) => StepState::Failed,
            (other, _) => other,
        }
    }

    fn claim(&self, state: &State, own: &OwnVms, step: &StoredStep) -> Claim {
        let booted = state.vms.find(VmBy::Kernel, &step.name);
        claim_with(true, own, booted.chain(state.vms_with_medium(&step.name)))
    }

    fn check_undo(&self, state: &State, step: &StoredStep) -> Result<(), ApiError> {
        match check_image_unused(state, &step.name) {
            Err(fault) if is_temporary(fault.code) => Err(fault),
            _ => Ok(()),
        }
    }

    fn is_undone(&self, _: &State, _: &StoredStep) -> bool {
        false
    }

    fn layer(&self) -> Layer {
        Layer::Image
    }
}
