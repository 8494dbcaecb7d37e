//! Volumes, pools, snapshots and images.

pub(crate) mod images;
pub(crate) mod local_pools;
pub(crate) mod snapshots;
pub(crate) mod volume_content;
pub(crate) mod volume_moves;
pub(crate) mod volumes;
