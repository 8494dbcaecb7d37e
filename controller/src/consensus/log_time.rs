//! The time that is stamped into the log. It advances with monotonic clocks, so no delay depends on a wall clock.
//!
//! ```text
//!   applied entries, messages of other members ──> at least ──> log time ── + offset in the state ──> the cluster's time
//!   wall clocks of the members ──> task `clock` ──> `SetClock` ──────────────────┘
//! ```
//!
//! Each member advances the latest value that it has seen, so a new leader continues from the old leader's time. Only
//! if a whole majority has restarted is the elapsed time taken from a wall clock, namely the earliest in that majority.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use drover_proto::v1::Clocks;
use drover_state::State;
use parking_lot::Mutex;

/// Maximum skew at which two clocks are considered synchronized, in milliseconds.
pub(crate) const SKEW_MS_MAX: u64 = 2_000;
/// Maximum round-trip time of a response that is used to estimate the sender's wall clock.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
/// Maximum age of a usable reading of a peer's wall clock.
const READING_AGE_MAX: Duration = Duration::from_secs(2);

/// The value of a clock at an instant.
#[derive(Clone, Copy)]
struct Reading {
    value: Duration,
    at: Instant,
}

impl Reading {
    fn new(value: Duration) -> Self {
        let at = Instant::now();
        Self { value, at }
    }

    fn now(self) -> Duration {
        self.value.saturating_add(self.at.elapsed())
    }
}

/// This member's log time, and what it knows about the wall clocks of the others.
pub(crate) struct LogTime(Mutex<Known>);

struct Known {
    /// A lower bound on the log time.
    time: Reading,
    /// Whether `time` comes from a leader. Entries alone do not say how long ago they were written.
    is_current: bool,
    walls: BTreeMap<u64, Reading>,
}

impl Default for LogTime {
    fn default() -> Self {
        Self(Mutex::new(Known {
            time: Reading::new(Duration::ZERO),
            is_current: false,
            walls: BTreeMap::new(),
        }))
    }
}

impl Known {
    fn now(&self) -> Duration {
        match follows_wall_clock() {
            true => self.time.value,
            false => self.time.now(),
        }
    }

    fn raise(&mut self, time: Duration) {
        if time > self.now() {
            self.time = Reading::new(time);
        }
    }

    fn peer_walls(&self) -> impl Iterator<Item = (u64, Duration)> {
        let walls = self.walls.iter();
        let recent = walls.filter(|(_, wall)| wall.at.elapsed() <= READING_AGE_MAX);
        recent.map(|(peer, wall)| (*peer, wall.now()))
    }

    /// Initializes the log time of a new leader whose wall clock shows `own`.
    fn begin(&mut self, state: &State, own: Duration) {
        self.raise(Duration::from_millis(state.stamp_at(state.newest_ms())));
        if !self.is_current {
            let walls = self.peer_walls().map(|(_, wall)| wall);
            let earlier = walls.filter(|wall| millis(own.saturating_sub(*wall)) > SKEW_MS_MAX);
            let wall_ms = millis(earlier.min().unwrap_or(own));
            // Round up, so that an entry's timestamp never precedes an earlier event.
            self.raise(Duration::from_millis(state.stamp_at(wall_ms.saturating_add(1))));
            self.is_current = true;
        }
    }
}

impl LogTime {
    /// The timestamp for a new command, in milliseconds. Never decreases.
    pub(crate) fn stamp(&self) -> u64 {
        let mut known = self.0.lock();
        if follows_wall_clock() {
            known.raise(wall());
        }
        millis(known.now())
    }

    /// The cluster's time, Unix milliseconds. Until this member has heard from a leader, its wall clock is used.
    pub(crate) fn now_ms(&self, state: &State) -> u64 {
        let known = self.0.lock();
        match known.is_current && !follows_wall_clock() {
            true => state.time_at(millis(known.now())),
            false => wall_ms(),
        }
    }

    /// Advances the log time to at least the timestamp of an applied entry.
    pub(crate) fn on_entry(&self, stamp_ms: u64) {
        self.0.lock().raise(Duration::from_millis(stamp_ms));
    }

    /// Initializes the log time right after a majority has confirmed this member as the new leader.
    pub(crate) fn on_leading(&self, state: &State) {
        self.0.lock().begin(state, wall());
    }

    /// This member's clocks, for a message to a peer.
    pub(crate) fn report(&self) -> Clocks {
        let known = self.0.lock();
        Clocks {
            log_ms: if known.is_current { millis(known.now()) } else { 0 },
            wall_ms: wall_ms(),
        }
    }

    /// Advances the log time from a peer's message.
    pub(crate) fn on_message(&self, clocks: Option<Clocks>) {
        if let Some(clocks) = clocks.filter(|clocks| clocks.log_ms > 0) {
            let mut known = self.0.lock();
            known.raise(Duration::from_millis(clocks.log_ms));
            known.is_current = true;
        }
    }

    /// Records the clocks in the response of `peer` to a request sent at `sent`.
    pub(crate) fn on_response(&self, peer: u64, clocks: Option<Clocks>, sent: Instant) {
        self.on_message(clocks);
        if let Some(clocks) = clocks.filter(|_| sent.elapsed() <= ROUND_TRIP_MAX) {
            let wall = Reading::new(Duration::from_millis(clocks.wall_ms));
            self.0.lock().walls.insert(peer, wall);
        }
    }

    /// How far each member's wall clock is ahead of the cluster's time, in milliseconds, keyed by member id. Covers this
    /// member (`me`) and the peers that responded recently.
    pub(crate) fn skews_ms(&self, state: &State, me: u64) -> BTreeMap<u64, i64> {
        let mut walls: BTreeMap<u64, Duration> = self.0.lock().peer_walls().collect();
        walls.insert(me, wall());
        let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        let now_ms = signed(self.now_ms(state));
        let skews = walls.into_iter();
        skews
            .map(|(id, wall)| (id, signed(millis(wall)) - now_ms))
            .collect()
    }
}

/// Seeded bug: timestamps follow the latest wall clock seen, and are compared with the leader's wall clock.
pub(crate) fn follows_wall_clock() -> bool {
    drover_failpoints::seeded_bug("delays-by-wall-clock")
}

fn wall() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The wall clock, Unix milliseconds.
pub(crate) fn wall_ms() -> u64 {
    millis(wall())
}

pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    /// The initial log time of a leader whose wall clock shows day 20. All arguments and the result are in days.
    fn first_day(entry: u32, peer_log: u32, peer_wall: u32) -> u64 {
        let time = LogTime::default();
        time.on_entry(millis(DAY * entry));
        let clocks = Clocks {
            log_ms: millis(DAY * peer_log),
            wall_ms: millis(DAY * peer_wall),
        };
        time.on_message(Some(clocks));
        time.0.lock().walls.insert(2, Reading::new(DAY * peer_wall));
        time.0.lock().begin(&State::default(), DAY * 20);
        time.stamp() / millis(DAY)
    }

    #[test]
    fn new_leader_adopts_the_log_time_of_a_running_member() {
        assert_eq!(first_day(5, 7, 30), 7);
    }

    #[test]
    fn earliest_wall_clock_is_used_after_all_members_restart() {
        assert_eq!(first_day(5, 0, 10), 10);
        assert_eq!(first_day(5, 0, 30), 20);
    }

    #[test]
    fn timestamps_never_decrease() {
        assert_eq!(first_day(40, 0, 20), 40);
        assert_eq!(first_day(40, 7, 20), 40);
    }
}
