//! The agent's part of `ctl cluster validate`: tries to lock the probe's volume while a VMM, on any host, writes to it.
//!
//! Only the volume with the reserved name is tried, and a lock is released at once. The agent does not know whether the
//! probe VM runs, so a free lock is only a warning here. `ctl` knows the VM's state and decides the final result.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use drover_proto::v1::HostCheck;
use drover_proto::{FENCING_CHECK as CHECK, VALIDATION_VOLUME as VOLUME};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::storage::pools::explained;
use crate::util::files::unless_missing;

/// The check of the pool in `folder`; `None` unless it contains the probe's volume. Blocks on storage.
pub fn check(pool: &str, folder: &Path) -> Option<HostCheck> {
    Some(match is_locked(&folder.join(VOLUME)).transpose()? {
        Ok(true) => HostCheck::ok(CHECK, format!("{pool}: volume {VOLUME} is locked by its writer")),
        Ok(false) => HostCheck::warning(
            CHECK,
            format!("{pool}: this host can lock volume {VOLUME}"),
            "if its VM is running, mount the pool so that all hosts share its locks",
        ),
        Err(error) => HostCheck::failed(
            CHECK,
            format!(
                "{pool}: cannot try the lock of volume {VOLUME}: {}",
                explained(&error)
            ),
            "",
        ),
    })
}

/// Whether a writer has locked any data file in the folder `volume`; `None` if there is no data file. The folder can
/// hold several data files, because replaced files are removed later.
fn is_locked(volume: &Path) -> io::Result<Option<bool>> {
    let Some(entries) = unless_missing(fs::read_dir(volume))? else {
        return Ok(None);
    };
    let mut found = None;
    for entry in entries {
        let path = entry?.path();
        let is_data = path.extension().is_some_and(|extension| extension == "raw");
        if is_data && let Some(file) = unless_missing(File::open(&path))? {
            // A shared lock needs no write access, and storage that refuses it also refuses an exclusive lock.
            match flock(&file, FlockOperation::NonBlockingLockShared) {
                Err(Errno::WOULDBLOCK) => return Ok(Some(true)),
                locked => locked.and_then(|()| flock(&file, FlockOperation::Unlock))?,
            }
            found = Some(false);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::CheckResult;

    use super::*;

    #[test]
    fn check_passes_only_while_a_writer_holds_the_lock() {
        let pool = tempfile::tempdir().unwrap();
        let result = || check("p", pool.path()).map(|check| check.result());
        assert_eq!(result(), None);
        let volume = pool.path().join(VOLUME);
        fs::create_dir(&volume).unwrap();
        File::create(volume.join("writer")).unwrap();
        assert_eq!(result(), None, "the volume was deleted");
        let files = ["data-1.raw", "data-2.raw"].map(|name| File::create(volume.join(name)).unwrap());
        assert_eq!(result(), Some(CheckResult::Warning));
        flock(&files[1], FlockOperation::NonBlockingLockExclusive).unwrap();
        assert_eq!(result(), Some(CheckResult::Ok));
    }
}
