//! Name validation and bandwidth limiting for all kinds of store.

use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use drover_proto::v1::StoreAccess;
use drover_proto::{ApiError, Code};

use super::layout::{check_repository, is_component, is_hash};
use super::{FileKind, ListedFile, Store, Title};

/// Maximum size of one read, in bytes: twice the size of restic's largest packs.
const READ_BYTES_MAX: u64 = 256 << 20;
/// Maximum elapsed time that is credited to a transfer when throttling.
const CREDIT_MAX: Duration = Duration::from_secs(1);

/// A store wrapper that forwards only valid names and non-empty ranges, and never lists [`FileKind::Config`].
pub(super) struct Checked {
    store: Box<dyn Store>,
    title: Title,
    bandwidth_mib_s: u64,
    /// When the transfers so far would finish if they ran at the bandwidth limit.
    paid_until: Mutex<Instant>,
}

impl Checked {
    pub(super) fn new(store: Box<dyn Store>, access: &StoreAccess) -> Self {
        Self {
            store,
            title: Title::of(access),
            bandwidth_mib_s: access.bandwidth_mib_s,
            paid_until: Mutex::new(Instant::now()),
        }
    }

    fn pace(&self, bytes: usize) {
        if self.bandwidth_mib_s == 0 {
            return;
        }
        let now = Instant::now();
        let mut paid_until = self.paid_until.lock().unwrap_or_else(PoisonError::into_inner);
        let until = pay(*paid_until, now, bytes, self.bandwidth_mib_s);
        *paid_until = until;
        drop(paid_until);
        std::thread::sleep(until.saturating_duration_since(now));
    }
}

fn pay(paid_until: Instant, now: Instant, bytes: usize, mib_s: u64) -> Instant {
    let start = paid_until.max(now.checked_sub(CREDIT_MAX).unwrap_or(now));
    start + Duration::from_secs_f64(bytes as f64 / f64::from(1 << 20) / mib_s as f64)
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
        self.store.create(repository)
    }

    fn put(&self, repository: &str, kind: FileKind, name: &str, content: Vec<u8>) -> Result<(), ApiError> {
        check_file(repository, kind, name)?;
        // Never overwrite `config`, which would make the repository unreadable. All other files are content-addressed.
        if kind == FileKind::Config {
            let stored = self.get(repository, kind, name, 0..content.len() as u64 + 1)?;
            if stored.is_some_and(|stored| stored != content) {
                let problem = format!("already has another repository at {repository}; try again");
                return Err(self.title.error(Code::StoreRefused, problem));
            }
        }
        self.pace(content.len());
        self.store.put(repository, kind, name, content)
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
        let mut content = self
            .store
            .get(repository, kind, name, start..start + wanted.max(1))?;
        if let Some(content) = &mut content {
            content.truncate(wanted as usize);
            self.pace(content.len());
        }
        Ok(content)
    }

    fn list(&self, repository: &str, kind: FileKind) -> Result<Vec<ListedFile>, ApiError> {
        check_repository(repository)?;
        if kind == FileKind::Config {
            return Ok(Vec::new());
        }
        let mut files = self.store.list(repository, kind)?;
        files.retain(|file| is_hash(&file.name));
        files.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        files.dedup_by(|a, b| a.name == b.name);
        Ok(files)
    }

    fn delete(&self, repository: &str, kind: FileKind, name: &str) -> Result<(), ApiError> {
        check_file(repository, kind, name)?;
        self.store.delete(repository, kind, name)
    }

    fn register_vm(&self, uuid: &str) -> Result<(), ApiError> {
        check_repository(uuid)?;
        self.store.register_vm(uuid)
    }

    fn list_vms(&self) -> Result<Vec<String>, ApiError> {
        let mut uuids = self.store.list_vms()?;
        uuids.retain(|uuid| is_component(uuid));
        uuids.sort_unstable();
        uuids.dedup();
        Ok(uuids)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_share_the_bandwidth_with_one_second_of_burst() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(pay(start, start, 16 << 20, 4), at(4));
        assert_eq!(pay(at(4), start, 16 << 20, 4), at(8));
        assert_eq!(pay(at(8), at(100), 16 << 20, 4), at(103));
    }
}
