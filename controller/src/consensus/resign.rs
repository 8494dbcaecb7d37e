//! Hands the leadership over, so that a planned stop takes no longer than an election.
//!
//! ```text
//!   refuse proposals ──> apply all entries ──> pause heartbeats ──> announce the resignation ──> the successor is elected
//! ```
//!
//! Members refuse votes for a short time after a leader's message (openraft's lease, slightly longer than the heartbeat
//! interval), so the leader pauses first.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use drover_pki::Credentials;
use drover_proto::{ApiError, Code};
use tokio::time::sleep;

use super::confirmation::Rounds;
use super::contacts::PeerContacts;
use super::election::Election;
use super::formation::Formation;
use super::peer::{Peer, peers_of};
use super::peer_calls::PeerCalls;
use super::proposer::Proposer;
use super::state_machine::Shared;
use super::types::{Metrics, Raft};

/// Time allowed for the last heartbeat to reach the followers.
const HEARTBEAT_DELAY_MAX: Duration = Duration::from_millis(20);
/// Timeout for applying earlier proposals.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Hands the leadership over.
pub(crate) struct Resignation {
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<Shared>,
    pub(crate) rounds: Arc<Rounds>,
    pub(crate) proposer: Proposer,
    pub(crate) election: Arc<Election>,
    pub(crate) contacts: Arc<PeerContacts>,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) formation: Formation,
    /// How long members refuse votes after a leader's message.
    pub(crate) lease: Duration,
    /// A member without a response for this long is unreachable.
    pub(crate) window: Duration,
    pub(crate) in_progress: AtomicBool,
}

/// While this guard exists, this member accepts no proposals and sends no heartbeats.
struct ResignationGuard<'a>(&'a Resignation);

impl<'a> ResignationGuard<'a> {
    fn begin(resignation: &'a Resignation) -> Option<Self> {
        let was = resignation.in_progress.swap(true, Ordering::SeqCst);
        (!was).then(|| Self(resignation))
    }
}

impl Drop for ResignationGuard<'_> {
    fn drop(&mut self) {
        self.0.rounds.pause(&self.0.raft, false);
        self.0.election.resign(Instant::now(), false);
        self.0.in_progress.store(false, Ordering::SeqCst);
    }
}

impl Resignation {
    /// Whether a hand-over has paused the heartbeats.
    pub(crate) fn is_silent(&self) -> bool {
        self.rounds.is_paused()
    }

    /// Refuses proposals during a hand-over.
    pub(crate) fn refuse_while_resigning(&self) -> Result<(), ApiError> {
        if self.in_progress.load(Ordering::SeqCst) {
            return Err(ApiError::new(
                Code::NoLeader,
                "this controller is handing over the leadership; try again",
            ));
        }
        Ok(())
    }

    /// Returns when another member leads, or immediately if this one does not lead.
    ///
    /// # Errors
    /// No other member took over, so this one continues to lead.
    pub(crate) async fn hand_over(&self, within: Duration) -> Result<(), ApiError> {
        let mut metrics = self.raft.metrics();
        if self.shared.vote.get().leader() != Some(metrics.borrow().id)
            || metrics.borrow().running_state.is_err()
        {
            return Ok(());
        }
        let nobody = || {
            ApiError::new(
                Code::ControllerNeeded,
                "no other controller can take over the leadership",
            )
        };
        let now = metrics.borrow().clone();
        let membership = now.membership_config.membership();
        let others: Vec<Peer> = peers_of(membership)
            .filter(|peer| peer.id != now.id && membership.voter_ids().any(|id| id == peer.id))
            .collect();
        let replicated = |id| {
            now.replication
                .as_ref()
                .and_then(|all| all.get(&id).copied().flatten())
        };
        let there = others
            .iter()
            .filter(|peer| self.contacts.within(peer.id, self.window));
        let successor = there
            .max_by_key(|peer| replicated(peer.id))
            .ok_or_else(nobody)?
            .id;
        let Some(_guard) = ResignationGuard::begin(self) else {
            return Err(ApiError::new(
                Code::NoLeader,
                "the leadership is already being handed over",
            ));
        };
        let applied = async {
            // Also check for pending disk writes, because the metrics omit an entry that is still being written.
            let is_applied = |now: &Metrics| {
                now.last_applied.map(|last| last.index) == now.last_log_index
                    && self.shared.disk.pending_for().is_none()
            };
            self.proposer.flush().await.is_ok()
                && self.raft.with_raft_state(|_| ()).await.is_ok()
                && metrics.wait_for(is_applied).await.is_ok()
        };
        let _ = self.shared.disk.timeout(APPLY_TIMEOUT, applied).await;
        self.rounds.pause(&self.raft, true);
        sleep(self.lease + HEARTBEAT_DELAY_MAX).await;
        self.election.resign(Instant::now(), true);
        let vote = metrics.borrow().vote;
        let mut peer_calls = PeerCalls::new(self.credentials.clone(), self.window, self.formation.clone());
        peer_calls.resign(&vote, successor, &others).await;
        let follows = self
            .shared
            .vote
            .until(|known| known.leader().is_some_and(|id| id != now.id));
        match self.shared.disk.timeout(within, follows).await {
            Ok(_) => Ok(()),
            _ => Err(nobody()),
        }
    }
}
