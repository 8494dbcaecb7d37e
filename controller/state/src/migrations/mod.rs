//! Decides whether a migration may begin, and with which options. `apply::migrations` handles the log entries.

pub(crate) mod following;
pub mod former_limits;
pub(crate) mod history;
pub mod host_bandwidth;
pub mod migration_policy;
pub(crate) mod moving_disks;
pub(crate) mod own_copies;
pub mod preflight;
pub(crate) mod recent_times;
