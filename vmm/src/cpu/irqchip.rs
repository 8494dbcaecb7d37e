//! The interrupt controllers and the timer emulated by KVM: two 8259s, the I/O APIC, the 8254.
//!
//! A VM uses KVM's default routing of interrupt lines (every line to both kinds of controller), so it is not saved.

use drover_proto::{ApiError, Code};
use kvm_bindings::{KVM_PIT_SPEAKER_DUMMY, kvm_irqchip, kvm_pit_config};
use kvm_ioctls::VmFd;
use tracing::debug;

use crate::save::{CHIP_IDS, SavedIrqchip};
use crate::sys::abi;

/// Creates them; must be called before creating vCPUs.
pub fn create(vm: &VmFd) -> Result<(), ApiError> {
    let failed =
        |what: &str, error| ApiError::new(Code::KvmUnusable, format!("cannot create the {what}: {error}"));
    vm.create_irq_chip()
        .map_err(|error| failed("interrupt controllers", error))?;
    // The speaker port is emulated too: Linux uses it for calibration.
    let config = kvm_pit_config {
        flags: KVM_PIT_SPEAKER_DUMMY,
        ..Default::default()
    };
    vm.create_pit2(config).map_err(|error| failed("timer", error))
}

/// Lets the timer drop the ticks that the guest misses, instead of delivering them later. While it re-injects them, KVM
/// disables AMD's AVIC for the whole VM. The setting is not part of the saved state.
pub fn stop_reinjection(vm: &VmFd) {
    if let Err(error) = reinjection::stop(vm) {
        debug!(%error, "KVM keeps re-injecting the timer's ticks");
    }
}

#[allow(unsafe_code, reason = "an ioctl that no crate wraps")]
mod reinjection {
    use std::io;

    use kvm_bindings::{KVMIO, kvm_reinject_control};
    use kvm_ioctls::VmFd;
    use vmm_sys_util::ioctl::ioctl_with_ref;
    use vmm_sys_util::ioctl_io_nr;

    ioctl_io_nr!(KVM_REINJECT_CONTROL, KVMIO, 0x71);

    pub fn stop(vm: &VmFd) -> io::Result<()> {
        let off = kvm_reinject_control::default();
        // SAFETY: the kernel only reads a `kvm_reinject_control`, which lives until the call returns.
        match unsafe { ioctl_with_ref(vm, KVM_REINJECT_CONTROL(), &off) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

/// Reads their state; the vCPUs must be stopped.
pub fn save(vm: &VmFd) -> Result<SavedIrqchip, ApiError> {
    let failed = |error| {
        ApiError::new(
            Code::GuestKvmFailure,
            format!("cannot read the interrupt controllers: {error}"),
        )
    };
    let mut chips = CHIP_IDS.map(|id| kvm_irqchip {
        chip_id: id,
        ..abi::zeroed()
    });
    for chip in &mut chips {
        vm.get_irqchip(chip).map_err(failed)?;
    }
    Ok(SavedIrqchip {
        chips,
        pit: vm.get_pit2().map_err(failed)?,
    })
}

/// Sets their state.
pub fn restore(vm: &VmFd, saved: &SavedIrqchip) -> Result<(), ApiError> {
    let failed = |error| {
        ApiError::new(
            Code::BadState,
            format!("KVM refuses the interrupt controllers' state: {error}"),
        )
    };
    for chip in &saved.chips {
        vm.set_irqchip(chip).map_err(failed)?;
    }
    vm.set_pit2(&saved.pit).map_err(failed)
}
