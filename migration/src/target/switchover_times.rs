//! Estimates when the source saved the state, and how long the last pages took, by the target's clock.
//!
//! The hosts' clocks may differ, so the guest's time is bounded by two instants between which the source must have saved it:
//!
//! ```text
//!  source   ──pause──last pages──────────save──      source   ──pause──last pages──save──
//!                        ▼       ▲         ▼                ▲                          ▼
//!  target         pages written, ack     State       target  ack of the round before  RoundEnd, State
//!                     earliest           latest              + pause + last pages     latest
//!           after an acknowledgement                          early state
//! ```

use std::time::Duration;

use crate::codec::StateFrame;

/// The timestamps of a switchover.
#[derive(Debug, Default)]
pub(super) struct SwitchoverTimes {
    acknowledged_at: Duration,
    /// When the end of the current round arrived on the control channel, if that was before its pages.
    round_end_at: Option<Duration>,
    last_pages_at: Duration,
    /// Whether the source sent the state without waiting for the last round's acknowledgement.
    is_early: bool,
    saved_between: (Duration, Duration),
}

impl SwitchoverTimes {
    /// Records the arrival of a `RoundEnd`, which may precede the round's pages.
    pub fn round_end_arrived(&mut self, now: Duration) {
        self.round_end_at = Some(now);
    }

    /// Records the acknowledgement of a round before the pause.
    pub fn acknowledged(&mut self, now: Duration) {
        (self.acknowledged_at, self.round_end_at) = (now, None);
    }

    /// Records that the last round is written. `is_early`: whether the source has already saved the state.
    pub fn last_pages_written(&mut self, now: Duration, is_early: bool) {
        (self.last_pages_at, self.is_early) = (now, is_early);
    }

    /// Records the arrival of the state. Returns the blackout's `last_pages` time, in µs.
    pub fn state_arrived(&mut self, now: Duration, frame: &StateFrame) -> u64 {
        if !self.is_early {
            self.saved_between = (self.last_pages_at, now);
            return frame.last_pages_us;
        }
        let latest = self.round_end_at.unwrap_or(self.last_pages_at);
        let before_save = Duration::from_micros(frame.pause_us.saturating_add(frame.last_pages_us));
        self.saved_between = (
            self.acknowledged_at.saturating_add(before_save).min(latest),
            latest,
        );
        // The round-trip time approximates the transit time of `RoundEnd`.
        let waited = self.last_pages_at.saturating_sub(latest).as_micros();
        [frame.last_pages_us, frame.save_us, frame.round_trip_us]
            .into_iter()
            .fold(u64::try_from(waited).unwrap_or(u64::MAX), u64::saturating_add)
    }

    /// When all pages were written.
    pub fn last_pages_at(&self) -> Duration {
        self.last_pages_at
    }

    /// The earliest and the latest instant at which the state was saved.
    pub fn saved_between(&self) -> (Duration, Duration) {
        self.saved_between
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// A link of 10 ms each way. The source gets the last acknowledgement at 110 ms, pauses until 112, sends until 117,
    /// and saves until 118.
    fn frame() -> StateFrame {
        StateFrame {
            pause_us: 2_000,
            last_pages_us: 5_000,
            save_us: 1_000,
            round_trip_us: 20_000,
            ..StateFrame::default()
        }
    }

    fn early(frame: &StateFrame) -> (u64, (Duration, Duration)) {
        let mut times = SwitchoverTimes::default();
        times.round_end_arrived(ms(90));
        times.acknowledged(ms(100));
        times.round_end_arrived(ms(128));
        times.last_pages_written(ms(160), true);
        (times.state_arrived(ms(161), frame), times.saved_between())
    }

    #[test]
    fn delayed_pages_do_not_widen_the_estimated_save_time_interval() {
        assert_eq!(early(&frame()).1, (ms(107), ms(128)));
    }

    #[test]
    fn early_state_adds_one_way_latency_to_the_final_round_time() {
        assert_eq!(early(&frame()).0, (160 - 112 + 10) * 1_000);
    }

    #[test]
    fn bogus_source_times_cannot_invert_the_save_time_bounds() {
        let lie = StateFrame {
            pause_us: u64::MAX,
            last_pages_us: u64::MAX,
            ..frame()
        };
        assert_eq!(early(&lie), (u64::MAX, (ms(128), ms(128))));
    }

    #[test]
    fn save_time_bounds_default_to_last_page_and_state_arrival() {
        let mut times = SwitchoverTimes::default();
        times.last_pages_written(ms(160), false);
        assert_eq!(times.state_arrived(ms(181), &frame()), 5_000);
        assert_eq!(times.saved_between(), (ms(160), ms(181)));
    }
}
