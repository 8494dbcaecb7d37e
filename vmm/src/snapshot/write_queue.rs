//! The queue between the threads that copy blocks before they change, and the one thread that writes them to files.
//!
//! ```text
//!   write faults of memory ─┐
//!   writes to disks ────────┼─► a limited number of buffers ──► writer: hash, write ──► free buffers
//!   copying in order ───────┘
//! ```
//!
//! As long as there are buffers, the guest waits for the copy of a block into a buffer, never for a file. Half of
//! them are reserved for blocks that the guest waits for. If the files accept nothing for so long that the guest
//! would hang, the snapshot fails, and the guest keeps running. The first error is the snapshot's, and ends all waits
//! here.

use std::collections::VecDeque;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};
use tracing::error;
use vmm_sys_util::eventfd::EventFd;

use super::format::{BLOCK, BLOCK_BYTES};
use super::snapshot_file::SnapshotFile;
use super::stage::CopyProgress;
use crate::sys::fd;

/// Number of buffers, each for one block: 16 MiB.
pub(super) const BUFFERS: usize = 256;
/// Buffers reserved for blocks that the guest waits for.
const RESERVED_FOR_GUEST: usize = BUFFERS / 2;
/// Most digests kept, for all files: some 64 MiB. A guest gets that far ahead of the copy by writing to 64 GiB
/// elsewhere.
const PENDING_DIGESTS_MAX: usize = 1 << 20;
/// Longest time that the guest waits for a buffer. A file system that does not accept 64 KiB in this time hangs, or
/// is far too slow for this guest.
const BUFFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Most bytes of the files that are only in the page cache, which counts against the VMM's control group. A sync of so many must
/// take less than [`BUFFER_TIMEOUT`].
const DIRTY_BYTES_MAX: u64 = 8 << 20;

/// An item for the writer.
enum Item {
    /// A block.
    Block {
        file_index: usize,
        index: u64,
        data: Vec<u8>,
    },
    /// All blocks below `index` were queued before this item.
    AdvanceTo { file_index: usize, index: u64 },
}

#[derive(Default)]
struct State {
    free: Vec<Vec<u8>>,
    made: usize,
    queue: VecDeque<Item>,
    closed: bool,
    fault: Option<ApiError>,
}

impl State {
    fn free_count(&self) -> usize {
        self.free.len() + BUFFERS - self.made
    }

    fn take(&mut self) -> Vec<u8> {
        let made = &mut self.made;
        self.free.pop().unwrap_or_else(|| {
            *made += 1;
            Vec::with_capacity(BLOCK)
        })
    }
}

/// The buffers, the queue and the progress.
pub struct WriteQueue {
    state: Mutex<State>,
    changed: Condvar,
    /// Written when a buffer becomes free, and at the end.
    buffer_event: EventFd,
    total: AtomicU64,
    done: AtomicU64,
    stored: AtomicU64,
}

impl WriteQueue {
    /// A queue with all buffers free.
    pub fn new() -> Result<Self, ApiError> {
        let buffer_event = EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC);
        let buffer_event = buffer_event.map_err(|error| {
            ApiError::new(
                Code::Internal,
                format!("cannot create a snapshot's event: {error}"),
            )
        })?;
        Ok(Self {
            state: Mutex::default(),
            changed: Condvar::new(),
            buffer_event,
            total: AtomicU64::new(0),
            done: AtomicU64::new(0),
            stored: AtomicU64::new(0),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of the queue's lock panics")
    }

    /// Writes the buffer event.
    pub fn notify(&self) {
        if let Err(error) = self.buffer_event.write(1) {
            error!(%error, "a snapshot's thread is woken late");
        }
    }

    /// Readable after a notification, until [`WriteQueue::clear_event`].
    pub fn buffer_event(&self) -> BorrowedFd<'_> {
        fd::borrow(&self.buffer_event)
    }

    /// Clears the event.
    pub fn clear_event(&self) {
        let _ = self.buffer_event.read();
    }

    /// Fails the snapshot, unless it has failed already.
    pub fn fail(&self, fault: ApiError) {
        let mut state = self.state();
        state.fault.get_or_insert(fault);
        state.queue.clear();
        drop(state);
        self.changed.notify_all();
        self.notify();
    }

    /// Returns the error if the snapshot has failed.
    pub fn check(&self) -> Result<(), ApiError> {
        self.state().fault.clone().map_or(Ok(()), Err)
    }

    /// A buffer for a block that the guest waits for.
    pub fn buffer(&self) -> Result<Vec<u8>, ApiError> {
        self.buffer_until(Instant::now() + BUFFER_TIMEOUT)
    }

    /// The deadline for a guest's request that begins now and needs buffers, however many. `left`: time until the
    /// lease ends. After that nothing may be written that has waited here, because another host may have acquired the
    /// disk.
    pub fn buffer_deadline(left: Duration) -> Instant {
        Instant::now() + BUFFER_TIMEOUT.min(left)
    }

    /// A buffer for a block of a request that may wait until `until`.
    pub fn buffer_until(&self, until: Instant) -> Result<Vec<u8>, ApiError> {
        let mut state = self.state();
        loop {
            if let Some(fault) = &state.fault {
                return Err(fault.clone());
            }
            if state.free_count() > 0 {
                return Ok(state.take());
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                drop(state);
                let message = format!(
                    "the snapshot's storage was too slow for {} ms, or until the lease ended, and would \
                     have blocked the guest; check the storage",
                    BUFFER_TIMEOUT.as_millis()
                );
                self.fail(ApiError::new(Code::SnapshotFailed, message));
                return self.check().map(|()| Vec::new());
            }
            let waited = self.changed.wait_timeout(state, left);
            state = waited.expect("no holder of the queue's lock panics").0;
        }
    }

    /// A buffer for a block that the guest does not wait for, if one is available.
    pub fn spare_buffer(&self) -> Result<Option<Vec<u8>>, ApiError> {
        let mut state = self.state();
        match &state.fault {
            Some(fault) => Err(fault.clone()),
            None if state.free_count() > RESERVED_FOR_GUEST => Ok(Some(state.take())),
            None => Ok(None),
        }
    }

    /// Waits until there is a buffer to spare.
    pub fn await_spare_buffer(&self) -> Result<Vec<u8>, ApiError> {
        let waiting = |state: &mut State| state.fault.is_none() && state.free_count() <= RESERVED_FOR_GUEST;
        let waited = self.changed.wait_while(self.state(), waiting);
        let mut state = waited.expect("no holder of the queue's lock panics");
        match &state.fault {
            Some(fault) => Err(fault.clone()),
            None => Ok(state.take()),
        }
    }

    /// Waits for `time`, or until the snapshot fails.
    pub fn wait_or_failed(&self, time: Duration) {
        let waited = self
            .changed
            .wait_timeout_while(self.state(), time, |state| state.fault.is_none());
        drop(waited.expect("no holder of the queue's lock panics"));
    }

    /// Queues block `index` of a file, in a buffer of this queue.
    pub fn push(&self, file_index: usize, index: u64, data: Vec<u8>) {
        let mut state = self.state();
        if state.fault.is_none() {
            state.queue.push_back(Item::Block {
                file_index,
                index,
                data,
            });
            drop(state);
            self.changed.notify_all();
        }
    }

    /// All blocks of file `file_index` below `index` were queued, or are holes.
    pub fn advance_to(&self, file_index: usize, index: u64) {
        let mut state = self.state();
        if state.fault.is_some() {
            return;
        }
        // A later item makes the previous one redundant; so there are never more of them than blocks.
        match state.queue.back_mut() {
            Some(Item::AdvanceTo {
                file_index: other_file,
                index: to,
            }) if *other_file == file_index => *to = index,
            _ => state.queue.push_back(Item::AdvanceTo { file_index, index }),
        }
        drop(state);
        self.changed.notify_all();
    }

    /// Returns an unused buffer.
    pub fn return_buffer(&self, buffer: Vec<u8>) {
        self.state().free.push(buffer);
        self.changed.notify_all();
        self.notify();
    }

    /// Adds to the total size.
    pub fn expect(&self, bytes: u64) {
        self.total.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Adds bytes that were found to be zero.
    pub fn add_zero_bytes(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    /// The progress.
    pub fn progress(&self) -> CopyProgress {
        let read = |amount: &AtomicU64| amount.load(Ordering::Relaxed);
        CopyProgress {
            done: read(&self.done),
            total: read(&self.total),
            stored: read(&self.stored),
        }
    }

    /// Nothing more will be pushed.
    pub fn close(&self) {
        self.state().closed = true;
        self.changed.notify_all();
    }

    fn pop(&self) -> Option<Item> {
        let waiting = |state: &mut State| state.queue.is_empty() && !state.closed && state.fault.is_none();
        let waited = self.changed.wait_while(self.state(), waiting);
        waited
            .expect("no holder of the queue's lock panics")
            .queue
            .pop_front()
    }

    /// The writer: writes queued blocks until the queue is closed or fails.
    pub fn write(&self, files: &mut [SnapshotFile]) {
        while let Some(item) = self.pop() {
            let (file_index, index, data) = match item {
                Item::Block {
                    file_index,
                    index,
                    data,
                } => (file_index, index, data),
                Item::AdvanceTo { file_index, index } => {
                    files[file_index].advance_to(index);
                    continue;
                }
            };
            match files[file_index].write_block(index, &data) {
                Ok(stored) => {
                    self.stored.fetch_add(stored, Ordering::Relaxed);
                    self.done.fetch_add(data.len() as u64, Ordering::Relaxed);
                }
                Err(fault) => self.fail(fault),
            }
            if files.iter().map(SnapshotFile::pending_digests).sum::<usize>() > PENDING_DIGESTS_MAX {
                let message = format!(
                    "the guest has written to more than {} GiB ahead of the snapshot's copy: take it when the guest writes less",
                    (PENDING_DIGESTS_MAX * BLOCK) >> 30
                );
                self.fail(ApiError::new(Code::SnapshotFailed, message));
            }
            self.return_buffer(data);
            if files.iter().map(SnapshotFile::dirty_bytes).sum::<u64>() >= DIRTY_BYTES_MAX
                && let Some(file) = files.iter_mut().max_by_key(|file| file.dirty_bytes())
                && let Err(fault) = file.sync()
            {
                self.fail(fault);
            }
        }
    }
}

/// Number of blocks for `bytes`.
pub fn blocks(bytes: u64) -> u64 {
    bytes.div_ceil(BLOCK_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: Duration = Duration::from_millis(1);

    #[test]
    fn copying_in_order_leaves_buffers_for_the_guest() {
        let queue = WriteQueue::new().unwrap();
        let spare: Vec<_> = std::iter::from_fn(|| queue.spare_buffer().unwrap()).collect();
        assert_eq!(spare.len(), BUFFERS - RESERVED_FOR_GUEST);
        let rest: Vec<_> = (0..RESERVED_FOR_GUEST)
            .map(|_| queue.buffer_until(Instant::now() + SOON).unwrap())
            .collect();
        assert_eq!(rest.len(), RESERVED_FOR_GUEST);
        queue.return_buffer(Vec::with_capacity(BLOCK));
        assert!(queue.spare_buffer().unwrap().is_none());
        assert!(queue.buffer_until(Instant::now() + SOON).is_ok());
    }

    #[test]
    fn a_request_waits_for_buffers_at_most_until_its_lease_ends() {
        let before = Instant::now();
        assert!(WriteQueue::buffer_deadline(Duration::ZERO) <= Instant::now());
        let hour = WriteQueue::buffer_deadline(Duration::from_secs(3600));
        assert!(hour >= before + BUFFER_TIMEOUT && hour <= Instant::now() + BUFFER_TIMEOUT);
    }

    #[test]
    fn blocked_files_fail_the_snapshot_and_not_the_guest() {
        let queue = WriteQueue::new().unwrap();
        let all: Vec<_> = (0..BUFFERS)
            .map(|_| queue.buffer_until(Instant::now() + SOON).unwrap())
            .collect();
        let fault = queue.buffer_until(Instant::now() + SOON).unwrap_err();
        assert_eq!(fault.code, Code::SnapshotFailed);
        drop(all);
        assert_eq!(queue.check().unwrap_err(), fault, "for all");
        assert_eq!(queue.await_spare_buffer().unwrap_err(), fault);
    }

    #[test]
    fn the_writer_leaves_little_in_the_page_cache() {
        let dir = tempfile::tempdir().unwrap();
        let count = BUFFERS as u64 / 2 - 1;
        let mut files = ["memory", "disk"]
            .map(|name| SnapshotFile::create(dir.path(), name, count * BLOCK_BYTES).unwrap());
        let queue = WriteQueue::new().unwrap();
        for (index, file_index) in (0..count).flat_map(|index| [(index, 0), (index, 1)]) {
            let mut data = queue.buffer().unwrap();
            data.resize(BLOCK, 1);
            queue.push(file_index, index, data);
        }
        queue.close();
        queue.write(&mut files);
        assert!(queue.progress().stored > DIRTY_BYTES_MAX);
        assert!(files.iter().map(SnapshotFile::dirty_bytes).sum::<u64>() < DIRTY_BYTES_MAX);
    }

    #[test]
    fn a_write_error_fails_all_threads_of_the_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let file = SnapshotFile::create(dir.path(), "memory", 2 * BLOCK_BYTES).unwrap();
        let queue = WriteQueue::new().unwrap();
        let mut first = queue.buffer().unwrap();
        first.resize(BLOCK, 1);
        queue.push(0, 0, first);
        queue.close();
        let mut files = [file];
        queue.write(&mut files);
        assert_eq!(queue.progress().stored, BLOCK_BYTES);
        queue.fail(ApiError::new(Code::Cancelled, "first"));
        queue.fail(ApiError::new(Code::Internal, "second"));
        assert_eq!(queue.check().unwrap_err().code, Code::Cancelled);
        assert!(queue.spare_buffer().is_err());
    }
}
