//! The [records](drover_backup_protocol::tracking::Record) of the changed blocks of volumes that no VMM runs with. All calls
//! block on storage.
//!
//! A record is valid only while the volume's fencing token and stamp are unchanged. So neither a failed write nor a
//! late write of an older record does harm.

use std::io;

use drover_backup_protocol::tracking::{BackupInstant, ChangedBlocks, Record, Token, Tracking};
use drover_proto::v1::Volume;

/// The change-tracking state that a pool stores with a volume's data.
pub struct Stored {
    /// The current fencing token.
    pub token: Token,
    /// The current stamp of the volume's data, compared with the record's stamp to detect outside changes.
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

/// A pool that stores a change-tracking record with each volume's data.
pub trait RecordStore {
    /// Loads the tracking state; must read the fencing token before the stamp. `None` if the volume has no data.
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

/// Stores the change-tracking record of a finished VM run, unless a later run has acquired the volume.
pub(super) fn store(pool: &dyn RecordStore, volume: &Volume, mut record: Record) -> io::Result<()> {
    let Some(stored) = pool
        .load_record(volume)?
        .filter(|stored| stored.token == record.token)
    else {
        tracing::warn!(volume = volume.name, token = ?record.token, "dropping its changed blocks: it has another fencing token or no data");
        return Ok(());
    };
    // Fill in the stamp for a served disk, because the VMM knows only the stamps of files.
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
    // Reject a volume in use: a record with a running VM's token would wrongly stay valid if that VM crashed.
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
