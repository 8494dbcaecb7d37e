//! Backup jobs: concurrency limits, VMM lookup and error reporting. [`Storage::run_backup_job`] does the work.
//!
//! [`Storage::run_backup_job`]: crate::storage::Storage::run_backup_job

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{BackupJob, BackupJobResult, SnapshotProgress, Volume};
use drover_proto::{ApiError, Code};
use tokio::sync::Semaphore;

use crate::context::Context;
use crate::storage::volumes::not_desired;
use crate::storage::{MayContinue, stalls};
use crate::vmm::handle::VmmHandle;

/// The concurrency limit of the job's kind.
pub(super) fn permits<'a>(context: &'a Context, job: &BackupJob) -> &'a Semaphore {
    match job.work {
        Some(Work::Read(_)) => &context.restore_permits,
        Some(Work::Maintain(_)) => &context.maintenance_permits,
        Some(Work::Take(_)) | None => &context.backup_permits,
    }
}

/// The pools of the job's volumes.
pub(super) fn pools_of(job: &BackupJob) -> Vec<&str> {
    let volumes: Vec<&Volume> = match &job.work {
        Some(Work::Take(take)) => take.volumes.iter().collect(),
        Some(Work::Read(read)) => read.disks.iter().flat_map(|disk| &disk.volume).collect(),
        Some(Work::Maintain(_)) | None => Vec::new(),
    };
    volumes.into_iter().map(|volume| volume.pool.as_str()).collect()
}

/// Waits until the job with this `id` has left the desired state.
pub(super) async fn cancelled(context: &Context, id: &str) {
    let mut desired = context.desired_jobs.subscribe();
    // The wait cannot fail, because the context has the sender.
    let _ = desired.wait_for(|ids| !ids.contains(id)).await;
}

/// Runs one attempt. Fails with `vm_stopped` only if the job was cancelled. Raises `bytes_total` to the worker's total.
pub(super) async fn run(
    context: &Context,
    job: &BackupJob,
    may_continue: MayContinue,
    bytes_total: &AtomicU64,
) -> Result<BackupJobResult, ApiError> {
    let observer = |progress: SnapshotProgress| {
        bytes_total.fetch_max(progress.bytes_total.max(progress.bytes_done), Ordering::Relaxed);
        may_continue(progress.bytes_done)
    };
    let outcome = context
        .storage
        .run_backup_job(job, vmm_of(context, job), &observer)
        .await;
    outcome.map_err(|mut fault| {
        if !may_continue(0) {
            return not_desired();
        }
        let (statuses, pools) = (context.storage.pool_statuses(), pools_of(job));
        if stalls::is_stalled(&statuses, &pools) {
            fault.code = Code::PoolStalled;
        } else if is_temporary(fault.code) || stalls::loss(&statuses, &pools).is_some() {
            fault.code = Code::BackupInterrupted;
        }
        fault
    })
}

/// Whether the VM or its volume was busy or has gone, so that a later attempt may succeed.
fn is_temporary(code: Code) -> bool {
    matches!(
        code,
        Code::VmStopped
            | Code::VmState
            | Code::MigrationActive
            | Code::SnapshotActive
            | Code::DeviceBusy
            | Code::DiskLocked
            | Code::HostUnreachable
    )
}

/// Finds the running VM's VMM for a backup. The epoch alone is ambiguous: an aborted migration's target shares it.
fn vmm_of(context: &Context, job: &BackupJob) -> Option<Arc<VmmHandle>> {
    let Some(Work::Take(take)) = &job.work else {
        return None;
    };
    let name = &take.vm.as_ref()?.spec.as_ref()?.name;
    let vmms = context.vmms.lock().expect("the lock is never poisoned");
    let is_its = |vmm: &&Arc<VmmHandle>| {
        vmm.id.vm == *name
            && vmm.id.epoch == take.epoch
            && *vmm.epoch_confirmed.borrow()
            && !vmm.exited.load(Ordering::SeqCst)
    };
    vmms.values().find(is_its).cloned()
}
