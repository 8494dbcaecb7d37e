//! What the leader knows about its peers from their responses.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::compare::Digests;
use super::levels::Levels;
use super::log_time::LogTime;

/// The time of each peer's last response, and what it said.
pub(crate) struct PeerContacts {
    answered: Mutex<BTreeMap<u64, Instant>>,
    /// Their feature levels.
    pub(crate) levels: Levels,
    /// The log time, and their clocks.
    pub(crate) time: Arc<LogTime>,
    /// The digests of their states.
    pub(crate) digests: Arc<Digests>,
}

impl PeerContacts {
    pub(crate) fn new(time: Arc<LogTime>, digests: Arc<Digests>) -> Self {
        Self {
            answered: Mutex::default(),
            levels: Levels::default(),
            time,
            digests,
        }
    }

    /// `peer` has answered just now.
    pub(crate) fn answered(&self, peer: u64) {
        let mut answered = self.answered.lock().unwrap_or_else(PoisonError::into_inner);
        answered.insert(peer, Instant::now());
    }

    /// Whether `peer` answered within the last `window`.
    pub(crate) fn within(&self, peer: u64, window: Duration) -> bool {
        let answered = self.answered.lock().unwrap_or_else(PoisonError::into_inner);
        answered.get(&peer).is_some_and(|at| at.elapsed() < window)
    }
}
