//! Copies a disk at one instant while its guest keeps writing: each block is copied before it changes.
//!
//! The guest's own writes are neither delayed, reordered nor redirected, and a flush keeps its meaning. The guest
//! only waits for one read of the old block and a buffer. If there is no buffer in time, the snapshot fails, and the
//! write continues.
//!
//! Why not a reflink (`FICLONE`) at the instant, which some file systems have: the kernel first writes back the
//! file's pages in the page cache, during the pause, so the pause would depend on the disk's speed.

use std::sync::{Arc, Mutex, MutexGuard};

use drover_migration::codec::Run;
use drover_migration::vm::PageSet;
use drover_proto::{ApiError, Code};

use super::format::{BLOCK_BYTES, is_zero};
use super::write_queue::{WriteQueue, blocks};
use crate::block::SECTOR;
use crate::block::disk::{ChangeObserver, Disk};
use crate::run::gate::IoGate;

/// Most blocks of a hole that are skipped in one step.
const HOLE_BLOCKS: u64 = 4096;

struct Copied {
    set: PageSet,
    next: u64,
}

/// Copies a disk for a snapshot.
pub struct CopyBeforeWrite {
    disk: Arc<Disk>,
    bytes: u64,
    file_index: usize,
    queue: Arc<WriteQueue>,
    gate: Arc<IoGate>,
    /// Locked while a block is read, so that the block cannot change in the meantime.
    copied: Mutex<Copied>,
}

impl CopyBeforeWrite {
    /// Copies `disk` to the file `file_index`. It has to observe the disk from the instant of the snapshot on.
    pub fn new(disk: Arc<Disk>, file_index: usize, queue: Arc<WriteQueue>, gate: Arc<IoGate>) -> Self {
        let bytes = disk.sectors() * SECTOR;
        Self {
            disk,
            bytes,
            file_index,
            queue,
            gate,
            copied: Mutex::new(Copied {
                set: PageSet::empty(blocks(bytes)),
                next: 0,
            }),
        }
    }

    /// The disk's size at the instant, bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The disk.
    pub fn disk(&self) -> &Disk {
        &self.disk
    }

    fn copied(&self) -> MutexGuard<'_, Copied> {
        self.copied.lock().expect("no holder of this lock panics")
    }

    fn length(&self, block: u64) -> u64 {
        BLOCK_BYTES.min(self.bytes - block * BLOCK_BYTES)
    }

    fn copy(&self, copied: &mut Copied, block: u64, mut buffer: Vec<u8>) -> Result<(), ApiError> {
        let length = usize::try_from(self.length(block)).expect("a block fits");
        buffer.resize(length, 0);
        self.disk
            .read_at(&mut buffer, block * BLOCK_BYTES)
            .map_err(|error| {
                let message = format!("disk {}: {error}", self.disk.path().display());
                ApiError::new(Code::SnapshotFailed, message)
            })?;
        copied.set.insert(Run {
            first: block,
            count: 1,
        });
        if is_zero(&buffer) {
            self.queue.add_zero_bytes(buffer.len() as u64);
            self.queue.return_buffer(buffer);
        } else {
            self.queue.push(self.file_index, block, buffer);
        }
        Ok(())
    }

    /// Skips a hole at `block`, below `end`; its blocks count as copied. Returns their number.
    fn skip_hole(&self, copied: &mut Copied, block: u64, end: u64) -> u64 {
        let most = end.min(block + HOLE_BLOCKS);
        let until = block * BLOCK_BYTES + self.disk.hole_length(block * BLOCK_BYTES);
        let whole = if until >= self.bytes {
            blocks(self.bytes)
        } else {
            until / BLOCK_BYTES
        };
        let holes = (block..most.min(whole)).take_while(|block| !copied.set.contains(*block));
        let count = holes.count() as u64;
        copied.set.insert(Run { first: block, count });
        let passed: u64 = (block..block + count).map(|block| self.length(block)).sum();
        self.queue.add_zero_bytes(passed);
        count
    }

    /// Copies all blocks that have not changed, in order, until everything is copied.
    pub fn copy_all(&self, mut report: impl FnMut()) -> Result<(), ApiError> {
        let end = blocks(self.bytes);
        loop {
            report();
            let buffer = self.queue.await_spare_buffer()?;
            let mut copied = self.copied();
            while copied.next < end && copied.set.contains(copied.next) {
                copied.next += 1;
            }
            let next = copied.next;
            self.queue.advance_to(self.file_index, next);
            if next == end {
                self.queue.return_buffer(buffer);
                return Ok(());
            }
            if self.skip_hole(&mut copied, next, end) > 0 {
                self.queue.return_buffer(buffer);
            } else {
                self.copy(&mut copied, next, buffer)?;
            }
        }
    }

    fn copy_before(&self, at: u64, len: u64) -> Result<(), ApiError> {
        let end = blocks(at.saturating_add(len).min(self.bytes));
        let until = WriteQueue::buffer_deadline(self.gate.time_left());
        let mut copied = self.copied();
        let mut block = at / BLOCK_BYTES;
        while block < end {
            if copied.set.contains(block) {
                block += 1;
                continue;
            }
            let holes = self.skip_hole(&mut copied, block, end);
            if holes == 0 {
                let buffer = self.queue.buffer_until(until)?;
                self.copy(&mut copied, block, buffer)?;
            }
            block += holes.max(1);
        }
        Ok(())
    }
}

impl ChangeObserver for CopyBeforeWrite {
    fn before_change(&self, at: u64, len: u64) {
        if let Err(fault) = self.copy_before(at, len) {
            self.queue.fail(fault);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use proptest::prelude::*;

    use super::*;
    use crate::snapshot::snapshot_file::SnapshotFile;
    use crate::snapshot::write_queue::BUFFERS;
    use crate::sys::time::boottime_ns;

    #[derive(Clone, Debug)]
    enum Change {
        Write { at: u64, len: usize, byte: u8 },
        Discard { at: u64, len: u64 },
        Zero { at: u64, len: u64, unmap: bool },
    }

    /// Not a whole number of blocks.
    const SECTORS: u64 = 5 * BLOCK_BYTES / SECTOR + 3;

    fn change() -> impl Strategy<Value = Change> {
        let place = (0..SECTORS).prop_flat_map(|at| (Just(at * SECTOR), 1..=SECTORS - at));
        prop_oneof![
            (place.clone(), any::<u8>()).prop_map(|((at, sectors), byte)| Change::Write {
                at,
                len: (sectors * SECTOR) as usize,
                byte
            }),
            place.clone().prop_map(|(at, sectors)| Change::Discard {
                at,
                len: sectors * SECTOR
            }),
            (place, any::<bool>()).prop_map(|((at, sectors), unmap)| Change::Zero {
                at,
                len: sectors * SECTOR,
                unmap
            }),
        ]
    }

    fn apply(disk: &Disk, change: &Change) {
        match *change {
            Change::Write { at, len, byte } => disk.write_at(&vec![byte; len], at).unwrap(),
            Change::Discard { at, len } => disk.discard(at, len).unwrap(),
            Change::Zero { at, len, unmap } => disk.write_zeroes(at, len, unmap).unwrap(),
        }
    }

    fn gate() -> Arc<IoGate> {
        let gate = Arc::new(IoGate::default());
        gate.open(u64::MAX).unwrap();
        gate
    }

    fn disk(path: &Path) -> Arc<Disk> {
        std::fs::File::create(path)
            .unwrap()
            .set_len(SECTORS * SECTOR)
            .unwrap();
        Arc::new(Disk::open(path, false, "").unwrap())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn the_copy_has_the_old_content_and_the_disk_the_new_one(
            before in proptest::collection::vec(change(), 0..4),
            early in proptest::collection::vec(change(), 0..4),
            late in proptest::collection::vec(change(), 0..4),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let (path, twin) = (dir.path().join("disk"), dir.path().join("twin"));
            let (disk, twin_disk) = (disk(&path), disk(&twin));
            before.iter().for_each(|change| apply(&disk, change));
            let then = std::fs::read(&path).unwrap();
            let queue = Arc::new(WriteQueue::new().unwrap());
            let mut files = [SnapshotFile::create(dir.path(), "copy", SECTORS * SECTOR).unwrap()];
            let disk_copy = Arc::new(CopyBeforeWrite::new(disk.clone(), 0, queue.clone(), gate()));
            disk.set_observer(Some(disk_copy.clone()));
            early.iter().for_each(|change| apply(&disk, change));
            std::thread::scope(|scope| {
                let files = scope.spawn(|| queue.write(&mut files));
                let changes = scope.spawn(|| late.iter().for_each(|change| apply(&disk, change)));
                disk_copy.copy_all(|| {}).unwrap();
                changes.join().unwrap();
                queue.close();
                files.join().unwrap();
            });
            disk.set_observer(None);
            prop_assert!(std::fs::read(dir.path().join("copy")).unwrap() == then);
            prop_assert_eq!(queue.progress().done, SECTORS * SECTOR);
            before.iter().chain(&early).chain(&late).for_each(|change| apply(&twin_disk, change));
            prop_assert!(std::fs::read(&path).unwrap() == std::fs::read(&twin).unwrap());
        }
    }

    #[test]
    fn a_failed_snapshot_does_not_delay_writes() {
        let dir = tempfile::tempdir().unwrap();
        let disk = disk(&dir.path().join("disk"));
        disk.write_at(&[1; 512], 0).unwrap();
        let queue = Arc::new(WriteQueue::new().unwrap());
        disk.set_observer(Some(Arc::new(CopyBeforeWrite::new(
            disk.clone(),
            0,
            queue.clone(),
            gate(),
        ))));
        queue.fail(ApiError::new(Code::Cancelled, "cancelled"));
        disk.write_at(&[2; 512], 0).unwrap();
        let mut back = [0; 512];
        disk.read_at(&mut back, 0).unwrap();
        assert_eq!(back, [2; 512]);
    }

    #[test]
    fn a_write_never_waits_for_a_buffer_beyond_its_lease() {
        let dir = tempfile::tempdir().unwrap();
        let disk = disk(&dir.path().join("disk"));
        disk.write_at(&[1; 512], 0).unwrap();
        let queue = Arc::new(WriteQueue::new().unwrap());
        // The writer is blocked: every buffer is in use.
        let away: Vec<_> = (0..BUFFERS).map(|_| queue.buffer().unwrap()).collect();
        let gate = Arc::new(IoGate::default());
        gate.open(boottime_ns()).unwrap();
        disk.set_observer(Some(Arc::new(CopyBeforeWrite::new(
            disk.clone(),
            0,
            queue.clone(),
            gate,
        ))));
        disk.write_at(&[2; 512], 0).unwrap();
        let mut back = [0; 512];
        disk.read_at(&mut back, 0).unwrap();
        assert_eq!((back, away.len()), ([2; 512], BUFFERS));
        assert_eq!(queue.check().unwrap_err().code, Code::SnapshotFailed);
    }
}
