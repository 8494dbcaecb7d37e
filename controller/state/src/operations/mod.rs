//! Long-running operations: their kinds, steps and records. `apply::operations` advances them.
//!
//! ```text
//!   RUNNING ── last step done, or the client has finished ──> clean-up ──> SUCCEEDED
//!      └────── a step fails, cancel, or time limit ─────────> UNDOING ───> FAILED, CANCELLED
//! ```
//!
//! A step only reads the state. It starts and undoes its work with ordinary commands, which the engine applies in the same
//! log entry. So every check of these commands also holds for an operation.

pub(crate) mod command_conflicts;
pub(crate) mod host_work;
pub(crate) mod kinds;
mod records;
pub(crate) mod steps;
pub(crate) mod table;
mod waits;

pub use records::Operation;
pub(crate) use records::{drain_id, outcome};
pub use steps::ProgressSource;
pub use table::operation_not_found;
