//! Decides when openraft's own heartbeats can rest. Pure.
//!
//! The confirmations of the lead already keep followers from starting an election. openraft's heartbeats only add the commit
//! index, and resume a replication that has failed. So one per window suffices while every member has the whole log.

use std::time::{Duration, Instant};

/// What openraft should send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Heartbeats {
    Regular,
    One,
    None,
}

/// The quiet time of one leadership.
pub(super) struct Quiet {
    window: Duration,
    /// The index that all members have, and since when.
    since: Option<(u64, Instant)>,
    last_heartbeat: Instant,
}

impl Quiet {
    pub(super) fn new(window: Duration, now: Instant) -> Self {
        Self {
            window,
            since: None,
            last_heartbeat: now,
        }
    }

    /// A member may have missed a message, or has restarted.
    pub(super) fn disturb(&mut self) {
        self.since = None;
    }

    /// `common_index`: the last index of the log, if all members have it and answer.
    pub(super) fn step(&mut self, common_index: Option<u64>, now: Instant) -> Heartbeats {
        if self.since.map(|(index, _)| index) != common_index {
            self.since = common_index.map(|index| (index, now));
        }
        let wanted = match self.since {
            Some((_, since)) if now >= since + self.window => Heartbeats::One,
            _ => Heartbeats::Regular,
        };
        if wanted == Heartbeats::One && now < self.last_heartbeat + self.window {
            return Heartbeats::None;
        }
        self.last_heartbeat = now;
        wanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_are_regular_for_one_window_after_a_change_and_then_rare() {
        let (mut now, step) = (Instant::now(), Duration::from_millis(100));
        let mut quiet = Quiet::new(10 * step, now);
        let mut count = |quiet: &mut Quiet, index| {
            let sent: Vec<_> = (0..100)
                .map(|_| {
                    now += step;
                    quiet.step(index, now)
                })
                .collect();
            [Heartbeats::Regular, Heartbeats::One].map(|kind| sent.iter().filter(|one| **one == kind).count())
        };
        assert_eq!(count(&mut quiet, Some(1)), [10, 9]);
        assert_eq!(count(&mut quiet, Some(1)), [0, 10]);
        assert_eq!(count(&mut quiet, Some(2)), [10, 9]);
        quiet.disturb();
        assert_eq!(count(&mut quiet, Some(2)), [10, 9]);
        assert_eq!(count(&mut quiet, None), [100, 0]);
    }
}
