//! Rate limits of disks and NICs. The machine keeps them by slot, so a device has them before the guest learns of it.

use drover_proto::v1::{SlotLimits, VmmInfo};
use tracing::{info, warn};

use super::Machine;
use crate::devices::pci::SLOTS;
use crate::devices::throttle::Limits;
use crate::vm::Vm;

/// Gives each disk and NIC the limits of its slot. A device whose limits stay the same keeps its saved allowance.
pub(super) fn apply(all: &SlotLimits, vm: &Vm) {
    let manager = &vm.devices().manager;
    for slot in 1..SLOTS {
        let entry = all.slots.iter().find(|entry| entry.slot as usize == slot);
        let wanted = entry.and_then(|entry| entry.limits).unwrap_or_default();
        let limits = Limits {
            operations_per_s: wanted.operations_per_s.into(),
            bytes_per_s: u64::from(wanted.bandwidth_mib_s) << 20,
            burst_s: wanted.burst_s,
        };
        // The guest can release the device between these two calls.
        if manager.limits(slot).is_some_and(|now| now != limits)
            && let Err(fault) = manager.set_limits(slot, limits)
        {
            warn!(slot, %fault, "cannot limit a device");
        }
    }
}

impl Machine {
    /// Replaces all limits.
    pub fn set_io_limits(&self, limits: SlotLimits) -> VmmInfo {
        info!(?limits, "the I/O limits are replaced");
        let mut core = self.core();
        if let Some(vm) = self.vm() {
            apply(&limits, vm);
        }
        core.io_limits = limits;
        self.publish(&core);
        drop(core);
        self.info()
    }
}
