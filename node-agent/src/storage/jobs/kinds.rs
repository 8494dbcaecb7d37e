//! Implements each kind of job. Jobs must be idempotent, because a restarted agent or another host may rerun them.

use std::sync::atomic::AtomicU64;

use drover_proto::v1::job::Work;
use drover_proto::v1::{BackupJobResult, Job, Volume};
use drover_proto::{ApiError, Code};

use super::{backups, disk_snapshots, transfer};
use crate::context::Context;
use crate::storage::{MayContinue, Storage};

/// The ways in which a job attempt can fail.
#[derive(Debug)]
pub(super) enum Failure {
    /// A temporary failure, after which the job is retried.
    Temporary(ApiError),
    /// The job is reported as failed, unless the code is `vm_stopped`: then it was cancelled.
    Permanent(ApiError),
}

/// Runs one attempt of the job. Only a backup job returns a result or raises `bytes_total`.
pub(super) async fn perform(
    context: &Context,
    work: &Work,
    may_continue: MayContinue,
    bytes_total: &AtomicU64,
) -> Result<Option<BackupJobResult>, Failure> {
    let storage = &*context.storage;
    let outcome = match work {
        // The controllers decide whether to try again.
        Work::Backup(job) => {
            let result = backups::run(context, job, may_continue, bytes_total).await;
            return result.map(Some).map_err(Failure::Permanent);
        }
        Work::Removal(removal) => storage.remove(removal).await.map_err(Failure::Temporary),
        Work::VolumeGrowth(volume) => {
            let bytes = volume.growth.unwrap_or_default().size_bytes;
            classify(storage, volume, storage.try_size(volume, bytes).await).await
        }
        Work::DiskSnapshot(of) => {
            (disk_snapshots::take(storage, of, may_continue).await).map_err(Failure::Permanent)
        }
        Work::DiskRestore(of) => {
            (disk_snapshots::restore(storage, of, may_continue).await).map_err(Failure::Permanent)
        }
        Work::ImageImport(volume) => {
            classify(storage, volume, storage.import_image(volume, may_continue).await).await
        }
        Work::VolumeMove(volume) => move_volume(storage, volume, may_continue).await,
        Work::Transfer(of) => (transfer::run(context, of, may_continue).await).map_err(Failure::Permanent),
    };
    outcome.map(|()| None)
}

/// The pools that the job reads or writes.
pub(super) fn pools_of(work: &Work) -> Vec<&str> {
    let (volumes, others): (Vec<&Volume>, Vec<&String>) = match work {
        Work::Backup(job) => return backups::pools_of(job),
        Work::Removal(removal) => (Vec::new(), vec![&removal.pool]),
        Work::VolumeGrowth(volume) | Work::ImageImport(volume) | Work::VolumeMove(volume) => {
            (vec![volume], Vec::new())
        }
        Work::DiskSnapshot(of) => (
            of.saved_volumes().map(|(_, volume)| volume).collect(),
            vec![&of.pool],
        ),
        Work::DiskRestore(of) => (
            of.volumes().map(|(_, volume)| volume).collect(),
            of.source.iter().map(|snapshot| &snapshot.pool).collect(),
        ),
        Work::Transfer(of) => (
            of.volume.iter().collect(),
            of.snapshot
                .iter()
                .flat_map(|snapshot| [&snapshot.from_pool, &snapshot.to_pool])
                .collect(),
        ),
    };
    let mut pools: Vec<&str> = others.into_iter().map(String::as_str).collect();
    for volume in volumes {
        pools.push(&volume.pool);
        pools.extend(volume.moving.as_ref().map(|moving| moving.pool.as_str()));
    }
    pools
}

async fn classify(storage: &dyn Storage, volume: &Volume, done: Result<(), ApiError>) -> Result<(), Failure> {
    let Err(fault) = done else {
        return Ok(());
    };
    // Retry if the pool is unavailable, because the failure then does not prove that the size or image is invalid.
    storage
        .check_pool(&volume.pool)
        .await
        .map_err(Failure::Temporary)?;
    Err(Failure::Permanent(fault))
}

/// The size of the volume's file (0 if missing), reported after a growth check for the volume's current size has failed.
pub(super) async fn file_bytes(storage: &dyn Storage, job: &Job) -> Option<u64> {
    let Some(Work::VolumeGrowth(volume)) = &job.work else {
        return None;
    };
    if volume.growth?.size_bytes > volume.size_bytes {
        return None;
    }
    storage.content_bytes(volume).await
}

async fn move_volume(
    storage: &dyn Storage,
    volume: &Volume,
    may_continue: MayContinue,
) -> Result<(), Failure> {
    let no_target = || Failure::Permanent(ApiError::new(Code::Internal, "the move has no target pool"));
    let target = volume.move_target().ok_or_else(no_target)?;
    storage
        .copy_content(volume, target, may_continue)
        .await
        .map_err(Failure::Permanent)
}
