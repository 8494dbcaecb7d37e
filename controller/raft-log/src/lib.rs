//! The durable data of a Raft member: vote, log and newest snapshot. The store handles only bytes.
//!
//! Two implementations of [`LogStore`]: [`RocksStore`] on disk and [`MemoryStore`] for tests. It is a separate crate,
//! so that only binaries which need the disk link RocksDB.
//!
//! ```text
//!  caller's thread                              writer thread (RocksStore)
//!  append ── memtable + WAL buffer ── queue ──▶ takes all that wait ── flush_wal(sync) ── mark ── done, done, done
//!           (readable from here on)                                    (durable from here on)
//! ```
//!
//! RocksDB runs with manual WAL flush: unsynced data stays in the memory of the process and is lost with it. So a test
//! that copies the folder sees exactly what a crash would leave.
//!
//! Every record has a format version and a CRC over its key and content. Every sync writes the sequence number that it
//! reached into a small file beside the database. If the log lost synced records, the next start refuses it; RocksDB
//! itself would take a damaged length field for the end of the log.

mod error;
mod memory;
mod record;
mod rocks;
#[cfg(rocksdb_needs_stub)]
mod stub;
mod sync_delay;
mod writer;

use std::ops::Range;

pub use error::StorageError;
pub use memory::MemoryStore;
pub use rocks::RocksStore;

/// Called exactly once, when an operation is durable or has failed. Runs on the writer thread, so it must not block.
pub type OnDurable = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// One log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's index in the log.
    pub index: u64,
    /// The entry's content, encoded by the caller.
    pub bytes: Vec<u8>,
}

/// The newest snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftSnapshot {
    /// The snapshot's metadata, encoded by the caller.
    pub meta: Vec<u8>,
    /// The snapshot's content.
    pub data: Vec<u8>,
}

/// The space of the file system that holds a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// The file system's size.
    pub size_bytes: u64,
    /// The space that is available without privileges.
    pub free_bytes: u64,
}

/// Maximum entry size, in bytes. Must fit into one gRPC message.
pub const ENTRY_BYTES_MAX: usize = 4 << 20;
/// Maximum snapshot size, in bytes. A snapshot is held in memory while it is written and sent.
pub const SNAPSHOT_BYTES_MAX: usize = 512 << 20;

/// The durable store of a Raft member.
///
/// Writes take effect and become durable in the order of the calls: after a crash the store has a prefix of them, with
/// at least every one whose [`OnDurable`] was called with `Ok`. A write is readable as soon as its call returns. After
/// one failed write or sync all later ones fail, because the content of the disk is unknown (a second `fsync` may
/// wrongly succeed).
pub trait LogStore: Send + Sync + 'static {
    /// The vote, if one was saved.
    fn vote(&self) -> Result<Option<Vec<u8>>, StorageError>;
    /// Replaces the vote; durable when `done` is called.
    fn save_vote(&self, vote: &[u8], done: OnDurable);
    /// Replaces the vote; durable with the next durable write at the latest.
    fn save_vote_lazily(&self, vote: &[u8]) -> Result<(), StorageError> {
        // The result can be ignored, because a failed write also makes the next write fail.
        self.save_vote(vote, Box::new(drop));
        Ok(())
    }

    /// The newest committed position that was saved.
    fn committed(&self) -> Result<Option<Vec<u8>>, StorageError>;
    /// Saves the committed position. It becomes durable with the next durable write; losing it only makes the next
    /// start slower.
    fn save_committed(&self, committed: Option<&[u8]>) -> Result<(), StorageError>;

    /// Adds consecutive entries after the last one; durable when `done` is called.
    fn append(&self, entries: &[Entry], done: OnDurable);
    /// The existing entries in `range`, in order, up to `bytes_max`, but at least one.
    fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>, StorageError>;
    /// The last entry, if the log is not empty.
    fn last(&self) -> Result<Option<Entry>, StorageError>;
    /// Removes the entries from `from` on.
    fn truncate(&self, from: u64, done: OnDurable);
    /// Removes the entries up to and including `through` and saves `mark`, the caller's id of that position.
    fn purge(&self, through: u64, mark: &[u8], done: OnDurable);
    /// The mark of the newest purge.
    fn purged(&self) -> Result<Option<Vec<u8>>, StorageError>;

    /// Replaces the snapshot atomically; durable when `done` is called.
    fn save_snapshot(&self, snapshot: &RaftSnapshot, done: OnDurable);
    /// The newest snapshot.
    fn snapshot(&self) -> Result<Option<RaftSnapshot>, StorageError>;

    /// The disk's space as measured some seconds ago, if it is known. Never waits for the disk.
    fn disk_space(&self) -> Option<DiskSpace> {
        None
    }
}
