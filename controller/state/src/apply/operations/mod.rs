//! Starts, advances and ends operations. [`crate::operations`] has their kinds and steps.

mod clients;
mod commands;
mod engine;
mod history;
