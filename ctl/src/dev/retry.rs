//! Retries for the first requests to a cluster that has just started.

use std::time::{Duration, Instant};

use crate::failure::Result;

/// How long a new cluster may take to enable its features.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Repeats `request` until it succeeds or [`TIMEOUT`] has passed. A new cluster rejects users and NAT networks for a moment after
/// it has a leader, until the leader knows that all members support them.
pub async fn while_cluster_is_new<T>(request: impl AsyncFn() -> Result<T>) -> Result<T> {
    let until = Instant::now() + TIMEOUT;
    loop {
        let answer = request().await;
        if answer.is_ok() || Instant::now() >= until {
            return answer;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
