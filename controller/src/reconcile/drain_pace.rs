//! Decides how many migrations of a drain, or of a return, run at a time. No clock is read here.
//!
//! Migrations that share a full link each take longer, so their guests rewrite more pages, and may be throttled. So a
//! drain begins with two, and tries more only while the bytes per second of all together rise:
//!
//! ```text
//!  measure a window ──▶ allow half as many more ──▶ measure ──▶ a tenth faster: go on from there
//!          ▲                                           │
//!          └────── after a rest ◀── previous number ◀──┘ no gain
//! ```
//!
//! If it is at two, and a migration has resent many pages, it also tries a single one once, and keeps to that while the link
//! stays as busy.
//!
//! The hosts' processors limit the number further: see `drover_state::drain::migrations_at_once`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use drover_state::drain::{AT_ONCE_MAX, AT_ONCE_MIN};

/// Length of a measurement. Sources report their progress four times a second.
const WINDOW: Duration = Duration::from_secs(4);
/// Number of windows from the first trial without gain to the next one. The migration that a trial has added may run for
/// minutes, so each further rest is four times as long, unless the link falls idle.
const REST_WINDOWS: u32 = 15;

/// The bytes of disks and of memory that a migration has sent. A report has only one of the two.
pub(super) type Sent = [u64; 2];

/// A migration that has resent more than this fraction (1/n) of its pages would gain from a larger share of the link.
const RESENT_SHARE: u64 = 6;

/// What the receipt of a migration says.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Ended {
    pub sent: Sent,
    /// The pages that it has sent with content, and those that it has sent beyond the size of the guest's memory.
    pub pages: u64,
    pub resent_pages: u64,
}

/// A number of migrations that is being tried, with the bytes per second `before` it.
#[derive(Clone, Copy, Debug)]
enum Trial {
    More { previous: usize, before: u128 },
    Single { before: u128 },
}

/// The measurements of one host's drain or return.
#[derive(Debug)]
pub(super) struct Pace {
    limit: usize,
    trial: Option<Trial>,
    /// The number of windows since the last trial without gain, and the length of its rest.
    rested: u32,
    rest: u32,
    /// The highest bytes per second of any window.
    best_rate: u128,
    /// The start of the current window, and the bytes that were sent in it.
    window: Option<(Instant, u64)>,
    /// Whether the limit was reached in that window. Otherwise the window says nothing about it.
    was_full: bool,
    /// Whether more than the limit ran in that window.
    was_exceeded: bool,
    /// Whether a migration has resent many pages, and whether a single migration has been tried since.
    has_resent: bool,
    has_tried_one: bool,
    /// The bytes that each unfinished migration had sent at the last look.
    sent: BTreeMap<String, Sent>,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            limit: AT_ONCE_MIN,
            trial: None,
            rested: 0,
            rest: 0,
            best_rate: 0,
            window: None,
            was_full: false,
            was_exceeded: false,
            has_resent: false,
            has_tried_one: false,
            sent: BTreeMap::new(),
        }
    }
}

impl Pace {
    /// Whether another migration may begin.
    pub(super) fn has_room(&self) -> bool {
        self.sent.len() < self.limit
    }

    /// Takes the bytes that each unfinished migration has sent. `ended` describes a migration that has ended.
    pub(super) fn observe(
        &mut self,
        now: Instant,
        sent: BTreeMap<String, Sent>,
        ended: impl Fn(&str) -> Ended,
    ) {
        let before = std::mem::replace(&mut self.sent, sent);
        let gain = |now: Sent, known: Sent| {
            now[0]
                .saturating_sub(known[0])
                .saturating_add(now[1].saturating_sub(known[1]))
        };
        let mut bytes = 0_u64;
        for (id, sent) in &mut self.sent {
            let known = before.get(id).copied().unwrap_or_default();
            *sent = [0, 1].map(|part| known[part].max(sent[part]));
            bytes = bytes.saturating_add(gain(*sent, known));
        }
        for (id, known) in before.iter().filter(|(id, _)| !self.sent.contains_key(*id)) {
            let ended = ended(id);
            bytes = bytes.saturating_add(gain(ended.sent, *known));
            self.has_resent |= ended.resent_pages > ended.pages / RESENT_SHARE;
        }
        let (began, sum) = self.window.get_or_insert((now, 0));
        *sum = sum.saturating_add(bytes);
        let (took, sum) = (now.saturating_duration_since(*began), u128::from(*sum));
        self.was_full |= !self.has_room();
        self.was_exceeded |= self.sent.len() > self.limit;
        if took >= WINDOW {
            self.window = Some((now, 0));
            let was_exceeded = std::mem::take(&mut self.was_exceeded);
            if std::mem::take(&mut self.was_full) {
                self.decide(sum * 1_000 / took.as_millis(), was_exceeded);
            }
        }
    }

    fn begin_rest(&mut self) {
        (self.rested, self.rest) = (0, self.rest.saturating_mul(4).max(REST_WINDOWS));
    }

    fn decide(&mut self, rate: u128, was_exceeded: bool) {
        self.best_rate = self.best_rate.max(rate);
        // After a trial without gain, more than `limit` migrations run until some end. They may also stall.
        let running = self.limit.max(self.sent.len());
        let is_link_idle = rate <= self.best_rate / 2;
        match self.trial.take() {
            // The trial of a single migration begins when the others have ended.
            trial @ Some(Trial::Single { .. }) if was_exceeded && !is_link_idle => self.trial = trial,
            Some(Trial::Single { before }) if is_faster(before, rate) => self.limit = AT_ONCE_MIN,
            Some(Trial::Single { .. }) => self.begin_rest(),
            Some(Trial::More { previous, before }) if !is_faster(rate, before) => {
                self.limit = previous;
                self.begin_rest();
            }
            // A single migration that stalls must not hold up the others.
            None if self.limit < AT_ONCE_MIN && is_link_idle => self.limit = AT_ONCE_MIN,
            None if self.limit == AT_ONCE_MIN && self.has_resent && !self.has_tried_one && !is_link_idle => {
                (self.trial, self.has_tried_one) = (Some(Trial::Single { before: rate }), true);
                self.limit = 1;
            }
            _ if self.rested < self.rest && !(is_link_idle && self.rested >= REST_WINDOWS) => {
                self.rested += 1
            }
            _ if running < AT_ONCE_MAX && (running == self.limit || is_link_idle) => {
                let (previous, before) = (self.limit, rate);
                self.trial = Some(Trial::More { previous, before });
                self.limit = (running + running.div_ceil(2)).min(AT_ONCE_MAX);
            }
            _ => {}
        }
    }
}

/// Whether `rate` exceeds `other` by a tenth. That includes two rates of 0, so stalled migrations are joined by more.
fn is_faster(rate: u128, other: u128) -> bool {
    rate >= other + other / 10
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The numbers of migrations, for each quarter of a second, in half an hour of a drain. Each migration has
    /// `size_mib`, and sends at most `each_mib_s` in a given quarter.
    fn drain(link_mib_s: u64, each_mib_s: impl Fn(u32) -> u64, size_mib: u64) -> Vec<usize> {
        drain_resending(link_mib_s, each_mib_s, size_mib, 0)
    }

    /// The same for migrations that resend `percent` of their pages.
    fn drain_resending(
        link_mib_s: u64,
        each_mib_s: impl Fn(u32) -> u64,
        size_mib: u64,
        percent: u64,
    ) -> Vec<usize> {
        let ended = Ended {
            sent: [0, size_mib << 20],
            pages: 100,
            resent_pages: percent,
        };
        let (mut pace, began, mut planned) = (Pace::default(), Instant::now(), 0);
        let mut sent: BTreeMap<String, Sent> = BTreeMap::new();
        let step = |quarter: u32| {
            let now = began + Duration::from_millis(250) * quarter;
            let share = each_mib_s(quarter).min(link_mib_s / sent.len().max(1) as u64);
            sent.values_mut().for_each(|bytes| bytes[1] += (share << 20) / 4);
            sent.retain(|_, bytes| bytes[1] < size_mib << 20);
            pace.observe(now, sent.clone(), |_| ended);
            while pace.has_room() {
                planned += 1;
                sent.insert(format!("m{planned}"), [0; 2]);
                pace.observe(now, sent.clone(), |_| ended);
            }
            sent.len()
        };
        (0..7200).map(step).collect()
    }

    fn usual(mut counts: Vec<usize>) -> usize {
        counts.sort_unstable();
        counts[counts.len() / 2]
    }

    #[test]
    fn drain_over_a_full_link_keeps_to_two_migrations() {
        for size_mib in [200, 8_000] {
            let counts = drain(110, |_| 1_000, size_mib);
            assert_eq!(counts.iter().max(), Some(&3));
            assert_eq!(usual(counts), 2);
        }
    }

    #[test]
    fn drain_adds_migrations_until_the_link_is_full() {
        assert_eq!(usual(drain(5_000, |_| 1_000, 20_000)), 5);
        assert_eq!(usual(drain(12_000, |_| 1_000, 20_000)), AT_ONCE_MAX);
    }

    #[test]
    fn guests_that_rewrite_many_pages_move_one_by_one_if_one_fills_the_link() {
        for size_mib in [100, 8_000] {
            assert_eq!(usual(drain_resending(110, |_| 1_000, size_mib, 25)), 1);
            assert_eq!(usual(drain_resending(110, |_| 1_000, size_mib, 10)), 2);
            assert_eq!(usual(drain_resending(110, |_| 55, size_mib, 25)), 2);
        }
        assert_eq!(usual(drain_resending(12_000, |_| 1_000, 20_000, 25)), AT_ONCE_MAX);
    }

    #[test]
    fn single_migration_that_stalls_is_soon_joined_by_another() {
        let counts = drain_resending(110, |quarter| if quarter < 120 { 1_000 } else { 0 }, 100, 25);
        assert_eq!(counts[119], 1);
        assert_eq!(counts[120 + 32], 2);
    }

    #[test]
    fn stalled_migrations_do_not_hold_up_the_others() {
        assert_eq!(usual(drain(110, |_| 0, 200)), AT_ONCE_MAX);
        let after_a_trial = |quarter| if quarter < 60 { 1_000 } else { 0 };
        assert_eq!(usual(drain(110, after_a_trial, 8_000)), AT_ONCE_MAX);
    }
}
