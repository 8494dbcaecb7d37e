//! Pools, volumes and snapshots, with their moves and restores. `crate::storage` has the rules.

pub(super) mod copy_options;
mod disk_snapshots;
pub(super) mod dropped_pools;
pub(super) mod failed_restores;
mod growth;
pub(super) mod kept_data;
pub(super) mod lost_volumes;
mod move_groups;
mod pool_space;
mod pools;
mod removals;
pub(super) mod restore_specs;
mod restores;
mod snapshot_moves;
mod snapshots;
mod vm_moves;
mod volume_adoption;
pub(super) mod volume_moves;
pub(super) mod volumes;
