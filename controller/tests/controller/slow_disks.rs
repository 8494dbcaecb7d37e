//! Tests controllers whose disks are slow or hang, with the default timing of Raft.

use std::time::Duration;

use axum::http::Method;
use drover_pki::IdentityKind;
use drover_proto::lineage::FORMATION_KEY;
use drover_proto::v1::raft_client::RaftClient;
use drover_proto::v1::{self, Role};
use drover_state::State;
use drover_state::levels::FEATURE_LEVEL;
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::sleep;

use crate::support::callers::{agent, beat, channel, credentials, user};
use crate::support::http::{Http, token_of};
use crate::support::{Cluster, PATIENCE, name, patient, register, soon, until};

const SLOW: Duration = Duration::from_secs(1);
/// Sync delay of a hung disk. Longer than any test waits, but finite so that a failed test's store can close.
const HUNG: Duration = PATIENCE.saturating_mul(2);

/// A formed cluster with `host1`, and its leader.
async fn start() -> (Cluster, usize) {
    let mut timing = patient();
    timing["raft"] = json!({});
    let cluster = Cluster::start(3, &timing).await;
    let is_formed = || (cluster.node(0).read(State::feature_level) == FEATURE_LEVEL).then_some(());
    until("the newest feature level", is_formed).await;
    cluster.propose(register("host1")).await;
    join_all((0..3).map(|at| cluster.knows(at, "host1"))).await;
    let leader = cluster.leader().await;
    (cluster, leader)
}

fn delay_all(cluster: &Cluster, delay: Duration) {
    (0..3).for_each(|at| cluster.files.delay_syncs(at, delay));
}

/// Runs `work`, during which the leader must keep its term and confirm every read.
async fn while_leading(cluster: &Cluster, leader: usize, work: impl Future) {
    let node = cluster.node(leader);
    let term = *node.leadership().borrow();
    let reads = async {
        loop {
            node.linearize().await.unwrap();
            assert_eq!(*node.leadership().borrow(), term);
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        () = reads => {}
        _ = soon("the work", work) => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_syncs_under_load_cause_no_election_or_failed_request() {
    let (cluster, leader) = start().await;
    delay_all(&cluster, SLOW);
    let write = async |writer: u32| {
        for number in 0..4 {
            let command = register(&format!("host{writer}-{number}"));
            cluster.node(leader).propose(command).await.unwrap();
        }
    };
    while_leading(&cluster, leader, join_all((0..3).map(write))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_candidate_is_elected_although_its_only_voter_is_much_slower() {
    let (mut cluster, leader) = start().await;
    let (fast, slow) = ((leader + 1) % 3, (leader + 2) % 3);
    // The slow controller misses this entry, so it cannot win the election.
    cluster.stop(slow).await;
    cluster.propose(register("host2")).await;
    cluster.stop(fast).await;
    cluster.stop(leader).await;
    cluster.files.delay_syncs(slow, 2 * SLOW);
    cluster.start_again(slow).await;
    cluster.start_again(fast).await;
    assert_eq!(cluster.leader().await, fast);
    cluster.knows(slow, "host2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hand_over_succeeds_with_slow_syncs() {
    let (cluster, leader) = start().await;
    delay_all(&cluster, SLOW);
    cluster.node(leader).hand_over(PATIENCE).await.unwrap();
    cluster.propose(register("host2")).await;
    assert_ne!(cluster.leader().await, leader);
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_are_renewed_while_all_disks_hang() {
    let (cluster, leader) = start().await;
    delay_all(&cluster, HUNG);
    while_leading(&cluster, leader, async {
        cluster.node(leader).propose(register("host2")).await.unwrap_err();
        for at in 0..3 {
            beat(&mut agent(&cluster, at, "host1"), "host1").await;
        }
    })
    .await;
    delay_all(&cluster, Duration::ZERO);
    cluster.propose(register("host3")).await;
}

/// Revokes a token while the disk of the controller `hung` hangs.
async fn assert_outdated_until_the_disk_returns(cluster: &Cluster, hung: usize) {
    let healthy = (hung + 1) % 3;
    let token = token_of(cluster, healthy, Role::Admin).await;
    let program = Http::with_token(cluster, hung, &token).await;
    let readiness = async |status: u16| {
        while program.call(Method::GET, "/readyz", "").await.status != status {
            sleep(Duration::from_millis(100)).await;
        }
    };
    let mut admin = user(cluster, healthy);
    let tokens = admin.list_tokens(v1::ListTokensRequest::default()).await.unwrap();
    let revoke = v1::RevokeTokenRequest {
        request_id: "revoke".into(),
        id: tokens.get_ref().tokens[0].id.clone(),
    };
    cluster.files.delay_syncs(hung, HUNG);
    soon("the revocation", async {
        while admin.revoke_token(revoke.clone()).await.is_err() {}
    })
    .await;
    // The hung controller still forwards heartbeats to the leader.
    beat(&mut agent(cluster, hung, "host1"), "host1").await;

    soon("it is not ready", readiness(503)).await;
    assert_eq!(program.get("/vms").await.refusal(503).0, "no_leader");
    assert_eq!(*cluster.node(hung).leadership().borrow(), None);
    assert!(!cluster.node(cluster.leader().await).answers(&name(hung)));
    cluster.node(healthy).check_fresh().unwrap();

    cluster.files.delay_syncs(hung, Duration::ZERO);
    soon("it is ready", readiness(200)).await;
    cluster.propose(register("host2")).await;
    cluster.knows(hung, "host2").await;
    assert_eq!(program.get("/vms").await.refusal(401).0, "unauthenticated");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_hung_disk_resigns_and_refuses_tokens() {
    let (mut cluster, leader) = start().await;
    assert_outdated_until_the_disk_returns(&cluster, leader).await;
    // Stopping reopens each store, which checks that the disk probes left it usable.
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_with_a_hung_disk_refuses_tokens() {
    let (cluster, leader) = start().await;
    let outdated = assert_outdated_until_the_disk_returns(&cluster, (leader + 1) % 3);
    while_leading(&cluster, leader, Box::pin(outdated)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_rejects_the_old_leader_while_persisting_a_newer_vote() {
    let (mut cluster, leader) = start().await;
    let (member, term) = ((leader + 1) % 3, cluster.node(leader).status().term);
    let credentials = credentials(&cluster, IdentityKind::Controller, &name(leader));
    let client = RaftClient::new(channel(&cluster, member, &credentials));
    let seen = user(&cluster, member)
        .get_cluster(v1::GetClusterRequest::default())
        .await
        .unwrap();
    let formation = seen.metadata().get(FORMATION_KEY).unwrap().to_str().unwrap();
    let target = format!("{}/{formation}", member + 1);
    // Stop the leader last, so that no other member takes over.
    cluster.stop(member).await;
    cluster.stop((leader + 2) % 3).await;
    cluster.stop(leader).await;
    cluster.start_again(member).await;
    let vote = |term, committed| v1::RaftVote {
        term,
        committed,
        node: leader as u64 + 1,
        formation: 0,
    };
    let confirms = async || {
        let check = v1::AppendEntriesRequest {
            vote: Some(vote(term, true)),
            lead_check: Some(v1::LeadCheck::default()),
            ..Default::default()
        };
        let answer = client
            .clone()
            .append_entries(call_to(&target, check))
            .await
            .unwrap();
        answer.get_ref().kind() == v1::append_entries_response::Kind::Success
    };
    assert!(confirms().await);

    cluster.files.delay_syncs(member, HUNG);
    let last = v1::LogId {
        term: term + 1,
        ..Default::default()
    };
    let request = v1::VoteRequest {
        vote: Some(vote(term + 2, false)),
        last: Some(last),
    };
    let asks = async {
        while !client
            .clone()
            .vote(call_to(&target, request))
            .await
            .unwrap()
            .get_ref()
            .granted
        {
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        () = asks => panic!("the vote was granted before it was durable"),
        () = until("it writes the vote", || cluster.node(member).leader().is_none().then_some(())) => {}
    }
    assert!(!confirms().await);

    cluster.files.delay_syncs(member, Duration::ZERO);
    cluster.stop(member).await;
    cluster.start_again(member).await;
    assert!(!confirms().await, "after a restart");
}

fn call_to<T>(member: &str, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request
        .metadata_mut()
        .insert("drover-member", member.parse().unwrap());
    request
}
