//! Tests the placement of VMs, the start queue and balancing.

mod balance;
mod clones_apart;
mod placement;
mod start_queue;
