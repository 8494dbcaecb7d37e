//! Time at which each operation was last renewed by its client. A new leader restarts all timers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The last renewal of each operation, by its ID.
#[derive(Debug, Default)]
pub struct Renewals(Mutex<BTreeMap<String, Instant>>);

impl Renewals {
    pub(crate) fn note(&self, id: &str, now: Instant) {
        self.0.lock().insert(id.to_owned(), now);
    }

    /// Time since the operation's last renewal. The first call for an unknown operation starts its timer.
    pub(crate) fn silence(&self, id: &str, now: Instant) -> Duration {
        now.saturating_duration_since(*self.0.lock().entry(id.to_owned()).or_insert(now))
    }

    pub(crate) fn retain(&self, keep: impl Fn(&str) -> bool) {
        self.0.lock().retain(|id, _| keep(id));
    }
}
