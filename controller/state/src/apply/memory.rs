//! The target memory of a guest (balloon).
//!
//! The specification holds the target, so that starts, migrations and restarts agree, with a revision that each change
//! raises. The VMM keeps the highest revision it has received, across migrations, too, and its agent sends newer ones.
//! So the target can change during a migration: the new VMM learns it from the migrated state or from its own agent.
//!
//! A host's used capacity counts the memory that the VM was created with, because the guest takes it back when it
//! reboots or runs out of memory.

use drover_proto::v1::{Balloon, SetVmMemory};
use drover_proto::{ApiError, Code};

use super::{Applied, Tx};
use crate::limits::MEMORY_MIB_MIN;
use crate::state::spec_of;
use crate::vm_checks::check_no_restore;

impl Tx<'_> {
    pub(super) fn set_vm_memory(&mut self, set: &SetVmMemory) -> Applied {
        let name = &set.vm;
        let vm = self.known_vm("vm", name)?;
        if vm.deleting {
            let message = format!("{name} is being deleted");
            return Err(ApiError::new(Code::VmState, message).field("vm"));
        }
        // Cancelling the restore would undo the change.
        if vm.spec_before_restore.is_some() {
            check_no_restore("vm", vm)?;
        }
        let spec = spec_of(vm);
        if spec.balloon() != Balloon::On {
            let message = format!(
                "{name} has no balloon, so its guest memory cannot be changed; a balloon can only be added when a VM is created"
            );
            return Err(ApiError::new(Code::VmState, message).field("vm"));
        }
        let (asked, most) = (set.memory_mib, spec.memory_mib);
        if !(MEMORY_MIB_MIN..=most).contains(&asked) {
            let message = format!(
                "memory_mib must be between {MEMORY_MIB_MIN} and {most}, the memory of {name}, got {asked}"
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("memory_mib"));
        }
        let target = if asked == most { 0 } else { asked };
        if spec.memory_target_mib != target {
            let now_ms = self.now_ms;
            let vm = self.vm_mut(name);
            vm.changed_ms = now_ms;
            let spec = vm.spec.get_or_insert_default();
            spec.memory_target_mib = target;
            spec.memory_revision += 1;
            let caller = self.caller;
            self.vm_event(
                "vm.memory",
                name,
                format!("{caller} set the guest memory of {name} to {asked} of {most} MiB"),
            );
        }
        Ok(self.vm_response(name, true))
    }
}
