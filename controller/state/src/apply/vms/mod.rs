//! VMs: their life cycle, restarts, settings and devices. `crate::vms` has the rules.

mod autostart;
pub(super) mod availability;
mod balloon;
pub(super) mod boot;
pub(super) mod changes;
mod crashes;
pub(super) mod devices;
mod failed_starts;
mod failover_events;
mod lifecycle;
pub(super) mod own_host;
pub(super) mod protection;
mod renames;
pub(super) mod restarts;
mod unresponsive;
mod uuids;
