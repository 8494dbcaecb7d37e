//! Tests the life cycle, settings and devices of VMs.

mod balloon;
mod boot;
mod changes;
mod cloud;
mod cpu;
mod crashes;
pub mod devices;
mod disk_order;
mod failed_starts;
mod io_limits;
mod lifecycle;
mod network_boot;
mod notes;
mod own_host;
mod power;
mod protection;
mod restarts;
mod unresponsive;
mod used_disks;
mod vcpus;
