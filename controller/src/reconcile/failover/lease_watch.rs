//! I/O wrapper of the task `leases`: sends its witness queries, and runs it when an answer arrives, a query is due, or a
//! lease expires.
//!
//! If a witness on a controller's machine does not answer at once, that controller relays the query. So a leader reaches
//! a majority of the default witnesses even if their port is closed.

use std::future::pending;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::ApiError;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{QuerySilenceRequest, QuerySilenceResponse, WitnessRef};
use drover_state::State;
use drover_witness::{Silences, WitnessLinks};
use tokio::task::{JoinError, JoinSet};
use tokio::time::sleep;

use super::leases::Leases;
use super::witness_verdicts::{QUERY_TIMEOUT, Query};
use crate::consensus::{Consensus, Peer};
use crate::leader::memory::LeaderMemory;
use crate::machine_ip::machine_ip;
use crate::reconcile::{Clock, Reconciler};
use crate::threads::Threads;

/// How long a witness has to answer directly before the query is also relayed.
const RELAY_DELAY: Duration = Duration::from_millis(100);

/// A witness query, its result and its completion time.
type Answer = (Query, Result<QuerySilenceResponse, ApiError>, Instant);

pub(in crate::reconcile) struct LeaseWatch {
    consensus: Consensus,
    leases: Leases,
    links: Arc<WitnessLinks>,
    /// Queries in flight. They run as tasks so that the measured round-trip time excludes waits for commits.
    calls: JoinSet<Answer>,
}

impl LeaseWatch {
    pub(in crate::reconcile) fn new(
        consensus: Consensus,
        memory: Arc<LeaderMemory>,
        links: Arc<WitnessLinks>,
    ) -> Self {
        Self {
            consensus,
            leases: Leases::new(memory),
            links,
            calls: JoinSet::new(),
        }
    }

    fn note(&mut self, ended: Result<Answer, JoinError>) {
        match ended {
            Ok((query, Ok(answer), at)) => {
                self.leases
                    .inquiry
                    .on_answer(&query, &Silences::from(&answer), at);
                if let Some(runs) = answer.runs {
                    self.leases.ended_runs.on_answer(&query, runs, at);
                }
            }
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
        let about_hosts = self.leases.inquiry.queries(now.instant).into_iter();
        let mut controllers: Option<Vec<Peer>> = None;
        for query in about_hosts.chain(self.leases.ended_runs.queries(now.instant)) {
            let controllers = controllers.get_or_insert_with(|| self.consensus.peers());
            let (links, relay) = (self.links.clone(), relay_of(&query.witness, controllers));
            self.calls.spawn(async move {
                let outcome = ask(&links, &query, relay).await;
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

/// Returns the first answer that arrives directly or through `relay`.
async fn ask(
    links: &WitnessLinks,
    query: &Query,
    relay: Option<WitnessRef>,
) -> Result<QuerySilenceResponse, ApiError> {
    let mut direct = pin!(links.ask(&query.witness, &query.request, QUERY_TIMEOUT));
    let Some(relay) = relay.filter(|_| !drover_failpoints::seeded_bug("no-query-relay")) else {
        return direct.await;
    };
    let mut relayed = pin!(async {
        sleep(RELAY_DELAY).await;
        let request = QuerySilenceRequest {
            relay_to: Some(query.witness.clone()),
            ..query.request.clone()
        };
        links.ask(&relay, &request, QUERY_TIMEOUT - RELAY_DELAY).await
    });
    tokio::select! {
        biased;
        answer = &mut direct => if answer.is_ok() { answer } else { relayed.await },
        answer = &mut relayed => if answer.is_ok() { answer } else { direct.await },
    }
}

/// The `Witness` service of the controller on the witness's machine, unless that is the witness itself.
pub(in crate::reconcile) fn relay_of(witness: &WitnessRef, controllers: &[Peer]) -> Option<WitnessRef> {
    let ips: Vec<_> = witness.addrs.iter().filter_map(|addr| machine_ip(addr)).collect();
    let controller = controllers
        .iter()
        .find(|controller| match witness.is_controller {
            true => controller.name == witness.name,
            false => machine_ip(&controller.addr).is_some_and(|ip| ips.contains(&ip)),
        })?;
    let port = controller.addr.rsplit(':').next()?.parse().ok()?;
    let relay = WitnessRef {
        name: controller.name.clone(),
        is_controller: true,
        addrs: ips
            .iter()
            .map(|ip| SocketAddr::new(*ip, port).to_string())
            .collect(),
    };
    (relay != *witness).then_some(relay)
}
