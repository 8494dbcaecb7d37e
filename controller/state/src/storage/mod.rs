//! Volumes, pools, snapshots and images.

pub(crate) mod ceph;
pub(crate) mod clone_names;
pub(crate) mod disk_snapshots;
pub(crate) mod growth;
pub(crate) mod host_data;
pub(crate) mod images;
pub(crate) mod local_pools;
pub(crate) mod pool_choice;
pub(crate) mod pool_scan;
pub(crate) mod pool_space;
pub(crate) mod restore_advice;
pub(crate) mod restore_agents;
pub(crate) mod restore_pools;
pub(crate) mod snapshot_moves;
pub(crate) mod snapshots;
pub(crate) mod stored_names;
pub(crate) mod transfers;
pub mod trash_space;
pub(crate) mod variables;
pub(crate) mod volume_content;
mod volume_lists;
pub(crate) mod volume_moves;
pub(crate) mod volumes;
