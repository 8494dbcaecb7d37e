//! Keeps the rate limits of a VMM's disks and NICs at those in the desired state.
//!
//! A VMM starts with the limits in its configuration. A migration target gets changes before its guest resumes. Changes
//! bypass the reconciler, whose actions may be blocked by the storage that a guest overloads.

use drover_proto::v1::{IoLimits, SlotLimit, SlotLimits, VmDesired, VmSpec};
use drover_proto::{ApiError, slots};

use crate::reconcile::with_slots;
use crate::vmm::handle::{VmmHandle, call_vmm};

/// The effective limits of each limited device, including the seed disk.
pub(super) fn of_slots(spec: &VmSpec) -> Vec<SlotLimit> {
    let spec = with_slots(spec);
    let disks = spec
        .guest_disks()
        .map(|disk| (disk.slot, spec.disk_limits, disk.limits));
    let nics = spec
        .nics
        .iter()
        .map(|nic| (nic.slot, spec.nic_limits, nic.limits));
    disks
        .chain(nics)
        .chain([(slots::SEED, spec.disk_limits, None)])
        .map(|(slot, of_vm, own)| SlotLimit {
            slot,
            limits: IoLimits::effective(of_vm, own),
        })
        .filter(|entry| entry.limits.is_some())
        .collect()
}

/// Records the VMM's I/O limits from a new desired state.
pub(crate) fn note_io_limits(vms: &[VmDesired], vmm: &VmmHandle) {
    let desired = vms.iter().find(|vm| vm.vm == vmm.id.vm);
    let slots = desired.and_then(|vm| vm.spec.as_ref()).map(of_slots);
    vmm.desired_io_limits
        .send_replace(slots.map(|slots| SlotLimits { slots }));
}

/// Corrects the VMM's limits if they differ.
pub(super) async fn correct(vmm: &VmmHandle) -> Result<(), ApiError> {
    let desired = vmm.desired_io_limits.borrow().clone();
    let current = (vmm.info.borrow().as_ref()).and_then(|info| info.devices.as_ref()?.io_limits.clone());
    match desired.zip(current) {
        Some((desired, current)) if desired != current => call_vmm(vmm.client.clone().set_io_limits(desired))
            .await
            .map(drop),
        _ => Ok(()),
    }
}

/// Corrects the limits after every change. Never returns.
pub(super) async fn follow(vmm: &VmmHandle) {
    vmm.follow("I/O limits", &vmm.desired_io_limits, || correct(vmm))
        .await;
}
