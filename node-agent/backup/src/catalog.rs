//! The generations of a VM's repository, and the backups in them.
//!
//! Each backup inherits blobs from its parent, damaged ones too. So damage ends a generation: the next one is created, and
//! backups go only to the newest. That needs no deletion, and works on append-only stores.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use drover_proto::v1::{RepositoryAccess, VmBackup};
use drover_proto::{ApiError, Code};
use prost::Message;

use crate::format::damaged;
use crate::format::id::Id;
use crate::format::snapshot::{JSON_BYTES_MAX, Snapshot};
use crate::lock;
use crate::repository::{self, Repository};
use crate::store::{FileKind, Store};
use crate::tasks::map_in_parallel;

/// A REST server cannot list folders, so generations are probed. This many missing ones in a row end the search; fewer
/// are old generations that a person has deleted.
const PROBES: u32 = 4;
const GENERATIONS_MAX: u32 = 1000;
/// Maximum number of snapshots in a listing: enough for five years of hourly backups.
const SNAPSHOTS_MAX: usize = 50_000;
/// Memory limit of a listing, needed because small snapshot files can decompress to a large size.
const LISTING_BYTES_MAX: usize = 32 << 20;
const THREADS: usize = 16;

/// The snapshots of one generation.
#[derive(Debug, Default)]
pub struct Listing {
    /// The backups, most recently taken first.
    pub backups: Vec<ListedBackup>,
    /// Checkpoints of unfinished jobs, newest first. The next successful backup deletes them.
    pub checkpoints: Vec<ListedBackup>,
    /// A `backup_damaged` for each snapshot that cannot be read.
    pub problems: Vec<ApiError>,
}

/// A backup with the name of its snapshot.
#[derive(Clone, Debug)]
pub struct ListedBackup {
    /// restic's full snapshot ID.
    pub snapshot: String,
    /// The backup, without `store`.
    pub backup: VmBackup,
    pub(crate) id: Id,
    pub(crate) sequence: u64,
    pub(crate) job: String,
}

/// The path of a generation in its store, such as `vms/UUID/1`.
pub fn path(access: &RepositoryAccess, generation: u32) -> String {
    repository::path(access, generation)
}

/// The numbers of the generations that exist, in ascending order. All but the last are abandoned.
pub fn generations(store: &Arc<dyn Store>, access: &RepositoryAccess) -> Result<Vec<u32>, ApiError> {
    let (mut found, mut probed) = (Vec::new(), 0);
    loop {
        let last = found.last().copied().unwrap_or(0) + PROBES;
        if probed == last || probed >= GENERATIONS_MAX {
            return Ok(found);
        }
        let numbers: Vec<u32> = (probed + 1..=last.min(GENERATIONS_MAX)).collect();
        let probe =
            |number: &u32| Ok(repository::exists(&**store, &path(access, *number))?.then_some(*number));
        found.extend(map_in_parallel(&numbers, THREADS, probe)?.into_iter().flatten());
        probed = last;
    }
}

/// Lists one generation. Writes nothing. Snapshots of other programs are left out.
///
/// # Errors
/// Store errors, `wrong_recovery_key`, and `backup_damaged` if the generation has no intact key.
pub fn backups(
    store: &Arc<dyn Store>,
    access: &RepositoryAccess,
    generation: u32,
) -> Result<Listing, ApiError> {
    list(&*Repository::open(store, access, generation)?)
}

/// Abandons a generation, so that the next backup is a full backup into a new one. Its backups stay. Idempotent.
pub fn mark_damaged(
    store: &Arc<dyn Store>,
    access: &RepositoryAccess,
    generation: u32,
) -> Result<(), ApiError> {
    if generations(store, access)?
        .last()
        .is_some_and(|newest| *newest > generation)
    {
        return Ok(());
    }
    if generation >= GENERATIONS_MAX {
        return Err(damaged(format!(
            "{} has been damaged {GENERATIONS_MAX} times; use another store",
            access.folder
        )));
    }
    Repository::create(store, access, generation + 1).map(drop)
}

/// Removes shared locks that were not refreshed for 30 minutes, locks of dead processes of this machine, and unreadable
/// ones. The exclusive lock of another machine stays.
pub fn remove_stale_locks(
    store: &Arc<dyn Store>,
    access: &RepositoryAccess,
    generation: u32,
) -> Result<(), ApiError> {
    lock::remove_stale(&*Repository::open(store, access, generation)?)
}

pub(crate) fn list(repository: &Repository) -> Result<Listing, ApiError> {
    read(repository, &snapshot_ids(repository)?)
}

pub(crate) fn snapshot_ids(repository: &Repository) -> Result<BTreeSet<Id>, ApiError> {
    let files = repository.list(FileKind::Snapshot)?;
    Ok(files.into_iter().map(|(id, _)| id).collect())
}

/// Like [`list`], for these snapshots.
pub(crate) fn read(repository: &Repository, snapshots: &BTreeSet<Id>) -> Result<Listing, ApiError> {
    let files: Vec<Id> = snapshots.iter().copied().collect();
    let too_many = || {
        let path = &repository.path;
        damaged(format!(
            "repository {path} has too many snapshots; remove some with `restic forget`"
        ))
    };
    if files.len() > SNAPSHOTS_MAX {
        return Err(too_many());
    }
    let bytes = AtomicUsize::new(0);
    let exceeds_limit =
        |backup: &VmBackup| bytes.fetch_add(backup.encoded_len(), Ordering::Relaxed) > LISTING_BYTES_MAX;
    let summaries = map_in_parallel(&files, THREADS, |id| match load(repository, *id) {
        Ok(Some(snapshot)) if exceeds_limit(&snapshot.backup) => Err(too_many()),
        Ok(snapshot) => Ok(Ok(snapshot.map(|snapshot| {
            let listed = ListedBackup {
                snapshot: id.to_string(),
                backup: snapshot.backup,
                id: *id,
                sequence: snapshot.record.sequence,
                job: snapshot.record.job,
            };
            (listed, snapshot.record.is_checkpoint)
        }))),
        Err(error) if error.code == Code::BackupDamaged => Ok(Err(error)),
        Err(error) => Err(error),
    })?;
    let mut listing = Listing::default();
    for summary in summaries {
        match summary {
            Ok(Some((listed, false))) => listing.backups.push(listed),
            Ok(Some((listed, true))) => listing.checkpoints.push(listed),
            Ok(None) => {}
            Err(problem) => listing.problems.push(problem),
        }
    }
    for list in [&mut listing.backups, &mut listing.checkpoints] {
        list.sort_by_key(|listed| std::cmp::Reverse((listed.sequence, listed.backup.time_ms, listed.id)));
    }
    Ok(listing)
}

/// Reads a snapshot. `None`: it is gone, or another program has written it.
pub(crate) fn load(repository: &Repository, id: Id) -> Result<Option<Snapshot>, ApiError> {
    let mut snapshot = repository
        .load(FileKind::Snapshot, id, JSON_BYTES_MAX, Snapshot::decode)?
        .flatten();
    if let Some(snapshot) = &mut snapshot {
        locate(&mut snapshot.backup, repository, id);
    }
    Ok(snapshot)
}

/// Reads the backup with this `VmBackup.id`. `None`: the repository does not have it.
pub(crate) fn find(repository: &Repository, backup: &str) -> Result<Option<Snapshot>, ApiError> {
    for (id, _) in repository.list(FileKind::Snapshot)? {
        if id.short() == backup
            && let Some(snapshot) = load(repository, id)?
            && !snapshot.record.is_checkpoint
        {
            return Ok(Some(snapshot));
        }
    }
    Ok(None)
}

/// Sets the fields derived from a snapshot's path. Access is granted by UUID, so a snapshot must not claim another UUID.
pub(crate) fn locate(backup: &mut VmBackup, repository: &Repository, id: Id) {
    backup.id = id.short();
    backup.uuid = repository.path.split('/').nth(1).unwrap_or_default().into();
    backup.generation = repository.generation;
}

pub(crate) fn not_found(access: &RepositoryAccess, backup: &str) -> ApiError {
    let message = format!(
        "backup {backup:?} not found in {}; `ctl backup list` shows the backups",
        access.folder
    );
    ApiError::new(Code::BackupNotFound, message)
}
