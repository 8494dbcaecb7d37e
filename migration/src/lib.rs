//! The live-migration engine: moves a running VM's memory and state from one VMM to another.
//!
//! ```text
//!  source                                             target
//!  ------                                             ------
//!  Hello ────────────────────────────────────────────▶ checks it against what it was started for
//!        ◀──────────────────────────────────────────── HelloAck | Refusal
//!  opens the page streams ───────────────────────────▶ accepts those that present its token
//!  CpuDescription ───────────────────────────────────▶ checks the CPU, prepares the vCPUs
//!        ◀──────────────────────────────────────────── CpuDescription | Refusal
//!  starts the dirty log
//!  ┌ Pages*, Zeros*, RoundEnd ───────────────────────▶ writes them, compares the counts
//!  │     ◀──────────────────────────────────────────── RoundAck
//!  └ fetches the dirty log; stop rule? else next round
//!  pauses the vCPUs
//!  Pages*, Zeros* ───────────────────────────────────▶
//!  saves the state
//!  RoundEnd{last} ───────────────────────────────────▶ waits for the pages, compares the counts
//!  State{state, digest, counts} ─────────────────────▶ verifies, restores
//!        ◀──────────────────────────────────────────── Ready | Refusal
//!  waits for the outcome in the log                    waits for its grant
//! ```
//!
//! The parts: [`codec`] is the wire format; [`handshake`], [`convergence`], [`bandwidth`], [`meter`] and [`digest`]
//! are pure rules, which [`forecast`] simulates beforehand; [`source::SourceProtocol`] and [`target::TargetProtocol`]
//! are the protocol as state machines without IO; [`source::run`] and [`target::run`] drive them over byte streams
//! ([`transport`]) and a VM ([`vm`]). Disks that move with the VM are copied first, by [`disks`].
//!
//! The engine does not decide which side may run. After the pause it resumes the guest on neither side, and Ready only
//! means that the target could run it: the replicated log decides (ARCHITECTURE.md, section 3), and each VMM follows it
//! by its [`run_permission`]. The run permission, [`snapshot_stage`] and [`reboot`] are the VMM's other state machines,
//! which the simulator runs without KVM.

pub mod bandwidth;
pub mod codec;
pub mod control;
pub mod convergence;
pub mod digest;
pub mod disks;
pub mod encode;
pub mod forecast;
pub mod handshake;
pub mod meter;
mod pages;
pub mod post_copy;
mod rate_limiter;
pub mod reboot;
mod received;
pub mod run_permission;
pub mod snapshot_stage;
pub mod source;
mod stream_auth;
pub mod target;
pub mod transport;
pub mod vm;
pub mod zero;

pub use control::Control;
