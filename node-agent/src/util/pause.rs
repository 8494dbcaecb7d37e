//! Pause points, at which tests hold or kill the agent.

/// Waits while a test holds the pause point `name`. Does nothing without the feature `chaos`.
pub async fn pause_point(name: &'static str) {
    if cfg!(feature = "chaos") {
        // Ignore a join error, and continue as if no test held the pause point.
        let _ = tokio::task::spawn_blocking(move || drover_failpoints::pause_point(name)).await;
    }
}
