//! Volume files: `<pool's folder>/<volume>/data-<content>.raw`, or `data.raw` for volumes without content ids, on storage
//! that hosts share.
//!
//! The agent that first starts a VM with the volume creates the file, sparse and with its full size, under a temporary name.
//! Then it links the file to its final name. Unlike a rename, a link fails if the name exists, so no late agent can replace a
//! file with an empty one. Existing files are never truncated or replaced, and grow only with their volume; a VM does not get
//! a file of a size that the volume never had. A file that cannot grow is used as it is.
//!
//! After a VM with the volume has run, no agent creates the file again: if it is missing, the host
//! lacks the storage, and an empty disk would look like lost data.
//!
//! The file `writer` beside it contains the volume's fencing token, which VMMs check and update. It refuses the disk to a run
//! that was replaced by a later one, even on a host that is cut off. It belongs to the volume, not to one of its contents.
//!
//! Content from a snapshot, an image or another pool gets its own file `data-<content>.raw`, created in the same way: complete or not at
//! all, and never over an existing file. The controllers decide which file is current (`Volume.content`), so an interrupted
//! copy or a late agent does no harm. Files are removed only when the controllers order it by volume and content id.

pub mod identity;
#[cfg(test)]
mod import_tests;
pub(crate) mod imports;
pub(crate) mod loose_files;
pub mod mirrors;
pub mod moves;
pub(crate) mod source;
#[cfg(test)]
mod space_tests;
pub mod stream;
mod tracking;

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use drover_proto::v1::{PoolFile, PoolVolume, Volume};
use drover_proto::{ApiError, Code};
use nix::fcntl::{Flock, FlockArg};

use super::pools::explained;
use super::sizes::allocate_last_block;
use crate::host::copy;
use crate::images::convert::confined::Confinement;
use crate::util::files::{
    create_private, create_private_folder, private_options, remove_if_present, remove_with_prefix,
    unless_exists, unless_missing,
};
use crate::vmm::id::{VmmId, is_name};

/// The file name of a volume's content. A content id is never reused, not even for a new volume of the same name.
fn data_file(content: u64) -> String {
    match content {
        0 => "data.raw".to_owned(),
        number => format!("data-{number}.raw"),
    }
}

/// Parses the content ID from the name of a completed data file.
fn content_of(file: &str) -> Option<u64> {
    let digits = file
        .strip_prefix("data-")
        .and_then(|rest| rest.strip_suffix(".raw"));
    let content = digits.map_or(Some(0), |digits| digits.parse().ok())?;
    (data_file(content) == file).then_some(content)
}

/// The fencing token's file, in the volume's folder.
const WRITER: &str = "writer";
/// The length of a fencing token, in bytes.
const TOKEN_BYTES: usize = 40;
/// Name of the lock file that is held while growing a volume on storage without `fallocate`.
const GROW_LOCK: &str = "grows";
/// The error text for a missing file of a volume that was used before.
const MISSING: &str =
    "the file is missing, but the volume was used before: is the pool's storage mounted on this host?";

/// The files of a volume that a VMM opens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// The volume's data: a file, or a [served disk](drover_vmm_config::served).
    pub content: PathBuf,
    /// The fencing token, for writable disks in files.
    pub fence: Option<PathBuf>,
    /// The file that becomes `content`, while a migration copies the volume.
    pub mirror: Option<PathBuf>,
}

impl Files {
    /// Whether the VMM needs a connection and the disk's size instead of files.
    pub fn is_served(&self) -> bool {
        drover_vmm_config::served::ServedDisk::is_meant_by(&self.content.to_string_lossy())
    }
}

/// Like [`ensure`], and with the fencing token's file if the VM `writes`.
///
/// # Errors
/// `disk_unusable`, with the reason.
pub fn files(
    pool: &Path,
    volume: &Volume,
    host: &str,
    creator: &VmmId,
    writes: bool,
) -> Result<Files, ApiError> {
    let content = ensure(pool, volume, host, creator)?;
    let fence = writes.then(|| fence(pool, volume)).transpose()?;
    Ok(Files {
        content,
        fence,
        mirror: None,
    })
}

/// Creates the fencing token's file, empty, unless it exists. The volume's folder must exist.
fn fence(pool: &Path, volume: &Volume) -> Result<PathBuf, ApiError> {
    let path = pool.join(&volume.name).join(WRITER);
    let made = unless_exists(create_private(&path).and_then(|file| {
        file.sync_all()?;
        File::open(pool.join(&volume.name))?.sync_all()
    }));
    made.map_err(|error| {
        let what = format!("{error}; the agents must be able to write to the volume's folder");
        unusable(volume, &path, &what)
    })?;
    Ok(path)
}

/// The path of the volume's file in the pool's folder.
pub fn path(pool: &Path, volume: &Volume) -> PathBuf {
    pool.join(&volume.name).join(data_file(volume.content_id))
}

/// The name of a file until it is complete and linked to its final name.
fn temp_name(volume: &Volume, host: &str, creator: &VmmId) -> String {
    format!(
        ".{}.{host}.{}.{}",
        data_file(volume.content_id),
        creator.vm,
        creator.epoch
    )
}

fn unusable(volume: &Volume, path: &Path, what: &str) -> ApiError {
    let message = format!("volume {}: {}: {what}", volume.name, path.display());
    ApiError::new(Code::DiskUnusable, message).field("disks")
}

/// Creates the volume's restored content as a copy of `source`, unless it exists; blocks on storage. `may_continue` gets the
/// number of copied bytes and returns false to cancel.
///
/// # Errors
/// `snapshot_damaged`: the source's size differs from the volume's. `vm_stopped`: it was cancelled. `disk_unusable`.
pub fn restore_content(
    pool: &Path,
    volume: &Volume,
    source: &Path,
    (host, creator): (&str, &VmmId),
    may_continue: &dyn Fn(u64) -> bool,
) -> Result<PathBuf, ApiError> {
    let path = path(pool, volume);
    if content_exists(volume, &path, "it has no restored content")? {
        return Ok(path);
    }
    let damaged = |what: String| {
        let message = format!("{}: {what}", source.display());
        ApiError::new(Code::SnapshotDamaged, message).field("disks")
    };
    let from = File::open(source).map_err(|error| damaged(error.to_string()))?;
    let bytes = from.metadata().map_err(|error| damaged(error.to_string()))?.len();
    if bytes != volume.size_bytes {
        let message = format!(
            "it has {bytes} bytes, but volume {} had {}",
            volume.name, volume.size_bytes
        );
        return Err(damaged(message));
    }
    let temp_name = temp_name(volume, host, creator);
    create_by_copy(pool, volume, &temp_name, may_continue, |to, may_continue| {
        copy::copy_thin(&from, to, may_continue)
    })?;
    Ok(path)
}

/// Whether the data file exists, in which case it is complete and unused. `other`: error text if the volume has no content ID.
fn content_exists(volume: &Volume, path: &Path, other: &str) -> Result<bool, ApiError> {
    if !is_name(&volume.name) || volume.content_id == 0 {
        return Err(unusable(volume, path, other));
    }
    match probe(path).map_err(|error| unusable(volume, path, &error.to_string()))? {
        Some(Found::File(bytes)) if bytes == volume.size_bytes => Ok(true),
        Some(_) => {
            let what = "another file exists; nothing was changed";
            Err(unusable(volume, path, what))
        }
        None => Ok(false),
    }
}

/// Like [`create`], with a copy that can be cancelled.
fn create_by_copy(
    pool: &Path,
    volume: &Volume,
    temp_name: &str,
    may_continue: &dyn Fn(u64) -> bool,
    copy: impl FnOnce(&File, &dyn Fn(u64) -> bool) -> io::Result<()>,
) -> Result<(), ApiError> {
    let stopped = std::cell::Cell::new(false);
    let may_continue_now = |done| {
        stopped.set(stopped.get() || !may_continue(done));
        !stopped.get()
    };
    let made = create(pool, volume, temp_name, |file| copy(file, &may_continue_now));
    made.map_err(|error| match stopped.get() {
        true => not_desired(),
        false => unusable(volume, &path(pool, volume), &error.to_string()),
    })
}

pub(crate) fn not_desired() -> ApiError {
    ApiError::new(Code::VmStopped, "no longer desired on this host")
}

/// Finds the volume `name` among the `desired` volumes of the VMM `id`.
pub(crate) fn find_desired<'a>(
    desired: &'a [Volume],
    name: &str,
    id: &VmmId,
) -> Result<&'a Volume, ApiError> {
    desired.iter().find(|volume| volume.name == name).ok_or_else(|| {
        let message = format!("the desired state for {id} does not contain its volume {name}");
        ApiError::new(Code::VolumeNotFound, message).field("disks")
    })
}

/// Creates the volume's content from an image, unless it exists; blocks on storage. `may_continue` gets the number of
/// processed bytes of the image's disk and returns false to cancel.
///
/// # Errors
/// `image_unusable`: the image has changed or contains no readable disk. `vm_stopped`: it was cancelled. `disk_unusable`.
pub fn import_image(
    pool: &Path,
    volume: &Volume,
    image: &Path,
    (host, confinement): (&str, Confinement),
    may_continue: &dyn Fn(u64) -> bool,
) -> Result<(), ApiError> {
    let source = source::Source {
        path: image.to_owned(),
        confinement,
        data_dir: None,
    };
    imports::import(pool, volume, (&source, host), may_continue)
}

/// Opens the volume's file for reading and changes nothing; blocks on storage. `None`: no VM has needed the file yet. The
/// file is shorter than the volume if no VM has used it since a resize.
///
/// # Errors
/// `disk_unusable`, with the reason.
pub fn open_content(pool: &Path, volume: &Volume) -> Result<Option<File>, ApiError> {
    let path = path(pool, volume);
    let unusable = |what: &str| unusable(volume, &path, what).field("volume");
    let failed = |error: io::Error| unusable(&explained(&error));
    if !is_name(&volume.name) {
        return Err(unusable("invalid volume name"));
    }
    let least = match volume.initial_bytes {
        0 => volume.size_bytes,
        bytes => bytes,
    };
    match probe(&path).map_err(failed)? {
        Some(Found::File(bytes)) if (least..=volume.size_bytes).contains(&bytes) => {
            File::open(&path).map(Some).map_err(failed)
        }
        Some(Found::File(bytes)) => Err(unusable(&format!(
            "the file has {bytes} bytes, but the volume has {}",
            volume.size_bytes
        ))),
        Some(Found::Other) => Err(unusable("not a regular file")),
        None if volume.initialized || !volume.image.is_empty() => Err(unusable(MISSING)),
        None => Ok(None),
    }
}

/// The volumes in the folder of the pool `name`, for a cluster that was restored; blocks on storage. Changes nothing.
///
/// # Errors
/// The pool's folder cannot be read. Unreadable volume folders are skipped.
pub fn list(pool: &Path, name: &str) -> io::Result<Vec<PoolVolume>> {
    let mut volumes = Vec::new();
    for entry in fs::read_dir(pool)? {
        let entry = entry?;
        let volume = entry.file_name().to_string_lossy().into_owned();
        if !is_name(&volume) {
            continue;
        }
        if let Ok(files) = contents(&entry.path()) {
            volumes.push(PoolVolume {
                pool: name.to_owned(),
                name: volume,
                files,
                writer_generation: last_writer_generation(&entry.path()).unwrap_or_default(),
            });
        }
    }
    volumes.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(volumes)
}

/// Lists the completed data files in a volume's folder, sorted by content ID.
fn contents(folder: &Path) -> io::Result<Vec<PoolFile>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if let Some(content_id) = entry.file_name().to_str().and_then(content_of)
            && let Some(Found::File(size_bytes)) = probe(&entry.path())?
        {
            files.push(PoolFile {
                content_id,
                size_bytes,
                identity: identity::read(folder, content_id),
                writer_generation: identity::read_writer(folder, content_id),
            });
        }
    }
    files.sort_by_key(|file| file.content_id);
    Ok(files)
}

/// The writer generation of the fencing token in a volume's folder, if it has a valid one.
fn last_writer_generation(folder: &Path) -> Option<u64> {
    let mut token = [0; TOKEN_BYTES];
    File::open(folder.join(WRITER))
        .ok()?
        .read_exact(&mut token)
        .ok()?;
    writer_generation_in(&token)
}

/// The writer generation of the fencing token at the start of `bytes`, if that is valid.
pub(super) fn writer_generation_in(bytes: &[u8]) -> Option<u64> {
    decode_token(bytes.get(..TOKEN_BYTES)?).map(|(generation, _)| generation)
}

/// The writer generation and the epoch of a valid fencing token. The VMM's module `fence` defines the format.
fn decode_token(token: &[u8]) -> Option<(u64, u64)> {
    let (fields, digest) = token.split_last_chunk::<16>()?;
    let (generation, epoch) = fields.strip_prefix(b"DROVERWR")?.split_first_chunk::<8>()?;
    let numbers = (
        u64::from_le_bytes(*generation),
        u64::from_le_bytes(epoch.try_into().ok()?),
    );
    blake3::hash(fields)
        .as_bytes()
        .starts_with(digest)
        .then_some(numbers)
}

/// Removes a volume's content by order of the controllers; succeeds if it does not exist.
pub fn remove_content(pool: &Path, volume: &str, content: u64) -> io::Result<()> {
    if !is_name(volume) {
        return Err(io::Error::other("invalid volume name"));
    }
    fs::metadata(pool)?; // Fail if the pool's storage is missing.
    let folder = pool.join(volume);
    // Remove temporary files first, so that none of them can be linked afterwards.
    match remove_temp_files(&folder, content) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        removed => removed?,
    }
    remove_if_present(&folder.join(data_file(content)))?;
    remove_if_present(&identity::file(&folder, content))?;
    remove_if_present(&identity::writer_file(&folder, content))?;
    remove_if_present(&tracking::file(&folder, content))?;
    File::open(&folder)?.sync_all()
}

/// Removes all hosts' temporary files for the content ID `content`.
fn remove_temp_files(folder: &Path, content: u64) -> io::Result<()> {
    remove_with_prefix(folder, &format!(".{}.", data_file(content)))
}

/// Removes the temporary files of a completed copy and makes its name durable.
fn finish_copy(pool: &Path, volume: &Volume) -> io::Result<()> {
    let folder = pool.join(&volume.name);
    remove_temp_files(&folder, volume.content_id)?;
    File::open(&folder)?.sync_all()?;
    File::open(pool)?.sync_all()
}

/// Creates the volume's file unless it exists, and checks its size; blocks on storage. `creator`: the VMM that needs it, on
/// `host`.
///
/// # Errors
/// `disk_unusable`, with the reason.
pub fn ensure(pool: &Path, volume: &Volume, host: &str, creator: &VmmId) -> Result<PathBuf, ApiError> {
    let path = path(pool, volume);
    let unusable = |what: String| unusable(volume, &path, &what);
    let failed = |error: io::Error| unusable(explained(&error));
    if !is_name(&volume.name) {
        return Err(unusable("invalid volume name".to_owned()));
    }
    let mut found = probe(&path).map_err(failed)?;
    if found.is_none() {
        if volume.initialized || !volume.image.is_empty() || creator.migration().is_some() {
            return Err(unusable(MISSING.to_owned()));
        }
        let numbered = || match volume.content_id {
            0 => numbered_content(pool, volume),
            _ => Ok(None),
        };
        if let Some(other) = numbered().map_err(failed)? {
            let what = format!(
                "the file is missing, but the folder contains {other} from a deleted volume of the same name: rename it to {} to use it, or remove it",
                data_file(0)
            );
            return Err(unusable(what));
        }
        let temp_name = temp_name(volume, host, creator);
        create(pool, volume, &temp_name, |_| Ok(())).map_err(failed)?;
        found = probe(&path).map_err(failed)?;
    }
    let must_grow =
        |bytes: u64| volume.initial_bytes > 0 && (volume.initial_bytes..volume.size_bytes).contains(&bytes);
    if matches!(found, Some(Found::File(bytes)) if must_grow(bytes)) {
        // On failure the disk keeps its old size, and the growth is retried while the guest runs.
        if let Err(error) = grow(&path, volume.size_bytes) {
            tracing::warn!(volume = volume.name, "cannot grow {}: {error}", path.display());
        }
        found = probe(&path).map_err(failed)?;
    }
    match found {
        Some(Found::File(bytes)) if bytes == volume.size_bytes || must_grow(bytes) => Ok(path.clone()),
        Some(Found::File(bytes)) => Err(unusable(format!(
            "the file has {bytes} bytes, but the volume has {}; nothing was changed",
            volume.size_bytes
        ))),
        Some(Found::Other) => Err(unusable("not a regular file".to_owned())),
        None => Err(unusable(
            "the file was removed right after it was created".to_owned(),
        )),
    }
}

/// Finds a file with a content id in the volume's folder.
fn numbered_content(pool: &Path, volume: &Volume) -> io::Result<Option<String>> {
    let Some(entries) = unless_missing(fs::read_dir(pool.join(&volume.name)))? else {
        return Ok(None);
    };
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.starts_with("data-") && name.ends_with(".raw") {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// Grows the file, but never shrinks it: allocates its last block, which leaves existing data alone even if the file has
/// grown meanwhile.
fn grow(path: &Path, bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    if !allocate_last_block(&file, bytes)? {
        grow_locked(path, &file, bytes)?;
    }
    file.sync_all()
}

/// Grows the file by setting its length. That could also shrink it, so the length is checked first, under a lock. The lock
/// has its own file, because the VMM that uses the volume holds the volume's own lock.
fn grow_locked(path: &Path, file: &File, bytes: u64) -> io::Result<()> {
    let lock = private_options().open(path.with_file_name(GROW_LOCK))?;
    let _guard = Flock::lock(lock, FlockArg::LockExclusive).map_err(|(_, errno)| io::Error::from(errno))?;
    if file.metadata()?.len() < bytes {
        file.set_len(bytes)?;
    }
    Ok(())
}

enum Found {
    File(u64),
    Other,
}

fn probe(path: &Path) -> io::Result<Option<Found>> {
    match fs::metadata(path) {
        Ok(meta) if meta.is_file() => Ok(Some(Found::File(meta.len()))),
        Ok(_) => Ok(Some(Found::Other)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Creates a file of the volume's size, lets `fill` write its content and links it to its final name, unless that exists by
/// then.
fn create(
    pool: &Path,
    volume: &Volume,
    temp_name: &str,
    fill: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<()> {
    let folder = pool.join(&volume.name);
    let temp_name = folder.join(temp_name);
    let file = create_temp(&folder, &temp_name)?;
    let filled = file.set_len(volume.size_bytes).and_then(|()| fill(&file));
    if let Err(error) = filled.and_then(|()| file.sync_all()) {
        remove_if_present(&temp_name)?;
        return Err(error);
    }
    // `AlreadyExists` is not an error: another host has created an equivalent file first.
    let linked = unless_exists(fs::hard_link(&temp_name, path(pool, volume)));
    remove_if_present(&temp_name)?;
    linked?;
    File::open(&folder)?.sync_all()?;
    File::open(pool)?.sync_all()
}

/// Creates the empty file `temp_name` in a volume's folder, and that folder if it is missing.
fn create_temp(folder: &Path, temp_name: &Path) -> io::Result<File> {
    // Never create the pool's folder: if it is missing, so is the pool's storage.
    create_private_folder(folder)?;
    remove_if_present(temp_name)?; // A killed agent may have left this file.
    private_options().read(true).create_new(true).open(temp_name)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt, MetadataExt};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn volume(used: bool) -> Volume {
        Volume {
            name: "data".into(),
            pool: "default".into(),
            size_bytes: 64 * MIB,
            initialized: used,
            ..Volume::default()
        }
    }

    fn start(epoch: u64) -> VmmId {
        VmmId::start("vm1", epoch)
    }

    #[test]
    fn growth_never_shrinks_a_file() {
        let pool = tempfile::tempdir().unwrap();
        let path = pool.path().join("data.raw");
        fs::write(&path, [7; 512]).unwrap();
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        for (bytes, then) in [(4 * MIB, 4 * MIB), (MIB, 4 * MIB), (5 * MIB, 5 * MIB)] {
            grow_locked(&path, &file, bytes).unwrap();
            assert_eq!(fs::metadata(&path).unwrap().len(), then);
        }
        assert_eq!(fs::read(&path).unwrap()[..512], [7; 512]);
    }

    #[test]
    fn ensure_keeps_the_old_file_size_if_growing_fails() {
        let pool = tempfile::tempdir().unwrap();
        let path = ensure(pool.path(), &volume(false), "host1", &start(1)).unwrap();
        let resized = Volume {
            initial_bytes: 64 * MIB,
            size_bytes: u64::MAX,
            ..volume(true)
        };
        assert_eq!(ensure(pool.path(), &resized, "host1", &start(2)).unwrap(), path);
        assert_eq!(fs::metadata(&path).unwrap().len(), 64 * MIB);
    }

    #[test]
    fn fencing_token_file_is_created_once_and_never_overwritten() {
        let pool = tempfile::tempdir().unwrap();
        fence(pool.path(), &volume(false)).unwrap_err();
        ensure(pool.path(), &volume(false), "host1", &start(1)).unwrap();
        let path = fence(pool.path(), &volume(false)).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"");
        fs::write(&path, b"turn").unwrap();
        assert_eq!(fence(pool.path(), &volume(true)).unwrap(), path);
        assert_eq!(fs::read(&path).unwrap(), b"turn");
    }

    fn refused(pool: &Path, volume: &Volume, key: &VmmId) -> String {
        let fault = ensure(pool, volume, "host1", key).unwrap_err();
        assert_eq!(fault.code, Code::DiskUnusable);
        fault.message
    }

    #[test]
    fn ensure_creates_a_sparse_file_once_and_then_reuses_it() {
        let pool = tempfile::tempdir().unwrap();
        let path = ensure(pool.path(), &volume(false), "host1", &start(1)).unwrap();
        assert_eq!(path, pool.path().join("data/data.raw"));
        let meta = fs::metadata(&path).unwrap();
        assert_eq!(meta.len(), 64 * MIB);
        assert!(meta.blocks() * 512 < MIB, "it takes room before it is written to");
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        file.write_all_at(b"kept", MIB).unwrap();
        for (used, key) in [
            (false, start(2)),
            (true, start(3)),
            (true, VmmId::incoming("vm1", 4, "m1")),
        ] {
            assert_eq!(ensure(pool.path(), &volume(used), "host2", &key).unwrap(), path);
        }
        assert_eq!(&fs::read(&path).unwrap()[1 << 20..][..4], b"kept");
        let names = fs::read_dir(pool.path().join("data")).unwrap().count();
        assert_eq!(names, 1, "what it was temp_name in is gone");
    }

    #[test]
    fn recreated_volume_is_rejected_if_old_content_remains() {
        let pool = tempfile::tempdir().unwrap();
        let folder = pool.path().join("data");
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("data-7.raw"), b"kept").unwrap();
        let said = refused(pool.path(), &volume(false), &start(1));
        assert!(said.contains("data-7.raw"), "{said}");
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 1);
        fs::remove_file(folder.join("data-7.raw")).unwrap();
        ensure(pool.path(), &volume(false), "host1", &start(1)).unwrap();
    }

    #[test]
    fn import_is_atomic_idempotent_and_checks_the_image_digest() {
        let dir = tempfile::tempdir().unwrap();
        let (pool, image) = (dir.path().join("pool"), dir.path().join("image"));
        fs::create_dir(&pool).unwrap();
        let content = vec![7; 2 * MIB as usize + 512];
        fs::write(&image, &content).unwrap();
        let of = |bytes: &[u8]| Volume {
            content_id: 9,
            size_bytes: 3 * MIB,
            image: "image".into(),
            image_blake3: blake3::hash(bytes).to_hex().to_string(),
            ..volume(false)
        };
        let go_on = |_| true;
        let put = |volume: &Volume, may_continue: &dyn Fn(u64) -> bool| {
            import_image(
                &pool,
                volume,
                &image,
                ("host1", Confinement::default()),
                may_continue,
            )
            .map_err(|fault| (fault.code, fault.message))
        };
        let left = || fs::read_dir(pool.join("data")).map_or(0, Iterator::count);
        let (code, said) = put(&of(b"another"), &go_on).unwrap_err();
        assert_eq!(code, Code::ImageUnusable);
        assert!(said.contains("has changed"), "{said}");
        let small = Volume {
            size_bytes: 2 * MIB,
            ..of(&content)
        };
        assert_eq!(put(&small, &go_on).unwrap_err().0, Code::ImageUnusable);
        // An import that is cancelled halfway leaves nothing behind.
        let (code, _) = put(&of(&content), &|bytes| bytes < MIB).unwrap_err();
        assert_eq!((code, left()), (Code::VmStopped, 0));
        // Cancelling keeps a completed file, because the job may have ended when another host reported that file.
        let path = pool.join("data/data-9.raw");
        put(&of(&content), &|_| !path.exists()).unwrap();
        let mut found = fs::read(&path).unwrap();
        assert!(found.split_off(content.len()).iter().all(|byte| *byte == 0));
        assert!(found == content && left() == 1);
        // A late import does not touch the existing file.
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        file.write_all_at(b"kept", 0).unwrap();
        put(&of(&content), &go_on).unwrap();
        assert_eq!(&fs::read(&path).unwrap()[..4], b"kept");
        file.set_len(MIB).unwrap();
        assert_eq!(put(&of(&content), &go_on).unwrap_err().0, Code::DiskUnusable);
    }

    #[test]
    fn removal_deletes_only_the_content_and_its_temporary_files() {
        let pool = tempfile::tempdir().unwrap();
        remove_content(pool.path(), "data", 9).unwrap();
        let folder = pool.path().join("data");
        fs::create_dir(&folder).unwrap();
        let others = ["data-90.raw", "data-10.raw", ".data-90.raw.host1.fill", WRITER];
        let made = ["data-9.raw", ".data-9.raw.host1.fill", ".data-9.raw.host2.vm1.3"];
        for name in others.iter().chain(&made) {
            fs::write(folder.join(name), b"content").unwrap();
        }
        remove_content(pool.path(), "data", 9).unwrap();
        let left = fs::read_dir(&folder)
            .unwrap()
            .map(|entry| entry.unwrap().file_name());
        let mut left: Vec<_> = left.map(|name| name.into_string().unwrap()).collect();
        left.sort();
        let mut wanted = others;
        wanted.sort_unstable();
        assert_eq!(left, wanted);
        remove_content(&pool.path().join("not-mounted"), "data", 9).unwrap_err();
    }

    #[test]
    fn unused_volume_with_a_content_id_gets_its_own_file() {
        let pool = tempfile::tempdir().unwrap();
        let folder = pool.path().join("data");
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("data-7.raw"), b"of one before").unwrap();
        let new = Volume {
            content_id: 8,
            ..volume(false)
        };
        let path = ensure(pool.path(), &new, "host1", &start(1)).unwrap();
        assert_eq!(path, folder.join("data-8.raw"));
        fs::remove_file(&path).unwrap();
        let used = Volume {
            initialized: true,
            ..new.clone()
        };
        refused(pool.path(), &used, &start(2));
        let of_image = Volume {
            image: "debian".into(),
            ..new
        };
        refused(pool.path(), &of_image, &start(2));
        assert_eq!(fs::read(folder.join("data-7.raw")).unwrap(), b"of one before");
    }

    #[test]
    fn volume_file_of_wrong_size_is_rejected_and_left_unchanged() {
        let pool = tempfile::tempdir().unwrap();
        fs::create_dir(pool.path().join("data")).unwrap();
        let path = pool.path().join("data/data.raw");
        fs::write(&path, b"somebody's").unwrap();
        let said = refused(pool.path(), &volume(false), &start(1));
        assert!(said.contains("10 bytes") && said.contains("67108864"), "{said}");
        assert_eq!(fs::read(&path).unwrap(), b"somebody's");
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert!(refused(pool.path(), &volume(false), &start(1)).contains("not a regular file"));
    }

    #[test]
    fn missing_file_is_an_error_if_volume_is_used_or_pool_is_absent() {
        let pool = tempfile::tempdir().unwrap();
        let none = pool.path().join("not-mounted");
        refused(&none, &volume(false), &start(1));
        assert!(!none.exists());
        assert!(refused(pool.path(), &volume(true), &start(2)).contains("mounted"));
        refused(pool.path(), &volume(false), &VmmId::incoming("vm1", 2, "m1"));
        let leads_out = Volume {
            name: "..".into(),
            ..volume(false)
        };
        refused(pool.path(), &leads_out, &start(1));
        assert_eq!(fs::read_dir(pool.path()).unwrap().count(), 0);
    }

    #[test]
    fn creation_tolerates_crash_leftovers_and_a_concurrent_host() {
        let pool = tempfile::tempdir().unwrap();
        let folder = pool.path().join("data");
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join(".data.raw.host1.vm1.1"), b"half").unwrap();
        let path = ensure(pool.path(), &volume(false), "host1", &start(1)).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), 64 * MIB);
        // Simulate a second host that saw no file earlier and now tries to link its own.
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        file.write_all_at(b"kept", 0).unwrap();
        create(pool.path(), &volume(false), ".data.raw.host2.vm2.1", |_| Ok(())).unwrap();
        assert_eq!(&fs::read(&path).unwrap()[..4], b"kept");
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 1);
    }

    fn restored(content: u64) -> Volume {
        Volume {
            content_id: content,
            size_bytes: 4 * MIB,
            ..volume(true)
        }
    }

    /// A file with data at its start and end, and a hole between.
    fn source(dir: &Path, bytes: u64) -> PathBuf {
        let path = dir.join("disk-1.raw");
        let file = File::create(&path).unwrap();
        file.set_len(bytes).unwrap();
        file.write_all_at(b"first", 0).unwrap();
        file.write_all_at(b"last", bytes - 4).unwrap();
        path
    }

    #[test]
    fn restore_creates_a_new_file_and_never_overwrites() {
        let pool = tempfile::tempdir().unwrap();
        let before = ensure(pool.path(), &volume(false), "host1", &start(1)).unwrap();
        let from = source(pool.path(), 4 * MIB);
        let by = ("host1", &start(2));
        let path = restore_content(pool.path(), &restored(7), &from, by, &|_| true).unwrap();
        assert_eq!(path, pool.path().join("data/data-7.raw"));
        assert!(before.exists(), "what was there before stays");
        assert_eq!(fs::read(&path).unwrap(), fs::read(&from).unwrap());
        assert!(
            fs::metadata(&path).unwrap().blocks() * 512 < MIB,
            "holes stay holes"
        );
        assert_eq!(
            ensure(pool.path(), &restored(7), "host1", &start(2)).unwrap(),
            path
        );
        // The VM runs and writes; an agent that was cut off finishes its copy only now.
        OpenOptions::new()
            .write(true)
            .open(&path)
            .unwrap()
            .write_all_at(b"later", 0)
            .unwrap();
        restore_content(pool.path(), &restored(7), &from, ("host2", &start(1)), &|_| true).unwrap();
        create(pool.path(), &restored(7), ".late", |_| Ok(())).unwrap();
        assert_eq!(&fs::read(&path).unwrap()[..5], b"later");
        remove_content(pool.path(), "data", 0).unwrap();
        assert!(!before.exists() && path.exists());
        remove_content(pool.path(), "data", 0).unwrap();
        remove_content(&pool.path().join("not-mounted"), "data", 0).unwrap_err();
        remove_content(pool.path(), "../data", 7).unwrap_err();
    }

    #[test]
    fn interrupted_copy_leaves_no_content() {
        let pool = tempfile::tempdir().unwrap();
        let from = source(pool.path(), 4 * MIB);
        let by = ("host1", &start(2));
        let fault = restore_content(pool.path(), &restored(7), &from, by, &|_| false).unwrap_err();
        assert_eq!(fault.code, Code::VmStopped, "{fault}");
        let short = source(pool.path(), 2 * MIB);
        let fault = restore_content(pool.path(), &restored(7), &short, by, &|_| true).unwrap_err();
        assert_eq!(fault.code, Code::SnapshotDamaged, "{fault}");
        assert_eq!(fs::read_dir(pool.path().join("data")).unwrap().count(), 0);
        refused(pool.path(), &restored(7), &start(3));
        // The temporary file of a crashed copy is replaced.
        fs::write(pool.path().join("data/.data-7.raw.host1.vm1.2"), b"half").unwrap();
        let from = source(pool.path(), 4 * MIB);
        let path = restore_content(pool.path(), &restored(7), &from, by, &|_| true).unwrap();
        assert_eq!(fs::read(path).unwrap(), fs::read(from).unwrap());
        assert_eq!(fs::read_dir(pool.path().join("data")).unwrap().count(), 1);
    }
}
