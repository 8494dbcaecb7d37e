//! Finds blobs in packs, from a repository's index files.
//!
//! A backup needs only trees, which are few. It skips the large index files in which its parent found no trees. Files never
//! change, so that knowledge cannot be wrong; after a prune has replaced them, one backup reads them all.

mod packs;
mod table;

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};

use drover_proto::{ApiError, Code};

use crate::format::id::Id;
use crate::format::pack::{BlobKind, IndexFile, IndexedPack};
use crate::format::{damaged, from_json, split_damage};
use crate::repository::Repository;
use crate::store::FileKind;
use crate::tasks::{Progress, REQUESTS_MAX, map_in_parallel};
pub use packs::StoredPacks;
pub use table::Location;
use table::{RUN_ENTRIES, Table, TableBuilder};

/// Minimum number of blobs for an index file to count as large, so that later backups may skip it.
pub const LARGE_FILE_BLOBS: usize = 2048;
/// Size limit of an index file's JSON. restic writes about 20 MiB, and up to 70 MiB with a pack of tiny blobs.
const JSON_BYTES_MAX: usize = 80 << 20;
const FILE_BYTES_MAX: u64 = 24 << 20;
/// Total size of the index files fetched in one batch, in bytes.
const BATCH_BYTES: u64 = 8 << 20;
/// Maximum number of indexed blobs: enough for sixteen full 1 TiB disks. The lookup table then uses 32 MiB of memory.
const BLOBS_MAX: usize = 1 << 28;
/// Maximum number of packs, as in the listing of a store.
const PACKS_MAX: usize = 4_000_000;
/// Minimum compressed size per index entry (real ones need 32 bytes), so that repeated entries cannot fill the scratch folder.
const ENTRY_BYTES_MIN: usize = 4;

/// Which blobs an index must find.
#[derive(Clone, Copy)]
pub enum Scope<'a> {
    /// All blobs in intact index files. A damaged file fails only the lookups that need it.
    All,
    /// Only trees. The index files with these [hints](hint) list no trees and are skipped.
    Trees(&'a BTreeSet<String>),
}

pub struct Index {
    table: Table,
    /// The number of blobs, with their copies.
    pub entries: usize,
    scratch: PathBuf,
    /// The name prefixes of the large index files that list no trees.
    pub data_files: BTreeSet<String>,
    /// The error of a damaged index file that was skipped.
    damage: Option<ApiError>,
}

/// The prefix of an index file's name that a snapshot records.
pub fn hint(file: Id) -> String {
    file.to_string()[..16].to_owned()
}

impl Index {
    /// Loads the given index files. If `stored` is set, an indexed pack that the store lacks is reported as damage.
    pub fn load(
        repository: &Repository,
        files: &[(Id, u64)],
        scope: Scope,
        stored: Option<&StoredPacks>,
        scratch: &Path,
        progress: &Progress,
    ) -> Result<Self, ApiError> {
        let is_skipped = |id| matches!(scope, Scope::Trees(hints) if hints.contains(&hint(id)));
        let (skipped, files): (Vec<_>, Vec<_>) = files.iter().copied().partition(|(id, _)| is_skipped(*id));
        let mut data_files: BTreeSet<_> = skipped.into_iter().map(|(id, _)| hint(id)).collect();
        let mut table = TableBuilder::new(scratch.into(), RUN_ENTRIES);
        let (mut entries, mut bytes_read, mut damage) = (0, 0, None);
        read_files(repository, &files, |id, bytes, packs| {
            bytes_read += bytes;
            let packs = match packs {
                Err(error) if matches!(scope, Scope::All) => {
                    damage = Some(error);
                    Vec::new()
                }
                packs => packs?,
            };
            let (mut blobs, mut has_trees) = (0, false);
            for pack in packs {
                if let Some(stored) = stored {
                    stored.check(repository, &pack)?;
                }
                blobs += pack.blobs.len();
                for blob in pack.blobs {
                    has_trees |= blob.kind == BlobKind::Tree;
                    if blob.kind == BlobKind::Tree || matches!(scope, Scope::All) {
                        let location = Location {
                            pack: pack.id,
                            offset: blob.offset,
                            length: blob.length,
                            uncompressed_length: blob.uncompressed_length,
                        };
                        table
                            .add(blob.id, &location)
                            .map_err(|error| no_scratch(scratch, &error))?;
                        entries += 1;
                    }
                }
            }
            let blobs_max = BLOBS_MAX.min(RUN_ENTRIES + bytes_read / ENTRY_BYTES_MIN);
            if entries > blobs_max {
                return Err(blame(
                    repository,
                    id,
                    damaged(format!(
                        "indexes of {bytes_read} bytes list more than {blobs_max} blobs"
                    )),
                ));
            }
            if !has_trees && blobs >= LARGE_FILE_BLOBS {
                data_files.insert(hint(id));
            }
            progress.step();
            Ok(())
        })?;
        Ok(Self {
            table: table.finish().map_err(|error| no_scratch(scratch, &error))?,
            entries,
            scratch: scratch.into(),
            data_files,
            damage,
        })
    }

    /// All locations of a blob.
    pub fn copies(&self, id: Id) -> Result<BTreeSet<Location>, ApiError> {
        self.table
            .copies(id)
            .map_err(|error| no_scratch(&self.scratch, &error))
    }

    /// A blob's number in this index, and one of its locations.
    pub fn get(&self, id: Id) -> Result<Option<(usize, Location)>, ApiError> {
        match (self.table.get(id), &self.damage) {
            (Ok(None), Some(damage)) => Err(damage.clone()),
            (found, _) => found.map_err(|error| no_scratch(&self.scratch, &error)),
        }
    }
}

/// The packs that these index files name, with the sizes that they must have. Fails if a file is damaged.
pub fn pack_sizes(repository: &Repository, files: &[(Id, u64)]) -> Result<HashMap<Id, u64>, ApiError> {
    let mut sizes = HashMap::new();
    read_files(repository, files, |id, _, packs| {
        sizes.extend(packs?.iter().map(|pack| (pack.id, pack.file_bytes())));
        if sizes.len() > PACKS_MAX {
            let cause = damaged(format!("the indexes list more than {PACKS_MAX} packs"));
            return Err(blame(repository, id, cause));
        }
        Ok(())
    })?;
    Ok(sizes)
}

/// Calls `visitor` with each index file's name, its size in bytes, and its packs or its damage.
fn read_files(
    repository: &Repository,
    mut files: &[(Id, u64)],
    mut visitor: impl FnMut(Id, usize, Result<Vec<IndexedPack>, ApiError>) -> Result<(), ApiError>,
) -> Result<(), ApiError> {
    let fetch = |(id, bytes): &(Id, u64)| {
        let sealed = repository.get(FileKind::Index, *id, FILE_BYTES_MAX.min(*bytes) as usize);
        split_damage(sealed.and_then(|sealed| sealed.ok_or_else(|| repository.pruned())))
    };
    while !files.is_empty() {
        let batch;
        (batch, files) = files.split_at(batch_length(files));
        for (sealed, (id, _)) in map_in_parallel(batch, REQUESTS_MAX, fetch)?
            .into_iter()
            .zip(batch)
        {
            let bytes = sealed.as_ref().map_or(0, Vec::len);
            let packs = sealed
                .and_then(|sealed| decode(repository, sealed).map_err(|error| blame(repository, *id, error)));
            visitor(*id, bytes, split_damage(packs)?)?;
        }
    }
    Ok(())
}

fn blame(repository: &Repository, file: Id, error: ApiError) -> ApiError {
    repository.blame(&format!("index {}", file.short()), error)
}

fn batch_length(files: &[(Id, u64)]) -> usize {
    let mut sum = 0u64;
    let fitting = files.iter().take(8 * REQUESTS_MAX).take_while(|(_, bytes)| {
        sum = sum.saturating_add(*bytes);
        sum <= BATCH_BYTES
    });
    fitting.count().max(1)
}

fn decode(repository: &Repository, sealed: Vec<u8>) -> Result<Vec<IndexedPack>, ApiError> {
    let file: IndexFile = from_json(&repository.cipher.open_file(sealed, JSON_BYTES_MAX)?)?;
    Ok(file.packs.unwrap_or_default())
}

fn no_scratch(folder: &Path, error: &io::Error) -> ApiError {
    let message = format!(
        "the index of the backups cannot be kept in {}: {error}; it needs 2 GiB for each TiB of data",
        folder.display()
    );
    ApiError::new(Code::BackupInterrupted, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestVm;

    #[test]
    fn index_load_rejects_excessive_duplicate_entries() {
        let folder = tempfile::tempdir().unwrap();
        let vm = TestVm::in_folder(folder.path()).unwrap();
        let store = crate::store::open(&vm.store).unwrap();
        let repository = Repository::create(&store, &vm.repository, 1).unwrap();
        let id = Id::of(b"blob");
        let blob = format!(r#"{{"id":"{id}","type":"data","offset":0,"length":40}}"#);
        let blobs = vec![blob; RUN_ENTRIES / 32].join(",");
        let json = format!(r#"{{"packs":[{{"id":"{id}","blobs":[{blobs}]}}]}}"#);
        let files = [repository.save(FileKind::Index, json.as_bytes()).unwrap(); 36];
        let progress = Progress::default();
        let loaded = Index::load(&repository, &files, Scope::All, None, folder.path(), &progress);
        let error = loaded.err().unwrap();
        assert_eq!(error.code, Code::BackupDamaged);
        assert!(error.message.contains("list more than"), "{error}");
    }
}
