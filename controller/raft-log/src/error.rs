//! Errors of a store.

use std::path::PathBuf;

/// An error of the store. Cloneable, because one failed sync fails every write that waits for it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// Another process has the folder open.
    #[error("the data folder {} is in use by another process", .0.display())]
    InUse(PathBuf),
    /// A record's content is not what was written.
    #[error("the record {what} is damaged: {problem}")]
    Damaged {
        /// The name of the damaged record.
        what: String,
        /// A description of the damage.
        problem: String,
    },
    /// The log has a gap.
    #[error("the log has a gap: entry {expected} is missing, the next one is {found}")]
    MissingEntry {
        /// The missing entry.
        expected: u64,
        /// The next entry that exists.
        found: u64,
    },
    /// Records that were already synced are missing.
    #[error(
        "the store in {} lost synced records (it has sequence {found}, {synced} was synced): the disk dropped or damaged them. Empty data_dir and run `ctl controller replace`", .path.display()
    )]
    LostRecords {
        /// The data folder.
        path: PathBuf,
        /// The sequence number that was synced.
        synced: u64,
        /// The sequence number that the store has.
        found: u64,
    },
    /// The format of the folder is unknown.
    #[error("the data folder {} has format {found}, but this version supports {known}", .path.display())]
    Format {
        /// The data folder.
        path: PathBuf,
        /// The folder's format version.
        found: u32,
        /// The format that this version supports.
        known: u32,
    },
    /// The caller violated the rules of the trait.
    #[error("refused write: {0}")]
    Refused(String),
    /// The disk has no space left. The text has the operation and the system's error.
    #[error("the disk of data_dir is full; free some space on it ({0})")]
    Full(String),
    /// The disk or RocksDB failed.
    #[error("{doing}: {problem}")]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The reason.
        problem: String,
    },
}

impl StorageError {
    /// A [`StorageError::Full`] or [`StorageError::Io`] from any error.
    pub(crate) fn io(doing: &'static str, problem: impl std::fmt::Display) -> Self {
        let problem = problem.to_string();
        // RocksDB's C interface returns only the text of an error.
        if problem.contains("No space left on device") || problem.contains("Disk quota exceeded") {
            return Self::Full(format!("{doing}: {problem}"));
        }
        Self::Io { doing, problem }
    }
}
