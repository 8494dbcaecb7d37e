//! The agent's data folder: the epochs that were started here, and a folder for each VMM.
//!
//! ```text
//! data/agent.lock                     held by the agent that uses this folder
//! data/backups/                       a scratch folder for each running backup job
//! data/ceph/                          the client configuration and the keyring of the managed Ceph
//! data/ceph_pools                     the Ceph pools that were offered; they stay offered if Ceph is silent after a restart
//! data/health                         written regularly, to check the folder
//! data/vms/<vm>/highest_epoch         durable; raised before anything is started for an epoch
//! data/vms/<vm>/e<epoch>-<start|migration>/
//!      started                        the marker: durable before the VMM is executed
//!      config.json  vmm.sock  vmm.log
//!      lock                           held by the VMM for its whole life
//!      tracking                       the changed blocks of its disks, at the start and at the end of its run
//!      numa_node                      the NUMA node to which the VMM is pinned, if any
//!      restored                       the VM starts from a snapshot: no lease before the log allows it to run
//!      granted                        an incoming or restored VMM got a lease, or is about to: it owns its epoch
//!      host_left                      `--leave` has pressed its power button: the VM must start again
//!      forced_off                     `ctl local shutdown --force` has ended it: the VM must stay stopped
//!      over                           its end was reported; only marker and log are left
//! ```
//!
//! "Durable" means that the file is synced, and then every folder with a new entry for it. The marker is written last before
//! exec, so a VMM folder without one was never used.
//!
//! Only one VMM may ever run for an epoch of a VM. The desired state says which one, and this folder keeps the host from
//! starting a second one: once a VMM may have run for an epoch, no other is started for it. A booting VMM may have run as
//! soon as its marker exists, an incoming one as soon as `granted` exists. The target of an aborted migration has no
//! `granted` and blocks nothing. `granted` is not synced: it must survive agent and VMM, but not a reboot of the host, after
//! which the controllers end all its epochs. An incoming guest does not wait for it. If it is missing, the log still names the
//! migration that owns the epoch, and the marker `started` prevents a second VMM for that migration.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use drover_proto::data_folder::{FORCED_OFF, OVER, VMS};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, Flock, FlockArg, fallocate};

use crate::util::files::{create_private, private_options, remove_if_present, unless_missing};
use crate::vmm::id::VmmId;

/// Number of ended VMMs per VM whose marker and log are kept.
const ENDED_KEPT: usize = 4;
/// Retention time of an ended VMM's marker and log, even if its VM no longer exists.
const ENDED_KEPT_FOR: Duration = Duration::from_secs(14 * 24 * 60 * 60);
/// Maximum number of expired folders removed when a VMM ends. Each removal needs syncs, which would delay the leases.
const FORGOTTEN_AT_ONCE: usize = 4;
/// Files of an ended VMM that are kept.
const KEPT: [&str; 4] = ["started", GRANTED, "vmm.log", OVER];
/// Marks an incoming or restored VMM that may run.
const GRANTED: &str = "granted";
/// Marks a VMM that starts from a snapshot and may run only after the log allows it.
const RESTORED: &str = "restored";
/// Marks a VMM whose guest the host has asked to shut down, without the controllers.
const HOST_LEFT: &str = "host_left";

/// An error of the agent's data folder.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Reading or writing failed.
    #[error("{path}: {source}")]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// Another agent uses the folder.
    #[error("{0} is in use by another agent")]
    InUse(PathBuf),
    /// A VMM was started with this id before.
    #[error("a VMM was already started for {0}; an epoch is started only once")]
    Used(VmmId),
    /// Another VMM may have run for this epoch.
    #[error("{other} may have run for the epoch of {id}; only one VMM may run for an epoch")]
    Taken {
        /// The VMM to start.
        id: VmmId,
        /// The VMM that may have run.
        other: VmmId,
    },
    /// The epoch is lower than one that was started here.
    #[error("epoch {} of {} is too low: this host has already seen {highest}", .id.epoch, .id.vm)]
    Stale {
        /// The VMM to start.
        id: VmmId,
        /// The highest epoch seen.
        highest: u64,
    },
    /// The id cannot be used as a folder name.
    #[error("invalid VM or migration {0}")]
    Name(VmmId),
}

trait At<T> {
    fn at(self, path: &Path) -> Result<T, StoreError>;
}

impl<T> At<T> for io::Result<T> {
    fn at(self, path: &Path) -> Result<T, StoreError> {
        self.map_err(|source| StoreError::Io {
            path: path.to_owned(),
            source,
        })
    }
}

/// The agent's data folder, locked.
pub struct Store {
    vms: PathBuf,
    _lock: Flock<File>,
    highest: BTreeMap<String, u64>,
    markers: BTreeSet<VmmId>,
}

impl Store {
    /// Opens `data_dir`, creates it if it is missing, and reads what was started here. Also returns the VMMs whose end may
    /// not have been reported.
    pub fn open(data_dir: &Path) -> Result<(Self, Vec<VmmId>), StoreError> {
        let vms = data_dir.join(VMS);
        create_folders(&vms)?;
        let lock_path = data_dir.join("agent.lock");
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&lock_path)
            .at(&lock_path)?;
        let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| match errno {
            Errno::EWOULDBLOCK => StoreError::InUse(data_dir.to_owned()),
            errno => StoreError::Io {
                path: lock_path,
                source: errno.into(),
            },
        })?;
        let mut store = Self {
            vms,
            _lock: lock,
            highest: BTreeMap::new(),
            markers: BTreeSet::new(),
        };
        let mut open = Vec::new();
        for vm in names_in(&store.vms)? {
            store.scan(&vm, &mut open)?;
        }
        Ok((store, open))
    }

    fn scan(&mut self, vm: &str, open: &mut Vec<VmmId>) -> Result<(), StoreError> {
        let folder = self.vms.join(vm);
        let path = folder.join("highest_epoch");
        let mut highest = match unless_missing(fs::read_to_string(&path)).at(&path)? {
            Some(text) => text.trim().parse().map_err(io::Error::other).at(&path)?,
            None => 0,
        };
        for id in names_in(&folder)?
            .iter()
            .filter_map(|name| VmmId::parse(vm, name))
        {
            let folder = self.folder(&id);
            if !folder.join("started").exists() {
                continue; // A VMM without a marker was never started.
            }
            highest = highest.max(id.epoch);
            if folder.join(OVER).exists() {
                clear(&folder)?; // A killed agent may have left the folder uncleared.
            } else {
                open.push(id.clone());
            }
            self.markers.insert(id);
        }
        if highest > 0 {
            self.highest.insert(vm.to_owned(), highest);
        }
        Ok(())
    }

    /// All VMMs that were started here and still have a marker.
    pub fn markers(&self) -> &BTreeSet<VmmId> {
        &self.markers
    }

    /// The highest epoch that this host has seen, by VM.
    pub fn highest(&self) -> &BTreeMap<String, u64> {
        &self.highest
    }

    /// The VMM's folder.
    pub fn folder(&self, id: &VmmId) -> PathBuf {
        self.vms.join(&id.vm).join(id.folder_name())
    }

    /// Writes the marker for `id`, durably, and returns the VMM's folder. From then on the VMM counts as started.
    pub fn begin(&mut self, id: &VmmId) -> Result<PathBuf, StoreError> {
        if !id.is_well_formed() {
            return Err(StoreError::Name(id.clone()));
        }
        let folder = self.folder(id);
        if self.markers.contains(id) || folder.join("started").exists() {
            return Err(StoreError::Used(id.clone()));
        }
        let highest = self.highest.get(&id.vm).copied().unwrap_or(0);
        if id.epoch < highest {
            return Err(StoreError::Stale {
                id: id.clone(),
                highest,
            });
        }
        let of_epoch = |other: &&VmmId| (&other.vm, other.epoch) == (&id.vm, id.epoch);
        if let Some(other) = self
            .markers
            .iter()
            .filter(of_epoch)
            .find(|other| self.may_have_run(other))
        {
            return Err(StoreError::Taken {
                id: id.clone(),
                other: other.clone(),
            });
        }
        if folder.exists() {
            fs::remove_dir_all(&folder).at(&folder)?;
        }
        self.raise(&id.vm, id.epoch)?;
        create_folders(&folder)?;
        write_synced(&folder.join("started"), b"")?;
        sync(&folder)?;
        sync(&self.vms.join(&id.vm))?;
        self.markers.insert(id.clone());
        Ok(folder)
    }

    /// Whether a started VMM may have run its guest.
    fn may_have_run(&self, id: &VmmId) -> bool {
        // If the `granted` file cannot be checked, assume that the guest has run.
        id.migration().is_none() || self.folder(id).join(GRANTED).try_exists().unwrap_or(true)
    }

    /// Durably refuses every later start of `vm` for an epoch below `epoch`.
    pub fn raise(&mut self, vm: &str, epoch: u64) -> Result<(), StoreError> {
        if !VmmId::start(vm, epoch).is_well_formed() {
            return Err(StoreError::Name(VmmId::start(vm, epoch)));
        }
        if self.highest.get(vm).is_some_and(|&highest| highest >= epoch) {
            return Ok(());
        }
        let folder = self.vms.join(vm);
        create_folders(&folder)?;
        let (path, staged) = (folder.join("highest_epoch"), folder.join("highest_epoch.new"));
        write_synced(&staged, format!("{epoch}\n").as_bytes())?;
        fs::rename(&staged, &path).at(&path)?;
        sync(&folder)?;
        sync(&self.vms)?;
        self.highest.insert(vm.to_owned(), epoch);
        Ok(())
    }

    /// Records that the VMM's end was reported. Keeps only marker and log, and those only for the last few VMMs.
    pub fn end(&mut self, id: &VmmId) -> Result<(), StoreError> {
        let folder = self.folder(id);
        if !self.markers.contains(id) {
            return Ok(()); // The VMM was never started.
        }
        write_synced(&folder.join(OVER), b"")?;
        clear(&folder)?;
        self.forget(SystemTime::now() - ENDED_KEPT_FOR)?;
        self.prune(&id.vm)
    }

    /// Removes some folders of VMMs that ended before `before`. Their epochs still cannot be started again.
    fn forget(&mut self, before: SystemTime) -> Result<(), StoreError> {
        let is_old = |id: &&VmmId| {
            let ended = fs::metadata(self.folder(id).join(OVER)).and_then(|over| over.modified());
            ended.is_ok_and(|ended| ended < before)
        };
        let old = self.markers.iter().filter(is_old).take(FORGOTTEN_AT_ONCE);
        for id in old.cloned().collect::<Vec<_>>() {
            self.raise(&id.vm, id.epoch + 1)?;
            let folder = self.folder(&id);
            fs::remove_dir_all(&folder).at(&folder)?;
            self.markers.remove(&id);
        }
        Ok(())
    }

    fn prune(&mut self, vm: &str) -> Result<(), StoreError> {
        // Ended VMMs, oldest first. A removed one cannot be started again: its epoch is below the highest, or it is the
        // target of an aborted migration, and later migrations have other ids.
        let mut ended: Vec<(u64, u64, VmmId)> = self
            .markers
            .iter()
            .filter(|id| id.vm == vm && self.folder(id).join(OVER).exists())
            .map(|id| {
                (
                    id.epoch,
                    id.migration()
                        .and_then(crate::vmm::id::migration_number)
                        .unwrap_or(0),
                    id.clone(),
                )
            })
            .collect();
        ended.sort();
        let excess = ended.len().saturating_sub(ENDED_KEPT);
        let highest = self.highest.get(vm).copied().unwrap_or(0);
        for (epoch, _, id) in ended.into_iter().take(excess) {
            if epoch == highest && self.may_have_run(&id) {
                continue;
            }
            let folder = self.folder(&id);
            fs::remove_dir_all(&folder).at(&folder)?;
            self.markers.remove(&id);
        }
        Ok(())
    }
}

/// A copy of the store's content that can be read while a write hangs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Epochs {
    pub(crate) markers: BTreeSet<VmmId>,
    /// The highest epoch by VM; may be ahead of the value on disk.
    pub(crate) highest: BTreeMap<String, u64>,
}

impl Epochs {
    pub(crate) fn update(&mut self, store: &Store) {
        self.markers.clone_from(&store.markers);
        for (vm, epoch) in &store.highest {
            self.raise(vm, *epoch);
        }
    }

    pub(crate) fn raise(&mut self, vm: &str, epoch: u64) {
        if self.highest.get(vm).is_none_or(|highest| *highest < epoch) {
            self.highest.insert(vm.to_owned(), epoch);
        }
    }
}

/// Like [`Store::folder`], without the store's lock.
pub(crate) fn folder_of(data_dir: &Path, id: &VmmId) -> PathBuf {
    data_dir.join(VMS).join(&id.vm).join(id.folder_name())
}

/// The VMMs whose end has not been reported. Also works while an agent holds the folder.
pub(crate) fn open_vmms(data_dir: &Path) -> Result<Vec<VmmId>, StoreError> {
    let (vms, mut open) = (data_dir.join(VMS), Vec::new());
    for vm in names_in(&vms)? {
        open.extend(
            names_in(&vms.join(&vm))?
                .iter()
                .filter_map(|name| VmmId::parse(&vm, name)),
        );
    }
    open.retain(|id| !folder_of(data_dir, id).join(OVER).exists());
    Ok(open)
}

/// Durably records that the guest of the VMM in `folder` was shut down only because of a host shutdown.
pub(crate) fn note_host_left(folder: &Path) -> Result<(), StoreError> {
    write_synced(&folder.join(HOST_LEFT), b"")?;
    sync(folder)
}

/// Whether [`note_host_left`] was called for `folder`.
pub(crate) fn has_host_left(folder: &Path) -> bool {
    folder.join(HOST_LEFT).exists()
}

/// Whether a person on this host has forced off the VMM in `folder`.
pub(crate) fn was_forced_off(folder: &Path) -> bool {
    folder.join(FORCED_OFF).exists()
}

/// Checks that the data folder can create, fill and sync the files of a start; blocks on storage.
pub(crate) fn probe(data_dir: &Path) -> io::Result<()> {
    /// Disk space for a VMM's configuration, seed disk and first log lines.
    const START_BYTES: i64 = 1 << 20;
    match fallocate(
        tempfile::tempfile_in(data_dir)?,
        FallocateFlags::empty(),
        0,
        START_BYTES,
    ) {
        Ok(()) | Err(Errno::EOPNOTSUPP | Errno::EINTR) => {}
        Err(errno) => return Err(errno.into()),
    }
    // Also write a named file, because a file system may skip the sync of an unnamed file.
    let mut file = private_options().open(data_dir.join("health"))?;
    file.write_all(b"ok\n")?;
    file.sync_all()
}

/// Removes everything from an ended VMM's folder except marker and log.
fn clear(folder: &Path) -> Result<(), StoreError> {
    for name in names_in(folder)?
        .iter()
        .filter(|name| !KEPT.contains(&name.as_str()))
    {
        let path = folder.join(name);
        fs::remove_file(&path).at(&path)?;
    }
    Ok(())
}

/// Records, before it is started, that the VMM in `folder` starts from a snapshot and must wait for permission to run.
pub fn note_restored(folder: &Path) -> io::Result<()> {
    write_private(&folder.join(RESTORED), b"")
}

/// Whether the VMM in `folder` starts from a snapshot.
pub fn is_restored(folder: &Path) -> bool {
    folder.join(RESTORED).exists()
}

/// Records that the incoming or restored VMM in `folder` may run. Called when the VMM gets its first lease.
pub fn note_granted(folder: &Path) -> io::Result<()> {
    private_options().open(folder.join(GRANTED)).map(drop)
}

/// Whether the VMM in `folder` was ever allowed to run.
pub fn was_granted(folder: &Path) -> bool {
    folder.join(GRANTED).exists()
}

/// Creates a file that only this user can read.
pub fn write_private(path: &Path, content: &[u8]) -> io::Result<()> {
    create_private(path)?.write_all(content)
}

/// Replaces a file atomically with regard to other processes. It is not synced: its content is not needed after a reboot.
pub fn replace_private(path: &Path, content: &[u8]) -> io::Result<()> {
    let staged = path.with_extension("new");
    remove_if_present(&staged)?;
    write_private(&staged, content)?;
    fs::rename(&staged, path)
}

fn write_synced(path: &Path, content: &[u8]) -> Result<(), StoreError> {
    let write = || {
        let mut file = private_options().truncate(true).open(path)?;
        file.write_all(content)?;
        file.sync_all()
    };
    write().at(path)
}

fn sync(folder: &Path) -> Result<(), StoreError> {
    File::open(folder).and_then(|folder| folder.sync_all()).at(folder)
}

fn names_in(folder: &Path) -> Result<Vec<String>, StoreError> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).at(folder)? {
        let entry = entry.at(folder)?;
        if let Ok(name) = entry.file_name().into_string() {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

fn create_folders(path: &Path) -> Result<(), StoreError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.at(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path) -> (Store, Vec<VmmId>) {
        Store::open(dir).unwrap()
    }

    #[test]
    fn begin_rejects_a_used_epoch_even_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let id = VmmId::start("vm1", 3);
        let (mut store, found) = open(dir.path());
        assert_eq!(found, []);
        store.begin(&id).unwrap();
        assert!(matches!(store.begin(&id), Err(StoreError::Used(_))));
        drop(store);
        let (mut store, found) = open(dir.path());
        assert_eq!(found, std::slice::from_ref(&id));
        assert!(matches!(store.begin(&id), Err(StoreError::Used(_))));
        store.end(&id).unwrap();
        assert!(matches!(store.begin(&id), Err(StoreError::Used(_))));
        drop(store);
        let (mut store, found) = open(dir.path());
        assert_eq!(found, []);
        assert!(matches!(store.begin(&id), Err(StoreError::Used(_))));
    }

    #[test]
    fn expired_vmm_folder_is_removed_but_its_epoch_stays_used() {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, _) = open(dir.path());
        let (old, runs) = (VmmId::start("old", 3), VmmId::start("runs", 3));
        for id in [&old, &runs] {
            store.begin(id).unwrap();
        }
        store.end(&old).unwrap();
        store.forget(SystemTime::now() - ENDED_KEPT_FOR).unwrap();
        assert!(store.folder(&old).exists(), "it has just ended");
        store.forget(SystemTime::now() + ENDED_KEPT_FOR).unwrap();
        assert!(!store.folder(&old).exists() && store.folder(&runs).exists());
        drop(store);
        let (mut store, found) = open(dir.path());
        assert_eq!(found, [runs]);
        for refused in [old, VmmId::incoming("old", 3, "m1")] {
            assert!(matches!(store.begin(&refused), Err(StoreError::Stale { .. })));
        }
        store.begin(&VmmId::start("old", 4)).unwrap();
    }

    #[test]
    fn lower_epoch_is_rejected_but_a_retried_migration_is_allowed() {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, _) = open(dir.path());
        store.begin(&VmmId::incoming("vm1", 6, "m1")).unwrap();
        store.begin(&VmmId::incoming("vm1", 6, "m2")).unwrap();
        assert!(matches!(
            store.begin(&VmmId::start("vm1", 5)),
            Err(StoreError::Stale { highest: 6, .. })
        ));
        store.raise("vm1", 9).unwrap();
        drop(store);
        let (mut store, _) = open(dir.path());
        assert!(matches!(
            store.begin(&VmmId::start("vm1", 8)),
            Err(StoreError::Stale { highest: 9, .. })
        ));
        store.begin(&VmmId::start("vm1", 9)).unwrap();
        store.begin(&VmmId::start("vm2", 1)).unwrap();
    }

    #[test]
    fn second_vmm_is_rejected_if_the_first_may_have_run() {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, _) = open(dir.path());
        let (aborted, arrived) = (VmmId::incoming("vm1", 2, "m1"), VmmId::incoming("vm1", 2, "m2"));
        store.begin(&aborted).unwrap();
        store.end(&aborted).unwrap();
        let folder = store.begin(&arrived).unwrap();
        note_granted(&folder).unwrap();
        let refused = |store: &mut Store, id: &VmmId| match store.begin(id) {
            Err(StoreError::Taken { other, .. }) => other,
            answer => panic!("{answer:?}"),
        };
        let others = [VmmId::start("vm1", 2), VmmId::incoming("vm1", 2, "m9")];
        for other in &others {
            assert_eq!(refused(&mut store, other), arrived);
        }
        // The epoch stays taken after later aborted migrations of the same epoch, and after a restart.
        store.end(&arrived).unwrap();
        for folder in ["e2-m3", "e2-m4", "e2-m5", "e2-m6", "e2-m7"] {
            fs::create_dir(dir.path().join("vms/vm1").join(folder)).unwrap();
            for file in ["started", "over"] {
                fs::write(dir.path().join("vms/vm1").join(folder).join(file), "").unwrap();
            }
        }
        drop(store);
        let (mut store, _) = open(dir.path());
        store.end(&aborted).unwrap();
        for other in &others {
            assert_eq!(refused(&mut store, other), arrived);
        }
        store.begin(&VmmId::incoming("vm1", 3, "m8")).unwrap();
        store.begin(&VmmId::start("vm1", 3)).unwrap();
        assert_eq!(
            refused(&mut store, &VmmId::incoming("vm1", 3, "m9")),
            VmmId::start("vm1", 3)
        );
    }

    #[test]
    fn open_ignores_a_vmm_folder_without_a_marker_file() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("vms/vm1/e2-start")).unwrap();
        let (mut store, found) = open(dir.path());
        assert_eq!(found, []);
        store.begin(&VmmId::start("vm1", 2)).unwrap();
    }

    #[test]
    fn pruning_ended_vmms_does_not_allow_epoch_reuse() {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, _) = open(dir.path());
        for epoch in 1..20 {
            let id = VmmId::start("vm1", epoch);
            let folder = store.begin(&id).unwrap();
            fs::write(folder.join("vmm.log"), "log").unwrap();
            fs::write(folder.join("config.json"), "{}").unwrap();
            store.end(&id).unwrap();
            assert!(!folder.join("config.json").exists() && folder.join("vmm.log").exists());
        }
        assert_eq!(store.markers().len(), ENDED_KEPT);
        for epoch in 1..20 {
            assert!(
                store.begin(&VmmId::start("vm1", epoch)).is_err(),
                "epoch {epoch} could be started again"
            );
        }
    }

    #[test]
    fn open_finishes_a_cleanup_interrupted_by_a_crash() {
        let dir = tempfile::tempdir().unwrap();
        let id = VmmId::start("vm1", 1);
        let (mut store, _) = open(dir.path());
        let folder = store.begin(&id).unwrap();
        for name in ["config.json", "vmm.sock", "vmm.log"] {
            fs::write(folder.join(name), b"x").unwrap();
        }
        write_synced(&folder.join("over"), b"").unwrap();
        drop(store);
        let (_store, found) = open(dir.path());
        assert_eq!(found, []);
        assert_eq!(names_in(&folder).unwrap(), ["over", "started", "vmm.log"]);
    }

    #[test]
    fn second_agent_cannot_open_a_locked_store() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open(dir.path());
        assert!(matches!(Store::open(dir.path()), Err(StoreError::InUse(_))));
        drop(store);
        assert!(Store::open(dir.path()).is_ok());
    }
}
