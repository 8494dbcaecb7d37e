//! Selects the snapshots that a job deletes. Does no IO.

use std::collections::BTreeSet;

use drover_proto::ApiError;
use drover_proto::backups::id_text;

use super::job::Job;
use super::survey::{Generation, Survey};
use super::{protection, retention};
use crate::catalog::{self, ListedBackup};

/// Tolerated clock skew.
const CLOCK_TOLERANCE_MS: u64 = 5 * 60_000;
const DAY_MS: u64 = 24 * 3_600_000;
/// Age after which a checkpoint is deleted to free its space.
const CHECKPOINT_AGE_MS_MAX: u64 = 7 * DAY_MS;

/// The file names of the snapshots of the backups to delete.
pub(super) fn doomed(job: &Job<'_>, survey: &Survey) -> Result<BTreeSet<String>, ApiError> {
    let mut doomed = BTreeSet::new();
    for id in &job.work.delete {
        if survey.protected.contains(id) {
            return Err(protection::refusal(id));
        }
        // Treat an absent backup as deleted by an earlier attempt, since the controller has seen it. Do not if the store
        // has no repository at all, because its storage may be unavailable.
        if survey.generations.is_empty() && !survey.missing.contains(id) {
            return Err(catalog::not_found(&job.repository, id));
        }
        doomed.extend(survey.find(id).cloned());
    }
    if job.work.delete_damaged {
        // The user has agreed to lose only the backups that were shown as damaged, and only if they still are.
        let shown = job.before.damaged.iter().copied().map(id_text);
        let confirmed = shown.filter(|id| survey.is_damaged(id) && !survey.protected.contains(id));
        doomed.extend(confirmed.filter_map(|id| survey.find(&id).cloned()));
    }
    // Neither protected backups nor those that the user deletes count towards the retention.
    let listed = survey
        .generations
        .iter()
        .flat_map(|generation| &generation.listing.backups);
    let mut others: Vec<_> = listed
        .filter(|listed| !doomed.contains(&listed.snapshot))
        .collect();
    others.retain(|listed| !survey.protected.contains(&listed.backup.id));
    if !has_vm_expired(job, survey) {
        others = beyond_retention(job, survey, &others)?;
    }
    doomed.extend(others.iter().map(|listed| listed.snapshot.clone()));
    Ok(doomed)
}

/// Whether the user gives up a missing backup. `delete_damaged` covers only the losses that were shown.
pub(super) fn accepts_loss(job: &Job<'_>, id: &str) -> bool {
    let mut shown = job.before.missing.iter().chain(&job.before.damaged);
    job.work.delete.iter().any(|deleted| deleted == id)
        || (job.work.delete_damaged && shown.any(|number| id_text(*number) == id))
}

/// Whether the store confirms that the backups of a deleted VM have expired. Another cluster may be running the VM.
fn has_vm_expired(job: &Job<'_>, survey: &Survey) -> bool {
    let (kept_ms, now_ms) = (
        u64::from(job.settings.expire_deleted_days()) * DAY_MS,
        job.now_ms(),
    );
    let is_old = |listed: &&ListedBackup| now_ms.saturating_sub(listed.backup.time_ms) >= kept_ms;
    // Counting the files also rules out unreadable snapshots, which may be recent.
    let is_all_old = |Generation {
                          listing, snapshots, ..
                      }: &Generation| {
        let old = listing.backups.iter().chain(&listing.checkpoints).filter(is_old);
        old.count() == snapshots.len()
    };
    kept_ms > 0
        && survey
            .backups()
            .next()
            .is_some_and(|newest| newest.id == job.work.expire_through)
        && survey.generations.iter().all(is_all_old)
}

/// Applies the retention to the intact backups alone. A damaged one ends when it would have, but only after a newer intact one.
fn beyond_retention<'a>(
    job: &Job<'_>,
    survey: &Survey,
    backups: &[&'a ListedBackup],
) -> Result<Vec<&'a ListedBackup>, ApiError> {
    let expired = |backups: &[&ListedBackup]| {
        let described: Vec<_> = backups.iter().map(|listed| &listed.backup).collect();
        let now_ms = job.now_ms() + CLOCK_TOLERANCE_MS;
        retention::expired(&described, &job.work.retention, &job.work.verified_backup, now_ms)
    };
    let is_intact = |listed: &&ListedBackup| !survey.is_damaged(&listed.backup.id);
    let intact: Vec<_> = backups.iter().copied().filter(is_intact).collect();
    let newest_intact = backups.iter().position(is_intact).unwrap_or(usize::MAX);
    let superseded = expired(backups)?
        .into_iter()
        .filter(|position| *position > newest_intact);
    let damaged = superseded
        .map(|position| backups[position])
        .filter(|listed| !is_intact(listed));
    let all = expired(&intact)?
        .into_iter()
        .map(|position| intact[position])
        .chain(damaged);
    Ok(all
        .filter(|listed| listed.backup.id != job.work.last_good_backup)
        .collect())
}

/// The file names of the checkpoints from which no backup will resume.
pub(super) fn old_checkpoints(job: &Job<'_>, generation: &Generation) -> Vec<String> {
    let newest = generation.listing.backups.first().map(|listed| listed.sequence);
    let is_old = |checkpoint: &&ListedBackup| {
        !generation.is_current
            || newest.is_some_and(|newest| newest > checkpoint.sequence)
            || job.now_ms().saturating_sub(checkpoint.backup.time_ms) > CHECKPOINT_AGE_MS_MAX
    };
    let old = generation.listing.checkpoints.iter().filter(is_old);
    old.map(|listed| listed.snapshot.clone()).collect()
}
