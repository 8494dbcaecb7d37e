//! The scratch file, which holds the old content of blocks until they are sent.
//!
//! A write to a file cannot be given a time limit. So the guest's threads only queue blocks in memory, and a thread of its
//! own writes them. The space of a block that was sent is used again.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use drover_proto::ApiError;
use nix::sys::signal::{SigSet, Signal};

use super::stop::{Stop, interrupted};

/// Queued bytes from which the guest waits for the file.
pub(super) const QUEUE_BYTES_MAX: usize = 16 << 20;
/// The file is synced after this many bytes, because its dirty pages count against the VMM's memory limit.
const DIRTY_BYTES_MAX: usize = 8 << 20;
/// The largest file, in bytes. The list of its 2^20 blocks takes about 40 MiB of memory.
const FILE_BYTES_MAX: u64 = 64 << 30;
/// Interval at which a request of the guest checks whether the backup has ended. A pause of the VM waits for that request.
const GUEST_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Interval at which the idle writer does so.
const WRITER_POLL_INTERVAL: Duration = Duration::from_millis(100);

const NOT_POISONED: &str = "no holder of the scratch file's lock panics";

#[derive(Default)]
struct State {
    /// The end of the space that was ever used.
    end: u64,
    /// Offsets that can be used again, by the length of their block.
    free: BTreeMap<usize, Vec<u64>>,
    /// Blocks with their offsets, until they are in the file. They are written in order, so an offset can be used again while
    /// its earlier block is still queued.
    queue: VecDeque<(u64, Arc<[u8]>)>,
    queued_bytes: usize,
}

/// The scratch file of one backup.
pub(super) struct Scratch {
    file: File,
    bytes_max: u64,
    stop: Arc<Stop>,
    state: Mutex<State>,
    queued: Condvar,
    written: Condvar,
}

fn unusable(error: io::Error) -> ApiError {
    interrupted(&format!("its scratch file has failed: {error}"))
}

impl Scratch {
    pub fn new(file: File, bytes_max: u64, stop: Arc<Stop>) -> Self {
        Self {
            file,
            bytes_max: bytes_max.min(FILE_BYTES_MAX),
            stop,
            state: Mutex::default(),
            queued: Condvar::new(),
            written: Condvar::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect(NOT_POISONED)
    }

    /// Waits until the queue has room for another block, at most until `until`.
    pub fn await_room(&self, until: Instant) -> Result<(), ApiError> {
        let mut state = self.state();
        while state.queued_bytes >= QUEUE_BYTES_MAX {
            self.stop.check()?;
            if Instant::now() >= until {
                return Err(interrupted("its scratch file is too slow for the guest's writes"));
            }
            let waited = self.written.wait_timeout(state, GUEST_POLL_INTERVAL);
            state = waited.expect(NOT_POISONED).0;
        }
        Ok(())
    }

    /// Queues a block without waiting, and returns its offset.
    pub fn put(&self, block: Arc<[u8]>) -> Result<u64, ApiError> {
        let mut state = self.state();
        let reused = state.free.get_mut(&block.len()).and_then(Vec::pop);
        let offset = reused.unwrap_or(state.end);
        let end = offset + block.len() as u64;
        if end > self.bytes_max {
            return Err(interrupted(&format!(
                "its scratch file of {} MiB is full, because the guest writes faster than the backup is stored",
                self.bytes_max >> 20
            )));
        }
        state.end = state.end.max(end);
        state.queued_bytes += block.len();
        state.queue.push_back((offset, block));
        self.queued.notify_one();
        Ok(offset)
    }

    /// Reads the block at `offset`, which is as long as `out`, and frees its space.
    pub fn take(&self, offset: u64, out: &mut [u8]) -> Result<(), ApiError> {
        let queued = self.state().queue.iter().rfind(|(at, _)| *at == offset).cloned();
        match queued {
            Some((_, block)) => out.copy_from_slice(&block),
            None => self.file.read_exact_at(out, offset).map_err(unusable)?,
        }
        self.state().free.entry(out.len()).or_default().push(offset);
        Ok(())
    }

    /// Writes the queued blocks until the backup is stopped, and then frees the file's space; the main function of a thread.
    pub fn write_until_stopped(&self) {
        if let Err(error) = self.write_queued() {
            self.stop.set(unusable(error));
        }
        // If this fails, closing the file frees the space.
        let _ = self.file.set_len(0);
    }

    fn write_queued(&self) -> io::Result<()> {
        // A limit of file sizes then fails the write, and does not kill the VM.
        let mut signals = SigSet::empty();
        signals.add(Signal::SIGXFSZ);
        signals.thread_block()?;
        let mut dirty_bytes = 0;
        while self.stop.check().is_ok() {
            let Some((offset, block)) = self.await_block() else {
                continue;
            };
            self.file.write_all_at(&block, offset)?;
            let mut state = self.state();
            state.queue.pop_front();
            state.queued_bytes -= block.len();
            drop(state);
            self.written.notify_all();
            dirty_bytes += block.len();
            if dirty_bytes >= DIRTY_BYTES_MAX {
                self.file.sync_data()?;
                dirty_bytes = 0;
            }
        }
        Ok(())
    }

    /// The oldest queued block, if there is one within the polling interval.
    fn await_block(&self) -> Option<(u64, Arc<[u8]>)> {
        let is_idle = |state: &mut State| state.queue.is_empty();
        let waited = self
            .queued
            .wait_timeout_while(self.state(), WRITER_POLL_INTERVAL, is_idle);
        let (state, _) = waited.expect(NOT_POISONED);
        state.queue.front().cloned()
    }
}
