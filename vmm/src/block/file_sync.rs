//! Syncs a file, and never forgets a failure.
//!
//! The kernel reports once that pages could not be written, and may then treat them as clean (fsync(2)): the next
//! sync succeeds although they are lost. So after the first failure nothing is synced any more, until another run
//! opens the file again.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};

use vmm_sys_util::eventfd::EventFd;

/// The syncs of one file.
#[derive(Debug, Default)]
pub struct FileSync {
    /// Number of requested syncs. The kernel reports a failure to only one of several parallel syncs, so there is one
    /// at a time, for all requests made before it.
    requested: AtomicU64,
    synced: Mutex<u64>,
    failure: OnceLock<String>,
    changed_event: OnceLock<EventFd>,
}

impl FileSync {
    /// Syncs `file`: on return all earlier writes are on the storage.
    ///
    /// # Errors
    /// The first error that ever occurred.
    pub fn sync(&self, file: &File) -> io::Result<()> {
        self.sync_by(|| file.sync_data())
    }

    fn sync_by(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let own_request = self.requested.fetch_add(1, Ordering::SeqCst) + 1;
        let mut synced = self.synced.lock().expect("no holder of this lock panics");
        self.check_synced()?;
        if *synced >= own_request {
            return Ok(());
        }
        let requested = self.requested.load(Ordering::SeqCst);
        if let Err(error) = sync() {
            self.fail(&error);
            return Err(error);
        }
        *synced = requested;
        Ok(())
    }

    /// Earlier writes may be lost because of `error`: no later sync succeeds.
    pub fn fail(&self, error: &io::Error) {
        self.failure.get_or_init(|| error.to_string());
        let notified = self.changed_event.get().map(|event| event.write(1));
        if let Some(Err(error)) = notified {
            tracing::error!(%error, "the failed sync of a disk is reported late");
        }
    }

    /// `changed_event` is written when a sync fails for the first time.
    pub fn set_changed_event(&self, changed_event: EventFd) {
        // Set once, when the VM gets the disk.
        let _ = self.changed_event.set(changed_event);
    }

    /// The first error of a sync, if any.
    pub fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    /// Checks that every sync so far has succeeded.
    ///
    /// # Errors
    /// The first failure.
    pub fn check_synced(&self) -> io::Result<()> {
        self.failure().map_or(Ok(()), |failure| {
            Err(io::Error::other(format!(
                "earlier writes may be lost, because the disk could not be synced: {failure}"
            )))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[test]
    fn after_a_failure_nothing_is_synced_any_more() {
        let medium = FileSync::default();
        medium.sync_by(|| Ok(())).unwrap();
        medium
            .sync_by(|| Err(io::Error::from_raw_os_error(libc::EIO)))
            .unwrap_err();
        let error = medium.sync_by(|| unreachable!("it is asked again")).unwrap_err();
        assert!(error.to_string().contains("os error 5"), "{error}");
        assert!(medium.check_synced().is_err());
    }

    #[test]
    fn each_of_many_parallel_requests_is_covered_by_a_later_sync() {
        const THREADS: usize = 8;
        const ROUNDS: usize = 200;
        let (medium, written, on_medium) = (FileSync::default(), AtomicUsize::new(0), AtomicUsize::new(0));
        std::thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| {
                    for _ in 0..ROUNDS {
                        let own_request = written.fetch_add(1, Ordering::SeqCst) + 1;
                        let sync = || {
                            on_medium.store(written.load(Ordering::SeqCst), Ordering::SeqCst);
                            Ok(())
                        };
                        medium.sync_by(sync).unwrap();
                        assert!(on_medium.load(Ordering::SeqCst) >= own_request);
                    }
                });
            }
        });
    }
}
