//! Witnesses record when they last heard each host. Every keeper and every controller can be one.
//!
//! ```text
//!   keeper ── Hear ──► witness ◄── QuerySilence ── leader
//! ```
//!
//! A keeper extends leases after a majority has heard it. The leader declares a host down only after a majority has not
//! heard it for a whole lease. docs/internals/witnesses.md explains why these two rules keep a VM from running twice.

mod links;
mod server;
mod service;
mod table;

pub use links::{Silences, WitnessLinks, probe_timeout};
pub use server::serve;
pub use service::WitnessService;
pub use table::{FENCE_MAX, RUNS_MAX, run_silence};

/// Most witnesses in a set of hosts. A set that runs beside the controllers can be larger.
pub const WITNESSES_MAX: usize = 5;
/// Most addresses of a witness: one for each link.
pub const ADDRS_MAX: usize = 2;

/// How many of `witnesses` are a majority.
pub const fn majority(witnesses: usize) -> usize {
    witnesses / 2 + 1
}
