//! Tests the availability warnings and host checks that are derived from the state and the leader's memory.

use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CheckResult, CreateVm, FenceHostRequest, HostDown, HostSpec, KeeperReport, KeeperTerms, LostLink,
    NoteControllerLink, NoteHostLink, NoteUnreachable, PlaceVm, RaiseFeatureLevel, RemoveHostRequest,
    SetHostLabelsRequest, SetWitnesses, UpdateSettingsRequest, WitnessChoice, WitnessMode, WitnessRef,
};
use drover_proto::{ApiError, Code};
use drover_state::levels::WITNESS_CHOICE;
use drover_state::terms::latest_number;

use super::gaps::{KEEPER_REMEDY, witness_remedy};
use super::links::LINK_REMEDY;
use super::*;
use crate::reconcile::tests_support::{
    apply, cluster, cluster_with_keepers, cluster_with_witnesses, vm_spec,
};

/// A leader, with controllers on the machines of host1 to host3.
struct Leader {
    state: State,
    members: Vec<Member>,
    memory: LeaderMemory,
}

impl Leader {
    fn of(state: State) -> Self {
        let member = |number: u8| Member {
            name: format!("c{number}"),
            addr: format!("10.0.0.{number}:7001"),
            role: if number == 1 { "leader" } else { "follower" }.to_owned(),
            ..Member::default()
        };
        Self {
            state,
            members: (1..=3).map(member).collect(),
            memory: LeaderMemory::default(),
        }
    }

    /// Six hosts, and the witness processes of the controllers as witnesses.
    fn with_default_witnesses() -> Self {
        let mut leader = Self::of(cluster_with_keepers(6));
        leader.raise_level();
        leader.set_witnesses(&[(1, 7103), (2, 7103), (3, 7103)]);
        leader
    }

    fn raise_level(&mut self) {
        let level = WITNESS_CHOICE;
        apply(
            &mut self.state,
            Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }),
        );
    }

    /// Sets the witnesses by machine number and port. Those on port 7102 are hosts.
    fn set_witnesses(&mut self, witnesses: &[(u8, u16)]) {
        let witness = |&(number, port): &(u8, u16)| WitnessRef {
            name: format!("{}{number}", if port == 7102 { "host" } else { "c" }),
            is_controller: port != 7102,
            addrs: vec![format!("10.0.0.{number}:{port}")],
        };
        let witnesses = witnesses.iter().map(witness).collect();
        apply(
            &mut self.state,
            Kind::SetWitnesses(SetWitnesses {
                witnesses,
                is_default: false,
            }),
        );
    }

    fn choose(&mut self, mode: WitnessMode, hosts: &[&str]) {
        let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
        let update = UpdateSettingsRequest {
            witnesses: Some(WitnessChoice {
                mode: mode.into(),
                hosts,
            }),
            ..UpdateSettingsRequest::default()
        };
        apply(&mut self.state, Kind::UpdateSettings(update));
    }

    fn label(&mut self, label: &str, hosts: &[u8]) {
        for number in hosts {
            let request = SetHostLabelsRequest {
                name: format!("host{number}"),
                set: vec![label.to_owned()],
                ..SetHostLabelsRequest::default()
            };
            apply(&mut self.state, Kind::SetHostLabels(request));
        }
    }

    /// Records failed probes of all witnesses from the index `first` on.
    fn fail_probes(&self, first: usize) {
        for witness in &self.state.witnesses()[first..] {
            self.memory
                .witnesses
                .note_probe(witness.clone(), witness.addrs.clone());
        }
    }

    /// Records a heartbeat of host1, whose keeper cannot reach the numbered witnesses. `None` omits the keeper report.
    fn hear(&self, unreached: Option<&[u8]>) {
        let report = unreached.map(|numbers| KeeperReport {
            terms_number: latest_number(self.state.host("host1").unwrap()),
            unreached_addrs: numbers
                .iter()
                .map(|number| format!("10.0.0.{number}:7102"))
                .collect(),
            ..KeeperReport::default()
        });
        let for_long = Instant::now() + Duration::from_secs(3_600);
        self.memory.leases.note(1, "host1", for_long);
        self.memory.witnesses.note_report("host1", report, for_long);
    }

    fn shorten_lease(&mut self) {
        let update = UpdateSettingsRequest {
            lease_ms: Some(2_000),
            ..UpdateSettingsRequest::default()
        };
        apply(&mut self.state, Kind::UpdateSettings(update));
    }

    fn lose_host(&mut self, host: &str, code: Code) {
        let (host, reason) = (host.to_owned(), Some(ApiError::new(code, "silent").to_reason()));
        apply(
            &mut self.state,
            Kind::NoteUnreachable(NoteUnreachable { host, reason }),
        );
    }

    fn availability(&self) -> Availability {
        availability(&self.state, &self.members, Some(&self.memory))
    }

    fn lose_link(&mut self) {
        let (host, lost) = ("host1".to_owned(), LostLink::Second.into());
        apply(&mut self.state, Kind::NoteHostLink(NoteHostLink { host, lost }));
    }

    /// Each warning's code, with the text after the last colon of its message.
    fn warnings(&self) -> Vec<String> {
        let found = availability(&self.state, &self.members, Some(&self.memory));
        let brief = |found: &AvailabilityWarning| {
            format!("{}: {}", found.code, found.message.rsplit(": ").next().unwrap())
        };
        found.warnings.iter().map(brief).collect()
    }

    /// The checks of host1 with this name.
    fn checks(&self, name: &str) -> Vec<HostCheck> {
        let host = self.state.host("host1").unwrap();
        let mut found = checks(&self.state, &self.members, &self.memory, host);
        found.retain(|found| found.check == name);
        found
    }
}

#[test]
fn no_witnesses_warning_needs_a_known_cause_and_three_machines() {
    let leader = Leader::of(cluster_with_keepers(3));
    assert!(leader.warnings().is_empty());
    leader
        .memory
        .witnesses
        .publish(None, Some("a closed port".into()));
    assert_eq!(leader.warnings(), ["no_witnesses: a closed port"]);
    assert_eq!(
        leader.checks("witnesses"),
        [HostCheck::ok("witnesses", "none: a closed port")]
    );

    let mut leader = Leader::of(cluster_with_keepers(2));
    leader.members.truncate(2);
    leader.memory.witnesses.publish(None, Some("two machines".into()));
    assert_eq!(leader.warnings(), ["failover_at_risk: host1, host2"]);
}

#[test]
fn a_single_host_has_no_warning_about_failover() {
    let mut leader = Leader::of(cluster_with_keepers(1));
    leader.members.truncate(1);
    assert!(leader.warnings().is_empty());
}

#[test]
fn missing_keeper_causes_a_warning_if_witnesses_are_supported() {
    let leader = Leader::of(cluster_with_witnesses());
    leader.hear(None);
    assert_eq!(leader.warnings(), ["keeper_missing: host1"]);
    let check = HostCheck::warning("witnesses", "it has no working keeper", KEEPER_REMEDY);
    assert_eq!(leader.checks("witnesses"), [check]);

    let older = Leader::of(cluster());
    assert!(older.warnings().is_empty());
    assert_eq!(older.checks("witnesses")[0].result(), CheckResult::Ok);
}

#[test]
fn new_leader_misses_no_keeper_before_the_hosts_report() {
    let leader = Leader::of(cluster_with_witnesses());
    leader.hear(Some(&[]));
    leader.memory.witnesses.clear();
    assert!(leader.warnings().is_empty());
    leader.hear(None);
    assert_eq!(leader.warnings(), ["keeper_missing: host1"]);
}

#[test]
fn keeper_that_cannot_reach_most_witnesses_causes_a_warning() {
    let leader = Leader::of(cluster_with_witnesses());
    leader.hear(Some(&[2]));
    assert!(leader.warnings().is_empty());
    let check = HostCheck::ok("witnesses", "its guests keep running without the controllers");
    assert_eq!(leader.checks("witnesses"), [check]);

    leader.hear(Some(&[2, 3]));
    assert_eq!(leader.warnings(), ["witnesses_unreached: host1"]);
    let check = HostCheck::warning(
        "witnesses",
        Gap::Unreached.message(),
        witness_remedy(&leader.state, &[]),
    );
    assert_eq!(leader.checks("witnesses"), [check]);
    let found = availability(&leader.state, &leader.members, Some(&leader.memory));
    assert_eq!((found.hosts_up, found.hosts_with_witnesses), (3, 2));
}

#[test]
fn short_lease_causes_a_warning_if_a_host_lacks_witnesses() {
    let mut leader = Leader::of(cluster_with_witnesses());
    leader.shorten_lease();
    assert!(leader.warnings().is_empty());
    leader.hear(None);
    assert_eq!(
        leader.warnings(),
        ["keeper_missing: host1", "lease_too_short: host1"]
    );
    let checks = leader.checks("failover");
    assert_eq!(checks.len(), 1);
    assert_eq!(checks[0].remedy, "ctl cluster set --lease 5s");
}

#[test]
fn lost_host_and_controller_links_are_merged_into_one_warning() {
    let mut leader = Leader::of(cluster_with_witnesses());
    leader.lose_link();
    let (name, lost) = ("c2".to_owned(), LostLink::First.into());
    apply(
        &mut leader.state,
        Kind::NoteControllerLink(NoteControllerLink { name, lost }),
    );
    assert_eq!(leader.warnings(), ["link_lost: c2, host1"]);
    assert!(leader.checks("failover").is_empty());
}

#[test]
fn links_check_appears_only_for_hosts_with_two_links() {
    let mut leader = Leader::of(cluster_with_witnesses());
    assert!(leader.checks("links").is_empty());
    let mut spec = leader.state.host("host1").unwrap().spec.clone().unwrap();
    spec.second_ip = "127.0.0.2".into();
    apply(&mut leader.state, Kind::RegisterHost(spec));
    assert_eq!(
        leader.checks("links"),
        [HostCheck::ok("links", "it has two links")]
    );
    leader.lose_link();
    let check = HostCheck::warning("links", "it has lost its second link", LINK_REMEDY);
    assert_eq!(leader.checks("links"), [check]);
}

#[test]
fn failover_check_warns_when_controllers_are_unreachable() {
    let mut leader = Leader::of(cluster_with_witnesses());
    assert!(leader.checks("failover").is_empty());
    for (lost, beginning) in [(2, "one more failure"), (1, "no VM can fail over")] {
        leader.members[lost].role = "unreachable".into();
        let checks = leader.checks("failover");
        assert_eq!(checks.len(), 1);
        assert_eq!(checks[0].result(), CheckResult::Warning);
        assert!(checks[0].message.starts_with(beginning), "{checks:?}");
    }
}

#[test]
fn hosts_with_witnesses_counts_an_unreachable_host_until_fenced() {
    let mut leader = Leader::of(cluster_with_witnesses());
    let check = |leader: &Leader| crate::host_facts::check_unreachable(leader.state.host("host1").unwrap());
    assert_eq!(check(&leader), None);
    leader.lose_host("host1", Code::HeardByWitnesses);
    assert_eq!(leader.warnings(), ["host_unreachable: host1"]);
    let (found, failed) = (leader.availability(), check(&leader).unwrap());
    assert_eq!(found.hosts_with_witnesses, 3);
    assert_eq!(failed.result(), CheckResult::Failed);
    assert!(failed.remedy.ends_with("`ctl host fence host1`"), "{failed:?}");
    assert_eq!(found.warnings[0].remedy, failed.remedy);

    let fence = FenceHostRequest {
        name: "host1".into(),
        ..FenceHostRequest::default()
    };
    apply(&mut leader.state, Kind::FenceHost(fence));
    let found = leader.availability();
    assert_eq!(found.hosts_with_witnesses, 2);
    assert_eq!(found.warnings[0].remedy, "wait until the host is down");
}

#[test]
fn witness_check_names_the_unreachable_witnesses() {
    let mut leader = Leader::of(cluster_with_witnesses());
    leader.hear(Some(&[2, 3]));
    let dead = leader.state.witnesses()[1..].to_vec();
    for witness in dead {
        leader.lose_host(&witness.name, Code::WitnessesMissing);
        leader.memory.witnesses.note_probe(witness.clone(), witness.addrs);
    }
    let found = leader.availability();
    assert_eq!((found.hosts_up, found.hosts_with_witnesses), (3, 0));
    assert_eq!(leader.warnings()[1], "host_unreachable: host2, host3");
    assert!(found.warnings[1].remedy.contains("ctl host confirm-off HOST"));
    let checks = leader.checks("witnesses");
    assert!(
        checks[0].remedy.starts_with("bring back host2, host3;"),
        "{checks:?}"
    );
}

#[test]
fn a_host_is_protected_while_its_keeper_reaches_most_witnesses() {
    let witness = |addr: &str| WitnessRef {
        addrs: vec![addr.to_owned()],
        ..WitnessRef::default()
    };
    let host = Host {
        spec: Some(HostSpec {
            name: "host1".into(),
            witness_addrs: vec!["a".into()],
            ..HostSpec::default()
        }),
        terms: vec![KeeperTerms {
            number: 7,
            witnesses: ["a", "b", "c"].map(witness).to_vec(),
            ..KeeperTerms::default()
        }],
        ..Host::default()
    };
    let memory = LeaderMemory::default();
    let gap = |report: Option<(u64, &str)>| {
        let report = report.map(|(terms_number, unreached)| KeeperReport {
            terms_number,
            unreached_addrs: unreached.chars().map(String::from).collect(),
            ..KeeperReport::default()
        });
        memory.leases.note(1, "host1", Instant::now());
        memory.witnesses.note_report("host1", report, Instant::now());
        Gap::of(&host, &memory)
    };
    assert_eq!(gap(Some((7, "b"))), None);
    assert_eq!(gap(Some((7, "bc"))), Some(Gap::Unreached));
    assert_eq!(gap(Some((0, ""))), Some(Gap::NoTerms));
    assert_eq!(gap(None), Some(Gap::NoKeeper));
}

#[test]
fn default_witnesses_on_three_machines_tolerate_any_single_loss() {
    let found = Leader::with_default_witnesses().availability();
    assert!(
        found.warnings.is_empty() && found.blocks_failover.is_empty() && found.pauses_guests.is_empty(),
        "{found:?}"
    );
    assert_eq!(found.witness_choice.unwrap().mode(), WitnessMode::Controllers);
}

#[test]
fn failover_warning_lists_each_machine_once() {
    let mut leader = Leader::with_default_witnesses();
    leader.members[2].role = "unreachable".into();
    assert!(
        leader.availability().pauses_guests.is_empty(),
        "the witness outlives its controller"
    );
    leader.fail_probes(2);
    assert_eq!(leader.warnings(), ["failover_at_risk: host1, host2"]);
    let found = leader.availability();
    assert_eq!(found.warnings[0].remedy, "bring back or replace c3");
    assert_eq!(found.pauses_guests, ["host1", "host2"]);
}

#[test]
fn two_of_three_controllers_on_one_machine_cause_a_warning() {
    let mut leader = Leader::of(cluster_with_witnesses());
    leader.members[1].addr = "10.0.0.1:7002".into();
    assert_eq!(leader.warnings(), ["failover_at_risk: host1"]);
    assert!(leader.availability().pauses_guests.is_empty());
}

#[test]
fn rack_with_most_controllers_blocks_failover_and_pauses_guests() {
    let mut leader = Leader::with_default_witnesses();
    leader.label("rack=a", &[1, 2]);
    leader.label("rack=b", &[3, 4, 5, 6]);
    // Neither another label nor a domain with all hosts is listed.
    leader.label("gpu=yes", &[1, 2]);
    leader.label("zone=eu", &[1, 2, 3, 4, 5, 6]);
    let found = leader.availability();
    assert_eq!(found.blocks_failover, ["rack=a"]);
    assert_eq!(found.pauses_guests, ["rack=a"]);
    assert_eq!(leader.warnings(), ["failover_at_risk: rack=a"]);
    assert!(found.warnings[0].remedy.starts_with("move controllers"));
}

#[test]
fn room_with_most_witnesses_only_blocks_failover() {
    let mut leader = Leader::with_default_witnesses();
    leader.choose(WitnessMode::Hosts, &[]);
    leader.set_witnesses(&[(4, 7102), (5, 7102), (6, 7102)]);
    leader.label("room=b", &[3, 4, 5]);
    let found = leader.availability();
    assert_eq!(found.blocks_failover, ["room=b"]);
    assert!(found.pauses_guests.is_empty());
    assert!(found.warnings[0].remedy.contains("--witnesses controllers"));
}

#[test]
fn closed_witness_ports_prevent_failover_only_without_a_relay() {
    let mut leader = Leader::with_default_witnesses();
    leader.fail_probes(0);
    assert!(leader.warnings().is_empty());
    assert!(witness_remedy(&leader.state, &[]).contains("TCP 7103"));

    leader.choose(WitnessMode::Hosts, &[]);
    leader.set_witnesses(&[(4, 7102), (5, 7102), (6, 7102)]);
    leader.fail_probes(1);
    assert_eq!(
        leader.warnings(),
        ["failover_impossible: no VM can fail over, because too few witnesses answer"]
    );
    assert!(witness_remedy(&leader.state, &[]).contains("TCP 7102"));
}

#[test]
fn lack_of_witnesses_causes_no_warning_if_they_are_switched_off() {
    let mut leader = Leader::with_default_witnesses();
    leader.set_witnesses(&[]);
    leader.memory.witnesses.publish(None, Some("a reason".into()));
    assert_eq!(leader.warnings(), ["no_witnesses: a reason"]);
    assert!(leader.availability().warnings[0].remedy.contains("TCP 7103"));
    leader.choose(WitnessMode::None, &[]);
    assert!(leader.warnings().is_empty());
    assert_eq!(leader.checks("witnesses")[0].result(), CheckResult::Ok);
    leader.members.truncate(1);
    assert_eq!(leader.availability().pauses_guests, ["host1"]);
}

#[test]
fn inherited_witnesses_cause_a_warning_until_they_are_chosen() {
    let mut leader = Leader::of(cluster_with_witnesses());
    leader.raise_level();
    let found = leader.availability().warnings.remove(0);
    assert_eq!(found.code, "witnesses_inherited");
    assert!(found.remedy.contains("TCP 7103") && found.remedy.contains("--witnesses hosts"));
    leader.choose(WitnessMode::Hosts, &[]);
    assert!(leader.warnings().is_empty());
}

#[test]
fn controller_without_a_witness_process_causes_a_warning() {
    let mut leader = Leader::with_default_witnesses();
    leader.set_witnesses(&[(1, 7103), (2, 7001), (3, 7103)]);
    assert_eq!(leader.warnings(), ["witness_process_missing: c2"]);
}

#[test]
fn removed_host_that_is_named_as_a_witness_causes_a_warning() {
    let mut leader = Leader::with_default_witnesses();
    leader.choose(WitnessMode::Named, &["host4", "host5", "host6"]);
    assert!(leader.warnings().is_empty());
    apply(
        &mut leader.state,
        Kind::HostDown(HostDown { host: "host6".into() }),
    );
    let removal = RemoveHostRequest {
        name: "host6".into(),
        ..RemoveHostRequest::default()
    };
    apply(&mut leader.state, Kind::RemoveHost(removal));
    assert_eq!(leader.warnings(), ["witness_removed: host6"]);
}

#[test]
fn undecided_hosts_are_those_that_wait_for_a_confirmation() {
    let mut leader = Leader::of(cluster_with_witnesses());
    let create = CreateVm {
        spec: Some(vm_spec("db", 64)),
        start: true,
    };
    apply(&mut leader.state, Kind::CreateVm(create));
    let place = PlaceVm {
        vm: "db".into(),
        host: "host1".into(),
        ..PlaceVm::default()
    };
    apply(&mut leader.state, Kind::PlaceVm(place));
    let undecided = |leader: &Leader| -> Vec<(String, u32, bool)> {
        let hosts = leader.availability().undecided_hosts.into_iter();
        hosts.map(|host| (host.name, host.vms, host.rebooted)).collect()
    };
    leader.lose_host("host1", Code::WitnessesMissing);
    leader.lose_host("host2", Code::HeardByWitnesses);
    assert_eq!(undecided(&leader), [("host1".to_owned(), 1, false)]);

    leader.memory.witnesses.note_reboot("host1", Instant::now());
    assert_eq!(undecided(&leader), [("host1".to_owned(), 1, true)]);
    assert!(leader.warnings().contains(&"host_rebooted: host1".to_owned()));

    for host in ["host1", "host2"] {
        apply(&mut leader.state, Kind::HostDown(HostDown { host: host.into() }));
    }
    assert_eq!(undecided(&leader), [("host1".to_owned(), 1, false)]);
}
