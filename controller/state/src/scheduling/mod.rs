//! Which VM runs on which host: placement, and the plans that build on it.

pub mod admission;
pub(crate) mod affinity;
pub mod balance;
pub mod drain;
pub mod evacuation;
pub(crate) mod failover;
mod leaving;
pub mod placement;
pub(crate) mod purpose;
pub mod start_queue;
pub(crate) mod vm_moves;
