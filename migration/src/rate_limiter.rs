//! The bandwidth limit of a migration, which all its connections share.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::bandwidth::TokenBucket;

/// A [`TokenBucket`] with a clock, for several threads.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    bucket: Mutex<Option<TokenBucket>>,
    /// Lock-free copy of the bucket's rate (0: unlimited), because the source reads the rate at every event.
    rate: AtomicU64,
    origin: Instant,
}

impl RateLimiter {
    /// Creates a limiter for `rate` bytes per second; `None` means unlimited.
    pub fn new(rate: Option<u64>) -> Self {
        let bucket = rate.map(TokenBucket::new);
        Self {
            rate: AtomicU64::new(bucket.as_ref().map_or(0, TokenBucket::rate)),
            bucket: Mutex::new(bucket),
            origin: Instant::now(),
        }
    }

    fn bucket(&self) -> MutexGuard<'_, Option<TokenBucket>> {
        self.bucket.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The limit in bytes per second, if any. Does not take the lock.
    pub fn rate(&self) -> Option<u64> {
        Some(self.rate.load(Ordering::Relaxed)).filter(|rate| *rate > 0)
    }

    /// Sets the limit in bytes per second; `None` means unlimited.
    pub fn set_rate(&self, rate: Option<u64>) {
        let mut bucket = self.bucket();
        match (bucket.as_mut(), rate) {
            (Some(current), Some(rate)) => current.set_rate(rate),
            _ => *bucket = rate.map(TokenBucket::new),
        }
        // Update the atomic copy under the lock, so that it matches the bucket after concurrent changes.
        let rate = bucket.as_ref().map_or(0, TokenBucket::rate);
        self.rate.store(rate, Ordering::Relaxed);
    }

    /// The delay that further bytes would get now.
    pub fn backlog(&self) -> Duration {
        let backlog = || Some(self.bucket().as_ref()?.backlog(self.origin.elapsed()));
        self.rate().and_then(|_| backlog()).unwrap_or_default()
    }

    /// Charges `bytes` and returns the delay before they may be sent.
    pub fn charge(&self, bytes: usize) -> Duration {
        self.bucket().as_mut().map_or(Duration::ZERO, |bucket| {
            bucket.wait(self.origin.elapsed(), bytes as u64)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_current_rate_is_readable_while_a_stream_holds_the_lock() {
        let limiter = RateLimiter::new(Some(5));
        assert_eq!(limiter.rate(), Some(5));
        for (rate, expected) in [(Some(7), Some(7)), (None, None), (Some(0), Some(1))] {
            limiter.set_rate(rate);
            let _held = limiter.bucket();
            assert_eq!(limiter.rate(), expected);
        }
    }
}
