//! The interface between a repository and its store.

use std::ops::Range;

use drover_proto::ApiError;

/// The kind of a repository file, which determines its folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// The file `config`. Store calls ignore their `name` argument for this kind.
    Config,
    /// `keys/`
    Key,
    /// `locks/`
    Lock,
    /// `snapshots/`
    Snapshot,
    /// `index/`
    Index,
    /// `data/`
    Pack,
}

/// A file of a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedFile {
    /// The SHA-256 of the file's content, in hexadecimal. Files with other names are not listed.
    pub name: String,
    /// The file's size in bytes.
    pub bytes: u64,
}

/// A storage backend for repositories. In all methods, `repository` is a path such as `vms/UUID/1`.
///
/// Calls block, may be concurrent, retry temporary failures, and end within a bounded time. They fail
/// with `store_unreachable`, `store_refused` or `store_full`. Reading a pack or an index fails with `backup_damaged` if
/// the store cannot read that file, but can read others.
pub trait Store: Send + Sync {
    /// Prepares an empty repository. Idempotent.
    fn create(&self, repository: &str) -> Result<(), ApiError>;

    /// Stores a file atomically and durably. Succeeds if the file exists with this content.
    fn put(&self, repository: &str, kind: FileKind, name: &str, content: Vec<u8>) -> Result<(), ApiError>;

    /// Reads at most this range of a file; the result is shorter if the file is. `None`: there is no such file.
    fn get(
        &self,
        repository: &str,
        kind: FileKind,
        name: &str,
        range: Range<u64>,
    ) -> Result<Option<Vec<u8>>, ApiError>;

    /// Lists the files of one kind. A repository that does not exist has none.
    fn list(&self, repository: &str, kind: FileKind) -> Result<Vec<ListedFile>, ApiError>;

    /// Deletes a file, if it exists.
    fn delete(&self, repository: &str, kind: FileKind, name: &str) -> Result<(), ApiError>;

    /// Records that `vms/UUID` exists, where the store cannot list its folders. Idempotent.
    fn register_vm(&self, uuid: &str) -> Result<(), ApiError>;

    /// Lists the UUIDs under `vms`.
    fn list_vms(&self) -> Result<Vec<String>, ApiError>;

    /// The path that `repository` has in this store. A store that was created on a REST server has hyphens for slashes.
    fn stored_path(&self, repository: &str) -> Result<String, ApiError> {
        Ok(repository.to_owned())
    }
}
