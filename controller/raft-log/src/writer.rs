//! The writer thread: takes all waiting writes, syncs the WAL once, then notifies each caller in order.
//!
//! This keeps `fsync` off the async workers, and one `fsync` serves many appends (group commit). The thread also measures
//! the disk's free space, so that no caller waits for that either.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rocksdb::DB;
use rustix::fs::statvfs;

use crate::{DiskSpace, OnDurable, StorageError, sync_delay};

/// Maximum number of writes waiting for a sync; further callers block until the disk catches up.
const QUEUE_MAX: usize = 4096;
/// Minimum time between two measurements of the free space. The maximum is twice as long.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);

/// The file of the sync mark: the sequence number of the newest sync and its CRC.
const MARK_FILE: &str = "synced";
const MARK_BYTES: usize = 12;

/// The handle of the thread. Dropping it waits until all submitted writes are durable and reported.
pub(crate) struct Writer {
    queue: Option<SyncSender<OnDurable>>,
    thread: Option<JoinHandle<()>>,
    space: Arc<Mutex<Option<DiskSpace>>>,
    failed: Arc<OnceLock<StorageError>>,
}

impl Writer {
    /// Starts the thread for the database in `folder`.
    pub(crate) fn start(db: Arc<DB>, folder: &Path) -> Result<Self, StorageError> {
        let mark = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(folder.join(MARK_FILE));
        let mark = mark.map_err(|error| StorageError::io("opening the sync mark", error))?;
        let (queue, waiting) = sync_channel(QUEUE_MAX);
        let failed = Arc::new(OnceLock::new());
        let space = Arc::new(Mutex::new(measure(folder)));
        let worker = Worker {
            space: space.clone(),
            db,
            mark,
            folder: folder.to_owned(),
            failed: failed.clone(),
        };
        let thread = std::thread::Builder::new()
            .name("raft-wal".to_owned())
            .spawn(move || worker.run(&waiting))
            .map_err(|error| StorageError::io("starting the writer thread", error))?;
        Ok(Self {
            queue: Some(queue),
            thread: Some(thread),
            space,
            failed,
        })
    }

    /// Syncs everything that was written before this call, then calls `done`.
    pub(crate) fn sync(&self, done: OnDurable) {
        let queue = self
            .queue
            .as_ref()
            .expect("the queue is there until the writer is dropped");
        if let Err(returned) = queue.send(done) {
            (returned.0)(Err(StorageError::io(
                "syncing the log",
                "the writer thread has ended",
            )));
        }
    }

    /// The last measurement of the disk's space.
    pub(crate) fn disk_space(&self) -> Option<DiskSpace> {
        *self.space.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the first write or sync error, if any. The error is never cleared.
    pub(crate) fn failure(&self) -> Result<(), StorageError> {
        self.failed.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Records `error` as the permanent failure, unless an earlier error is recorded.
    pub(crate) fn fail(&self, error: StorageError) {
        let _ = self.failed.set(error);
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        drop(self.queue.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Worker {
    space: Arc<Mutex<Option<DiskSpace>>>,
    db: Arc<DB>,
    mark: File,
    folder: PathBuf,
    failed: Arc<OnceLock<StorageError>>,
}

impl Worker {
    fn run(&self, waiting: &Receiver<OnDurable>) {
        let (mut group, mut measured) = (Vec::new(), Instant::now());
        loop {
            if measured.elapsed() >= MEASURE_INTERVAL {
                let space = measure(&self.folder);
                *self.space.lock().unwrap_or_else(PoisonError::into_inner) = space;
                measured = Instant::now();
            }
            match waiting.recv_timeout(MEASURE_INTERVAL) {
                Ok(first) => group.push(first),
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => return,
            }
            group.extend(waiting.try_iter().take(QUEUE_MAX));
            sync_delay::wait(&self.folder);
            let result = self.sync();
            for done in group.drain(..) {
                done(result.clone());
            }
        }
    }

    fn sync(&self) -> Result<(), StorageError> {
        if let Some(error) = self.failed.get() {
            return Err(error.clone());
        }
        // Read the sequence number first, so that the sync is guaranteed to cover all writes up to that number.
        let sequence = self.db.latest_sequence_number();
        let synced = self
            .db
            .flush_wal(true)
            .map_err(|error| StorageError::io("syncing the log", error))
            .and_then(|()| self.write_mark(sequence));
        if let Err(error) = &synced {
            let _ = self.failed.set(error.clone());
        }
        synced
    }

    /// Writes the sync mark without syncing it: a stale mark may miss a loss, but never reports a false one.
    fn write_mark(&self, sequence: u64) -> Result<(), StorageError> {
        let mut mark = [0; MARK_BYTES];
        mark[..8].copy_from_slice(&sequence.to_le_bytes());
        let crc = crc32fast::hash(&mark[..8]);
        mark[8..].copy_from_slice(&crc.to_le_bytes());
        self.mark
            .write_all_at(&mark, 0)
            .map_err(|error| StorageError::io("writing the sync mark", error))
    }
}

/// `None` if the file system does not report its space.
fn measure(folder: &Path) -> Option<DiskSpace> {
    let stat = statvfs(folder).ok().filter(|stat| stat.f_blocks > 0)?;
    Some(DiskSpace {
        size_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
        free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
    })
}

/// The last synced sequence number; 0 if there is no mark (it is not synced, so a power failure may lose it).
pub(crate) fn read_mark(folder: &Path) -> u64 {
    let Ok(mark) = std::fs::read(folder.join(MARK_FILE)) else {
        return 0;
    };
    let Ok(mark) = <[u8; MARK_BYTES]>::try_from(mark) else {
        return 0;
    };
    let (sequence, crc) = mark.split_at(8);
    if crc != crc32fast::hash(sequence).to_le_bytes() {
        return 0;
    }
    u64::from_le_bytes(sequence.try_into().expect("split at eight"))
}
