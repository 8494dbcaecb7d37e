//! The [records](drover_backup_protocol::tracking::Record) of the changed blocks of volumes that no VMM runs with. All calls
//! block on storage.
//!
//! A record is valid only while its content keeps its fencing token and stamp. So a failed write is harmless, and so
//! is a late write of an older one.

use std::io;

use drover_backup_protocol::tracking::{BackupInstant, ChangedBlocks, Record, Token, Tracking};
use drover_proto::v1::Volume;

/// The change-tracking state that a pool stores for a content.
pub struct Stored {
    /// The current fencing token.
    pub token: Token,
    /// The content's current stamp.
    pub stamp: Vec<u8>,
    /// The encoded record, if there is one.
    pub record: Option<Vec<u8>>,
}

impl Stored {
    /// The record for the current token and stamp. Its changed-block sets are kept only if still valid.
    fn validated(self) -> Record {
        let Self { token, stamp, record } = self;
        match record {
            Some(record) => Record::validate(&record, token, stamp),
            None => Record {
                token,
                stamp,
                tracking: Tracking::default(),
            },
        }
    }
}

/// A pool that keeps a record for each content.
pub trait RecordStore {
    /// Reads the token before the stamp. `None`: the content does not exist.
    fn load_record(&self, volume: &Volume) -> io::Result<Option<Stored>>;

    /// Replaces the content's record.
    fn store_record(&self, volume: &Volume, record: &[u8]) -> io::Result<()>;

    /// Fails if the content has a writer. Otherwise makes all earlier writes durable.
    fn settle(&self, volume: &Volume) -> io::Result<()>;
}

/// The validated record of the volume; `None` if none is stored.
pub(super) fn load(pool: &dyn RecordStore, volume: &Volume) -> io::Result<Option<Record>> {
    let stored = pool.load_record(volume)?.filter(|stored| stored.record.is_some());
    Ok(stored.map(Stored::validated))
}

/// Stores the record of a run that has ended, unless another run has the volume by now.
pub(super) fn store(pool: &dyn RecordStore, volume: &Volume, mut record: Record) -> io::Result<()> {
    let Some(stored) = pool
        .load_record(volume)?
        .filter(|stored| stored.token == record.token)
    else {
        return Ok(());
    };
    // The VMM knows the stamp of a file, but not that of a served disk.
    if record.stamp.is_empty() {
        record.stamp = stored.stamp;
    }
    pool.store_record(volume, &record.encode())
}

/// The validated record of a volume that has no writer, and whose last writer will never change it again.
fn load_idle(pool: &dyn RecordStore, volume: &Volume) -> io::Result<Record> {
    pool.settle(volume)?;
    let stored = pool.load_record(volume)?;
    let stored = stored.ok_or_else(|| io::Error::other("the volume has no data yet"))?;
    // A record with the token of a live run would stay valid if that run crashed.
    if stored.token.0 > volume.writer_generation {
        return Err(io::Error::other("a VM was started with the volume"));
    }
    Ok(stored.validated())
}

/// See [`super::Storage::begin_backup_instant`].
pub(super) fn begin_instant(
    pool: &dyn RecordStore,
    volume: &Volume,
    instant: &BackupInstant,
) -> Result<ChangedBlocks, String> {
    let mut record =
        load_idle(pool, volume).map_err(|error| format!("changes cannot be tracked: {error}"))?;
    let changed = record.tracking.begin_instant(instant, volume.size_bytes);
    if let Err(error) = pool.store_record(volume, &record.encode()) {
        tracing::warn!(volume = volume.name, "cannot store its changed blocks: {error}");
    }
    changed
}

/// Copies the changed-block sets of an idle volume to its completed copy.
pub(super) fn copy(
    (from, original): (&dyn RecordStore, &Volume),
    (to, copy): (&dyn RecordStore, &Volume),
) -> io::Result<()> {
    let Some(Record { tracking, .. }) = load(from, original)? else {
        return Ok(());
    };
    let record = Record {
        tracking,
        ..load_idle(to, copy)?
    };
    to.store_record(copy, &record.encode())
}
