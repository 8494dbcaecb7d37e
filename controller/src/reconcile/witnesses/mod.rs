//! Chooses the witnesses and updates each host's keeper terms (witness set and lease duration).
//!
//! | file | what |
//! | --- | --- |
//! | `candidates` | the machines of each mode |
//! | `choice` | the best set of witnesses among some machines |
//! | `selection` | which machines are usable, and the survey before a change |
//! | `terms` | offers and confirmations of terms |
//!
//! This file does their I/O. It probes the witnesses, which also keeps the connections open for the task `leases`.

mod candidates;
mod choice;
mod selection;
mod terms;

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{HostState, WitnessMode, WitnessRef, WitnessSurvey};
use drover_state::State;
use drover_witness::{WitnessLinks, probe_timeout};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::candidates::Situation;
use self::selection::{Selection, Step};
use self::terms::TermChanges;
use super::failover::lease_watch::relay_of;
use super::{Clock, Reconciler, starts};
use crate::consensus::{Consensus, Peer};
use crate::leader::memory::LeaderMemory;

/// In a steady state, witnesses are probed once per lease, but at least this often.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(5);

pub(super) struct Witnesses {
    consensus: Consensus,
    memory: Arc<LeaderMemory>,
    links: Arc<WitnessLinks>,
    /// The runtime of the task `leases`, used for probes because long plans would stall connections on the planning threads.
    runtime: Handle,
    selection: Selection,
    terms: TermChanges,
    /// Probes in flight. Each returns whether the witness responded at all of its addresses.
    probes: JoinSet<bool>,
    /// When the last probes began, and the id of the survey at that time.
    probed: Option<(Instant, Option<u64>)>,
    /// When the next probes are due, if the task is idle until then.
    rests_until: Option<Instant>,
}

impl Witnesses {
    pub(super) fn new(consensus: Consensus, memory: Arc<LeaderMemory>, links: Arc<WitnessLinks>) -> Self {
        Self {
            consensus,
            memory,
            links,
            runtime: Handle::current(),
            selection: Selection::default(),
            terms: TermChanges::default(),
            probes: JoinSet::new(),
            probed: None,
            rests_until: None,
        }
    }

    /// Probes the current witnesses, the candidates, and the witnesses in the keeper terms of hosts that are up.
    fn probe(&mut self, state: &State, survey: Option<&WitnessSurvey>, interval: Duration, now: Instant) {
        while self.probes.try_join_next().is_some() {}
        let id = survey.map(|survey| survey.id);
        if self
            .probed
            .is_some_and(|(at, of)| of == id && now < at + interval)
        {
            return;
        }
        self.probed = Some((now, id));
        let up = state.hosts().filter(|host| host.state() == HostState::Up);
        let in_terms = up.flat_map(|host| &host.terms).flat_map(|terms| &terms.witnesses);
        let candidates = survey.into_iter().flat_map(|survey| &survey.candidates);
        let mut witnesses: Vec<&WitnessRef> = Vec::new();
        for witness in state.witnesses().iter().chain(candidates).chain(in_terms) {
            if !witnesses.contains(&witness) {
                witnesses.push(witness);
            }
        }
        let controllers = self.consensus.peers();
        let relays: Vec<WitnessRef> = witnesses
            .iter()
            .filter_map(|witness| relay_of(witness, &controllers))
            .collect();
        self.links.keep_only(witnesses.iter().copied().chain(&relays));
        self.memory.witnesses.keep_probes(&witnesses);
        let limit = probe_timeout(lease(state));
        for witness in witnesses {
            let (witness, links, memory) = (witness.clone(), self.links.clone(), self.memory.clone());
            let probe = async move {
                let unreached_addrs = links.unreached_addrs(&witness, limit).await;
                let has_answered = unreached_addrs.is_empty();
                memory.witnesses.note_probe(witness, unreached_addrs);
                has_answered
            };
            self.probes.spawn_on(probe, &self.runtime);
        }
    }
}

fn lease(state: &State) -> Duration {
    Duration::from_millis(state.settings().lease_ms)
}

impl Reconciler for Witnesses {
    const NAME: &'static str = "witnesses";
    const PERIOD: Duration = Duration::from_millis(250);
    /// During a recovery the task only probes the witnesses.
    const IN_RECOVERY: bool = true;

    fn begin(&mut self, _term: u64) {
        (self.selection, self.terms) = (Selection::default(), TermChanges::default());
        (self.probes, self.probed) = (JoinSet::new(), None);
        self.memory.witnesses.clear();
    }

    fn is_idle(&self, _state: &State) -> bool {
        self.rests_until.is_some()
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        self.rests_until = None;
        let memory = self.memory.clone();
        let (controllers, observed) = (self.consensus.peers(), memory.witnesses.observations(state));
        let second_ips = self.consensus.second_ips();
        let with_witness = |peer: Peer| {
            let report = self.consensus.link_report(&peer.addr);
            (peer, report.map(|report| report.witness_addrs))
        };
        let voters: Vec<_> = self
            .consensus
            .voting_peers()
            .into_iter()
            .map(with_witness)
            .collect();
        let is_responsive = starts::is_responsive(&memory, state, now);
        let situation = Situation {
            state,
            controllers: &controllers,
            voters: &voters,
            second_ips: &second_ips,
            observed: &observed,
            is_responsive: &is_responsive,
            now: now.instant,
        };
        let (survey, obstacle) = match self.selection.step(&situation) {
            // Propose only this command, so that no host is offered terms with the old witness set.
            Step::Activate(set) => return vec![Kind::SetWitnesses(set)],
            Step::Keep(obstacle) => (None, obstacle),
            Step::Survey(survey) => {
                let names: Vec<&str> = survey
                    .candidates
                    .iter()
                    .map(|witness| witness.name.as_str())
                    .collect();
                let waiting = format!(
                    "waiting for the leader and most hosts to reach {}",
                    names.join(", ")
                );
                (Some(survey), Some(waiting))
            }
        };
        let is_settled = survey.is_none()
            && (obstacle.is_none() || state.witness_mode() == WitnessMode::None)
            && !self.selection.has_outages()
            && observed.probes.iter().all(|(_, unreached)| unreached.is_empty())
            && terms::are_current(&situation);
        let interval = match is_settled {
            true => lease(state).min(PROBE_INTERVAL_MAX),
            false => Duration::ZERO,
        };
        // Wait at least one probe timeout, so that probes of the same witness do not overlap.
        let interval = interval.max(probe_timeout(lease(state)));
        self.probe(state, survey.as_ref(), interval, now.instant);
        self.rests_until = self.probed.filter(|_| is_settled).map(|(at, _)| at + interval);
        // A survey makes every host open connections, so publish it only if the leader reaches all candidates.
        let is_reached = |witness: &WitnessRef| observed.leader_reaches(witness) == Some(true);
        let survey = survey.filter(|survey| survey.candidates.iter().all(is_reached));
        memory.witnesses.publish(survey, obstacle);
        self.terms.plan(&situation)
    }

    async fn has_news(&mut self) {
        let Some(until) = self.rests_until else {
            return pending().await;
        };
        let failed_probe = async {
            while let Some(has_answered) = self.probes.join_next().await {
                if !has_answered.unwrap_or(false) {
                    return;
                }
            }
            pending().await
        };
        let _ = timeout(until.saturating_duration_since(Instant::now()), failed_probe).await;
    }
}
