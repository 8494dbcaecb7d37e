//! The writer thread: takes all waiting writes, syncs the WAL once, then notifies each caller in order.
//!
//! This keeps `fsync` off the async workers, and one `fsync` serves many appends (group commit).

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use rocksdb::DB;

use crate::{OnDurable, StorageError, sync_delay};

/// Maximum number of writes waiting for a sync; further callers block until the disk catches up.
const QUEUE_MAX: usize = 4096;

/// The file of the sync mark: the sequence number of the newest sync and its CRC.
const MARK_FILE: &str = "synced";
const MARK_BYTES: usize = 12;

/// The handle of the thread. Dropping it waits until all submitted writes are durable and reported.
pub(crate) struct Writer {
    queue: Option<SyncSender<OnDurable>>,
    thread: Option<JoinHandle<()>>,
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
        let worker = Worker {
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
    db: Arc<DB>,
    mark: File,
    folder: PathBuf,
    failed: Arc<OnceLock<StorageError>>,
}

impl Worker {
    fn run(&self, waiting: &Receiver<OnDurable>) {
        let mut group = Vec::new();
        while let Ok(first) = waiting.recv() {
            group.push(first);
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
