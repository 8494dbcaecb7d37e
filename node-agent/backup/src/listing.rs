//! Store queries of the controllers: the key check, and listing VMs and their backups.

use std::cmp::Reverse;
use std::sync::Arc;

use drover_backup_protocol::worker::MESSAGE_BYTES_MAX;
use drover_proto::v1::{RepositoryAccess, VmBackup, WorkerList, WorkerResult};
use drover_proto::{ApiError, Code};
use prost::Message;

use crate::format::snapshot::Snapshot;
use crate::format::{damaged, split_damage};
use crate::job::Job;
use crate::lock::Lock;
use crate::repository::{self, Repository};
use crate::tasks::map_in_parallel;
use crate::{catalog, hints, restore};

/// Number of hints that are followed concurrently, with up to two requests at a time each.
const HINT_THREADS: usize = 256;
/// Number of repositories whose snapshots are read concurrently, with many requests at a time each.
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
    let (mut all, mut problems, mut unread) = (Vec::new(), Vec::new(), Vec::new());
    if request.newest_only {
        let hinted = map_in_parallel(&request.repositories, HINT_THREADS, |access| {
            job.progress.step();
            Ok(hints::newest(&job.store, access)?.map(|(_, snapshot)| snapshot.backup))
        })?;
        for (backup, access) in hinted.into_iter().zip(&request.repositories) {
            match backup {
                Some(backup) => all.push(backup),
                None => unread.push(access.clone()),
            }
        }
    } else {
        unread.clone_from(&request.repositories);
    }
    for (backups, more) in map_in_parallel(&unread, THREADS, list_one)? {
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

/// Finds the backup with this ID, or the newest one for "latest".
fn find(job: &Job, access: &RepositoryAccess, name: &str) -> Result<(Arc<Repository>, Snapshot), ApiError> {
    let generations = catalog::generations(&job.store, access)?;
    let mut id = name.to_owned();
    if name == "latest" {
        if let Some(found) = hints::newest(&job.store, access)?
            && generations.last() == Some(&found.0.generation)
        {
            return Ok(found);
        }
        let (mut backups, mut problems) = backups(job, access, true)?;
        // Report an unreadable snapshot, because it may be the newest.
        if let Some(problem) = problems.pop() {
            return Err(problem);
        }
        id = backups.pop().ok_or_else(|| catalog::not_found(access, name))?.id;
    }
    let mut failure = catalog::not_found(access, name);
    for generation in generations.into_iter().rev() {
        let found = Repository::open(&job.store, access, generation).and_then(|repository| {
            Ok(catalog::find(&repository, &id)?.map(|snapshot| (repository, snapshot)))
        });
        match split_damage(found)? {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => {}
            Err(damage) => failure = damage,
        }
    }
    Err(failure)
}

fn describe(job: &Job, access: &RepositoryAccess, name: &str) -> Result<WorkerResult, ApiError> {
    let (repository, mut snapshot) = split_damage(find(job, access, name))?.map_err(|mut damage| {
        damage.message += "; choose an ID that `ctl backup list` shows";
        damage
    })?;
    restore::add_image_digests(&repository, &mut snapshot, &job.scratch);
    let backup = &snapshot.backup;
    let blame = |error| repository.blame(&format!("backup {}", backup.id), error);
    let vm = snapshot.vm().map_err(blame)?;
    if vm.spec.as_ref().is_some_and(|spec| spec.uuid != backup.uuid) {
        return Err(blame(damaged("it describes another VM")));
    }
    Ok(WorkerResult {
        backups: vec![snapshot.backup],
        vm: Some(vm),
        ..WorkerResult::default()
    })
}
