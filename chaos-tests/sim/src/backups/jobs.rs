//! The backup jobs of a host. They lock a repository, and name their files, in the same order as the real ones.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use drover_node_agent::storage::volumes::{self, identity};
use drover_node_agent::storage::{Observer, Storage};
use drover_node_agent::vmm::handle::VmmHandle;
use drover_proto::backups::{id_number, id_text};
use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{
    BackupDisk, BackupHealth, BackupJob, BackupJobResult, MaintainBackups, SnapshotProgress, TakeBackup,
    VmBackup, Volume,
};
use drover_proto::{ApiError, Code};
use tokio::time::sleep;

use super::store::{self, Lock, Saved, key_of};
use crate::identities::CLUSTER_ID;
use crate::kernel::{self, random};
use crate::storage::{check_space, folder_of};
use crate::timeline::{self, note};

/// Counted when retention has deleted a backup.
pub const RETENTION: &str = "retention deletes a backup";
/// A shared lock waits a minute for the end of an exclusive one.
const LOCK_RETRIES: u32 = 30;
const LOCK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which a job notices its cancellation.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

type Outcome = Result<BackupJobResult, ApiError>;

/// See [`Storage::run_backup_job`].
pub async fn run(
    storage: &dyn Storage,
    job: &BackupJob,
    vmm: Option<&VmmHandle>,
    observer: Observer<'_>,
) -> Outcome {
    let working = async {
        create_temporary_files(storage, job).await?;
        store::request(50).await?;
        match job.work.as_ref().expect("the controllers have the same version") {
            Work::Take(order) => take(storage, job, order, vmm).await,
            Work::Read(order) => read(job, &order.backup).await,
            Work::Maintain(order) => maintain(job, order).await,
        }
    };
    let cancelled = async {
        while observer(SnapshotProgress::default()) {
            sleep(PROGRESS_INTERVAL).await;
        }
    };
    let outcome = tokio::select! {
        biased;
        () = cancelled => Err(ApiError::new(Code::VmStopped, "no longer desired")),
        outcome = working => outcome,
    };
    for volume in filled_by(job) {
        // Only a failure leaves it.
        let _ = fs::remove_file(temporary_file(volume));
    }
    let end = outcome
        .as_ref()
        .map_or_else(|fault| fault.message.as_str(), |_| "done");
    note!(
        "{}: backup job {}: {end}",
        kernel::current_machine().name(),
        job.id
    );
    outcome
}

/// The volumes whose new contents the job fills.
pub fn filled_by(job: &BackupJob) -> Vec<&Volume> {
    match &job.work {
        Some(Work::Read(read)) => read.disks.iter().flat_map(|disk| &disk.volume).collect(),
        _ => Vec::new(),
    }
}

/// Mostly short, but sometimes longer than a failover.
async fn transfer() -> Result<(), ApiError> {
    store::request(random::one_of([300, 300, 1_500, 1_500, 12_000])).await
}

async fn shared_lock(job: &BackupJob) -> Result<Lock, ApiError> {
    for _ in 0..LOCK_RETRIES {
        if let Ok(lock) = Lock::take(job, false) {
            return Ok(lock);
        }
        sleep(LOCK_INTERVAL).await;
    }
    Lock::take(job, false)
}

async fn take(
    storage: &dyn Storage,
    job: &BackupJob,
    order: &TakeBackup,
    vmm: Option<&VmmHandle>,
) -> Outcome {
    let (_lock, key) = (shared_lock(job).await?, key_of(job));
    let own = || store::find(&key, |saved| saved.job == job.id);
    if own().is_none() {
        transfer().await?;
        for volume in &order.volumes {
            storage.check_pool(&volume.pool).await?;
        }
        if order.epoch != 0 && vmm.is_none_or(|vmm| vmm.exited.load(Ordering::SeqCst)) {
            return Err(ApiError::new(
                Code::BackupInterrupted,
                "the VM has left this host",
            ));
        }
        store::with(&key, |repository| {
            let saved = describe(job, order, repository.backups.first());
            repository.backups.insert(0, saved);
        });
        store::request(100).await?;
    }
    Ok(BackupJobResult {
        backup: own().map(|saved| saved.backup),
        previous_backup: own().map(|saved| saved.previous),
        ..BackupJobResult::default()
    })
}

fn describe(job: &BackupJob, order: &TakeBackup, previous: Option<&Saved>) -> Saved {
    static BACKUPS: AtomicU32 = AtomicU32::new(1);
    let (vm, (store, uuid)) = (order.vm.clone().unwrap_or_default(), key_of(job));
    let spec = vm.spec.clone().unwrap_or_default();
    let disks = spec
        .disks
        .iter()
        .zip(&order.volumes)
        .map(|(disk, volume)| BackupDisk {
            slot: disk.slot,
            name: disk.volume.clone(),
            size_bytes: volume.size_bytes,
            ..BackupDisk::default()
        });
    let backup = VmBackup {
        id: format!("{:08x}", BACKUPS.fetch_add(1, Ordering::Relaxed)),
        store,
        uuid,
        disks: disks.collect(),
        vm: spec.name,
        time_ms: order.time_ms,
        policy: order.policy.clone(),
        generation: 1,
        excluded: vm.excluded.iter().map(|disk| disk.volume.clone()).collect(),
        ..VmBackup::default()
    };
    Saved {
        job: job.id.clone(),
        backup,
        vm,
        previous: previous.map(|saved| saved.backup.id.clone()).unwrap_or_default(),
        is_protected: false,
    }
}

fn temporary_file(volume: &Volume) -> PathBuf {
    let name = format!(
        ".data-{}.raw.{}.move",
        volume.content_id,
        kernel::current_machine().name()
    );
    folder_of(&volume.pool).join(&volume.name).join(name)
}

fn unusable(error: &io::Error) -> ApiError {
    ApiError::new(Code::DiskUnusable, error.to_string())
}

/// A restore creates the files of all volumes before it waits for the store.
async fn create_temporary_files(storage: &dyn Storage, job: &BackupJob) -> Result<(), ApiError> {
    for volume in filled_by(job) {
        storage.check_pool(&volume.pool).await?;
        fs::create_dir_all(folder_of(&volume.pool).join(&volume.name))
            .and_then(|()| File::create(temporary_file(volume))?.set_len(volume.size_bytes))
            .map_err(|error| unusable(&error))?;
    }
    Ok(())
}

async fn read(job: &BackupJob, backup: &str) -> Outcome {
    let _lock = shared_lock(job).await?;
    store::find(&key_of(job), |saved| saved.backup.id == backup)
        .ok_or_else(|| ApiError::new(Code::BackupNotFound, "the backup was deleted"))?;
    for _ in filled_by(job) {
        transfer().await?;
        check_space(Code::DiskUnusable)?;
    }
    for volume in filled_by(job).into_iter().rev() {
        let pool = folder_of(&volume.pool);
        let file = volumes::path(&pool, volume);
        if !file.exists() {
            fs::rename(temporary_file(volume), file).map_err(|error| unusable(&error))?;
        }
        if let Some(identity) = volume.identity(CLUSTER_ID) {
            identity::write(&pool, volume, &identity).map_err(|error| unusable(&error))?;
        }
    }
    Ok(BackupJobResult::default())
}

/// Writes and removes the protection marks.
fn mark(backups: &mut [Saved], order: &MaintainBackups) {
    for saved in backups {
        let id = &saved.backup.id;
        let mut recorded = order.health.iter().flat_map(|health| &health.protected);
        saved.is_protected |= order.protect.contains(id) || recorded.any(|number| id_text(*number) == *id);
        saved.is_protected &= !order.unprotect.contains(id);
    }
}

/// Compares the backups that are `left` with those that the cluster knows. No backup is ever damaged.
fn survey(
    before: &BackupHealth,
    order: &MaintainBackups,
    left: &[Saved],
    deleted: &[String],
) -> BackupHealth {
    let number = |saved: &Saved| id_number(&saved.backup.id);
    let known: Vec<u32> = left.iter().filter_map(number).collect();
    let mut missing = before.known.clone();
    if !order.delete_damaged {
        missing.extend(&before.missing);
    }
    missing.retain(|id| !known.contains(id) && !deleted.contains(&id_text(*id)));
    BackupHealth {
        known,
        missing,
        protected: left
            .iter()
            .filter(|saved| saved.is_protected)
            .filter_map(number)
            .collect(),
        ..BackupHealth::default()
    }
}

/// Of the rules of retention, only `last` applies, and no run is long enough for an expiry. A verification takes no lock.
async fn maintain(job: &BackupJob, order: &MaintainBackups) -> Outcome {
    let key = key_of(job);
    store::with(&key, |repository| mark(&mut repository.backups, order));
    if store::find(&key, |saved| {
        saved.is_protected && order.delete.contains(&saved.backup.id)
    })
    .is_some()
    {
        return Err(ApiError::new(Code::BackupProtected, "the backup is protected"));
    }
    let is_absent = |id: &String| store::find(&key, |saved| saved.backup.id == *id).is_none();
    let failure = order
        .protect
        .iter()
        .any(is_absent)
        .then(|| ApiError::new(Code::BackupNotFound, "the backup was deleted").to_reason());
    let mut doomed = order.delete.clone();
    for rule in &order.retention {
        let all = store::with(&key, |repository| repository.backups.clone());
        let own = all
            .into_iter()
            .filter(|saved| saved.backup.policy == rule.policy && !saved.is_protected);
        let expired = own.skip(rule.keep.unwrap_or_default().last as usize);
        doomed.extend(
            expired
                .map(|saved| saved.backup.id)
                .filter(|id| *id != order.verified_backup && *id != order.last_good_backup),
        );
    }
    if order.prune || !doomed.is_empty() {
        let _lock = Lock::take(job, true)?;
        store::with(&key, |repository| {
            repository
                .backups
                .retain(|saved| !doomed.contains(&saved.backup.id))
        });
        note!("backup job {} deletes {doomed:?}", job.id);
        transfer().await?;
        if doomed.len() > order.delete.len() {
            timeline::met(RETENTION);
        }
    }
    if order.verify_parts > 0 {
        transfer().await?;
    }
    let left = store::with(&key, |repository| repository.backups.clone());
    let newest = left.first().map(|saved| &saved.backup);
    Ok(BackupJobResult {
        newest_backup: newest.map(|backup| backup.id.clone()).unwrap_or_default(),
        newest_intact: newest.cloned(),
        health: order
            .health
            .as_ref()
            .map(|before| survey(before, order, &left, &doomed)),
        failure,
        ..BackupJobResult::default()
    })
}
