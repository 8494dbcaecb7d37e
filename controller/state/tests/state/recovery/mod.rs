//! Tests restores of a cluster from its backup.

pub mod adoption;
mod reported_runs;
pub mod restore;
pub mod restore_waits;
