//! Measures the bandwidth by the duration of whole rounds. Time is a parameter; no clock is read here.
//!
//! Bytes are counted as guest memory before encoding, because a round has to transfer guest memory. As a safety margin,
//! a quarter of the bytes saved by encoding is subtracted.
//!
//! A round lasts from its first byte until the target's acknowledgement, including reading and scanning, since the
//! last pages will need all of that too. So socket buffers cannot make a short round look fast. The round trip is taken
//! out, because the stop rule adds it separately. Below `SAMPLE_BYTES_MIN` the round trip would dominate, so such a round
//! is ignored.

use std::collections::VecDeque;
use std::time::Duration;

use crate::bandwidth::rate;

/// A round with fewer content bytes measures the round trip rather than the bandwidth.
const SAMPLE_BYTES_MIN: u64 = 1 << 20;
/// Number of rounds remembered: few, so that a change of the bandwidth shows soon.
const ROUNDS_KEPT: usize = 4;
/// Assumed bandwidth, in bytes/s, until a round is large enough to measure (an idle guest's memory may be all zero).
const ASSUMED: u64 = 100 << 20;

/// The rate of `bytes` in `took` for a progress report, in bytes per second; 0 if they are too few to measure it.
pub fn reported_rate(bytes: u64, took: Duration) -> u64 {
    if bytes < SAMPLE_BYTES_MIN {
        0
    } else {
        rate(bytes, took)
    }
}

/// The bytes that count for `content` bytes of memory that were encoded to `sent` bytes. A quarter of the saving is
/// subtracted, because the next pages may compress less well.
pub(crate) fn effective_bytes(content: u64, sent: u64) -> u64 {
    content - content.saturating_sub(sent) / 4
}

/// The measured bandwidth: the lower of the last round's rate and the average of the last few rounds. One fast round
/// does not raise it, and one slow round lowers it immediately.
#[derive(Clone, Debug, Default)]
pub struct Meter {
    rounds: VecDeque<(u64, Duration)>,
}

impl Meter {
    /// Records a round that sent `bytes` of content in the time `took`.
    pub fn round(&mut self, bytes: u64, took: Duration) {
        if bytes < SAMPLE_BYTES_MIN {
            return;
        }
        if self.rounds.len() == ROUNDS_KEPT {
            self.rounds.pop_front();
        }
        self.rounds.push_back((bytes, took));
    }

    /// Like [`Meter::round`], but subtracts `round_trip`, the wait for the acknowledgement. Subtracts at most half of
    /// `took`, in case `round_trip` is overestimated.
    pub(crate) fn acknowledged_round(&mut self, bytes: u64, took: Duration, round_trip: Duration) {
        self.round(bytes, took - round_trip.min(took / 2));
    }

    /// Measured bandwidth in bytes per second; `None` if no round was measured yet.
    pub fn measured(&self) -> Option<u64> {
        let &(bytes, took) = self.rounds.back()?;
        let (all_bytes, all_took) = self
            .rounds
            .iter()
            .fold((0_u64, Duration::ZERO), |(bytes, took), (more, longer)| {
                (bytes.saturating_add(*more), took.saturating_add(*longer))
            });
        Some(rate(bytes, took).min(rate(all_bytes, all_took)))
    }

    /// Estimated bandwidth in bytes per second, at most the limit `cap` and never 0.
    pub fn estimate(&self, cap: Option<u64>) -> u64 {
        self.measured()
            .unwrap_or(ASSUMED)
            .min(cap.unwrap_or(u64::MAX))
            .max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn reported_rate_is_zero_for_a_handshake_sized_transfer() {
        assert_eq!(reported_rate(90, Duration::ZERO), 0);
        assert_eq!(reported_rate(MIB, Duration::from_millis(500)), 2 * MIB);
    }

    #[test]
    fn small_rounds_do_not_change_the_estimate() {
        let mut meter = Meter::default();
        assert_eq!(meter.estimate(None), ASSUMED);
        meter.round(500 * MIB, Duration::from_secs(1));
        meter.round(4096, Duration::from_nanos(10));
        assert_eq!(meter.estimate(None), 500 * MIB);
        assert_eq!(meter.estimate(Some(20 * MIB)), 20 * MIB);
    }

    #[test]
    fn the_estimate_ignores_one_fast_round_but_follows_a_slow_round() {
        let mut meter = Meter::default();
        meter.round(1000 * MIB, Duration::from_secs(10));
        meter.round(2 * MIB, Duration::from_millis(1));
        assert!(meter.estimate(None) < 101 * MIB, "{}", meter.estimate(None));
        meter.round(10 * MIB, Duration::from_secs(1));
        assert_eq!(meter.estimate(None), 10 * MIB);
    }

    #[test]
    fn subtracting_the_round_trip_at_most_doubles_the_estimate() {
        let rate_with = |round_trip_ms| {
            let mut meter = Meter::default();
            meter.acknowledged_round(
                12 * MIB,
                Duration::from_millis(60),
                Duration::from_millis(round_trip_ms),
            );
            meter.estimate(None) / MIB
        };
        assert_eq!([0, 20, 59].map(rate_with), [200, 300, 400]);
    }

    #[test]
    fn bandwidth_estimate_ignores_old_rounds() {
        let mut meter = Meter::default();
        meter.round(1000 * MIB, Duration::from_secs(100));
        for _ in 0..ROUNDS_KEPT {
            meter.round(100 * MIB, Duration::from_secs(1));
        }
        assert_eq!(meter.estimate(None), 100 * MIB);
    }
}
