//! Tests notices, their targets, and silences.

mod notices;
pub mod settings;
