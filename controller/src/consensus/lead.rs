//! Forms the cluster, and tells the reconcilers when this member is the leader.
//!
//! ```text
//! None ── openraft: leader ──▶ confirming ── linearizable round, InitCluster applied ──▶ Some(term)
//!   ▲                              │                                                        │
//!   └──────────────────── openraft: not the leader, or another term ────────────────────────┘
//! ```
//!
//! InitCluster changes nothing in an existing cluster. It is the first entry of a new leadership: after it is applied,
//! all earlier entries are, too, including those that a leader had logged but not applied before it restarted within
//! its term. Only then is the leadership published.

use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::{ApiError, Code, v1};
use openraft::ServerState;
use openraft::error::{InitializeError, RaftError};
use tokio::sync::watch;
use tokio::time::sleep;

use super::peer::{Peer, first_membership};
use super::proposer::Proposer;
use super::read_index::ReadIndex;
use super::types::{Membership, Metrics, Raft};

/// Interval after a failed step, which has its own timeout.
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
    /// Whether this member has the lowest id of the initial ones.
    pub(crate) fn is_founder(&self) -> bool {
        self.members.iter().map(|peer| peer.id).min() == Some(self.me.id)
    }

    /// The founder proposes the initial membership, if its store is empty. The others wait for it.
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
            // Not allowed: another member's entry or vote was first, so the cluster is already being formed.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(stopped(&error)),
        }
    }

    /// Confirms the leadership; returns when the state is current and belongs to this cluster.
    async fn establish(&self, read_index: &ReadIndex, proposer: &Proposer) {
        loop {
            match self.try_establish(read_index, proposer).await {
                Ok(()) => return,
                Err(fault) if fault.code == Code::NoLeader => {
                    tracing::debug!("leadership not confirmed yet: {fault}")
                }
                Err(fault) => tracing::error!("cannot initialize the cluster: {fault}"),
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn try_establish(&self, read_index: &ReadIndex, proposer: &Proposer) -> Result<(), ApiError> {
        read_index.linearize().await?;
        proposer.on_leading();
        let command = v1::Command {
            caller: "leader".to_owned(),
            kind: Some(Kind::InitCluster(self.init.clone())),
            ..Default::default()
        };
        proposer.propose(command).await.map(drop)
    }
}

/// The term in which this member leads, according to openraft.
pub(crate) fn leading_term(metrics: &Metrics) -> Option<u64> {
    (metrics.state == ServerState::Leader && metrics.running_state.is_ok()).then_some(metrics.current_term)
}

/// Publishes the term in which this member leads, once it is confirmed. Ends with openraft.
pub(crate) async fn watch(
    bootstrap: Bootstrap,
    raft: Raft,
    read_index: ReadIndex,
    proposer: Proposer,
    publish: watch::Sender<Option<u64>>,
) {
    let mut metrics = raft.metrics();
    loop {
        let term = leading_term(&metrics.borrow_and_update());
        if *publish.borrow() != term {
            publish.send_if_modified(|published| published.take().is_some());
            if term.is_some() {
                let changed = metrics.wait_for(|metrics| leading_term(metrics) != term);
                tokio::select! {
                    () = bootstrap.establish(&read_index, &proposer) => {
                        tracing::info!(?term, name = bootstrap.me.name, "leading");
                        publish.send_replace(term);
                    }
                    changed = changed => {
                        if changed.is_err() {
                            return;
                        }
                        continue;
                    }
                }
            } else {
                tracing::info!(name = bootstrap.me.name, "no longer leading");
            }
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}
