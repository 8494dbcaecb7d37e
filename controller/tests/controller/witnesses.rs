//! Tests the leader with real witnesses: their activation, and the handling of a silent host.

use std::sync::Arc;
use std::time::Duration;

use drover_pki::{IdentityKind, Incoming, Room};
use drover_proto::Code;
use drover_proto::v1::fleet_client::FleetClient;
use drover_proto::v1::{self, KeeperReport, WitnessRef};
use drover_state::State;
use drover_state::levels::WITNESS_CHOICE;
use drover_witness::{WitnessLinks, WitnessService};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Server};

use crate::support::callers::{
    agent, beat, create, credentials, desired, granted, host_spec, register, report, user,
};
use crate::support::{Cluster, PATIENCE, PATIENT_MS, name, patient, soon, until, usual};

const ROUND: Duration = Duration::from_millis(50);

/// A scripted agent and keeper, with a real witness.
struct Host {
    name: String,
    fleet: FleetClient<Channel>,
    links: WitnessLinks,
    terms: v1::KeeperTerms,
    report: KeeperReport,
    sends_heartbeats: bool,
    calls_witnesses: bool,
    /// The witness server. Dropping it closes the port.
    server: JoinSet<Result<(), tonic::transport::Error>>,
}

impl Host {
    async fn join(cluster: &Cluster, name: &str) -> Self {
        let own = Arc::new(credentials(cluster, IdentityKind::Host, name));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let spec = v1::HostSpec {
            witness_addrs: vec![listener.local_addr().unwrap().to_string()],
            ..host_spec(name, "127.0.0.1:1")
        };
        let room = Room {
            all: 64,
            neighbours: 64,
        };
        let router = Server::builder().add_service(WitnessService::server(own.clone()));
        let mut server = JoinSet::new();
        server.spawn(router.serve_with_incoming(Incoming::new(listener, room).secured(own.clone())));
        let mut fleet = agent(cluster, 0, name);
        let request = v1::RegisterHostRequest {
            spec: Some(spec),
            ..Default::default()
        };
        fleet.register_host(request).await.unwrap();
        Self {
            name: name.to_owned(),
            fleet,
            links: WitnessLinks::new(own),
            terms: v1::KeeperTerms::default(),
            report: KeeperReport::default(),
            sends_heartbeats: true,
            calls_witnesses: false,
            server,
        }
    }

    async fn work(&mut self) {
        if self.calls_witnesses {
            for witness in &self.terms.witnesses {
                self.links.hear(witness, PATIENCE).await.unwrap();
            }
        }
        if !self.sends_heartbeats {
            return;
        }
        let request = v1::HeartbeatRequest {
            host: self.name.clone(),
            boot_id: "boot-1".into(),
            keeper: Some(self.report.clone()),
            ..Default::default()
        };
        let Ok(answer) = self.fleet.heartbeat(request).await else {
            return;
        };
        let answer = answer.into_inner();
        // A keeper never accepts terms with a lower number.
        if let Some(terms) = answer.terms.filter(|terms| terms.number > self.terms.number) {
            self.terms = terms;
        }
        let survey = answer.survey.unwrap_or_default();
        let mut unreached_addrs = Vec::new();
        for candidate in &survey.candidates {
            unreached_addrs.extend(self.links.unreached_addrs(candidate, PATIENCE).await);
        }
        self.report = KeeperReport {
            terms_number: self.terms.number,
            survey_id: survey.id,
            unreached_addrs,
        };
    }
}

async fn work_until(
    cluster: &Cluster,
    hosts: &mut [Host],
    what: &str,
    holds: impl Fn(&State, &[Host]) -> bool,
) {
    soon(what, async {
        while !cluster.node(0).read(|state| holds(state, &*hosts)) {
            for host in &mut *hosts {
                host.work().await;
            }
            tokio::time::sleep(ROUND).await;
        }
    })
    .await;
}

async fn choose_hosts(cluster: &Cluster) {
    until("the feature level is raised", || {
        (cluster.node(0).read(State::feature_level) >= WITNESS_CHOICE).then_some(())
    })
    .await;
    let witnesses = Some(v1::WitnessChoice {
        mode: v1::WitnessMode::Hosts.into(),
        hosts: Vec::new(),
    });
    let request = v1::UpdateSettingsRequest {
        witnesses,
        ..Default::default()
    };
    user(cluster, 0).update_settings(request).await.unwrap();
}

/// One controller, and three hosts whose keepers have terms.
async fn with_witnesses(timing: &serde_json::Value) -> (Cluster, Vec<Host>) {
    let cluster = Cluster::start(1, timing).await;
    choose_hosts(&cluster).await;
    let mut hosts = Vec::new();
    for name in ["host1", "host2", "host3"] {
        hosts.push(Host::join(&cluster, name).await);
    }
    work_until(&cluster, &mut hosts, "all keepers have terms", |_, hosts| {
        hosts.iter().all(|host| host.terms.witnesses.len() == 3)
    })
    .await;
    (cluster, hosts)
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_are_not_asked_to_probe_a_candidate_that_the_leader_cannot_reach() {
    let cluster = Cluster::start(1, &usual()).await;
    choose_hosts(&cluster).await;
    let mut hosts = Vec::new();
    for name in ["host1", "host2", "host3", "host4"] {
        let mut host = Host::join(&cluster, name).await;
        if name == "host1" {
            host.server.shutdown().await;
        }
        hosts.push(host);
    }
    work_until(&cluster, &mut hosts, "witnesses are chosen", |state, hosts| {
        assert!(hosts.iter().all(|host| host.report.unreached_addrs.is_empty()));
        !state.witnesses().is_empty()
    })
    .await;
}

fn unreachable_code(state: &State) -> Option<Code> {
    Code::parse(&state.host("host1")?.unreachable.as_ref()?.code)
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_host_stays_up_while_it_reaches_witnesses() {
    let (cluster, mut hosts) = with_witnesses(&usual()).await;
    (hosts[0].sends_heartbeats, hosts[0].calls_witnesses) = (false, true);
    work_until(&cluster, &mut hosts, "host1 is unreachable", |state, _| {
        assert!(state.host_is_up("host1"));
        unreachable_code(state) == Some(Code::HeardByWitnesses)
    })
    .await;
    hosts.remove(0);
    work_until(&cluster, &mut hosts, "host1 is down", |state, _| {
        !state.host_is_up("host1")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_shows_the_witnesses_and_warns_of_a_single_controller() {
    let (cluster, mut hosts) = with_witnesses(&patient()).await;
    let mut admin = user(&cluster, 0);
    let found = soon("all witnesses answer, and protect all hosts", async {
        loop {
            for host in &mut hosts {
                host.work().await;
            }
            let status = admin.get_cluster(v1::GetClusterRequest::default()).await.unwrap();
            let found = status.into_inner().availability.unwrap();
            let answering = found
                .witnesses
                .iter()
                .filter(|witness| witness.answers == Some(true));
            if answering.count() == 3 && found.hosts_with_witnesses == 3 {
                return found;
            }
            tokio::time::sleep(ROUND).await;
        }
    })
    .await;
    let warning = &found.warnings[0];
    assert_eq!(warning.code, "failover_at_risk");
    assert!(
        warning.message.ends_with(&format!("machines: {}", name(0))),
        "{warning:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn keeper_with_lost_or_unknown_terms_gets_the_latest_terms() {
    let (cluster, mut hosts) = with_witnesses(&patient()).await;
    for number in [0, 1 << 40] {
        hosts[0].terms = v1::KeeperTerms {
            number,
            ..Default::default()
        };
        hosts[0].report.terms_number = number;
        work_until(
            &cluster,
            &mut hosts,
            "the keeper has terms again",
            |state, hosts| {
                let own = &hosts[0].terms;
                own.number > number && state.host("host1").unwrap().terms.last() == Some(own)
            },
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heartbeat_with_unknown_keeper_terms_gets_no_lease() {
    let cluster = Cluster::start(1, &patient()).await;
    cluster.leader().await;
    let mut host1 = agent(&cluster, 0, "host1");
    register(&mut host1, "host1", "127.0.0.1:1").await;
    user(&cluster, 0).create_vm(create("vm1")).await.unwrap();
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    assert_eq!(granted(&beat(&mut host1, "host1").await), [("vm1", 1)]);
    let request = v1::HeartbeatRequest {
        host: "host1".into(),
        boot_id: "boot-1".into(),
        keeper: Some(KeeperReport {
            terms_number: 7,
            ..Default::default()
        }),
        ..Default::default()
    };
    let answer = host1.heartbeat(request).await.unwrap().into_inner();
    assert!(answer.grants.is_empty(), "{:?}", answer.grants);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hand_over_grants_no_lease_to_a_keeper_with_unknown_terms() {
    let cluster = Cluster::start(1, &patient()).await;
    cluster.leader().await;
    let mut admin = user(&cluster, 0);
    let (mut host1, mut host2) = (agent(&cluster, 0, "host1"), agent(&cluster, 0, "host2"));
    register(&mut host1, "host1", "127.0.0.1:1").await;
    admin.create_vm(create("vm1")).await.unwrap();
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    assert!(report(&mut host1, "host1", "vm1", 1, v1::VmState::Running).await);
    register(&mut host2, "host2", "127.0.0.1:1").await;
    let migrate = v1::MigrateVmRequest {
        vm: "vm1".into(),
        to: "host2".into(),
        ..Default::default()
    };
    let migration = admin.migrate_vm(migrate).await.unwrap().into_inner().id;
    desired(&mut host2, "host2", |desired| !desired.vms.is_empty()).await;
    let listening = v1::ReportMigrationRequest {
        host: "host2".into(),
        migration: migration.clone(),
        target_addr: "127.0.0.1:9".into(),
        ..Default::default()
    };
    host2.report_migration(listening).await.unwrap();
    let commit = v1::CommitHandoverRequest {
        host: "host2".into(),
        migration,
        vm: "vm1".into(),
        epoch: 2,
        ..Default::default()
    };
    for (terms_number, lease_ms) in [(7, 0), (0, PATIENT_MS)] {
        let request = v1::HeartbeatRequest {
            host: "host2".into(),
            boot_id: "boot-1".into(),
            keeper: Some(KeeperReport {
                terms_number,
                ..Default::default()
            }),
            ..Default::default()
        };
        host2.heartbeat(request).await.unwrap();
        let outcome = host2.commit_handover(commit.clone()).await.unwrap().into_inner();
        assert_eq!((outcome.committed, outcome.lease_ms), (true, lease_ms));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_host_cannot_register_with_known_boot_id_set() {
    let cluster = Cluster::start(1, &patient()).await;
    cluster.leader().await;
    let mut host1 = agent(&cluster, 0, "host1");
    let spec = host_spec("host1", "127.0.0.1:1");
    let request = v1::RegisterHostRequest {
        known_boot_id: Some(spec.boot_id.clone()),
        spec: Some(spec),
        ..Default::default()
    };
    let refusal = host1.register_host(request.clone()).await.unwrap_err();
    let fault = drover_proto::ApiError::from(&refusal);
    assert_eq!(fault.code, Code::HostNotFound);
    assert_eq!(fault.field, "known_boot_id");
    register(&mut host1, "host1", "127.0.0.1:1").await;
    let answer = host1.register_host(request).await.unwrap().into_inner();
    assert!(answer.settings.is_some(), "{answer:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_without_a_quorum_serves_as_witness_only_to_hosts() {
    let mut cluster = Cluster::start(3, &patient()).await;
    cluster.leader().await;
    cluster.stop(1).await;
    cluster.stop(2).await;
    let witness = WitnessRef {
        name: name(0),
        is_controller: true,
        addrs: vec![cluster.files.addrs[0].to_string()],
    };
    let links =
        |kind: IdentityKind, name: &str| WitnessLinks::new(Arc::new(credentials(&cluster, kind, name)));
    let (host, user) = (
        links(IdentityKind::Host, "host1"),
        links(IdentityKind::User, "admin"),
    );
    host.hear(&witness, PATIENCE).await.unwrap();
    assert_eq!(
        user.hear(&witness, PATIENCE).await.unwrap_err().code,
        Code::Denied
    );
    let query = v1::QuerySilenceRequest {
        hosts: vec!["host1".into(), "host2".into()],
        ..Default::default()
    };
    let controller = links(IdentityKind::Controller, "c2");
    let answer = controller.query(&witness, &query, PATIENCE).await.unwrap();
    assert!(answer.hosts[0] < answer.running);
    assert_eq!(answer.hosts[1], answer.running);
}
