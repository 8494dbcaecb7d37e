//! Scheduling of VMs on hosts: placement, starts, failover, drains and balancing.

pub mod admission;
pub(crate) mod affinity;
pub mod balance;
pub(crate) mod clone_hosts;
pub(crate) mod cordons;
pub mod drain;
mod drain_advice;
pub(crate) mod drain_attempts;
mod drain_data;
pub(crate) mod drain_end;
pub mod drain_steps;
pub(crate) mod drain_waits;
pub(crate) mod failover;
pub mod fencing;
pub(crate) mod headroom;
pub(crate) mod leaving;
pub mod placement;
pub mod start_queue;
pub(crate) mod staying_down;
pub(crate) mod vm_moves;
