//! Writes and removes files in the images folder on request of the controllers.
//!
//! ```text
//! .NAME.HOST.import   while it arrives; synced, and checked against size and digest
//! NAME                renamed once it is complete, and has passed its checks
//! ```
//!
//! Hosts may share the folder, so the temporary name contains the host name. An agent removes its leftovers at startup.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use drover_proto::v1::ImportImageRequest;
use drover_proto::{ApiError, Code};
use tokio::sync::mpsc;

use super::convert::confined::Confinement;
use super::digests::{self, Digests, Stamp};
use super::disk::Opener;
use super::folder::is_image_name;
use super::kind::{detect, no_image};
use crate::host::copy::GuardedWriter;
use crate::util::files::unless_missing;

/// Written data is synced at least this often, so that the last sync is short and the host's memory is not filled.
const SYNC_BYTES: u64 = 64 << 20;
/// Maximum number of attempts to read an existing file that keeps changing.
const READINGS_MAX: usize = 16;
/// Time limit for checking a replacement. The controller waits 10 minutes for the result of an import.
const CHECK_TIMEOUT: Duration = Duration::from_secs(480);

/// A file being received; removed when dropped.
struct Incoming {
    path: PathBuf,
    file: File,
    writer: GuardedWriter,
    hasher: blake3::Hasher,
    bytes: u64,
    synced: u64,
    has_final_name: bool,
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if !self.has_final_name
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!("cannot remove {}: {error}", self.path.display());
        }
    }
}

/// The suffix of this host's temporary files.
fn temp_ending(host: &str) -> String {
    format!(".{host}.import")
}

/// Removes temporary files that this host left behind when its agent ended.
///
/// # Errors
/// The folder cannot be read, or a file cannot be removed.
pub fn remove_leftovers(dir: &Path, host: &str) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with('.') && name.ends_with(&temp_ending(host)) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Stores the image `first.name` from the `pieces`, of which the last is `finished` and has size and digest; blocks on
/// storage. Returns whether the same file existed already. `is_awaited` returns false once the caller has gone.
///
/// # Errors
/// `image_unusable`: another file has the name, the size or digest does not match, or the image is truncated or an
/// unreadable replacement.
/// `cancelled`: the pieces ended early, or the caller has gone during a check.
/// `internal`: the folder cannot be written to.
pub fn store(
    dir: &Path,
    host: &str,
    digests: &Digests,
    confinement: Confinement,
    first: &ImportImageRequest,
    mut pieces: mpsc::Receiver<ImportImageRequest>,
    is_awaited: &dyn Fn() -> bool,
) -> Result<bool, ApiError> {
    let name = checked_name(&first.name)?;
    let path = dir.join(name);
    let failed = |error: io::Error| write_error(&path, &error);
    let mut incoming = begin(dir, host, name)?;
    let last = loop {
        let Some(piece) = pieces.blocking_recv() else {
            return Err(ApiError::new(
                Code::Cancelled,
                "the import ended before the image was complete",
            ));
        };
        incoming.write(&piece.data).map_err(failed)?;
        if piece.finished {
            break piece;
        }
    };
    let blake3 = incoming.hasher.finalize().to_hex().to_string();
    if (incoming.bytes, &blake3) != (last.bytes, &last.blake3) {
        let message = format!(
            "image {name} arrived with {} bytes and digest {blake3}, expected {} and {}; try again",
            incoming.bytes, last.bytes, last.blake3
        );
        return Err(unusable(message));
    }
    // Extend the file to its full size, because trailing zeros were not written.
    incoming.file.set_len(incoming.bytes).map_err(failed)?;
    let kind = detect(&incoming.path, name);
    let cut_short = kind.is_truncated.then_some(kind.problem);
    if let Some(problem) = cut_short.or(no_image(&incoming.file, name).map_err(failed)?) {
        return Err(unusable(format!("image {name} cannot be used: {problem}")));
    }
    let existing = existing_digest(&path, name, digests, incoming.bytes).map_err(failed)?;
    if existing.as_ref() == Some(&blake3) {
        return Ok(true);
    }
    if existing.is_some() && !first.replace {
        let message = format!(
            "another file is named {name}; choose another name, or pass --replace (REST: replace=true)"
        );
        return Err(unusable(message).field("replace"));
    }
    // Other images that need a conversion are checked after the import, because that can take long.
    let disk_bytes = (existing.is_some() && kind.conversion.is_some())
        .then(|| measure_replacement(&incoming.path, name, dir, confinement, is_awaited))
        .transpose()?;
    incoming.file.sync_all().map_err(failed)?;
    fs::rename(&incoming.path, &path).map_err(failed)?;
    incoming.has_final_name = true;
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed)?;
    // Read the metadata again, because the rename has changed the file's timestamps.
    let stamp = Stamp::of(&incoming.file.metadata().map_err(failed)?);
    digests.update(vec![(name.to_owned(), stamp, blake3)], |_| true);
    if let Some(bytes) = disk_bytes {
        digests.set_disk_bytes(name, stamp, bytes);
    }
    Ok(false)
}

/// Reads the image at `path` through its converter, and returns the size of its disk. `dir` holds the unpacked content meanwhile.
fn measure_replacement(
    path: &Path,
    name: &str,
    dir: &Path,
    confinement: Confinement,
    is_awaited: &dyn Fn() -> bool,
) -> Result<u64, ApiError> {
    let deadline = Instant::now() + CHECK_TIMEOUT;
    let opener = Opener {
        confinement,
        scratch: &[dir],
        may_continue: &|| is_awaited() && Instant::now() < deadline,
    };
    let measured = File::open(path).and_then(|file| opener.open(file, name)?.bytes());
    if !is_awaited() {
        return Err(ApiError::new(
            Code::Cancelled,
            "the import ended before the image was checked",
        ));
    }
    measured.map_err(|error| {
        let why = match error.kind() {
            ErrorKind::Interrupted => format!(
                "the check of the new file takes more than {} s; choose another name, or delete the image first",
                CHECK_TIMEOUT.as_secs()
            ),
            _ => format!("the new file cannot be used: {error}"),
        };
        unusable(format!("image {name} was not replaced, because {why}"))
    })
}

/// Creates the image `name` with data from `fill`, unless it exists when `fill` returns; blocks on storage. Concurrent
/// calls for the same name are allowed.
pub(crate) fn store_missing(
    dir: &Path,
    host: &str,
    name: &str,
    bytes: u64,
    fill: impl FnOnce(&File) -> Result<(), ApiError>,
) -> Result<(), ApiError> {
    let path = dir.join(checked_name(name)?);
    let failed = |error: io::Error| write_error(&path, &error);
    let temp = tempfile::Builder::new()
        .prefix(".")
        .suffix(&temp_ending(host))
        .permissions(Permissions::from_mode(0o644))
        .tempfile_in(dir)
        .map_err(failed)?;
    temp.as_file().set_len(bytes).map_err(failed)?;
    fill(temp.as_file())?;
    temp.as_file().sync_all().map_err(failed)?;
    match temp.persist_noclobber(&path) {
        Err(refusal) if refusal.error.kind() != ErrorKind::AlreadyExists => Err(failed(refusal.error)),
        _ => File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed),
    }
}

/// Removes an image; returns whether it existed.
///
/// # Errors
/// `invalid_argument`: no image has such a name. `internal`: it cannot be removed.
pub fn remove(dir: &Path, name: &str) -> Result<bool, ApiError> {
    let path = dir.join(checked_name(name)?);
    let removed = unless_missing(fs::remove_file(&path)).map_err(|error| write_error(&path, &error))?;
    Ok(removed.is_some())
}

impl Incoming {
    fn write(&mut self, data: &[u8]) -> io::Result<()> {
        self.writer.write(&self.file, data, self.bytes)?;
        self.hasher.update(data);
        self.bytes += data.len() as u64;
        if self.bytes - self.synced >= SYNC_BYTES {
            self.file.sync_data()?;
            self.synced = self.bytes;
        }
        Ok(())
    }
}

fn begin(dir: &Path, host: &str, name: &str) -> Result<Incoming, ApiError> {
    let path = dir.join(format!(".{name}{}", temp_ending(host)));
    // Make the file readable by others, because VMMs run as another user and read kernel images.
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o644)
        .open(&path);
    match file {
        Ok(file) => Ok(Incoming {
            path,
            file,
            writer: GuardedWriter::default(),
            hasher: blake3::Hasher::new(),
            bytes: 0,
            synced: 0,
            has_final_name: false,
        }),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            let message = format!("image {name} is already being imported; try again when this is complete");
            Err(unusable(message))
        }
        Err(error) => Err(write_error(&path, &error)),
    }
}

/// The digest of the file at `path`, if there is one. It is empty if the file's size differs from `bytes`.
///
/// Hosts that share the folder get an image at the same time, so another one may replace the file while it is read.
fn existing_digest(path: &Path, name: &str, digests: &Digests, bytes: u64) -> io::Result<Option<String>> {
    for _ in 0..READINGS_MAX {
        match current_digest(path, name, digests, bytes) {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::Interrupted | ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle
                ) => {}
            result => return result,
        }
    }
    Err(io::Error::other("another program keeps changing this file"))
}

fn current_digest(path: &Path, name: &str, digests: &Digests, bytes: u64) -> io::Result<Option<String>> {
    let Some(stamp) = unless_missing(fs::metadata(path))?.as_ref().map(Stamp::of) else {
        return Ok(None);
    };
    if stamp.bytes != bytes {
        return Ok(Some(String::new()));
    }
    match digests.get(name, stamp) {
        Some(digest) => Ok(Some(digest)),
        None => digests::compute(path, stamp).map(Some),
    }
}

fn checked_name(name: &str) -> Result<&str, ApiError> {
    if is_image_name(name) {
        return Ok(name);
    }
    let message = "invalid image name, expected 1 to 128 printable ASCII characters without / and spaces, not beginning with a dot";
    Err(ApiError::new(Code::InvalidArgument, message).field("name"))
}

fn unusable(message: String) -> ApiError {
    ApiError::new(Code::ImageUnusable, message)
}

fn write_error(path: &Path, error: &io::Error) -> ApiError {
    let hint = match error.kind() {
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
            "; the agent must be able to write to the images folder"
        }
        _ => "",
    };
    ApiError::new(Code::Internal, format!("{}: {error}{hint}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn piece(data: &[u8]) -> ImportImageRequest {
        ImportImageRequest {
            data: data.to_vec(),
            ..ImportImageRequest::default()
        }
    }

    fn last(content: &[u8]) -> ImportImageRequest {
        ImportImageRequest {
            finished: true,
            bytes: content.len() as u64,
            blake3: blake3::hash(content).to_hex().to_string(),
            ..ImportImageRequest::default()
        }
    }

    fn put(dir: &Path, name: &str, replace: bool, pieces: Vec<ImportImageRequest>) -> Result<bool, Code> {
        put_while(dir, name, replace, pieces, &|| true)
    }

    fn put_while(
        dir: &Path,
        name: &str,
        replace: bool,
        pieces: Vec<ImportImageRequest>,
        is_awaited: &dyn Fn() -> bool,
    ) -> Result<bool, Code> {
        let first = ImportImageRequest {
            name: name.to_owned(),
            replace,
            ..ImportImageRequest::default()
        };
        let (sender, receiver) = mpsc::channel(pieces.len().max(1));
        for piece in pieces {
            sender.try_send(piece).unwrap();
        }
        drop(sender);
        let data = tempfile::tempdir().unwrap();
        let confinement = crate::images::convert::confined::tests::confinement();
        store(
            dir,
            "host1",
            &Digests::load(data.path()),
            confinement,
            &first,
            receiver,
            is_awaited,
        )
        .map_err(|fault| fault.code)
    }

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap();
        let mut names: Vec<_> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn image_appears_when_complete_and_overwrites_only_on_request() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let all = || vec![piece(b"one "), piece(b"two"), last(b"one two")];
        assert_eq!(put(dir, "a.raw", false, all()), Ok(false));
        assert_eq!(fs::read(dir.join("a.raw")).unwrap(), b"one two");
        assert_eq!(put(dir, "a.raw", false, all()), Ok(true), "it is there already");
        let other = || vec![piece(b"two one"), last(b"two one")];
        assert_eq!(put(dir, "a.raw", false, other()), Err(Code::ImageUnusable));
        assert_eq!(fs::read(dir.join("a.raw")).unwrap(), b"one two");
        assert_eq!(put(dir, "a.raw", true, other()), Ok(false));
        assert_eq!(fs::read(dir.join("a.raw")).unwrap(), b"two one");
        assert_eq!(names(dir), ["a.raw"]);
        assert_eq!(
            (remove(dir, "a.raw"), remove(dir, "a.raw")),
            (Ok(true), Ok(false))
        );
    }

    #[test]
    fn a_web_page_is_not_stored() {
        let dir = tempfile::tempdir().unwrap();
        let page = b"<!DOCTYPE html><title>Mirrors</title>";
        let stored = put(dir.path(), "a.img", false, vec![piece(page), last(page)]);
        assert_eq!(stored, Err(Code::ImageUnusable));
        assert!(names(dir.path()).is_empty());
    }

    #[test]
    fn the_zeros_of_an_image_take_no_space() {
        let dir = tempfile::tempdir().unwrap();
        let mut content = vec![0; 8 << 20];
        content[3 << 20] = 1;
        let pieces = content.chunks(1 << 20).map(piece).chain([last(&content)]);
        assert_eq!(put(dir.path(), "a.raw", false, pieces.collect()), Ok(false));
        let path = dir.path().join("a.raw");
        assert!(fs::read(&path).unwrap() == content);
        assert!(drover_proto::space::allocated_bytes(&File::open(path).unwrap()) < 4 << 20);
    }

    #[test]
    fn read_is_retried_if_another_host_replaces_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other) = (dir.path().join("a"), dir.path().join(".a.host2.import"));
        // Opening a FIFO blocks until both ends are open, so the file is replaced only after its timestamps were read.
        rustix::fs::mkfifoat(rustix::fs::CWD, &path, rustix::fs::Mode::RWXU).unwrap();
        fs::write(&other, "").unwrap();
        let digests = Digests::load(dir.path());
        let digest = std::thread::scope(|threads| {
            let reader = threads.spawn(|| existing_digest(&path, "a", &digests, 0));
            let mut pipe = OpenOptions::new().write(true).open(&path).unwrap();
            fs::rename(&other, &path).unwrap();
            // Fails if the reader has already noticed the replacement.
            let _ = pipe.write_all(b"x");
            drop(pipe);
            reader.join().unwrap()
        });
        assert_eq!(digest.unwrap(), Some(blake3::hash(b"").to_hex().to_string()));
    }

    #[test]
    fn incomplete_corrupt_or_misnamed_upload_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        assert_eq!(put(dir, "a", false, vec![piece(b"one")]), Err(Code::Cancelled));
        let damaged = vec![piece(b"onf"), last(b"one")];
        assert_eq!(put(dir, "a", false, damaged), Err(Code::ImageUnusable));
        let iso = crate::images::raw_disk::tests::iso(68 << 10, 70 << 10);
        assert_eq!(
            put(dir, "a", false, vec![piece(&iso), last(&iso)]),
            Err(Code::ImageUnusable)
        );
        for name in ["", ".a", "../a", "a/b", "a b"] {
            let outcome = put(dir, name, false, vec![piece(b"one"), last(b"one")]);
            assert_eq!(outcome, Err(Code::InvalidArgument), "{name:?}");
            assert!(remove(dir, name).is_err());
        }
        assert_eq!(names(dir), [""; 0]);
    }

    #[test]
    fn a_truncated_disk_is_refused_and_replaces_no_image() {
        let script = "qemu-img convert -O qcow2 disk.raw a.qcow2; qemu-img convert -O vdi disk.raw a.vdi; gzip -1 -k disk.raw";
        let Some(source) = crate::images::disk::tests::folder(script) else {
            return;
        };
        let dir = tempfile::tempdir().unwrap();
        for name in ["disk.raw", "a.qcow2", "a.vdi", "disk.raw.gz"] {
            let whole = fs::read(source.path().join(name)).unwrap();
            let upload = |content: &[u8]| put(dir.path(), name, true, vec![piece(content), last(content)]);
            assert_eq!(upload(&whole), Ok(false), "{name}");
            assert_eq!(
                upload(&whole[..whole.len() / 2]),
                Err(Code::ImageUnusable),
                "{name}"
            );
            assert!(fs::read(dir.path().join(name)).unwrap() == whole, "{name}");
        }
        assert_eq!(names(dir.path()).len(), 4, "no temporary file is left");
    }

    #[test]
    fn an_intact_disk_that_needs_a_conversion_replaces_an_image_unless_cancelled() {
        let Some(source) = crate::images::disk::tests::folder("gzip -1 -k disk.raw") else {
            return;
        };
        let (dir, name) = (tempfile::tempdir().unwrap(), "disk.raw.gz");
        let new = fs::read(source.path().join(name)).unwrap();
        fs::write(dir.path().join(name), "old").unwrap();
        let cancelled = put_while(dir.path(), name, true, vec![piece(&new), last(&new)], &|| false);
        assert_eq!(cancelled, Err(Code::Cancelled));
        assert_eq!(fs::read(dir.path().join(name)).unwrap(), b"old");
        assert_eq!(
            put(dir.path(), name, true, vec![piece(&new), last(&new)]),
            Ok(false)
        );
        assert!(fs::read(dir.path().join(name)).unwrap() == new);
    }

    #[test]
    fn agent_removes_only_its_own_temporary_files() {
        let dir = tempfile::tempdir().unwrap();
        for name in [".a.host1.import", ".a.host2.import", "a.host1.import"] {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        remove_leftovers(dir.path(), "host1").unwrap();
        assert_eq!(names(dir.path()), [".a.host2.import", "a.host1.import"]);
    }
}
