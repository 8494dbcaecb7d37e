//! Manages Ceph pools. The controllers define the pools, and this host offers those that it can reach.
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | the current pools and their status |
//! | `volumes.rs` | volumes as RBD images |
//! | `images.rs` | reads and creates whole images |
//! | `bases.rs` | imports images, and clones volumes from them |
//! | `snapshots.rs` | snapshots and clones |
//! | `removal.rs` | removes images once nothing needs them |
//! | `adoption.rs` | finds and takes over images that the cluster does not know |
//! | `tracking.rs` | the records of changed blocks |
//! | `staging.rs` | the local files of snapshots |
//! | `disks.rs` | the processes that serve volumes to VMMs |

mod adoption;
mod bases;
pub mod disks;
mod images;
mod removal;
mod snapshots;
pub mod staging;
mod tracking;
mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::{self, PoolStatus};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

pub use self::volumes::CephPool;

/// How often a pool is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The value of `PoolStatus.kind` for Ceph pools.
const KIND: &str = "ceph";

struct Watched {
    pool: CephPool,
    status: watch::Receiver<Option<PoolStatus>>,
    _task: JoinSet<()>,
}

/// The Ceph pools of the cluster. Each is checked in a task of its own.
#[derive(Clone, Default)]
pub struct CephPools {
    pools: Arc<Mutex<BTreeMap<String, Watched>>>,
    updates: watch::Sender<()>,
}

impl CephPools {
    /// Replaces the pools. Needs a Tokio runtime.
    pub fn set(&self, desired: impl Iterator<Item = CephPool>) {
        let mut pools = self.pools.lock();
        let mut before = std::mem::take(&mut *pools);
        for pool in desired {
            let known = before.remove(&pool.name).filter(|known| known.pool == pool);
            pools.insert(
                pool.name.clone(),
                known.unwrap_or_else(|| watch(pool, self.updates.clone())),
            );
        }
        self.updates.send_replace(());
    }

    /// A receiver that is notified whenever the pool list or a pool's status is set.
    pub(super) fn updates(&self) -> watch::Receiver<()> {
        self.updates.subscribe()
    }

    /// The pool of this name.
    pub fn get(&self, name: &str) -> Option<CephPool> {
        self.pools.lock().get(name).map(|watched| watched.pool.clone())
    }

    /// The status of each pool that has been checked, sorted by name.
    pub fn statuses(&self) -> Vec<PoolStatus> {
        let pools = self.pools.lock();
        pools
            .values()
            .filter_map(|pool| pool.status.borrow().clone())
            .collect()
    }

    /// Waits until each pool was checked.
    pub async fn checked(&self) {
        let statuses: Vec<_> = self
            .pools
            .lock()
            .values()
            .map(|pool| pool.status.clone())
            .collect();
        for mut status in statuses {
            // An error means that the pool was removed.
            let _ = status.wait_for(Option::is_some).await;
        }
    }
}

fn watch(pool: CephPool, updates: watch::Sender<()>) -> Watched {
    let ((sender, status), mut task) = (watch::channel(None), JoinSet::new());
    let checked = pool.clone();
    task.spawn(async move {
        loop {
            let pool = checked.clone();
            if let Ok(status) = spawn_blocking(move || measure(&pool)).await {
                sender.send_replace(Some(status));
                updates.send_replace(());
            }
            sleep(CHECK_INTERVAL).await;
        }
    });
    Watched {
        pool,
        status,
        _task: task,
    }
}

fn measure(pool: &CephPool) -> PoolStatus {
    let (problem, (size_bytes, free_bytes)) = match pool.space() {
        Ok(space) => (String::new(), space),
        Err(error) => (error.to_string(), (0, 0)),
    };
    v1::PoolStatus {
        name: pool.name.clone(),
        size_bytes,
        free_bytes,
        problem,
        kind: KIND.to_owned(),
        file_bytes_max: 0,
        clones_instantly: Some(true),
        // This check has its own connection, so it cannot tell whether a VM's disks hang. Each VMM reports that.
        unresponsive: false,
    }
}
