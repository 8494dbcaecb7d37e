//! Steps that move a VM's volumes, and attach a volume after its move.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{CommandResponse, StoredOperation, StoredStep};

use super::action::{Action, Claim, Layer, OwnVms, Status, Work, add_vm, cancelled};
use super::volumes::Move;
use crate::state::{State, spec_of};
use crate::vms::uuid::uuid_of;

/// Like [`Move`], but ends if its VM is deleted. The step has no volume if nothing needs to move.
pub(crate) struct MoveDisks;

impl Action for MoveDisks {
    fn name(&self) -> &'static str {
        "move-disks"
    }

    fn title(&self, _: &StoredStep) -> String {
        "copy the volumes into their new pools".to_owned()
    }

    fn bind(&self, state: &State, response: &CommandResponse, operation: &mut StoredOperation, at: usize) {
        let Some(vm) = &response.vm else { return };
        let spec = spec_of(vm);
        add_vm(operation, &spec.name, &spec.uuid, &spec.labels);
        Move.bind(state, response, operation, at);
    }

    fn examine(&self, state: &State, operation: &StoredOperation, step: &StoredStep) -> Status {
        let deleted = operation.vms.iter().find(|then| {
            let now = state.vm(&then.name);
            now.is_none_or(|vm| vm.deleting || uuid_of(vm) != then.uuid)
        });
        match deleted {
            Some(vm) => cancelled(format!("{} was deleted", vm.name)),
            None if step.name.is_empty() => Status::Done,
            None => Move.examine(state, operation, step),
        }
    }

    fn work(&self, state: &State, step: &StoredStep) -> Work {
        Move.work(state, step)
    }

    /// Volumes that have moved stay in their new pools.
    fn claim(&self, _: &State, _: &OwnVms, _: &StoredStep) -> Claim {
        Claim::Taken
    }

    fn undo(&self, state: &State, step: &StoredStep) -> Option<Kind> {
        Move.undo(state, step)
    }

    fn layer(&self) -> Layer {
        Layer::Volume
    }
}

/// Reapplies the `AttachDisk` command that started the operation. [`MoveDisks`] has just verified the VM's identity.
pub(crate) struct Attach;

impl Action for Attach {
    fn name(&self) -> &'static str {
        "attach-disk"
    }

    fn title(&self, _: &StoredStep) -> String {
        "attach the volume".to_owned()
    }

    fn start(&self, _: &State, operation: &StoredOperation) -> Option<Kind> {
        operation.request.as_ref()?.kind.clone()
    }

    fn bind(&self, _: &State, _: &CommandResponse, _: &mut StoredOperation, _: usize) {}

    fn layer(&self) -> Layer {
        Layer::Vm
    }
}
