//! Makes an ineffective leader step down. openraft keeps a leader until it sees a higher vote, and its heartbeats keep
//! the other members from electing a replacement.
//!
//! ```text
//!   no quorum answers ───────────────────────────────────┬──> becomes a follower, and lets the others campaign first
//!   openraft's core stalls without a disk write ─────────┤
//!   a quorum has its log, but it is still not established ┘
//! ```
//!
//! Time is measured by counting checks, so that a suspended process can receive responses before it times out.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::raft::VoteRequest;
use openraft::{CommittedLeaderId, ServerState};
use tokio::sync::watch;
use tokio::time::sleep;

use super::contacts::PeerContacts;
use super::election::Election;
use super::lead::leading_term;
use super::peer::is_quorum;
use super::state_machine::Shared;
use super::types::{LogId, Metrics, Raft, Vote};

/// Number of health checks per `Watchdog::window`.
const CHECKS_PER_WINDOW: u32 = 6;
/// Minimum timeout for establishing a leadership; long enough for two proposals to time out.
const ESTABLISH_TIMEOUT_MIN: Duration = Duration::from_secs(10);
/// A reserved member id. A vote for this id ranks below every other vote of the same term.
const NOBODY: u64 = 0;

/// Monitors this member while it is the leader.
pub(crate) struct Watchdog {
    pub(crate) raft: Raft,
    pub(crate) election: Arc<Election>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) contacts: Arc<PeerContacts>,
    /// The term in which this member is the established leader, if any.
    pub(crate) leading: watch::Receiver<Option<u64>>,
    /// A member without a response for this long is unreachable. A leader without a quorum resigns after twice this time.
    pub(crate) window: Duration,
}

impl Watchdog {
    pub(crate) async fn run(self) {
        let me = self.raft.metrics().borrow().id;
        loop {
            let elected = self.shared.vote.until(|known| known.leader() == Some(me)).await;
            tokio::select! {
                why = self.watch() => self.shared.vote.resign(elected.vote, why),
                _ = self.shared.vote.until(|known| *known != elected) => {}
            }
            self.step_down(elected.vote).await;
        }
    }

    /// Waits until this member must resign, and returns the reason.
    async fn watch(&self) -> &'static str {
        let (interval, mut metrics) = (self.window / CHECKS_PER_WINDOW, self.raft.metrics());
        let [mut alone, mut stuck, mut silent] = [Duration::ZERO; 3];
        let count = |so_far, still| if still { so_far + interval } else { Duration::ZERO };
        // This member's last log index at its election.
        let mut first = None;
        loop {
            sleep(interval).await;
            // openraft publishes metrics on every tick, so unchanged metrics without a pending write indicate a stall.
            let is_alive = metrics.has_changed().unwrap_or(false) || self.shared.disk.pending_for().is_some();
            let now = metrics.borrow_and_update().clone();
            first = first.or(leading_term(&now).and(now.last_log_index));
            alone = count(alone, self.is_alone(&now));
            stuck = count(stuck, first.is_some() && self.is_stuck(&now, first));
            silent = count(silent, !is_alive && now.membership_config.voter_ids().count() > 1);
            if now.state == ServerState::Learner && now.vote == self.shared.vote.get().vote {
                return "it was removed from the cluster";
            }
            if alone >= self.window {
                return "no majority of the controllers answers";
            }
            if stuck >= ESTABLISH_TIMEOUT_MIN.max(2 * self.window) {
                return "it cannot write its first entry";
            }
            if silent >= 2 * self.window {
                return "its Raft task does not respond";
            }
        }
    }

    fn is_alone(&self, now: &Metrics) -> bool {
        let answers = |id| id == now.id || self.contacts.hears(id, self.window);
        // Missing responses are expected during a leadership transfer, because heartbeats are paused.
        !self.election.resigns() && !is_quorum(now.membership_config.membership(), answers)
    }

    /// Whether a quorum has the log but the leadership is not established. Resigning earlier would restart snapshot transfers.
    fn is_stuck(&self, now: &Metrics, first: Option<u64>) -> bool {
        let membership = now.membership_config.membership();
        let matched = |id| Some(now.replication.as_ref()?.get(&id).copied()??.index);
        *self.leading.borrow() != Some(now.current_term)
            && membership.voter_ids().any(|id| id != now.id)
            && is_quorum(membership, |id| id == now.id || matched(id) >= first)
    }

    /// openraft has no step-down call, so this member votes for `NOBODY` in the next term. Any real candidate or leader
    /// of that term overrides this vote.
    async fn step_down(&self, vote: Vote) {
        let term = vote.leader_id.term;
        if self.shared.vote.get().resigned {
            self.election.stand_back(Instant::now() + self.window);
        } else {
            // Wait first: the successor's next message usually makes openraft step down.
            sleep(self.window / CHECKS_PER_WINDOW).await;
        }
        let after_all_entries = LogId::new(CommittedLeaderId::new(term + 1, NOBODY), 0);
        let request = VoteRequest::new(Vote::new(term + 1, NOBODY), Some(after_all_entries));
        let still_leads = || self.raft.with_raft_state(move |state| *state.vote_ref() == vote);
        // Retry, because openraft rejects votes shortly after winning an election. An error means openraft has stopped.
        while still_leads().await.unwrap_or(false)
            && self
                .raft
                .vote(request.clone())
                .await
                .is_ok_and(|answer| !answer.vote_granted)
        {
            sleep(self.window / CHECKS_PER_WINDOW).await;
        }
    }
}
