//! The bandwidth limit of a migration, which all its connections share.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::bandwidth::TokenBucket;

/// A [`TokenBucket`] with a clock, for several threads.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    bucket: Option<Mutex<TokenBucket>>,
    origin: Instant,
}

impl RateLimiter {
    /// `rate`: bytes a second, if there is a cap.
    pub fn new(rate: Option<u64>) -> Self {
        Self {
            bucket: rate.map(|rate| Mutex::new(TokenBucket::new(rate))),
            origin: Instant::now(),
        }
    }

    /// Accounts for `bytes`, and says how long to wait before they are sent.
    pub fn charge(&self, bytes: usize) -> Duration {
        self.bucket.as_ref().map_or(Duration::ZERO, |bucket| {
            let mut bucket = bucket.lock().unwrap_or_else(PoisonError::into_inner);
            bucket.wait(self.origin.elapsed(), bytes as u64)
        })
    }
}
