//! Tests pools, volumes, snapshots and the trash.

mod clone_names;
mod copies;
pub mod disk_snapshots;
mod exports;
mod failed_restores;
pub mod following_volumes;
mod growth;
pub mod identity;
mod images;
mod local_pools;
mod snapshots;
pub mod transfers;
pub mod trash;
mod volume_content;
pub mod volume_moves;
mod volumes;
