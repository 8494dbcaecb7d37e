//! Starts elections. openraft's own timer is disabled, because it has no pre-vote: a member that was cut off would
//! depose a healthy leader when it returns, and two simultaneous candidates would cost seconds.
//!
//! ```text
//!   leader timeout ──> pre-vote ── majority ──> election (`campaign`)
//!         ^               │ refused: a leader is alive, another asked first, or the log is behind
//!         └── backoff ────┘
//! ```
//!
//! A leader that resigns announces it ([`Election::open`]): then nobody waits for the timeout, and the successor it
//! names becomes a candidate at once.
//!
//! A pre-vote only creates a short promise: until it expires, the member promises its vote to nobody else and does not
//! become a candidate itself. Of two members that ask at the same time, the one with the newer log or higher id wins.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};
use drover_storage::LogStore;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::campaign::Campaign;
use super::fatal_error::FatalError;
use super::log::last_log_id;
use super::peer::{Peer, is_quorum, peers_of};
use super::peer_calls::{PeerCalls, PreVoteOutcome};
use super::state_machine::Shared;
use super::types::{Raft, Vote};

/// Minimum backoff after a failed pre-vote; jitter makes it up to three times as long. It is much longer than a
/// pre-vote, so that two candidates are unlikely to collide again.
const PRE_VOTE_BACKOFF: Duration = Duration::from_millis(50);
/// How long to wait for peers' pre-votes. On a slow machine the first one includes opening a connection. A majority
/// ends the wait.
const PRE_VOTE_TIMEOUT: Duration = Duration::from_secs(3);

/// A member's election state: the leader timeout and the pre-vote promise.
pub(crate) struct Election {
    /// After this time without a message the leader is considered lost.
    leader_timeout: Duration,
    state: Mutex<ElectionState>,
    /// Notified when this member must become a candidate immediately.
    called: Notify,
}

struct ElectionState {
    leader: Instant,
    promised: Option<(u64, Instant)>,
    /// Whether this member is waiting for responses to its own pre-vote.
    asks: bool,
    /// Whether this member is a leader that is resigning.
    resigns: bool,
    /// The earliest time at which this member may become a candidate.
    stands_from: Instant,
}

impl Election {
    pub(crate) fn new(leader_timeout: Duration, now: Instant) -> Self {
        let state = ElectionState {
            leader: now,
            promised: None,
            asks: false,
            resigns: false,
            stands_from: now,
        };
        Self {
            leader_timeout,
            state: Mutex::new(state),
            called: Notify::new(),
        }
    }

    /// Records that this member has accepted a message from a leader.
    pub(crate) fn on_leader_message(&self, now: Instant) {
        let mut state = self.state.lock();
        (state.leader, state.promised) = (now, None);
    }

    /// Starts or cancels this member's resignation as leader.
    pub(crate) fn resign(&self, now: Instant, resigns: bool) {
        self.state.lock().resigns = resigns;
        if resigns {
            self.open(now, false);
        }
    }

    /// Whether this member is transferring its leadership.
    pub(crate) fn resigns(&self) -> bool {
        self.state.lock().resigns
    }

    /// Prevents this member from becoming a candidate before `until`, after it has failed as leader.
    pub(crate) fn stand_back(&self, until: Instant) {
        self.state.lock().stands_from = until;
    }

    /// The time until this member may become a candidate.
    fn time_to_stand(&self, now: Instant) -> Duration {
        let standing_back = self.state.lock().stands_from.saturating_duration_since(now);
        standing_back.max(self.time_to_election(now))
    }

    /// Expires the leader timeout because the leader is resigning. `stands` is true if this member is the successor.
    pub(crate) fn open(&self, now: Instant, stands: bool) {
        let mut state = self.state.lock();
        (state.leader, state.promised) = (now.checked_sub(self.leader_timeout).unwrap_or(now), None);
        if stands {
            state.stands_from = now;
            self.called.notify_one();
        }
    }

    /// Whether an election is allowed.
    pub(crate) fn is_open(&self, now: Instant) -> bool {
        self.time_to_election(now).is_zero()
    }

    /// The time until an election is allowed.
    fn time_to_election(&self, now: Instant) -> Duration {
        (self.state.lock().leader + self.leader_timeout).saturating_duration_since(now)
    }

    /// Briefly promises this member's vote to `candidate`. Fails if a leader is alive or the vote is already promised.
    pub(crate) fn promise(&self, candidate: u64, now: Instant) -> bool {
        if !self.time_to_election(now).is_zero() {
            return false;
        }
        let mut state = self.state.lock();
        let is_anothers = |(whose, since): (u64, Instant)| {
            whose != candidate && now.saturating_duration_since(since) < self.leader_timeout
        };
        if state.promised.is_some_and(is_anothers) {
            return false;
        }
        state.promised = Some((candidate, now));
        true
    }

    /// Abandons the pre-vote of `me` (never a running election) for a better candidate. Otherwise both would refuse each
    /// other again and again while they wait for a dead member.
    pub(crate) fn give_way(&self, me: u64) {
        let mut state = self.state.lock();
        if state.asks {
            state.promised.take_if(|(whose, _)| *whose == me);
        }
    }

    /// `candidate` was not elected: release its promise. Otherwise two simultaneous candidates would refuse each other
    /// forever.
    fn withdraw(&self, candidate: u64) {
        self.state
            .lock()
            .promised
            .take_if(|(whose, _)| *whose == candidate);
    }
}

/// Starts an election whenever the leader timeout expires. Returns when openraft stops.
pub(crate) async fn run(
    election: Arc<Election>,
    raft: Raft,
    shared: Arc<Shared>,
    mut peer_calls: PeerCalls,
    store: Weak<dyn LogStore>,
    jitter: Duration,
    fatal_error: FatalError,
) {
    let (mut metrics, mut failures) = (raft.metrics(), 0);
    loop {
        let (me, term, stored, voters, is_over) = {
            let metrics = metrics.borrow_and_update();
            let membership = metrics.membership_config.membership();
            let voters: Vec<Peer> = peers_of(membership)
                .filter(|peer| membership.voter_ids().any(|id| id == peer.id))
                .collect();
            (
                metrics.id,
                metrics.current_term,
                metrics.membership_config.clone(),
                voters,
                metrics.running_state.is_err(),
            )
        };
        if is_over {
            return;
        }
        let now = Instant::now();
        let leads = shared.vote.get().leader() == Some(me);
        if leads && !election.resigns() {
            election.on_leader_message(now);
        }
        let is_voter = voters.iter().any(|peer| peer.id == me);
        let (alone, time_to_election) = (is_voter && voters.len() == 1, election.time_to_stand(now));
        let pause = match leads {
            // A leader starts no election, so only recheck its role periodically.
            true => election.leader_timeout / 2,
            _ if alone || time_to_election.is_zero() => Duration::ZERO,
            // Add jitter, so that members do not start at the same time.
            _ => time_to_election + random_below(jitter),
        };
        if !pause.is_zero() {
            failures = 0;
            tokio::select! {
                () = sleep(pause) => {}
                () = election.called.notified() => {}
            }
            continue;
        }
        if shared.disk.pending_for().is_some() {
            // Skip the pre-vote, because a member with a hung disk must not reserve the peers' votes.
            sleep(PRE_VOTE_BACKOFF).await;
            continue;
        }
        let Some(last) = store.upgrade().map(|store| last_log_id(&*store)) else {
            return;
        };
        if !is_voter {
            // This member is not a voter. Send a pre-vote with an empty log only to learn whether it was removed.
            let answer = peer_calls
                .pre_vote(me, term, None, voters.iter(), |_| false, PRE_VOTE_TIMEOUT)
                .await;
            if answer == PreVoteOutcome::Removed {
                fatal_error.raise(removed_from_cluster());
                return;
            }
            sleep(election.leader_timeout).await;
            continue;
        }
        let supporters = match last {
            Ok(_) if alone => Some(Vec::new()),
            Ok(last) if election.promise(me, now) => {
                let others = voters.iter().filter(|peer| peer.id != me);
                let suffices =
                    |agree: &[u64]| is_quorum(stored.membership(), |id| id == me || agree.contains(&id));
                election.state.lock().asks = true;
                let answer = peer_calls
                    .pre_vote(me, term, last, others, suffices, PRE_VOTE_TIMEOUT)
                    .await;
                election.state.lock().asks = false;
                match answer {
                    PreVoteOutcome::Removed => return fatal_error.raise(removed_from_cluster()),
                    PreVoteOutcome::Wins(agree) => election.promise(me, Instant::now()).then_some(agree),
                    PreVoteOutcome::Loses => None,
                }
            }
            _ => None,
        };
        let (Some(supporters), Ok(last)) = (supporters, last) else {
            election.withdraw(me);
            sleep(PRE_VOTE_BACKOFF + random_below(2 * PRE_VOTE_BACKOFF)).await;
            continue;
        };
        let campaign = Campaign {
            raft: &raft,
            shared: &shared,
            vote: Vote::new(term + 1, me),
            last,
            membership: stored.membership(),
            peers: voters.into_iter().filter(|peer| peer.id != me).collect(),
            supporters,
            failures,
            leader_timeout: election.leader_timeout,
        };
        campaign
            .run(&mut peer_calls, || alone || election.promise(me, Instant::now()))
            .await;
        failures += 1;
    }
}

fn removed_from_cluster() -> ApiError {
    ApiError::new(
        Code::Denied,
        "this controller was removed from the cluster. To add it again, use `ctl controller add` with an empty data_dir",
    )
}

fn random_below(most: Duration) -> Duration {
    // A hasher's random seed is sufficient for election jitter.
    let random = RandomState::new().build_hasher().finish();
    let most_us = u64::try_from(most.as_micros()).unwrap_or(u64::MAX).max(1);
    Duration::from_micros(random % most_us)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER_TIMEOUT: Duration = Duration::from_millis(900);

    #[test]
    fn pre_vote_is_rejected_until_the_leader_timeout_expires() {
        let start = Instant::now();
        let election = Election::new(LEADER_TIMEOUT, start);
        assert!(!election.promise(2, start + LEADER_TIMEOUT / 2));
        election.on_leader_message(start + LEADER_TIMEOUT / 2);
        assert!(!election.promise(2, start + LEADER_TIMEOUT));
        assert!(election.promise(2, start + LEADER_TIMEOUT + LEADER_TIMEOUT / 2));
    }

    #[test]
    fn resignation_skips_the_leader_timeout_until_a_new_leader_appears() {
        let start = Instant::now();
        let election = Election::new(LEADER_TIMEOUT, start);
        assert!(!election.is_open(start));
        election.open(start, false);
        assert!(election.is_open(start) && election.promise(3, start));
        election.on_leader_message(start);
        assert!(!election.is_open(start));
    }

    #[test]
    fn candidate_yields_during_pre_vote_but_not_during_election() {
        let start = Instant::now();
        let (election, now) = (Election::new(LEADER_TIMEOUT, start), start + LEADER_TIMEOUT);
        assert!(election.promise(1, now));
        election.give_way(1);
        assert!(!election.promise(2, now));
        election.state.lock().asks = true;
        election.give_way(1);
        assert!(election.promise(2, now));
        election.give_way(1);
        assert!(!election.promise(3, now) && !election.promise(1, now));
    }

    #[test]
    fn vote_is_promised_to_one_candidate_at_a_time() {
        let start = Instant::now();
        let (election, now) = (Election::new(LEADER_TIMEOUT, start), start + LEADER_TIMEOUT);
        assert!(election.promise(2, now));
        assert!(election.promise(2, now), "it may ask again");
        assert!(!election.promise(1, now));
        assert!(!election.promise(3, now + LEADER_TIMEOUT / 2));
        assert!(
            election.promise(3, now + LEADER_TIMEOUT),
            "the first has had its time"
        );
        election.withdraw(1);
        assert!(!election.promise(2, now + LEADER_TIMEOUT));
        election.withdraw(3);
        assert!(election.promise(2, now + LEADER_TIMEOUT));
    }
}
