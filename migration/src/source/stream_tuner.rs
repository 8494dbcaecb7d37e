//! Decides from the pages per second how many of the open streams send, and whether they are fast. Once all streams send,
//! a further one is a second worker for one of them, which compresses more. No clock is read here.
//!
//! ```text
//!  Measuring ──half as many streams more──▶ WarmingUp ──▶ Comparing ──no gain: previous number──▶ Measuring, later
//!                                               ▲             │ a tenth faster: more streams
//!                                               └─────────────┘
//! ```
//!
//! Each step takes one window. The first window of new streams is ignored, because it contains TCP's slow start and fills
//! their socket buffers.

use std::time::Duration;

use crate::bandwidth::rate;

/// Minimum duration of a window.
const WINDOW_TIME: Duration = Duration::from_millis(100);
/// Minimum size of a window, in bytes per stream: several socket buffers, and so several round trips.
const WINDOW_BYTES: u64 = 16 << 20;
/// Number of windows from a trial without gain to the next one.
const RETRY_WINDOWS: u32 = 20;
/// Maximum number of trials without gain. With endless trials, noise would add all streams.
const FAILURES_MAX: u32 = 3;
/// Streams are fast if each sends this many bytes within [`WINDOW_TIME`].
const FAST_BYTES: u64 = 4 << 20;

#[derive(Clone, Copy, Debug)]
enum Phase {
    Measuring { skipped_windows: u32 },
    WarmingUp(Baseline),
    Comparing(Baseline),
}

/// The number of streams before a trial, and their throughput in bytes per second.
#[derive(Clone, Copy, Debug)]
struct Baseline {
    streams: u32,
    rate: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Window {
    began: Option<Duration>,
    bytes: u64,
}

impl Window {
    /// Adds the bytes sent since the last call, and returns the window's duration. The first call only begins it.
    fn add(&mut self, now: Duration, bytes: u64) -> Duration {
        self.bytes += self.began.map_or(0, |_| bytes);
        now.saturating_sub(*self.began.get_or_insert(now))
    }
}

/// The measurements and the decisions so far.
#[derive(Debug)]
pub(super) struct StreamTuner {
    active: u32,
    open: u32,
    phase: Phase,
    failures: u32,
    window: Window,
    is_fast: bool,
    fast_window: Window,
}

impl StreamTuner {
    /// Begins with `active` of the `open` streams.
    pub fn new(active: u32, open: u32) -> Self {
        Self {
            active: active.min(open),
            open,
            phase: Phase::Measuring { skipped_windows: 1 },
            failures: 0,
            window: Window::default(),
            is_fast: false,
            fast_window: Window::default(),
        }
    }

    /// Number of streams that take jobs.
    pub fn active(&self) -> u32 {
        self.active
    }

    /// Whether a few huge pages per stream can be queued without delaying the end of a round noticeably.
    pub fn is_fast(&self) -> bool {
        self.is_fast
    }

    /// Records the `bytes` of guest memory that were sent since the last call.
    pub fn record(&mut self, now: Duration, bytes: u64) {
        let streams = u64::from(self.active);
        let took = self.fast_window.add(now, bytes);
        if took > WINDOW_TIME || self.fast_window.bytes >= streams * FAST_BYTES {
            self.is_fast = rate(self.fast_window.bytes, took) >= rate(streams * FAST_BYTES, WINDOW_TIME);
            self.fast_window = Window::default();
        }
        let took = self.window.add(now, bytes);
        if took >= WINDOW_TIME && self.window.bytes >= streams * WINDOW_BYTES {
            let window = std::mem::take(&mut self.window);
            self.phase = self.next_phase(rate(window.bytes, took));
        }
    }

    /// Discards the open windows. Streams that are still warming up stop, because the blackout may follow.
    pub fn end_round(&mut self) {
        (self.window, self.fast_window) = Default::default();
        if let Phase::WarmingUp(baseline) = self.phase {
            (self.active, self.phase) = (baseline.streams, Phase::Measuring { skipped_windows: 0 });
        }
    }

    fn next_phase(&mut self, rate: u64) -> Phase {
        match self.phase {
            Phase::Measuring {
                skipped_windows: left @ 1..,
            } => Phase::Measuring {
                skipped_windows: left - 1,
            },
            Phase::WarmingUp(baseline) => Phase::Comparing(baseline),
            Phase::Comparing(baseline) if rate.saturating_sub(baseline.rate) < baseline.rate / 10 => {
                self.active = baseline.streams;
                self.failures += 1;
                Phase::Measuring {
                    skipped_windows: RETRY_WINDOWS,
                }
            }
            _ if self.active == self.open || self.failures == FAILURES_MAX => {
                Phase::Measuring { skipped_windows: 0 }
            }
            _ => {
                let streams = self.active;
                self.active = (streams + streams.div_ceil(2)).min(self.open);
                Phase::WarmingUp(Baseline { streams, rate })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends for `ms` milliseconds with 1000 MiB/s per stream, up to the link's speed. Returns each number of streams.
    fn send(tuner: &mut StreamTuner, link_mib_s: u64, ms: u64) -> Vec<u32> {
        let step = |now| {
            let mib_s = link_mib_s.min(u64::from(tuner.active()) * 1000);
            tuner.record(Duration::from_millis(now), (mib_s << 20) / 100);
            tuner.active()
        };
        let mut counts: Vec<u32> = (0..ms).step_by(10).map(step).collect();
        counts.dedup();
        counts
    }

    #[test]
    fn streams_are_added_while_throughput_rises() {
        let counts = |link_mib_s| send(&mut StreamTuner::new(4, 32), link_mib_s, 60_000);
        assert_eq!(counts(50_000), [4, 6, 9, 14, 21, 32]);
        assert_eq!(counts(9000), [4, 6, 9, 14, 9, 14, 9, 14, 9]);
        assert_eq!(counts(110), [4, 6, 4, 6, 4, 6, 4]);
    }

    #[test]
    fn only_open_streams_are_used() {
        assert_eq!(send(&mut StreamTuner::new(3, 3), 50_000, 5000), [3]);
        assert_eq!(send(&mut StreamTuner::new(8, 2), 50_000, 5000), [2]);
        assert_eq!(send(&mut StreamTuner::new(8, 16), 50_000, 5000), [8, 12, 16]);
    }

    #[test]
    fn streams_in_slow_start_stop_at_the_end_of_a_round() {
        let mut tuner = StreamTuner::new(4, 32);
        assert_eq!(send(&mut tuner, 50_000, 250), [4, 6]);
        tuner.end_round();
        assert_eq!(tuner.active(), 4);
    }

    #[test]
    fn streams_are_fast_only_while_measured_so() {
        let mut tuner = StreamTuner::new(4, 4);
        assert!(!tuner.is_fast());
        for (link_mib_s, is_fast) in [(110, false), (1100, true), (1, false)] {
            send(&mut tuner, link_mib_s, 200);
            tuner.end_round();
            assert_eq!(tuner.is_fast(), is_fast, "{link_mib_s} MiB/s");
        }
    }
}
