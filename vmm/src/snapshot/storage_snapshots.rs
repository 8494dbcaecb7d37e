//! Disks whose storage takes their snapshot, so that nothing is copied. That may take a second, so the guest runs meanwhile,
//! and only its changes of these disks wait.
//!
//! The manifest does not list them: their digests would have to be computed from all their data.

use std::io;
use std::sync::Arc;

use drover_proto::{ApiError, Code};

use super::write_queue::WriteQueue;
use crate::block::SECTOR;
use crate::block::disk::Disk;

/// A requested snapshot of one disk.
pub(crate) struct StorageSnapshot {
    pub(crate) slot: u32,
    pub(crate) disk: Arc<Disk>,
    /// The number in the id of the VM's snapshot.
    pub(crate) number: u64,
}

/// Holds all changes of the disks until it is dropped.
pub(crate) struct FrozenDisks<'a>(&'a [StorageSnapshot]);

impl<'a> FrozenDisks<'a> {
    /// No request may be in progress.
    pub(crate) fn new(snapshots: &'a [StorageSnapshot]) -> Self {
        snapshots.iter().for_each(|one| one.disk.set_frozen(true));
        Self(snapshots)
    }

    /// Takes the snapshots, all at once. A retake replaces those of earlier attempts, which are of other instants.
    pub(crate) fn take_snapshots(self, queue: &WriteQueue, is_retake: bool) -> Result<(), ApiError> {
        std::thread::scope(|scope| {
            for StorageSnapshot { disk, number, .. } in self.0 {
                let fail = move |error: io::Error| {
                    let message = format!(
                        "the storage of disk {} failed to take a snapshot: {error}",
                        disk.path().display()
                    );
                    let code = match error.kind() {
                        io::ErrorKind::TimedOut => Code::PoolStalled,
                        _ => Code::SnapshotFailed,
                    };
                    queue.fail(ApiError::new(code, message));
                };
                let take = move || {
                    drover_failpoints::pause_point("snapshot.disk_frozen");
                    disk.take_snapshot(*number, is_retake).unwrap_or_else(fail);
                };
                let thread = std::thread::Builder::new().name("snap-disk".to_owned());
                thread.spawn_scoped(scope, take).map_or_else(fail, drop);
                queue.expect(disk.sectors() * SECTOR);
                queue.add_zero_bytes(disk.sectors() * SECTOR);
            }
        });
        queue.check()
    }
}

impl Drop for FrozenDisks<'_> {
    fn drop(&mut self) {
        self.0.iter().for_each(|one| one.disk.set_frozen(false));
    }
}
