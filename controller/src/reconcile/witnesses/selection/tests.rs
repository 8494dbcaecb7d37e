//! Tests the choice, survey and replacement of witnesses in each mode.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    ControllerSecondIp, KeeperReport, RaiseFeatureLevel, ShutdownClusterRequest, UpdateSettingsRequest,
    WitnessChoice,
};
use drover_state::State;
use drover_state::levels::WITNESS_CHOICE;

use super::*;
use crate::consensus::Peer;
use crate::leader::witnesses::Observations;
use crate::reconcile::tests_support::{apply, cluster_with_keepers};

struct Leader {
    selection: Selection,
    state: State,
    controllers: Vec<Peer>,
    voters: Vec<(Peer, Option<Vec<String>>)>,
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
            voters: Vec::new(),
            second_ips: Vec::new(),
            observed: Observations::default(),
            start: Instant::now(),
        }
    }

    fn step(&mut self, second: u64) -> Step {
        self.selection.step(&Situation {
            state: &self.state,
            controllers: &self.controllers,
            voters: &self.voters,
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
        let Step::Activate(set) = self.step(second) else {
            panic!("no activation");
        };
        apply(&mut self.state, Kind::SetWitnesses(set));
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

impl Leader {
    /// Upgrades the cluster, whose controllers then have witness processes.
    fn upgraded(mut self, controllers: u64) -> Self {
        apply(
            &mut self.state,
            Kind::RaiseFeatureLevel(RaiseFeatureLevel {
                level: WITNESS_CHOICE,
            }),
        );
        let voter = |id| {
            let peer = Peer {
                id,
                name: format!("c{id}"),
                addr: format!("10.0.1.{id}:7001"),
            };
            (peer, Some(vec![format!("10.0.1.{id}:7103")]))
        };
        self.voters = (1..=controllers).map(voter).collect();
        self
    }

    fn settle(&mut self, second: u64) -> Vec<String> {
        self.observed = Observations::default();
        self.survey(second, self.state.host_count(), &[]);
        self.activate(second)
    }

    fn lose_witnesses(&mut self, count: usize) {
        for (witness, unreached) in &mut self.observed.probes[..count] {
            unreached.clone_from(&witness.addrs);
        }
    }

    fn choose(&mut self, mode: WitnessMode, hosts: &[&str]) {
        let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
        let witnesses = Some(WitnessChoice {
            mode: mode.into(),
            hosts,
        });
        apply(
            &mut self.state,
            Kind::UpdateSettings(UpdateSettingsRequest {
                witnesses,
                ..Default::default()
            }),
        );
    }
}

#[test]
fn every_majority_of_controllers_has_a_majority_of_the_default_witnesses() {
    for controllers in 1..=16 {
        let names = Leader::new(7).upgraded(controllers).settle(0);
        for alive in (0..1_u32 << controllers).filter(|alive| u64::from(alive.count_ones()) * 2 > controllers)
        {
            let testifies = |id: &u64| alive & (1 << (id - 1)) != 0 && names.contains(&format!("c{id}"));
            assert!(
                (1..=controllers).filter(testifies).count() >= majority(names.len()),
                "{alive:b}: {names:?}"
            );
        }
    }
}

#[test]
fn the_witness_of_a_dead_controller_stays_in_the_set() {
    let mut leader = Leader::new(7).upgraded(3);
    leader.settle(0);
    leader.lose_witnesses(1);
    leader.voters[0].1 = None;
    assert_eq!(
        [leader.step(1), leader.step(1_000)],
        [Step::Keep(None), Step::Keep(None)]
    );
}

#[test]
fn a_controller_without_a_witness_process_testifies_itself() {
    let mut leader = Leader::new(3).upgraded(3);
    leader.voters[2].1 = Some(Vec::new());
    leader.settle(0);
    assert_eq!(leader.state.witnesses()[2].addrs, ["10.0.1.3:7001"]);
}

#[test]
fn witnesses_without_a_reachable_majority_are_dropped_after_a_minute_and_return() {
    for mut leader in [Leader::new(3), Leader::new(3).upgraded(3)] {
        let before = leader.settle(0);
        leader.lose_witnesses(2);
        assert_eq!(
            [leader.step(1), leader.step(60)],
            [Step::Keep(None), Step::Keep(None)]
        );
        assert!(leader.activate(61).is_empty());
        assert_eq!(leader.settle(62), before);
    }
}

#[test]
fn an_upgraded_cluster_keeps_its_witnesses_until_three_default_ones_are_reachable() {
    let mut leader = Leader::new(3);
    leader.settle(0);
    let mut leader = leader.upgraded(1);
    assert_eq!(
        [leader.step(1), leader.step(100)],
        [Step::Keep(None), Step::Keep(None)]
    );

    let mut leader = leader.upgraded(3);
    leader.survey(101, 3, &["10.0.1.2:7103"]);
    for second in 101..300 {
        assert!(!matches!(leader.step(second), Step::Activate(_)));
    }
    assert_eq!(leader.state.witness_mode(), WitnessMode::Inherited);
    assert_eq!(leader.settle(400), ["c1", "c2", "c3"]);
    assert_eq!(leader.state.witness_mode(), WitnessMode::Controllers);
}

#[test]
fn the_witnesses_follow_the_administrators_choice() {
    let mut leader = Leader::new(4).upgraded(3);
    leader.choose(WitnessMode::Hosts, &[]);
    assert_eq!(leader.settle(0), ["host1", "host2", "host3"]);
    leader.choose(WitnessMode::Named, &["host4"]);
    assert_eq!(leader.settle(1), ["host4"]);
    leader.choose(WitnessMode::None, &[]);
    assert!(leader.activate(2).is_empty());
    assert_eq!(
        leader.step(3),
        Step::Keep(Some("witnesses are switched off".to_owned()))
    );
}

#[test]
fn working_witnesses_stay_while_the_chosen_ones_are_unreachable() {
    let mut leader = Leader::new(3);
    leader.settle(0);
    let mut leader = leader.upgraded(1);
    leader.choose(WitnessMode::Controllers, &[]);
    leader.survey(1, 3, &["10.0.1.1:7103"]);
    assert!((1..300).all(|second| !matches!(leader.step(second), Step::Activate(_))));
}

#[test]
fn a_mode_that_is_set_during_a_cluster_shutdown_waits_with_a_reason() {
    let mut leader = Leader::new(3).upgraded(3);
    leader.settle(0);
    apply(
        &mut leader.state,
        Kind::ShutdownCluster(ShutdownClusterRequest::default()),
    );
    assert_eq!(leader.step(1), Step::Keep(None));
    for mode in [WitnessMode::Hosts, WitnessMode::None] {
        leader.choose(mode, &[]);
        let step = leader.step(2);
        assert!(
            matches!(&step, Step::Keep(Some(why)) if why.contains("cluster shutdown")),
            "{step:?}"
        );
    }
}
