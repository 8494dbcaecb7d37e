//! Tests consensus among controllers: elections, restarts, snapshots, and the loss of a majority.

use crate::support::{Cluster, Files, name, no_leader, patient, register, small_log, until};
use drover_controller::server::Controller;
use drover_pki::{ClusterCa, Credentials, IdentityKind, controller_dns};
use drover_proto::v1::raft_client::RaftClient;
use drover_proto::{ApiError, Code, v1};
use tonic::transport::Endpoint;

#[tokio::test(flavor = "multi_thread")]
async fn three_controllers_elect_a_leader_and_replicate() {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let answer = cluster.propose(register("host1")).await;
    assert_eq!(answer.host.unwrap().spec.unwrap().name, "host1");
    for at in 0..3 {
        cluster.knows(at, "host1").await;
        let (id, lease_ms) = cluster
            .node(at)
            .read(|state| (state.cluster_id().to_owned(), state.settings().lease_ms));
        assert_eq!(
            (id.as_str(), lease_ms),
            (crate::support::CLUSTER, crate::support::PATIENT_MS),
            "formed as configured"
        );
    }
    let status = cluster.node(leader).status();
    assert_eq!(status.leader, Some(cluster.node(leader).me().clone()));
    assert_eq!(status.members.len(), 3);
    assert!(
        status.members.iter().all(|member| member.role != "unreachable"),
        "{status:?}"
    );
    until("replicas hold the same bytes", || {
        let state = |at| cluster.node(at).read(drover_state::State::encode);
        (state(0) == state(1) && state(1) == state(2)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_rejects_writes_and_reads_with_the_leaders_address() {
    let cluster = Cluster::start(3, &patient()).await;
    cluster.propose(register("host1")).await;
    let leader = cluster.leader().await;
    cluster.node(leader).linearize().await.unwrap();
    let follower = (leader + 1) % 3;
    cluster.knows(follower, "host1").await;
    let named = format!("{} at {}", name(leader), cluster.files.addrs[leader]);
    assert!(no_leader(cluster.node(follower).propose(register("host2")).await).contains(&named));
    assert!(no_leader(cluster.node(follower).linearize().await).contains(&named));
    assert_eq!(
        cluster.node(follower).leader(),
        Some(cluster.node(leader).me().clone())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_error_is_returned_with_code_and_field() {
    let cluster = Cluster::start(1, &patient()).await;
    let leader = cluster.leader().await;
    let nobody = v1::Command {
        kind: Some(v1::command::Kind::StartVm(v1::StartVm {
            name: "vm9".to_owned(),
        })),
        ..Default::default()
    };
    let fault = cluster.node(leader).propose(nobody).await.unwrap_err();
    assert_eq!((fault.code, fault.field.as_str()), (Code::VmNotFound, "name"));
    let mut large = register("host1");
    large.caller = "x".repeat(2 << 20);
    assert_eq!(
        cluster.node(leader).propose(large).await.unwrap_err().code,
        Code::InvalidArgument
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_survives_leader_loss_and_the_old_leader_rejoins() {
    let mut cluster = Cluster::start(3, &patient()).await;
    cluster.propose(register("host1")).await;
    let first = cluster.leader().await;
    cluster.stop(first).await;
    let second = cluster.leader().await;
    assert_ne!(first, second);
    assert!(
        cluster.node(second).read(|state| state.host("host1").is_some()),
        "a leader knows all that was committed"
    );
    cluster.propose(register("host2")).await;
    cluster.start_again(first).await;
    cluster.knows(first, "host2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_survives_a_restart_of_all_controllers() {
    let mut cluster = Cluster::start(3, &patient()).await;
    for number in 0..10 {
        cluster.propose(register(&format!("host{number}"))).await;
    }
    let before = cluster
        .node(cluster.leader().await)
        .read(drover_state::State::encode);
    cluster.stop_all().await;
    for at in 0..3 {
        cluster.start_again(at).await;
    }
    let leader = cluster.leader().await;
    assert_eq!(cluster.node(leader).read(drover_state::State::encode), before);
    // A retry of an applied request returns the original response.
    let again = cluster.propose(register("host3")).await;
    assert_eq!(again.host.unwrap().spec.unwrap().name, "host3");
    assert_eq!(cluster.node(leader).read(drover_state::State::encode), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_missed_more_than_the_log_holds_catches_up_by_snapshot() {
    let mut cluster = Cluster::start(3, &small_log()).await;
    cluster.propose(register("early")).await;
    let late = (cluster.leader().await + 1) % 3;
    cluster.knows(late, "early").await;
    cluster.stop(late).await;
    let missed_from = cluster.node(cluster.leader().await).status().applied;
    for number in 0..100 {
        cluster.propose(register(&format!("host{number}"))).await;
    }
    let leader = cluster.leader().await;
    until("the leader drops what its snapshot holds", || {
        (cluster.node(leader).status().purged > missed_from).then_some(())
    })
    .await;
    cluster.start_again(late).await;
    cluster.knows(late, "host99").await;
    assert!(cluster.node(late).read(|state| state.host("host7").is_some()));

    // The received snapshot is durable: the member still has it after restarting alone.
    let state = cluster.node(late).read(drover_state::State::encode);
    cluster.stop_all().await;
    cluster.start_again(late).await;
    cluster.knows(late, "host7").await;
    let known = cluster.node(late).read(|state| state.hosts().count());
    assert!(known >= 20, "{known} hosts from the snapshot");
    for at in (0..3).filter(|&at| at != late) {
        cluster.start_again(at).await;
    }
    cluster.knows(late, "host99").await;
    assert_eq!(cluster.node(late).read(drover_state::State::encode), state);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_minority_neither_commits_nor_confirms_reads() {
    let mut cluster = Cluster::start(3, &patient()).await;
    cluster.propose(register("host1")).await;
    let leader = cluster.leader().await;
    for at in (0..3).filter(|&at| at != leader) {
        cluster.stop(at).await;
    }
    let alone = cluster.node(leader);
    let (written, confirmed) = tokio::join!(alone.propose(register("host2")), alone.linearize());
    no_leader(written);
    no_leader(confirmed);
    assert!(alone.read(|state| state.host("host2").is_none()));
    let unreachable = || {
        alone
            .status()
            .members
            .iter()
            .filter(|member| member.role == "unreachable")
            .count()
    };
    until("both others are seen to be gone", || {
        (unreachable() == 2 || !alone.is_leader()).then_some(())
    })
    .await;

    cluster.start_again((leader + 1) % 3).await;
    cluster.propose(register("host3")).await;
    assert!(
        cluster
            .node(cluster.leader().await)
            .read(|state| state.host("host1").is_some())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_leader_applies_its_log_before_leading() {
    let mut timing = patient();
    // Raise the election timeout, so that the leader does not resign before it has logged the entry.
    timing["raft"]["election_max_ms"] = 15_000.into();
    let mut cluster = Cluster::start(3, &timing).await;
    cluster.propose(register("host1")).await;
    let leader = cluster.leader().await;
    for at in (0..3).filter(|&at| at != leader) {
        cluster.stop(at).await;
    }
    no_leader(cluster.node(leader).propose(register("host2")).await);
    cluster.stop(leader).await;
    cluster.start_again(leader).await;
    assert!(cluster.node(leader).read(|state| state.host("host2").is_none()));
    cluster.start_again((leader + 1) % 3).await;
    assert_eq!(cluster.leader().await, leader, "it has the longer log");
    assert!(cluster.node(leader).read(|state| state.host("host2").is_some()));
}

#[tokio::test(flavor = "multi_thread")]
async fn five_controllers_tolerate_two_failures() {
    let mut cluster = Cluster::start(5, &patient()).await;
    cluster.propose(register("host1")).await;
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    cluster.stop((leader + 1) % 5).await;
    cluster.propose(register("host2")).await;
    for at in cluster.running().collect::<Vec<_>>() {
        cluster.knows(at, "host2").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_a_foreign_certificate_receives_no_entries() {
    let mut cluster = Cluster::start(3, &patient()).await;
    let outside = (cluster.leader().await + 1) % 3;
    cluster.stop(outside).await;
    // Same cluster ID and names, but another CA: only the certificate chain differs.
    let foreign = ClusterCa::create(crate::support::CLUSTER).unwrap();
    let name = crate::support::name(outside);
    foreign
        .issue_to(&cluster.files.home(outside), IdentityKind::Controller, &name)
        .unwrap();
    cluster.start_again(outside).await;
    cluster.propose(register("host1")).await;
    let leader = cluster.leader().await;
    until("the others miss it", || {
        let members = cluster.node(leader).status().members;
        members
            .iter()
            .any(|member| member.name == name && member.role == "unreachable")
            .then_some(())
    })
    .await;
    let reached = cluster.node(outside).read(|state| state.host("host1").is_some());
    assert!(!reached, "an entry reached it");
}

async fn ask_for_a_vote(
    addr: std::net::SocketAddr,
    credentials: &Credentials,
) -> Result<v1::VoteResponse, ApiError> {
    let endpoint = Endpoint::from_shared(format!("https://{addr}")).unwrap();
    let endpoint = endpoint
        .tls_config(credentials.tonic_client(&controller_dns(Some("c1"))))
        .unwrap();
    let vote = v1::RaftVote {
        term: 1_000,
        node: 1,
        ..v1::RaftVote::default()
    };
    let request = v1::VoteRequest {
        vote: Some(vote),
        last: None,
    };
    let answer = RaftClient::new(endpoint.connect_lazy()).vote(request).await;
    answer
        .map(tonic::Response::into_inner)
        .map_err(|status| drover_pki::tls_fault(&status).unwrap_or_else(|| ApiError::from(&status)))
}

#[tokio::test(flavor = "multi_thread")]
async fn only_members_may_call_the_raft_service() {
    let cluster = Cluster::start(1, &patient()).await;
    cluster.leader().await;
    let term = cluster.node(0).status().term;
    let folder = tempfile::tempdir().unwrap();
    let foreign = ClusterCa::create(crate::support::CLUSTER).unwrap();
    for (ca, role, name) in [
        (&cluster.files.ca, IdentityKind::Host, "host1"),
        (&cluster.files.ca, IdentityKind::User, "admin"),
        (&cluster.files.ca, IdentityKind::Controller, "c9"),
    ] {
        let files = ca.issue_to(&folder.path().join(name), role, name).unwrap();
        let credentials = Credentials::load(&files, crate::support::CLUSTER).unwrap();
        let refused = ask_for_a_vote(cluster.files.addrs[0], &credentials)
            .await
            .unwrap_err();
        assert_eq!(refused.code, Code::Denied, "{role} {name}: {refused}");
    }
    let files = foreign
        .issue_to(&folder.path().join("foreign"), IdentityKind::Controller, "c1")
        .unwrap();
    let credentials = Credentials::load(&files, crate::support::CLUSTER).unwrap();
    let refused = ask_for_a_vote(cluster.files.addrs[0], &credentials)
        .await
        .unwrap_err();
    assert_eq!(refused.code, Code::Denied, "{refused}");
    assert_eq!(cluster.node(0).status().term, term, "none of them moved the term");
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_does_not_start_with_a_foreign_certificate_or_data_dir() {
    let (files, listeners) = Files::new(3, &patient()).await;
    drop(listeners);
    let refusal = async |config: &drover_controller::config::Config| {
        format!(
            "{:#}",
            Controller::start(config, Vec::new())
                .await
                .err()
                .expect("it must not start")
        )
    };
    // Startup must reject another controller's certificate.
    let mut config = files.config(0);
    config.tls = files.config(1).tls;
    let refused = refusal(&config).await;
    assert!(
        refused.contains("/controller/c2, expected a certificate of controller c1"),
        "{refused}"
    );
    // Startup must reject another cluster's certificate.
    let other = ClusterCa::create("other").unwrap();
    config.tls = other
        .issue_to(&files.home(0).join("other"), IdentityKind::Controller, "c1")
        .unwrap();
    let refused = refusal(&config).await;
    assert!(refused.contains("other") && refused.contains("test"), "{refused}");
    // Startup must reject another member's data folder.
    let started = Controller::start(&files.config(1), Vec::new()).await.unwrap();
    started.stop().await;
    let mut config = files.config(0);
    config.data_dir = files.config(1).data_dir;
    let refused = refusal(&config).await;
    assert!(refused.contains("belongs to controller 2"), "{refused}");
    // Startup must reject a data folder that is already in use.
    let started = Controller::start(&files.config(2), Vec::new()).await.unwrap();
    let mut config = files.config(2);
    config.listen.set_port(0);
    let refused = refusal(&config).await;
    assert!(refused.contains("in use by another process"), "{refused}");
    started.stop().await;
}
