//! What keeps controllers together: a member that was cut off deposes nobody, and one whose state differs ends.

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

/// So long a leader may be silent, with [`patient`] settings, and far more.
const CUT_OFF: Duration = Duration::from_secs(2);

/// Several heartbeats.
const COMPARED_IN: Duration = Duration::from_millis(500);

struct Process(Child);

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
async fn a_member_that_was_cut_off_follows_the_leader_that_there_is() {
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
    // Nothing tells that its time is over but the time.
    sleep(CUT_OFF);
    processes[follower].signal(Signal::SIGCONT);
    // Through it: it has heard of the leader by the answer.
    let created = user(&cluster, follower).create_vm(create("vm1")).await;
    assert!(created.is_err(), "there is no host that could run it");
    let after = status(follower).await;
    assert_eq!((after.term, &after.leader), (before.term, &before.leader));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_state_differs_from_the_others_ends_and_says_so() {
    let mut cluster = Cluster::start(3, &small_log()).await;
    for number in 0..40 {
        cluster.propose(register(&format!("host{number}"))).await;
    }
    let wrong = (cluster.leader().await + 1) % 3;
    cluster.knows(wrong, "host39").await;
    cluster.stop(wrong).await;

    // A flip that no checksum sees: it was written so.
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
            // Up to the next entry after which they compare, which they tell each other with the heartbeats that follow.
            for _ in 0..20 {
                let host = format!("host{number}");
                cluster.propose(register(&host)).await;
                // One that lags gets the leader's state whole, and differs no more.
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
