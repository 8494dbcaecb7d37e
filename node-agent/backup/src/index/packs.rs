//! Compares the packs that an index names with the store's listing.

use std::collections::HashMap;

use drover_proto::ApiError;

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
