//! The store on disk: one RocksDB with one column family, so that a single write-ahead log orders everything.
//!
//! ```text
//! key                      content
//! 01 "format"              version of this layout, u32 little endian
//! 01 "vote" | "committed"  the caller's bytes
//! 01 "purged"              index u64 big endian, then the caller's mark
//! 02 <index, u64 be>       a log entry
//! 03 "snapshot"            length of the data u64 big endian, then the caller's meta
//! 04 <chunk, u32 be>       the snapshot's data, in order
//! ```

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rocksdb::{DB, DBRecoveryMode, LogLevel, Options, ReadOptions, WriteBatch};

use crate::memory::check_append;
use crate::writer::{Writer, read_mark};
use crate::{DiskSpace, Entry, LogStore, OnDurable, RaftSnapshot, SNAPSHOT_BYTES_MAX, StorageError, record};

/// Version of the layout above.
const FORMAT: u32 = 1;
const FORMAT_KEY: &[u8] = b"\x01format";
const VOTE_KEY: &[u8] = b"\x01vote";
const COMMITTED_KEY: &[u8] = b"\x01committed";
const PURGED_KEY: &[u8] = b"\x01purged";
const LOG_PREFIX: u8 = 2;
const SNAPSHOT_KEY: &[u8] = b"\x03snapshot";
const CHUNK_PREFIX: u8 = 4;

/// A snapshot is stored in chunks of this size, because RocksDB copies a value several times in memory.
const CHUNK_BYTES: usize = 1 << 20;
/// Memtable size in bytes. An idle controller keeps up to this much in memory.
const WRITE_BUFFER_BYTES: usize = 4 << 20;
/// Maximum number of memtables. While a slow disk flushes a snapshot, 16 MiB of entries fit before RocksDB delays writes.
const WRITE_BUFFERS_MAX: i32 = 6;
/// Longest content of a record, bytes. RocksDB stores lengths in 32 bits, and silently leaves a longer value out of its batch.
const CONTENT_BYTES_MAX: usize = u32::MAX as usize - record::HEADER_BYTES;

/// A [`LogStore`] in a folder.
pub struct RocksStore {
    // Order matters: the writer must finish before the database is closed.
    writer: Writer,
    db: Arc<DB>,
    last: Mutex<Option<u64>>,
}

impl RocksStore {
    /// Opens or creates the store in `folder`. Reads the whole log once, so that a damaged store is refused here and
    /// not during an election.
    pub fn open(folder: &Path) -> Result<Self, StorageError> {
        std::fs::create_dir_all(folder)
            .map_err(|error| StorageError::io("creating the data folder", error))?;
        let db = DB::open(&options(), folder).map_err(|error| open_error(folder, error.into_string()))?;
        let (synced, found) = (read_mark(folder), db.latest_sequence_number());
        if found < synced {
            return Err(StorageError::LostRecords {
                path: folder.to_owned(),
                synced,
                found,
            });
        }
        let db = Arc::new(db);
        let writer = Writer::start(db.clone(), folder)?;
        let store = Self {
            writer,
            db,
            last: Mutex::new(None),
        };
        store.check_format(folder)?;
        let last = store.check_log()?;
        *store.lock_last() = last;
        store.vote()?;
        store.committed()?;
        store.snapshot()?;
        Ok(store)
    }

    fn check_format(&self, folder: &Path) -> Result<(), StorageError> {
        match self.get(FORMAT_KEY)? {
            Some(format) => {
                let found = format.try_into().map_or(0, u32::from_le_bytes);
                if found == FORMAT {
                    return Ok(());
                }
                Err(StorageError::Format {
                    path: folder.to_owned(),
                    found,
                    known: FORMAT,
                })
            }
            None => {
                let mut batch = WriteBatch::default();
                put(&mut batch, FORMAT_KEY, &FORMAT.to_le_bytes())?;
                self.write(batch)?;
                let (done, wait) = std::sync::mpsc::sync_channel(1);
                self.writer.sync(Box::new(move |result| drop(done.send(result))));
                wait.recv()
                    .map_err(|_| StorageError::io("creating the store", "the writer thread has ended"))?
            }
        }
    }

    /// Checks that the log has no gap and every entry is intact. Returns the last index.
    fn check_log(&self) -> Result<Option<u64>, StorageError> {
        let mut last = None;
        let mut expected = self.purged_index()?.map_or(0, |purged| purged.saturating_add(1));
        for entry in self.entries(0..u64::MAX) {
            let found = entry?.index;
            if found != expected {
                return Err(StorageError::MissingEntry { expected, found });
            }
            last = Some(found);
            expected = found.saturating_add(1);
        }
        Ok(last)
    }

    fn lock_last(&self) -> MutexGuard<'_, Option<u64>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        let found = self
            .db
            .get_pinned(key)
            .map_err(|error| StorageError::io("reading the store", error))?;
        found
            .map(|found| record::decode_record(key, &found).map(<[u8]>::to_vec))
            .transpose()
    }

    /// Writes to the memtable and the WAL buffer; durable with the next sync.
    fn write(&self, batch: WriteBatch) -> Result<(), StorageError> {
        self.writer.failure()?;
        self.db.write(batch).map_err(|error| {
            let error = StorageError::io("writing the store", error);
            self.writer.fail(error.clone());
            error
        })
    }

    fn purged_record(&self) -> Result<Option<(u64, Vec<u8>)>, StorageError> {
        let Some(record) = self.get(PURGED_KEY)? else {
            return Ok(None);
        };
        let Some((index, mark)) = record.split_first_chunk() else {
            return Err(StorageError::Damaged {
                what: "purged".to_owned(),
                problem: "too short".to_owned(),
            });
        };
        Ok(Some((u64::from_be_bytes(*index), mark.to_vec())))
    }

    fn purged_index(&self) -> Result<Option<u64>, StorageError> {
        Ok(self.purged_record()?.map(|(index, _)| index))
    }

    fn entries(&self, range: Range<u64>) -> impl Iterator<Item = Result<Entry, StorageError>> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(log_key(range.end));
        // Use the raw iterator, because `rocksdb`'s `Iterator` copies each entry and reads one entry ahead.
        let mut scan = self.db.raw_iterator_opt(options);
        scan.seek(log_key(range.start));
        let mut started = false;
        std::iter::from_fn(move || {
            if std::mem::replace(&mut started, true) {
                scan.next();
            }
            match scan.item() {
                Some((key, value)) => Some(open_entry(key, value)),
                None => scan
                    .status()
                    .err()
                    .map(|error| Err(StorageError::io("reading the log", error))),
            }
        })
    }
}

impl LogStore for RocksStore {
    fn vote(&self) -> Result<Option<Vec<u8>>, StorageError> {
        self.get(VOTE_KEY)
    }

    fn save_vote(&self, vote: &[u8], done: OnDurable) {
        match self.save_vote_lazily(vote) {
            Ok(()) if !drover_failpoints::seeded_bug("vote-not-synced") => self.writer.sync(done),
            written => done(written),
        }
    }

    fn save_vote_lazily(&self, vote: &[u8]) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        put(&mut batch, VOTE_KEY, vote)?;
        self.write(batch)
    }

    fn committed(&self) -> Result<Option<Vec<u8>>, StorageError> {
        self.get(COMMITTED_KEY)
    }

    fn save_committed(&self, committed: Option<&[u8]>) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        match committed {
            Some(committed) => put(&mut batch, COMMITTED_KEY, committed)?,
            None => batch.delete(COMMITTED_KEY),
        }
        self.write(batch)
    }

    fn append(&self, entries: &[Entry], done: OnDurable) {
        let mut last = self.lock_last();
        let written = check_append(*last, entries).and_then(|()| {
            let mut batch = WriteBatch::default();
            for entry in entries {
                put(&mut batch, &log_key(entry.index), &entry.bytes)?;
            }
            self.write(batch)
        });
        if let Err(error) = written {
            drop(last);
            return done(Err(error));
        }
        *last = entries.last().map_or(*last, |entry| Some(entry.index));
        drop(last);
        self.writer.sync(done);
    }

    fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>, StorageError> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        // The log has no gaps, so only a missing first entry needs a scan. Each scan decompresses the block behind the log, which
        // holds a megabyte of the snapshot.
        let mut first = range.start;
        if self.get(&log_key(first))?.is_none() {
            // Skip the purged range: RocksDB would scan its tombstones.
            first = self
                .purged_index()?
                .map_or(0, |purged| purged.saturating_add(1))
                .max(first);
            let entry = self.entries(first..range.end.max(first)).next().transpose()?;
            first = entry.map_or(range.end, |entry| entry.index);
        }
        let (view, mut found, mut bytes) = (self.db.snapshot(), Vec::new(), 0);
        for key in (first..range.end).map(log_key) {
            let Some(value) = view
                .get_pinned(key)
                .map_err(|error| StorageError::io("reading the log", error))?
            else {
                break;
            };
            let entry = open_entry(&key, &value)?;
            bytes += entry.bytes.len().max(1);
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            found.push(entry);
        }
        Ok(found)
    }

    fn last(&self) -> Result<Option<Entry>, StorageError> {
        let Some(last) = *self.lock_last() else {
            return Ok(None);
        };
        let key = log_key(last);
        Ok(self.get(&key)?.map(|bytes| Entry { index: last, bytes }))
    }

    fn truncate(&self, from: u64, done: OnDurable) {
        let mut batch = WriteBatch::default();
        batch.delete_range(log_key(from), log_key(u64::MAX));
        let mut last = self.lock_last();
        if let Err(error) = self.write(batch) {
            drop(last);
            return done(Err(error));
        }
        // The log has no gaps, so the entry before `from` exists, unless it was purged and the log is empty now.
        let before = from
            .checked_sub(1)
            .filter(|&before| self.get(&log_key(before)).is_ok_and(|found| found.is_some()));
        *last = last.map_or(None, |last| if last < from { Some(last) } else { before });
        drop(last);
        self.writer.sync(done);
    }

    fn purge(&self, through: u64, mark: &[u8], done: OnDurable) {
        let mut batch = WriteBatch::default();
        batch.delete_range(log_key(0), log_key(through.saturating_add(1)));
        if let Err(error) = put(&mut batch, PURGED_KEY, &[&through.to_be_bytes(), mark].concat()) {
            return done(Err(error));
        }
        let mut last = self.lock_last();
        if let Err(error) = self.write(batch) {
            drop(last);
            return done(Err(error));
        }
        *last = last.filter(|&last| last > through);
        drop(last);
        self.writer.sync(done);
    }

    fn purged(&self) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(self.purged_record()?.map(|(_, mark)| mark))
    }

    fn save_snapshot(&self, snapshot: &RaftSnapshot, done: OnDurable) {
        match snapshot_batch(snapshot).and_then(|batch| self.write(batch)) {
            Ok(()) => self.writer.sync(done),
            Err(error) => done(Err(error)),
        }
    }

    fn snapshot(&self) -> Result<Option<RaftSnapshot>, StorageError> {
        // Read header and chunks from one view: a newer snapshot may be saved in the meantime.
        let view = self.db.snapshot();
        let get = |key: &[u8]| -> Result<Option<Vec<u8>>, StorageError> {
            let found = view
                .get_pinned(key)
                .map_err(|error| StorageError::io("reading the snapshot", error))?;
            found
                .map(|found| record::decode_record(key, &found).map(<[u8]>::to_vec))
                .transpose()
        };
        let Some(head) = get(SNAPSHOT_KEY)? else {
            return Ok(None);
        };
        let damaged = |problem: String| StorageError::Damaged {
            what: "snapshot".to_owned(),
            problem,
        };
        let Some((len, meta)) = head.split_first_chunk() else {
            return Err(damaged("its header is too short".to_owned()));
        };
        let len = usize::try_from(u64::from_be_bytes(*len)).unwrap_or(usize::MAX);
        if len > SNAPSHOT_BYTES_MAX {
            return Err(damaged(format!("its header has an invalid length of {len}")));
        }
        let mut data = Vec::with_capacity(len);
        for number in (0..).take(len.div_ceil(CHUNK_BYTES)) {
            let Some(chunk) = get(&chunk_key(number))? else {
                return Err(damaged(format!("chunk {number} is missing")));
            };
            data.extend_from_slice(&chunk);
        }
        if data.len() != len {
            return Err(damaged(format!("it has {} bytes, expected {len}", data.len())));
        }
        Ok(Some(RaftSnapshot {
            meta: meta.to_vec(),
            data,
        }))
    }

    fn disk_space(&self) -> Option<DiskSpace> {
        self.writer.disk_space()
    }
}

fn options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    // Unsynced data stays in this process: see the crate's documentation.
    options.set_manual_wal_flush(true);
    // After a crash any page of the unsynced tail may be missing, so recover up to the first error in the write-ahead log.
    // The sync mark then shows whether synced records are missing.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_paranoid_checks(true);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(WRITE_BUFFERS_MAX);
    // Four times the defaults, so that the small files do not cause frequent compactions or write stalls.
    options.set_level_zero_file_num_compaction_trigger(16);
    options.set_level_zero_slowdown_writes_trigger(80);
    options.set_level_zero_stop_writes_trigger(144);
    // RocksDB 7.8 aborts the process after a failed write to its diagnostic log, which is the first to fail on a full disk. At
    // this level it writes that log only while it opens the store.
    options.set_log_level(LogLevel::Header);
    // Limit the number and size of RocksDB's diagnostic log files.
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(1 << 20);
    options
}

fn open_error(folder: &Path, text: String) -> StorageError {
    // Detect a locked database by the message text, because RocksDB has no error code for lock conflicts.
    if text.contains("lock hold by current process") || text.contains("While lock file") {
        return StorageError::InUse(PathBuf::from(folder));
    }
    StorageError::io("opening the store", text)
}

fn put(batch: &mut WriteBatch, key: &[u8], content: &[u8]) -> Result<(), StorageError> {
    if content.len() > CONTENT_BYTES_MAX {
        let (key, len) = (key.escape_ascii(), content.len());
        let why = format!("the record {key} has {len} bytes, at most {CONTENT_BYTES_MAX} are allowed");
        return Err(StorageError::Refused(why));
    }
    batch.put(key, record::encode_record(key, content));
    Ok(())
}

/// The writes that replace the stored snapshot.
fn snapshot_batch(snapshot: &RaftSnapshot) -> Result<WriteBatch, StorageError> {
    let len = snapshot.data.len();
    if len > SNAPSHOT_BYTES_MAX {
        let why = format!("the snapshot has {len} bytes, at most {SNAPSHOT_BYTES_MAX} are allowed");
        return Err(StorageError::Refused(why));
    }
    let mut batch = WriteBatch::default();
    batch.delete_range(chunk_key(0), chunk_key(u32::MAX));
    for (number, chunk) in (0..).zip(snapshot.data.chunks(CHUNK_BYTES)) {
        put(&mut batch, &chunk_key(number), chunk)?;
    }
    let len = u64::try_from(len).expect("a length fits 64 bits");
    put(
        &mut batch,
        SNAPSHOT_KEY,
        &[&len.to_be_bytes(), snapshot.meta.as_slice()].concat(),
    )?;
    Ok(batch)
}

fn log_key(index: u64) -> [u8; 9] {
    let mut key = [LOG_PREFIX; 9];
    key[1..].copy_from_slice(&index.to_be_bytes());
    key
}

fn chunk_key(number: u32) -> [u8; 5] {
    let mut key = [CHUNK_PREFIX; 5];
    key[1..].copy_from_slice(&number.to_be_bytes());
    key
}

fn open_entry(key: &[u8], value: &[u8]) -> Result<Entry, StorageError> {
    let index = key
        .get(1..)
        .and_then(|index| index.try_into().ok())
        .map(u64::from_be_bytes);
    let index = index.ok_or_else(|| StorageError::Damaged {
        what: key.escape_ascii().to_string(),
        problem: "its key is not a log index".to_owned(),
    })?;
    Ok(Entry {
        index,
        bytes: record::decode_record(key, value)?.to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;

    /// The crate's bindings come from a newer header than the library, so check the options that it applied.
    #[test]
    fn rocksdb_applies_the_configured_options() {
        let folder = TempDir::new().unwrap();
        let _store = RocksStore::open(folder.path()).unwrap();
        let mut files = fs::read_dir(folder.path()).unwrap().map(Result::unwrap);
        let file = files.find(|file| file.file_name().to_string_lossy().starts_with("OPTIONS-"));
        let recorded = fs::read_to_string(file.unwrap().path()).unwrap();
        for option in [
            "manual_wal_flush=true",
            "wal_recovery_mode=kPointInTimeRecovery",
            "paranoid_checks=true",
            "write_buffer_size=4194304",
            "max_write_buffer_number=6",
            "level0_stop_writes_trigger=144",
            "info_log_level=HEADER_LEVEL",
            "keep_log_file_num=2",
            "max_log_file_size=1048576",
        ] {
            assert!(
                recorded.lines().any(|line| line.trim() == option),
                "{option} is not in {recorded}"
            );
        }
    }

    #[test]
    fn a_record_too_long_for_rocksdb_is_refused() {
        let folder = TempDir::new().unwrap();
        let store = RocksStore::open(folder.path()).unwrap();
        // The pages are never touched, so they use no memory.
        let error = store
            .save_vote_lazily(&vec![0; CONTENT_BYTES_MAX + 1])
            .unwrap_err();
        assert!(error.to_string().contains("4294967291 bytes"), "{error}");
        assert_eq!(store.vote(), Ok(None));
    }
}
