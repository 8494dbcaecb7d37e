//! The bandwidth limit of a migration, which all its connections share.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::bandwidth::TokenBucket;

/// A [`TokenBucket`] with a clock, for several threads.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    bucket: Mutex<Option<TokenBucket>>,
    origin: Instant,
}

impl RateLimiter {
    /// `rate`: bytes a second, if there is a cap.
    pub fn new(rate: Option<u64>) -> Self {
        Self {
            bucket: Mutex::new(rate.map(TokenBucket::new)),
            origin: Instant::now(),
        }
    }

    fn bucket(&self) -> MutexGuard<'_, Option<TokenBucket>> {
        self.bucket.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Bytes a second, if there is a cap.
    pub fn rate(&self) -> Option<u64> {
        self.bucket().as_ref().map(TokenBucket::rate)
    }

    /// Replaces the cap.
    pub fn set_rate(&self, rate: Option<u64>) {
        let mut bucket = self.bucket();
        match (bucket.as_mut(), rate) {
            (Some(current), Some(rate)) => current.set_rate(rate),
            _ => *bucket = rate.map(TokenBucket::new),
        }
    }

    /// Accounts for `bytes`, and says how long to wait before they are sent.
    pub fn charge(&self, bytes: usize) -> Duration {
        self.bucket().as_mut().map_or(Duration::ZERO, |bucket| {
            bucket.wait(self.origin.elapsed(), bytes as u64)
        })
    }
}
