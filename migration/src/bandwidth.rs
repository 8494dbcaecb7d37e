//! Converts between bytes, time and rates, and limits the rate. The bandwidth is measured in [`crate::meter`]. Time
//! is a parameter; no clock is read here.

use std::time::Duration;

/// Burst allowed after an idle phase, as time at the full rate.
const BURST: Duration = Duration::from_millis(50);

/// The rate of transferring `bytes` in `time`, in bytes per second.
pub fn rate(bytes: u64, time: Duration) -> u64 {
    let nanos = time.as_nanos().max(1);
    u64::try_from(u128::from(bytes) * 1_000_000_000 / nanos).unwrap_or(u64::MAX)
}

/// Time needed for `bytes` at `rate` bytes per second.
pub fn time(bytes: u64, rate: u64) -> Duration {
    let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(rate.max(1));
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// A rate limit, as a token bucket in its "virtual scheduling" form (ITU-T I.371, annex A): instead of tokens it
/// keeps the instant at which the connection would be idle if it had sent at exactly the rate.
#[derive(Clone, Debug)]
pub struct TokenBucket {
    rate: u64,
    idle_at: Duration,
}

impl TokenBucket {
    /// A cap of `rate` bytes per second.
    pub fn new(rate: u64) -> Self {
        Self {
            rate: rate.max(1),
            idle_at: Duration::ZERO,
        }
    }

    /// The cap, in bytes per second.
    pub fn rate(&self) -> u64 {
        self.rate
    }

    /// Changes the limit for future bytes. Bytes already charged keep their delay, so a change allows no burst.
    pub fn set_rate(&mut self, rate: u64) {
        self.rate = rate.max(1);
    }

    /// The time until the bytes that were charged have been sent at the rate.
    pub fn backlog(&self, now: Duration) -> Duration {
        self.idle_at.saturating_sub(now)
    }

    /// Charges `bytes` and returns the delay before they may be sent. `now` must be monotonic.
    pub fn wait(&mut self, now: Duration, bytes: u64) -> Duration {
        let start = self.idle_at.max(now.saturating_sub(BURST));
        self.idle_at = start + time(bytes, self.rate);
        start.saturating_sub(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_token_bucket_limits_the_rate() {
        let mut bucket = TokenBucket::new(10 * MIB);
        let mut now = Duration::from_secs(5);
        for _ in 0..100 {
            now += bucket.wait(now, MIB);
        }
        let took = now - Duration::from_secs(5);
        assert!(
            took <= Duration::from_secs(10) && took >= Duration::from_millis(9800),
            "{took:?}"
        );
    }

    #[test]
    fn token_bucket_caps_the_burst_after_an_idle_period() {
        let mut bucket = TokenBucket::new(10 * MIB);
        let now = Duration::from_secs(3600);
        let waits: Duration = (0..20).map(|_| bucket.wait(now, MIB)).max().unwrap();
        assert_eq!(waits, Duration::from_millis(1900) - BURST);
    }

    #[test]
    fn token_bucket_applies_a_new_rate_only_to_later_bytes() {
        let mut bucket = TokenBucket::new(MIB);
        assert_eq!(bucket.wait(Duration::ZERO, MIB), Duration::ZERO);
        bucket.set_rate(10 * MIB);
        assert_eq!(bucket.wait(Duration::ZERO, MIB), Duration::from_millis(1000));
        assert_eq!(bucket.wait(Duration::ZERO, MIB), Duration::from_millis(1100));
    }

    #[test]
    fn rates_and_times_do_not_overflow() {
        assert_eq!(rate(u64::MAX, Duration::ZERO), u64::MAX);
        assert_eq!(time(u64::MAX, 0), Duration::from_nanos(u64::MAX));
        assert_eq!(rate(MIB, Duration::from_millis(500)), 2 * MIB);
        assert_eq!(time(MIB, 2 * MIB), Duration::from_millis(500));
    }
}
