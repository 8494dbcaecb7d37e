//! The leader's requests to backup stores, with concurrency limits and timeouts.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{
    Reason, RepositoryAccess, StoreAccess, StoredBackupStore, UndeleteBackupStoreResponse, UndeleteCursor,
    WorkerOpenStore, WorkerRequest, WorkerResult, WorkerUndelete,
};
use drover_proto::{ApiError, Code};
use drover_state::State;
use drover_state::backups::{repository_access, store_access, store_fault};
use drover_state::limits::REASON_BYTES_MAX;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::listing::UnfinishedListings;
use crate::backup_workers::{BackupWorkers, Installed};

/// Total time that a call may wait for stores. Shorter than the REST request timeout.
pub(crate) const STORE_TIME: Duration = Duration::from_secs(50);
/// Maximum number of concurrent worker processes for users' calls.
const WORKERS_MAX: usize = 8;
/// Time that one call spends recovering files, in ms. The rest of its timeout lets in-flight requests finish.
const UNDELETE_MS: u32 = 35_000;
/// Maximum pause between undelete calls. After it the scan restarts, because scanned files may have been deleted since.
const UNDELETE_PAUSE_MAX: Duration = Duration::from_secs(600);
/// Folder of the repository that is used to verify a store's key.
const KEY_CHECK: &str = "key-check";

/// The deadline for a call that begins now.
pub(super) fn deadline() -> Instant {
    Instant::now() + STORE_TIME
}

pub(super) fn name_of(stored: &StoredBackupStore) -> &str {
    stored.store.as_ref().map_or("", |store| store.name.as_str())
}

pub(super) fn failure_of(stored: &StoredBackupStore) -> Option<&Reason> {
    stored.store.as_ref()?.failure.as_ref()
}

/// The current version of the store; `None` if it was removed, or its settings were changed.
pub(super) fn unchanged<'a>(state: &'a State, stored: &StoredBackupStore) -> Option<&'a StoredBackupStore> {
    let current = state.backup_store("", name_of(stored)).ok()?;
    let identity =
        |of: &StoredBackupStore| (store_access(of), of.store.as_ref().map(|store| store.created_ms));
    (identity(current) == identity(stored)).then_some(current)
}

pub(super) fn key_check(stored: &StoredBackupStore) -> RepositoryAccess {
    repository_access(stored, KEY_CHECK.to_owned())
}

pub(super) fn repository_of(stored: &StoredBackupStore, uuid: &str) -> RepositoryAccess {
    repository_access(stored, format!("vms/{uuid}"))
}

/// The work that checks the store's key, and lists the UUIDs of its VMs.
pub(super) fn opening(stored: &StoredBackupStore) -> Work {
    Work::OpenStore(WorkerOpenStore {
        key_check: Some(key_check(stored)),
        create: false,
    })
}

/// Access for a short request. It is exempt from the total bandwidth limit, which could make it miss its deadline.
pub(super) fn prompt_access(stored: &StoredBackupStore) -> StoreAccess {
    let mut access = store_access(stored);
    access.store.get_or_insert_default().total_bandwidth_kib_s = None;
    access
}

pub(super) fn code_of(reason: &Reason) -> Code {
    Code::parse(&reason.code).unwrap_or(Code::Internal)
}

/// Sanitizes a worker's text, which may quote a server or a repository.
pub(super) fn printable(text: &str) -> String {
    let characters = text.chars().filter(|character| !character.is_control());
    characters.take(REASON_BYTES_MAX).collect()
}

/// Builds a user-facing error from a worker's message.
pub(super) fn shown(stored: &StoredBackupStore, code: Code, message: &str) -> ApiError {
    store_fault(name_of(stored), ApiError::new(code, printable(message)))
}

pub(super) fn overloaded() -> ApiError {
    ApiError::new(
        Code::Overloaded,
        "too many requests wait for backup stores; try again",
    )
}

/// An unfinished recovery of deleted files. It can resume only with the same store credentials and settings.
struct Recovery {
    access: StoreAccess,
    cursor: UndeleteCursor,
    paused: Instant,
}

pub(crate) struct Stores {
    workers: OnceLock<Arc<dyn BackupWorkers>>,
    places: Semaphore,
    recoveries: Mutex<Vec<Recovery>>,
    pub(super) listings: UnfinishedListings,
    /// Held while the leader tests a store, because all its tests use the same folder.
    pub(super) trial: tokio::sync::Mutex<()>,
    /// Names of the stores for which a user's call has contradicted `BackupStore.failure`.
    pub(super) doubted: Mutex<BTreeSet<String>>,
    /// Signals an addition to `doubted`.
    pub(super) new_doubt: Notify,
}

impl Default for Stores {
    fn default() -> Self {
        Self {
            workers: OnceLock::new(),
            places: Semaphore::new(WORKERS_MAX),
            recoveries: Mutex::default(),
            listings: UnfinishedListings::default(),
            trial: tokio::sync::Mutex::default(),
            doubted: Mutex::default(),
            new_doubt: Notify::new(),
        }
    }
}

impl Stores {
    /// Uses `workers` instead of the installed backup program. Only the first call has an effect.
    pub(crate) fn set_workers(&self, workers: Arc<dyn BackupWorkers>) {
        self.workers.get_or_init(|| workers);
    }

    /// Runs a worker for a user's call, within the concurrency limit.
    pub(super) async fn ask(
        &self,
        stored: &StoredBackupStore,
        work: Work,
        until: Instant,
    ) -> Result<WorkerResult, ApiError> {
        let _place = timeout_at(until, self.places.acquire())
            .await
            .map_err(|_| overloaded())?;
        let opens = matches!(work, Work::OpenStore(_) | Work::CheckStore(_));
        let result = self.run(stored, work, Vec::new(), until).await;
        if opens && result.is_ok() == failure_of(stored).is_some() {
            self.doubt(stored);
        }
        result
    }

    fn doubt(&self, stored: &StoredBackupStore) {
        self.doubted.lock().insert(name_of(stored).to_owned());
        self.new_doubt.notify_one();
    }

    /// Lets the watch open the store at once if a user's call has met an outage that the status does not show.
    pub(super) fn note_fault(&self, stored: &StoredBackupStore, fault: &ApiError) {
        if matches!(fault.code, Code::StoreUnreachable | Code::StoreRefused) && failure_of(stored).is_none() {
            self.doubt(stored);
        }
    }

    /// Recovers deleted files until the call's time limit, resuming where the previous call stopped.
    pub(super) async fn undelete(
        &self,
        stored: &StoredBackupStore,
    ) -> Result<UndeleteBackupStoreResponse, ApiError> {
        let access = store_access(stored);
        let recoveries = || self.recoveries.lock();
        recoveries().retain(|recovery| recovery.paused.elapsed() < UNDELETE_PAUSE_MAX);
        let cursor = recoveries()
            .iter()
            .find(|recovery| recovery.access == access)
            .map(|recovery| recovery.cursor.clone());
        let work = Work::Undelete(WorkerUndelete {
            limit_ms: UNDELETE_MS,
            cursor,
        });
        let result = self.ask(stored, work, deadline()).await?;
        let response = result.undeleted.unwrap_or_default();
        let cursor = result.undelete_cursor.unwrap_or_default();
        let mut recoveries = recoveries();
        recoveries.retain(|recovery| recovery.access != access);
        if response.incomplete {
            recoveries.push(Recovery {
                access,
                cursor,
                paused: Instant::now(),
            });
        } else if let Some(why) = cursor.failure {
            let message = format!("{}; all other files were tried", why.message);
            return Err(shown(stored, code_of(&why), &message));
        }
        Ok(response)
    }

    /// Runs a worker outside the concurrency limit, so that users' calls cannot delay it.
    pub(super) async fn run(
        &self,
        stored: &StoredBackupStore,
        work: Work,
        input: Vec<u8>,
        until: Instant,
    ) -> Result<WorkerResult, ApiError> {
        let result = self.run_raw(stored, work, input, until).await?;
        result.map_err(|fault| shown(stored, fault.code, &fault.message))
    }

    /// Like [`Self::run`]. The outer error is a timeout. The inner one has the worker's own text, which teams must not see.
    pub(super) async fn run_raw(
        &self,
        stored: &StoredBackupStore,
        work: Work,
        input: Vec<u8>,
        until: Instant,
    ) -> Result<Result<WorkerResult, ApiError>, ApiError> {
        let access = match work {
            Work::SaveFile(_) | Work::Maintain(_) => store_access(stored),
            _ => prompt_access(stored),
        };
        let request = WorkerRequest {
            store: Some(access),
            work: Some(work),
            ..WorkerRequest::default()
        };
        let running = match self.workers.get() {
            Some(workers) => workers.run(request, input),
            None => BackupWorkers::run(&Installed, request, input),
        };
        let Ok(result) = timeout_at(until, running).await else {
            let message = format!(
                "backup store {} has not answered in time; try again",
                name_of(stored)
            );
            return Err(ApiError::new(Code::StoreUnreachable, message));
        };
        Ok(result)
    }
}
