//! Tests live migrations.

mod host_bandwidth;
mod moving_disks;
mod phases;
pub mod policy;
mod post_copy;
mod preflight;
mod recent_times;
mod upgrade;
