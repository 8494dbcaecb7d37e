//! Tests a cluster whose log has entries with future timestamps.

use std::time::{SystemTime, UNIX_EPOCH};

use drover_proto::v1::log_entry::Payload;
use drover_proto::v1::{self, RestartPolicy, VmState};
use drover_state::levels::FEATURE_LEVEL;
use drover_storage::{Entry, LogStore, RocksStore};
use prost::Message;

use crate::support::callers::{agent, beat, create, desired, register, report, user};
use crate::support::{Cluster, patient, until};

const DAY_MS: u64 = 86_400_000;

/// Appends the entry that a new leader would write if it trusted a clock that is a day ahead.
fn append_future_entry(cluster: &Cluster) {
    let store = RocksStore::open(&cluster.files.home(0).join("data/raft")).unwrap();
    let last = store.last().unwrap().unwrap();
    let mut entry = v1::LogEntry::decode(last.bytes.as_slice()).unwrap();
    let index = last.index + 1;
    entry.id.as_mut().unwrap().index = index;
    let init = v1::InitCluster {
        cluster_id: crate::support::CLUSTER.into(),
        ..Default::default()
    };
    let command = v1::Command {
        now_ms: wall_ms() + DAY_MS,
        kind: Some(v1::command::Kind::InitCluster(init)),
        ..Default::default()
    };
    entry.payload = Some(Payload::Command(command.encode_to_vec()));
    let (done, written) = std::sync::mpsc::channel();
    let bytes = entry.encode_to_vec();
    store.append(
        &[Entry { index, bytes }],
        Box::new(move |result| drop(done.send(result))),
    );
    written.recv().unwrap().unwrap();
}

fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    u64::try_from(since.as_millis()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_recovers_from_a_log_entry_with_a_future_timestamp() {
    let mut cluster = Cluster::start(1, &patient()).await;
    let level = || cluster.node(0).read(|state| state.feature_level());
    until("the newest level", || (level() == FEATURE_LEVEL).then_some(())).await;
    cluster.stop(0).await;
    append_future_entry(&cluster);
    cluster.start_again(0).await;

    let mut host = agent(&cluster, 0, "host1");
    register(&mut host, "host1", "127.0.0.1:1").await;
    beat(&mut host, "host1").await;
    let mut request = create("vm1");
    request
        .spec
        .as_mut()
        .unwrap()
        .set_restart(RestartPolicy::OnFailure);
    user(&cluster, 0).create_vm(request).await.unwrap();
    desired(&mut host, "host1", |desired| !desired.vms.is_empty()).await;
    assert!(report(&mut host, "host1", "vm1", 1, VmState::Failed).await);
    let is_restarted = |desired: &v1::HostDesired| desired.vms.iter().any(|vm| vm.epoch == 2);
    desired(&mut host, "host1", is_restarted).await;

    let node = cluster.node(0);
    let corrected = until("the correction", || {
        node.read(|state| {
            let mut events = state.events_after(0, usize::MAX);
            events.find(|event| event.kind == "cluster.clock_set").cloned()
        })
    });
    let message = corrected.await.message;
    assert!(message.contains("s ahead of the clocks"), "{message}");
    assert!(node.read(|state| state.newest_ms()) < wall_ms() + DAY_MS / 2);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_starts_with_lease_ms_as_its_only_setting() {
    for lease_ms in [1_000, 500_000] {
        let mut timing = patient();
        timing["settings"] = serde_json::json!({"lease_ms": lease_ms});
        let mut cluster = Cluster::start(1, &timing).await;
        let leader = cluster.leader().await;
        assert_eq!(
            cluster.node(leader).read(|state| state.settings().lease_ms),
            lease_ms
        );
        cluster.stop_all().await;
    }
}
