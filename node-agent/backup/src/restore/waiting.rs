//! A store whose reads wait while it is away, so that a restore continues where it has stopped.
//!
//! A store is away if it does not answer, or if it has no key check: storage that is not mounted looks empty. One thread
//! probes for its return, and the others wait for that thread. Writes and locks never wait, because a restore needs neither.

use std::io::{self, Write};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use drover_proto::v1::StoreAccess;
use drover_proto::{ApiError, Code};

use crate::job::Job;
use crate::repository::{has_key_check, lost_key_check};
use crate::store::{self, FileKind, ListedFile, Location, Store};
use crate::tasks::Progress;

const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);

pub struct WaitingStore {
    access: StoreAccess,
    /// How long each read waits.
    wait: Duration,
    retry: Duration,
    progress: Progress,
    /// Replaced after an outage, because an open store remembers that its mount has hung.
    current: Mutex<Arc<dyn Store>>,
    probing: Mutex<()>,
    /// Whether the current outage is in the log.
    is_logged: AtomicBool,
}

impl WaitingStore {
    pub fn new(job: &Job, access: &StoreAccess, wait: Duration) -> Self {
        Self {
            access: access.clone(),
            wait,
            retry: job.timing.retry,
            progress: job.progress.clone(),
            current: Mutex::new(job.store.clone()),
            probing: Mutex::new(()),
            is_logged: AtomicBool::new(false),
        }
    }

    fn current(&self) -> Arc<dyn Store> {
        self.current
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    fn read<T>(
        &self,
        kind: FileKind,
        is_absent: fn(&T) -> bool,
        read: impl Fn(&dyn Store) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let (begun, mut was_present) = (Instant::now(), false);
        loop {
            let store = self.current();
            let outcome = read(&*store);
            let outage = match &outcome {
                _ if kind == FileKind::Lock => return outcome,
                Ok(found) if !is_absent(found) => {
                    self.is_logged.store(false, Ordering::Relaxed);
                    self.progress.step();
                    return outcome;
                }
                Err(error) if error.code == Code::StoreUnreachable => Some(error.clone()),
                // The store has already ruled out an outage.
                Err(error) if error.code == Code::BackupDamaged => {
                    self.progress.step();
                    return outcome;
                }
                _ => self.outage(&*store)?,
            };
            // Believe an absence or a refusal only if the store was present both before and after it.
            was_present = match outage {
                None if was_present => return outcome,
                None => true,
                Some(cause) => {
                    self.await_return(&store, begun, outcome.err().unwrap_or(cause))?;
                    false
                }
            };
        }
    }

    /// Why the store is away, if it is. Fails if waiting would not help.
    fn outage(&self, store: &dyn Store) -> Result<Option<ApiError>, ApiError> {
        // A folder below a mount point disappears with the mount.
        let is_folder = matches!(Location::of(&self.access), Ok(Location::Folder(_)));
        match has_key_check(store) {
            Ok(true) => Ok(None),
            Ok(false) => Ok(Some(lost_key_check())),
            Err(error) if error.code == Code::StoreUnreachable || is_folder => Ok(Some(error)),
            Err(error) => Err(error),
        }
    }

    /// Waits until a store that is present has replaced `failed`. Fails with `cause` when the read's time is over.
    fn await_return(&self, failed: &Arc<dyn Store>, begun: Instant, cause: ApiError) -> Result<(), ApiError> {
        let _probing = self.probing.lock().unwrap_or_else(PoisonError::into_inner);
        while begun.elapsed() < self.wait {
            if !Arc::ptr_eq(failed, &self.current()) {
                return Ok(());
            }
            if !self.is_logged.swap(true, Ordering::Relaxed) {
                let _ = writeln!(io::stderr(), "a restore is waiting for the store: {cause}");
            }
            self.progress.step();
            thread::sleep(begun.elapsed().clamp(PAUSE_MIN, PAUSE_MAX));
            let reopened = Arc::new(store::open_with_retry_time(&self.access, self.retry)?);
            if self.outage(&*reopened)?.is_none() {
                *self.current.lock().unwrap_or_else(PoisonError::into_inner) = reopened;
            }
        }
        Err(cause)
    }
}

impl Store for WaitingStore {
    fn get(
        &self,
        repository: &str,
        kind: FileKind,
        name: &str,
        range: Range<u64>,
    ) -> Result<Option<Vec<u8>>, ApiError> {
        self.read(kind, Option::is_none, |store| {
            store.get(repository, kind, name, range.clone())
        })
    }

    fn list(&self, repository: &str, kind: FileKind) -> Result<Vec<ListedFile>, ApiError> {
        self.read(kind, Vec::is_empty, |store| store.list(repository, kind))
    }

    fn create(&self, repository: &str) -> Result<(), ApiError> {
        self.current().create(repository)
    }

    fn put(&self, repository: &str, kind: FileKind, name: &str, content: Vec<u8>) -> Result<(), ApiError> {
        self.current().put(repository, kind, name, content)
    }

    fn delete(&self, repository: &str, kind: FileKind, name: &str) -> Result<(), ApiError> {
        self.current().delete(repository, kind, name)
    }

    fn register_vm(&self, uuid: &str) -> Result<(), ApiError> {
        self.current().register_vm(uuid)
    }

    fn list_vms(&self) -> Result<Vec<String>, ApiError> {
        self.current().list_vms()
    }
}
