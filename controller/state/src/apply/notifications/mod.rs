//! Notices, their targets, and silences. [`crate::notifications`] has the rules.

mod notices;
mod silences;
mod targets;
