//! Tests operations, and their conflicts with other commands.

pub mod conflict_samples;
mod conflicts;
mod host_work;
pub mod steps;
