//! The rules for all kinds of store: valid names, the layout, the setting `read_only`, and the bandwidth limit.

use std::ops::Range;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use drover_proto::v1::{BackupStore, StoreAccess};
use drover_proto::{ApiError, Code};

use super::backend::Backend;
use super::layout::{Layout, check_repository, is_hash};
use super::unreadable::UnreadableFiles;
use super::{FileKind, ListedFile, Store, Title, vm_list};

/// Maximum size of one read, in bytes: twice the size of restic's largest packs.
const READ_BYTES_MAX: u64 = 256 << 20;
/// Maximum elapsed time that is credited to a transfer when throttling.
const CREDIT_MAX: Duration = Duration::from_secs(1);

/// A store wrapper that forwards only valid names and non-empty ranges, and never lists [`FileKind::Config`].
pub(crate) struct Checked {
    backend: Box<dyn Backend>,
    title: Title,
    unreadable: UnreadableFiles,
    layout: OnceLock<Layout>,
    writable: Result<(), ApiError>,
    limit_kib_s: Option<u64>,
    /// When the transfers so far would finish if they ran at the bandwidth limit.
    paid_until: Mutex<Instant>,
}

/// Fails if the store is marked as read-only.
pub(super) fn check_writable(access: &StoreAccess) -> Result<(), ApiError> {
    if access.store.as_ref().is_some_and(BackupStore::read_only) {
        let problem = "is read-only; change that with `ctl backup store set --no-read-only`";
        return Err(Title::of(access).error(Code::StoreRefused, problem));
    }
    Ok(())
}

impl Checked {
    pub(super) fn new(backend: Box<dyn Backend>, access: &StoreAccess, retry_time: Duration) -> Self {
        Self {
            backend,
            title: Title::of(access),
            unreadable: UnreadableFiles::new(retry_time),
            layout: OnceLock::new(),
            writable: check_writable(access),
            limit_kib_s: access.limit_kib_s(),
            paid_until: Mutex::new(Instant::now()),
        }
    }

    /// A store that looks empty is asked again next time, because its storage may only be away.
    fn layout(&self) -> Result<Layout, ApiError> {
        if let Some(layout) = self.layout.get() {
            return Ok(*layout);
        }
        Ok(match self.backend.detect_layout()? {
            Some(found) => *self.layout.get_or_init(|| found),
            None => self.backend.own_layout(),
        })
    }

    /// Whether the store shows a VM in either layout. It needs no key check.
    pub(crate) fn has_vms(&self) -> Result<bool, ApiError> {
        let has = |layout| match vm_list::list(&*self.backend, layout) {
            // A folder with neither VMs nor a key check is refused.
            Err(error) if error.code == Code::StoreRefused => Ok(false),
            listed => listed.map(|uuids| !uuids.unwrap_or_default().is_empty()),
        };
        Ok(has(Layout::Nested)? || has(Layout::Flat)?)
    }

    fn pace(&self, kind: FileKind, bytes: usize) {
        // A lock must not become stale while it waits behind packs.
        let Some(kib_s) = self.limit_kib_s.filter(|_| kind != FileKind::Lock) else {
            return;
        };
        let now = Instant::now();
        let mut paid_until = self.paid_until.lock().unwrap_or_else(PoisonError::into_inner);
        let until = pay(*paid_until, now, bytes, kib_s);
        *paid_until = until;
        drop(paid_until);
        std::thread::sleep(until.saturating_duration_since(now));
    }
}

fn pay(paid_until: Instant, now: Instant, bytes: usize, kib_s: u64) -> Instant {
    let start = paid_until.max(now.checked_sub(CREDIT_MAX).unwrap_or(now));
    start + Duration::from_secs_f64(bytes as f64 / 1024.0 / kib_s as f64)
}

fn check_file(repository: &str, kind: FileKind, name: &str) -> Result<(), ApiError> {
    if kind != FileKind::Config && !is_hash(name) {
        let message = format!("a file of {repository} is named {name:?}, expected 64 hexadecimal digits");
        return Err(ApiError::new(Code::InvalidArgument, message));
    }
    check_repository(repository)
}

impl Store for Checked {
    fn create(&self, repository: &str) -> Result<(), ApiError> {
        check_repository(repository)?;
        self.writable.clone()?;
        let layout = self.layout()?;
        self.backend
            .create(&self.layout.get_or_init(|| layout).stored(repository))
    }

    fn put(&self, repository: &str, kind: FileKind, name: &str, content: Vec<u8>) -> Result<(), ApiError> {
        check_file(repository, kind, name)?;
        self.writable.clone()?;
        // Never overwrite `config`, which would make the repository unreadable. All other files are content-addressed.
        if kind == FileKind::Config {
            let stored = self.get(repository, kind, name, 0..content.len() as u64 + 1)?;
            if stored.is_some_and(|stored| stored != content) {
                let problem = format!("already has another repository at {repository}; try again");
                return Err(self.title.error(Code::StoreRefused, problem));
            }
        }
        self.pace(kind, content.len());
        self.backend
            .put(&self.stored_path(repository)?, kind, name, content)
    }

    fn get(
        &self,
        repository: &str,
        kind: FileKind,
        name: &str,
        range: Range<u64>,
    ) -> Result<Option<Vec<u8>>, ApiError> {
        check_file(repository, kind, name)?;
        let wanted = range.end.saturating_sub(range.start).min(READ_BYTES_MAX);
        // Clamp the offset above any real file size, because servers and the kernel treat offsets as signed.
        let start = range.start.min(1 << 40);
        let mut content = self.unreadable.get(
            &*self.backend,
            &self.stored_path(repository)?,
            kind,
            name,
            &(start..start + wanted.max(1)),
        )?;
        if let Some(content) = &mut content {
            content.truncate(wanted as usize);
            self.pace(kind, content.len());
        }
        Ok(content)
    }

    fn list(&self, repository: &str, kind: FileKind) -> Result<Vec<ListedFile>, ApiError> {
        check_repository(repository)?;
        if kind == FileKind::Config {
            return Ok(Vec::new());
        }
        let mut files = self.backend.list(&self.stored_path(repository)?, kind)?;
        files.retain(|file| is_hash(&file.name));
        files.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        files.dedup_by(|a, b| a.name == b.name);
        Ok(files)
    }

    fn delete(&self, repository: &str, kind: FileKind, name: &str) -> Result<(), ApiError> {
        check_file(repository, kind, name)?;
        self.writable.clone()?;
        self.backend.delete(&self.stored_path(repository)?, kind, name)
    }

    fn register_vm(&self, uuid: &str) -> Result<(), ApiError> {
        check_repository(uuid)?;
        self.writable.clone()?;
        vm_list::register(&*self.backend, self.layout()?, uuid)
    }

    fn list_vms(&self) -> Result<Vec<String>, ApiError> {
        vm_list::list(&*self.backend, self.layout()?)?.ok_or_else(|| {
            let problem = "was created in a folder or a bucket, so a REST server cannot list its VMs; \
                           add its files as a folder or through S3";
            self.title.error(Code::StoreRefused, problem)
        })
    }

    fn stored_path(&self, repository: &str) -> Result<String, ApiError> {
        Ok(self.layout()?.stored(repository))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_share_the_bandwidth_with_one_second_of_burst() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(pay(start, start, 16 << 20, 4096), at(4));
        assert_eq!(pay(at(4), start, 16 << 20, 4096), at(8));
        assert_eq!(pay(at(8), at(100), 16 << 20, 4096), at(103));
    }
}
