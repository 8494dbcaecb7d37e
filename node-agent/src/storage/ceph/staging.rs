//! VMMs write and read snapshots only as files, so the files of a snapshot on Ceph pass through the agent's data folder. It has
//! the layout of a [folder pool](crate::storage::snapshots); a restore uses its own number as the id.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::space::Space;
use drover_proto::v1::HostDesired;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::config::Config;
use crate::storage::snapshots;

/// Shortest time between two searches for unused folders.
const CLEAN_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum interval between cleanups. Needed because cancelled work may create a folder after the last state change.
const CLEAN_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The ids of the folders that are in use; `None` while that is uncertain.
pub type InUse = Option<BTreeSet<String>>;

/// The ID of a restore's staging folder. It is unique, because snapshots and restores share one counter.
pub fn restore_id(number: u64) -> String {
    format!("s{number}")
}

/// The folders of the snapshots and restores that are in progress.
pub fn in_use(desired: &HostDesired) -> BTreeSet<String> {
    let taken = desired
        .vms
        .iter()
        .filter_map(|vm| Some(vm.snapshot.as_ref()?.id.clone()));
    let restored = desired
        .vms
        .iter()
        .filter_map(|vm| Some(restore_id(vm.restore.as_ref()?.number)));
    taken.chain(restored).collect()
}

/// Creates a folder unless it exists; fails if there is no space for `bytes` in it.
pub fn create(config: &Config, id: &str, bytes: u64) -> std::io::Result<PathBuf> {
    if let Some(Err(shortage)) = Space::of_folder(&config.data_dir).map(|space| space.check(bytes)) {
        let storage = format!("the data folder {} on {}", config.data_dir.display(), config.name);
        return Err(std::io::Error::other(shortage.text(&storage).full().to_owned()));
    }
    snapshots::make(&config.data_dir, &config.cluster_id, id)
}

/// Removes unused folders after each change of `in_use`, forever.
pub async fn clean(config: Arc<Config>, in_use: watch::Receiver<InUse>) {
    let mut changes = in_use.clone();
    loop {
        sleep(CLEAN_INTERVAL).await;
        changes.mark_unchanged();
        let (config, in_use) = (config.clone(), in_use.clone());
        let remove = move || {
            // List the folders before reading `in_use`, because a folder is marked as in use before it is created.
            for number in snapshots::numbers(&config.data_dir, &config.cluster_id)? {
                let id = restore_id(number);
                let is_unused = in_use.borrow().as_ref().is_some_and(|ids| !ids.contains(&id));
                if is_unused {
                    snapshots::remove(&config.data_dir, &config.cluster_id, &id)?;
                }
            }
            std::io::Result::Ok(())
        };
        if let Ok(Err(error)) = spawn_blocking(remove).await {
            tracing::warn!("cannot remove the local files of a snapshot: {error}");
        } else {
            let _ = timeout(CLEAN_INTERVAL_MAX, changes.changed()).await;
        }
    }
}
