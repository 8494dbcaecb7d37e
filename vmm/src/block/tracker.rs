//! Tracks the changed blocks of a disk for its backups.

use std::sync::Mutex;

use drover_backup_protocol::tracking::{BackupInstant, ChangedBlocks, Tracking};

/// The sets of one disk.
#[derive(Debug, Default)]
pub(super) struct Tracker(Mutex<Tracking>);

impl Tracker {
    pub(super) fn mark(&self, at: u64, len: u64) {
        self.0
            .lock()
            .expect("no holder of this lock panics")
            .mark(at, len);
    }

    pub(super) fn begin_instant(&self, at: &BackupInstant, disk_bytes: u64) -> Result<ChangedBlocks, String> {
        let mut tracking = self.0.lock().expect("no holder of this lock panics");
        tracking.begin_instant(at, disk_bytes)
    }
}
