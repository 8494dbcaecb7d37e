//! Finds blobs in packs, from a repository's index files.
//!
//! A backup needs only trees, which are few. It skips the large index files in which its parent found no trees. Files never
//! change, so that knowledge cannot be wrong; after a prune has replaced them, one backup reads them all.

mod packs;
mod table;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use drover_proto::{ApiError, Code};

use crate::format::id::Id;
use crate::format::pack::{BlobKind, IndexFile};
use crate::format::{damaged, from_json};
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
        let (mut left, mut entries, mut bytes_read) = (&files[..], 0, 0);
        let mut damage = None;
        while !left.is_empty() {
            let batch;
            (batch, left) = left.split_at(batch_length(left));
            let fetch = |(id, bytes): &(Id, u64)| match repository.get(
                FileKind::Index,
                *id,
                FILE_BYTES_MAX.min(*bytes) as usize,
            ) {
                Err(error) if error.code != Code::BackupDamaged => Err(error),
                sealed => Ok(sealed),
            };
            for (sealed, (id, _)) in map_in_parallel(batch, REQUESTS_MAX, fetch)?
                .into_iter()
                .zip(batch)
            {
                let blame = |error| repository.blame(&format!("index {}", id.short()), error);
                if let Ok(Some(content)) = &sealed {
                    bytes_read += content.len();
                }
                let packs = match sealed.and_then(|sealed| decode(repository, sealed).map_err(blame)) {
                    Err(error) if error.code == Code::BackupDamaged && matches!(scope, Scope::All) => {
                        damage = Some(error);
                        None
                    }
                    file => file?.packs,
                };
                let (mut blobs, mut has_trees) = (0, false);
                for pack in packs.unwrap_or_default() {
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
                    return Err(blame(damaged(format!(
                        "indexes of {bytes_read} bytes list more than {blobs_max} blobs"
                    ))));
                }
                if !has_trees && blobs >= LARGE_FILE_BLOBS {
                    data_files.insert(hint(*id));
                }
                progress.step();
            }
        }
        Ok(Self {
            table: table.finish().map_err(|error| no_scratch(scratch, &error))?,
            scratch: scratch.into(),
            data_files,
            damage,
        })
    }

    pub fn get(&self, id: Id) -> Result<Option<Location>, ApiError> {
        match (self.table.get(id), &self.damage) {
            (Ok(None), Some(damage)) => Err(damage.clone()),
            (found, _) => found.map_err(|error| no_scratch(&self.scratch, &error)),
        }
    }
}

fn batch_length(files: &[(Id, u64)]) -> usize {
    let mut sum = 0u64;
    let fitting = files.iter().take(8 * REQUESTS_MAX).take_while(|(_, bytes)| {
        sum = sum.saturating_add(*bytes);
        sum <= BATCH_BYTES
    });
    fitting.count().max(1)
}

fn decode(repository: &Repository, sealed: Option<Vec<u8>>) -> Result<IndexFile, ApiError> {
    let Some(sealed) = sealed else {
        let message = format!(
            "repository {} was pruned while it was read; try again",
            repository.path
        );
        return Err(ApiError::new(Code::BackupInterrupted, message));
    };
    from_json(&repository.cipher.open_file(sealed, JSON_BYTES_MAX)?)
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
