//! Compares the packs that an index names with the store's listing.

use std::collections::HashMap;

use drover_proto::ApiError;

use super::table::Location;
use crate::format::id::Id;
use crate::format::pack::IndexedPack;
use crate::repository::Repository;
use crate::store::FileKind;

/// The sizes of a repository's packs in bytes.
pub struct StoredPacks(HashMap<Id, u64>);

impl StoredPacks {
    /// Lists the stored packs. Call this after listing the index files, because another writer may add packs.
    pub fn list(repository: &Repository) -> Result<Self, ApiError> {
        Ok(Self(repository.list(FileKind::Pack)?.into_iter().collect()))
    }

    /// Whether the listing has a pack that is long enough for this blob.
    pub fn contain(&self, blob: &Location) -> bool {
        let end = u64::from(blob.offset) + u64::from(blob.length);
        self.0.get(&blob.pack).is_some_and(|stored| *stored >= end)
    }

    /// Fails with `backup_damaged` if the pack is missing or too short.
    pub fn check(&self, repository: &Repository, pack: &IndexedPack) -> Result<(), ApiError> {
        let bytes = pack.file_bytes();
        if self.0.get(&pack.id).is_some_and(|stored| *stored >= bytes) {
            return Ok(());
        }
        // Confirm by reading the last byte, because some REST servers return empty listings while their storage fails.
        repository.read_pack(pack.id, bytes - 1..bytes).map(drop)
    }
}
