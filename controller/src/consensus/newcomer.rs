//! A member with an empty data folder does not take part until it knows that the cluster is just being formed.
//! Otherwise it may have lost its data: then it has forgotten votes and entries on which others rely, and could undo
//! acknowledged changes.
//!
//! The cluster is formed after all members have found each other's folders empty. Only empty members send `Recall`, so
//! a request also counts as an "empty" response; by a later query its sender may have an entry. Both messages carry a
//! proposal for the id of the new group ([`Formation`]).
//!
//! ```text
//!   empty ── all others were empty, too ──> takes part ── lowest id, after all take part ──> proposes the initial membership
//!     └───── another has entries and never asked ──> requests to join ── allowed ──> restarts as a new member with a new id
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use drover_proto::v1::{JoinResponse, RaftNode, RecallRequest, RecallResponse};
use drover_proto::{ApiError, Code};
use openraft::storage::RaftLogStorage;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::fatal_error::FatalError;
use super::formation::Formation;
use super::lead::Bootstrap;
use super::log::Log;
use super::peer::Peer;
use super::peer_calls::PeerCalls;
use super::types::{Raft, Vote};

/// Interval between rounds of `Recall` requests, which ask peers whether their data folders are empty.
const RECALL_INTERVAL: Duration = Duration::from_millis(50);

/// If `members` names only this controller, wait this long for calls of others: the cluster may have grown, and this
/// member must not form a second one.
const SINGLE_MEMBER_WAIT: Duration = Duration::from_secs(2);
/// Warn after this time without any response.
const WARNING_AFTER: Duration = Duration::from_secs(15);
/// Maximum number of controllers to send join requests to, counting configured members and reported leaders.
const ASKED_MAX: usize = 16;
/// Retry interval of join requests, which fail until an administrator has added the controller.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The bootstrap state of a member that started with an empty data folder.
#[derive(Debug)]
pub(crate) struct Newcomer {
    takes_part: AtomicBool,
    /// The id that the cluster has assigned.
    admitted: watch::Sender<Option<u64>>,
    /// Whether this member has received a call from a peer.
    called: AtomicBool,
    /// Member id and proposed group id of each peer seen with an empty data folder. Each peer restart adds a pair.
    empty: Mutex<BTreeSet<(u64, u64)>>,
    /// The group id that this member uses if it forms the cluster.
    pub(crate) proposal: u64,
    formation: Formation,
}

impl Newcomer {
    pub(crate) fn new(takes_part: bool, formation: Formation) -> Self {
        Self {
            takes_part: AtomicBool::new(takes_part),
            admitted: watch::Sender::new(None),
            called: AtomicBool::new(false),
            empty: Mutex::default(),
            proposal: Formation::propose(),
            formation,
        }
    }

    /// Whether this member votes and accepts entries.
    pub(crate) fn takes_part(&self) -> bool {
        self.takes_part.load(Ordering::SeqCst)
    }

    /// Records that a peer called this member before it began to participate in Raft.
    pub(crate) fn on_cluster_call(&self) {
        self.called.store(true, Ordering::SeqCst);
    }

    /// Returns the new id when the cluster has admitted this member.
    pub(crate) async fn admitted(&self) -> u64 {
        let mut admitted = self.admitted.subscribe();
        let number = admitted.wait_for(Option::is_some).await.map(|number| *number);
        match number {
            Ok(Some(number)) => number,
            _ => std::future::pending().await,
        }
    }

    /// Records that member `id` has an empty data folder and proposes the group id `proposal`.
    pub(crate) fn add_empty_peer(&self, id: u64, proposal: u64) {
        let mut empty = self.empty.lock();
        empty.insert((id, proposal));
    }

    fn was_empty(&self, id: u64) -> bool {
        let empty = self.empty.lock();
        empty.iter().any(|(peer, _)| *peer == id)
    }

    fn was_proposed(&self, formation: u64) -> bool {
        let empty = self.empty.lock();
        empty.iter().any(|(_, proposal)| *proposal == formation)
    }

    /// Rejects a call from another Raft group. A member without a group id adopts the caller's id, if an empty peer has
    /// proposed it.
    pub(crate) fn check_formation(&self, theirs: u64) -> Result<(), ApiError> {
        if self.was_proposed(theirs) {
            self.formation.settle(theirs);
        }
        self.formation.check(theirs)
    }

    /// Chooses the id of the new Raft group and stores it before the first log entry.
    async fn found(&self, log: &mut Log) -> Result<(), ApiError> {
        if self.formation.settle(self.proposal) && self.proposal != 0 {
            let saved = log.save_vote(&Vote::default()).await;
            saved.map_err(|error| {
                ApiError::new(Code::Internal, format!("cannot form the cluster: {error}"))
            })?;
        }
        Ok(())
    }

    /// Handles a response; returns whether `peer` knows a cluster that this member has forgotten or never joined.
    fn on_recall_response(&self, peer: &Peer, answer: RecallResponse) -> bool {
        if answer.empty {
            self.add_empty_peer(peer.id, answer.proposal);
            return false;
        }
        // A peer that was empty earlier may have just received the new cluster's first entry.
        !self.was_empty(peer.id)
    }
}

/// Forms the cluster with the others, or joins an existing one.
pub(crate) async fn join(
    newcomer: Arc<Newcomer>,
    bootstrap: Bootstrap,
    raft: Raft,
    mut log: Log,
    mut peer_calls: PeerCalls,
    installation: String,
    fatal_error: FatalError,
) {
    if bootstrap.only_joins && bootstrap.members.len() == 1 {
        let message = "data_dir is empty, and `members` names no other controller: add the current ones (`ctl cluster status`) to join them again, or set `join` to false to form a new cluster";
        fatal_error.raise(ApiError::new(Code::InvalidArgument, message));
        return;
    }
    if bootstrap.members.len() == 1 {
        sleep(SINGLE_MEMBER_WAIT).await;
        if newcomer.called.load(Ordering::SeqCst) {
            let message = "data_dir is empty, and a controller that is not in `members` has called: set `members` to the current controllers (`ctl cluster status`) and restart this one, so that it can join";
            fatal_error.raise(ApiError::new(Code::InvalidArgument, message));
            return;
        }
    }
    if !bootstrap.only_joins {
        let Some(known_by) = wait_for_peers(&newcomer, &bootstrap, &mut peer_calls).await else {
            if bootstrap.is_founder()
                && let Err(fault) = newcomer.found(&mut log).await
            {
                fatal_error.raise(fault);
            } else if let Err(fault) = bootstrap.begin(&raft).await {
                tracing::error!("{fault}");
            }
            return;
        };
        tracing::warn!(
            "data_dir is empty, but {known_by} has data of this cluster: this controller must be added again before it votes"
        );
    }
    let admission = request_join(&bootstrap, &mut peer_calls, &installation).await;
    newcomer.admitted.send_replace(Some(admission.id));
}

/// Requests the group id for an admitted member, and retries while its log is empty: the member may have been
/// admitted again under another id.
pub(crate) async fn watch_admission(
    newcomer: Arc<Newcomer>,
    bootstrap: Bootstrap,
    raft: Raft,
    mut peer_calls: PeerCalls,
    installation: String,
) {
    while raft.metrics().borrow().last_log_index.is_none() {
        let admission = request_join(&bootstrap, &mut peer_calls, &installation).await;
        if admission.id != bootstrap.me.id {
            newcomer.admitted.send_replace(Some(admission.id));
            return;
        }
        newcomer.formation.settle(admission.formation);
        newcomer.takes_part.store(true, Ordering::SeqCst);
        sleep(JOIN_RETRY_INTERVAL).await;
    }
}

/// Requests to join until an administrator has allowed it.
async fn request_join(bootstrap: &Bootstrap, peer_calls: &mut PeerCalls, installation: &str) -> JoinResponse {
    let me = &bootstrap.me.name;
    let mut asked: Vec<Peer> = bootstrap
        .members
        .iter()
        .filter(|peer| peer.name != *me)
        .cloned()
        .collect();
    let mut warned_of = String::new();
    loop {
        for peer in asked.clone() {
            match peer_calls.join(&peer, me, installation).await {
                Ok(answer) if answer.id != 0 => return answer,
                Ok(answer) => {
                    let leader = answer
                        .leader
                        .map(|RaftNode { id, name, addr }| Peer { id, name, addr });
                    // Also ask the reported leader, which may be missing from the configured members.
                    let unknown = leader.filter(|leader| {
                        let is_it = |peer: &Peer| (&peer.name, &peer.addr) == (&leader.name, &leader.addr);
                        !asked.iter().any(is_it)
                    });
                    asked.extend(unknown.filter(|_| asked.len() < ASKED_MAX));
                }
                Err(fault) if fault.code == Code::Denied && fault.message != warned_of => {
                    tracing::warn!("{}: {fault}", peer.name);
                    warned_of = fault.message;
                }
                Err(fault) => tracing::debug!("{}: {fault}", peer.name),
            }
        }
        sleep(JOIN_RETRY_INTERVAL).await;
    }
}

/// Returns `None` when this member may take part (and, if it forms the cluster, all others do), or the name of a peer
/// that already has a cluster.
async fn wait_for_peers(
    newcomer: &Newcomer,
    bootstrap: &Bootstrap,
    peer_calls: &mut PeerCalls,
) -> Option<String> {
    let me = bootstrap.me.id;
    let others: Vec<&Peer> = bootstrap.members.iter().filter(|peer| peer.id != me).collect();
    let question = RecallRequest {
        id: me,
        proposal: newcomer.proposal,
    };
    let (mut warned_of, mut warned, began) = (false, false, Instant::now());
    loop {
        let answers = peer_calls.recall(question, &others).await;
        if let Some((peer, _)) = answers
            .iter()
            .find(|(peer, answer)| newcomer.on_recall_response(peer, *answer))
        {
            return Some(peer.name.clone());
        }
        if others.iter().all(|peer| newcomer.was_empty(peer.id)) {
            newcomer.takes_part.store(true, Ordering::SeqCst);
        }
        let all_do = answers.len() == others.len() && answers.iter().all(|(_, answer)| answer.takes_part);
        if newcomer.takes_part() && (!bootstrap.is_founder() || all_do) {
            return None;
        }
        if !std::mem::replace(&mut warned_of, true) {
            let names: Vec<&str> = others.iter().map(|peer| peer.name.as_str()).collect();
            tracing::info!(
                "waiting for all controllers to form the cluster: {}",
                names.join(", ")
            );
        }
        if answers.is_empty() && began.elapsed() >= WARNING_AFTER && !std::mem::replace(&mut warned, true) {
            tracing::warn!(
                "no other controller answers. If the cluster now has other controllers than `members`, update it"
            );
        }
        sleep(RECALL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(id: u64) -> Peer {
        Peer {
            id,
            name: format!("c{id}"),
            addr: String::new(),
        }
    }

    fn answer(empty: bool) -> RecallResponse {
        RecallResponse {
            empty,
            ..RecallResponse::default()
        }
    }

    #[test]
    fn new_member_detects_an_existing_cluster_from_a_peer_with_data() {
        let newcomer = Newcomer::new(false, Formation::default());
        assert!(!newcomer.on_recall_response(&peer(2), answer(true)));
        assert!(!newcomer.on_recall_response(&peer(2), answer(false)));
        newcomer.add_empty_peer(3, 7);
        assert!(!newcomer.on_recall_response(&peer(3), answer(false)));
        assert!(newcomer.on_recall_response(&peer(4), answer(false)));
    }

    #[test]
    fn new_member_accepts_only_a_formation_id_from_another_new_member() {
        let newcomer = Newcomer::new(false, Formation::default());
        newcomer.add_empty_peer(1, 7);
        newcomer.add_empty_peer(3, 8);
        let accepted = [0, 9, 7, 8, 7].map(|theirs| newcomer.check_formation(theirs).is_ok());
        assert_eq!(accepted, [false, false, true, false, true]);
    }
}
