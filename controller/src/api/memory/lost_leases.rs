//! How long leases can last that the controllers from before a restore have granted. No recovery below feature
//! level 3 ends earlier. From that level on keepers extend leases, so the final confirmation replaces this wait,
//! and a host's report of its runs lengthens the host timeout for a while.
//!
//! A report of every host is no proof that they have ended: a copy of a machine can report in the place of its original,
//! and the backup does not know all hosts.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use drover_state::State;

/// The number of the restore, and when this controller first saw it. The lost controllers have granted nothing since.
#[derive(Debug, Default)]
pub struct LostLeases(Mutex<Option<(u32, Instant)>>);

impl LostLeases {
    /// The time until the last of these leases and its margin have expired. The first call after a restore starts it.
    pub fn remaining(&self, state: &State, now: Instant) -> Duration {
        if state.awaits_confirmation() {
            return Duration::ZERO;
        }
        let restores = state.lineage().restores;
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        seen.take_if(|(of, _)| *of != restores);
        let (_, since) = *seen.get_or_insert((restores, now));
        Duration::from_millis(state.host_timeout_ms_max())
            .saturating_sub(now.saturating_duration_since(since))
    }
}
