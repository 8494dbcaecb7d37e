//! Updates of the host's operating system: reports which are pending, and carries out the orders of maintenance runs.
//!
//! ```text
//!   supervisor ── confirmed order ──► task ── socket ──► service (root) ──► update program (apt)
//!   controllers ◄── ReportUpdates ─────┘
//! ```
//!
//! The agent is unprivileged, so it can only ask the [`service`] for one of a few fixed actions. The task decides with the
//! pure `tracker`, and stores nothing: after a restart it repeats the order, and the service answers with the stored result.

pub mod linux;
mod protocol;
pub mod service;
pub(crate) mod task;
mod tracker;

pub use self::protocol::{Answer, Request};
pub(crate) use self::tracker::{Situation, Vmms};

/// Access to a machine's update service.
#[tonic::async_trait]
pub trait Updater: Send + Sync {
    /// Sends a request and waits for its answer. The service handles one request at a time.
    ///
    /// Dropping the future withdraws a request that has not begun, and cancels a check or a download. An installation or a
    /// reboot that has begun continues.
    async fn ask(&self, request: &Request) -> Result<Answer, AskError>;

    /// Waits until the installed packages have changed since the last call returned.
    async fn packages_changed(&self);
}

/// Why a request has no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AskError {
    /// The machine has no update service that the agent can reach.
    Missing(String),
    /// The service ended without an answer. The request can be repeated.
    Interrupted(String),
}
