//! Tests isolation of a re-formed cluster from the controllers and hosts of its previous formation.

use crate::support::callers::{agent, channel, credentials, fault, host_spec, user};
use crate::support::{Cluster, name, patient, register, soon, until};
use drover_controller::server::Controller;
use drover_pki::IdentityKind;
use drover_proto::Code;
use drover_proto::lineage::{FORMATION_KEY, LINEAGE_KEY};
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::v1::raft_client::RaftClient;
use drover_proto::v1::{self, Lineage, command::Kind};
use drover_state::State;
use drover_state::levels::FEATURE_LEVEL;
use drover_storage::{LogStore, RocksStore};
use prost::Message;
use tonic::Request;
use tonic::transport::Channel;

/// A Raft vote with a higher term than any test reaches.
const HIGH_VOTE: v1::RaftVote = v1::RaftVote {
    term: 1_000,
    node: 1,
    committed: true,
    formation: 0,
};

/// A cluster whose controllers all know `host`.
async fn formed(count: usize, host: &str) -> Cluster {
    let cluster = Cluster::start(count, &patient()).await;
    all_know(&cluster, host).await;
    cluster
}

async fn all_know(cluster: &Cluster, host: &str) {
    let leader = cluster.leader().await;
    until("the feature level is raised", || {
        (cluster.node(leader).read(State::feature_level) == FEATURE_LEVEL).then_some(())
    })
    .await;
    cluster.propose(register(host)).await;
    for at in cluster.running() {
        cluster.knows(at, host).await;
    }
}

/// Renames the data folder of a stopped controller to `keep_as`, and puts the folder `take` in its place if it exists.
fn swap(cluster: &Cluster, at: usize, keep_as: &str, take: &str) {
    let [data, keep_as, take] = ["data", keep_as, take].map(|name| cluster.files.home(at).join(name));
    std::fs::rename(&data, keep_as).unwrap();
    if take.exists() {
        std::fs::rename(take, data).unwrap();
    }
}

fn hosts(cluster: &Cluster, at: usize) -> Vec<String> {
    let name = |host: &v1::Host| host.spec.as_ref().unwrap().name.clone();
    cluster.node(at).read(|state| state.hosts().map(name).collect())
}

fn as_controller(cluster: &Cluster, at: usize) -> Channel {
    channel(
        cluster,
        at,
        &credentials(cluster, IdentityKind::Controller, &name(0)),
    )
}

fn with<T>(message: T, key: &'static str, value: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(key, value.parse().unwrap());
    request
}

async fn formation_of(cluster: &Cluster, at: usize) -> u64 {
    let shown = user(cluster, at)
        .get_cluster(v1::GetClusterRequest::default())
        .await;
    let formation = shown.unwrap().metadata().get(FORMATION_KEY).unwrap().clone();
    formation.to_str().unwrap().parse().unwrap()
}

/// Restores `state` as a backup, in chunks that each fill a log entry.
async fn restore(cluster: &Cluster, state: &[u8]) {
    const PIECE_BYTES: usize = 1_000 << 10;
    for (number, data) in state.chunks(PIECE_BYTES).enumerate() {
        let piece = v1::RestoreClusterRequest {
            data: data.to_vec(),
            offset: (number * PIECE_BYTES) as u64,
            total: state.len() as u64,
            ..Default::default()
        };
        let command = v1::Command {
            request_id: format!("piece-{number}"),
            caller: "user/admin".to_owned(),
            kind: Some(Kind::RestoreCluster(piece)),
            ..Default::default()
        };
        cluster.propose(command).await;
    }
    for at in cluster.running() {
        until("it is restored", || {
            (cluster.node(at).read(State::lineage).restores > 0).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn controllers_of_separately_formed_clusters_do_not_share_state() {
    let mut cluster = formed(3, "old").await;
    cluster.stop_all().await;
    for at in 0..3 {
        swap(&cluster, at, "old", "new");
    }
    for at in 0..3 {
        cluster.start_again(at).await;
    }
    all_know(&cluster, "new").await;
    cluster.stop_all().await;

    // Two old controllers elect a leader, while a new controller runs at the third address.
    for at in 0..2 {
        swap(&cluster, at, "new", "old");
    }
    for at in 0..3 {
        cluster.start_again(at).await;
    }
    cluster.propose(register("old2")).await;
    let through_new = user(&cluster, 2)
        .list_hosts(v1::ListHostsRequest::default())
        .await;
    assert_eq!(fault(through_new).code, Code::NoLeader);

    // Now the new controllers are the majority.
    cluster.stop(1).await;
    cluster.stop(0).await;
    swap(&cluster, 1, "old", "new");
    cluster.start_again(0).await;
    cluster.start_again(1).await;
    cluster.propose(register("new2")).await;
    for at in 1..3 {
        cluster.knows(at, "new2").await;
        assert_eq!(hosts(&cluster, at), ["new", "new2"]);
    }
    assert!(hosts(&cluster, 0).iter().all(|host| host.starts_with("old")));
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_calls_with_a_wrong_or_missing_formation_id_are_rejected() {
    let cluster = formed(1, "host1").await;
    let (term, formation) = (cluster.node(0).status().term, formation_of(&cluster, 0).await);
    let mut raft = RaftClient::new(as_controller(&cluster, 0));
    let append = v1::AppendEntriesRequest {
        vote: Some(HIGH_VOTE),
        ..Default::default()
    };
    let vote = v1::VoteRequest {
        vote: Some(HIGH_VOTE),
        last: None,
    };
    for target in ["1".to_owned(), format!("1/{}", formation ^ 1)] {
        let key = "drover-member";
        let refusals = [
            fault(raft.append_entries(with(append.clone(), key, &target)).await),
            fault(raft.pre_vote(with(vote, key, &target)).await),
            fault(raft.vote(with(vote, key, &target)).await),
            fault(
                raft.resign(with(v1::ResignRequest::default(), key, &target))
                    .await,
            ),
            fault(
                raft.install_snapshot(with(v1::InstallSnapshotRequest::default(), key, &target))
                    .await,
            ),
        ];
        assert!(
            refusals.iter().all(|refusal| refusal.field == "formation"),
            "{refusals:?}"
        );
    }
    assert_eq!(fault(raft.append_entries(append).await).field, "formation");
    assert_eq!(cluster.node(0).status().term, term);

    let forwarded = with(v1::ListHostsRequest::default(), "drover-forwarded", "1");
    let mut controller = ControllerClient::new(as_controller(&cluster, 0));
    assert_eq!(fault(controller.list_hosts(forwarded).await).field, "formation");
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_calls_from_another_cluster_or_restore_are_rejected() {
    let cluster = formed(3, "host1").await;
    let leader = cluster.leader().await;
    let before = cluster.node(leader).read(State::lineage);
    restore(&cluster, &cluster.node(leader).read(State::encode)).await;
    let own = cluster.node(leader).read(State::lineage);
    let later = Lineage {
        restores: own.restores + 1,
        ..own
    };
    let foreign = Lineage {
        formed_ms: own.formed_ms + 1,
        ..own
    };
    let registration = |lineage| v1::RegisterHostRequest {
        spec: Some(host_spec("host1", "127.0.0.1:1")),
        lineage: Some(lineage),
        runs: Some(v1::HostRuns::default()),
        ..Default::default()
    };
    let beat = v1::HeartbeatRequest {
        host: "host1".into(),
        ..Default::default()
    };
    let watch = v1::WatchDesiredRequest {
        host: "host1".into(),
        ..Default::default()
    };
    for at in [leader, (leader + 1) % 3] {
        let mut host = agent(&cluster, at, "host1");
        let refused = fault(host.register_host(registration(later)).await);
        assert!(
            refused.message.contains("outdated"),
            "also without VMs: {refused}"
        );
        host.register_host(registration(before)).await.unwrap();
        for (known, code) in [
            (before, Code::HostNotFound),
            (later, Code::Denied),
            (foreign, Code::Denied),
        ] {
            let known = known.to_metadata();
            let known = known.to_str().unwrap();
            let report = v1::ReportVmRequest::default();
            let refusals = [
                fault(host.heartbeat(with(beat.clone(), LINEAGE_KEY, known)).await),
                fault(host.watch_desired(with(watch.clone(), LINEAGE_KEY, known)).await),
                fault(host.report_vm(with(report, LINEAGE_KEY, known)).await),
            ];
            assert!(
                refusals.iter().all(|refusal| refusal.code == code),
                "{known}: {refusals:?}"
            );
        }
        for (known, register) in [(own, false), (Lineage::default(), true)] {
            let beat = with(beat.clone(), LINEAGE_KEY, known.to_metadata().to_str().unwrap());
            assert_eq!(
                host.heartbeat(beat).await.unwrap().into_inner().register,
                register
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_backup_can_be_downloaded_through_a_follower() {
    let cluster = formed(3, "host1").await;
    let state = cluster.node(0).read(State::encode);
    let mut state = v1::StateSnapshot::decode(state.as_slice()).unwrap();
    state.events[0].message = "x".repeat(65 << 20);
    restore(&cluster, &state.encode_to_vec()).await;
    let follower = (cluster.leader().await + 1) % 3;
    let mut admin = user(&cluster, follower).max_decoding_message_size(usize::MAX);
    let backup = admin.get_backup(v1::GetBackupRequest::default()).await.unwrap();
    assert!(backup.into_inner().state.len() > 65 << 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_cannot_be_installed_leaves_the_log_in_place() {
    let mut cluster = formed(1, "host1").await;
    let target = format!("1/{}", formation_of(&cluster, 0).await);
    let last = v1::LogId {
        term: 1_000,
        node: 2,
        index: 5_000,
    };
    let damaged = v1::InstallSnapshotRequest {
        vote: Some(v1::RaftVote { node: 2, ..HIGH_VOTE }),
        meta: Some(v1::SnapshotMeta {
            last: Some(last),
            membership: Some(v1::StoredMembership {
                log_id: Some(last),
                membership: Some(v1::Membership {
                    configs: vec![v1::NodeIds { ids: vec![2] }],
                    nodes: vec![v1::RaftNode {
                        id: 2,
                        ..Default::default()
                    }],
                }),
            }),
            id: "damaged".into(),
        }),
        data: vec![0xff; 16],
        done: true,
        offset: 0,
    };
    let mut raft = RaftClient::new(as_controller(&cluster, 0));
    fault(
        raft.install_snapshot(with(damaged, "drover-member", &target))
            .await,
    );
    soon("it ends", cluster.node(0).failed()).await;
    cluster.stop(0).await;
    cluster.start_again(0).await;
    cluster.knows(0, "host1").await;

    // Recreate the purged log that older versions left after a failed snapshot installation.
    cluster.stop(0).await;
    let store = RocksStore::open(&cluster.files.home(0).join("data/raft")).unwrap();
    let (done, purged) = std::sync::mpsc::channel();
    store.purge(
        last.index,
        &last.encode_to_vec(),
        Box::new(move |result| done.send(result).unwrap()),
    );
    purged.recv().unwrap().unwrap();
    drop(store);
    let refused = Controller::start(&cluster.files.config(0), Vec::new())
        .await
        .err()
        .unwrap();
    assert!(
        format!("{refused:#}").contains("`ctl controller replace`"),
        "{refused:#}"
    );
}
