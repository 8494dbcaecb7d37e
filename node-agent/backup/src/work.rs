//! Dispatches one request of the backup worker.

use std::io::{Read, Write};
use std::time::Duration;

use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{BackupJobResult, RepositoryAccess, WorkerReady, WorkerRequest, WorkerResult};
use drover_proto::{ApiError, Code};

use crate::job::{Job, Timing};
use crate::tasks::Progress;
use crate::{backup, listing, maintain, restore, store};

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
        store: store::open(access)?,
        scratch: match &request.scratch_folder[..] {
            "" => std::env::temp_dir(),
            folder => folder.into(),
        },
        timing,
        progress,
    };
    let with_backup = |backup| BackupJobResult {
        backup: Some(backup),
        ..BackupJobResult::default()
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
        Work::Backup(work) => {
            result.job = Some(with_backup(backup::take(
                &job,
                given(&work.repository)?,
                work,
                socket,
                ready,
            )?))
        }
        Work::SaveFile(work) => {
            result.job = Some(with_backup(backup::save_file(
                &job,
                given(&work.repository)?,
                work,
                socket,
            )?))
        }
        Work::Restore(work) => {
            restore::restore(&job, given(&work.repository)?, work, socket)?;
            result.job = Some(BackupJobResult::default());
        }
        Work::Maintain(work) => {
            given(&work.repository)?;
            result.job = Some(maintain::run(access, work, &job.scratch)?);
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
