//! The leader's requests to backup stores, with concurrency limits and timeouts.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{
    StoreAccess, StoredBackupStore, UndeleteBackupStoreResponse, UndeleteCursor, WorkerRequest, WorkerResult,
    WorkerUndelete,
};
use drover_proto::{ApiError, Code};
use drover_state::backups::{store_access, store_fault};
use drover_state::limits::REASON_BYTES_MAX;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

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
pub(super) const KEY_CHECK: &str = "key-check";

/// The deadline for a call that begins now.
pub(super) fn deadline() -> Instant {
    Instant::now() + STORE_TIME
}

pub(super) fn name_of(stored: &StoredBackupStore) -> &str {
    stored.store.as_ref().map_or("", |store| store.name.as_str())
}

/// Builds a user-facing error from a worker's message, which is sanitized because it may quote a server or repository.
pub(super) fn shown(stored: &StoredBackupStore, code: Code, message: &str) -> ApiError {
    let printable = message.chars().filter(|character| !character.is_control());
    let message: String = printable.take(REASON_BYTES_MAX).collect();
    store_fault(name_of(stored), ApiError::new(code, message))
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
}

impl Default for Stores {
    fn default() -> Self {
        Self {
            workers: OnceLock::new(),
            places: Semaphore::new(WORKERS_MAX),
            recoveries: Mutex::default(),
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
        let Ok(_place) = timeout_at(until, self.places.acquire()).await else {
            let message = "too many requests wait for backup stores; try again";
            return Err(ApiError::new(Code::Overloaded, message));
        };
        self.run(stored, work, Vec::new(), until).await
    }

    /// Recovers deleted files until the call's time limit, resuming where the previous call stopped.
    pub(super) async fn undelete(
        &self,
        stored: &StoredBackupStore,
    ) -> Result<UndeleteBackupStoreResponse, ApiError> {
        let access = store_access(stored);
        let recoveries = || self.recoveries.lock().expect("the lock is never poisoned");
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
            return Err(shown(
                stored,
                Code::parse(&why.code).unwrap_or(Code::Internal),
                &message,
            ));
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
        let request = WorkerRequest {
            store: Some(store_access(stored)),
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
        result.map_err(|fault| shown(stored, fault.code, &fault.message))
    }
}
