//! Decides which of two links carries calls, and when both are probed. It does no IO.
//!
//! ```text
//!   a call waits, or 5 s pass ─▶ probe both ─▶ one answers: the other is overtaken ── it answers ──▶ no change
//!                                                 ├─ after 0.1 to 0.3 s: calls leave it
//!                                                 └─ after 2 s: it is lost
//! ```
//!
//! Only the other link's answers count against a link. A busy or dead peer delays both alike, so it changes nothing.

use std::time::Duration;

use tokio::time::Instant;

/// Bounds of the wait before a call causes probes, and before calls leave an overtaken link. Twice the upper bound is
/// less than an election timeout.
const PATIENCE_MIN: Duration = Duration::from_millis(100);
const PATIENCE_MAX: Duration = Duration::from_millis(300);
/// Interval of probes while no call waits. A controller with 1,000 hosts answers 400 per second.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval of probes while a link is overtaken, but not lost yet.
const SUSPECT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a link is overtaken before it counts as lost.
const LOST_AFTER: Duration = Duration::from_secs(2);
/// Nothing is known about the links to a peer that has been silent on both for this long.
const KNOWN_FOR: Duration = Duration::from_secs(7);

/// The state of the links to a peer that answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// Both links work.
    BothWork,
    /// The peer answers only at its second address.
    FirstLost,
    /// The peer answers only at its first address.
    SecondLost,
}

/// A link that owes the answer to a probe, although the other one has answered.
#[derive(Clone, Copy, Debug)]
struct Overtaken {
    link: usize,
    since: Instant,
    is_lost: bool,
}

/// What is known about the links 0 and 1.
#[derive(Debug)]
pub(super) struct Health {
    /// The link for new calls. Calls stay on it while it works.
    pub(super) current: usize,
    /// Number of the latest call.
    calls: u64,
    /// Since when a call has waited without any answer or probe. A caller that gives up does not reset it.
    waiting_since: Option<Instant>,
    /// Whether each link has been probed since its latest answer.
    probed: [bool; 2],
    heard: [Option<Instant>; 2],
    overtaken: Option<Overtaken>,
    /// When the latest probes were due; `None`: the next are due at once.
    probed_at: Option<Instant>,
    patience: Duration,
}

impl Health {
    pub(super) fn new() -> Self {
        Self {
            current: 0,
            calls: 0,
            waiting_since: None,
            probed: [false; 2],
            heard: [None; 2],
            overtaken: None,
            probed_at: None,
            patience: PATIENCE_MIN,
        }
    }

    /// A call is sent. Returns its number.
    pub(super) fn on_call(&mut self, now: Instant) -> u64 {
        self.waiting_since.get_or_insert(now);
        self.calls += 1;
        self.calls
    }

    pub(super) fn on_call_answered(&mut self, link: usize, number: u64, now: Instant) {
        if link == self.current && self.waiting_since.is_some() {
            self.waiting_since = (number < self.calls).then_some(now);
        }
        self.on_answer(link, now);
    }

    pub(super) fn on_probe_answered(&mut self, link: usize, sent: Instant, now: Instant) {
        // A probe that has waited for a link to return says nothing about the peer's speed.
        if link == self.current {
            self.patience = ((now - sent) * 2).clamp(PATIENCE_MIN, PATIENCE_MAX);
        }
        self.on_answer(link, now);
    }

    fn on_answer(&mut self, link: usize, now: Instant) {
        let other = 1 - link;
        (self.probed[link], self.heard[link]) = (false, Some(now));
        let earlier = self.overtaken.filter(|overtaken| overtaken.link == other);
        let since = earlier.map_or(now, |overtaken| overtaken.since);
        self.overtaken = self.probed[other].then_some(Overtaken {
            link: other,
            since,
            is_lost: now - since >= LOST_AFTER,
        });
    }

    /// Whether `link` has answered at or after `since`.
    pub(super) fn has_answered(&self, link: usize, since: Instant) -> bool {
        self.heard[link].is_some_and(|heard| heard >= since)
    }

    /// Makes probes due at once.
    pub(super) fn ask_for_probes(&mut self) {
        self.probed_at = None;
    }

    /// Changes the current link if that is due. Returns whether both links must be probed now.
    pub(super) fn tick(&mut self, now: Instant) -> bool {
        if self.switch_at().is_some_and(|at| at <= now) {
            self.current = 1 - self.current;
        }
        let is_due = self.probe_at(now) <= now;
        if is_due {
            (self.probed, self.probed_at, self.waiting_since) = ([true; 2], Some(now), None);
        }
        is_due
    }

    /// When [`Self::tick`] has something to do, unless another event comes first.
    pub(super) fn next_tick(&self, now: Instant) -> Instant {
        let probe_at = self.probe_at(now);
        self.switch_at().map_or(probe_at, |at| at.min(probe_at))
    }

    fn switch_at(&self) -> Option<Instant> {
        let overtaken = self
            .overtaken
            .filter(|overtaken| overtaken.link == self.current)?;
        Some(overtaken.since + self.patience)
    }

    fn probe_at(&self, now: Instant) -> Instant {
        let interval = match self.overtaken {
            Some(Overtaken { is_lost: false, .. }) => SUSPECT_INTERVAL,
            _ => IDLE_INTERVAL,
        };
        let regular = self.probed_at.map_or(now, |at| at + interval);
        self.waiting_since
            .map_or(regular, |since| regular.min(since + self.patience))
    }

    /// `None` if the peer does not answer, or if one link has never answered and is not lost yet.
    pub(super) fn state(&self, now: Instant) -> Option<LinkState> {
        let heard = self.heard[0].max(self.heard[1])?;
        if now - heard > KNOWN_FOR {
            return None;
        }
        match self.overtaken.filter(|overtaken| overtaken.is_lost) {
            Some(Overtaken { link: 0, .. }) => Some(LinkState::FirstLost),
            Some(_) => Some(LinkState::SecondLost),
            None => self
                .heard
                .iter()
                .all(Option::is_some)
                .then_some(LinkState::BothWork),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Links that have both answered, and the time `ms` after that.
    fn working() -> (Health, impl Fn(u64) -> Instant) {
        let (mut health, start) = (Health::new(), Instant::now());
        assert!(health.tick(start));
        health.on_probe_answered(0, start, start);
        health.on_probe_answered(1, start, start);
        (health, move |ms| start + Duration::from_millis(ms))
    }

    #[test]
    fn answered_calls_cause_no_probes() {
        let (mut health, at) = working();
        let number = health.on_call(at(500));
        health.on_call_answered(0, number, at(510));
        assert_eq!(health.next_tick(at(510)), at(5_000));
    }

    #[test]
    fn calls_leave_a_silent_link_before_it_counts_as_lost() {
        let (mut health, at) = working();
        health.on_call(at(500));
        assert_eq!(health.next_tick(at(500)), at(600));
        assert!(health.tick(at(600)));
        health.on_probe_answered(1, at(600), at(601));
        assert_eq!(health.next_tick(at(601)), at(701));
        health.tick(at(701));
        assert_eq!(
            (health.current, health.state(at(701))),
            (1, Some(LinkState::BothWork))
        );
        assert!(health.tick(at(2_700)));
        health.on_probe_answered(1, at(2_700), at(2_701));
        assert_eq!(health.state(at(2_701)), Some(LinkState::FirstLost));
        health.on_probe_answered(0, at(600), at(3_000));
        assert_eq!(
            (health.current, health.state(at(3_000))),
            (1, Some(LinkState::BothWork))
        );
    }

    #[test]
    fn a_busy_peer_loses_no_link() {
        let (mut health, at) = working();
        health.on_call(at(500));
        assert!(health.tick(at(600)));
        health.tick(at(9_000));
        assert_eq!(health.state(at(9_000)), None);
        health.on_probe_answered(1, at(600), at(9_001));
        health.on_probe_answered(0, at(600), at(9_050));
        health.tick(at(9_500));
        assert_eq!(
            (health.current, health.state(at(9_500))),
            (0, Some(LinkState::BothWork))
        );
    }
}
