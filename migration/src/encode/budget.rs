//! Measures for how long a batch may be compressed without leaving the link idle. No clock is read here.

use std::time::Duration;

use crate::bandwidth::{rate, time};

/// Minimum length of an interval over which a connection's rate is measured. Acknowledgements come in bursts.
const INTERVAL_MIN: Duration = Duration::from_millis(2);
/// A budget is this fraction (1/n) of the time that the queue lasts. The rest covers waits for a processor.
const QUEUE_SHARE: u32 = 2;
/// On a slow link, a budget is at least this fraction (1/n) of the batch's own time, because compression saves more
/// than that. So the first batches of a round are compressed too.
const BATCH_SHARE: u64 = 6;

/// What the kernel knows about the sending side of a TCP connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SendQueue {
    /// Written bytes that have not been sent yet.
    pub unsent: u64,
    /// All bytes that the peer's host has acknowledged.
    pub acknowledged: u64,
    /// The peer's receive window, in bytes.
    pub window: u64,
}

/// The budget of a sender that can see its connection's queue.
#[derive(Clone, Debug, Default)]
pub struct QueueGauge {
    /// The start of the current interval, if the link was busy then, and the acknowledged bytes at that time.
    busy_since: Option<(Duration, u64)>,
    /// The connection's rate while the link was busy, in bytes per second.
    rate: Option<u64>,
    /// Whether that rate is only the assumed one.
    is_assumed: bool,
    widest_window: u64,
    /// The bytes that wait for the link.
    waiting: u64,
}

impl QueueGauge {
    /// Assumes `rate`, in bytes per second, unless it is 0 or the gauge has one. Like a measured one, it rises while there is
    /// no queue.
    pub fn assume(&mut self, rate: u64) {
        if self.rate.is_none() && rate > 0 {
            (self.rate, self.is_assumed) = (Some(rate), true);
        }
    }

    /// Takes the state of the queue at the monotonic time `now`. Call it before each write too, or the time in which the
    /// link was idle would lower the rate.
    pub fn observe(&mut self, now: Duration, queue: SendQueue) {
        self.widest_window = self.widest_window.max(queue.window);
        // A receiver that falls behind closes its window. Compressed data would only slow it down further.
        let is_receiver_behind = queue.window < self.widest_window / 2;
        self.waiting = if is_receiver_behind { 0 } else { queue.unsent };
        if self.waiting == 0 {
            self.busy_since = None;
            // The link may have become faster, which only a queue can disprove.
            self.rate = self.rate.map(|rate| rate.saturating_add(rate / 16 + 1));
            return;
        }
        let (since, acknowledged) = *self.busy_since.get_or_insert((now, queue.acknowledged));
        let (bytes, took) = (
            queue.acknowledged.saturating_sub(acknowledged),
            now.saturating_sub(since),
        );
        if took >= INTERVAL_MIN && bytes > 0 {
            let seen = rate(bytes, took);
            // Start anew after a long time without a queue.
            let known = self.rate().filter(|known| known / 4 < seen).unwrap_or(seen);
            (self.rate, self.is_assumed) = (Some(known - known / 4 + seen / 4), false);
            self.busy_since = Some((now, queue.acknowledged));
        }
    }

    /// The budget of a batch of `bytes`.
    pub fn budget(&self, bytes: usize) -> Duration {
        self.rate.map_or(Duration::ZERO, |rate| {
            time(self.waiting, rate) / QUEUE_SHARE + time(bytes as u64 / BATCH_SHARE, rate)
        })
    }

    /// The connection's rate in bytes per second, if the link has been its limit.
    pub fn rate(&self) -> Option<u64> {
        self.rate.filter(|_| !self.is_assumed)
    }
}

/// The budget of a sender that prepares pieces ahead of their turn, and sees only when the link takes each.
#[derive(Clone, Debug, Default)]
pub struct TurnGauge {
    /// Recent time for which the link has left a prepared piece waiting, plus the time of its compression.
    slack: Duration,
}

impl TurnGauge {
    /// Records a piece that was compressed for `compressing`, and was then `waiting` for the link.
    pub fn record(&mut self, compressing: Duration, waiting: Duration) {
        self.slack = (self.slack * 3 + compressing + waiting) / 4;
    }

    /// The budget of the next piece. It is below the slack, so a level at which no piece waits is given up.
    pub fn budget(&self) -> Duration {
        self.slack * 7 / 8
    }
}
