//! Keeps changes of one block apart, on storage whose blocks are larger than the guest's sectors.
//!
//! A write of a partial block reads the rest and writes it back, which would undo another write in between.

use std::ops::Range;
use std::sync::{Condvar, Mutex, MutexGuard};

use super::SECTOR;

/// The ranges that are being changed: at most one for each request in flight.
#[derive(Debug, Default)]
pub(super) struct BlockLocks {
    locked: Mutex<Vec<Range<u64>>>,
    unlocked: Condvar,
}

/// A range, which is locked until this is dropped. `None`: the storage needs no lock.
pub(super) struct LockedBlocks<'a>(Option<(&'a BlockLocks, Range<u64>)>);

impl BlockLocks {
    fn locked(&self) -> MutexGuard<'_, Vec<Range<u64>>> {
        self.locked.lock().expect("no holder of this lock panics")
    }

    /// Locks the blocks of `block_bytes` that `range` touches. `None`: one is locked, and `may_wait` is false.
    pub(super) fn lock(
        &self,
        range: Range<u64>,
        block_bytes: u64,
        may_wait: bool,
    ) -> Option<LockedBlocks<'_>> {
        if block_bytes <= SECTOR || range.is_empty() {
            return Some(LockedBlocks(None));
        }
        let own = range.start / block_bytes..range.end.div_ceil(block_bytes);
        let mut locked = self.locked();
        while locked
            .iter()
            .any(|other| other.start < own.end && own.start < other.end)
        {
            if !may_wait {
                return None;
            }
            locked = self.unlocked.wait(locked).expect("no holder of this lock panics");
        }
        locked.push(own.clone());
        Some(LockedBlocks(Some((self, own))))
    }
}

impl Drop for LockedBlocks<'_> {
    fn drop(&mut self) {
        if let Some((locks, own)) = &self.0 {
            locks.locked().retain(|other| other != own);
            locks.unlocked.notify_all();
        }
    }
}
