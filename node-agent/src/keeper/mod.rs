//! The keeper: a process beside the agent that extends valid leases while a majority of witnesses hears this host.
//!
//! ```text
//!   agent ── terms, VMM folders ──► keeper ── Hear, Probe ──► witnesses
//!         ◄──────── report ────────   │    ◄── Hear, QuerySilence ── other keepers, leader
//!                                     └── WatchInfo, Grant ──► VMMs
//! ```
//!
//! In the keeper, `rules` decides, `tasks` and `vmms` do the calls, `exits` proves that runs have ended, `service` answers
//! the agent, and [`program`] is the process around them. In the agent, `supervision` starts and configures the keeper
//! through [`Keepers`], `terms` decides which terms it gets, and the other tasks use the `handle`.

mod embedded;
mod exits;
pub(crate) mod handle;
mod keepers;
pub(crate) mod linux;
mod port;
pub mod program;
mod rules;
mod service;
pub(crate) mod supervision;
mod tasks;
mod terms;
#[cfg(test)]
mod tests;
mod vmms;

#[doc(hidden)]
pub use embedded::EmbeddedKeeper;
pub use exits::VmmExits;
pub use keepers::Keepers;
pub use linux::link_to;
pub use service::{Keeper, KeeperSetup};
