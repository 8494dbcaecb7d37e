//! Runs a job of any kind and reports the result. The supervisor starts the job, and retries it after a temporary failure.
//!
//! ```text
//!   a copy: wait for a permit ──► work ──► done, or failed permanently ──► report, until it is accepted
//!                                  ├─────► no longer desired ────────────► end without a report
//!                                  └─────► failed temporarily ───────────► error
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use drover_proto::v1::job::Work;
use drover_proto::v1::{BackupJobResult, Job, JobUpdate, ReportJobRequest, SnapshotProgress};
use drover_proto::{ApiError, Code};
use parking_lot::Mutex;
use tokio::sync::SemaphorePermit;
use tokio::time::{sleep, timeout};

use super::disk_snapshots::stored_bytes;
use super::kinds::{Failure, file_bytes, perform, pools_of};
use super::{PROGRESS_INTERVAL, PROGRESS_TIMEOUT, backups, with_progress};
use crate::cluster::controllers::REPORT_TIMEOUT;
use crate::context::Context;
use crate::storage::stalls;
use crate::storage::volumes::not_desired;
use crate::util::pause::pause_point;

/// Timeout for a backup job to leave the desired state after its result was accepted.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause before a job that waits for Ceph is repeated.
const STALL_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the job once.
///
/// # Errors
/// Only temporary errors, after which the job must be retried.
pub(crate) async fn run(context: &Context, job: &Job) -> Result<(), ApiError> {
    let outcome = match job.work.as_ref().map(|work| (work, work.bytes_to_copy())) {
        Some((work, Some(bytes))) => copy(context, job, work, bytes).await,
        Some((work, None)) => perform(context, work, Arc::new(|_| true), &AtomicU64::default()).await,
        None => {
            let message = "the host's agent is too old for this kind of job; upgrade it";
            Err(Failure::Permanent(ApiError::new(Code::ProtocolVersion, message)))
        }
    };
    let mut result = request(context, job, JobUpdate::Done);
    match outcome {
        Ok(backup) => {
            tracing::info!(job = job.id, "the job is done");
            result.backup = backup;
            result.file_bytes = stored_bytes(&*context.storage, job).await;
        }
        Err(Failure::Temporary(fault)) => return Err(fault),
        Err(Failure::Permanent(fault)) if fault.code == Code::VmStopped => return Ok(()),
        Err(Failure::Permanent(fault)) if fault.code == Code::PoolStalled => {
            sleep(STALL_RETRY_INTERVAL).await;
            return Err(fault);
        }
        Err(Failure::Permanent(fault)) => {
            tracing::warn!(job = job.id, "the job failed: {fault}");
            result.set_update(JobUpdate::Failed);
            result.reason = Some(fault.into());
            result.file_bytes = file_bytes(&*context.storage, job).await;
        }
    }
    if matches!(job.work, Some(Work::Backup(_))) {
        report_backup(context, job, &result).await;
        return Ok(());
    }
    // Retry a rejected report: the job may be withdrawn and reassigned between two watches, which this host would not notice.
    while !report(context, result.clone(), REPORT_TIMEOUT).await? && is_desired(context, job) {
        sleep(PROGRESS_INTERVAL).await;
    }
    Ok(())
}

/// Retries the report, then waits for the job to be withdrawn. Rerunning the job instead could freeze a guest, verify
/// for hours, or start a worker that gets killed and leaves its repository lock behind.
async fn report_backup(context: &Context, job: &Job, result: &ReportJobRequest) {
    while report(context, result.clone(), REPORT_TIMEOUT).await != Ok(true) && is_desired(context, job) {
        sleep(PROGRESS_INTERVAL).await;
    }
    // If the job is not withdrawn in time, it runs again.
    let _ = timeout(WITHDRAWAL_TIMEOUT, backups::cancelled(context, &job.id)).await;
}

fn is_desired(context: &Context, job: &Job) -> bool {
    context.desired_jobs.borrow().contains(&job.id)
}

/// Waits for a permit of the job's kind, and for Ceph; `None` if the job is cancelled first. The wait can take hours.
async fn permit<'a>(context: &'a Context, job: &Job, work: &Work) -> Option<SemaphorePermit<'a>> {
    let permits = match work {
        Work::Backup(backup) => backups::permits(context, backup),
        _ => &context.import_permits,
    };
    let turn = async {
        loop {
            let permit = permits.acquire().await.ok();
            if !stalls::is_stalled(&context.storage.pool_statuses(), &pools_of(work)) {
                return permit;
            }
            drop(permit);
            sleep(STALL_RETRY_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        permit = turn => permit,
        () = backups::cancelled(context, &job.id) => None,
    }
}

/// Runs a job that copies data. Such jobs have a concurrency limit, report progress, and can be cancelled.
async fn copy(
    context: &Context,
    job: &Job,
    work: &Work,
    bytes_total: u64,
) -> Result<Option<BackupJobResult>, Failure> {
    pause_point("agent.before_fill").await;
    let permit = permit(context, job, work).await;
    if permit.is_none() || !is_desired(context, job) {
        return Err(Failure::Permanent(not_desired()));
    }
    tracing::info!(job = job.id, bytes_total, "starting the job");
    let done = Arc::new(AtomicU64::new(0));
    let (done_bytes, desired, id) = (done.clone(), context.desired_jobs.subscribe(), job.id.clone());
    let may_continue = Arc::new(move |bytes: u64| {
        done_bytes.store(bytes, Ordering::Relaxed);
        desired.borrow().contains(&id)
    });
    let total = AtomicU64::new(bytes_total);
    let copying = perform(context, work, may_continue, &total);
    let permit = Mutex::new(permit);
    let outcome = with_progress(copying, &done, bytes_total, |progress| {
        let (statuses, pools) = (context.storage.pool_statuses(), pools_of(work));
        let is_cancelled = !matches!(work, Work::Backup(_)) && !is_desired(context, job);
        if is_cancelled || stalls::is_stalled(&statuses, &pools) {
            // The copy may hang in its pool, and must not block the copies in other pools.
            *permit.lock() = None;
        }
        let mut update = request(context, job, JobUpdate::Progress);
        update.progress = Some(SnapshotProgress {
            bytes_total: total.load(Ordering::Relaxed),
            ..progress
        });
        // No other host takes a snapshot over, and its VM waits. The copy may hang, so report the failure from here.
        if matches!(work, Work::DiskSnapshot(_))
            && let Some(fault) = stalls::loss(&statuses, &pools)
        {
            update.set_update(JobUpdate::Failed);
            update.reason = Some(fault.into());
        }
        report(context, update, PROGRESS_TIMEOUT)
    })
    .await;
    drop(permit);
    pause_point("agent.after_fill").await;
    outcome
}

fn request(context: &Context, job: &Job, update: JobUpdate) -> ReportJobRequest {
    ReportJobRequest {
        host: context.config.name.clone(),
        id: job.id.clone(),
        update: update.into(),
        ..ReportJobRequest::default()
    }
}

/// Returns whether the controllers accepted the report as current.
async fn report(context: &Context, request: ReportJobRequest, attempt: Duration) -> Result<bool, ApiError> {
    let call = context.controllers.call("report", attempt, |mut client| {
        let request = request.clone();
        async move { Ok(client.report_job(request).await?.into_inner().current) }
    });
    call.await
}
