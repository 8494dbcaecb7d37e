//! The stores that hold repositories: a folder, S3, and a server with restic's REST protocol.

mod backend;
mod checked;
mod folder;
mod http;
mod interface;
mod layout;
mod location;
mod rest;
mod s3;
mod unreadable;
mod vm_list;

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::{StoreAccess, UndeleteBackupStoreResponse, UndeleteCursor};
use drover_proto::{ApiError, Code};

use backend::Backend;
use checked::{Checked, check_writable};
use folder::Folder;
pub(crate) use http::RETRY_TIME_MAX;
pub use interface::{FileKind, ListedFile, Store};
pub use layout::sha256_hex;
pub(crate) use layout::{CHECKS, KEY_CHECK};
pub use location::{BucketLocation, Location};
use rest::Rest;
use s3::S3;

/// Opens a store, without connecting to it yet.
///
/// A folder counts as a store only if it contains the key check, because an empty one may be a mount point whose
/// file system is missing. Until a repository is created in `key-check`, all calls for other repositories fail.
///
/// # Errors
/// `invalid_argument` for a wrong URL or certificate, and `store_refused` for S3 without credentials.
pub fn open(access: &StoreAccess) -> Result<Arc<dyn Store>, ApiError> {
    Ok(Arc::new(open_with_retry_time(access, RETRY_TIME_MAX)?))
}

/// Like [`open`]. A failed request is repeated for `retry_time`.
pub(crate) fn open_with_retry_time(access: &StoreAccess, retry_time: Duration) -> Result<Checked, ApiError> {
    let backend: Box<dyn Backend> = match Location::of(access)? {
        Location::Folder(root) => Box::new(Folder::new(access, root)),
        Location::S3(bucket) => Box::new(S3::new(access, &bucket, retry_time)?),
        Location::Rest(base) => Box::new(Rest::new(access, base, retry_time)?),
    };
    Ok(Checked::new(backend, access, retry_time))
}

/// Asks the bucket whether it has Object Lock. With `trial`, the stored path of a repository, it also tries a lock there.
pub(crate) fn check_object_lock(
    access: &StoreAccess,
    trial: Option<&str>,
    retry_time: Duration,
) -> Result<(), ApiError> {
    let Location::S3(bucket) = Location::of(access)? else {
        let problem = "has no Object Lock, because it is no S3 bucket; use `--object-lock-days 0`";
        return Err(Title::of(access).error(Code::StoreUnsuitable, problem));
    };
    let bucket = S3::new(access, &bucket, retry_time)?;
    bucket.confirm_object_lock()?;
    trial.map_or(Ok(()), |trial| bucket.try_object_lock(trial))
}

/// Extends Object Lock on `folder` and the key check to at least `object_lock_days` from now. Does nothing for 0 days.
/// Skips the files that the renewal at `renewed_ms` has locked for long enough.
/// Returns the next `renewed_ms`, in Unix milliseconds. 0 stands for no renewal.
///
/// # Errors
/// Any [`Store`] error, and `store_unsuitable` if the bucket has no Object Lock.
pub fn renew_object_lock(access: &StoreAccess, folder: &str, renewed_ms: u64) -> Result<u64, ApiError> {
    layout::check_repository(folder)?;
    match Location::of(access)? {
        Location::S3(bucket) if check_writable(access).is_ok() => {
            S3::new(access, &bucket, RETRY_TIME_MAX)?.renew_locks(folder, renewed_ms)
        }
        _ => Ok(0),
    }
}

/// Deletes the partial files that dead workers have left in `folder`. Only a store in a folder has any.
///
/// # Errors
/// Any [`Store`] error.
pub fn remove_leftovers(access: &StoreAccess, folder: &str) -> Result<(), ApiError> {
    layout::check_repository(folder)?;
    match Location::of(access)? {
        Location::Folder(root) if check_writable(access).is_ok() => {
            Folder::new(access, root).remove_leftovers(folder)
        }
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
    check_writable(access)?;
    match Location::of(access)? {
        Location::S3(bucket) => S3::new(access, &bucket, RETRY_TIME_MAX)?.undelete(limit, cursor),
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
