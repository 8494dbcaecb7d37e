//! Tests hosts that are drained, lost or removed.

mod bmc_identity;
mod dead_ends;
mod departures;
pub mod drain_data;
pub mod drains;
mod evacuation;
mod fencing;
pub mod leases;
mod links;
mod losses;
mod power_cuts;
mod reboots;
mod registration_order;
mod retirement;
mod terms;
pub mod unreachable;
mod withdrawn_shutdowns;
