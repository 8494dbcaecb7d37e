//! Adopts existing volume files, and manages `data-<content>.identity`, which records the volume that a data file belongs to.
//! `data-<content>.writer` records the generation of its last writer, which tells a volume's data from that in the trash.
//!
//! The files are only hints for the time after the cluster has lost its record. They are not synced: an incomplete one counts as
//! absent, and is written again when the volume is next used. Older agents ignore them.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use drover_proto::v1::{DataName, PoolVolume, PrepareAdoptionRequest, Volume, VolumeIdentity};
use drover_proto::{ApiError, Code};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

use super::{contents, data_file, last_writer_generation, tracking};
use crate::util::files::{create_private_folder, private_options, remove_if_present, unless_missing};
use crate::vmm::id::is_name;

pub(super) fn file(folder: &Path, content: u64) -> PathBuf {
    folder.join(data_file(content)).with_extension("identity")
}

pub(super) fn read(folder: &Path, content: u64) -> Option<VolumeIdentity> {
    let text = tracking::read(&file(folder, content), VolumeIdentity::TEXT_BYTES_MAX).ok()?;
    VolumeIdentity::from_text(std::str::from_utf8(&text).ok()?)
}

/// Stores the identity of the volume's content, unless it is there. The volume's folder must exist.
pub fn write(pool: &Path, volume: &Volume, identity: &VolumeIdentity) -> io::Result<()> {
    let folder = pool.join(&volume.name);
    if !is_name(&volume.name) || read(&folder, volume.content_id).as_ref() == Some(identity) {
        return Ok(());
    }
    store(&file(&folder, volume.content_id), identity.to_text().as_bytes())
}

fn store(path: &Path, bytes: &[u8]) -> io::Result<()> {
    private_options()
        .truncate(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
        .open(path)?
        .write_all(bytes)
}

pub(super) fn writer_file(folder: &Path, content: u64) -> PathBuf {
    folder.join(data_file(content)).with_extension("writer")
}

/// The generation of the last writer that was given this content; 0 if it is unknown.
pub(super) fn read_writer(folder: &Path, content: u64) -> u64 {
    let bytes = tracking::read(&writer_file(folder, content), size_of::<u64>()).unwrap_or_default();
    bytes.try_into().map_or(0, u64::from_le_bytes)
}

/// Records that the volume's next writer gets its current content. The volume's folder must exist.
pub fn note_writer(pool: &Path, volume: &Volume) -> io::Result<()> {
    let path = writer_file(&pool.join(&volume.name), volume.content_id);
    store(&path, &volume.writer_generation.to_le_bytes())
}

/// See `Agent.PrepareAdoption`.
///
/// # Errors
/// `volume_not_found`, `disk_locked`, `disk_unusable`.
pub fn prepare_adoption(pool: &Path, request: &PrepareAdoptionRequest) -> Result<PoolVolume, ApiError> {
    let data = request.data.clone().unwrap_or_default();
    let refusal = |code, why: &str| {
        ApiError::new(code, format!("{data} in pool {}: {why}", request.pool)).field("data")
    };
    let failed = |error: io::Error| refusal(Code::DiskUnusable, &error.to_string());
    let not_found = || refusal(Code::VolumeNotFound, "not found; see `ctl pool scan`");
    let found = describe(pool, &request.pool, &data)
        .map_err(failed)?
        .ok_or_else(not_found)?;
    // Open for writing, which NFS requires for an exclusive lock. Only an exclusive lock also detects read-only VMMs.
    let path = pool.join(&data.stored_name).join(data_file(data.content_id));
    let opened = File::options()
        .read(true)
        .write(true)
        .open(path)
        .map_err(failed)?;
    let _lock = Flock::lock(opened, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| match errno {
        Errno::EWOULDBLOCK => refusal(
            Code::DiskLocked,
            "a process has locked the file; NFS keeps a lost host's locks for 90 s",
        ),
        errno => failed(errno.into()),
    })?;
    let Some(to) = &request.rename_to else {
        return Ok(found);
    };
    rename(pool, &data, to).map_err(failed)?;
    describe(pool, &request.pool, to)
        .map_err(failed)?
        .ok_or_else(not_found)
}

/// Describes the volume folder of `data`, listing that data file first; `None` if the file does not exist.
fn describe(pool: &Path, pool_name: &str, data: &DataName) -> io::Result<Option<PoolVolume>> {
    let folder = pool.join(&data.stored_name);
    if !is_name(&data.stored_name) || !folder.try_exists()? {
        return Ok(None);
    }
    let mut files = contents(&folder)?;
    let Some(at) = files.iter().position(|file| file.content_id == data.content_id) else {
        return Ok(None);
    };
    files.swap(0, at);
    Ok(Some(PoolVolume {
        pool: pool_name.to_owned(),
        name: data.stored_name.clone(),
        files,
        writer_generation: last_writer_generation(&folder).unwrap_or_default(),
    }))
}

/// Renames a data file into another volume's folder. A hard link would briefly let two volumes adopt the same file.
fn rename(pool: &Path, from: &DataName, to: &DataName) -> io::Result<()> {
    if !is_name(&to.stored_name) {
        return Err(io::Error::other("invalid volume name"));
    }
    let (old, new) = (pool.join(&from.stored_name), pool.join(&to.stored_name));
    create_private_folder(&new)?;
    File::open(pool)?.sync_all()?;
    let target = new.join(data_file(to.content_id));
    if target.try_exists()? {
        return Err(io::Error::other(format!(
            "{to} exists already: choose another name"
        )));
    }
    remove_if_present(&tracking::file(&old, from.content_id))?;
    remove_if_present(&writer_file(&old, from.content_id))?;
    fs::rename(old.join(data_file(from.content_id)), target)?;
    unless_missing(fs::rename(file(&old, from.content_id), file(&new, to.content_id)))?;
    File::open(new)?.sync_all()?;
    File::open(old)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::super::{list, remove_content};
    use super::*;

    /// A pool with the content `db.7`, as an earlier release wrote it.
    fn pool() -> tempfile::TempDir {
        let pool = tempfile::tempdir().unwrap();
        fs::create_dir(pool.path().join("db")).unwrap();
        fs::write(pool.path().join("db/data-7.raw"), "data").unwrap();
        pool
    }

    fn mark(pool: &Path) -> VolumeIdentity {
        let volume = Volume {
            name: "db".into(),
            uuid: "1-2".into(),
            content_id: 7,
            ..Volume::default()
        };
        let identity = volume.identity("prod").unwrap();
        write(pool, &volume, &identity).unwrap();
        identity
    }

    fn request(data: &str, rename_to: &str) -> PrepareAdoptionRequest {
        PrepareAdoptionRequest {
            pool: "default".into(),
            data: DataName::parse(data),
            rename_to: DataName::parse(rename_to),
        }
    }

    #[test]
    fn last_writer_is_listed_and_removed_with_the_volume_file() {
        let pool = pool();
        let listed = || list(pool.path(), "default").unwrap()[0].files[0].writer_generation;
        assert_eq!(listed(), 0);
        let volume = Volume {
            name: "db".into(),
            content_id: 7,
            writer_generation: 3,
            ..Volume::default()
        };
        note_writer(pool.path(), &volume).unwrap();
        assert_eq!(listed(), 3);
        remove_content(pool.path(), "db", 7).unwrap();
        assert_eq!(fs::read_dir(pool.path().join("db")).unwrap().count(), 0);
    }

    #[test]
    fn identity_file_is_listed_and_removed_with_the_volume_file() {
        let pool = pool();
        let listed = || {
            list(pool.path(), "default")
                .unwrap()
                .remove(0)
                .files
                .remove(0)
                .identity
        };
        assert_eq!(listed(), None);
        let identity = mark(pool.path());
        assert_eq!(listed(), Some(identity));
        remove_content(pool.path(), "db", 7).unwrap();
        assert_eq!(fs::read_dir(pool.path().join("db")).unwrap().count(), 0);
    }

    #[test]
    fn adoption_rejects_a_locked_or_missing_volume_file() {
        let pool = pool();
        let refusal = |data| {
            prepare_adoption(pool.path(), &request(data, "old.7"))
                .unwrap_err()
                .code
        };
        assert_eq!(refusal("db.8"), Code::VolumeNotFound);
        let reader = File::open(pool.path().join("db/data-7.raw")).unwrap();
        let _lock = Flock::lock(reader, FlockArg::LockShared).unwrap();
        assert_eq!(refusal("db.7"), Code::DiskLocked);
        assert!(!pool.path().join("old").exists());
    }

    #[test]
    fn adoption_renames_a_volume_file_without_overwriting() {
        let pool = pool();
        let identity = mark(pool.path());
        let found = prepare_adoption(pool.path(), &request("db.7", "old.7")).unwrap();
        assert_eq!((&*found.name, &found.files[0].identity), ("old", &Some(identity)));
        assert_eq!(fs::read_dir(pool.path().join("db")).unwrap().count(), 0);
        fs::write(pool.path().join("db/data-7.raw"), "other").unwrap();
        prepare_adoption(pool.path(), &request("db.7", "old.7")).unwrap_err();
        assert_eq!(fs::read(pool.path().join("old/data-7.raw")).unwrap(), b"data");
    }
}
