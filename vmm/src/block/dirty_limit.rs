//! Bounds the dirty pages that a VM's disks keep in the host's page cache.
//!
//! They count against the VMM's control group, and on NFS the kernel limits them only for the whole host. A guest that
//! writes faster than its storage would fill the group until the kernel stalls or kills the VMM. So a write that would
//! exceed its disk's share of the limit first syncs the file. The requests in progress at that moment come on top.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use super::reserve::page_bytes;

/// The limit of all disks together, bytes: a quarter of the smallest overhead that an agent allows a VMM.
pub const DIRTY_BYTES_MAX: u64 = 64 << 20;

/// The writable files of this process, which has one VM.
static FILES: AtomicU64 = AtomicU64::new(0);

/// The share of one file.
#[derive(Debug)]
pub struct DirtyLimit {
    /// Bytes of the pages of all writes so far.
    written: AtomicU64,
    /// The value of `written` when the last successful sync began.
    synced: AtomicU64,
    /// Held by the write that syncs; the others wait for it.
    syncing: Mutex<()>,
}

impl DirtyLimit {
    pub fn new() -> Self {
        FILES.fetch_add(1, Ordering::Relaxed);
        Self {
            written: AtomicU64::new(0),
            synced: AtomicU64::new(0),
            syncing: Mutex::new(()),
        }
    }

    /// Counts a write of `len` bytes at `at` unless it would exceed the share. Returns whether it was counted.
    pub fn try_count(&self, at: u64, len: u64) -> bool {
        let add = |written: u64| Some(written + page_bytes(at, len)).filter(|&end| !self.exceeds(end));
        self.written
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, add)
            .is_ok()
    }

    fn exceeds(&self, written: u64) -> bool {
        let share = DIRTY_BYTES_MAX / FILES.load(Ordering::Relaxed);
        written.saturating_sub(self.synced.load(Ordering::SeqCst)) > share
    }

    /// Called before `len` bytes are written at `at`; calls `sync` if they would exceed the share.
    pub fn before_write(&self, at: u64, len: u64, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let bytes = page_bytes(at, len);
        let end = self.written.fetch_add(bytes, Ordering::SeqCst) + bytes;
        if !self.exceeds(end) {
            return Ok(());
        }
        let _alone = self.syncing.lock().unwrap_or_else(PoisonError::into_inner);
        if self.exceeds(end) {
            self.sync_by(sync)
        } else {
            Ok(())
        }
    }

    /// Calls `sync`, which makes the pages of all earlier writes clean.
    pub fn sync_by(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let written = self.written.load(Ordering::SeqCst);
        sync()?;
        self.synced.fetch_max(written, Ordering::SeqCst);
        Ok(())
    }
}

impl Drop for DirtyLimit {
    fn drop(&mut self) {
        FILES.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::memory::backing::PAGE;

    #[test]
    fn small_writes_to_many_disks_stay_below_the_limit_together() {
        let disks: Vec<_> = (0..8).map(|_| (DirtyLimit::new(), Cell::new(0))).collect();
        let mut most = 0;
        for page in 0..2 * DIRTY_BYTES_MAX / PAGE {
            for (limit, dirty) in &disks {
                let sync = || {
                    dirty.set(0);
                    Ok(())
                };
                limit.before_write(page * PAGE, 512, sync).unwrap();
                dirty.set(dirty.get() + PAGE);
            }
            most = most.max(disks.iter().map(|(_, dirty)| dirty.get()).sum());
        }
        assert!(most <= DIRTY_BYTES_MAX + 8 * PAGE, "{most} bytes");
    }

    #[test]
    fn a_guest_that_flushes_needs_no_further_sync_and_a_failed_one_frees_nothing() {
        let limit = DirtyLimit::new();
        let fails = || Err(io::Error::other("full"));
        for _ in 0..2 * DIRTY_BYTES_MAX / PAGE {
            limit.before_write(0, PAGE, fails).unwrap();
            limit.sync_by(|| Ok(())).unwrap();
        }
        limit.before_write(0, DIRTY_BYTES_MAX + 1, fails).unwrap_err();
        limit.before_write(0, PAGE, fails).unwrap_err();
    }
}
