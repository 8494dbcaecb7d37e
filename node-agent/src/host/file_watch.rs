//! Tells when files or folders may have changed, by inotify(7) and the mount table.
//!
//! The kernel does not report what other machines change on a shared file system. Such paths are polled, and so are all
//! paths if the user's inotify limits are reached.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::fs::statfs;
use rustix::io::Errno;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

/// Notification interval for paths that inotify cannot watch.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Fallback interval for paths that inotify watches. A few changes cause no event, such as writes through `mmap`.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Debounce time, so that a burst of writes causes one notification.
const SETTLE_TIME: Duration = Duration::from_millis(400);
/// The number of symbolic links that Linux follows in one path.
const LINKS_MAX: usize = 40;
/// `f_type` (statfs(2)) of file systems that only this kernel changes: ext4, XFS, Btrfs, ZFS, tmpfs, ramfs, overlayfs, SquashFS.
const LOCAL_FILE_SYSTEMS: [i64; 8] = [
    0xef53,
    0x5846_5342,
    0x9123_683e,
    0x2fc1_2fc1,
    0x0102_1994,
    0x8584_58f6,
    0x794c_7630,
    0x7371_7368,
];

/// Watches files and folder entries until dropped. The paths need not exist.
pub(crate) struct FileWatch {
    changes: watch::Receiver<()>,
    _task: JoinSet<()>,
}

impl FileWatch {
    /// Starts watching. `paths` is called on another thread before each notification, and may block. The first
    /// notification is sent once the watch is set up. Needs a Tokio runtime.
    pub(crate) fn start(paths: impl Fn() -> Vec<PathBuf> + Send + Sync + 'static) -> Self {
        let ((sender, changes), mut task) = (watch::channel(()), JoinSet::new());
        task.spawn(notify(Arc::new(paths), sender));
        Self { changes, _task: task }
    }

    /// Waits until a condition on the files holds.
    pub(crate) async fn until(&self, holds: impl Fn() -> bool) {
        loop {
            let change = self.next_change();
            if holds() {
                return;
            }
            change.await;
        }
    }

    /// Returns a future that resolves when the files may have changed since this call. Call it before reading the files.
    pub(crate) fn next_change(&self) -> impl Future<Output = ()> {
        let mut changes = self.changes.clone();
        changes.mark_unchanged();
        async move {
            if changes.changed().await.is_err() {
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}

/// Sends change notifications. If this task ends, [`FileWatch::next_change`] falls back to polling.
async fn notify(paths: Arc<dyn Fn() -> Vec<PathBuf> + Send + Sync>, changes: watch::Sender<()>) {
    let events = match Events::open() {
        Ok(events) => Arc::new(events),
        Err(error) => return tracing::info!("cannot watch files: {error}; polling them"),
    };
    loop {
        let (paths, watched) = (paths.clone(), events.clone());
        let renew = move || {
            watched.discard();
            paths().iter().all(|path| watched.add(path) == Ok(true))
        };
        let has_events = spawn_blocking(renew).await.unwrap_or(false);
        changes.send_replace(());
        if !has_events {
            sleep(POLL_INTERVAL).await;
        } else if timeout(RECHECK_INTERVAL, events.wait()).await.is_ok() {
            sleep(SETTLE_TIME).await;
        }
    }
}

/// The path with its first symbolic link replaced by the target; `None` if it has no link.
fn follow_first_link(path: &Path) -> Option<PathBuf> {
    let links = path
        .ancestors()
        .filter_map(|part| Some((part, part.read_link().ok()?)));
    let (link, target) = links.last()?;
    let mut followed = link.parent()?.join(target);
    followed.extend(path.strip_prefix(link).ok()?);
    Some(followed)
}

struct Events {
    inotify: AsyncFd<OwnedFd>,
    /// `/proc/self/mounts`, which signals a priority event after each mount (proc_pid_mounts(5)).
    mounts: AsyncFd<OwnedFd>,
}

impl Events {
    #[allow(unsafe_code, reason = "tokio registers a descriptor only in unsafe code")]
    fn open() -> io::Result<Self> {
        // SAFETY: the descriptor has no other owner, and stays open until it is dropped.
        let register = |fd: OwnedFd, interest| unsafe { AsyncFd::register_with_interest(fd, interest) };
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        Ok(Self {
            inotify: register(inotify, Interest::READABLE)?,
            mounts: register(File::open("/proc/self/mounts")?.into(), Interest::PRIORITY)?,
        })
    }

    /// Watches `path` and the targets of its symbolic links. Returns whether inotify will report changes of `path`.
    fn add(&self, path: &Path) -> Result<bool, Errno> {
        let mut path = path.to_owned();
        for _ in 0..LINKS_MAX {
            if !self.add_nearest(&path)? {
                return Ok(false);
            }
            match follow_first_link(&path) {
                Some(target) => path = target,
                None => return Ok(true),
            }
        }
        Err(Errno::LOOP)
    }

    /// Watches `path`, or its nearest existing ancestor. Returns whether inotify will report changes of `path`.
    fn add_nearest(&self, path: &Path) -> Result<bool, Errno> {
        let add = |path: &Path, flags| inotify::add_watch(&self.inotify, path, flags | WatchFlags::MASK_ADD);
        let replaced = WatchFlags::MOVE_SELF | WatchFlags::DELETE_SELF;
        let created = replaced | WatchFlags::CREATE | WatchFlags::MOVED_TO;
        let changed =
            created | WatchFlags::DELETE | WatchFlags::MOVED_FROM | WatchFlags::MODIFY | WatchFlags::ATTRIB;
        let mut missing: Option<&Path> = None;
        for nearest in path.ancestors() {
            match add(nearest, if missing.is_some() { created } else { changed }) {
                Err(Errno::NOENT | Errno::NOTDIR | Errno::ACCESS) => missing = Some(nearest),
                Err(errno) => return Err(errno),
                Ok(_) => {
                    for part in nearest.ancestors() {
                        // Ignore errors: an unreadable parent folder cannot be watched, and is rarely renamed.
                        let _ = add(part, replaced | WatchFlags::DONT_FOLLOW);
                    }
                    let is_local = LOCAL_FILE_SYSTEMS.contains(&statfs(nearest)?.f_type);
                    // Check again, because the missing path may have been created before the watch was added.
                    return Ok(is_local && !missing.is_some_and(Path::exists));
                }
            }
        }
        Ok(false)
    }

    fn read(&self) -> io::Result<usize> {
        Ok(rustix::io::read(&self.inotify, &mut [0_u8; 4096])?)
    }

    fn discard(&self) {
        while self.read().is_ok() {}
    }

    async fn wait(&self) {
        tokio::select! {
            _ = self.inotify.async_io(Interest::READABLE, |_| self.read()) => {}
            Ok(mut event) = self.mounts.ready(Interest::PRIORITY) => event.clear_ready(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn watch_reports_path_changes_but_not_reads() {
        let root = tempfile::tempdir().unwrap();
        let [folder, file, other] = ["bin", "bin/program", "other"].map(|name| root.path().join(name));
        let events = Events::open().unwrap();
        let causes_event = |step: &dyn Fn() -> io::Result<()>| {
            events.discard();
            events.add(&file).unwrap();
            step().unwrap();
            events.read().is_ok()
        };
        assert!(causes_event(&|| fs::create_dir(&folder)));
        assert!(causes_event(&|| fs::write(&file, "1")));
        assert!(causes_event(&|| fs::write(&file, "2")));
        assert!(!causes_event(&|| fs::read(&file).map(drop)));
        assert!(causes_event(&|| fs::remove_file(&file)));
        assert!(causes_event(&|| fs::rename(&folder, &other)));
    }

    #[tokio::test]
    async fn watch_reports_a_retargeted_symlink_in_a_chain() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        fs::create_dir(at("v1")).unwrap();
        fs::write(at("v1/program"), "1").unwrap();
        for (link, target) in [("current", "v1"), ("next", "v2"), ("program", "current/program")] {
            std::os::unix::fs::symlink(target, at(link)).unwrap();
        }
        let events = Events::open().unwrap();
        events.add(&at("program")).unwrap();
        assert!(events.read().is_err());
        fs::rename(at("next"), at("current")).unwrap();
        assert!(events.read().is_ok());
    }

    #[tokio::test]
    async fn an_unknown_file_system_is_polled() {
        assert_eq!(Events::open().unwrap().add(Path::new("/proc/stat")), Ok(false));
    }
}
