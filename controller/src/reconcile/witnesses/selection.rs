//! Decides which machines can be witnesses, and tries a new set before it is used. No IO and no clock.
//!
//! ```text
//!   another set is better ──> survey ──┬─ the leader and most hosts reach every member ──> SetWitnesses
//!             ^                        └─ they do not reach one ──> it is passed over for a while ──┐
//!             └─────────────────────────────────────────────────────────────────────────────────────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use drover_proto::v1::{ControllerSecondIp, DrainPhase, Host, WitnessRef, WitnessSurvey};
use drover_state::levels::WITNESSES;
use drover_state::{State, drain_phase};
use prost::Message;

use super::choice::{DOMAIN_KEYS, Machine, Rank, WITNESSES_MIN, are_enough, choose, identity};
use crate::api::memory::witnesses::{Observations, is_reached, up_with_keepers};
use crate::consensus::Peer;
use crate::machine_ip::machine_ip;

/// How long a witness may be out of reach before it is replaced. Longer than a restart and the keepers' next probe.
const OUTAGE_MAX: Duration = Duration::from_secs(15);
/// Minimum and maximum backoff for a rejected candidate. The backoff doubles with each failed survey.
const PAUSE_MIN: Duration = Duration::from_secs(3);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// TLS handshakes per second assumed of a candidate, to which all hosts connect at once in a survey. Rejecting a busy
/// candidate too early would only move the load to the next candidate.
const HOSTS_PER_SECOND: usize = 8;
const HANDSHAKES_TIME_MAX: Duration = Duration::from_secs(30);

/// The inputs to witness selection.
pub(super) struct Situation<'a> {
    pub(super) state: &'a State,
    pub(super) controllers: &'a [Peer],
    pub(super) second_ips: &'a [ControllerSecondIp],
    pub(super) observed: &'a Observations,
    pub(super) is_responsive: &'a dyn Fn(&str) -> bool,
    pub(super) now: Instant,
}

/// The result of one step.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// Keep the current set. Contains the reason if the cluster has no witnesses.
    Keep(Option<String>),
    Survey(WitnessSurvey),
    Activate(Vec<WitnessRef>),
}

/// Identifies a witness: (is a controller, name).
type Key = (bool, String);

#[derive(Default)]
pub(super) struct Selection {
    /// When each unreachable witness became unreachable.
    outages: BTreeMap<Key, Instant>,
    rejections: BTreeMap<Key, Rejection>,
    /// The id of the survey in progress, and its start.
    survey: Option<(u64, Instant)>,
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
        let earlier = self.survey.take();
        let keep = |why: String| Step::Keep(state.witnesses().is_empty().then_some(why));
        if state.feature_level() < WITNESSES {
            return keep(format!(
                "witnesses need feature level {WITNESSES}; upgrade all controllers"
            ));
        }
        self.time_outages(situation);
        if state.recovery().is_some() || state.shutdown().is_some() || state.grace_period().is_some() {
            return keep(
                "no witnesses are chosen during a restore, a cluster shutdown or a grace period".to_owned(),
            );
        }
        let machines = self.machines(situation);
        let wanted = choose(state.witnesses(), &machines);
        if wanted == state.witnesses() {
            return keep(self.explain(&machines));
        }
        if wanted.is_empty() {
            return Step::Activate(wanted);
        }
        // A failed witness that stays for lack of a spare machine must not block the change.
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
        Step::Activate(wanted)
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

    fn machines<'a>(&mut self, situation: &Situation<'a>) -> Vec<Machine<'a>> {
        let (state, now) = (situation.state, situation.now);
        let mut machines: Vec<Machine<'a>> = state.hosts().filter_map(host_machine).collect();
        machines.extend(controller_machines(situation));
        self.rejections
            .retain(|(_, name), _| machines.iter().any(|machine| machine.witness.name == *name));
        for machine in &mut machines {
            let (witness, key) = (&machine.witness, key(&machine.witness));
            // Judge a current witness by its outage time, because a new leader has not received any heartbeats yet.
            let is_at_hand = match state.witnesses().contains(witness) {
                true => self
                    .outages
                    .get(&key)
                    .is_none_or(|since| now <= *since + OUTAGE_MAX),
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
        let hosts = up_with_keepers(state).count();
        let reports = up_with_keepers(state).filter_map(|(name, _)| observed.report(name));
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
    fn explain(&self, machines: &[Machine<'_>]) -> String {
        let mut why = format!(
            "witnesses need {WITNESSES_MIN} working machines: hosts with keepers, or controllers on machines of their own"
        );
        if are_enough(machines) {
            for rejection in self.rejections.values().take(WITNESSES_MIN) {
                why = format!("{why}; {}", rejection.why);
            }
        }
        why
    }
}

fn key(witness: &WitnessRef) -> Key {
    (witness.is_controller, witness.name.clone())
}

fn survey_of(candidates: Vec<WitnessRef>) -> WitnessSurvey {
    let mut survey = WitnessSurvey { id: 0, candidates };
    let mut hasher = DefaultHasher::new();
    survey.encode_to_vec().hash(&mut hasher);
    survey.id = hasher.finish().max(1);
    survey
}

fn host_machine(host: &Host) -> Option<Machine<'_>> {
    let spec = host.spec.as_ref().filter(|spec| !spec.witness_addrs.is_empty())?;
    let is_drained = matches!(drain_phase(host), DrainPhase::Moving | DrainPhase::Empty);
    let is_in_maintenance = is_drained || host.cordon.is_some() || host.quarantined_ms != 0;
    Some(Machine {
        witness: WitnessRef {
            name: spec.name.clone(),
            is_controller: false,
            addrs: spec.witness_addrs.clone(),
        },
        rank: if is_in_maintenance {
            Rank::HostInMaintenance
        } else {
            Rank::Host
        },
        domains: DOMAIN_KEYS.map(|key| {
            host.labels
                .iter()
                .find_map(|label| label.strip_prefix(key)?.strip_prefix('='))
        }),
        is_usable: host.is_reachable(),
    })
}

/// The witness entry for a controller. Keeps the recorded second address until this leader receives a link report.
fn controller_witness(situation: &Situation<'_>, controller: &Peer) -> WitnessRef {
    let mut witness = WitnessRef {
        name: controller.name.clone(),
        is_controller: true,
        addrs: vec![controller.addr.clone()],
    };
    let Some(told) = situation
        .second_ips
        .iter()
        .find(|told| told.addr == controller.addr)
    else {
        let mut chosen = situation.state.witnesses().iter();
        let same = chosen.find(|chosen| {
            identity(chosen) == identity(&witness) && chosen.addrs.starts_with(&witness.addrs)
        });
        return same.cloned().unwrap_or(witness);
    };
    if let (Ok(ip), Ok(first)) = (told.second_ip.parse::<IpAddr>(), told.addr.parse::<SocketAddr>()) {
        witness.addrs.push(SocketAddr::new(ip, first.port()).to_string());
    }
    witness
}

/// The controllers that share no IP address with a host or with each other. Keepers resolve no host names.
fn controller_machines<'a>(situation: &Situation<'_>) -> Vec<Machine<'a>> {
    let ip = |addr: &String| machine_ip(addr);
    let mut taken = BTreeSet::<IpAddr>::new();
    for spec in situation.state.hosts().filter_map(|host| host.spec.as_ref()) {
        taken.extend(spec.witness_addrs.iter().chain([&spec.agent_addr]).filter_map(ip));
        taken.extend([&spec.migration_ip, &spec.second_ip].into_iter().filter_map(ip));
    }
    let mut machines: Vec<Machine<'a>> = Vec::new();
    for controller in situation.controllers {
        let witness = controller_witness(situation, controller);
        // Skip duplicate names, because a member and its replacement have the same name.
        let is_new = machines
            .iter()
            .all(|machine| machine.witness.name != witness.name);
        if is_new
            && witness
                .addrs
                .iter()
                .all(|addr| ip(addr).is_some_and(|ip| taken.insert(ip)))
        {
            machines.push(Machine {
                witness,
                rank: Rank::Controller,
                domains: [None; 3],
                is_usable: true,
            });
        }
    }
    machines
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::command::Kind;
    use drover_proto::v1::{KeeperReport, SetWitnesses};

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster_with_keepers};

    struct Leader {
        selection: Selection,
        state: State,
        controllers: Vec<Peer>,
        second_ips: Vec<ControllerSecondIp>,
        observed: Observations,
        start: Instant,
    }

    impl Leader {
        fn new(hosts: usize) -> Self {
            Self {
                selection: Selection::default(),
                state: cluster_with_keepers(hosts),
                controllers: Vec::new(),
                second_ips: Vec::new(),
                observed: Observations::default(),
                start: Instant::now(),
            }
        }

        fn step(&mut self, second: u64) -> Step {
            self.selection.step(&Situation {
                state: &self.state,
                controllers: &self.controllers,
                second_ips: &self.second_ips,
                observed: &self.observed,
                is_responsive: &|_| true,
                now: self.start + Duration::from_secs(second),
            })
        }

        /// Answers a survey: the leader reaches all candidates, and the first `hosts` hosts reach all except `unreached`.
        fn survey(&mut self, second: u64, hosts: usize, unreached: &[&str]) {
            let Step::Survey(survey) = self.step(second) else {
                panic!("no survey");
            };
            let report = KeeperReport {
                terms_number: 0,
                survey_id: survey.id,
                unreached_addrs: unreached.iter().map(|addr| (*addr).to_owned()).collect(),
            };
            let reports = (1..=hosts).map(|number| (format!("host{number}"), (report.clone(), self.start)));
            self.observed.reports = reports.collect();
            self.observed.probes = survey
                .candidates
                .into_iter()
                .map(|witness| (witness, Vec::new()))
                .collect();
        }

        fn activate(&mut self, second: u64) -> Vec<String> {
            let Step::Activate(witnesses) = self.step(second) else {
                panic!("no activation");
            };
            apply(&mut self.state, Kind::SetWitnesses(SetWitnesses { witnesses }));
            self.state
                .witnesses()
                .iter()
                .map(|witness| witness.name.clone())
                .collect()
        }
    }

    #[test]
    fn witness_set_is_activated_once_most_hosts_can_reach_it() {
        let mut leader = Leader::new(4);
        leader.survey(0, 2, &[]);
        leader.survey(1, 3, &[]);
        assert_eq!(leader.activate(1), ["host1", "host2", "host3"]);
        assert_eq!(leader.step(2), Step::Keep(None));
    }

    #[test]
    fn unreachable_candidate_is_skipped_and_retried_later() {
        let mut leader = Leader::new(3);
        leader.survey(0, 3, &["10.0.0.2:7102"]);
        leader.step(0);
        let Step::Keep(Some(why)) = leader.step(2) else {
            panic!("no reason");
        };
        assert!(
            why.ends_with("3 of 3 hosts cannot reach host2 at 10.0.0.2:7102"),
            "{why}"
        );
        leader.observed = Observations::default();
        leader.survey(3, 3, &[]);
        assert_eq!(leader.activate(3).len(), 3);
    }

    #[test]
    fn witness_probe_timeout_is_longer_in_a_large_cluster() {
        let hosts = 96;
        for (slow_s, is_chosen) in [(11, true), (12, false)] {
            let mut leader = Leader::new(hosts);
            leader.survey(0, hosts, &["10.0.0.1:7102"]);
            leader.step(slow_s);
            leader.survey(slow_s, hosts, &[]);
            assert_eq!(leader.activate(slow_s).contains(&"host1".to_owned()), is_chosen);
        }
    }

    #[test]
    fn a_witness_is_replaced_after_a_long_outage_only() {
        let mut leader = Leader::new(4);
        leader.survey(0, 4, &[]);
        leader.activate(0);
        let failed = leader.observed.probes.remove(0).0;
        let probe = (failed.clone(), failed.addrs);
        leader.observed.probes.push(probe.clone());
        assert_eq!(
            [leader.step(1), leader.step(16)],
            [Step::Keep(None), Step::Keep(None)]
        );
        leader.survey(17, 4, &[]);
        leader.observed.probes.push(probe);
        assert_eq!(leader.activate(17), ["host2", "host3", "host4"]);
    }

    #[test]
    fn only_a_controller_on_a_separate_machine_can_be_a_witness() {
        let mut leader = Leader::new(2);
        let controller = |id: u64| Peer {
            id,
            name: format!("c{id}"),
            addr: format!("10.0.0.{id}:7001"),
        };
        leader.controllers = vec![controller(1), controller(2)];
        assert!(matches!(leader.step(0), Step::Keep(Some(_))));
        leader.controllers.push(controller(3));
        leader.survey(0, 2, &[]);
        assert_eq!(leader.activate(0), ["host1", "host2", "c3"]);
    }

    /// Two hosts, and a controller with this second address.
    fn with_second_ip(second_ip: &str) -> Leader {
        let (mut leader, addr) = (Leader::new(2), "10.0.0.3:7001".to_owned());
        leader.second_ips = vec![ControllerSecondIp {
            addr: addr.clone(),
            second_ip: second_ip.to_owned(),
        }];
        let name = "c3".to_owned();
        leader.controllers = vec![Peer { id: 3, name, addr }];
        leader
    }

    #[test]
    fn controller_sharing_its_second_address_with_a_host_is_not_a_witness() {
        assert!(matches!(with_second_ip("10.0.0.1").step(0), Step::Keep(Some(_))));
    }

    #[test]
    fn witness_keeps_both_addresses_after_leader_change_or_link_loss() {
        let mut leader = with_second_ip("10.1.0.3");
        leader.survey(0, 2, &[]);
        leader.activate(0);
        let addrs = ["10.0.0.3:7001", "10.1.0.3:7001"];
        assert_eq!(leader.state.witnesses()[2].addrs, addrs);

        leader.second_ips.clear();
        for (lost, second) in addrs.into_iter().zip([1, 100]) {
            leader.observed.probes[2].1 = vec![lost.to_owned()];
            for (report, _) in leader.observed.reports.values_mut() {
                report.unreached_addrs = vec![lost.to_owned()];
            }
            assert_eq!(leader.step(second), Step::Keep(None));
            assert_eq!(leader.step(second + 60), Step::Keep(None));
        }

        leader.second_ips = with_second_ip("").second_ips;
        leader.survey(200, 2, &[]);
        leader.activate(200);
        assert_eq!(leader.state.witnesses()[2].addrs, ["10.0.0.3:7001"]);
    }
}
