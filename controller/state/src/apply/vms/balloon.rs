//! The target memory of a guest (balloon).
//!
//! The specification holds the target, so that starts, migrations and restarts agree, with a revision that each change
//! raises. The VMM keeps the highest revision it has received, across migrations, too, and its agent sends newer ones.
//! So the target can change during a migration: the new VMM learns it from the migrated state or from its own agent.
//!
//! A host's used capacity counts the memory that the VM was created with, because the guest takes it back when it
//! reboots or runs out of memory.

use drover_proto::v1::{Balloon, SetVmMemory, Vm, VmSpec};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx};
use crate::conflicts::{Intent, check_free};
use crate::event_kind;
use crate::limits::MEMORY_MIB_MIN;
use crate::state::spec_of;

impl Tx<'_> {
    pub(crate) fn set_vm_memory(&mut self, set: &SetVmMemory) -> Applied {
        let name = &set.vm;
        let vm = self.known_vm("vm", name)?;
        check_free(Intent::Change, "vm", vm)?;
        check_memory_target(vm, spec_of(vm), "memory_mib", set.memory_mib)?;
        self.store_memory_target(name, set.memory_mib);
        Ok(self.vm_response(name, true))
    }

    /// Sets a target that [`check_memory_target`] has accepted.
    pub(super) fn store_memory_target(&mut self, name: &str, asked_mib: u64) {
        let (now_ms, caller) = (self.now_ms, self.caller);
        let vm = self.vm_mut(name);
        let spec = vm.spec.get_or_insert_default();
        let most = spec.memory_mib;
        let target = stored_memory_target(asked_mib, most);
        if spec.memory_target_mib == target {
            return;
        }
        spec.memory_target_mib = target;
        spec.memory_revision += 1;
        vm.changed_ms = now_ms;
        let message = format!("{caller} set the guest memory of {name} to {asked_mib} of {most} MiB");
        self.vm_event(event_kind!("vm.memory"), name, message);
    }
}

/// The value of `VmSpec.memory_target_mib`, which is 0 for all of the memory.
pub(super) fn stored_memory_target(asked_mib: u64, memory_mib: u64) -> u64 {
    if asked_mib == memory_mib { 0 } else { asked_mib }
}

/// Checks that the balloon target `asked_mib` is valid for the VM with the specification `spec`.
pub(super) fn check_memory_target(
    vm: &Vm,
    spec: &VmSpec,
    field: &str,
    asked_mib: u64,
) -> Result<(), ApiError> {
    // Reject the change during a pending restore, because cancelling the restore would undo it.
    if vm.spec_before_restore.is_some() {
        check_free(Intent::ChangeRestoredMemory, "vm", vm)?;
    }
    let (name, most) = (&spec.name, spec.memory_mib);
    if spec.balloon() != Balloon::On {
        let message = format!(
            "{name} has no balloon, so its guest memory cannot be changed; a balloon can only be added when a VM is created"
        );
        return Err(ApiError::new(Code::VmState, message).field("vm"));
    }
    if !(MEMORY_MIB_MIN..=most).contains(&asked_mib) {
        let message = format!(
            "{field} must be between {MEMORY_MIB_MIN} and {most}, the memory of {name}, got {asked_mib}"
        );
        return Err(ApiError::new(Code::InvalidArgument, message).field(field));
    }
    Ok(())
}
