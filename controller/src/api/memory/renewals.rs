//! Time at which each operation was last renewed by its client. A new leader restarts all timers.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The last renewal of each operation, by its ID.
#[derive(Debug, Default)]
pub struct Renewals(Mutex<BTreeMap<String, Instant>>);

impl Renewals {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn note(&self, id: &str, now: Instant) {
        self.lock().insert(id.to_owned(), now);
    }

    /// Time since the operation's last renewal. The first call for an unknown operation starts its timer.
    pub(crate) fn silence(&self, id: &str, now: Instant) -> Duration {
        now.saturating_duration_since(*self.lock().entry(id.to_owned()).or_insert(now))
    }

    pub(crate) fn retain(&self, keep: impl Fn(&str) -> bool) {
        self.lock().retain(|id, _| keep(id));
    }
}
