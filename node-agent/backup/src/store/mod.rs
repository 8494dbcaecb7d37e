//! The stores that hold repositories: a folder, S3, and a server with restic's REST protocol.

mod checked;
mod folder;
mod http;
mod interface;
mod layout;
mod location;
mod rest;
mod s3;

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::{StoreAccess, UndeleteBackupStoreResponse, UndeleteCursor};
use drover_proto::{ApiError, Code};

use checked::Checked;
use folder::Folder;
pub use interface::{FileKind, ListedFile, Store};
pub(crate) use layout::KEY_CHECK;
pub use layout::sha256_hex;
pub use location::{BucketLocation, Location};
use rest::Rest;
use s3::S3;

/// Opens a store, without connecting to it yet.
///
/// A folder counts as a store only if it contains the folder `key-check`, because an empty one may be a mount point whose
/// file system is missing. Until a repository is created in `key-check`, all calls for other repositories fail.
///
/// # Errors
/// `invalid_argument` for a wrong URL or certificate, and `store_refused` for S3 without credentials.
pub fn open(access: &StoreAccess) -> Result<Arc<dyn Store>, ApiError> {
    let store: Box<dyn Store> = match Location::of(access)? {
        Location::Folder(root) => Box::new(Folder::new(access, root)),
        Location::S3(bucket) => Box::new(S3::new(access, &bucket)?),
        Location::Rest(base) => Box::new(Rest::new(access, base)?),
    };
    Ok(Arc::new(Checked::new(store, access)))
}

/// Extends Object Lock on `folder` and the key-check repository to `object_lock_days` from now. Does nothing for 0 days.
///
/// # Errors
/// Any [`Store`] error.
pub fn extend_object_lock(access: &StoreAccess, folder: &str) -> Result<(), ApiError> {
    layout::check_repository(folder)?;
    match Location::of(access)? {
        Location::S3(bucket) => S3::new(access, &bucket)?.extend_locks(&[KEY_CHECK, folder]),
        _ => Ok(()),
    }
}

/// Deletes the partial files that dead workers have left in `folder`. Only a store in a folder has any.
///
/// # Errors
/// Any [`Store`] error.
pub fn remove_leftovers(access: &StoreAccess, folder: &str) -> Result<(), ApiError> {
    layout::check_repository(folder)?;
    match Location::of(access)? {
        Location::Folder(root) => Folder::new(access, root).remove_leftovers(folder),
        _ => Ok(()),
    }
}

/// Makes the deleted and overwritten files of an S3 store current again. Begins no further file after `limit`.
/// It continues at `cursor` and advances it. The failure of a single file is only recorded in `cursor`.
///
/// # Errors
/// Any [`Store`] error, and `invalid_argument` for another kind of store.
pub fn undelete(
    access: &StoreAccess,
    limit: Duration,
    cursor: &mut UndeleteCursor,
) -> Result<UndeleteBackupStoreResponse, ApiError> {
    match Location::of(access)? {
        Location::S3(bucket) => S3::new(access, &bucket)?.undelete(limit, cursor),
        _ => {
            let problem = "keeps no deleted files; only an S3 bucket with Object Lock does";
            Err(Title::of(access).error(Code::InvalidArgument, problem))
        }
    }
}

/// The store's name as it appears at the start of error messages.
#[derive(Clone)]
pub(crate) struct Title(String);

impl Title {
    pub(crate) fn of(access: &StoreAccess) -> Self {
        let name = access.store.as_ref().map_or("", |store| &store.name);
        Self(format!("the backup store {name:?}"))
    }

    /// `problem` completes the sentence "the backup store …".
    pub(crate) fn error(&self, code: Code, problem: impl std::fmt::Display) -> ApiError {
        ApiError::new(code, format!("{} {problem}", self.0))
    }
}
