//! Manages Ceph pools. The controllers define the pools, and this host offers those that it can reach.
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | the current pools and their status |
//! | `availability.rs` | whether a pool is offered while Ceph does not answer |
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
mod availability;
mod bases;
pub mod disks;
mod images;
mod removal;
mod snapshots;
pub mod staging;
mod tracking;
mod volumes;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::PoolStatus;
use drover_proto::{ApiError, Code};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use self::availability::{Availability, Finding};
pub use self::volumes::CephPool;
use crate::ceph::client_files::ClientFiles;
use crate::host::background::BackgroundFile;
use crate::storage::stalls;

/// The file in the data folder with the names of the offered pools, one on each line.
const OFFERS_FILE: &str = "ceph_pools";
/// How often a pool is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time without an answer after which a pool is reported as stalled.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

struct Watched {
    pool: CephPool,
    availability: watch::Sender<Availability>,
    _task: JoinSet<()>,
}

/// The Ceph pools of the cluster. Each is checked in a task of its own.
#[derive(Clone, Default)]
pub struct CephPools {
    pools: Arc<Mutex<BTreeMap<String, Watched>>>,
    updates: watch::Sender<()>,
    /// The content of [`OFFERS_FILE`], until the pools are first set.
    earlier_offers: Arc<Mutex<String>>,
    pub(super) client_files: ClientFiles,
}

impl CephPools {
    /// Loads the pools that the previous agent offered, so that they stay offered while Ceph is still starting. Returns the
    /// task that stores changes. Call it before [`Self::set`], with the data folder locked.
    pub(super) fn remember_offers(&self, data_dir: &Path) -> impl Future<Output = ()> + use<> {
        let path = data_dir.join(OFFERS_FILE);
        // Without the file, each pool is offered after Ceph's first answer.
        let mut stored = std::fs::read_to_string(&path).unwrap_or_default();
        self.earlier_offers.lock().clone_from(&stored);
        let (pools, mut updates) = (self.clone(), self.updates.subscribe());
        async move {
            let file = BackgroundFile::new(path);
            while updates.changed().await.is_ok() {
                let offered = pools.statuses().into_iter().filter(stalls::is_offered);
                let names: String = offered.map(|pool| pool.name + "\n").collect();
                if names != stored && file.replace(names.clone().into_bytes()).is_ok() {
                    stored = names;
                }
            }
        }
    }

    /// Replaces the pools. Needs a Tokio runtime.
    pub fn set(&self, desired: impl Iterator<Item = CephPool>) {
        let mut pools = self.pools.lock();
        let earlier_offers = std::mem::take(&mut *self.earlier_offers.lock());
        let mut before = std::mem::take(&mut *pools);
        for pool in desired {
            let known = before.remove(&pool.name).filter(|known| known.pool == pool);
            pools.insert(
                pool.name.clone(),
                known.unwrap_or_else(|| {
                    let was_offered = earlier_offers.lines().any(|name| name == pool.name);
                    watch(pool, was_offered, self.updates.clone(), self.client_files.clone())
                }),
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

    /// The status of each pool that is offered or has been checked, sorted by name.
    pub fn statuses(&self) -> Vec<PoolStatus> {
        let pools = self.pools.lock();
        pools
            .iter()
            .filter_map(|(name, pool)| pool.availability.borrow().status(name))
            .collect()
    }

    /// Fails with `pool_stalled` if this is a Ceph pool whose check gets no answer.
    pub(super) fn check_answers(&self, name: &str) -> Result<(), ApiError> {
        let pools = self.pools.lock();
        match pools
            .get(name)
            .filter(|watched| watched.availability.borrow().is_silent())
        {
            Some(watched) => Err(ApiError::new(
                Code::PoolStalled,
                format!("pool {name}: {}", silence(&watched.pool)),
            )),
            None => Ok(()),
        }
    }

    /// See [`super::Storage::note_shared_stalls`].
    pub(super) fn note_shared_stalls(&self, shared: &[String]) {
        for (name, pool) in self.pools.lock().iter() {
            let note = |known: &mut Availability| known.note_heartbeat(shared.contains(name), Instant::now());
            if pool.availability.send_if_modified(note) {
                self.updates.send_replace(());
            }
        }
    }

    /// Waits until each pool was checked.
    pub async fn checked(&self) {
        let pools: Vec<_> = self
            .pools
            .lock()
            .values()
            .map(|pool| pool.availability.subscribe())
            .collect();
        for mut pool in pools {
            // An error means that the pool was removed.
            let _ = pool.wait_for(Availability::is_checked).await;
        }
    }
}

fn watch(pool: CephPool, is_offered: bool, updates: watch::Sender<()>, files: ClientFiles) -> Watched {
    let (availability, mut task) = (watch::Sender::new(Availability::new(is_offered)), JoinSet::new());
    let (checked, sender) = (pool.clone(), availability.clone());
    let note = move |finding: Finding| {
        sender.send_modify(|known| known.note_check(finding));
        updates.send_replace(());
    };
    task.spawn(async move {
        files.wait_until_written(ANSWER_TIMEOUT).await;
        loop {
            let mut answer = pin!(check(&checked));
            let finding = if let Ok(finding) = timeout(ANSWER_TIMEOUT, &mut answer).await {
                finding
            } else {
                tracing::warn!(pool = checked.name, "{}", silence(&checked));
                note(Finding::Silent(silence(&checked)));
                answer.await
            };
            note(finding);
            sleep(CHECK_INTERVAL).await;
        }
    });
    Watched {
        pool,
        availability,
        _task: task,
    }
}

/// Checks the pool until Ceph answers. A request is always pending, so the end of a stall is noticed at once.
async fn check(pool: &CephPool) -> Finding {
    loop {
        let pool = pool.clone();
        match spawn_blocking(move || pool.space())
            .await
            .unwrap_or_else(|error| Err(error.into()))
        {
            Ok((size_bytes, free_bytes)) => return Finding::Usable(size_bytes, free_bytes),
            Err(error) if error.kind() == ErrorKind::TimedOut => {}
            Err(error) => return Finding::Broken(error.to_string()),
        }
    }
}

fn silence(pool: &CephPool) -> String {
    format!(
        "Ceph has not answered for {} s; check `ceph health`, the monitors in {} and the network",
        ANSWER_TIMEOUT.as_secs(),
        pool.settings.conf
    )
}
