//! Tests the availability warnings and host checks that are derived from the state and the leader's memory.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CheckResult, FenceHostRequest, KeeperReport, NoteControllerLink, NoteHostLink, NoteUnreachable,
    UpdateSettingsRequest,
};
use drover_proto::{ApiError, Code};
use drover_state::terms::latest_number;

use super::*;
use crate::reconcile::tests_support::{apply, cluster, cluster_with_keepers, cluster_with_witnesses};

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
fn keeper_that_cannot_reach_most_witnesses_causes_a_warning() {
    let leader = Leader::of(cluster_with_witnesses());
    leader.hear(Some(&[2]));
    assert!(leader.warnings().is_empty());
    let check = HostCheck::ok("witnesses", "its guests keep running without the controllers");
    assert_eq!(leader.checks("witnesses"), [check]);

    leader.hear(Some(&[2, 3]));
    assert_eq!(leader.warnings(), ["witnesses_unreached: host1"]);
    let check = HostCheck::warning("witnesses", Gap::Unreached.message(), witness_remedy(&[]));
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
    let check = |leader: &Leader| unreachable::check(leader.state.host("host1").unwrap());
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
