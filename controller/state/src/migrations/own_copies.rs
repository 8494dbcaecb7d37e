//! A migrating VM gets its own copy of a read-only local volume that other VMs need in its current pool. The log
//! entries are in `apply::migrations::own_copies`.
//!
//! The copy is a new volume. Only the target's desired state names it before the commit, so both agents see an ordinary
//! moving disk.

use drover_proto::ApiError;
use drover_proto::v1::{MovedDisk, VmDesired, VmDisk, Volume};

use crate::fields::invalid;
use crate::levels::FOLLOWING_VOLUMES;
use crate::limits::VOLUMES_MAX;
use crate::state::State;
use crate::storage::clone_names::volume_of_clone;
use crate::storage::local_pools::pool_owner;
use crate::storage::volume_moves::{check_no_vm_stranded, check_unused_by_others};
use crate::vms::serials::serial_of;

/// Whether other VMs than `vm` keep the volume from moving into the pool `to`.
pub(super) fn stays_for_others(state: &State, vm: &str, volume: &Volume, to: &str) -> bool {
    state.feature_level() >= FOLLOWING_VOLUMES
        && pool_owner(state, &volume.pool).is_some()
        && (check_unused_by_others(state, &volume.name, vm).is_err()
            || check_no_vm_stranded(state, &volume.name, to, vm).is_err())
}

/// The name of the VM's copy of `volume`. `earlier`: the disks that the same migration already moves.
pub(super) fn copy_name(
    state: &State,
    vm: &str,
    volume: &str,
    earlier: &[MovedDisk],
) -> Result<String, ApiError> {
    let copies = earlier.iter().filter(|disk| !disk.copy.is_empty());
    let taken: Vec<String> = copies.map(|disk| disk.copy.clone()).collect();
    if state.volumes.len() + taken.len() >= VOLUMES_MAX {
        let message = format!(
            "the cluster has {VOLUMES_MAX} volumes, the maximum, and {vm} needs its own copy of volume {volume}: delete a volume first"
        );
        return Err(invalid("vm", message));
    }
    volume_of_clone(state, vm, volume, &taken)
}

/// The name of the volume on which this disk's move is recorded: the copy if there is one, else the original.
pub(crate) fn moving_volume(disk: &MovedDisk) -> &str {
    match disk.copy.as_str() {
        "" => &disk.volume,
        copy => copy,
    }
}

/// Replaces the original with the copy among `disks`. The guest keeps its serial number.
pub(crate) fn use_copy(disks: &mut [VmDisk], moved: &MovedDisk) {
    for disk in disks.iter_mut().filter(|disk| disk.volume == moved.volume) {
        disk.serial = serial_of(disk).to_owned();
        disk.volume.clone_from(&moved.copy);
    }
}

/// The desired state of an incoming VM, with its private volume copies in place of the originals.
pub(crate) fn with_own_copies(state: &State, mut vm: VmDesired) -> VmDesired {
    for moved in vm.migration.iter_mut().flat_map(|migration| &mut migration.disks) {
        let Some(copy) = state.volume(&moved.copy).and_then(Volume::move_target) else {
            continue;
        };
        if let Some(spec) = &mut vm.spec {
            use_copy(&mut spec.disks, moved);
        }
        for volume in vm.volumes.iter_mut().filter(|volume| volume.name == moved.volume) {
            volume.clone_from(&copy);
        }
        moved.volume = std::mem::take(&mut moved.copy);
    }
    vm
}
