//! Adds blobs and snapshots to a locked repository.
//!
//! Packs are stored before the index files that list them, and those before the snapshot. So a writer that dies leaves only
//! data that nothing refers to. A prune that has ignored or removed the lock may have deleted anything that no snapshot
//! refers to; the writer then deletes the index files and snapshot that it has written since its last snapshot.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::VmBackup;
use drover_proto::{ApiError, Code};

use crate::catalog;
use crate::format::id::Id;
use crate::format::pack::{BlobKind, IndexFile, IndexedPack, OpenPack};
use crate::format::seal::SealedBlob;
use crate::format::snapshot::Snapshot;
use crate::format::{damaged, to_json};
use crate::index::{self, LARGE_FILE_BLOBS};
use crate::lock::Lock;
use crate::repository::Repository;
use crate::store::FileKind;
use crate::tasks::{Pool, Task};

/// Maximum number of concurrent pack uploads. Each uses 16 MiB of memory.
const UPLOADS_MAX: usize = 4;
/// How long a failed upload waits for the others. Limited so that a hung or throttled store cannot withhold the error.
const OTHER_UPLOADS_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of blobs per index file, chosen to keep the file below restic's 8 MiB limit.
const INDEX_BLOBS: usize = 40_000;
/// Number of blob IDs cached for deduplication, in 8 MiB. A block that repeats after eviction is stored again.
const RECENT_BLOBS_MAX: usize = 200_000;
/// Maximum number of skippable index files recorded in a snapshot. They take 150 KiB and cover 20 TiB of data.
const HINTS_MAX: usize = 8192;

#[derive(Default)]
struct Packs {
    open: OpenPack,
    /// Packs that are stored but not yet listed in an index file.
    unlisted: Vec<IndexedPack>,
}

impl Packs {
    fn unlisted_blobs(&self) -> usize {
        self.unlisted.iter().map(|pack| pack.blobs.len()).sum()
    }
}

pub struct Writer {
    repository: Arc<Repository>,
    lock: Lock,
    pool: Pool,
    /// Indexed by [`BlobKind`].
    packs: [Packs; 2],
    uploads: VecDeque<(BlobKind, Task<(IndexedPack, u64)>)>,
    recent: HashSet<(BlobKind, Id)>,
    /// The index files that the next snapshot may depend on.
    indexes: Vec<Id>,
    /// The index files and the snapshot that were written since the last commit.
    uncommitted: Vec<(FileKind, Id)>,
    /// See [`crate::format::snapshot::Record::data_indexes`].
    pub data_indexes: BTreeSet<String>,
    bytes_stored: u64,
}

impl Writer {
    /// Creates a writer. `indexes` must have been listed while `lock` was held.
    pub fn new(repository: Arc<Repository>, lock: Lock, indexes: Vec<Id>) -> Self {
        Self {
            repository,
            lock,
            pool: Pool::new(UPLOADS_MAX),
            packs: Default::default(),
            uploads: VecDeque::new(),
            recent: HashSet::new(),
            indexes,
            uncommitted: Vec::new(),
            data_indexes: BTreeSet::new(),
            bytes_stored: 0,
        }
    }

    /// Seals and adds a blob.
    pub fn add(&mut self, kind: BlobKind, content: &[u8]) -> Result<Id, ApiError> {
        let id = Id::of(content);
        self.add_sealed(kind, &self.repository.cipher.seal_blob(id, content)?)?;
        Ok(id)
    }

    pub fn add_sealed(&mut self, kind: BlobKind, blob: &SealedBlob) -> Result<(), ApiError> {
        if self.recent.len() == RECENT_BLOBS_MAX {
            self.recent.clear();
        }
        if self.recent.insert((kind, blob.id)) {
            if !self.packs[kind as usize].open.has_room_for(blob) {
                self.upload(kind)?;
            }
            self.packs[kind as usize].open.add(kind, blob);
        }
        Ok(())
    }

    fn upload(&mut self, kind: BlobKind) -> Result<(), ApiError> {
        let pack = mem::take(&mut self.packs[kind as usize].open);
        if pack.is_empty() {
            return Ok(());
        }
        self.await_uploads(UPLOADS_MAX - 1)?;
        let repository = self.repository.clone();
        let upload = self.pool.spawn(move || {
            let (content, indexed) = pack.close(&repository.cipher);
            let bytes = content.len() as u64;
            repository.put(FileKind::Pack, indexed.id, content)?;
            Ok((indexed, bytes))
        });
        self.uploads.push_back((kind, upload));
        Ok(())
    }

    /// Waits until at most `left` uploads remain. After a failure it waits for those too, so that they end under the lock.
    ///
    /// Dropping the writer does not wait, because a cancelled worker has only seconds to remove its lock.
    fn await_uploads(&mut self, left: usize) -> Result<(), ApiError> {
        self.collect_uploads(left)
            .inspect_err(|_| self.pool.await_idle(OTHER_UPLOADS_TIMEOUT))
    }

    fn collect_uploads(&mut self, left: usize) -> Result<(), ApiError> {
        while self.uploads.len() > left
            && let Some((kind, upload)) = self.uploads.pop_front()
        {
            let (pack, bytes) = upload.wait()?;
            self.bytes_stored += bytes;
            self.packs[kind as usize].unlisted.push(pack.clone());
            if self.packs[kind as usize].unlisted_blobs() >= INDEX_BLOBS {
                self.confirm()?;
                self.write_index(&[kind])?;
            }
        }
        Ok(())
    }

    fn write_index(&mut self, kinds: &[BlobKind]) -> Result<(), ApiError> {
        let take = |kind: &BlobKind| mem::take(&mut self.packs[*kind as usize].unlisted);
        let packs: Vec<_> = kinds.iter().flat_map(take).collect();
        if !packs.is_empty() {
            let json = to_json(&IndexFile { packs: Some(packs) });
            let (id, bytes) = self.repository.save(FileKind::Index, &json)?;
            self.bytes_stored += bytes;
            self.indexes.push(id);
            self.uncommitted.push((FileKind::Index, id));
            if kinds == [BlobKind::Data] {
                self.data_indexes.insert(index::hint(id));
            }
        }
        Ok(())
    }

    /// Stores all blobs and then the snapshot. Returns the snapshot's ID and the backup's listing entry.
    pub fn commit(&mut self, mut snapshot: Snapshot) -> Result<(Id, VmBackup), ApiError> {
        self.upload(BlobKind::Data)?;
        self.upload(BlobKind::Tree)?;
        self.await_uploads(0)?;
        self.confirm()?;
        if self.packs[BlobKind::Data as usize].unlisted_blobs() >= LARGE_FILE_BLOBS {
            self.write_index(&[BlobKind::Data])?;
        }
        self.write_index(&[BlobKind::Data, BlobKind::Tree])?;

        snapshot.backup.bytes_stored = self.bytes_stored;
        snapshot.record.data_indexes = self.data_indexes.iter().take(HINTS_MAX).cloned().collect();
        let json = snapshot.encode();
        let Ok(Some(Snapshot { mut backup, .. })) = Snapshot::decode(&json) else {
            let message = "the backup's disks, labels or time are out of bounds";
            return Err(ApiError::new(Code::InvalidArgument, message));
        };
        let (id, _) = self.repository.save(FileKind::Snapshot, &json)?;
        self.uncommitted.push((FileKind::Snapshot, id));
        self.confirm()?;
        self.uncommitted.clear();
        catalog::locate(&mut backup, &self.repository, id);
        Ok((id, backup))
    }

    /// Fails if a prune may have run, and then deletes the uncommitted files, which could name deleted packs.
    fn confirm(&mut self) -> Result<(), ApiError> {
        let listed = self.repository.list(FileKind::Index)?;
        let listed: HashSet<Id> = listed.into_iter().map(|(id, _)| id).collect();
        if self.indexes.iter().all(|id| listed.contains(id)) && self.lock.check()? {
            return Ok(());
        }
        let cause = format!(
            "repository {} was unlocked or pruned during the backup",
            self.repository.path
        );
        while let Some((kind, id)) = self.uncommitted.pop() {
            let deleted = self.repository.delete(kind, id);
            deleted.map_err(|error| damaged(format!("{cause}, and {}", error.message)))?;
        }
        Err(ApiError::new(
            Code::BackupInterrupted,
            format!("{cause}; try again"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::mpsc;

    use super::*;
    use crate::testing::TestVm;

    fn writer_in(folder: &Path) -> Writer {
        let vm = TestVm::in_folder(folder).unwrap();
        let store = crate::store::open(&vm.store).unwrap();
        let repository = Repository::create(&store, &vm.repository, 1).unwrap();
        let lock = Lock::acquire(&repository, vm.timing.lock).unwrap().unwrap();
        Writer::new(repository, lock, Vec::new())
    }

    fn start_failing_upload(writer: &mut Writer, code: Code, work: impl FnOnce() + Send + 'static) {
        let upload = writer.pool.spawn(move || {
            work();
            Err(ApiError::new(code, "the upload has failed"))
        });
        writer.uploads.push_back((BlobKind::Data, upload));
    }

    #[test]
    fn a_failed_upload_is_reported_after_the_others_have_ended() {
        let folder = tempfile::tempdir().unwrap();
        let mut writer = writer_in(folder.path());
        let (end, ended) = mpsc::channel();
        start_failing_upload(&mut writer, Code::StoreFull, || {});
        start_failing_upload(&mut writer, Code::StoreUnreachable, move || {
            // A slow store. A correct writer passes with any delay below its timeout.
            std::thread::sleep(Duration::from_millis(100));
            end.send(()).unwrap();
        });
        assert_eq!(writer.await_uploads(0).unwrap_err().code, Code::StoreFull);
        assert_eq!(ended.try_recv(), Ok(()));
    }

    #[test]
    fn a_hung_upload_blocks_neither_the_timeout_nor_the_removal_of_the_lock() {
        let folder = tempfile::tempdir().unwrap();
        let mut writer = writer_in(folder.path());
        let repository = writer.repository.clone();
        let (start, started) = mpsc::channel();
        let (release, released) = mpsc::channel::<()>();
        start_failing_upload(&mut writer, Code::StoreUnreachable, move || {
            start.send(()).unwrap();
            released.recv().unwrap();
        });
        started.recv().unwrap();
        writer.pool.await_idle(Duration::from_millis(1));
        drop(writer);
        assert!(repository.list(FileKind::Lock).unwrap().is_empty());
        release.send(()).unwrap();
    }
}
