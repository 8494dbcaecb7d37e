//! Tracks when the leases granted before a restore expire. Below feature level 3, a recovery cannot end earlier. From
//! level 3 on, keepers extend leases, so the final confirmation replaces this wait, and a host's report of its runs
//! temporarily lengthens the host timeout.
//!
//! Reports from all hosts do not prove that the leases have ended: a copy of a machine can report instead of the
//! original, and the backup may not list all hosts.

use std::time::{Duration, Instant};

use drover_state::State;
use parking_lot::Mutex;

/// The cluster's restore count, and when this controller first saw it. All old leases were granted before that time.
#[derive(Debug, Default)]
pub struct LostLeases(Mutex<Option<(u32, Instant)>>);

impl LostLeases {
    /// Time until the last old lease and its margin expire. The first call after a restore starts the timer.
    pub fn remaining(&self, state: &State, now: Instant) -> Duration {
        if state.awaits_confirmation() {
            return Duration::ZERO;
        }
        let restores = state.lineage().restores;
        let mut seen = self.0.lock();
        seen.take_if(|(of, _)| *of != restores);
        let (_, since) = *seen.get_or_insert((restores, now));
        Duration::from_millis(state.host_timeout_ms_max())
            .saturating_sub(now.saturating_duration_since(since))
    }
}
