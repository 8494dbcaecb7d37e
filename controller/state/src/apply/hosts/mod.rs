//! Hosts that register, are drained, get lost and come back. `crate::hosts` has the rules.

pub(super) mod bmc;
pub(super) mod bmc_checks;
pub(super) mod bmc_identity;
mod departures;
mod drain_data;
mod drains;
mod grace_period;
pub(super) mod leases;
mod lifecycle;
mod links;
mod outages;
mod quarantine;
mod removal;
mod returns;
mod unreachable;
mod witnesses;
