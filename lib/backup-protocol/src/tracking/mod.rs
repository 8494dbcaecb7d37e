//! Changed-block tracking: which blocks of a disk may differ from its earlier backups.
//!
//! **Every block that differs from the disk's content at a set's instant is in that set.** Sets only grow, and where that
//! cannot be ensured they are dropped. So tracking needs no commit: the repository says which backup exists, and the disk
//! either has the set of its instant or is read completely.

mod changed_blocks;
mod encoding;
mod record;
#[cfg(test)]
mod tests;

pub use self::changed_blocks::{ChangedBlocks, WORD_BLOCKS, words_of};
pub use self::encoding::Update;
pub use self::record::{RECORD_BYTES_MAX, RECORDS_FILE, Record, Token, check_last_writer, file_stamp};
use crate::{DISK_BYTES_MAX, block_bytes};

/// The most stores for which a disk is tracked. Each has two sets of at most 2 MiB.
pub const STORES_MAX: usize = 4;
const SETS_MAX: usize = 2 * STORES_MAX;
/// The longest name of a store or an instant, and the longest reason for a loss, in bytes.
const TEXT_BYTES_MAX: usize = 255;

/// The instant of a backup, as one disk sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupInstant {
    /// The name of the store.
    pub store: String,
    /// `WorkerReady.base`. Empty: there is none.
    pub base: String,
    /// `WorkerReady.instant`.
    pub instant: String,
    /// The disk's slot.
    pub slot: u32,
}

/// The blocks that have changed since the disk was backed up in a slot at an instant.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Set {
    store: String,
    instant: String,
    slot: u32,
    changed: ChangedBlocks,
}

/// The sets of one disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tracking {
    disk_bytes: u64,
    /// The sets of a store are adjacent, and the store of the latest instant is last.
    sets: Vec<Set>,
    /// Why sets were last dropped. Empty: none were.
    loss: String,
}

impl Tracking {
    /// No sets, for a reason that users can read, such as "the VM was not stopped cleanly".
    pub fn lost(reason: &str) -> Self {
        let fitting = |(at, letter): &(usize, char)| at + letter.len_utf8() <= TEXT_BYTES_MAX;
        let letters = reason.char_indices().take_while(fitting);
        Self {
            loss: letters.map(|(_, letter)| letter).collect(),
            ..Self::default()
        }
    }

    /// Whether there is a set, so that changes must be marked.
    pub fn is_active(&self) -> bool {
        !self.sets.is_empty()
    }

    /// The size of the disk in bytes, as of the last [`Self::resize`].
    pub fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// Adds the blocks of `len` bytes at offset `at` to all sets.
    pub fn mark(&mut self, at: u64, len: u64) {
        self.sets.iter_mut().for_each(|set| set.changed.mark(at, len));
    }

    /// Adds the blocks of one [word](words_of) to all sets. Ignores blocks beyond the disk.
    pub fn mark_word(&mut self, index: usize, bits: u64) {
        for set in &mut self.sets {
            set.changed.add_word(index, bits);
        }
    }

    /// Sets the disk's size. A new range is marked; a smaller size or another block size drops the sets.
    pub fn resize(&mut self, disk_bytes: u64) {
        if self.is_active() && disk_bytes != self.disk_bytes {
            if disk_bytes < self.disk_bytes {
                *self = Self::lost("the disk has become smaller");
            } else if disk_bytes > DISK_BYTES_MAX || block_bytes(disk_bytes) != block_bytes(self.disk_bytes) {
                *self = Self::lost("the disk has grown so much that it needs larger blocks");
            }
            self.sets.iter_mut().for_each(|set| set.changed.grow(disk_bytes));
        }
        self.disk_bytes = disk_bytes;
    }

    /// Begins a set for the instant, and drops the store's other sets except that of the base. Returns the blocks that have
    /// changed since the base. The disk has `disk_bytes`, and must not change during the call.
    ///
    /// # Errors
    /// Why the whole disk must be read. The new set is begun then too.
    pub fn begin_instant(&mut self, at: &BackupInstant, disk_bytes: u64) -> Result<ChangedBlocks, String> {
        self.resize(disk_bytes);
        let is_valid = |name: &str| (1..=TEXT_BYTES_MAX).contains(&name.len());
        if !is_valid(&at.store) || !is_valid(&at.instant) || disk_bytes > DISK_BYTES_MAX {
            return Err("the disk or the backup's name is too large to be tracked".to_owned());
        }
        let (mut own, others): (Vec<_>, Vec<_>) = self.sets.drain(..).partition(|set| set.store == at.store);
        self.sets = others;
        let missing = if own.iter().any(|set| set.instant == at.base) {
            "the disk had another slot in the last backup"
        } else if own.len() > 1 {
            "the disk's tracking does not reach back to the last backup in the store"
        } else if self.loss.is_empty() {
            "the disk's changes since the last backup are unknown, as after a crash, a restore or attaching the disk"
        } else {
            self.loss.as_str()
        };
        own.retain(|set| set.slot == at.slot && (set.instant == at.base || set.instant == at.instant));
        let base = own.iter().find(|set| set.instant == at.base);
        let changed = base
            .map(|set| set.changed.clone())
            .ok_or_else(|| missing.to_owned());
        // After a repeated instant the backup may have either content, and the older set covers both.
        if own.iter().all(|set| set.instant != at.instant) {
            own.push(Set {
                store: at.store.clone(),
                instant: at.instant.clone(),
                slot: at.slot,
                changed: ChangedBlocks::new(disk_bytes),
            });
        }
        self.sets.append(&mut own);
        self.drop_oldest_store();
        changed
    }

    fn drop_oldest_store(&mut self) {
        if self.sets.chunk_by(|one, other| one.store == other.store).count() > STORES_MAX {
            let oldest = self.sets[0].store.clone();
            self.sets.retain(|set| set.store != oldest);
            self.loss = format!("a disk is tracked for at most {STORES_MAX} stores");
        }
    }
}
