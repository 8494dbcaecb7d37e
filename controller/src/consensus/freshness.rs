//! Tracks an upper bound on the age of this member's state.
//!
//! The leader's state dates from its last quorum confirmation. Its messages carry that age and its applied index.
//! A follower adopts the age once it has applied that index. So a follower that receives messages but cannot write
//! or apply entries becomes stale, as does a follower that is partitioned or follows a deposed leader.
//!
//! A message may be delayed, for example in the socket of a paused process. So the follower measures the age not from
//! the message's arrival, but from its own timestamp, which the leader echoes.

use std::time::{Duration, Instant};

use drover_proto::v1::StateAge;
use drover_proto::{ApiError, Code};
use parking_lot::Mutex;

use super::log_time::millis;

/// A state is outdated after this time or this many election timeouts, whichever is longer: elections must not refuse reads.
/// The documented limit is 10 s; the margin allows for slow clocks.
const AGE_LIMIT: Duration = Duration::from_secs(9);
const ELECTIONS: u32 = 5;

/// Seeded bug: openraft's leader always treats its state as fresh, and a hung write does not stop a member.
pub(crate) fn ignores_hung_disk() -> bool {
    drover_failpoints::seeded_bug("stale-leader-stays-ready")
}

/// The last time at which the state was current.
pub(crate) struct Freshness {
    started: Instant,
    /// The timestamp value at `started`. Random, so that timestamps from an earlier process are rejected.
    first_stamp: u64,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// When the state was certainly current.
    current: Progress,
    /// Arrival time of the latest leader message whose log index has been applied.
    heard: Progress,
    leader_index: u64,
}

/// A timestamp that takes effect once a given log index has been applied.
#[derive(Default)]
struct Progress {
    reached: Option<Instant>,
    /// The oldest log index still awaited, and the timestamp that takes effect once that index is applied.
    awaited: Option<(u64, Instant)>,
}

impl Progress {
    fn note(&mut self, index: u64, applied: u64, at: Instant) {
        self.after(applied);
        self.awaited.get_or_insert((index, at));
    }

    fn after(&mut self, applied: u64) -> Option<Instant> {
        let reached = self.awaited.take_if(|(index, _)| *index <= applied);
        self.reached = self.reached.max(reached.map(|(_, at)| at));
        self.reached
    }
}

impl Freshness {
    pub(crate) fn new(started: Instant) -> Self {
        Self {
            started,
            first_stamp: getrandom::u64().expect("the kernel has random numbers since it booted"),
            known: Mutex::default(),
        }
    }

    /// A timestamp from this member's clock, which the leader echoes in its next message.
    pub(crate) fn stamp(&self, now: Instant) -> u64 {
        self.first_stamp.wrapping_add(millis(now - self.started))
    }

    /// The age of this member's state, for the peer that has sent `stamp`.
    pub(crate) fn report(&self, applied: u64, stamp: u64, now: Instant) -> StateAge {
        StateAge {
            index: applied,
            age_ms: self.age(applied, now).map(millis),
            stamp,
        }
    }

    /// Records a message from the leader. Older versions send only their commit index.
    pub(crate) fn on_message(&self, age: Option<StateAge>, commit: Option<u64>, applied: u64, now: Instant) {
        let Some(index) = commit.max(age.map(|age| age.index)) else {
            return;
        };
        let mut known = self.known.lock();
        known.leader_index = known.leader_index.max(index);
        known.heard.note(index, applied, now);
        if let Some(at) = age.map_or(Some(now), |age| self.time_of(age, now)) {
            known.current.note(index, applied, at);
        }
    }

    fn time_of(&self, age: StateAge, now: Instant) -> Option<Instant> {
        let since_start = Duration::from_millis(age.stamp.wrapping_sub(self.first_stamp));
        let stamped = self.started.checked_add(since_start).filter(|at| *at <= now)?;
        stamped.checked_sub(Duration::from_millis(age.age_ms?))
    }

    /// Records that a quorum has confirmed this member's leadership in a round that started at `asked`.
    pub(crate) fn on_quorum(&self, committed: u64, applied: u64, asked: Instant) {
        self.known.lock().current.note(committed, applied, asked);
    }

    /// The highest index that a leader has reported as committed.
    pub(crate) fn leader_index(&self) -> u64 {
        self.known.lock().leader_index
    }

    /// Arrival time of the latest leader message whose log index this member has applied.
    pub(crate) fn heard_at(&self, applied: u64) -> Option<Instant> {
        self.known.lock().heard.after(applied)
    }

    fn age(&self, applied: u64, now: Instant) -> Option<Duration> {
        self.known.lock().current.after(applied).map(|at| now - at)
    }

    /// Fails with `no_leader` if the state is stale.
    pub(crate) fn check(&self, applied: u64, election_timeout: Duration) -> Result<(), ApiError> {
        let since = match self.age(applied, Instant::now()) {
            Some(age) if age <= AGE_LIMIT.max(election_timeout.saturating_mul(ELECTIONS)) => return Ok(()),
            Some(age) => format!("for {} s", age.as_secs()),
            None => "since its start".to_owned(),
        };
        let message = format!(
            "this controller has not been in sync with a leader {since}; try another, or `ctl cluster status` with a certificate"
        );
        Err(ApiError::new(Code::NoLeader, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn follower_state_age_follows_the_last_applied_message() {
        let begun = Instant::now();
        let (freshness, at) = (Freshness::new(begun), |seconds: u32| begun + seconds * SECOND);
        freshness.on_message(None, Some(100), 5, at(0));
        freshness.on_message(None, Some(200), 50, at(1));
        assert_eq!(freshness.age(99, at(1)), None);
        freshness.on_message(None, Some(300), 100, at(2));
        assert_eq!(freshness.age(299, at(3)), Some(3 * SECOND));
        assert_eq!(freshness.age(300, at(3)), Some(SECOND));
    }

    #[test]
    fn state_age_includes_leader_state_age_and_message_delay() {
        let begun = Instant::now();
        let at = |seconds: u32| begun + seconds * SECOND;
        let [leader, follower, restarted] = [begun; 3].map(Freshness::new);
        leader.on_quorum(7, 7, at(1));
        let message = leader.report(7, follower.stamp(at(4)), at(4));
        follower.on_message(Some(message), Some(7), 7, at(20));
        assert_eq!(follower.age(7, at(20)), Some(19 * SECOND));
        restarted.on_message(Some(message), Some(7), 7, at(20));
        assert_eq!(restarted.age(7, at(20)), None);
    }
}
