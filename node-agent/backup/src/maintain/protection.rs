//! The marks in a store that protect backups from deletion, also by a cluster that adds the store later.
//!
//! A mark is a file in `protected/UUID/locks`. Its name follows from the backup's ID, so a damaged mark protects too.

use std::collections::BTreeSet;

use drover_proto::{ApiError, Code};

use super::job::{Job, THREADS};
use super::survey::{Survey, id_of};
use crate::catalog;
use crate::store::{FileKind, sha256_hex};
use crate::tasks::map_in_parallel;

fn folder(job: &Job<'_>) -> Option<String> {
    job.uuid().map(|uuid| format!("protected/{uuid}"))
}

fn content(id: &str) -> Vec<u8> {
    format!("protected {id}").into_bytes()
}

fn name(id: &str) -> String {
    sha256_hex(&content(id))
}

fn list(job: &Job<'_>, folder: &str) -> Result<BTreeSet<String>, ApiError> {
    let files = job.store.list(folder, FileKind::Lock)?;
    Ok(files.into_iter().map(|file| file.name).collect())
}

/// Adds the backups that have a mark to those that the cluster knows as protected.
pub(super) fn read(job: &Job<'_>, survey: &mut Survey) -> Result<(), ApiError> {
    let Some(folder) = folder(job) else {
        return Ok(());
    };
    let marks = list(job, &folder)?;
    let ids = survey.snapshots().map(|snapshot| id_of(snapshot).to_owned());
    let marked: Vec<_> = ids.filter(|id| marks.contains(&name(id))).collect();
    survey.protected.extend(marked);
    Ok(())
}

/// Applies the job's `protect` and `unprotect`, and writes lost marks again.
pub(super) fn write(job: &Job<'_>, survey: &mut Survey) -> Result<(), ApiError> {
    let Some(folder) = folder(job) else {
        return Ok(());
    };
    for id in &job.work.unprotect {
        job.store.delete(&folder, FileKind::Lock, &name(id))?;
        survey.protected.remove(id);
    }
    for id in &job.work.protect {
        survey
            .find(id)
            .ok_or_else(|| catalog::not_found(&job.repository, id))?;
        survey.protected.insert(id.clone());
    }
    if survey.protected.is_empty() {
        return Ok(());
    }
    let marks = list(job, &folder)?;
    for id in survey.protected.iter().filter(|id| !marks.contains(&name(id))) {
        let created = job.store.create(&folder);
        match created.and_then(|()| job.store.put(&folder, FileKind::Lock, &name(id), content(id))) {
            // A lost mark must not prevent freeing space. The cluster still knows the protection.
            Err(error) if error.code == Code::StoreFull && !job.work.protect.contains(id) => {}
            stored => stored?,
        }
    }
    Ok(())
}

/// Asks for the mark of each snapshot by name, because some REST servers return empty listings while their storage fails.
pub(super) fn refuse_marked(job: &Job<'_>, snapshots: &BTreeSet<String>) -> Result<(), ApiError> {
    let Some(folder) = folder(job) else {
        return Ok(());
    };
    let ids: Vec<_> = snapshots.iter().map(|snapshot| id_of(snapshot)).collect();
    let check = |id: &&str| match job.store.get(&folder, FileKind::Lock, &name(id), 0..1)? {
        Some(_) => Err(refusal(id)),
        None => Ok(()),
    };
    map_in_parallel(&ids, THREADS, check).map(drop)
}

pub(super) fn refusal(id: &str) -> ApiError {
    let message = format!("backup {id} is protected; run `ctl backup unprotect` first");
    ApiError::new(Code::BackupProtected, message)
}
