//! Defines the interface through which the agent starts, calls and kills its keeper.

use std::io;
use std::time::Duration;

use drover_pki::Link;

/// Shortest interval at which the agent polls its keeper.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The keeper's program and its process, which outlives the agent.
#[tonic::async_trait]
pub trait Keepers: Send + Sync {
    /// The build id of keepers started by [`Keepers::start`]. The agent replaces a keeper that reports another build.
    fn build(&self) -> String;

    /// Starts a keeper unless one is running, and returns whether it did. At most one keeper may ever run for a data folder.
    /// The agent calls this whenever the keeper does not answer.
    async fn start(&self) -> io::Result<bool>;

    /// A link to the service `Keeper`. It connects on the first call, and again after the keeper was replaced.
    fn link(&self) -> Link;

    /// Waits until the keeper may have exited. The agent then calls the keeper to check.
    async fn wait_for_exit(&self) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    /// Kills the keeper, if one is running. Once this succeeds, the keeper sends no more requests.
    async fn kill(&self) -> io::Result<()>;
}
