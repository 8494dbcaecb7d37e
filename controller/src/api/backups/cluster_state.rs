//! The leader's backups of the cluster state. The state contains the CA's key, so no host gets their password.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{
    BackupRetention, BackupStore, GetBackupRequest, MaintainBackups, NoteClusterBackup, PolicyRetention,
    StoredBackupStore, WorkerMaintain, WorkerSaveFile,
};
use drover_proto::{ApiError, backup_file};
use drover_state::backups::repository_access;
use drover_state::{State, Topic};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, timeout};

use super::stores::name_of;
use crate::api::Shared;
use crate::api::cluster::backup::backup;
use crate::threads::compute;

/// Name of the file in each backup. It has the format of `ctl cluster backup`.
const FILE: &str = "cluster.backup";
/// Policy name that the backup worker assigns to cluster state backups.
const POLICY: &str = "cluster";
const KEEP: BackupRetention = BackupRetention {
    last: 24,
    hourly: 24,
    daily: 14,
    weekly: 8,
    monthly: 12,
    yearly: 0,
};
/// Interval between checks for due backups.
const PERIOD: Duration = Duration::from_secs(5);
/// The shortest time between two attempts for one store.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The time limit for saving and pruning.
const TIME_MAX: Duration = Duration::from_secs(15 * 60);

/// The stores whose last backup is too old, or too far in the future because the clock was set back.
fn due_stores(state: &State, now_ms: u64) -> Vec<StoredBackupStore> {
    let is_due = |store: &&BackupStore| {
        let interval_ms = u64::from(store.cluster_backup_minutes) * 60_000;
        interval_ms > 0
            && !store.read_only()
            && state.recovery().is_none()
            && now_ms.abs_diff(store.cluster_backup_ms) >= interval_ms
    };
    let due = state.backup_stores().filter(is_due);
    due.filter_map(|store| state.backup_store("", &store.name).ok().cloned())
        .collect()
}

pub(super) async fn keep_saving(api: &Shared) {
    let consensus = &api.consensus;
    let mut tried: BTreeMap<String, Instant> = BTreeMap::new();
    // Each store has at most one attempt at a time, and waits for no other store.
    let mut busy: BTreeSet<String> = BTreeSet::new();
    let mut saving = FuturesUnordered::new();
    loop {
        let change = consensus.next_change([Topic::Backups]);
        tried.retain(|_, since| since.elapsed() < RETRY_INTERVAL);
        let due = consensus.read(|state| due_stores(state, consensus.now_ms(state)));
        for stored in due {
            let name = name_of(&stored).to_owned();
            if !tried.contains_key(&name) && busy.insert(name.clone()) {
                tried.insert(name.clone(), Instant::now());
                saving.push(async move {
                    save_and_note(api, stored).await;
                    name
                });
            }
        }
        tokio::select! {
            biased;
            Some(name) = saving.next() => {
                busy.remove(&name);
            }
            _ = timeout(PERIOD, change.wait()) => {}
        }
    }
}

async fn save_and_note(api: &Shared, stored: StoredBackupStore) {
    // A leader that was replaced must not save its outdated state as the newest.
    if api.consensus.linearize().await.is_err() {
        return;
    }
    let mut note = NoteClusterBackup {
        store: name_of(&stored).to_owned(),
        ..NoteClusterBackup::default()
    };
    let saved = save(api, &stored, &mut note.saved_ms).await;
    note.failure = saved.err().map(|fault| fault.to_reason());
    if let Err(fault) = api
        .consensus
        .propose_as_leader(Kind::NoteClusterBackup(note))
        .await
    {
        tracing::info!(%fault, "the backup of the cluster's state was not recorded");
    }
}

/// Saves the cluster state to the backup store. Sets `saved_ms` as soon as the state is stored.
async fn save(api: &Shared, stored: &StoredBackupStore, saved_ms: &mut u64) -> Result<(), ApiError> {
    let until = Instant::now() + TIME_MAX;
    let encode =
        || backup(api, &GetBackupRequest::default()).map(|made| (made.made_ms, backup_file::encode(&made)));
    let (time_ms, file) = compute(encode)?;
    let repository = Some(repository_access(stored, format!("clusters/{}", api.cluster)));
    let save = WorkerSaveFile {
        repository: repository.clone(),
        name: FILE.to_owned(),
        size_bytes: file.len() as u64,
        time_ms,
    };
    api.stores.run(stored, Work::SaveFile(save), file, until).await?;
    *saved_ms = time_ms;
    if stored.store.as_ref().is_some_and(|store| store.append_only) {
        return Ok(());
    }
    let retention = PolicyRetention {
        policy: POLICY.to_owned(),
        keep: Some(KEEP),
        time_zone: "UTC".to_owned(),
    };
    let work = Some(MaintainBackups {
        retention: vec![retention],
        time_ms,
        ..MaintainBackups::default()
    });
    let maintain = Work::Maintain(WorkerMaintain { repository, work });
    api.stores
        .run(stored, maintain, Vec::new(), until)
        .await
        .map(drop)
}
