//! The leader asks its peers to confirm its leadership: for each round of linearizable reads, and at least once per
//! heartbeat interval. Both sides work from memory, on dedicated connections, so no lease waits for a disk.
//!
//! ```text
//!   round n is wanted ──> one call to each peer that has none open ──> a quorum knows no higher vote ──> n is confirmed
//! ```
//!
//! These calls also keep followers from starting an election. So a leader whose disk stalls must resign by itself. It
//! does so only if the other members form a quorum with much faster disks; otherwise an election just interrupts leases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::RaftNetworkFactory;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::interval;

use super::disk::waits_for_syncs;
use super::network::Network;
use super::peer::is_quorum;
use super::quiet::{Heartbeats, Quiet};
use super::state_machine::Shared;
use super::types::{Membership, Raft, StoredMembership, Vote};

/// Numbered rounds in which a quorum confirms the leadership.
#[derive(Default)]
pub(crate) struct Rounds {
    wanted: watch::Sender<u64>,
    confirmed: watch::Sender<(Vote, u64)>,
    /// Whether confirmation calls are suspended for a leadership transfer.
    paused: Mutex<bool>,
}

impl Rounds {
    /// Waits until a quorum has confirmed `vote` in a round that started after this method was called.
    pub(crate) async fn confirm(&self, vote: Vote) {
        let (round, mut confirmed) = (self.want(), self.confirmed.subscribe());
        // Cannot fail, because `self` owns the channel's sender.
        let _ = confirmed
            .wait_for(|(of, newest)| *of == vote && *newest >= round)
            .await;
    }

    /// Pauses or resumes leadership confirmation calls and openraft's heartbeats.
    pub(crate) fn pause(&self, raft: &Raft, is_paused: bool) {
        let mut paused = self.paused.lock();
        *paused = is_paused;
        raft.runtime_config().heartbeat(!is_paused);
    }

    pub(crate) fn is_paused(&self) -> bool {
        *self.paused.lock()
    }

    /// Enables or disables openraft's heartbeats. They stay disabled while paused.
    fn set_heartbeats(&self, raft: &Raft, are_wanted: bool) {
        let paused = self.paused.lock();
        raft.runtime_config().heartbeat(are_wanted && !*paused);
    }

    fn want(&self) -> u64 {
        self.wanted.send_modify(|round| *round += 1);
        *self.wanted.borrow()
    }
}

/// A member's latest confirmation.
#[derive(Clone, Copy, Debug)]
struct Confirmation {
    round: u64,
    sent: Instant,
}

/// The newest confirmation that a quorum has reached.
fn of_quorum(membership: &Membership, latest: &BTreeMap<u64, Confirmation>) -> Option<Confirmation> {
    let is_reached = |one: &Confirmation| {
        let covers = |other: &Confirmation| other.round >= one.round && other.sent >= one.sent;
        is_quorum(membership, |id| latest.get(&id).is_some_and(covers))
    };
    latest
        .values()
        .copied()
        .filter(is_reached)
        .max_by_key(|one| one.round)
}

/// State shared by the tasks that confirm the leadership.
#[derive(Clone)]
pub(crate) struct LeadContext {
    pub(crate) me: u64,
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<Shared>,
    pub(crate) rounds: Arc<Rounds>,
    /// The term in which this member is the established leader, if any.
    pub(crate) leading: watch::Receiver<Option<u64>>,
}

/// The task that asks the peers to confirm the leadership.
pub(crate) struct Confirmer {
    pub(crate) context: LeadContext,
    pub(crate) network: Network,
    pub(crate) heartbeat: Duration,
    /// A disk write that is pending for longer than this counts as stalled.
    pub(crate) window: Duration,
}

impl Confirmer {
    pub(crate) async fn run(mut self) {
        let (shared, me) = (self.context.shared.clone(), self.context.me);
        loop {
            let elected = shared.vote.until(|known| known.leader() == Some(me)).await;
            tokio::select! {
                _ = shared.vote.until(|known| *known != elected) => {}
                () = self.confirm(elected.vote) => {}
            }
            self.context.rounds.set_heartbeats(&self.context.raft, true);
        }
    }

    /// Runs confirmation rounds for `vote`. Never returns.
    async fn confirm(&mut self, vote: Vote) {
        let (mut wanted, mut beat) = (self.context.rounds.wanted.subscribe(), interval(self.heartbeat));
        let (mut calls, mut latest) = (JoinSet::new(), BTreeMap::new());
        // The last round that each peer was asked for; `u64::MAX` while its call is open.
        let mut asked = BTreeMap::new();
        let mut faster = BTreeSet::new();
        let mut quiet = Quiet::new(self.window, Instant::now());
        loop {
            tokio::select! {
                _ = beat.tick() => {
                    self.context.rounds.want();
                }
                _ = wanted.changed() => {}
                Some(Ok(ended)) = calls.join_next() => {
                    let (peer, call, answer): (u64, Confirmation, Option<bool>) = ended;
                    asked.insert(peer, call.round);
                    latest.extend(answer.map(|_| (peer, call)));
                    if answer.is_none() {
                        quiet.disturb();
                    }
                    match answer {
                        Some(true) => faster.insert(peer),
                        _ => faster.remove(&peer),
                    };
                }
            }
            let round = *wanted.borrow_and_update();
            if asked.insert(self.context.me, round) != Some(round) {
                beat.reset();
                self.pace_heartbeats(&mut quiet, &latest).await;
            }
            let call = Confirmation {
                round,
                sent: Instant::now(),
            };
            let Some(membership) = self.membership(vote) else {
                continue;
            };
            let membership = membership.membership();
            latest.insert(self.context.me, call);
            self.publish(vote, of_quorum(membership, &latest));
            let stall = self
                .context
                .shared
                .disk
                .pending_for()
                .filter(|age| *age >= self.window);
            if stall.is_some() && is_quorum(membership, |id| faster.contains(&id)) {
                self.context
                    .shared
                    .vote
                    .resign(vote, "its disk is much slower than those of the others");
            }
            for (&peer, address) in membership.nodes() {
                if asked.get(&peer) < Some(&round) {
                    asked.insert(peer, u64::MAX);
                    let client = self.network.new_client(peer, address).await;
                    calls.spawn(async move { (peer, call, client.check_lead(vote, stall).await) });
                }
            }
        }
    }

    async fn pace_heartbeats(&self, quiet: &mut Quiet, latest: &BTreeMap<u64, Confirmation>) {
        let LeadContext { raft, rounds, .. } = &self.context;
        let wanted = quiet.step(self.common_index(latest), Instant::now());
        rounds.set_heartbeats(raft, wanted == Heartbeats::Regular);
        if wanted == Heartbeats::One && !rounds.is_paused() {
            // Ignore the result: triggering a heartbeat fails only if openraft has stopped.
            let _ = raft.trigger().heartbeat().await;
        }
    }

    /// The last log index, if every member has replicated that index and recently confirmed the leadership.
    fn common_index(&self, latest: &BTreeMap<u64, Confirmation>) -> Option<u64> {
        let metrics = self.context.raft.metrics();
        let now = metrics.borrow();
        let is_common = now.replication.as_ref()?.iter().all(|(id, matched)| {
            matched.map(|last| last.index) == now.last_log_index
                && latest
                    .get(id)
                    .is_some_and(|call| call.sent.elapsed() < 3 * self.heartbeat)
        });
        now.last_log_index.filter(|_| is_common)
    }

    /// The members to ask, if this member itself confirms `vote`. The metrics lag by at most one step of a membership
    /// change, and the quorums of consecutive steps overlap.
    fn membership(&self, vote: Vote) -> Option<Arc<StoredMembership>> {
        let metrics = self.context.raft.metrics();
        let (now, known) = (metrics.borrow(), self.context.shared.vote.get());
        let is_paused = self.context.rounds.is_paused()
            || (waits_for_syncs() && self.context.shared.disk.pending_for().is_some());
        let has_members = now.membership_config.nodes().next().is_some();
        (known.vote == vote && !known.resigned && !is_paused && has_members && now.running_state.is_ok())
            .then(|| now.membership_config.clone())
    }

    fn publish(&self, vote: Vote, confirmed: Option<Confirmation>) {
        let Some(Confirmation { round, sent }) = confirmed else {
            return;
        };
        if *self.context.leading.borrow() == Some(vote.leader_id.term) {
            let (committed, applied) = (
                self.context.shared.disk.committed(),
                self.context.shared.applied_index(),
            );
            self.context.shared.freshness.on_quorum(committed, applied, sent);
        }
        let replace = |newest: &mut (Vote, u64)| std::mem::replace(newest, (vote, round)) != (vote, round);
        self.context.rounds.confirmed.send_if_modified(replace);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn leader_confirmation_needs_a_majority_of_each_configuration() {
        let sent = Instant::now();
        let confirmed = |configs: &[[u64; 3]], rounds: &[(u64, u64)]| {
            let membership = Membership::new(configs.iter().map(|ids| (*ids).into()).collect(), ());
            let latest = rounds
                .iter()
                .map(|&(id, round)| (id, Confirmation { round, sent }));
            of_quorum(&membership, &latest.collect()).map(|one| one.round)
        };
        assert_eq!(confirmed(&[[1, 2, 3]], &[(1, 9), (4, 9)]), None);
        assert_eq!(confirmed(&[[1, 2, 3]], &[(1, 9), (2, 5), (3, 8)]), Some(8));
        assert_eq!(
            confirmed(&[[1, 2, 3], [1, 2, 4]], &[(1, 9), (2, 5), (3, 8)]),
            Some(5)
        );
    }

    #[test]
    fn leader_confirmation_ignores_earlier_rounds_and_other_terms() {
        let (rounds, vote) = (Rounds::default(), Vote::new_committed(2, 1));
        let earlier = rounds.want();
        let mut waiting = Box::pin(rounds.confirm(vote));
        let mut returns_after = |confirmed| {
            rounds.confirmed.send_replace(confirmed);
            waiting.as_mut().now_or_never().is_some()
        };
        assert!(!returns_after((vote, earlier)));
        assert!(!returns_after((Vote::new_committed(3, 1), earlier + 1)));
        assert!(returns_after((vote, earlier + 1)));
    }
}
