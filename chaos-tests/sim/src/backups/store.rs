//! The backup stores of a run: the backups and restic's locks in each repository, without data, keys or generations.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use drover_proto::v1::{BackedUpVm, BackupJob, RepositoryAccess, StoreAccess, VmBackup};
use drover_proto::{ApiError, Code};
use tokio::time::sleep;

use crate::kernel::{self, ProcessId, lock, random};

/// Interval at which a request looks whether the stores still hang.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A repository: the name of its store, and the UUID of its VM.
pub type Key = (String, String);

/// A complete backup.
#[derive(Clone)]
pub struct Saved {
    /// The job that has written it.
    pub job: String,
    /// Its description.
    pub backup: VmBackup,
    /// Its VM.
    pub vm: BackedUpVm,
    /// The ID of the newest backup before it. Empty: none.
    pub previous: String,
    /// Whether the store has a protection mark for it.
    pub is_protected: bool,
}

/// The contents of a repository.
#[derive(Default)]
pub struct Repository {
    /// The newest first.
    pub backups: Vec<Saved>,
    /// By job and process: whether the lock is exclusive.
    locks: BTreeMap<(String, ProcessId), bool>,
}

static REPOSITORIES: Mutex<BTreeMap<Key, Repository>> = Mutex::new(BTreeMap::new());
static OUTAGES: AtomicU32 = AtomicU32::new(0);
static HANGS: AtomicU32 = AtomicU32::new(0);

/// A fault of all stores, until it is dropped.
#[must_use]
pub struct Trouble(&'static AtomicU32);

impl Trouble {
    /// Requests fail.
    pub fn outage() -> Self {
        OUTAGES.fetch_add(1, Ordering::Relaxed);
        Self(&OUTAGES)
    }

    /// Requests get no answer.
    pub fn hang() -> Self {
        HANGS.fetch_add(1, Ordering::Relaxed);
        Self(&HANGS)
    }
}

impl Drop for Trouble {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Uses a store for up to `ms_max`, or longer while it hangs.
pub async fn request(ms_max: u64) -> Result<(), ApiError> {
    sleep(random::millis(1, ms_max)).await;
    while HANGS.load(Ordering::Relaxed) > 0 {
        sleep(POLL_INTERVAL).await;
    }
    match OUTAGES.load(Ordering::Relaxed) {
        0 => Ok(()),
        _ => Err(ApiError::new(Code::StoreUnreachable, "Connection refused")),
    }
}

/// The repository that a worker is given.
pub fn key(store: Option<&StoreAccess>, repository: Option<&RepositoryAccess>) -> Key {
    let store = store.and_then(|access| access.store.clone()).unwrap_or_default();
    let folder = repository.map_or("", |access| access.folder.as_str());
    (store.name, folder.trim_start_matches("vms/").to_owned())
}

/// The repository of a job.
pub fn key_of(job: &BackupJob) -> Key {
    key(job.store.as_ref(), job.repository.as_ref())
}

/// Reads or changes a repository.
pub fn with<R>(key: &Key, change: impl FnOnce(&mut Repository) -> R) -> R {
    change(lock(&REPOSITORIES).entry(key.clone()).or_default())
}

/// The newest backup in a repository that fits.
pub fn find(key: &Key, fits: impl Fn(&Saved) -> bool) -> Option<Saved> {
    with(key, |repository| {
        repository.backups.iter().find(|saved| fits(saved)).cloned()
    })
}

/// The backups in all stores.
pub fn all() -> Vec<VmBackup> {
    let repositories = lock(&REPOSITORIES);
    let saved = repositories.values().flat_map(|repository| &repository.backups);
    saved.map(|saved| saved.backup.clone()).collect()
}

/// Whether a living worker holds the lock of this job.
pub fn is_at_work(job: &BackupJob) -> bool {
    let is_its = |(id, process): &(String, ProcessId)| *id == job.id && process.is_alive();
    with(&key_of(job), |repository| repository.locks.keys().any(is_its))
}

/// The administrator runs `restic unlock`. No run lasts long enough for a lock to become stale.
pub fn remove_dead_locks() {
    for repository in lock(&REPOSITORIES).values_mut() {
        repository.locks.retain(|(_, process), _| process.is_alive());
    }
}

/// A lock of restic. It stays in the repository if its machine loses power.
pub struct Lock(Key, (String, ProcessId));

impl Lock {
    /// Takes the lock without waiting.
    pub fn take(job: &BackupJob, is_exclusive: bool) -> Result<Self, ApiError> {
        let holder = (job.id.clone(), kernel::current_process());
        with(&key_of(job), |repository| {
            if repository.locks.values().any(|other| *other || is_exclusive) {
                return Err(ApiError::new(Code::RepositoryLocked, "the repository is locked"));
            }
            repository.locks.insert(holder.clone(), is_exclusive);
            Ok(Self(key_of(job), holder))
        })
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let Self(key, holder) = self;
        if holder.1.machine().is_on() {
            with(key, |repository| repository.locks.remove(holder));
        }
    }
}
