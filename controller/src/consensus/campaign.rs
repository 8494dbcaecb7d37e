//! The election that follows a successful pre-vote.
//!
//! openraft writes the candidate's vote, then gives the voters only one leader lease to write their votes. A longer
//! lease would delay every election. So the candidate asks the voters in advance, with a longer timeout. They then
//! grant openraft's identical request without a write. Only openraft counts votes.
//!
//! ```text
//!   first attempt   own write and the voters' writes at the same time ──> openraft asks
//!   later attempts  the voters' writes ──> own write ──> openraft asks      works with any mix of disk speeds
//! ```

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::disk::waits_for_syncs;
use super::peer::Peer;
use super::peer_calls::PeerCalls;
use super::state_machine::Shared;
use super::types::{LogId, Membership, Raft, Vote};

/// Maximum number of times that failed attempts double the timeout for writing votes.
const DOUBLINGS_MAX: u32 = 3;
/// How many times pre-vote promises are renewed per leader timeout, which is their lifetime.
const RENEWALS: u32 = 3;

/// One attempt to be elected.
pub(crate) struct Campaign<'a> {
    pub(crate) raft: &'a Raft,
    pub(crate) shared: &'a Shared,
    /// This member's vote for itself in the next term.
    pub(crate) vote: Vote,
    pub(crate) last: Option<LogId>,
    pub(crate) membership: &'a Membership,
    /// The other voters.
    pub(crate) peers: Vec<Peer>,
    /// The ids of the peers that granted the pre-vote.
    pub(crate) supporters: Vec<u64>,
    /// Failed attempts since this member last heard from a leader.
    pub(crate) failures: u32,
    pub(crate) leader_timeout: Duration,
}

impl Campaign<'_> {
    /// Returns when a leader is elected or the attempt has failed. `promise` renews this member's own pre-vote, and
    /// returns false if a leader has sent a message meanwhile.
    pub(crate) async fn run(&self, calls: &mut PeerCalls, promise: impl Fn() -> bool) {
        let before = self.shared.vote.get().vote;
        let attempt = async {
            let votes = calls.request_votes(
                self.vote,
                self.last,
                self.membership,
                &self.peers,
                &self.supporters,
            );
            let limit = self.leader_timeout * (2 << self.failures.min(DOUBLINGS_MAX));
            tokio::select! {
                () = self.write_votes(votes, limit, &promise) => {}
                () = self.renew_promises(calls, &promise) => {}
            }
            // openraft requests votes after saving its own vote. Let those requests finish before the next attempt.
            self.shared.disk.idle().await;
            sleep(self.leader_timeout).await;
        };
        let is_rivals =
            |vote: Vote| vote > self.vote && vote.leader_id.node_id != self.vote.leader_id.node_id;
        let is_decided = |vote: Vote| vote > before && (vote.committed || is_rivals(vote));
        tokio::select! {
            _ = self.shared.vote.until(|known| is_decided(known.vote)) => {}
            () = attempt => {}
        }
    }

    async fn write_votes(
        &self,
        votes: impl Future<Output = ()>,
        limit: Duration,
        promise: &impl Fn() -> bool,
    ) {
        let mut votes = Some(votes).filter(|_| !waits_for_syncs());
        if let Some(votes) = votes.take_if(|_| self.failures > 0) {
            // Continue even if a voter refuses: openraft learns of a higher term only through its own request.
            let _ = timeout(limit, votes).await;
        }
        if !promise() || self.raft.trigger().elect().await.is_err() {
            return;
        }
        let written = async {
            let known = self.shared.vote.until(|known| known.vote >= self.vote).await;
            if let Some(votes) = votes.filter(|_| known.vote == self.vote) {
                // If the local write is too slow, the promises expire and a member with a faster disk wins.
                return votes.await;
            }
            self.shared.disk.idle().await;
        };
        let _ = timeout(limit, written).await;
    }

    /// Renews the pre-vote promises, so that no rival gains a quorum while votes are being saved. Never returns.
    async fn renew_promises(&self, calls: &mut PeerCalls, promise: &impl Fn() -> bool) {
        let (interval, id) = (self.leader_timeout / RENEWALS, self.vote.leader_id);
        loop {
            sleep(interval).await;
            if promise() {
                let peers = self
                    .peers
                    .iter()
                    .filter(|peer| self.supporters.contains(&peer.id));
                calls
                    .pre_vote(id.node_id, id.term - 1, self.last, peers, |_| false, interval)
                    .await;
            }
        }
    }
}
