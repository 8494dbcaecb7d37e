//! Consensus safeguards: a returning member does not depose the leader, and a member with diverged state stops.

use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use crate::support::callers::{create, user};
use crate::support::{Cluster, Files, patient, register, small_log, soon, until};
use drover_proto::v1::{self, StateSnapshot};
use drover_storage::{LogStore, RocksStore};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use prost::Message;

/// Duration of the partition: well above the election timeout of the [`patient`] settings.
const CUT_OFF: Duration = Duration::from_secs(2);

/// Time allowed for members to compare their states: several heartbeats.
const COMPARED_IN: Duration = Duration::from_millis(500);

pub struct Process(pub Child);

impl Process {
    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.0.id()).unwrap()), signal).unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn returning_member_follows_the_current_leader() {
    let (files, listeners) = Files::new(3, &patient()).await;
    drop(listeners);
    let start = |at: usize| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_drover-controller"));
        command.arg("--config").arg(files.config_file(at));
        Process(command.stderr(Stdio::null()).spawn().unwrap())
    };
    let processes: Vec<Process> = (0..3).map(start).collect();
    let cluster = Cluster::outside(files);
    let status = |at: usize| {
        let mut user = user(&cluster, at);
        async move {
            let request = v1::GetClusterRequest::default();
            soon("the cluster answers", async {
                loop {
                    if let Ok(answer) = user.get_cluster(request).await {
                        return answer.into_inner();
                    }
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            })
            .await
        }
    };
    let before = status(0).await;
    let follower = (0..3)
        .find(|at| crate::support::name(*at) != before.leader)
        .unwrap();
    processes[follower].signal(Signal::SIGSTOP);
    // The election timeout of a stopped process cannot be observed, so sleep.
    sleep(CUT_OFF);
    processes[follower].signal(Signal::SIGCONT);
    // Call through the follower: once it responds, it has had contact with the leader.
    let created = user(&cluster, follower).create_vm(create("vm1")).await;
    assert!(created.is_err(), "there is no host that could run it");
    let after = status(follower).await;
    assert_eq!((after.term, &after.leader), (before.term, &before.leader));
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_diverged_state_stops_with_an_error() {
    let mut cluster = Cluster::start(3, &small_log()).await;
    for number in 0..40 {
        cluster.propose(register(&format!("host{number}"))).await;
    }
    let wrong = (cluster.leader().await + 1) % 3;
    cluster.knows(wrong, "host39").await;
    cluster.stop(wrong).await;

    // Corrupt the state and save it normally, so that no checksum detects the change.
    let folder = cluster.files.home(wrong).join("data/raft");
    let store = until("the folder is let go of", || RocksStore::open(&folder).ok()).await;
    let mut snapshot = store.snapshot().unwrap().expect("one every 20 entries");
    let mut state = StateSnapshot::decode(snapshot.data.as_slice()).unwrap();
    state.hosts[0].spec.as_mut().unwrap().boot_id.push('!');
    snapshot.data = state.encode_to_vec();
    let (done, saved) = std::sync::mpsc::channel();
    store.save_snapshot(&snapshot, Box::new(move |result| done.send(result).unwrap()));
    saved.recv().unwrap().unwrap();
    drop(store);

    cluster.start_again(wrong).await;
    let node = cluster.node(wrong).clone();
    let mut ended = tokio::spawn(async move { node.failed().await });
    let mut number = 100;
    let fault = soon("somebody notices", async {
        loop {
            // Advance to the next entry at which members compare their states, using the following heartbeats.
            for _ in 0..20 {
                let host = format!("host{number}");
                cluster.propose(register(&host)).await;
                // Wait for the member: if it lagged, the leader's snapshot would replace its diverged state.
                cluster.knows(wrong, &host).await;
                number += 1;
            }
            if let Ok(ended) = tokio::time::timeout(COMPARED_IN, &mut ended).await {
                return ended.unwrap();
            }
        }
    })
    .await;
    assert!(fault.message.contains("differs from the others"), "{fault}");
    let others: Vec<usize> = (0..3).filter(|at| *at != wrong).collect();
    until("the others agree", || {
        let state = |at| cluster.node(at).read(drover_state::State::encode);
        (state(others[0]) == state(others[1])).then_some(())
    })
    .await;
}
