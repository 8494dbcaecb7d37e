//! Maintains the repositories of one VM; see `docs/internals/backup-maintenance.md`.
//!
//! ```text
//!   survey ──> inspect ──> protect ──> select, delete, prune ──> renew Object Lock ──> verify ──> report
//! ```
//!
//! Nothing is deleted unless all earlier steps have succeeded. The later steps run even if the deletion has failed.

mod damage;
mod health;
mod job;
mod limits;
mod protection;
mod prune;
pub(crate) mod restic;
mod retention;
mod selection;
mod survey;
mod unpruned;
mod verify;

use std::path::Path;
use std::sync::Arc;

use drover_proto::v1::{BackupJobResult, StoreAccess, WorkerMaintain};
use drover_proto::{ApiError, Code};

use self::job::Job;
use self::survey::Survey;
use crate::hints;
use crate::store::{self, Store};

/// Does a job's work in the generations of one VM. `scratch` is a folder for temporary files.
///
/// # Errors
/// Store errors, `backup_not_found`, `backup_protected`, `repository_locked`, `backup_unsupported` without restic, and
/// `backup_damaged`. If the request has `health` and the store's contents are known, the error is the result's `failure`.
pub fn run(
    store: Arc<dyn Store>,
    access: &StoreAccess,
    request: &WorkerMaintain,
    scratch: &Path,
) -> Result<BackupJobResult, ApiError> {
    let job = Job::new(store, access, request, scratch)?;
    let surveyed = Survey::take(&job).and_then(|mut survey| {
        damage::inspect(&job, &mut survey)?;
        let cleaned = clean(&job, &mut survey);
        Ok((survey, cleaned))
    });
    // Renew Object Lock after any failure too, so that it does not expire.
    let complete_ms = health::complete_renewal_ms(&job.before);
    let renewed = store::renew_object_lock(access, &job.repository.folder, complete_ms);
    let (mut survey, cleaned) = surveyed?;
    let deleted = survey.drop_deleted(&job)?;
    let verified = match &cleaned {
        // The deletions of another prune would look like damage.
        Err(error) if error.code == Code::RepositoryLocked => Ok(()),
        _ => damage::verify(&job, &mut survey),
    };
    if !job.settings.read_only() {
        hints::refresh(&job.store, &job.repository);
    }
    let renewed_ms = *renewed.as_ref().unwrap_or(&complete_ms);
    let (damage, failure) = (
        health::failure(&job, &survey),
        cleaned
            .and(verified)
            .and(renewed)
            .err()
            .or_else(|| health::config_failure(&survey)),
    );
    let newest = survey.backups().next().map(|backup| backup.id.clone());
    let result = BackupJobResult {
        deleted: u32::try_from(deleted).unwrap_or(u32::MAX),
        newest_backup: newest.unwrap_or_default(),
        ..BackupJobResult::default()
    };
    if job.work.health.is_none() {
        return damage.or(failure).map_or(Ok(result), Err);
    }
    let newest_intact = survey
        .backups()
        .find(|backup| !survey.is_damaged(&backup.id))
        .cloned();
    Ok(BackupJobResult {
        health: Some(health::report(&job, &survey, renewed_ms)?),
        // `health` shows the damage anyway, which must not hide an incomplete verification or prune.
        failure: failure.or(damage).map(Into::into),
        newest_intact,
        ..result
    })
}

/// Changes the protection of backups, deletes backups, and frees their space.
fn clean(job: &Job<'_>, survey: &mut Survey) -> Result<(), ApiError> {
    protection::read(job, survey)?;
    if job.restriction().is_some() {
        return Ok(());
    }
    store::remove_leftovers(job.access, &job.repository.folder)?;
    protection::write(job, survey)?;
    if !job.may_delete() {
        return Ok(());
    }
    let doomed = selection::doomed(job, survey)?;
    protection::refuse_marked(job, &doomed)?;
    survey.doomed = doomed;
    survey
        .missing
        .retain(|id| survey.protected.contains(id) || !selection::accepts_loss(job, id));
    prune::delete_doomed(job, survey)
}
