//! A store in a folder, which all hosts and controllers mount.
//!
//! Agents and controllers run as different users. So new files and folders get the owner, group and permissions of the
//! store's own folder, as far as this process may set them, and whatever its umask is.

use std::fs::{self, DirEntry, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use drover_proto::v1::StoreAccess;
use drover_proto::{ApiError, Code};

use super::backend::{Backend, may_be_unreadable};
use super::layout::{self, ENTRIES_MAX, KEY_CHECK, Layout};
use super::{FileKind, ListedFile, Title};

/// Timeout of one call, after which the file system counts as hung.
const CALL_TIME_MAX: Duration = Duration::from_secs(180);
/// Name prefix of a file that is being written.
const TEMPORARY: &str = ".drover-tmp-";
/// A temporary file of this age was left by a worker that has died.
const TEMPORARY_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
const SET_GROUP_ID: u32 = 0o2000;

pub(super) struct Folder {
    root: PathBuf,
    title: Title,
    call_time_max: Duration,
    /// Set after a call has timed out. Its thread cannot be killed, so later calls fail without starting a thread.
    has_hung: AtomicBool,
}

/// The store's root folder, whose existence was just checked.
struct Root {
    path: PathBuf,
    metadata: Metadata,
}

impl Folder {
    pub(super) fn new(access: &StoreAccess, root: PathBuf) -> Self {
        Self {
            root,
            title: Title::of(access),
            call_time_max: CALL_TIME_MAX,
            has_hung: AtomicBool::new(false),
        }
    }

    /// Runs `work` on `path`. Only the key check itself can be used in a folder that lacks it.
    fn call<T: Send + 'static>(
        &self,
        path: String,
        work: impl FnOnce(&Root, &Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ApiError> {
        self.in_thread(move |root| {
            if !path.starts_with(KEY_CHECK) {
                root.require_key_check()?;
            }
            work(root, &root.path.join(path))
        })
    }

    /// Runs `work` in a separate thread, because a hung mount may block it forever.
    fn in_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Root) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ApiError> {
        let hung = || {
            let (seconds, root) = (self.call_time_max.as_secs(), self.root.display());
            let problem = format!("did not answer within {seconds} s; check the mount of {root}");
            self.title.error(Code::StoreUnreachable, problem)
        };
        if self.has_hung.load(Ordering::Relaxed) {
            return Err(hung());
        }
        let path = self.root.clone();
        let (sender, receiver) = mpsc::channel();
        let thread = std::thread::Builder::new().spawn(move || {
            let outcome = fs::metadata(&path).and_then(|metadata| work(&Root { path, metadata }));
            let _ = sender.send(outcome);
        });
        thread.map_err(|error| self.explain(&error))?;
        let outcome = receiver.recv_timeout(self.call_time_max).map_err(|_| {
            self.has_hung.store(true, Ordering::Relaxed);
            hung()
        })?;
        outcome.map_err(|error| self.explain(&error))
    }

    fn explain(&self, error: &io::Error) -> ApiError {
        let (code, remedy) = match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
                (Code::StoreFull, "add space, or keep fewer backups")
            }
            ErrorKind::PermissionDenied => (
                Code::StoreRefused,
                "give the folder the group drover and the mode 2770",
            ),
            ErrorKind::ReadOnlyFilesystem => (
                Code::StoreRefused,
                "mount it writable below /var/lib/drover/backups, or add it to ReadWritePaths= of both daemons",
            ),
            ErrorKind::NotFound | ErrorKind::NotADirectory => (
                Code::StoreRefused,
                "mount the folder on all hosts and controllers",
            ),
            _ => (Code::StoreUnreachable, "check its file system"),
        };
        let problem = format!("cannot use {}: {error}; {remedy}", self.root.display());
        self.title.error(code, problem)
    }
}

impl Root {
    fn require_key_check(&self) -> io::Result<()> {
        if self.path.join(KEY_CHECK).try_exists()? || self.path.join(Layout::Flat.key_check()).try_exists()? {
            return Ok(());
        }
        let text = format!("it has no folder {KEY_CHECK}, so it is not the store");
        Err(io::Error::new(ErrorKind::NotFound, text))
    }

    /// Sets the ownership and `mode` of `file`. Ignores failures, because file systems such as SMB support neither.
    fn share(&self, file: &File, mode: u32) {
        let (owner, group) = (self.metadata.uid(), self.metadata.gid());
        let _ = fchown(file, Some(owner), Some(group)).or_else(|_| fchown(file, None, Some(group)));
        let _ = file.set_permissions(Permissions::from_mode(mode));
    }

    /// Creates a folder below the root, including missing parents.
    fn create_folder(&self, folder: &Path) -> io::Result<()> {
        let Some(parent) = folder
            .parent()
            .filter(|_| folder != self.path && !folder.is_dir())
        else {
            return Ok(());
        };
        self.create_folder(parent)?;
        match fs::create_dir(folder) {
            Ok(()) => self.share(
                &File::open(folder)?,
                (self.metadata.mode() & 0o777) | SET_GROUP_ID,
            ),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
        sync_folder(parent)
    }

    fn write(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let folder = path.parent().unwrap_or(&self.path);
        self.create_folder(folder)?;
        let mut file = tempfile::Builder::new().prefix(TEMPORARY).tempfile_in(folder)?;
        self.share(file.as_file(), self.metadata.mode() & 0o666);
        file.as_file_mut().write_all(content)?;
        file.as_file().sync_all()?;
        file.persist(path).map_err(|failure| failure.error)?;
        sync_folder(folder)
    }
}

fn read(path: &Path, range: &Range<u64>) -> io::Result<Option<Vec<u8>>> {
    let Some(mut file) = if_exists(File::open(path))? else {
        return Ok(None);
    };
    let bytes = range.end.min(file.metadata()?.len()).saturating_sub(range.start);
    let mut content = Vec::with_capacity(bytes as usize);
    if bytes > 0 {
        file.seek(SeekFrom::Start(range.start))?;
        file.take(bytes).read_to_end(&mut content)?;
    }
    Ok(Some(content))
}

fn sync_folder(folder: &Path) -> io::Result<()> {
    match File::open(folder)?.sync_all() {
        // SMB and some FUSE file systems cannot sync a folder.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        outcome => outcome,
    }
}

fn if_exists<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// Visits the entries of a folder that may be missing.
fn visit(
    folder: &Path,
    mut visitor: impl FnMut(String, &DirEntry, Metadata) -> io::Result<()>,
) -> io::Result<()> {
    for entry in if_exists(fs::read_dir(folder))?.into_iter().flatten() {
        let entry = entry?;
        if let (Ok(name), Some(metadata)) = (entry.file_name().into_string(), if_exists(entry.metadata())?) {
            visitor(name, &entry, metadata)?;
        }
    }
    Ok(())
}

/// Visits the files of a folder and of `depth` levels below it.
fn visit_files(
    folder: &Path,
    depth: u32,
    visitor: &mut dyn FnMut(String, &DirEntry, Metadata) -> io::Result<()>,
) -> io::Result<()> {
    visit(folder, |name, entry, metadata| {
        if metadata.is_file() {
            visitor(name, entry, metadata)
        } else if metadata.is_dir() && depth > 0 {
            visit_files(&entry.path(), depth - 1, &mut *visitor)
        } else {
            Ok(())
        }
    })
}

fn push_bounded<T>(list: &mut Vec<T>, entry: T) -> io::Result<()> {
    if list.len() == ENTRIES_MAX {
        return Err(io::Error::other(format!(
            "a folder has more than {ENTRIES_MAX} entries"
        )));
    }
    list.push(entry);
    Ok(())
}

impl Folder {
    /// Deletes the temporary files that dead workers have left in the repositories of `folder`.
    pub(super) fn remove_leftovers(&self, folder: &str) -> Result<(), ApiError> {
        let layout = self.detect_layout()?.unwrap_or(self.own_layout());
        let prefix = layout.stored(&format!("{folder}/"));
        for generation in self.folders(&prefix)?.unwrap_or_default() {
            self.call(format!("{prefix}{generation}"), |_, repository| {
                visit_files(repository, 2, &mut |name, entry, metadata| {
                    let age = metadata.modified()?.elapsed().unwrap_or_default();
                    if name.starts_with(TEMPORARY) && age > TEMPORARY_AGE_MAX {
                        if_exists(fs::remove_file(entry.path()))?;
                    }
                    Ok(())
                })
            })?;
        }
        Ok(())
    }
}

impl Backend for Folder {
    fn create(&self, repository: &str) -> Result<(), ApiError> {
        self.call(repository.to_owned(), |root, repository| {
            use FileKind::{Index, Key, Lock, Pack, Snapshot};
            [Key, Lock, Snapshot, Index, Pack]
                .into_iter()
                .try_for_each(|kind| root.create_folder(&repository.join(layout::entry(kind))))
        })
    }

    fn put(&self, repository: &str, kind: FileKind, name: &str, content: Vec<u8>) -> Result<(), ApiError> {
        self.call(layout::path(repository, kind, name), move |root, path| {
            root.write(path, &content)
        })
    }

    fn get(
        &self,
        repository: &str,
        kind: FileKind,
        name: &str,
        range: Range<u64>,
    ) -> Result<Option<Vec<u8>>, ApiError> {
        let content = self.call(layout::path(repository, kind, name), move |_, path| {
            Ok(read(path, &range))
        })?;
        content.map_err(|error| {
            let mut error = self.explain(&error);
            if error.code == Code::StoreUnreachable && may_be_unreadable(kind) {
                error.code = Code::BackupDamaged;
            }
            error
        })
    }

    fn list(&self, repository: &str, kind: FileKind) -> Result<Vec<ListedFile>, ApiError> {
        self.call(
            format!("{repository}/{}", layout::entry(kind)),
            move |_, folder| {
                let mut files = Vec::new();
                visit_files(
                    folder,
                    u32::from(kind == FileKind::Pack),
                    &mut |name, _, metadata| {
                        let bytes = metadata.len();
                        push_bounded(&mut files, ListedFile { name, bytes })
                    },
                )?;
                Ok(files)
            },
        )
    }

    fn delete(&self, repository: &str, kind: FileKind, name: &str) -> Result<(), ApiError> {
        self.call(
            layout::path(repository, kind, name),
            |root, path| match if_exists(fs::remove_file(path))? {
                Some(()) => sync_folder(path.parent().unwrap_or(&root.path)),
                None => Ok(()),
            },
        )
    }

    fn folders(&self, prefix: &str) -> Result<Option<Vec<String>>, ApiError> {
        let prefix = prefix.to_owned();
        self.in_thread(move |root| {
            let (parent, start) = prefix.rsplit_once('/').unwrap_or(("", prefix.as_str()));
            let mut endings = Vec::new();
            visit(&root.path.join(parent), |name, _, metadata| {
                match name.strip_prefix(start) {
                    Some(ending) if metadata.is_dir() => push_bounded(&mut endings, ending.to_owned()),
                    _ => Ok(()),
                }
            })?;
            if endings.is_empty() {
                root.require_key_check()?;
            }
            Ok(Some(endings))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_store_stays_unreachable_after_a_call_times_out() {
        let root = tempfile::tempdir().unwrap();
        let mut folder = Folder::new(&StoreAccess::default(), root.path().to_owned());
        folder.call_time_max = Duration::from_millis(10);
        let (_release, released) = mpsc::channel::<()>();
        let hung = folder.call(KEY_CHECK.to_owned(), move |_, _| Ok(released.recv()));
        assert_eq!(hung.unwrap_err().code, Code::StoreUnreachable);
        folder.call_time_max = CALL_TIME_MAX;
        assert_eq!(folder.create(KEY_CHECK).unwrap_err().code, Code::StoreUnreachable);
    }
}
