//! Guest memory as KVM's memory slots.

use drover_proto::{ApiError, Code};
use kvm_bindings::{KVM_MEM_LOG_DIRTY_PAGES, KVM_MEM_READONLY, kvm_userspace_memory_region};
use kvm_ioctls::VmFd;

use super::{FIRMWARE, Memory};

/// Registers the guest's memory with KVM, one slot a region, with or without a dirty log.
#[allow(unsafe_code, reason = "KVM maps memory by address")]
pub fn set_slots(vm: &VmFd, memory: &Memory, log_dirty: bool) -> Result<(), ApiError> {
    for (slot, (region, mapped)) in (0u32..).zip(memory.pieces().iter().zip(memory.regions())) {
        let read_only = if region.gpa == FIRMWARE.start {
            KVM_MEM_READONLY
        } else {
            0
        };
        let slot = kvm_userspace_memory_region {
            slot,
            flags: read_only | if log_dirty { KVM_MEM_LOG_DIRTY_PAGES } else { 0 },
            guest_phys_addr: region.gpa,
            memory_size: region.len,
            userspace_addr: mapped.as_ptr() as u64,
        };
        // SAFETY: the range is a live shared mapping of exactly this size. It is unmapped only with `Memory`, which
        // `Vm` holds beside the VM's descriptor and the vCPU threads hold as long as they run.
        unsafe { vm.set_user_memory_region(slot) }.map_err(|error| {
            let message = format!("KVM refuses the guest's memory: {error}");
            ApiError::new(Code::VmmStartFailed, message)
        })?;
    }
    Ok(())
}
