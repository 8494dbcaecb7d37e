//! The host daemon: registers the host, keeps its lease, starts and supervises VMMs, and connects them with the controllers.
//!
//! ```text
//!   controllers ◄── register ─── inventory (size, CPU, KVM, images)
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
//! [`agent`] starts all tasks. They share a [`context`], tell the supervisor what happens by [`events`], and reach processes,
//! storage and network devices only through a [`machine`].
//!
//! The agent never decides which VMs may run. It forwards the grants of a leader with a quorum, which count from the time of
//! its request.

pub mod agent;
mod certificate;
mod checks;
pub mod clock;
pub mod config;
pub mod console;
pub mod contact;
pub mod context;
pub mod controllers;
mod error_logger;
pub mod events;
pub mod grants;
mod health;
pub mod host;
mod image_transfer;
pub mod inventory;
mod leave;
pub mod lineage;
pub mod lineage_link;
mod load;
pub mod loops;
pub mod machine;
pub mod network;
mod pause;
pub mod reconcile;
pub mod reports;
mod revocations;
pub mod sandbox;
pub mod snapshots;
pub mod supervisor;
pub mod vmm;
pub mod vmm_handle;
pub mod vmm_id;
mod volume_export;

pub use agent::{Agent, AgentError};
pub use config::Config;
pub use leave::{leave, leave_through};
