//! Decides when the witnesses change, and tries a new set before it is used. No IO and no clock.
//!
//! ```text
//!   another set is better ──> survey ──┬─ the leader and most hosts reach every member ──> SetWitnesses
//!             ^                        └─ they do not reach one ──> it is passed over for a while ──┐
//!             └─────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Witnesses without a reachable majority protect no guest, and may block failovers. If no other set replaces them within a
//! minute, the cluster goes without witnesses until a survey passes.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use drover_failpoints::seeded_bug;
use drover_proto::v1::{SetWitnesses, WitnessMode, WitnessRef, WitnessSurvey};
use drover_state::levels::WITNESSES;
use drover_witness::majority;
use prost::Message;

use super::candidates::{Situation, all_machines, beside_controllers, named_hosts};
use super::choice::{Machine, WITNESSES_MIN, are_enough, choose};
use crate::leader::witnesses::{is_reached, up_with_keepers};

/// How long a set stays in force without a reachable majority, or after the controllers that it mirrors have changed.
const UNFIT_MAX: Duration = Duration::from_secs(60);
/// How long a witness may be out of reach before it is replaced. Longer than a restart and the keepers' next probe.
const OUTAGE_MAX: Duration = Duration::from_secs(15);
/// Minimum and maximum backoff for a rejected candidate. The backoff doubles with each failed survey.
const PAUSE_MIN: Duration = Duration::from_secs(3);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// TLS handshakes per second assumed of a candidate, to which all hosts connect at once in a survey. Rejecting a busy
/// candidate too early would only move the load to the next candidate.
const HOSTS_PER_SECOND: usize = 8;
const HANDSHAKES_TIME_MAX: Duration = Duration::from_secs(30);

/// The result of one step.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// Keep the current set. Contains the reason if the cluster has no witnesses, or not the chosen ones.
    Keep(Option<String>),
    Survey(WitnessSurvey),
    Activate(SetWitnesses),
}

/// Identifies a witness: (is a controller, name, addresses).
type Key = (bool, String, Vec<String>);

#[derive(Default)]
pub(super) struct Selection {
    /// When each unreachable witness became unreachable.
    outages: BTreeMap<Key, Instant>,
    rejections: BTreeMap<Key, Rejection>,
    /// The id of the survey in progress, and its start.
    survey: Option<(u64, Instant)>,
    /// Since when the current set has been unfit; see [`UNFIT_MAX`].
    unfit_since: Option<Instant>,
}

struct Rejection {
    at: Instant,
    pause: Duration,
    why: String,
}

impl Selection {
    /// Whether any witness is unreachable, and so may be replaced when a timeout expires.
    pub(super) fn has_outages(&self) -> bool {
        !self.outages.is_empty()
    }

    pub(super) fn step(&mut self, situation: &Situation<'_>) -> Step {
        let (state, now) = (situation.state, situation.now);
        let (earlier, unfit_since) = (self.survey.take(), self.unfit_since.take());
        let keep = |why: String| Step::Keep(state.witnesses().is_empty().then_some(why));
        if state.feature_level() < WITNESSES {
            return keep(format!(
                "witnesses need feature level {WITNESSES}; upgrade all controllers"
            ));
        }
        self.time_outages(situation);
        let (current, (mode, machines)) = (state.witnesses(), self.machines(situation));
        let is_fixed = mode != WitnessMode::Hosts;
        let wanted = match is_fixed {
            true => machines.iter().map(|machine| machine.witness.clone()).collect(),
            false => choose(current, &machines),
        };
        if state.recovery().is_some() || state.shutdown().is_some() || state.grace_period().is_some() {
            let why = "witnesses do not change during a restore, a cluster shutdown or a grace period";
            return Step::Keep((current.is_empty() || wanted != current).then(|| why.to_owned()));
        }
        if !current.is_empty() {
            let lacks_majority = current.len() - self.outages.len() < majority(current.len());
            let is_outdated = mode == WitnessMode::Controllers
                && current.iter().all(|witness| witness.is_controller)
                && wanted != current;
            let since = (lacks_majority || is_outdated).then(|| unfit_since.unwrap_or(now));
            let is_overdue = since.is_some_and(|since| now >= since + UNFIT_MAX);
            if wanted.is_empty() || (is_overdue && !seeded_bug("useless-witnesses-stay")) {
                return Step::Activate(SetWitnesses::default());
            }
            self.unfit_since = since;
        }
        if wanted == current {
            return keep(self.explain(mode, &machines));
        }
        if is_fixed && count_usable(&machines) < majority(wanted.len()) {
            return Step::Keep(Some(self.explain(mode, &machines)));
        }
        // A failed witness that stays in the set must not block the change.
        let usable = machines.into_iter().filter(|machine| machine.is_usable);
        let candidates = usable
            .map(|machine| machine.witness)
            .filter(|witness| wanted.contains(witness));
        let survey = survey_of(candidates.collect());
        let began = earlier
            .filter(|(id, _)| *id == survey.id)
            .map_or(now, |(_, began)| began);
        self.survey = Some((survey.id, began));
        if !self.evaluate(situation, &survey, now.saturating_duration_since(began)) {
            return Step::Survey(survey);
        }
        for witness in &survey.candidates {
            self.rejections.remove(&key(witness));
            self.outages.remove(&key(witness));
        }
        self.unfit_since = None;
        Step::Activate(SetWitnesses {
            witnesses: wanted,
            is_default: mode == WitnessMode::Controllers,
        })
    }

    fn time_outages(&mut self, situation: &Situation<'_>) {
        let (state, observed) = (situation.state, situation.observed);
        let (earlier, hosts) = (std::mem::take(&mut self.outages), up_with_keepers(state).count());
        for witness in state.witnesses() {
            if observed.leader_reaches(witness) == Some(false)
                || observed.hosts_unreached(state, witness) * 2 > hosts
            {
                let since = earlier.get(&key(witness)).copied().unwrap_or(situation.now);
                self.outages.insert(key(witness), since);
            }
        }
    }

    /// The mode that applies now, which is never `Inherited`, and its machines.
    fn machines<'a>(&mut self, situation: &Situation<'a>) -> (WitnessMode, Vec<Machine<'a>>) {
        self.rejections
            .retain(|_, last| situation.now < last.at + 2 * PAUSE_MAX);
        let defaults = self.judged(situation, beside_controllers(situation), Duration::ZERO);
        match situation.state.witness_mode() {
            WitnessMode::None => (WitnessMode::None, Vec::new()),
            WitnessMode::Named => (
                WitnessMode::Named,
                self.judged(situation, named_hosts(situation.state), Duration::ZERO),
            ),
            WitnessMode::Controllers if !seeded_bug("witnesses-on-first-hosts") => {
                (WitnessMode::Controllers, defaults)
            }
            WitnessMode::Inherited if count_usable(&defaults) >= WITNESSES_MIN => {
                (WitnessMode::Controllers, defaults)
            }
            _ => (
                WitnessMode::Hosts,
                self.judged(situation, all_machines(situation), OUTAGE_MAX),
            ),
        }
    }

    /// Marks the machines as unusable that are silent, were rejected lately, or have been out of reach for over `outage_max`.
    fn judged<'a>(
        &self,
        situation: &Situation<'_>,
        mut machines: Vec<Machine<'a>>,
        outage_max: Duration,
    ) -> Vec<Machine<'a>> {
        let (state, now) = (situation.state, situation.now);
        for machine in &mut machines {
            let (witness, key) = (&machine.witness, key(&machine.witness));
            // Judge a current witness by its outage time, because a new leader has not received any heartbeats yet.
            let is_at_hand = match state.witnesses().contains(witness) {
                true => self
                    .outages
                    .get(&key)
                    .is_none_or(|since| now <= *since + outage_max),
                false => witness.is_controller || (situation.is_responsive)(&witness.name),
            };
            let is_rejected = self
                .rejections
                .get(&key)
                .is_some_and(|last| now < last.at + last.pause);
            machine.is_usable &= is_at_hand && !is_rejected;
        }
        machines
    }

    /// Whether the leader and most hosts have reached every candidate. Rejects the candidates that they cannot reach.
    fn evaluate(&mut self, situation: &Situation<'_>, survey: &WitnessSurvey, age: Duration) -> bool {
        let (state, observed) = (situation.state, situation.observed);
        let reachable = || up_with_keepers(state).filter(|(_, host)| host.is_reachable());
        let hosts = reachable().count();
        let reports = reachable().filter_map(|(name, _)| observed.report(name));
        let reports: Vec<_> = reports.filter(|report| report.survey_id == survey.id).collect();
        let is_overdue = age > OUTAGE_MAX;
        let handshakes = Duration::from_secs((hosts / HOSTS_PER_SECOND) as u64).min(HANDSHAKES_TIME_MAX);
        let may_be_busy = !reports.is_empty() && age < handshakes;
        let mut has_passed = true;
        for witness in &survey.candidates {
            let reached = reports
                .iter()
                .filter(|report| is_reached(witness, &report.unreached_addrs))
                .count();
            let (unreached, by_leader) = (reports.len() - reached, observed.leader_reaches(witness));
            if by_leader == Some(true) && reached * 2 > hosts {
                continue;
            }
            has_passed = false;
            // Do not yet reject a candidate that may be busy, or a current witness that may be restarting.
            if may_be_busy || (!is_overdue && state.witnesses().contains(witness)) {
                continue;
            }
            let who = if by_leader == Some(false) {
                "the leader".to_owned()
            } else if unreached > 0 && (is_overdue || unreached * 2 >= hosts) {
                format!("{unreached} of {hosts} hosts")
            } else {
                continue;
            };
            let why = format!(
                "{who} cannot reach {} at {}",
                witness.name,
                witness.addrs.join(" or ")
            );
            let last = self.rejections.get(&key(witness));
            let pause = last.map_or(PAUSE_MIN, |last| (last.pause * 2).min(PAUSE_MAX));
            tracing::info!("passing over a witness for {} s: {why}", pause.as_secs());
            self.rejections.insert(
                key(witness),
                Rejection {
                    at: situation.now,
                    pause,
                    why,
                },
            );
        }
        has_passed
    }

    /// Explains why no witness set can be chosen.
    fn explain(&self, mode: WitnessMode, machines: &[Machine<'_>]) -> String {
        let mut why = match mode {
            WitnessMode::None => "witnesses are switched off".to_owned(),
            WitnessMode::Controllers => {
                "most controllers must have a reachable witness process (`witness_port`)".to_owned()
            }
            WitnessMode::Named => "most of the named hosts must have a reachable keeper".to_owned(),
            _ => format!(
                "witnesses need {WITNESSES_MIN} working machines: hosts with keepers, or controllers on machines of their own"
            ),
        };
        if mode != WitnessMode::Hosts || are_enough(machines) {
            let rejections = machines
                .iter()
                .filter_map(|machine| self.rejections.get(&key(&machine.witness)));
            for rejection in rejections.take(WITNESSES_MIN) {
                why = format!("{why}; {}", rejection.why);
            }
        }
        why
    }
}

fn count_usable(machines: &[Machine<'_>]) -> usize {
    machines.iter().filter(|machine| machine.is_usable).count()
}

fn key(witness: &WitnessRef) -> Key {
    (witness.is_controller, witness.name.clone(), witness.addrs.clone())
}

fn survey_of(candidates: Vec<WitnessRef>) -> WitnessSurvey {
    let mut survey = WitnessSurvey { id: 0, candidates };
    let mut hasher = DefaultHasher::new();
    survey.encode_to_vec().hash(&mut hasher);
    survey.id = hasher.finish().max(1);
    survey
}

#[cfg(test)]
mod tests;
