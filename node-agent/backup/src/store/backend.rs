//! One kind of access to a store's files, which works with either layout.

use std::ops::Range;

use drover_proto::{ApiError, Code};

use super::interface::{FileKind, ListedFile};
use super::layout::Layout;

/// Whether an I/O error can count as damage. A restore can do without one of these files.
pub(super) fn may_be_unreadable(kind: FileKind) -> bool {
    matches!(kind, FileKind::Pack | FileKind::Index)
}

/// The file operations of `Store`. Here, `repository` is a valid path in its stored form.
pub(super) trait Backend: Send + Sync {
    fn create(&self, repository: &str) -> Result<(), ApiError>;

    fn put(&self, repository: &str, kind: FileKind, name: &str, content: Vec<u8>) -> Result<(), ApiError>;

    /// If [`may_be_unreadable`], an I/O error of the store is not retried, and gives an unconfirmed `backup_damaged`.
    fn get(
        &self,
        repository: &str,
        kind: FileKind,
        name: &str,
        range: Range<u64>,
    ) -> Result<Option<Vec<u8>>, ApiError>;

    fn list(&self, repository: &str, kind: FileKind) -> Result<Vec<ListedFile>, ApiError>;

    fn delete(&self, repository: &str, kind: FileKind, name: &str) -> Result<(), ApiError>;

    /// The endings that complete `prefix` to the path of a folder. `None`: the protocol cannot list folders.
    fn folders(&self, prefix: &str) -> Result<Option<Vec<String>>, ApiError>;

    /// Turns the `error` of a write whose cause the server does not tell into `store_full`, if the store can still be read.
    fn suspect_full(&self, error: ApiError) -> ApiError {
        if !matches!(self.detect_layout(), Ok(Some(_))) {
            return error;
        }
        let problem = error
            .message
            .rsplit_once("; ")
            .map_or(error.message.as_str(), |(problem, _)| problem);
        let message = format!(
            "{problem}; it can still be read, so it is probably full or read-only; add space, keep fewer backups, or check the server's log"
        );
        ApiError::new(Code::StoreFull, message)
    }

    /// The layout of a store that this backend creates.
    fn own_layout(&self) -> Layout {
        Layout::Nested
    }

    /// The layout in which the store has its key check. `None`: it has none.
    fn detect_layout(&self) -> Result<Option<Layout>, ApiError> {
        let has = |layout: Layout| -> Result<bool, ApiError> {
            let path = layout.key_check();
            Ok(self.get(&path, FileKind::Config, "config", 0..1)?.is_some()
                || !self.list(&path, FileKind::Key)?.is_empty())
        };
        let own = self.own_layout();
        if has(own)? {
            return Ok(Some(own));
        }
        match has(own.other()) {
            // The server may reject all paths of the other layout.
            Err(error) if error.code == Code::StoreRefused => Ok(None),
            found => Ok(found?.then_some(own.other())),
        }
    }
}
