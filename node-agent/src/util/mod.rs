//! Small parts that depend on nothing else in the agent.

pub(crate) mod backoff;
pub mod clock;
pub(crate) mod error_logger;
pub(crate) mod files;
pub(crate) mod pause;
