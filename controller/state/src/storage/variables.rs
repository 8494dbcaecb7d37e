//! UEFI variables are stored in the pool of their VM's boot disk, so that the VM depends on no additional pool.

use drover_proto::v1::{VmDisk, VmSpec, Volume};

use crate::levels::FOLLOWING_VOLUMES;
use crate::state::{State, spec_of};

/// The VM's first writable volume in a pool, or else its first read-only one.
pub(crate) fn boot_volume<'a>(state: &'a State, spec: &VmSpec) -> Option<&'a Volume> {
    let in_pool = |disk: &VmDisk| state.volume(&disk.volume).filter(|volume| !volume.is_on_export());
    let written = spec
        .guest_disks()
        .filter(|disk| !disk.read_only)
        .find_map(in_pool);
    written.or_else(|| spec.guest_disks().find_map(in_pool))
}

/// The UEFI variables volume that follows volume `name` into `pool`. `None` if several VMs share that volume.
pub(crate) fn following_variables<'a>(state: &'a State, name: &str, pool: &str) -> Option<&'a Volume> {
    let mut vms = state.vms_with_volume(name);
    let spec = spec_of(vms.next()?);
    let follows = state.feature_level() >= FOLLOWING_VOLUMES
        && vms.next().is_none()
        && boot_volume(state, spec)?.name == name;
    let variables = state.volume(spec.variables_volume()?)?;
    (follows && variables.pool != pool).then_some(variables)
}
