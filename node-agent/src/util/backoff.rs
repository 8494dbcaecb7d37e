//! Backoff between calls to a local process that is not ready.
//!
//! A pause is a quarter of the time since the first failure, including the calls. So on a slow machine, the agent's calls
//! leave the processor to the process that it waits for, which has a lower priority.

use std::time::Duration;

use tokio::time::Instant;

const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Backoff state for consecutive failures.
pub(crate) struct Backoff {
    first_pause: Duration,
    failing_since: Option<Instant>,
}

impl Backoff {
    pub(crate) fn new(first_pause: Duration) -> Self {
        Self {
            first_pause,
            failing_since: None,
        }
    }

    /// The pause after a call that has just failed.
    pub(crate) fn next_pause(&mut self) -> Duration {
        let waited = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        PAUSE_MAX.min(self.first_pause + waited / 4)
    }

    /// Resets the backoff after a success.
    pub(crate) fn reset(&mut self) {
        self.failing_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn backoff_limits_the_number_of_slow_calls() {
        let (first, call) = (Duration::from_millis(1), Duration::from_millis(20));
        let (mut backoff, began, mut calls) = (Backoff::new(first), Instant::now(), 0);
        while began.elapsed() < 250 * call {
            tokio::time::advance(call + backoff.next_pause()).await;
            calls += 1;
        }
        assert!(calls < 30, "{calls}");
        backoff.reset();
        assert_eq!(backoff.next_pause(), first);
    }
}
