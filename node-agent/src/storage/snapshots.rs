//! Snapshot folders: `<pool's folder>/.snapshots/<cluster>/<id>/`, on storage that hosts share. Volume names never start with
//! a dot, cluster ids are unique and snapshot ids are never reused, so removing one cannot hit anything else.
//!
//! The agent creates the folder before it asks the VMM. An existing folder is not cleared, because after a restart the agent
//! cannot know whether the VMM already writes there. The VMM refuses a folder that is not empty.
//!
//! A sandboxed VMM cannot create files. The agent creates the snapshot's files, or opens them unchanged if they exist, and
//! passes them to the VMM. The VMM writes the manifest last, as `manifest.new`. After it has reported that all files are
//! synced, the agent renames the manifest, and only then is the snapshot complete.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use drover_proto::fd_passing::{SNAPSHOT_FILES, SNAPSHOT_MANIFEST, SNAPSHOT_MANIFEST_UNNAMED};

use crate::util::files::{create_private_folder, private_options, read_at_most, unless_missing};
use crate::vmm::id::is_name;

/// The folder of all snapshots in a pool.
const ALL: &str = ".snapshots";
/// Longest id: "s" and a 64-bit number.
const ID_MAX: usize = 21;

/// Whether the text has the form of a snapshot's id.
pub fn is_id(text: &str) -> bool {
    text.len() <= ID_MAX
        && text
            .strip_prefix('s')
            .is_some_and(|digits| !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()))
}

/// The snapshot's folder; fails if a name is invalid and could lead out of the pool.
pub fn folder(pool: &Path, cluster: &str, id: &str) -> io::Result<PathBuf> {
    if !is_id(id) || !is_name(cluster) {
        return Err(io::Error::other(format!(
            "invalid cluster {cluster:?} or snapshot {id:?}"
        )));
    }
    Ok(pool.join(ALL).join(cluster).join(id))
}

/// The file with the content of the disk in this slot.
pub fn disk_name(slot: u32) -> String {
    format!("disk-{slot}.raw")
}

/// Opens the content of the disk in `slot` for reading. It must have `size_bytes`.
pub fn open_disk(folder: &Path, slot: u32, size_bytes: u64) -> io::Result<File> {
    let path = folder.join(disk_name(slot));
    let named = |what: String| io::Error::other(format!("{}: {what}", path.display()));
    let opened = File::open(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
    match opened.map_err(|error| named(error.to_string()))? {
        (bytes, file) if bytes == size_bytes => Ok(file),
        (bytes, _) => Err(named(format!(
            "it has {bytes} bytes, but the volume had {size_bytes}"
        ))),
    }
}

/// Creates the folder unless it exists.
pub fn make(pool: &Path, cluster: &str, id: &str) -> io::Result<PathBuf> {
    let folder = folder(pool, cluster, id)?;
    let parents = [pool.join(ALL), pool.join(ALL).join(cluster)];
    // Never create the pool's folder: if it is missing, so is the pool's storage.
    for created in parents.iter().chain([&folder]) {
        create_private_folder(created)?;
    }
    if !fs::symlink_metadata(&folder)?.is_dir() {
        return Err(io::Error::other(format!("{} is not a folder", folder.display())));
    }
    for parent in [pool].into_iter().chain(parents.iter().map(PathBuf::as_path)) {
        File::open(parent)?.sync_all()?;
    }
    Ok(folder)
}

/// Opens the snapshot's files for a sandboxed VMM and returns them with their paths; creates missing ones.
///
/// # Errors
/// A file cannot be opened; the message names it.
pub fn open_files(folder: &Path, slots: &[u32]) -> io::Result<Vec<(PathBuf, File)>> {
    let own = SNAPSHOT_FILES.into_iter().map(str::to_owned);
    let all = own.chain(slots.iter().map(|&slot| disk_name(slot)));
    let open = |name: String| {
        let path = folder.join(name);
        let opened = private_options().custom_flags(libc::O_NOFOLLOW).open(&path);
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        let file = opened.map_err(named)?;
        Ok((path, file))
    };
    let files = all.map(open).collect::<io::Result<_>>()?;
    File::open(folder)?.sync_all()?;
    Ok(files)
}

/// Renames the manifest, which completes the snapshot. Succeeds if it already has its final name.
///
/// # Errors
/// The rename may not have happened or may not be durable.
pub fn name_manifest(pool: &Path, cluster: &str, id: &str) -> io::Result<()> {
    let folder = folder(pool, cluster, id)?;
    let (unnamed, named) = (
        folder.join(SNAPSHOT_MANIFEST_UNNAMED),
        folder.join(SNAPSHOT_MANIFEST),
    );
    match fs::rename(&unnamed, &named) {
        // An earlier agent has already renamed the manifest.
        Err(error) if error.kind() == ErrorKind::NotFound && named.exists() => {}
        renamed => renamed?,
    }
    File::open(&folder)?.sync_all()
}

/// The numbers of the cluster's snapshots in the pool.
pub fn numbers(pool: &Path, cluster: &str) -> io::Result<Vec<u64>> {
    let entries = unless_missing(fs::read_dir(pool.join(ALL).join(cluster)))?;
    let mut numbers = Vec::new();
    for entry in entries.into_iter().flatten() {
        let name = entry?.file_name();
        numbers.extend(
            name.to_str()
                .and_then(|id| id.strip_prefix('s')?.parse::<u64>().ok()),
        );
    }
    Ok(numbers)
}

/// The highest number of the cluster's snapshots in the pool; 0 if it has none.
pub fn last_number(pool: &Path, cluster: &str) -> io::Result<u64> {
    Ok(numbers(pool, cluster)?.into_iter().max().unwrap_or(0))
}

/// Bytes to read from a manifest to find the snapshot's id. The digests that follow can be long.
pub(crate) const MANIFEST_HEAD_BYTES: u64 = 128;

/// Extracts the snapshot ID from `head`, the first bytes of a manifest.
pub(crate) fn id_in_manifest(head: &[u8]) -> Option<String> {
    let head = String::from_utf8_lossy(head);
    let (_, value) = head.split_once("\"id\"")?.1.split_once('"')?;
    let (id, _) = value.split_once('"')?;
    is_id(id).then(|| id.to_owned())
}

/// The complete snapshots that were moved into the pool: their ids, and the numbers of their folders.
pub fn copies(pool: &Path, cluster: &str) -> io::Result<Vec<(String, u64)>> {
    let copy = |number: u64| {
        let files_id = format!("s{number}");
        let manifest = File::open(folder(pool, cluster, &files_id).ok()?.join(SNAPSHOT_MANIFEST)).ok()?;
        let head = read_at_most(manifest, MANIFEST_HEAD_BYTES).ok()?;
        Some((id_in_manifest(&head).filter(|id| *id != files_id)?, number))
    };
    Ok(numbers(pool, cluster)?.into_iter().filter_map(copy).collect())
}

/// Removes the folder with its content; succeeds if it does not exist.
pub fn remove(pool: &Path, cluster: &str, id: &str) -> io::Result<()> {
    fs::metadata(pool)?; // Fail if the pool's storage is missing.
    let folder = folder(pool, cluster, id)?;
    match fs::remove_dir_all(&folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        removed => removed?,
    }
    folder
        .parent()
        .map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_of_moved_snapshots_has_only_complete_copies() {
        let pool = tempfile::tempdir().unwrap();
        for (files_id, name) in [
            ("s1", SNAPSHOT_MANIFEST),
            ("s5", SNAPSHOT_MANIFEST),
            ("s6", "memory"),
        ] {
            let folder = make(pool.path(), "prod", files_id).unwrap();
            fs::write(folder.join(name), r#"{"format": 1, "id": "s1", "vm": "web"}"#).unwrap();
        }
        assert_eq!(copies(pool.path(), "prod").unwrap(), [("s1".to_owned(), 5)]);
    }

    #[test]
    fn folder_creation_is_idempotent_and_removal_is_recursive() {
        let pool = tempfile::tempdir().unwrap();
        let made = make(pool.path(), "dev-1", "s7").unwrap();
        assert_eq!(made, pool.path().join(".snapshots/dev-1/s7"));
        fs::write(made.join("memory"), "pages").unwrap();
        make(pool.path(), "dev-1", "s7").unwrap();
        assert!(made.join("memory").exists(), "a VMM may be writing there");
        make(pool.path(), "dev-1", "s8").unwrap();
        for _ in 0..2 {
            remove(pool.path(), "dev-1", "s7").unwrap();
            assert!(!made.exists());
        }
        assert!(pool.path().join(".snapshots/dev-1/s8").exists());
    }

    #[test]
    fn file_creation_and_manifest_rename_are_idempotent() {
        let pool = tempfile::tempdir().unwrap();
        let folder = make(pool.path(), "dev-1", "s7").unwrap();
        name_manifest(pool.path(), "dev-1", "s7").unwrap_err();
        let files = open_files(&folder, &[4]).unwrap();
        let names = ["memory", "state", "manifest.new", "disk-4.raw"];
        let paths: Vec<PathBuf> = files.iter().map(|(path, _)| path.clone()).collect();
        assert_eq!(paths, names.map(|name| folder.join(name)));
        fs::write(folder.join("memory"), "pages").unwrap();
        open_files(&folder, &[4]).unwrap();
        assert_eq!(
            fs::read(folder.join("memory")).unwrap(),
            b"pages",
            "a VMM may be writing there"
        );
        assert!(!folder.join("manifest").exists());
        for _ in 0..2 {
            name_manifest(pool.path(), "dev-1", "s7").unwrap();
            assert!(folder.join("manifest").exists() && !folder.join("manifest.new").exists());
        }
        std::os::unix::fs::symlink("/etc/passwd", folder.join("disk-5.raw")).unwrap();
        let error = open_files(&folder, &[5]).unwrap_err();
        assert!(error.to_string().contains("disk-5.raw"), "{error}");
    }

    #[test]
    fn paths_outside_the_pool_and_missing_pools_are_rejected() {
        let pool = tempfile::tempdir().unwrap();
        for (cluster, id) in [
            ("dev-1", "../s1"),
            ("dev-1", "s"),
            ("..", "s1"),
            ("", "s1"),
            ("dev-1", "s1/x"),
            ("dev-1", ""),
        ] {
            make(pool.path(), cluster, id).unwrap_err();
            remove(pool.path(), cluster, id).unwrap_err();
        }
        let missing = pool.path().join("not-mounted");
        make(&missing, "dev-1", "s1").unwrap_err();
        remove(&missing, "dev-1", "s1").unwrap_err();
        assert_eq!(fs::read_dir(pool.path()).unwrap().count(), 0);
    }
}
