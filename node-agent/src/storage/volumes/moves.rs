//! Copies a volume's content into another pool. The controllers ensure that no VM runs with the volume meanwhile, decide
//! whether to commit the copy, and order the removal of the other file.

use std::fs::File;
use std::io;
use std::path::Path;

use drover_proto::space::{Space, allocated_bytes};
use drover_proto::v1::Volume;
use drover_proto::{ApiError, Code};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::{
    content_exists, create_by_copy, data_file, finish_copy, open_content, path, remove_temp_files, unusable,
};
use crate::host::copy;

/// Creates the content of `target` as a copy of that of `source`, unless it exists; blocks on storage. Each comes with its
/// pool's folder. `may_continue` gets the number of processed bytes and returns false to cancel.
///
/// # Errors
/// `disk_locked`: a VMM still has the source. `vm_stopped`: it was cancelled. `disk_unusable`, also for lack of space.
pub fn copy_content(
    (from_pool, source): (&Path, &Volume),
    (to_pool, target): (&Path, &Volume),
    host: &str,
    may_continue: &dyn Fn(u64) -> bool,
) -> Result<(), ApiError> {
    let to_path = path(to_pool, target);
    let failed = |error: io::Error| unusable(target, &to_path, &error.to_string());
    let exists = || content_exists(target, &to_path, "the move has no content id");
    if !exists()? {
        let from = open_content(from_pool, source)?;
        let temp_name = format!(".{}.{host}.move", data_file(target.content_id));
        if let Some(from) = &from {
            check_no_writer(from, from_pool, source)?;
            // Free the temporary files of interrupted attempts. This also removes the file of a host that is still copying.
            if Space::of_folder(to_pool).is_some_and(|space| space.check(allocated_bytes(from)).is_err()) {
                // Do not fail here: the copy reports a lack of space itself, and a reflink needs no space.
                let _ = remove_temp_files(&to_pool.join(&target.name), target.content_id);
            }
        }
        let copied = create_by_copy(to_pool, target, &temp_name, may_continue, |to, may_continue| {
            from.map_or(Ok(()), |from| copy::copy_thin(&from, to, may_continue))
        });
        // Judge success by the final file, because a host that finished first removes this host's temporary file.
        if !exists()? {
            return copied.and(Err(failed(io::ErrorKind::NotFound.into())));
        }
    }
    // Sync the folder, because the host that linked the file may have crashed before the link was durable.
    finish_copy(to_pool, target).map_err(failed)
}

/// Fails if a writer has the file locked; a lost host's writes may arrive until the storage drops its lock. Does not
/// keep the lock, because a VM that starts meanwhile cancels the move and must not wait.
pub(super) fn check_no_writer(file: &File, pool: &Path, volume: &Volume) -> Result<(), ApiError> {
    match flock(file, FlockOperation::NonBlockingLockShared)
        .and_then(|()| flock(file, FlockOperation::Unlock))
    {
        Ok(()) => Ok(()),
        Err(Errno::WOULDBLOCK) => {
            let message = format!(
                "volume {} is still locked by an earlier run of its VM; NFS keeps a lost host's locks for 90 s: try again later",
                volume.name
            );
            Err(ApiError::new(Code::DiskLocked, message))
        }
        Err(errno) => Err(unusable(volume, &path(pool, volume), &errno.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{FileExt, MetadataExt};
    use std::path::PathBuf;

    use tempfile::TempDir;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// A volume of 64 MiB with data at 1 MiB and 40 MiB, and an empty pool for it.
    struct Move {
        pools: [TempDir; 2],
        source: Volume,
        target: Volume,
    }

    impl Move {
        fn new() -> Self {
            let source = Volume {
                name: "data".into(),
                pool: "default".into(),
                size_bytes: 64 * MIB,
                content_id: 1,
                initialized: true,
                ..Volume::default()
            };
            let target = Volume {
                pool: "fast".into(),
                content_id: 2,
                ..source.clone()
            };
            let pools = [(); 2].map(|()| tempfile::tempdir().unwrap());
            let moved = Self {
                pools,
                source,
                target,
            };
            fs::create_dir(moved.pools[0].path().join("data")).unwrap();
            let file = File::create(moved.old()).unwrap();
            file.set_len(64 * MIB).unwrap();
            file.write_all_at(b"first", MIB).unwrap();
            file.write_all_at(b"second", 40 * MIB).unwrap();
            moved
        }

        fn old(&self) -> PathBuf {
            path(self.pools[0].path(), &self.source)
        }

        fn copy_path(&self) -> PathBuf {
            path(self.pools[1].path(), &self.target)
        }

        fn copy(&self, host: &str, may_continue: &dyn Fn(u64) -> bool) -> Result<(), ApiError> {
            let [from, to] = [0, 1].map(|index| self.pools[index].path());
            copy_content((from, &self.source), (to, &self.target), host, may_continue)
        }

        fn copied_files(&self) -> usize {
            fs::read_dir(self.pools[1].path().join("data")).map_or(0, Iterator::count)
        }
    }

    #[test]
    fn copy_is_identical_sparse_and_has_the_resized_length() {
        let mut moved = Move::new();
        (moved.source.initial_bytes, moved.source.size_bytes) = (64 * MIB, 80 * MIB);
        moved.target.size_bytes = 80 * MIB;
        moved.copy("host1", &|_| true).unwrap();
        let mut expected = fs::read(moved.old()).unwrap();
        expected.resize(80 << 20, 0);
        assert!(fs::read(moved.copy_path()).unwrap() == expected);
        assert!(fs::metadata(moved.copy_path()).unwrap().blocks() * 512 <= MIB);
        assert_eq!(moved.copied_files(), 1);
    }

    #[test]
    fn move_accepts_a_missing_source_file_only_for_an_unused_volume() {
        let mut moved = Move::new();
        fs::remove_file(moved.old()).unwrap();
        assert_eq!(
            moved.copy("host1", &|_| true).unwrap_err().code,
            Code::DiskUnusable
        );
        assert_eq!(moved.copied_files(), 0);
        moved.source.initialized = false;
        moved.copy("host1", &|_| true).unwrap();
        assert_eq!(fs::metadata(moved.copy_path()).unwrap().len(), 64 * MIB);
    }

    #[test]
    fn move_leaves_no_files_if_cancelled_or_the_source_is_locked() {
        let moved = Move::new();
        assert_eq!(moved.copy("host1", &|_| false).unwrap_err().code, Code::VmStopped);
        let vmm = File::open(moved.old()).unwrap();
        flock(&vmm, FlockOperation::NonBlockingLockExclusive).unwrap();
        assert_eq!(moved.copy("host1", &|_| true).unwrap_err().code, Code::DiskLocked);
        assert_eq!(moved.copied_files(), 0);
    }

    #[test]
    fn slower_host_does_not_overwrite_a_committed_copy() {
        let moved = Move::new();
        let overtaken = std::cell::Cell::new(false);
        let overtake = |_| {
            if !overtaken.replace(true) {
                moved.copy("host2", &|_| true).unwrap();
                let file = File::options().write(true).open(moved.copy_path()).unwrap();
                file.write_all_at(b"guest", 0).unwrap();
            }
            true
        };
        moved.copy("host1", &overtake).unwrap();
        assert!(fs::read(moved.copy_path()).unwrap().starts_with(b"guest"));
        assert_eq!(moved.copied_files(), 1);
    }
}
