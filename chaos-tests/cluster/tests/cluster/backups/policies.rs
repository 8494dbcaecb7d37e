//! A policy on the real clock, and the backup of the cluster's own state.

use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use drover_chaos_cluster::cluster::CLUSTER_ID;
use drover_proto::backup_file;
use drover_proto::v1::OperationState;

use super::*;

/// The policy must exist before its first time of day has come.
const LEAD: Duration = Duration::from_secs(10);

/// The number of operations of this kind that have succeeded.
fn succeeded(cluster: &StorageCluster, kind: &str) -> usize {
    let mut operations = cluster.operations(false).expect("operations are listed");
    operations.retain(|operation| operation.kind == kind && operation.state() == OperationState::Succeeded);
    operations.len()
}

/// Waits for the run of this minute since 1970, and for the pruning after it. It is run number `count`.
fn await_run(cluster: &StorageCluster, minute: u64, count: usize) -> Backup {
    let due = UNIX_EPOCH + Duration::from_secs(minute * 60);
    thread::sleep(due.duration_since(SystemTime::now()).unwrap_or_default());
    await_some("the policy to back up and prune", || {
        match succeeded(cluster, "backup-maintenance") {
            done if done >= count => Ok(()),
            done => Err(format!("{done} of {count} runs")),
        }
    });
    let backup = newest(cluster);
    assert_eq!(backup.policy.as_deref(), Some("often"), "{backup:?}");
    assert_equal(cluster, &backup);
    backup
}

fn assert_state_is_saved(cluster: &StorageCluster) {
    cluster.run(&format!("backup store set {STORE} --cluster-backup-minutes 60"));
    await_some("the cluster's state to be saved", || {
        let stores: Value = read(cluster, "store list");
        let is_saved = stores[0]["cluster_backup_ms"].is_u64();
        is_saved.then_some(()).ok_or_else(|| stores.to_string())
    });
    let repository = format!("{STORE}/clusters/{CLUSTER_ID}/1");
    let file = restic(cluster, &repository, "dump latest /cluster.backup");
    let saved = backup_file::decode(&file).expect("the file is a backup of a cluster");
    assert_eq!(saved.cluster_id, CLUSTER_ID);
    let uuid = newest(cluster).uuid;
    assert!(
        String::from_utf8_lossy(&saved.state).contains(&uuid),
        "the state lacks the VM"
    );
}

#[test]
fn a_policy_runs_once_at_each_time_and_prunes_only_its_own_backups() {
    let Some(mut cluster) = with_store_without_guests(Layout::Shared) else {
        return;
    };
    cluster.create_vm("unselected", &[]);
    cluster.run(&format!("vm set {VM} --label env=prod"));
    let manual = back_up(&cluster);
    write_noise(&cluster, DATA, 5, 4);
    let minute = (UNIX_EPOCH.elapsed().unwrap() + LEAD).as_secs().div_ceil(60);
    let times = [minute, minute + 1].map(|at| format!("{:02}:{:02}", at / 60 % 24, at % 60));
    // Retention would keep a backup that was verified.
    cluster.run(&format!(
        "backup policy create often --store {STORE} --label env=prod --at {} --keep last=1 --verify-days 0",
        times.join(",")
    ));
    assert_state_is_saved(&cluster);

    let first = await_run(&cluster, minute, 1);
    let packs = files_in(&cluster.scratch().join(first.repository()).join("data"));
    write_noise(&cluster, DATA, 5, 5);
    let leader = cluster.leader();
    cluster.kill_controller(leader);
    cluster.start_controller(leader);
    let second = await_run(&cluster, minute + 1, 2);

    assert_eq!(ids(&cluster), [second.id.as_str(), manual.id.as_str()]);
    assert_eq!(succeeded(&cluster, "backup"), 3);
    assert!(packs.iter().any(|pack| !pack.exists()), "no space was freed");
    check_repository(&cluster, &second);
    let status: Value = read(&cluster, &format!("status {VM}"));
    assert_eq!(status[0]["last_good"]["id"], second.id.as_str(), "{status}");
    let status: Value = read(&cluster, "status unselected");
    assert!(status[0]["last_good"].is_null(), "{status}");
}
