//! Tests elections and replication in unusual states: a leader without followers, a joint configuration, a slow link.

use std::time::Duration;

use crate::support::callers::agent;
use crate::support::{Cluster, Files, name, patient, register, small_log, soon, until};
use drover_controller::server::Controller;
use drover_proto::v1::{self, command::Kind, log_entry::Payload};
use drover_storage::{Entry, LogStore, RocksStore};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The slow link forwards `CHUNK_BYTES` per `CHUNK_TIME`: 1 MB/s.
const CHUNK_BYTES: usize = 16 << 10;
const CHUNK_TIME: Duration = Duration::from_millis(16);

/// Transfers leadership repeatedly until the controller `at` leads.
async fn make_leader(cluster: &Cluster, at: usize) {
    soon("it leads", async {
        loop {
            let leader = cluster.leader().await;
            if leader == at {
                return;
            }
            let _ = cluster.node(leader).hand_over(Duration::from_secs(3)).await;
            tokio::task::yield_now().await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_resigns_without_a_quorum_and_recovers_with_it() {
    let mut cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    cluster.stop((leader + 1) % 3).await;
    cluster.stop((leader + 2) % 3).await;
    let mut leadership = cluster.node(leader).leadership();
    soon("it resigns", leadership.wait_for(Option::is_none))
        .await
        .unwrap();
    assert_eq!(cluster.node(leader).leader(), None);
    cluster.start_again((leader + 1) % 3).await;
    cluster.propose(register("host1")).await;
    cluster.knows(leader, "host1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_leader_does_not_resume_its_term() {
    // Use a single controller, so that it cannot transfer leadership when it stops.
    let mut cluster = Cluster::start(1, &patient()).await;
    let before = *cluster.node(cluster.leader().await).leadership().borrow();
    cluster.stop(0).await;
    cluster.start_again(0).await;
    let after = *cluster.node(cluster.leader().await).leadership().borrow();
    assert!(after > before, "{before:?}, then {after:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_without_a_quorum_rejects_completion_reports() {
    let mut cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let client = agent(&cluster, leader, "host1");
    let snapshot = v1::ReportSnapshotRequest {
        host: "host1".into(),
        snapshot: "s1".into(),
        news: v1::SnapshotUpdate::Done.into(),
        ..Default::default()
    };
    let job = v1::ReportJobRequest {
        host: "host1".into(),
        update: v1::JobUpdate::Done.into(),
        ..Default::default()
    };
    let report_all = async || {
        let [mut first, mut second] = [(); 2].map(|()| client.clone());
        let (done, job_done) = tokio::join!(
            first.report_snapshot(snapshot.clone()),
            second.report_job(job.clone()),
        );
        [done.is_ok(), job_done.is_ok()]
    };
    assert_eq!(report_all().await, [true; 2]);
    cluster.stop((leader + 1) % 3).await;
    cluster.stop((leader + 2) % 3).await;
    assert_eq!(report_all().await, [false; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_leader_that_caught_up_by_snapshot_can_lead_again() {
    // Use the last controller, because a leadership transfer prefers the highest id.
    const FORMER: usize = 2;
    let mut cluster = Cluster::start(3, &small_log()).await;
    cluster.propose(register("early")).await;
    cluster.knows(FORMER, "early").await;
    // Run this controller on its own thread, to pause it. The runtime is leaked: async tests cannot drop one.
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let own = Box::leak(Box::new(builder.worker_threads(1).enable_all().build().unwrap()));
    cluster.stop(FORMER).await;
    let entered = own.enter();
    cluster.start_again(FORMER).await;
    drop(entered);
    make_leader(&cluster, FORMER).await;

    cluster.stop(0).await;
    cluster.stop(1).await;
    let former = cluster.node(FORMER).clone();
    // Propose sequentially, so that each command gets its own log entry.
    for host in ["lost1", "lost2"] {
        let proposed = timeout(Duration::from_millis(100), former.propose(register(host))).await;
        assert!(!matches!(proposed, Ok(Ok(_))));
    }
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let (pausing, paused) = tokio::sync::oneshot::channel();
    own.spawn(async move {
        pausing.send(()).unwrap();
        let _ = resumed.recv();
    });
    paused.await.unwrap();

    let missed_from = former.status().applied + 10;
    cluster.start_again(0).await;
    cluster.start_again(1).await;
    let mut number = 0;
    soon("the others drop what it lacks", async {
        while [0, 1]
            .iter()
            .any(|at| cluster.node(*at).status().purged <= missed_from)
        {
            let command = register(&format!("host{number}"));
            number += usize::from(cluster.node(0).propose(command.clone()).await.is_ok());
            number += usize::from(cluster.node(1).propose(command).await.is_ok());
        }
    })
    .await;
    drop(resume);
    cluster.knows(FORMER, &format!("host{}", number - 1)).await;
    until("it follows", || {
        former.leadership().borrow().is_none().then_some(())
    })
    .await;

    make_leader(&cluster, FORMER).await;
    cluster.propose(register("late")).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn joint_configuration_elects_a_leader_with_two_shared_voters() {
    let (mut files, mut listeners) = Files::new(3, &patient()).await;
    files.add(&patient(), 2).await;
    let node = |at: usize| v1::RaftNode {
        id: at as u64 + 1,
        name: name(at),
        addr: files.addrs[at].to_string(),
    };
    let joint = v1::LogEntry {
        id: Some(v1::LogId::default()),
        payload: Some(Payload::Membership(v1::Membership {
            configs: [[1, 2, 3], [1, 2, 4]]
                .map(|ids| v1::NodeIds { ids: ids.into() })
                .into(),
            nodes: (0..4).map(node).collect(),
        })),
    };
    let mut running = Vec::new();
    for (at, listener) in listeners.drain(..2).enumerate() {
        let store = RocksStore::open(&files.home(at).join("data/raft")).unwrap();
        let (done, saved) = std::sync::mpsc::channel();
        let entry = Entry {
            index: 0,
            bytes: joint.encode_to_vec(),
        };
        store.append(&[entry], Box::new(move |result| done.send(result).unwrap()));
        saved.recv().unwrap().unwrap();
        drop(store);
        running.push(Controller::start_on(&files.config(at), listener).await.unwrap());
    }
    until("one of them leads", || {
        running
            .iter()
            .find_map(|one| *one.consensus().leadership().borrow())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_records_its_new_address() {
    let mut cluster = Cluster::start(3, &patient()).await;
    cluster.propose(register("early")).await;
    let leader = cluster.leader().await;
    let (moved, behind) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.knows(behind, "early").await;
    cluster.stop(behind).await;
    cluster.propose(register("late")).await;
    cluster.stop_all().await;
    let (old, new) = (cluster.files.addrs[moved], drover_capabilities::reserved_addr());
    let file = cluster.files.config_file(moved);
    let config = std::fs::read_to_string(&file).unwrap();
    std::fs::write(file, config.replace(&old.to_string(), &new.to_string())).unwrap();
    cluster.start_again(moved).await;
    cluster.start_again(behind).await;
    until("the follower knows the new address", || {
        cluster
            .node(behind)
            .leader()
            .filter(|leader| leader.addr == new.to_string())
    })
    .await;
}

/// Proxies connections from `listener` to `to`, and throttles the data sent to `to`.
async fn slow_link(listener: TcpListener, to: std::net::SocketAddr) {
    let mut connections = JoinSet::new();
    loop {
        let (near, _) = listener.accept().await.unwrap();
        connections.spawn(async move {
            let (mut requests, mut caller) = near.into_split();
            let (mut responses, mut callee) = TcpStream::connect(to).await?.into_split();
            let forth = async {
                let mut chunk = vec![0; CHUNK_BYTES];
                while let bytes @ 1.. = requests.read(&mut chunk).await? {
                    sleep(CHUNK_TIME.mul_f64(bytes as f64 / CHUNK_BYTES as f64)).await;
                    callee.write_all(&chunk[..bytes]).await?;
                }
                std::io::Result::Ok(0)
            };
            tokio::select! {
                ended = forth => ended,
                ended = tokio::io::copy(&mut responses, &mut caller) => ended,
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_behind_a_slow_link_catches_up_on_large_entries() {
    let mut timing = patient();
    // Use a longer timeout, because pings queue behind the large entries.
    timing["raft"]["election_max_ms"] = 5_000.into();
    let mut cluster = Cluster::start(3, &timing).await;
    cluster.propose(register("early")).await;
    let slow = (cluster.leader().await + 1) % 3;
    cluster.knows(slow, "early").await;
    cluster.stop(slow).await;
    let piece = v1::RestoreClusterRequest {
        data: vec![7; 200 << 10],
        total: 1 << 20,
        ..Default::default()
    };
    for _ in 0..6 {
        let kind = Some(Kind::RestoreCluster(piece.clone()));
        cluster
            .propose(v1::Command {
                kind,
                ..Default::default()
            })
            .await;
    }
    cluster.propose(register("late")).await;

    let behind = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let front = TcpListener::bind(cluster.files.addrs[slow]).await.unwrap();
    tokio::spawn(slow_link(front, behind.local_addr().unwrap()));
    let config = cluster.files.config(slow);
    let follower = Controller::start_on(&config, behind).await.unwrap();
    until("it catches up", || {
        follower.consensus().read(|state| state.host("late").map(drop))
    })
    .await;
}
