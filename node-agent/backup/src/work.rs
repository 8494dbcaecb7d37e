//! Dispatches one request of the backup worker.

use std::io::{Read, Write};
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{BackupJobResult, RepositoryAccess, WorkerReady, WorkerRequest, WorkerResult};
use drover_proto::{ApiError, Code};

use crate::job::{Job, Timing};
use crate::tasks::Progress;
use crate::{backup, check, listing, maintain, restore, store};

/// Does the work of a request. `socket` carries the disk stream or file, and `ready` is called before a backup reads it.
///
/// # Errors
/// The worker reports any returned error as its failure.
pub fn serve(
    request: &WorkerRequest,
    socket: &mut (impl Read + Write),
    timing: Timing,
    progress: &Progress,
    ready: impl FnOnce(WorkerReady),
) -> Result<WorkerResult, ApiError> {
    let access = request.store.as_ref().ok_or_else(|| lacks("store"))?;
    let job = Job {
        store: Arc::new(store::open_with_retry_time(access, timing.retry)?),
        scratch: match &request.scratch_folder[..] {
            "" => std::env::temp_dir(),
            folder => folder.into(),
        },
        timing,
        progress,
    };
    let mut result = WorkerResult::default();
    match request
        .work
        .as_ref()
        .ok_or_else(|| lacks("work that this version knows"))?
    {
        Work::OpenStore(work) => {
            result.uuids = listing::open_store(&job, given(&work.key_check)?, work.create)?
        }
        Work::List(work) => result = listing::list(&job, work)?,
        Work::CheckStore(work) => {
            given(&work.key_check)?;
            given(&work.trial)?;
            result.findings = check::check_store(&job, access, work)?;
        }
        Work::Wrapped(_) => return Err(lacks("unwrapped work")),
        Work::Backup(work) => {
            result.job = Some(backup::take(&job, given(&work.repository)?, work, socket, ready)?)
        }
        Work::SaveFile(work) => {
            result.job = Some(BackupJobResult {
                backup: Some(backup::save_file(&job, given(&work.repository)?, work, socket)?),
                ..BackupJobResult::default()
            })
        }
        Work::Restore(work) => {
            let repository = given(&work.repository)?;
            result.job = Some(restore::restore(&job, access, repository, work, socket)?);
        }
        Work::Maintain(work) => {
            given(&work.repository)?;
            result.job = Some(maintain::run(job.store.clone(), access, work, &job.scratch)?);
        }
        Work::Undelete(work) => {
            let cursor = result
                .undelete_cursor
                .insert(work.cursor.clone().unwrap_or_default());
            let limit = Duration::from_millis(work.limit_ms.into());
            result.undeleted = Some(store::undelete(access, limit, cursor)?);
        }
    }
    Ok(result)
}

fn given(access: &Option<RepositoryAccess>) -> Result<&RepositoryAccess, ApiError> {
    let access = access.as_ref().filter(|access| !access.password.is_empty());
    access.ok_or_else(|| lacks("repository with a password"))
}

fn lacks(what: &str) -> ApiError {
    ApiError::new(
        Code::InvalidArgument,
        format!("the request to drover-backup has no {what}"),
    )
}
