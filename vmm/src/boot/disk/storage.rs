//! Bounded read access to a disk.
//!
//! The guest can write anything to its disk. So every read costs steps, and the whole search has a budget of them: a
//! file system with cyclic references exhausts it, and is reported as damaged.

use crate::block::storage::{Storage, damaged};
use std::cell::Cell;
use std::io;

/// Bytes read for one step; each read costs one more.
const STEP_BYTES: u64 = 4096;
/// Budget of one search: the largest kernel and the largest initial RAM disk take two thirds.
const STEPS_MAX: u64 = 1 << 19;

/// The disk during a search.
pub struct BoundedStorage<'a> {
    storage: &'a dyn Storage,
    steps: Cell<u64>,
}

impl<'a> BoundedStorage<'a> {
    /// Starts a search.
    pub fn new(storage: &'a dyn Storage) -> Self {
        Self {
            storage,
            steps: Cell::new(STEPS_MAX),
        }
    }

    /// The whole disk.
    pub fn whole(&self) -> Window<'_> {
        Window {
            disk: self,
            start: 0,
            bytes: self.storage.bytes(),
        }
    }
}

/// A part of a disk.
#[derive(Clone, Copy)]
pub struct Window<'a> {
    disk: &'a BoundedStorage<'a>,
    start: u64,
    bytes: u64,
}

impl Window<'_> {
    /// The `bytes` from `start` on, if they are within.
    pub fn part(&self, start: u64, bytes: u64) -> Option<Self> {
        let within = start.checked_add(bytes)? <= self.bytes;
        within.then_some(Self {
            disk: self.disk,
            start: self.start + start,
            bytes,
        })
    }

    /// How many bytes it has.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Fills `out` with the bytes from `at` on.
    ///
    /// # Errors
    /// The range is not completely inside, cannot be read, or the budget is exhausted.
    pub fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        let len = out.len() as u64;
        if at.checked_add(len).is_none_or(|end| end > self.bytes) {
            return Err(damaged(format!(
                "{len} bytes at offset {at} are beyond the end of the disk or partition at {}",
                self.bytes
            )));
        }
        let left = self.disk.steps.get().checked_sub(1 + len / STEP_BYTES);
        let left =
            left.ok_or_else(|| damaged("the disk's metadata needs too many reads, and may be damaged"))?;
        self.disk.steps.set(left);
        self.disk.storage.read_at(out, self.start + at)
    }

    /// The `N` bytes from `at` on.
    pub fn array<const N: usize>(&self, at: u64) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.read_at(&mut bytes, at)?;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_stay_inside_their_window_and_exhaust_the_budget() {
        let bytes: Vec<u8> = (0..100).collect();
        let slice = bytes.as_slice();
        let disk = BoundedStorage::new(&slice);
        let part = disk.whole().part(10, 20).unwrap();
        assert_eq!(part.array::<3>(17).unwrap(), [27, 28, 29]);
        assert!(part.array::<3>(18).is_err() && part.array::<1>(u64::MAX).is_err());
        assert!(part.part(10, 11).is_none() && part.part(u64::MAX, 2).is_none());
        let read = (0..).take_while(|_| part.array::<1>(0).is_ok()).count();
        assert_eq!(read as u64, STEPS_MAX - 1);
    }
}
