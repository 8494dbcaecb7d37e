//! Checks that each configured pool folder holds the expected pool, and measures its free space.
//!
//! A folder whose storage is not mounted looks like an empty one, and volumes would land on the host's own disk. So each pool
//! carries a mark in its root, the file `.drover-pool` with the ids of its cluster and pool. A folder without one:
//!
//! | contains | |
//! | --- | --- |
//! | volumes or snapshots | it was used before there were marks, and gets one |
//! | nothing, and is a mounted or a shared file system | it is a new pool, and gets a mark |
//! | anything else | not offered until its storage is mounted or `ctl pool init` marks it |

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use drover_proto::pool_mark::{MARK_BYTES_MAX, MARK_FILE, Mark};
use drover_proto::v1::PoolStatus;
use drover_proto::{ApiError, Code};
use rustix::fs::{statfs, statvfs};
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::{sizes, snapshots};
use crate::host::copy;
use crate::util::files::unless_exists;

/// How often a pool is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout of a pool check. After a timeout the pool is not offered until its storage responds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// `f_type` (statfs(2)) of file systems that hosts share: NFS, CephFS, GFS2, OCFS2, Lustre, GPFS, BeeGFS, SMB, CIFS. A folder
/// on one of them exists only while it is mounted.
const SHARED_FILE_SYSTEMS: [i64; 9] = [
    0x6969,
    0x00c3_6400,
    0x0116_1970,
    0x7461_636f,
    0x0bd0_0bd0,
    0x4750_4653,
    0x1983_0326,
    0xfe53_4d42,
    0xff53_4d42,
];

/// The kind of content in a folder that has no pool marker file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Content {
    Volumes,
    Nothing,
    Other,
}

/// The decision whether a folder may be used as the pool.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    Offer,
    /// The folder belongs to the pool, but lacks the mark.
    WriteMark,
    /// The folder must not be used, with the reason and the remedy.
    Refuse(String),
}

fn judge(folder: &Path, own: &Mark, found: Option<&Mark>, content: Content, is_mounted: bool) -> Verdict {
    let (folder, Mark { cluster_id, pool }) = (folder.display(), own);
    if let Some(found) = found {
        if found == own {
            return Verdict::Offer;
        }
        return Verdict::Refuse(format!(
            "{folder} is pool {} of cluster {}; mount the right storage there, or correct `pools` in the agent's configuration",
            found.pool, found.cluster_id
        ));
    }
    let what = match (content, is_mounted) {
        (Content::Volumes, _) | (Content::Nothing, true) => return Verdict::WriteMark,
        (Content::Nothing, false) => "is an empty folder of the host's own file system",
        (Content::Other, _) => "contains other files, but no volumes",
    };
    Verdict::Refuse(format!(
        "{folder} {what}: mount the pool's storage there, or, if this folder is right, run `ctl pool init {folder} --name {pool} --cluster {cluster_id}` on the host"
    ))
}

fn read_mark(folder: &Path) -> io::Result<Option<Mark>> {
    let path = folder.join(MARK_FILE);
    let bytes = match fs::metadata(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        meta => meta?.len(),
    };
    if bytes > MARK_BYTES_MAX {
        return Err(io::Error::other(format!("{} is too long", path.display())));
    }
    let mark = Mark::parse(&fs::read(&path)?);
    mark.map(Some)
        .map_err(|error| io::Error::other(format!("{} is damaged ({error})", path.display())))
}

/// Writes the pool marker file, unless another host has already written it.
fn write_mark(folder: &Path, own: &Mark) -> io::Result<()> {
    // Use a unique temporary name, because other hosts or a starting VM may write the marker concurrently.
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let temp = folder.join(format!("{MARK_FILE}.{}.{}", std::process::id(), since.as_nanos()));
    let written = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o644)
        .open(&temp)
        .and_then(|mut file| {
            write!(file, "{own}")?;
            file.sync_all()?;
            unless_exists(fs::hard_link(&temp, folder.join(MARK_FILE)))
        });
    let removed = fs::remove_file(&temp);
    written.and(removed)?;
    fs::File::open(folder)?.sync_all()
}

fn content_of(folder: &Path, cluster: &str) -> io::Result<Content> {
    // Check for the cluster's snapshots folder, which is the parent of any snapshot's folder.
    let snapshot = snapshots::folder(folder, cluster, "s1");
    if snapshot.is_ok_and(|snapshot| snapshot.parent().is_some_and(Path::is_dir)) {
        return Ok(Content::Volumes);
    }
    let mut content = Content::Nothing;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        // Ignore ext4's `lost+found`, and the agent's temporary files, which begin with a dot.
        if name == "lost+found" || name.as_encoded_bytes().starts_with(b".") {
            continue;
        }
        match content_of_entry(&entry.path()) {
            Content::Volumes => return Ok(Content::Volumes),
            Content::Other => content = Content::Other,
            Content::Nothing => {}
        }
    }
    Ok(content)
}

/// Whether an entry of the folder belongs to a volume; see [`super::volumes`]. A deleted volume may leave an empty folder
/// or its fencing token behind.
fn content_of_entry(path: &Path) -> Content {
    let is_of_volume = |name: &str| name == "writer" || (name.starts_with("data") && name.ends_with(".raw"));
    let Ok(entries) = fs::read_dir(path) else {
        return Content::Other;
    };
    let mut content = Content::Nothing;
    for entry in entries.flatten() {
        if entry.file_name().to_str().is_some_and(is_of_volume) {
            return Content::Volumes;
        }
        content = Content::Other;
    }
    content
}

/// Whether `folder` is on a dedicated mount or a shared file system.
fn is_mounted(folder: &Path) -> io::Result<bool> {
    let folder = folder.canonicalize()?;
    let is_shared = statfs(&folder).is_ok_and(|stat| SHARED_FILE_SYSTEMS.contains(&stat.f_type));
    let Some(parent) = folder.parent() else {
        return Ok(is_shared);
    };
    Ok(is_shared || fs::metadata(&folder)?.dev() != fs::metadata(parent)?.dev())
}

/// A folder pool from this host's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pool {
    /// The pool's folder. Call [`Pool::claim`] before creating or removing files in it.
    pub folder: PathBuf,
    own: Mark,
}

impl Pool {
    /// The pool `name` of the cluster in `folder`.
    pub fn new(cluster_id: &str, name: &str, folder: &Path) -> Self {
        Self {
            folder: folder.to_owned(),
            own: Mark {
                cluster_id: cluster_id.to_owned(),
                pool: name.to_owned(),
            },
        }
    }

    /// Verifies that the pool's storage is mounted and returns its folder; blocks on storage. A pool that was offered a
    /// moment ago may be unmounted by now, and files would land on the host's own disk.
    ///
    /// # Errors
    /// `code` if the folder must not be used, with the reason and the remedy.
    pub fn claim(&self, code: Code) -> Result<&Path, ApiError> {
        claim(&self.folder, &self.own).map_err(|problem| ApiError::new(code, problem))?;
        Ok(&self.folder)
    }
}

/// Checks that `folder` belongs to this pool. Writes a missing marker file if the ownership is clear.
///
/// # Errors
/// Why the folder must not be used, with the remedy.
fn claim(folder: &Path, own: &Mark) -> Result<(), String> {
    let failed = |error: io::Error| format!("{}: {}", folder.display(), explained(&error));
    let found = read_mark(folder).map_err(failed)?;
    let (content, is_mounted) = match found {
        Some(_) => (Content::Volumes, true),
        None => (
            content_of(folder, &own.cluster_id).map_err(failed)?,
            is_mounted(folder).map_err(failed)?,
        ),
    };
    match judge(folder, own, found.as_ref(), content, is_mounted) {
        Verdict::Offer => Ok(()),
        Verdict::Refuse(problem) => Err(problem),
        Verdict::WriteMark => {
            match write_mark(folder, own) {
                Ok(()) => {
                    info!(pool = own.pool, folder = %folder.display(), ?content, "first use of this folder as a pool: marked it");
                }
                // The pool was already in use without a mark, so only warn.
                Err(error) => {
                    warn!(pool = own.pool, folder = %folder.display(), "cannot mark this pool: {}", explained(&error));
                }
            }
            check_mark(folder, own)
        }
    }
}

/// Checks that the folder is not marked as another pool: other storage may be mounted there by now.
///
/// # Errors
/// The folder is marked as another pool. The message names that pool and the remedy.
fn check_mark(folder: &Path, own: &Mark) -> Result<(), String> {
    let found = read_mark(folder).map_err(|error| format!("{}: {}", folder.display(), explained(&error)))?;
    match judge(folder, own, found.as_ref(), Content::Volumes, true) {
        Verdict::Refuse(problem) => Err(problem),
        _ => Ok(()),
    }
}

fn measure(folder: &Path, own: &Mark) -> PoolStatus {
    let mut status = PoolStatus {
        name: own.pool.clone(),
        ..PoolStatus::default()
    };
    if let Err(problem) = claim(folder, own) {
        status.problem = problem;
        return status;
    }
    match statvfs(folder) {
        Ok(stat) => {
            status.size_bytes = stat.f_blocks.saturating_mul(stat.f_frsize);
            status.free_bytes = stat.f_bavail.saturating_mul(stat.f_frsize);
        }
        Err(error) => status.problem = format!("{}: {}", folder.display(), explained(&error.into())),
    }
    status
}

/// Adds the maximum file size to the status of a usable pool. It is probed only if it is not `known`.
fn with_limit(mut status: PoolStatus, folder: &Path, known: u64) -> PoolStatus {
    if status.problem.is_empty() {
        status.file_bytes_max = match known {
            0 => sizes::file_bytes_max(folder).unwrap_or_default(),
            known => known,
        };
    }
    status
}

/// Adds reflink support to the status of a usable pool. Probes only if `known` is `None`.
fn with_cloning(mut status: PoolStatus, folder: &Path, known: Option<bool>) -> PoolStatus {
    if status.problem.is_empty() {
        status.clones_instantly = known.or_else(|| copy::supports_reflinks(folder).ok());
    }
    status
}

/// Checks the pools periodically, each in its own task, so that hung storage delays nothing else. Stops when dropped.
pub struct PoolMonitor {
    pools: Vec<watch::Receiver<Option<PoolStatus>>>,
    updates: watch::Sender<()>,
    _tasks: JoinSet<()>,
}

impl PoolMonitor {
    /// Watches these pools of the cluster, by name. Needs a Tokio runtime.
    pub fn start(cluster_id: &str, pools: &BTreeMap<String, PathBuf>) -> Self {
        let (mut tasks, updates) = (JoinSet::new(), watch::Sender::default());
        let pools = pools.iter().map(|(pool, folder)| {
            let (status, receiver) = watch::channel(None);
            tasks.spawn(watch_pool(
                Pool::new(cluster_id, pool, folder),
                status,
                updates.clone(),
            ));
            receiver
        });
        Self {
            pools: pools.collect(),
            updates,
            _tasks: tasks,
        }
    }

    /// The status of each pool that has been checked, sorted by name.
    pub fn statuses(&self) -> Vec<PoolStatus> {
        self.pools
            .iter()
            .filter_map(|pool| pool.borrow().clone())
            .collect()
    }

    /// A receiver that is notified whenever a pool's status is set.
    pub(super) fn updates(&self) -> watch::Receiver<()> {
        self.updates.subscribe()
    }

    /// The names of the pools that can be used.
    pub fn offered(&self) -> Vec<String> {
        let statuses = self.statuses().into_iter();
        let usable = statuses.filter(|status| status.problem.is_empty());
        usable.map(|status| status.name).collect()
    }

    /// Waits until the first check of each pool has finished or timed out.
    pub async fn checked(&self) {
        for pool in &self.pools {
            // The wait fails only when the runtime shuts down.
            let _ = pool.clone().wait_for(Option::is_some).await;
        }
    }
}

async fn watch_pool(pool: Pool, status: watch::Sender<Option<PoolStatus>>, updates: watch::Sender<()>) {
    let Pool { folder, own } = pool;
    loop {
        let (path, mark) = (folder.clone(), own.clone());
        let known_limit = status.borrow().as_ref().map_or(0, |last| last.file_bytes_max);
        let known_cloning = status.borrow().as_ref().and_then(|last| last.clones_instantly);
        let mut check = spawn_blocking(move || {
            let measured = with_limit(measure(&path, &mark), &path, known_limit);
            with_cloning(measured, &path, known_cloning)
        });
        let checked = if let Ok(checked) = timeout(ANSWER_TIMEOUT, &mut check).await {
            checked
        } else {
            let problem = format!(
                "{}: its storage has not answered for {} s; check its server and the network",
                folder.display(),
                ANSWER_TIMEOUT.as_secs()
            );
            status.send_replace(Some(PoolStatus {
                name: own.pool.clone(),
                problem,
                unresponsive: true,
                ..PoolStatus::default()
            }));
            updates.send_replace(());
            check.await
        };
        match checked {
            Ok(checked) => drop(status.send_replace(Some(checked))),
            Err(error) => warn!(%error, pool = own.pool, "a pool could not be checked"),
        }
        updates.send_replace(());
        sleep(CHECK_INTERVAL).await;
    }
}

/// Whether the pool can be written to: creates a file in its folder and removes it.
///
/// # Errors
/// The cause of the failure, with a hint.
pub fn check(folder: &Path) -> Result<(), String> {
    // Use a unique file name, because checks on this and other hosts may run concurrently.
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let path = folder.join(format!(
        ".drover-check-{}.{}",
        std::process::id(),
        since.as_nanos()
    ));
    let done = fs::File::create_new(&path)
        .map(drop)
        .and_then(|()| fs::remove_file(&path));
    done.map_err(|error| explained(&error))
}

/// An error of the pool's storage, with a hint for common causes.
pub fn explained(error: &io::Error) -> String {
    let remedy = match error.kind() {
        ErrorKind::ReadOnlyFilesystem => {
            "mount it writable, and add it to ReadWritePaths= in the agent's unit (systemctl edit drover-agent)"
        }
        ErrorKind::PermissionDenied => {
            "the agent's user must own it; on NFS, root needs the export option no_root_squash"
        }
        ErrorKind::NotFound => "is the pool's storage mounted on this host?",
        _ => return error.to_string(),
    };
    format!("{error}; {remedy}")
}

/// The space that users may still fill on the file system of `folder`, bytes.
pub fn free_bytes(folder: &Path) -> io::Result<u64> {
    let stat = statvfs(folder)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

#[cfg(test)]
mod tests {
    use drover_capabilities::{Capability, require};
    use nix::sched::{CloneFlags, unshare};
    use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_change, unmount};

    use super::*;

    #[test]
    fn write_check_leaves_no_file_and_explains_failures() {
        let dir = tempfile::tempdir().unwrap();
        check(dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let why = check(&dir.path().join("none")).unwrap_err();
        assert!(why.contains("mounted on this host"), "{why}");
        // Use a path to which even root cannot write.
        let why = check(Path::new("/proc/sys")).unwrap_err();
        assert!(!why.is_empty());
        let why = explained(&ErrorKind::ReadOnlyFilesystem.into());
        assert!(why.contains("ReadWritePaths="), "{why}");
    }

    fn mark(pool: &str) -> Mark {
        Mark {
            cluster_id: "prod".to_owned(),
            pool: pool.to_owned(),
        }
    }

    #[test]
    fn unmarked_folder_is_used_only_if_identified_as_the_pool() {
        let (folder, own) = (Path::new("/srv/pool"), mark("default"));
        let verdict = |found, content, is_mounted| judge(folder, &own, found, content, is_mounted);
        assert_eq!(verdict(Some(&own), Content::Volumes, true), Verdict::Offer);
        for (content, is_mounted) in [
            (Content::Volumes, false),
            (Content::Volumes, true),
            (Content::Nothing, true),
        ] {
            assert_eq!(verdict(None, content, is_mounted), Verdict::WriteMark);
        }
        for (content, is_mounted) in [
            (Content::Nothing, false),
            (Content::Other, false),
            (Content::Other, true),
        ] {
            let Verdict::Refuse(problem) = verdict(None, content, is_mounted) else {
                panic!("{content:?} is used")
            };
            let remedy = "ctl pool init /srv/pool --name default --cluster prod";
            assert!(problem.contains(remedy), "{problem}");
        }
        let Verdict::Refuse(problem) = verdict(Some(&mark("fast")), Content::Volumes, true) else {
            panic!("another pool is used")
        };
        assert!(problem.contains("pool fast of cluster prod"), "{problem}");
    }

    #[test]
    fn legacy_pool_is_marked_but_an_empty_folder_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let own = mark("default");
        let problem = claim(dir.path(), &own).unwrap_err();
        assert!(problem.contains("empty folder"), "{problem}");
        fs::write(dir.path().join("notes"), "a user's").unwrap();
        let problem = claim(dir.path(), &own).unwrap_err();
        assert!(problem.contains("other files"), "{problem}");
        fs::create_dir(dir.path().join("data")).unwrap();
        fs::write(dir.path().join("data/data-7.raw"), "content").unwrap();
        claim(dir.path(), &own).unwrap();
        assert_eq!(read_mark(dir.path()).unwrap(), Some(own.clone()));
        // From now on the mark alone identifies the pool.
        fs::remove_dir_all(dir.path().join("data")).unwrap();
        claim(dir.path(), &own).unwrap();
        let problem = claim(dir.path(), &mark("fast")).unwrap_err();
        assert!(problem.contains("is pool default"), "{problem}");
        check_mark(dir.path(), &mark("fast")).unwrap_err();
        let status = measure(dir.path(), &own);
        assert!(status.problem.is_empty() && status.size_bytes >= status.free_bytes && status.size_bytes > 0);
    }

    #[test]
    fn first_host_to_mark_a_pool_wins() {
        let dir = tempfile::tempdir().unwrap();
        write_mark(dir.path(), &mark("default")).unwrap();
        write_mark(dir.path(), &mark("fast")).unwrap();
        assert_eq!(read_mark(dir.path()).unwrap(), Some(mark("default")));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    /// Mounts a tmpfs of 1 MiB for the calling thread alone. `false` if the test is skipped.
    fn mount_small(folder: &Path) -> bool {
        if !require(&[Capability::Namespaces]) {
            return false;
        }
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).unwrap();
        mount("tmpfs", folder, "tmpfs", MountFlags::empty(), Some(c"size=1m")).unwrap();
        true
    }

    #[test]
    fn empty_folder_becomes_a_pool_only_while_mounted() {
        let dir = tempfile::tempdir().unwrap();
        claim(dir.path(), &mark("default")).unwrap_err();
        if !mount_small(dir.path()) {
            return;
        }
        let status = measure(dir.path(), &mark("default"));
        assert_eq!((status.problem.as_str(), status.size_bytes), ("", 1 << 20));
        assert!(status.free_bytes < status.size_bytes);
        unmount(dir.path(), UnmountFlags::DETACH).unwrap();
    }

    #[tokio::test]
    async fn monitor_offers_only_healthy_pools() {
        let dir = tempfile::tempdir().unwrap();
        let folders = ["good", "missing"].map(|name| (name.to_owned(), dir.path().join(name)));
        fs::create_dir(dir.path().join("good")).unwrap();
        write_mark(&dir.path().join("good"), &mark("good")).unwrap();
        let monitor = PoolMonitor::start("prod", &folders.into());
        monitor.checked().await;
        assert_eq!(monitor.offered(), ["good"]);
        let problem = &monitor.statuses()[1].problem;
        assert!(problem.contains("mounted on this host"), "{problem}");
    }
}
