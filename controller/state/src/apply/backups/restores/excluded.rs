//! The disks that were excluded from a backup. A restore in place keeps them as they are, and a new VM lacks them.

use drover_proto::v1::{ExcludedDisk, Reason, Vm, VmDisk, VmSpec};
use drover_proto::{ApiError, Code};

use crate::fields::invalid;
use crate::limits::assignable_slots;
use crate::requests::validate;
use crate::state::{State, spec_of};
use crate::vms::copy_notes::note;
use crate::vms::slots::assign_slots;

/// The slot that the disk had at the time of the backup, unless the backup's description of it is wrong.
fn slot_for(then: &ExcludedDisk, spec: &mut VmSpec) -> Result<u32, ApiError> {
    let is_free = (1..=assignable_slots(spec)).contains(&then.slot)
        && spec.disks.iter().all(|disk| disk.slot != then.slot)
        && spec.nics.iter().all(|nic| nic.slot != then.slot);
    let slot = if is_free {
        Some(then.slot)
    } else {
        assign_slots(spec)
    };
    slot.ok_or_else(|| {
        let message = format!(
            "the restored VM has no slot for volume {}; detach it first",
            then.volume
        );
        invalid("backup", message)
    })
}

/// Adds the excluded disks that the VM `now` still has to its restored `spec`. Returns the notes for the operation.
pub(super) fn keep_excluded(
    state: &State,
    excluded: &[ExcludedDisk],
    now: Option<&Vm>,
    spec: &mut VmSpec,
) -> Result<Vec<Reason>, ApiError> {
    let (mut kept, mut absent) = (Vec::new(), excluded.to_vec());
    for (place, disk) in now
        .into_iter()
        .flat_map(|vm| spec_of(vm).guest_disks())
        .enumerate()
    {
        if disk.detach_revision > 0 || spec.disks.iter().any(|restored| restored.volume == disk.volume) {
            continue;
        }
        let uuid = state
            .volume(&disk.volume)
            .map_or("", |volume| volume.uuid.as_str());
        let by_uuid = excluded.iter().find(|then| !uuid.is_empty() && then.uuid == uuid);
        let Some(then) = by_uuid.or_else(|| excluded.iter().find(|then| then.volume == disk.volume)) else {
            continue;
        };
        absent.retain(|other| other != then);
        kept.push(disk.volume.clone());
        let disk = VmDisk {
            slot: slot_for(then, spec)?,
            attach_revision: 0,
            ..disk.clone()
        };
        // The position decides which disk boots. The UEFI variables stay last.
        let place = place.min(spec.guest_disks().count());
        spec.disks.insert(place, disk);
        validate::disks(spec)?;
    }
    let absent: Vec<String> = absent.into_iter().map(|then| then.volume).collect();
    let notes = [
        note(
            Code::SettingKept,
            "excluded from the backup, and kept with their current data",
            &kept,
        ),
        note(
            Code::SettingOmitted,
            "excluded from the backup, and left out",
            &absent,
        ),
    ];
    Ok(notes.into_iter().flatten().collect())
}
