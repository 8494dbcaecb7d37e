//! Assigns bus slots to a VM's disks and NICs.

use std::collections::BTreeSet;

use drover_proto::v1::VmSpec;

use crate::limits::assignable_slots;

/// The slots of all disks and NICs, in the order in which unnumbered ones are assigned.
fn slots_mut(spec: &mut VmSpec) -> impl Iterator<Item = &mut u32> {
    let disks = spec.disks.iter_mut().map(|disk| &mut disk.slot);
    disks.chain(spec.nics.iter_mut().map(|nic| &mut nic.slot))
}

/// Assigns the slots that were implicit so far, without moving a device, and returns the lowest free one.
pub(crate) fn assign_slots(spec: &mut VmSpec) -> Option<u32> {
    let given = assignable_slots(spec);
    let mut taken: BTreeSet<u32> = slots_mut(spec).map(|slot| *slot).collect();
    for slot in slots_mut(spec).filter(|slot| **slot == 0) {
        *slot = (1..=given).find(|free| !taken.contains(free))?;
        taken.insert(*slot);
    }
    (1..=given).find(|free| !taken.contains(free))
}
