//! Atomically saves the file of a volume that has no writer into a snapshot's folder.
//!
//! The controllers discard the snapshot if a VM starts using the volume meanwhile. For a clone's temporary snapshot
//! they do so even after completion, so that snapshot can hard-link the volume's file and the data is copied only once.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use drover_proto::v1::Volume;
use drover_proto::{ApiError, Code};

use super::volumes::{self, stream};
use crate::host::copy;
use crate::util::files::{create_private, path_error, remove_if_present};

/// Creates `path` with the volume's content and size, unless it exists; blocks on storage.
///
/// # Errors
/// `disk_locked`: a VMM still has the volume. `disk_unusable`. `snapshot_failed`, also if it was cancelled.
pub(super) fn save(
    (pool, volume): (&Path, &Volume),
    path: &Path,
    may_link: bool,
    may_continue: &dyn Fn(u64) -> bool,
) -> Result<(), ApiError> {
    let failed = path_error(Code::SnapshotFailed, path);
    if !path.try_exists().map_err(failed)? {
        let from = stream::open_idle(pool, volume)?;
        // Hard-link only a full-size file. A volume's file is shorter if no VM has used it since a resize.
        let bytes = from.as_ref().and_then(|file| Some(file.metadata().ok()?.len()));
        let can_link = may_link && bytes == Some(volume.size_bytes);
        // Fall back to copying, because hard links fail across file systems.
        if !can_link || fs::hard_link(volumes::path(pool, volume), path).is_err() {
            create_copy(from.as_ref(), path, volume.size_bytes, may_continue).map_err(failed)?;
        }
    }
    let sync = |folder: &Path| File::open(folder)?.sync_all();
    path.parent().map_or(Ok(()), sync).map_err(failed)
}

fn create_copy(
    from: Option<&File>,
    path: &Path,
    bytes: u64,
    may_continue: &dyn Fn(u64) -> bool,
) -> io::Result<()> {
    let temp = path.with_extension("part");
    // An agent that was killed may have left a temporary file.
    remove_if_present(&temp)?;
    let to = create_private(&temp)?;
    to.set_len(bytes)?;
    if let Some(from) = from {
        copy::copy_thin(from, &to, may_continue)?;
    }
    to.sync_all()?;
    fs::rename(&temp, path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt, MetadataExt};

    use rustix::fs::{FlockOperation, flock};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn used_volume(pool: &Path) -> (Volume, File) {
        let volume = Volume {
            name: "root".into(),
            size_bytes: MIB,
            content_id: 1,
            initialized: true,
            ..Volume::default()
        };
        fs::create_dir(pool.join("root")).unwrap();
        let file = File::create(volumes::path(pool, &volume)).unwrap();
        file.set_len(MIB).unwrap();
        file.write_all_at(b"then", 0).unwrap();
        (volume, file)
    }

    #[test]
    fn repeated_save_does_not_overwrite_the_first_copy() {
        let dir = tempfile::tempdir().unwrap();
        let ((volume, file), path) = (used_volume(dir.path()), dir.path().join("disk-1.raw"));
        save((dir.path(), &volume), &path, false, &|_| false).unwrap_err();
        assert!(!path.exists());
        for _ in 0..2 {
            save((dir.path(), &volume), &path, false, &|_| true).unwrap();
            file.write_all_at(b"next", 0).unwrap();
            assert!(fs::read(&path).unwrap().starts_with(b"then"));
        }
        assert!(!path.with_extension("part").exists());
    }

    #[test]
    fn save_hard_links_only_a_full_size_volume_file() {
        let dir = tempfile::tempdir().unwrap();
        let (volume, file) = used_volume(dir.path());
        let resized = Volume {
            size_bytes: 2 * MIB,
            initial_bytes: MIB,
            ..volume.clone()
        };
        let unused = Volume {
            name: "new".into(),
            initialized: false,
            ..volume.clone()
        };
        let cases = [
            (volume, true, b"then"),
            (resized, false, b"then"),
            (unused, false, &[0; 4]),
        ];
        for (slot, (volume, is_linked, start)) in cases.into_iter().enumerate() {
            let path = dir.path().join(format!("disk-{slot}.raw"));
            save((dir.path(), &volume), &path, true, &|_| true).unwrap();
            let saved = fs::metadata(&path).unwrap();
            assert_eq!(saved.ino() == file.metadata().unwrap().ino(), is_linked);
            assert_eq!(saved.len(), volume.size_bytes);
            assert!(fs::read(&path).unwrap().starts_with(start));
        }
    }

    #[test]
    fn a_volume_that_a_vmm_has_locked_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let ((volume, file), path) = (used_volume(dir.path()), dir.path().join("disk-1.raw"));
        flock(&file, FlockOperation::LockExclusive).unwrap();
        let fault = save((dir.path(), &volume), &path, true, &|_| true).unwrap_err();
        assert_eq!((fault.code, path.exists()), (Code::DiskLocked, false));
    }
}
