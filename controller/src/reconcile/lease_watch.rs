//! I/O wrapper of the task `leases`: sends its witness queries, and runs it when an answer arrives, a query is due, or a
//! lease expires.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::ApiError;
use drover_proto::v1::command::Kind;
use drover_state::State;
use drover_witness::{Silences, WitnessLinks};
use tokio::task::{JoinError, JoinSet};
use tokio::time::sleep;

use super::leases::Leases;
use super::silences::{QUERY_TIMEOUT, Query};
use super::{Clock, Reconciler};
use crate::api::memory::leader_memory::LeaderMemory;
use crate::threads::Threads;

/// A witness query, its result and its completion time.
type Answer = (Query, Result<Silences, ApiError>, Instant);

pub(super) struct LeaseWatch {
    leases: Leases,
    links: Arc<WitnessLinks>,
    /// Queries in flight. They run as tasks so that the measured round-trip time excludes waits for commits.
    calls: JoinSet<Answer>,
}

impl LeaseWatch {
    pub(super) fn new(memory: Arc<LeaderMemory>, links: Arc<WitnessLinks>) -> Self {
        Self {
            leases: Leases::new(memory),
            links,
            calls: JoinSet::new(),
        }
    }

    fn note(&mut self, ended: Result<Answer, JoinError>) {
        match ended {
            Ok((query, Ok(answer), at)) => self.leases.inquiry.on_answer(&query, &answer, at),
            Ok((query, Err(fault), _)) => tracing::debug!(witness = query.witness.name, %fault, "no answer"),
            Err(error) => tracing::debug!(%error, "a query has failed"),
        }
    }
}

impl Reconciler for LeaseWatch {
    const NAME: &'static str = "leases";
    const PERIOD: Duration = Duration::from_millis(100);
    const IN_RECOVERY: bool = true;
    /// Runs on the same threads as heartbeat handling, because the two share a lock.
    const THREADS: Threads = Threads::Current;

    fn begin(&mut self, term: u64) {
        self.leases.begin(term);
        self.calls = JoinSet::new();
    }

    fn is_idle(&self, state: &State) -> bool {
        self.leases.is_idle(state)
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        while let Some(ended) = self.calls.try_join_next() {
            self.note(ended);
        }
        let commands = self.leases.plan(state, now);
        for query in self.leases.inquiry.queries(now.instant) {
            let links = self.links.clone();
            self.calls.spawn(async move {
                let outcome = links.query(&query.witness, &query.request, QUERY_TIMEOUT).await;
                (query, outcome, Instant::now())
            });
        }
        commands
    }

    fn on_result(&mut self, kind: &Kind, outcome: &Result<(), ApiError>) {
        self.leases.on_result(kind, outcome);
    }

    async fn has_news(&mut self) {
        let next_due = self.leases.next_due();
        let is_due = async move {
            match next_due {
                Some(due) => sleep(due.saturating_duration_since(Instant::now())).await,
                None => pending::<()>().await,
            }
        };
        tokio::select! {
            Some(ended) = self.calls.join_next() => self.note(ended),
            () = is_due => {}
        }
    }
}
