//! What the log says of the guest's doings. A guest can repeat whatever it does wrong as fast as it likes, and would fill its host's disk with
//! it: so only the first complaints are written, then one every few seconds with the number of those that were not.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tracing::warn;

/// Messages that are logged immediately.
const BURST: u32 = 20;
/// After them, one message in this interval.
const INTERVAL: Duration = Duration::from_secs(10);

/// Which complaints are written.
struct LogLimiter {
    budget: u32,
    /// When `budget` was last added to.
    refilled_at: Option<Instant>,
    suppressed: u64,
}

impl LogLimiter {
    const fn new() -> Self {
        Self {
            budget: BURST,
            refilled_at: None,
            suppressed: 0,
        }
    }

    /// Whether a complaint is to be written: with how many that were not since the last.
    fn allow(&mut self, now: Instant) -> Option<u64> {
        let refilled_at = *self.refilled_at.get_or_insert(now);
        let refill = now.saturating_duration_since(refilled_at).as_secs() / INTERVAL.as_secs();
        if refill > 0 {
            self.budget = self
                .budget
                .saturating_add(u32::try_from(refill).unwrap_or(BURST))
                .min(BURST);
            self.refilled_at = Some(now);
        }
        let Some(budget) = self.budget.checked_sub(1) else {
            self.suppressed += 1;
            return None;
        };
        self.budget = budget;
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// Of this process's one guest.
static LIMITER: Mutex<LogLimiter> = Mutex::new(LogLimiter::new());

/// Logs a mistake of the guest, unless the limit is reached.
pub fn log_guest_error(what: impl FnOnce() -> String) {
    let allowed = LIMITER
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .allow(Instant::now());
    if let Some(suppressed) = allowed {
        warn!(suppressed, "{}", what());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_limited_and_counted_and_later_lines_are_logged() {
        let begin = Instant::now();
        let mut ration = LogLimiter::new();
        let allowed = (0..1_000).filter(|_| ration.allow(begin).is_some()).count();
        assert_eq!(allowed, BURST as usize);
        assert_eq!(ration.allow(begin + INTERVAL / 2), None);
        assert_eq!(ration.allow(begin + INTERVAL), Some(981));
        assert_eq!(ration.allow(begin + INTERVAL), None);
        let later = begin + 1_000 * INTERVAL;
        assert_eq!(ration.allow(later), Some(1));
        let allowed = (0..1_000).filter(|_| ration.allow(later).is_some()).count();
        assert_eq!(
            allowed,
            BURST as usize - 1,
            "no more than a burst is ever saved up"
        );
    }
}
