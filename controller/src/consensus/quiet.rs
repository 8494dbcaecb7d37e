//! Decides when openraft's own heartbeats can be suppressed. Pure.
//!
//! Leadership confirmations already keep followers from starting an election. openraft's heartbeats only add the commit
//! index and resume failed replication. One heartbeat per window suffices while every member has the whole log.

use std::time::{Duration, Instant};

/// Which heartbeats openraft should send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Heartbeats {
    Regular,
    One,
    None,
}

/// Tracks how long the log has been unchanged and fully replicated in the current term.
pub(super) struct Quiet {
    window: Duration,
    /// The last log index, if all members have it, and when that was first observed.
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

    /// Resumes regular heartbeats, because a member may have missed a message or restarted.
    pub(super) fn disturb(&mut self) {
        self.since = None;
    }

    /// Decides which heartbeats to send. `common_index` is the last log index, if all members have it and respond.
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
    fn heartbeat_rate_drops_while_the_log_is_idle() {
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
