//! The host daemon: registers the host, keeps its lease, starts and supervises VMMs, and connects them with the controllers.
//!
//! ```text
//!   controllers ◄── register ─── host (size, CPU, KVM, images)
//!        ▲  ◄────── heartbeat ── grants ──────────────► one task a VMM ── Vmm socket ──► VMM
//!        │  ◄────── watch ────── desired ─► supervisor ─► reconcile ─► actions ──┘
//!        └── reports, commit, abort ◄────────────────────────┘
//! ```
//!
//! The heartbeat, the desired state and each VMM have their own tasks, so that none delays another: a hanging VMM does not
//! block the lease, and a hanging controller does not block a hand-over that another one can commit. The supervisor task owns
//! all state and decides with a pure function what to do next. A restarted agent loses nothing: whatever it must remember is
//! on disk before it acts on it, and it asks the VMMs for the rest.
//!
//! [`agent`] starts all tasks. They share a [`context`], tell the supervisor what happens by [`supervisor::events`], and reach
//! processes, storage and network devices only through a [`host::machine`].
//!
//! The agent never decides which VMs may run. It forwards the grants of a leader with a quorum, which count from the time of
//! its request. While there are none, its [`keeper`] extends the leases that are still valid.
//!
//! A separate task reports and orders the [`updates`] of the host's operating system.

pub mod agent;
mod ceph;
pub mod checks;
pub mod cluster;
pub mod config;
pub mod context;
pub mod host;
pub mod images;
pub mod keeper;
pub mod network;
pub mod reconcile;
pub mod storage;
pub mod supervisor;
#[cfg(test)]
mod tests_support;
pub mod updates;
pub mod util;
pub mod vmm;

pub use agent::{Agent, AgentError};
pub use cluster::leave::{leave, leave_through};
pub use config::Config;
