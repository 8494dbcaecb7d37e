//! Utilities that depend on no other module of the agent.

pub(crate) mod backoff;
pub mod clock;
pub(crate) mod error_logger;
pub(crate) mod files;
pub(crate) mod pause;
pub(crate) mod releases;
