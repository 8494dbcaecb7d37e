//! Follows the trees of many backups for maintenance: which backups restore, and which packs they need.
//!
//! Backups share most of their blobs. One bit for each entry of the index records those that are done.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use drover_proto::ApiError;

use super::disk::check_length;
use crate::catalog::{self, ListedBackup};
use crate::format::id::Id;
use crate::format::snapshot::Snapshot;
use crate::format::{damaged, split_damage, tree};
use crate::index::{self, Index, Scope, StoredPacks};
use crate::layout::{self, DISK_TREE_BYTES_MAX, FILE_BLOB_BYTES, Geometry, Level, TREE_BYTES_MAX, Zeros};
use crate::reader::{Located, Reader};
use crate::repository::Repository;
use crate::store::FileKind;
use crate::tasks::{Progress, REQUESTS_MAX, map_in_parallel};

/// Number of segments that are read at once. Each needs 16 MiB of memory.
const SEGMENTS_MAX: usize = 4;

/// `VmBackup.id` and the cause for each backup that does not restore. Without `reads_data`, a block needs only an index
/// entry within a listed pack.
pub(crate) fn unrestorable(
    repository: &Arc<Repository>,
    backups: &[ListedBackup],
    reads_data: bool,
    scratch: &Path,
) -> Result<Vec<(String, ApiError)>, ApiError> {
    let files = repository.list(FileKind::Index)?;
    let index = Index::load(
        repository,
        &files,
        Scope::All,
        None,
        scratch,
        &Progress::default(),
    )?;
    let mut examiner = Examiner {
        trusted: (!reads_data).then(|| StoredPacks::list(repository)).transpose()?,
        intact_trees: BlobSet::new(&index),
        intact_data: BlobSet::new(&index),
        damaged_groups: HashMap::new(),
        reader: Reader::new(repository.clone(), index),
    };
    let mut found = Vec::new();
    for listed in backups {
        if let Err(cause) = split_damage(examiner.backup(repository, listed))? {
            // Confirm at once, because an outage may be over after the last backup.
            repository.confirm_view(&files)?;
            found.push((listed.backup.id.clone(), cause));
        }
    }
    Ok(found)
}

/// The indexed packs of which none of `snapshots` needs a blob. The caller lists these, because it can recognize a false listing.
///
/// # Errors
/// `backup_damaged` if an index, snapshot or tree is unreadable, or if a snapshot is not Drover's.
pub(crate) fn unused_packs(
    repository: &Arc<Repository>,
    snapshots: &BTreeSet<Id>,
    scratch: &Path,
) -> Result<Vec<Id>, ApiError> {
    let files = repository.list(FileKind::Index)?;
    let mut unused = index::pack_sizes(repository, &files)?;
    let index = Index::load(
        repository,
        &files,
        Scope::All,
        None,
        scratch,
        &Progress::default(),
    )?;
    let (seen_trees, seen_data) = (BlobSet::new(&index), BlobSet::new(&index));
    let reader = Reader::new(repository.clone(), index);
    // Returns the blob when it is first used.
    let mut mark_used = |id: Id, seen: &BlobSet| -> Result<Option<Located>, ApiError> {
        let blob = reader.locate(id, DISK_TREE_BYTES_MAX)?;
        if seen.contains(&blob) {
            return Ok(None);
        }
        seen.insert(&blob);
        for copy in reader.copies(id)? {
            unused.remove(&copy.pack);
        }
        Ok(Some(blob))
    };
    let mut pending = Vec::new();
    for &id in snapshots {
        pending.extend(mark_used(load(repository, id)?.tree, &seen_trees)?);
    }
    while !pending.is_empty() {
        let batch = pending.split_off(pending.len().saturating_sub(REQUESTS_MAX));
        for blob in reader.request(&batch) {
            for node in blob.open(|json| tree::decode(&json))? {
                for id in node.content.into_iter().flatten() {
                    mark_used(id, &seen_data)?;
                }
                if let Some(id) = node.subtree {
                    pending.extend(mark_used(id, &seen_trees)?);
                }
            }
        }
    }
    repository.confirm_view(&files)?;
    Ok(unused.into_keys().collect())
}

/// Fails with `backup_damaged` if a pack is lost that had a copy of a blob of `snapshots`, even if another copy is left.
pub(crate) fn check_used_packs(
    repository: &Arc<Repository>,
    snapshots: &BTreeSet<Id>,
    scratch: &Path,
) -> Result<(), ApiError> {
    let files = repository.list(FileKind::Index)?;
    let check = || -> Result<(), ApiError> {
        let mut lost = index::pack_sizes(repository, &files)?;
        for (id, _) in repository.list(FileKind::Pack)? {
            lost.remove(&id);
        }
        if !lost.is_empty() {
            for id in unused_packs(repository, snapshots, scratch)? {
                lost.remove(&id);
            }
        }
        lost.into_keys()
            .try_for_each(|id| repository.read_pack(id, 0..1).map(drop))
    };
    let checked = split_damage(check())?;
    repository.confirm_view(&files)?;
    checked
}

/// Whether all index files are intact, and name exactly the listed packs, with sufficient sizes.
pub(crate) fn is_index_complete(repository: &Arc<Repository>) -> Result<bool, ApiError> {
    let files = repository.list(FileKind::Index)?;
    let Ok(indexed) = split_damage(index::pack_sizes(repository, &files))? else {
        return Ok(false);
    };
    let stored = repository.list(FileKind::Pack)?;
    let is_indexed = |(id, bytes): &(Id, u64)| indexed.get(id).is_some_and(|needed| needed <= bytes);
    Ok(stored.len() == indexed.len() && stored.iter().all(is_indexed))
}

fn load(repository: &Repository, id: Id) -> Result<Snapshot, ApiError> {
    catalog::load(repository, id)?.ok_or_else(|| {
        damaged(format!(
            "snapshot {} of repository {} is missing, or another program has written it",
            id.short(),
            repository.path
        ))
    })
}

/// A set of an index's blobs. Trees and data need separate sets, because a guest can write a block that equals a tree.
struct BlobSet(Vec<AtomicU64>);

impl BlobSet {
    fn new(index: &Index) -> Self {
        Self(
            (0..index.entries.div_ceil(64))
                .map(|_| AtomicU64::new(0))
                .collect(),
        )
    }

    fn contains(&self, blob: &Located) -> bool {
        self.0[blob.number / 64].load(Ordering::Relaxed) & (1 << (blob.number % 64)) != 0
    }

    fn insert(&self, blob: &Located) {
        self.0[blob.number / 64].fetch_or(1 << (blob.number % 64), Ordering::Relaxed);
    }
}

/// Reads what a restore would read. Each method fails at the first damage.
struct Examiner {
    reader: Reader,
    /// The packs whose data counts as intact without being read.
    trusted: Option<StoredPacks>,
    intact_trees: BlobSet,
    intact_data: BlobSet,
    damaged_groups: HashMap<Id, ApiError>,
}

impl Examiner {
    fn backup(&mut self, repository: &Repository, listed: &ListedBackup) -> Result<(), ApiError> {
        let snapshot = load(repository, listed.id)?;
        if snapshot.record.instant.is_empty() {
            return self.saved_file(snapshot.tree);
        }
        let root = layout::read_root(&self.reader, snapshot.tree)?;
        for disk in &snapshot.backup.disks {
            let tree = layout::disk_tree(&root, &snapshot.backup.id, disk.slot)?;
            let geometry = Geometry(disk.size_bytes);
            let mut zeros = Zeros::new(geometry);
            let groups = layout::read_disk(&self.reader, tree, geometry)?;
            for (offset, group) in zeros.with_data(Level::Group, 0, groups)? {
                if let Some(cause) = self.damaged_groups.get(&group) {
                    return Err(cause.clone());
                }
                if let Err(cause) = self.group(group, geometry, offset, &mut zeros) {
                    self.damaged_groups.insert(group, cause.clone());
                    return Err(cause);
                }
            }
        }
        Ok(())
    }

    /// Examines the snapshot of a single file, such as the cluster's state.
    fn saved_file(&self, root: Id) -> Result<(), ApiError> {
        let root = self.reader.request_one(root, DISK_TREE_BYTES_MAX)?;
        for node in root.open(|json| tree::decode(&json))? {
            let mut left = node.size.unwrap_or_default();
            for id in node.content.into_iter().flatten() {
                let length = left.min(FILE_BLOB_BYTES);
                self.data([(id, length)])?;
                left -= length;
            }
        }
        Ok(())
    }

    fn group(&self, id: Id, geometry: Geometry, start: u64, zeros: &mut Zeros) -> Result<(), ApiError> {
        let group = self.reader.locate(id, TREE_BYTES_MAX)?;
        if self.intact_trees.contains(&group) {
            return Ok(());
        }
        let segments = layout::read_group(&self.reader, id, geometry, start)?;
        let (mut offsets, mut trees) = (Vec::new(), Vec::new());
        for (offset, id) in zeros.with_data(Level::Segment, start, segments)? {
            let tree = self.reader.locate(id, TREE_BYTES_MAX)?;
            if !self.intact_trees.contains(&tree) {
                offsets.push(offset);
                trees.push(tree);
            }
        }
        let mut segments = Vec::new();
        for (offset, tree) in offsets.into_iter().zip(self.reader.request(&trees)) {
            let blocks = tree.open(|json| layout::parse_segment(&json, geometry, offset))?;
            let blocks = zeros.with_data(Level::Block, offset, blocks.into_iter().map(Some))?;
            segments.push((tree.located, blocks));
        }
        map_in_parallel(&segments, SEGMENTS_MAX, |(tree, blocks)| {
            self.data(
                blocks
                    .iter()
                    .map(|(offset, id)| (*id, geometry.length(Level::Block, *offset))),
            )?;
            self.intact_trees.insert(tree);
            Ok(())
        })?;
        self.intact_trees.insert(&group);
        Ok(())
    }

    /// Examines blobs with these lengths. One outside of the trusted packs is read, because it may have another copy.
    fn data(&self, blobs: impl IntoIterator<Item = (Id, u64)>) -> Result<(), ApiError> {
        let mut wanted = Vec::new();
        for (id, length) in blobs {
            let blob = self.reader.locate(id, length as usize)?;
            let is_trusted = self
                .trusted
                .as_ref()
                .is_some_and(|packs| packs.contain(&blob.location));
            if !is_trusted && !self.intact_data.contains(&blob) {
                wanted.push(blob);
            }
        }
        for blob in self.reader.request(&wanted) {
            blob.open(|content| check_length(&content, blob.located.bytes_max))?;
            self.intact_data.insert(&blob.located);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::ops::Range;

    use drover_proto::v1::WorkerSaveFile;
    use drover_proto::v1::worker_request::Work;

    use super::*;
    use crate::store::{ListedFile, Store};
    use crate::testing::{TestVm, sample};

    /// A store that looks empty from the first read of a snapshot until the second.
    struct Remounted(Arc<dyn Store>, AtomicU64);

    impl Remounted {
        fn shown<T: Default>(&self, found: T) -> T {
            if self.1.load(Ordering::Relaxed) == 1 {
                T::default()
            } else {
                found
            }
        }
    }

    impl Store for Remounted {
        fn get(
            &self,
            path: &str,
            kind: FileKind,
            name: &str,
            range: Range<u64>,
        ) -> Result<Option<Vec<u8>>, ApiError> {
            self.1
                .fetch_add(u64::from(kind == FileKind::Snapshot), Ordering::Relaxed);
            Ok(self.shown(self.0.get(path, kind, name, range)?))
        }

        fn list(&self, path: &str, kind: FileKind) -> Result<Vec<ListedFile>, ApiError> {
            Ok(self.shown(self.0.list(path, kind)?))
        }

        fn create(&self, path: &str) -> Result<(), ApiError> {
            self.0.create(path)
        }

        fn put(&self, path: &str, kind: FileKind, name: &str, content: Vec<u8>) -> Result<(), ApiError> {
            self.0.put(path, kind, name, content)
        }

        fn delete(&self, path: &str, kind: FileKind, name: &str) -> Result<(), ApiError> {
            self.0.delete(path, kind, name)
        }

        fn register_vm(&self, uuid: &str) -> Result<(), ApiError> {
            self.0.register_vm(uuid)
        }

        fn list_vms(&self) -> Result<Vec<String>, ApiError> {
            self.0.list_vms()
        }
    }

    fn open(vm: &TestVm) -> Arc<Repository> {
        Repository::open(&crate::store::open(&vm.store).unwrap(), &vm.repository, 1).unwrap()
    }

    fn delete_largest_pack(repository: &Repository) {
        let packs = repository.list(FileKind::Pack).unwrap();
        let (pack, _) = packs.into_iter().max_by_key(|(_, bytes)| *bytes).unwrap();
        repository.delete(FileKind::Pack, pack).unwrap();
    }

    fn failing(repository: &Arc<Repository>, reads_data: bool) -> Vec<String> {
        let backups = catalog::list(repository).unwrap().backups;
        let found = unrestorable(repository, &backups, reads_data, &std::env::temp_dir()).unwrap();
        found.into_iter().map(|(id, _)| id).collect()
    }

    #[test]
    fn a_lost_pack_fails_exactly_the_backups_that_share_it() {
        let folder = tempfile::tempdir().unwrap();
        let vm = TestVm::in_folder(folder.path()).unwrap();
        let [first, second] =
            [1, 2].map(|time_ms| vm.write_backup(&sample(1, 200_000), "", time_ms).unwrap().id);
        vm.write_backup(&[1], "", 3).unwrap();
        let repository = open(&vm);
        assert!(is_index_complete(&repository).unwrap() && failing(&repository, true).is_empty());
        delete_largest_pack(&repository);
        assert!(!is_index_complete(&repository).unwrap());
        for reads_data in [false, true] {
            assert_eq!(failing(&repository, reads_data), [&second[..], &first[..]]);
        }
    }

    #[test]
    fn an_outage_that_ends_before_the_last_backup_is_no_damage() {
        let folder = tempfile::tempdir().unwrap();
        let vm = TestVm::in_folder(folder.path()).unwrap();
        for time_ms in [1, 2] {
            vm.write_backup(&[1], "", time_ms).unwrap();
        }
        let backups = catalog::list(&open(&vm)).unwrap().backups;
        let store: Arc<dyn Store> = Arc::new(Remounted(
            crate::store::open(&vm.store).unwrap(),
            AtomicU64::new(0),
        ));
        let repository = Repository::open(&store, &vm.repository, 1).unwrap();
        let error = unrestorable(&repository, &backups, true, folder.path()).unwrap_err();
        assert_eq!(error.code, drover_proto::Code::StoreRefused);
    }

    #[test]
    fn a_saved_file_is_examined_too() {
        let folder = tempfile::tempdir().unwrap();
        let (vm, file) = (TestVm::in_folder(folder.path()).unwrap(), sample(1, 1_100_000));
        let work = Work::SaveFile(WorkerSaveFile {
            repository: Some(vm.repository.clone()),
            name: "state".into(),
            size_bytes: file.len() as u64,
            time_ms: 1,
        });
        let backup = vm.run(work, &file[..]).unwrap().backup();
        let repository = open(&vm);
        assert!(failing(&repository, true).is_empty());
        delete_largest_pack(&repository);
        assert_eq!(failing(&repository, false), [backup.id]);
    }

    #[test]
    fn only_packs_that_no_snapshot_needs_are_unused() {
        let folder = tempfile::tempdir().unwrap();
        let vm = TestVm::in_folder(folder.path()).unwrap();
        vm.write_backup(&[1], "", 1).unwrap();
        let repository = open(&vm);
        let first_packs = repository.list(FileKind::Pack).unwrap();
        let [_, last] = [2, 3].map(|time_ms| vm.write_backup(&[2], "", time_ms).unwrap());
        assert!(
            unused_packs(
                &repository,
                &catalog::snapshot_ids(&repository).unwrap(),
                folder.path()
            )
            .unwrap()
            .is_empty()
        );
        for listed in &catalog::list(&repository).unwrap().backups[1..] {
            repository.delete(FileKind::Snapshot, listed.id).unwrap();
        }
        let unused: HashSet<_> = unused_packs(
            &repository,
            &catalog::snapshot_ids(&repository).unwrap(),
            folder.path(),
        )
        .unwrap()
        .into_iter()
        .collect();
        assert_eq!(unused, first_packs.into_iter().map(|(id, _)| id).collect());
        for pack in unused {
            repository.delete(FileKind::Pack, pack).unwrap();
        }
        assert_eq!(vm.read_backup(&last).unwrap(), [2]);

        let foreign = format!(r#"{{"tree":"{}"}}"#, Id::of(b""));
        repository.save(FileKind::Snapshot, foreign.as_bytes()).unwrap();
        unused_packs(
            &repository,
            &catalog::snapshot_ids(&repository).unwrap(),
            folder.path(),
        )
        .unwrap_err();
    }
}
