//! A witness and its callers, over TLS on loopback.

use std::sync::Arc;
use std::time::Duration;

use drover_pki::{ClusterCa, Credentials, IdentityKind, Incoming, Room};
use drover_proto::Code;
use drover_proto::v1::{KeeperRuns, QuerySilenceRequest, Revocation, Revocations, RunId, WitnessRef};
use drover_witness::{WitnessLinks, WitnessService};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tonic::transport::Server;

const PATIENCE: Duration = Duration::from_secs(30);

struct Cluster {
    ca: ClusterCa,
    folder: TempDir,
}

impl Cluster {
    fn new() -> Self {
        drover_pki::install_provider();
        Self {
            ca: ClusterCa::create("test").expect("a CA"),
            folder: TempDir::new().expect("a folder"),
        }
    }

    fn credentials(&self, kind: IdentityKind, name: &str) -> Arc<Credentials> {
        let files = self.ca.issue_to(self.folder.path(), kind, name);
        Arc::new(Credentials::load(&files.expect("a certificate"), "test").expect("credentials"))
    }

    fn links(&self, kind: IdentityKind, name: &str) -> WitnessLinks {
        WitnessLinks::new(self.credentials(kind, name))
    }

    async fn witness(&self, name: &str) -> (WitnessRef, Arc<Credentials>) {
        self.witness_on(IdentityKind::Host, name).await
    }

    async fn witness_on(&self, kind: IdentityKind, name: &str) -> (WitnessRef, Arc<Credentials>) {
        let credentials = self.credentials(kind, name);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let witness = WitnessRef {
            name: name.to_owned(),
            is_controller: matches!(kind, IdentityKind::Controller),
            addrs: vec![listener.local_addr().expect("an address").to_string()],
        };
        let room = Room {
            all: 64,
            neighbours: 64,
        };
        let incoming = Incoming::new(listener, room).secured(credentials.clone());
        let server = Server::builder().add_service(WitnessService::server(credentials.clone()));
        tokio::spawn(server.serve_with_incoming(incoming));
        (witness, credentials)
    }
}

fn query(hosts: &[&str], fenced: &[&str]) -> QuerySilenceRequest {
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    QuerySilenceRequest {
        hosts: names(hosts),
        fenced: names(fenced),
        fence_ms: 120_000,
        ..QuerySilenceRequest::default()
    }
}

#[tokio::test]
async fn a_call_is_recorded_for_its_certificate_and_a_probe_is_not() {
    let cluster = Cluster::new();
    let (witness, _) = cluster.witness("witness").await;
    let prober = cluster.links(IdentityKind::Host, "host2");
    assert!(prober.unreached_addrs(&witness, PATIENCE).await.is_empty());
    let host = cluster.links(IdentityKind::Host, "host1");
    let leader = cluster.links(IdentityKind::Controller, "c1");
    let both = query(&["host1", "host2"], &[]);
    // Silences are whole milliseconds.
    while leader.query(&witness, &both, PATIENCE).await.unwrap().running < Duration::from_millis(2) {}
    host.hear(&witness, PATIENCE).await.unwrap();
    let answer = leader.query(&witness, &both, PATIENCE).await.unwrap();
    assert!(answer.hosts[0] < answer.running, "{answer:?}");
    assert_eq!(answer.hosts[1], answer.running);
}

#[tokio::test]
async fn only_unrevoked_controllers_fence_and_only_hosts_are_heard() {
    let cluster = Cluster::new();
    let (witness, credentials) = cluster.witness("witness").await;
    let host = cluster.links(IdentityKind::Host, "host1");
    let user = cluster.links(IdentityKind::User, "ada");
    let revoked = cluster.links(IdentityKind::Controller, "c2");
    revoked.query(&witness, &query(&[], &[]), PATIENCE).await.unwrap();
    credentials.set_revocations(Revocations {
        entries: vec![Revocation {
            subject: "controller/c2".to_owned(),
            issued_until_s: u64::MAX,
            ..Revocation::default()
        }],
        ..Revocations::default()
    });
    let fence = query(&[], &["host1"]);
    for caller in [&host, &user, &revoked] {
        let refusal = caller.query(&witness, &fence, PATIENCE).await.unwrap_err();
        assert_eq!(refusal.code, Code::Denied);
    }
    assert_eq!(
        user.hear(&witness, PATIENCE).await.unwrap_err().code,
        Code::Denied
    );
    host.hear(&witness, PATIENCE).await.unwrap();

    let leader = cluster.links(IdentityKind::Controller, "c1");
    leader.query(&witness, &fence, PATIENCE).await.unwrap();
    let refusal = host.hear(&witness, PATIENCE).await.unwrap_err();
    assert_eq!(refusal.message, "host1 is being fenced");
}

#[tokio::test]
async fn one_link_is_enough_and_another_host_cannot_answer_for_a_witness() {
    let cluster = Cluster::new();
    let (mut witness, _) = cluster.witness("witness").await;
    let (other, _) = cluster.witness("other").await;
    let host = cluster.links(IdentityKind::Host, "host1");
    witness.addrs.insert(0, other.addrs[0].clone());
    host.hear(&witness, PATIENCE).await.unwrap();
    assert_eq!(host.unreached_addrs(&witness, PATIENCE).await, other.addrs);
    witness.addrs.truncate(1);
    assert!(host.hear(&witness, PATIENCE).await.is_err());
}

#[tokio::test]
async fn another_controller_cannot_answer_for_a_witness() {
    let cluster = Cluster::new();
    let (mut witness, _) = cluster.witness_on(IdentityKind::Controller, "c1").await;
    let host = cluster.links(IdentityKind::Host, "host1");
    host.hear(&witness, PATIENCE).await.unwrap();
    witness.name = "c2".to_owned();
    assert!(host.hear(&witness, PATIENCE).await.is_err());
}

#[tokio::test]
async fn a_relayed_query_is_answered_by_the_named_witness() {
    let cluster = Cluster::new();
    let (witness, _) = cluster.witness("witness").await;
    let (relay, _) = cluster.witness_on(IdentityKind::Controller, "c2").await;
    let runs = KeeperRuns {
        extended: vec![RunId {
            vm: "vm1".to_owned(),
            epoch: 7,
        }],
        exited: Vec::new(),
    };
    let host = cluster.links(IdentityKind::Host, "host1");
    host.hear_runs(&witness, &runs, PATIENCE).await.unwrap();
    let mut request = QuerySilenceRequest {
        runs_of: "host1".to_owned(),
        relay_to: Some(witness),
        ..QuerySilenceRequest::default()
    };
    let leader = cluster.links(IdentityKind::Controller, "c1");
    let answer = leader.ask(&relay, &request, PATIENCE).await.unwrap();
    assert_eq!(answer.runs.unwrap().latest, Some(runs));
    assert_eq!(
        host.ask(&relay, &request, PATIENCE).await.unwrap_err().code,
        Code::Denied
    );

    request.relay_to.as_mut().unwrap().name = "another".to_owned();
    assert!(
        leader.ask(&relay, &request, PATIENCE).await.is_err(),
        "the certificate has another name"
    );
}
