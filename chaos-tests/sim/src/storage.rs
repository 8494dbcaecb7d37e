//! The storage of a run: its [`pools`], and the exports of an NBD server.
//!
//! A pool is a real folder of sparse files, so that hosts create, grow, copy and remove contents and snapshots with
//! the agent's own code (`drover_node_agent::storage::{volumes, snapshots}`). Such work comes after [`delay`], and after
//! [`check_space`] if it needs space. Guests write no bytes. The model here is what one process cannot have of real
//! storage: the locks and fencing tokens of VMMs on several hosts, and who wrote to a disk last.
//!
//! Locks and tokens are the last line of defence, and would hide a mistake of the controllers; so a run can go without.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use drover_proto::nbd::Export;
use drover_proto::pool_mark::{MARK_FILE, Mark};
use drover_proto::v1::{LookAtExportResponse, PoolStatus};
use drover_proto::{ApiError, Code};
use drover_vmm_config::DiskConfig;

use crate::kernel::{MachineId, random};
use crate::pools;
use crate::timeline::violation;

/// The only NBD server. It has an export of every name.
const NBD_HOST: &str = "10.0.9.1";
/// Size of the disk on each export.
const EXPORT_BYTES: u64 = 64 << 20;
/// Size of the pool.
const POOL_BYTES: u64 = 1 << 40;
/// Size of the largest file in a pool. A volume reaches it after a few resizes.
pub const FILE_BYTES_MAX: u64 = 128 << 20;

struct Storage {
    folder: Option<PathBuf>,
    locking: bool,
    slow: bool,
    full: bool,
    /// Machines that have lost a pool.
    cut_off: BTreeMap<MachineId, bool>,
    /// By content, the VMMs that have locked it, and whether they write.
    locks: BTreeMap<String, BTreeMap<u32, bool>>,
    /// By volume, the highest fencing token.
    tokens: BTreeMap<String, Token>,
    /// By content, the guest that acquired it for writing last.
    writers: BTreeMap<String, u64>,
    /// By content, how often it was acquired for writing.
    versions: BTreeMap<String, u64>,
    /// By copy of a move that no VMM has acquired yet: the original, and its version that was copied.
    copies: BTreeMap<String, (String, u64)>,
}

/// A fencing token: the writer generation, then the epoch.
type Token = (u64, u64);

fn storage() -> MutexGuard<'static, Storage> {
    static STORAGE: Mutex<Storage> = Mutex::new(Storage {
        folder: None,
        locking: false,
        slow: false,
        full: false,
        cut_off: BTreeMap::new(),
        locks: BTreeMap::new(),
        tokens: BTreeMap::new(),
        writers: BTreeMap::new(),
        versions: BTreeMap::new(),
        copies: BTreeMap::new(),
    });
    STORAGE.lock().expect("a panic ends the run")
}

/// Sets whether locks and fencing tokens keep a VMM from a disk.
pub fn set_locking(on: bool) {
    storage().locking = on;
}

/// See [`set_locking`].
pub fn is_locking() -> bool {
    storage().locking
}

/// Sets whether the storage takes seconds to answer.
pub fn set_slow(on: bool) {
    storage().slow = on;
}

/// Sets whether the pool is full.
pub fn set_full(on: bool) {
    storage().full = on;
}

/// Sets whether `machine` has lost the pool [`pools::DEFAULT`].
pub fn set_cut_off(machine: MachineId, on: bool) {
    storage().cut_off.insert(machine, on);
}

/// Fails if `machine` cannot flush one of these contents.
pub fn check_flush(machine: MachineId, contents: &[String]) -> Result<(), ApiError> {
    let is_cut_off = storage().cut_off.get(&machine) == Some(&true);
    let lost = contents
        .iter()
        .find(|content| is_cut_off && content.starts_with(pools::DEFAULT));
    lost.map_or(Ok(()), |content| Err(unusable(content, "cannot be flushed")))
}

/// Creates the pools' folders in `parent`, with the mark of the cluster.
pub fn create_pools(parent: &Path, cluster_id: &str) {
    storage().folder = Some(parent.join("pools"));
    for pool in pools::all() {
        let mark = Mark {
            cluster_id: cluster_id.to_owned(),
            pool: pool.to_owned(),
        };
        let folder = folder_of(pool);
        fs::create_dir_all(&folder)
            .and_then(|()| fs::write(folder.join(MARK_FILE), mark.to_string()))
            .expect("the run's folder is writable");
    }
}

/// The folder of a pool.
pub fn folder_of(pool: &str) -> PathBuf {
    storage()
        .folder
        .as_ref()
        .expect("the pools were created")
        .join(pool)
}

/// A file of a content: its pool, its volume's stored name, and its own name.
pub type ContentFile = (&'static str, String, String);

/// The files of all contents, complete or not.
pub fn content_files() -> BTreeSet<ContentFile> {
    let names_in = |folder: PathBuf| {
        let entries = fs::read_dir(folder).into_iter().flatten().flatten();
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned())
    };
    let mut files = BTreeSet::new();
    for pool in pools::all() {
        for volume in names_in(folder_of(pool)) {
            let names = names_in(folder_of(pool).join(&volume)).filter(|name| name.contains("data-"));
            files.extend(names.map(|name| (pool, volume.clone(), name)));
        }
    }
    files
}

/// A host begins to copy the content `from` to `to`. If several do, the first counts.
pub fn note_copy(from: &Path, to: &Path) {
    let (from, to) = (key_of(from), key_of(to));
    let mut storage = storage();
    if !storage.versions.contains_key(&to) {
        let version = storage.versions.get(&from).copied().unwrap_or_default();
        storage.copies.entry(to).or_insert((from, version));
    }
}

/// How long the storage takes for the next operation.
pub fn latency() -> Duration {
    if storage().slow {
        random::millis(500, 8000)
    } else {
        random::millis(1, 5)
    }
}

/// Waits as long as an operation of the storage takes.
pub async fn delay() {
    tokio::time::sleep(latency()).await;
}

/// Fails with `code` while the pool is full.
pub fn check_space(code: Code) -> Result<(), ApiError> {
    if storage().full {
        return Err(ApiError::new(code, "No space left on device"));
    }
    Ok(())
}

/// Fails if a file cannot get this size now.
pub fn check_file_size(bytes: u64) -> Result<(), ApiError> {
    if bytes > FILE_BYTES_MAX {
        return Err(ApiError::new(Code::DiskUnusable, "File too large"));
    }
    check_space(Code::DiskUnusable)
}

/// A pool as a host reports it.
pub fn status(pool: &str) -> PoolStatus {
    PoolStatus {
        name: pool.to_owned(),
        size_bytes: POOL_BYTES,
        free_bytes: if storage().full { 0 } else { POOL_BYTES / 2 },
        file_bytes_max: FILE_BYTES_MAX,
        ..PoolStatus::default()
    }
}

/// The writer generation of the fencing token of a volume in the pool; 0 if it has none.
pub fn writer_generation(pool: &str, volume: &str) -> u64 {
    let token = storage().tokens.get(&format!("{pool}/{volume}/writer")).copied();
    token.map_or(0, |(generation, _)| generation)
}

/// What the NBD server says of the export at `uri`.
pub fn look_at_export(uri: &str) -> Result<LookAtExportResponse, ApiError> {
    if !uri.parse().is_ok_and(|export: Export| export.host == NBD_HOST) {
        return Err(unusable(uri, "cannot be reached"));
    }
    Ok(LookAtExportResponse {
        size_bytes: EXPORT_BYTES,
        read_only: false,
    })
}

fn unusable(disk: &str, what: &str) -> ApiError {
    ApiError::new(Code::DiskUnusable, format!("disk {disk} {what}")).field("disks")
}

/// The name of a file of the pool or of an export, the same in every run.
fn key_of(path: &Path) -> String {
    let storage = storage();
    let relative = storage
        .folder
        .as_ref()
        .and_then(|pool| path.strip_prefix(pool).ok());
    relative.unwrap_or(path).display().to_string()
}

/// The stored name of the volume in a content's key.
fn volume_in(key: &str) -> Option<&str> {
    key.split('/').nth(1)
}

/// A content or an export that a VMM has opened. Dropping it releases its lock.
pub struct Disk {
    vmm: u32,
    key: String,
    /// `None` for an export, which has no locks.
    file: Option<PathBuf>,
    /// The name of `file` until the hand-over, if a migration brings it.
    mirror: Option<PathBuf>,
    writable: bool,
    /// Where the token is stored, and this VMM's token.
    fence: Option<(String, Token)>,
}

impl Disk {
    /// Opens a disk for the VMM with this number and epoch, without a lock.
    pub fn open(config: &DiskConfig, vmm: u32, epoch: u64) -> Result<Self, ApiError> {
        let fence = config.fence.as_ref().map(|fence| {
            let stored_in = fence.path.as_ref().unwrap_or(&config.path);
            (key_of(stored_in), (fence.writers, epoch))
        });
        Ok(Self {
            vmm,
            key: key_of(&config.path),
            file: config.export()?.is_none().then(|| config.path.clone()),
            mirror: config.mirror_path.clone(),
            writable: !config.read_only,
            fence,
        })
    }

    /// The name of the content or export, if the VMM may write to it.
    pub fn written(&self) -> Option<&str> {
        self.writable.then_some(self.key.as_str())
    }

    /// For the source of a migration: the content, and its version that the mirror has sent.
    pub fn version(&self) -> (String, u64) {
        let version = storage().versions.get(&self.key).copied();
        (self.key.clone(), version.unwrap_or_default())
    }

    /// For the target: if the disk moves, it is a copy of this version. A reader's own copy is another volume, whose original
    /// may get writers later.
    pub fn note_mirrored(&self, original: (String, u64)) {
        if self.mirror.is_some() && volume_in(&original.0) == volume_in(&self.key) {
            storage().copies.insert(self.key.clone(), original);
        }
    }

    /// Its size now. Fails if it does not exist.
    pub fn bytes(&self) -> Result<u64, ApiError> {
        match &self.file {
            None => look_at_export(&self.key).map(|export| export.size_bytes),
            Some(file) => fs::metadata(file)
                .or_else(|error| self.mirror.as_ref().map_or(Err(error), fs::metadata))
                .map(|metadata| metadata.len())
                .map_err(|error| unusable(&self.key, &error.to_string())),
        }
    }

    /// Whether [`Disk::acquire`] would succeed now.
    pub fn check_available(&self) -> Result<(), ApiError> {
        let storage = storage();
        // On Ceph, a new writer takes the disk from the old one.
        if !storage.locking || self.key.split('/').next() == Some(pools::CEPH) {
            return Ok(());
        }
        let mut holders = storage.locks.get(&self.key).into_iter().flatten();
        if holders.any(|(vmm, writes)| *vmm != self.vmm && (*writes || self.writable)) {
            let message = format!("disk {} is locked by another that runs with it", self.key);
            return Err(ApiError::new(Code::DiskLocked, message).field("disks"));
        }
        match &self.fence {
            Some((stored_in, own)) if storage.tokens.get(stored_in) > Some(own) => {
                let message = format!("{stored_in}: a later run has taken the disk");
                Err(ApiError::new(Code::StaleEpoch, message).field("disks"))
            }
            _ => Ok(()),
        }
    }

    /// Locks it and stores the fencing token, before `guest` runs.
    pub fn acquire(&self, guest: u64) -> Result<(), ApiError> {
        self.check_available()?;
        let mut storage = storage();
        if self.file.is_some() {
            let holders = storage.locks.entry(self.key.clone()).or_default();
            holders.insert(self.vmm, self.writable);
        }
        if let Some((stored_in, own)) = &self.fence {
            let stored = storage.tokens.entry(stored_in.clone()).or_default();
            *stored = (*stored).max(*own);
        }
        if self.writable {
            storage.writers.insert(self.key.clone(), guest);
            *storage.versions.entry(self.key.clone()).or_default() += 1;
        }
        if self.mirror.as_ref().is_some_and(|temporary| temporary.exists()) {
            drop(storage);
            let message = format!("{} is used, but has only its temporary name", self.key);
            violation("no-write-lost", message);
        }
        // A content may have moved several times since its last use.
        let mut copy = self.key.clone();
        while let Some((original, copied)) = storage.copies.remove(&copy) {
            if storage.versions.get(&original).is_some_and(|now| *now != copied) {
                drop(storage);
                let message = format!(
                    "{} is used, but {original} had a writer after it was copied",
                    self.key
                );
                violation("no-write-lost", message);
            }
            copy = original;
        }
        Ok(())
    }

    /// Whether this VMM may write to it, and another guest than `guest` was the last to write.
    pub fn is_overwritten(&self, guest: u64) -> bool {
        self.writable
            && storage()
                .writers
                .get(&self.key)
                .is_some_and(|last| *last != guest)
    }

    /// The content's name, if this VMM may write to it although a move has removed its file.
    pub fn moved_away(&self) -> Option<&str> {
        let is_removed = self.writable && self.file.is_some() && self.bytes().is_err();
        let was_copied = || {
            storage()
                .copies
                .values()
                .any(|(original, _)| *original == self.key)
        };
        (is_removed && was_copied()).then_some(self.key.as_str())
    }

    /// Releases its lock.
    pub fn release(&self) {
        if let Some(holders) = storage().locks.get_mut(&self.key) {
            holders.remove(&self.vmm);
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.release();
    }
}
