//! Tests the side effects that commands report.

mod data;
pub mod networks;
mod policies;
mod properties;
mod steps;
