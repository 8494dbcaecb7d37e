//! Store queries of the controllers: the key check, and listing VMs and their backups.

use std::cmp::Reverse;

use drover_backup_protocol::worker::MESSAGE_BYTES_MAX;
use drover_proto::v1::{RepositoryAccess, VmBackup, WorkerList, WorkerResult};
use drover_proto::{ApiError, Code};
use prost::Message;

use crate::catalog;
use crate::format::damaged;
use crate::job::Job;
use crate::lock::Lock;
use crate::repository::{self, Repository};
use crate::tasks::map_in_parallel;

/// Number of repositories listed concurrently.
const THREADS: usize = 8;
const PROBLEMS_MAX: usize = 1000;

/// Checks the recovery key, and returns the UUIDs of the store's VMs.
pub fn open_store(job: &Job, key_check: &RepositoryAccess, create: bool) -> Result<Vec<String>, ApiError> {
    if create {
        // Taking a lock proves that the store is writable.
        Lock::acquire(&Repository::create(&job.store, key_check, 1)?, job.timing.lock)?;
    } else if repository::exists(&*job.store, &catalog::path(key_check, 1))? {
        Repository::open(&job.store, key_check, 1)?;
    } else {
        let message = format!(
            "the backup store has no folder {}, so no cluster has used it; check its URL",
            key_check.folder
        );
        return Err(ApiError::new(Code::StoreRefused, message));
    }
    job.store.list_vms()
}

pub fn list(job: &Job, request: &WorkerList) -> Result<WorkerResult, ApiError> {
    if !request.with_vm.is_empty() {
        let [access] = &request.repositories[..] else {
            return Err(ApiError::new(
                Code::InvalidArgument,
                "with_vm needs exactly one repository",
            ));
        };
        return describe(job, access, &request.with_vm);
    }
    let list_one = |access: &RepositoryAccess| match backups(job, access, request.newest_only) {
        // Abort if the store is unreachable, because every other repository would hit the same timeouts.
        Err(error) if error.code == Code::StoreUnreachable => Err(error),
        listed => Ok(listed.unwrap_or_else(|problem| (Vec::new(), vec![problem]))),
    };
    let (mut all, mut problems) = (Vec::new(), Vec::new());
    for (backups, more) in map_in_parallel(&request.repositories, THREADS, list_one)? {
        all.extend(backups);
        problems.extend(more);
    }
    if request.repositories.len() > 1 {
        all.sort_by_key(|backup| Reverse(backup.time_ms));
    }
    problems.truncate(PROBLEMS_MAX);
    let mut bytes = 0;
    if let Some(fitting) = all.iter().position(|backup| {
        bytes += backup.encoded_len();
        bytes > MESSAGE_BYTES_MAX / 2
    }) {
        let message = format!("only the newest {fitting} of {} backups are listed", all.len());
        problems.push(ApiError::new(Code::InvalidArgument, message));
        all.truncate(fitting);
    }
    Ok(WorkerResult {
        backups: all,
        problems: problems.into_iter().map(Into::into).collect(),
        ..WorkerResult::default()
    })
}

/// The backups of one VM, most recently taken first, and errors for damage that may hide other backups.
fn backups(
    job: &Job,
    access: &RepositoryAccess,
    newest_only: bool,
) -> Result<(Vec<VmBackup>, Vec<ApiError>), ApiError> {
    let (mut backups, mut problems) = (Vec::new(), Vec::new());
    for generation in catalog::generations(&job.store, access)?.into_iter().rev() {
        match catalog::backups(&job.store, access, generation) {
            Ok(listing) => {
                backups.extend(listing.backups.into_iter().map(|listed| listed.backup));
                problems.extend(listing.problems);
            }
            Err(error) if error.code == Code::BackupDamaged => problems.push(error),
            Err(error) => return Err(error),
        }
        job.progress.step();
        if newest_only && !backups.is_empty() {
            return Ok((vec![backups.swap_remove(0)], problems));
        }
    }
    Ok((backups, problems))
}

fn describe(job: &Job, access: &RepositoryAccess, name: &str) -> Result<WorkerResult, ApiError> {
    let is_latest = name == "latest";
    let (backups, mut problems) = backups(job, access, is_latest)?;
    let backup = backups.into_iter().find(|backup| is_latest || backup.id == name);
    // Report an unreadable snapshot, because it may be the requested backup.
    if (is_latest || backup.is_none())
        && let Some(mut problem) = problems.pop()
    {
        problem.message += "; choose an ID that `ctl backup list` shows";
        return Err(problem);
    }
    let backup = backup.ok_or_else(|| catalog::not_found(access, name))?;
    let repository = Repository::open(&job.store, access, backup.generation)?;
    let snapshot = catalog::find(&repository, &backup.id)?.ok_or_else(|| catalog::not_found(access, name))?;
    let blame = |error| repository.blame(&format!("backup {}", backup.id), error);
    let vm = snapshot.vm().map_err(blame)?;
    if vm.spec.as_ref().is_some_and(|spec| spec.uuid != backup.uuid) {
        return Err(blame(damaged("it describes another VM")));
    }
    Ok(WorkerResult {
        backups: vec![backup],
        vm: Some(vm),
        ..WorkerResult::default()
    })
}
