//! Forms the cluster, and tells the reconcilers when this member is the leader.
//!
//! ```text
//! None ── elected ──▶ establishing ── its whole log is applied, a quorum confirms, the cluster exists ──▶ Some(term)
//!   ▲                      │                                                                                 │
//!   └──────────────────────┴────────────── a higher vote, or it resigns ─────────────────────────────────────┘
//! ```
//!
//! The whole log includes commands that this member proposed in an earlier term, also before a restart. None of them
//! may take effect after it has granted a lease.

use std::sync::Weak;
use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::{ApiError, Code, v1};
use drover_storage::LogStore;
use openraft::ServerState;
use openraft::error::{InitializeError, RaftError};
use tokio::sync::watch;
use tokio::time::sleep;

use super::confirmation::LeadContext;
use super::log::last_log_id;
use super::peer::{Peer, first_membership};
use super::proposer::Proposer;
use super::types::{Membership, Metrics, Raft, Vote};

/// Delay before a failed step is retried. Each step has its own timeout.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The configuration for forming the cluster.
#[derive(Clone)]
pub(crate) struct Bootstrap {
    pub(crate) me: Peer,
    pub(crate) members: Vec<Peer>,
    pub(crate) only_joins: bool,
    pub(crate) init: v1::InitCluster,
}

impl Bootstrap {
    /// Whether this member has the lowest id among the initial members.
    pub(crate) fn is_founder(&self) -> bool {
        self.members.iter().map(|peer| peer.id).min() == Some(self.me.id)
    }

    /// Proposes the initial membership if this member is the founder and its store is empty.
    pub(crate) async fn begin(&self, raft: &Raft) -> Result<(), ApiError> {
        let stopped = |error: &dyn std::fmt::Display| {
            ApiError::new(Code::Internal, format!("cannot form the cluster: {error}"))
        };
        let first = first_membership(&self.members);
        if raft.is_initialized().await.map_err(|error| stopped(&error))? {
            let metrics = raft.metrics();
            let membership = metrics.borrow().membership_config.membership().clone();
            let configured = Membership::new(vec![first.keys().copied().collect()], first);
            if !self.only_joins && membership != configured && membership.nodes().next().is_some() {
                tracing::warn!("ignoring the members in the configuration: the cluster has {membership}");
            }
            return Ok(());
        }
        if !self.is_founder() {
            tracing::info!("waiting for the cluster to be formed");
            return Ok(());
        }
        tracing::info!(
            cluster = self.init.cluster_id,
            members = first.len(),
            "forming the cluster"
        );
        match raft.initialize(first).await {
            // `NotAllowed`: a peer's entry or vote arrived first, so the cluster is already being formed.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(stopped(&error)),
        }
    }
}

/// The term in which this member leads, according to openraft.
pub(crate) fn leading_term(metrics: &Metrics) -> Option<u64> {
    (metrics.state == ServerState::Leader && metrics.running_state.is_ok()).then_some(metrics.current_term)
}

/// Publishes this member's term once its leadership is established.
pub(crate) struct Leadership {
    pub(crate) bootstrap: Bootstrap,
    pub(crate) context: LeadContext,
    pub(crate) proposer: Proposer,
    pub(crate) store: Weak<dyn LogStore>,
    pub(crate) publish: watch::Sender<Option<u64>>,
}

impl Leadership {
    pub(crate) async fn run(self) {
        let (highest, me) = (&self.context.shared.vote, &self.bootstrap.me);
        loop {
            let elected = highest.until(|known| known.leader() == Some(me.id)).await;
            let ended = || highest.until(|known| *known != elected);
            tokio::select! {
                biased;
                _ = ended() => continue,
                () = self.establish(elected.vote) => {}
            }
            let term = Some(elected.vote.leader_id.term);
            tracing::info!(?term, name = me.name, "leading");
            self.publish.send_replace(term);
            ended().await;
            self.publish.send_replace(None);
            tracing::info!(name = me.name, "no longer leading");
        }
    }

    /// Returns when the state is current and belongs to this cluster.
    async fn establish(&self, vote: Vote) {
        loop {
            match self.try_establish(vote).await {
                Ok(()) => return,
                Err(fault) if fault.code == Code::NoLeader => {
                    tracing::debug!("leadership not confirmed yet: {fault}")
                }
                Err(fault) => tracing::error!("cannot initialize the cluster: {fault}"),
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn try_establish(&self, vote: Vote) -> Result<(), ApiError> {
        let (
            LeadContext {
                raft, shared, rounds, ..
            },
            init,
        ) = (&self.context, &self.bootstrap.init);
        let stopped = || ApiError::new(Code::NoLeader, "this controller has stopped");
        self.proposer.flush().await?;
        // openraft handles calls in order, so afterwards the term's first entry and all earlier proposals are stored.
        raft.with_raft_state(|_| ()).await.map_err(|_| stopped())?;
        let last = self.store.upgrade().and_then(|store| last_log_id(&*store).ok()?);
        let last = last.ok_or_else(stopped)?.index;
        shared.reach(last).await;
        let asked = Instant::now();
        rounds.confirm(vote).await;
        shared.read(|state| shared.time.on_leading(state));
        if shared.read(|state| state.cluster_id() != init.cluster_id) {
            let command = v1::Command {
                caller: "leader".to_owned(),
                kind: Some(Kind::InitCluster(init.clone())),
                ..Default::default()
            };
            self.proposer.propose(command).await?;
        }
        shared.freshness.on_quorum(last, shared.applied_index(), asked);
        Ok(())
    }
}
