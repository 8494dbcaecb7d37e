//! Tests that revoked certificates are rejected even on open connections, and that certificates in use cannot be revoked.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use drover_pki::{ClusterCa, Credentials, IdentityKind, SigningRequest, controller_dns, dial, tls_fault};
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::v1::fleet_client::FleetClient;
use drover_proto::v1::raft_client::RaftClient;
use drover_proto::{Code, v1};
use drover_state::State;
use drover_state::levels::{ISSUE_FLOOR, REVOCATIONS};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::certificates::{entrusted, own};
use crate::exchange::{let_in, settled};
use crate::observe::scrape;
use crate::support::callers::{agent, channel, credentials, fault, host_spec, register, user};
use crate::support::{self, CLUSTER, Cluster, name, patient, soon, until};

type Client = ControllerClient<Channel>;

/// Starts `count` controllers. Also returns the leader's index.
async fn start(count: usize) -> (Cluster, usize) {
    let cluster = Cluster::start(count, &patient()).await;
    let leader = ready(&cluster).await;
    (cluster, leader)
}

async fn ready(cluster: &Cluster) -> usize {
    let leader = cluster.leader().await;
    until("the feature level is raised", || {
        (cluster.node(leader).read(State::feature_level) >= REVOCATIONS).then_some(())
    })
    .await;
    leader
}

fn client(cluster: &Cluster, at: usize, credentials: &Credentials) -> Client {
    Client::new(channel(cluster, at, credentials))
}

fn issued_by(ca: &ClusterCa, kind: IdentityKind, name: &str) -> Credentials {
    let folder = tempfile::tempdir().unwrap();
    Credentials::load(&ca.issue_to(folder.path(), kind, name).unwrap(), CLUSTER).unwrap()
}

async fn revoke(client: &mut Client, subject: &str) -> Result<(), Status> {
    let request = v1::RevokeCertificatesRequest {
        subject: subject.to_owned(),
        ..Default::default()
    };
    client.revoke_certificates(request).await.map(drop)
}

async fn read(client: &mut Client) -> Result<(), Status> {
    client.list_vms(v1::ListVmsRequest::default()).await.map(drop)
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, words: &str) {
    let refused = fault(result);
    assert!(refused.message.contains(words), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_an_identity_rejects_only_its_existing_certificates() {
    let (cluster, leader) = start(3).await;
    let (mut admin, ada) = (
        user(&cluster, (leader + 1) % 3),
        credentials(&cluster, IdentityKind::User, "ada"),
    );
    let mut connections = [0, 1, 2].map(|at| client(&cluster, at, &ada));
    let monitor = channel(
        &cluster,
        leader,
        &credentials(&cluster, IdentityKind::Monitor, "ada"),
    );
    for ada in &mut connections {
        read(ada).await.unwrap();
    }
    revoke(&mut admin, "user/ada").await.unwrap();
    let next = credentials(&cluster, IdentityKind::User, "ada");
    for ada in &mut connections {
        assert_refused(read(ada).await, "user/ada was revoked");
    }
    read(&mut client(&cluster, leader, &next)).await.unwrap();

    assert_eq!(scrape(monitor.clone()).await.unwrap().0, StatusCode::OK);
    revoke(&mut admin, "monitor/ada").await.unwrap();
    assert_eq!(scrape(monitor).await.unwrap().0, StatusCode::FORBIDDEN);
    assert_refused(revoke(&mut admin, "user/admin").await, "user/admin is using");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_revoked_certificate_stays_refused_after_a_restore() {
    let (mut cluster, _) = start(1).await;
    let lost = credentials(&cluster, IdentityKind::User, "admin");
    let request = |of: &Credentials| v1::RevokeCertificatesRequest {
        certificate: std::fs::read_to_string(of.files().cert).unwrap(),
        ..Default::default()
    };
    let (of_lost, mut admin) = (request(&lost), user(&cluster, 0));
    admin.revoke_certificates(of_lost).await.unwrap();
    assert_refused(read(&mut client(&cluster, 0, &lost)).await, "was revoked");
    assert_refused(
        admin.revoke_certificates(request(&own(&cluster, 0))).await,
        "expected a user or monitor",
    );

    let data = admin
        .get_backup(v1::GetBackupRequest::default())
        .await
        .unwrap()
        .into_inner()
        .state;
    cluster.stop(0).await;
    std::fs::remove_dir_all(cluster.files.home(0).join("data")).unwrap();
    cluster.start_again(0).await;
    ready(&cluster).await;
    let mut lost = client(&cluster, 0, &lost);
    read(&mut lost).await.unwrap();
    let backup = v1::RestoreClusterRequest {
        total: data.len() as u64,
        data,
        ..Default::default()
    };
    user(&cluster, 0).restore_cluster(backup).await.unwrap();
    assert_refused(read(&mut lost).await, "was revoked");
}

/// The certificate that root gets on the machine of the controller `at`.
async fn root_on(cluster: &Cluster, at: usize) -> Credentials {
    let (key, folder) = (SigningRequest::new().unwrap(), tempfile::tempdir().unwrap());
    let request = v1::IssueAdminCertificateRequest {
        signing_request: key.der().to_vec(),
    };
    let issued = client(cluster, at, &own(cluster, at))
        .issue_admin_certificate(request)
        .await;
    let files = cluster
        .files
        .ca
        .issue_to(folder.path(), IdentityKind::User, "admin")
        .unwrap();
    std::fs::write(&files.cert, issued.unwrap().into_inner().certificate).unwrap();
    std::fs::write(&files.key, key.key_pem()).unwrap();
    Credentials::load(&files, CLUSTER).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_signed_after_a_revocation_works_while_the_clock_is_behind() {
    let (cluster, _) = start(1).await;
    let mut ada = client(&cluster, 0, &credentials(&cluster, IdentityKind::User, "ada"));
    ada.set_authority(entrusted(&cluster.files.ca)).await.unwrap();
    until("the feature level is raised", || {
        (cluster.node(0).read(State::feature_level) >= ISSUE_FLOOR).then_some(())
    })
    .await;
    let day_ahead = v1::SetClock {
        offset_ms: 86_400_000,
        skews: Vec::new(),
    };
    let command = v1::Command {
        kind: Some(v1::command::Kind::SetClock(day_ahead)),
        ..Default::default()
    };
    cluster.propose(command).await;
    until("the leader sets the time back", || {
        (cluster.node(0).read(State::issue_floor_s) > 0).then_some(())
    })
    .await;

    let mut earlier = client(&cluster, 0, &root_on(&cluster, 0).await);
    read(&mut earlier).await.unwrap();
    revoke(&mut ada, "user/admin").await.unwrap();
    assert_refused(read(&mut earlier).await, "was revoked");
    let mut later = client(&cluster, 0, &root_on(&cluster, 0).await);
    read(&mut later).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_renewal_of_roots_certificate_is_audited() {
    let (cluster, _) = start(1).await;
    let mut admin = user(&cluster, 0);
    admin.set_authority(entrusted(&cluster.files.ca)).await.unwrap();
    root_on(&cluster, 0).await;
    let filter = v1::ListAuditRequest {
        caller: "controller/c1".into(),
        ..Default::default()
    };
    let records = admin.list_audit(filter).await.unwrap().into_inner().records;
    let found: Vec<_> = records
        .iter()
        .map(|record| [&record.action, &record.subject, &record.from])
        .collect();
    assert_eq!(found, [["IssueAdminCertificate", "user/admin", "127.0.0.1"]]);
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_controllers_certificates_stay_revoked_after_name_reuse() {
    let (mut cluster, leader) = start(3).await;
    let gone = (leader + 1) % 3;
    user(&cluster, leader)
        .set_authority(entrusted(&cluster.files.ca))
        .await
        .unwrap();
    let mut admin = client(&cluster, leader, &root_on(&cluster, leader).await);
    let mut root = client(&cluster, leader, &root_on(&cluster, gone).await);
    let key = channel(&cluster, leader, &own(&cluster, gone));
    read(&mut Client::new(key.clone())).await.unwrap();
    let removal = v1::RemoveControllerRequest {
        name: name(gone),
        ..Default::default()
    };
    root.remove_controller(removal).await.unwrap();
    let mut assert_all_refused = async || {
        assert_refused(read(&mut root).await, "revoked with its machine's controller");
        assert_refused(read(&mut Client::new(key.clone())).await, "was revoked");
        assert_refused(
            RaftClient::new(key.clone())
                .recall(v1::RecallRequest::default())
                .await,
            "was revoked",
        );
        assert_refused(
            FleetClient::new(key.clone())
                .heartbeat(v1::HeartbeatRequest::default())
                .await,
            "was revoked",
        );
    };
    assert_all_refused().await;
    let end = soon("it ends", cluster.node(gone).failed()).await;
    assert!(end.message.contains("was removed from the cluster"), "{end}");

    cluster.stop(gone).await;
    let home = cluster.files.home(gone);
    std::fs::remove_dir_all(home.join("data")).unwrap();
    cluster
        .files
        .ca
        .issue_to(&home, IdentityKind::Controller, &name(gone))
        .unwrap();
    let_in(&cluster, gone, &name(gone), "").await;
    assert_refused(
        revoke(&mut admin, &format!("controller/{}", name(gone))).await,
        "is joining",
    );
    cluster.start_again(gone).await;
    cluster.join(gone).await;
    settled(
        &cluster,
        &(1..=4).filter(|id| *id != gone as u64 + 1).collect::<Vec<_>>(),
    )
    .await;
    read(&mut user(&cluster, gone)).await.unwrap();
    assert_all_refused().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heartbeat_delivers_revocations_once_and_revoked_servers_are_rejected() {
    let (cluster, _) = start(1).await;
    let mut admin = user(&cluster, 0);
    register(&mut agent(&cluster, 0, "host1"), "host1", "127.0.0.1:1").await;
    let (host, addr) = (
        Arc::new(credentials(&cluster, IdentityKind::Host, "host1")),
        cluster.files.addrs[0],
    );
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
    let mut fleet = FleetClient::new(
        host.link(&endpoint, &controller_dns(None), move || dial(addr.to_string()))
            .unwrap(),
    );
    let mut beat = async |known| {
        let request = v1::HeartbeatRequest {
            host: "host1".into(),
            known_revocations: Some(known),
            ..Default::default()
        };
        fleet
            .heartbeat(request)
            .await
            .map(|answer| answer.into_inner().revocations)
    };
    revoke(&mut admin, "user/ada").await.unwrap();
    assert_eq!(beat(0).await.unwrap(), None);
    revoke(&mut admin, "controller/c1").await.unwrap();
    let mut list = beat(0).await.unwrap().unwrap();
    host.set_revocations(list.clone());
    assert_eq!(
        beat(list.daemon_revision).await.unwrap(),
        None,
        "a member keeps its certificate"
    );

    list.entries[0].issued_until_s += 60;
    host.set_revocations(list);
    let refused = tls_fault(&beat(0).await.unwrap_err()).unwrap();
    assert!(
        refused.code == Code::Denied && refused.message.contains("controller/c1 was revoked"),
        "{refused}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_ca_can_be_revoked_once_it_is_unused() {
    let (cluster, leader) = start(3).await;
    let (first, next) = (&cluster.files.ca, cluster.files.ca.successor().unwrap());
    let mut old = user(&cluster, leader);
    let mut admin = client(
        &cluster,
        (leader + 1) % 3,
        &issued_by(&next, IdentityKind::User, "admin"),
    );
    assert_refused(revoke(&mut admin, "ca").await, "no new CA");
    register(&mut agent(&cluster, leader, "host1"), "host1", "127.0.0.1:1").await;
    admin.set_authority(entrusted(&next)).await.unwrap();
    let mut await_refusal = async |words| {
        while !fault(revoke(&mut old, "ca").await).message.contains(words) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    soon("the leader has renewed", await_refusal("host1")).await;
    let spec = Some(v1::HostSpec {
        certificate_authority: next.key_id().unwrap(),
        ..host_spec("host1", "127.0.0.1:1")
    });
    let mut host = FleetClient::new(channel(
        &cluster,
        leader,
        &issued_by(&next, IdentityKind::Host, "host1"),
    ));
    host.register_host(v1::RegisterHostRequest {
        spec,
        ..Default::default()
    })
    .await
    .unwrap();
    soon("all have renewed", await_refusal("user/admin is using")).await;

    // A certificate of the old CA, in a file whose chain also names the new one.
    let files = credentials(&cluster, IdentityKind::User, "mixed").files();
    let chain = std::fs::read_to_string(&files.cert).unwrap() + next.successor().unwrap().chain_pem();
    std::fs::write(&files.cert, chain).unwrap();
    let mut mixed = client(&cluster, leader, &Credentials::load(&files, CLUSTER).unwrap());
    read(&mut mixed).await.unwrap();

    revoke(&mut admin, "ca").await.unwrap();
    // Replication must continue, although the controllers connected with certificates of the revoked CA.
    cluster.propose(support::register("host2")).await;
    for at in 0..3 {
        cluster.knows(at, "host2").await;
    }
    assert_refused(read(&mut old).await, "revoked with its CA");
    assert_refused(read(&mut mixed).await, "earlier CAs were revoked");
    for ca in [first, &first.successor().unwrap()] {
        assert_refused(admin.set_authority(entrusted(ca)).await, "was revoked");
    }
    admin
        .set_authority(entrusted(&next.successor().unwrap()))
        .await
        .unwrap();
}
