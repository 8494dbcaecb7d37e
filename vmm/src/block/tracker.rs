//! Tracks the changed blocks of a disk for its backups ([`drover_backup_protocol::tracking`]).
//!
//! Writers only set [`RecentMarks`]. Whoever needs the sets first brings them up to date: it adds those marks and any growth,
//! and drops the sets if there is a doubt about them. So a write costs the same for any number of sets.

use std::fmt;
use std::sync::{Mutex, MutexGuard};

use drover_backup_protocol::tracking::{
    BackupInstant, ChangedBlocks, Record, Token, Tracking, Update, check_last_writer, file_stamp,
};

use super::backend::Backend;
use super::recent_marks::RecentMarks;

const WRITES_LOST: &str = "the disk's storage has failed, and may have lost writes";

#[derive(Default)]
struct State {
    tracking: Tracking,
    /// For sets from a record: the token that this run's first claim must have replaced.
    predecessor: Option<Token>,
    /// The target of a migration has the same sets, and lacks only the recent marks.
    is_sent: bool,
}

/// The sets of one disk, and its recent marks.
#[derive(Default)]
pub(super) struct Tracker {
    recent: RecentMarks,
    state: Mutex<State>,
}

impl fmt::Debug for Tracker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tracker")
    }
}

impl Tracker {
    /// Called before `len` bytes at offset `at` change.
    pub(super) fn mark(&self, at: u64, len: u64) {
        self.recent.mark(at, len);
    }
}

/// A disk's tracker, with what it needs to know of the disk.
pub(crate) struct TrackedDisk<'a> {
    pub(super) tracker: &'a Tracker,
    pub(super) backend: &'a dyn Backend,
    pub(super) bytes: u64,
    pub(super) read_only: bool,
}

impl TrackedDisk<'_> {
    fn state(&self) -> MutexGuard<'_, State> {
        self.tracker.state.lock().expect("no holder of this lock panics")
    }

    /// Whether the disk's changes are marked.
    pub(crate) fn is_active(&self) -> bool {
        self.tracker.recent.is_started()
    }

    /// Makes the marks follow sets that have changed. While requests are in progress, sets may only have been dropped or grown.
    fn on_changed(&self, state: &mut State) {
        state.is_sent = false;
        match state.tracking.is_active() {
            true => self.tracker.recent.start(state.tracking.disk_bytes()),
            false => self.tracker.recent.stop(),
        }
    }

    /// Brings the sets up to date, and returns the marks that were added to them.
    fn update(&self, state: &mut State) -> Vec<(usize, u64)> {
        if !state.tracking.is_active() {
            return Vec::new();
        }
        let marks = self.tracker.recent.take();
        for (index, bits) in &marks {
            state.tracking.mark_word(*index, *bits);
        }
        if let Err(reason) = self.check(state.predecessor.take()) {
            state.tracking = Tracking::lost(reason);
            self.on_changed(state);
        } else if state.tracking.disk_bytes() != self.bytes {
            state.tracking.resize(self.bytes);
            self.on_changed(state);
        }
        marks
    }

    fn check(&self, predecessor: Option<Token>) -> Result<(), &'static str> {
        if let Some(recorded) = predecessor {
            let unknown = "the disk's storage did not confirm its previous writer in time";
            let replaced = self.backend.replaced_token().ok_or(unknown)?;
            check_last_writer(recorded, replaced)?;
        }
        self.backend.check_synced().map_err(|_| WRITES_LOST)
    }

    /// See `Disk::begin_backup_instant`.
    pub(crate) fn begin_instant(&self, at: &BackupInstant) -> Result<ChangedBlocks, String> {
        if self.read_only && self.backend.is_external() {
            return Err("others may write to a read-only disk on an external NBD export".to_owned());
        }
        let mut state = self.state();
        self.update(&mut state);
        let changed = match self.backend.check_synced() {
            Ok(()) => state.tracking.begin_instant(at, self.bytes),
            // The backup may read data from the page cache that never reaches the disk.
            Err(_) => Err(WRITES_LOST.to_owned()),
        };
        self.on_changed(&mut state);
        changed
    }

    /// Sets the tracking of a disk whose VM has not run here yet.
    pub(crate) fn install(&self, tracking: Tracking) {
        let mut state = self.state();
        (state.tracking, state.predecessor) = (tracking, None);
        self.on_changed(&mut state);
    }

    /// Continues with the sets of a record, provided that this run's claim replaces its token. The disk must be probed, and
    /// must not have been acquired yet.
    pub(crate) fn resume(&self, record: Record) {
        let is_active = record.tracking.is_active();
        self.install(record.tracking);
        if is_active {
            self.state().predecessor = Some(record.token);
            self.backend.ask_for_replaced_token();
        }
    }

    /// Flushes the disk, and returns the record for its next run; `None` if there is none to keep. The disk must never change
    /// again in this run. Blocks on storage.
    pub(crate) fn finish(&self) -> Option<Record> {
        let token = self
            .backend
            .own_token()
            .filter(|_| self.is_active() && !self.read_only)?;
        let flushed = self.backend.sync().and_then(|()| {
            let file = self.backend.file(false)?;
            file.map(|file| file.metadata()).transpose()
        });
        let mut state = self.state();
        self.update(&mut state);
        state.is_sent = false;
        let (stamp, tracking) = match flushed {
            Ok(metadata) => (metadata.as_ref().map(file_stamp), state.tracking.clone()),
            Err(error) => {
                tracing::warn!(%error, "the changed blocks of a disk are not kept, because it cannot be flushed");
                return None;
            }
        };
        Some(Record {
            token,
            stamp: stamp.unwrap_or_default(),
            tracking,
        })
    }

    /// What the target of a migration lacks, if anything. The sets stay complete here, so an abort needs no step.
    pub(crate) fn next_update(&self, is_first: bool) -> Option<Update> {
        let mut state = self.state();
        let marks = self.update(&mut state);
        if !std::mem::replace(&mut state.is_sent, true) || is_first {
            return Some(Update::Whole(state.tracking.clone()));
        }
        (!marks.is_empty()).then_some(Update::Marks(marks))
    }

    /// Applies an update from the source of a migration.
    pub(crate) fn apply(&self, update: Update) {
        match update {
            Update::Whole(tracking) => self.install(tracking),
            Update::Marks(marks) => {
                let mut state = self.state();
                for (index, bits) in marks {
                    state.tracking.mark_word(index, bits);
                }
            }
        }
    }
}
