//! Turns a job's findings into its report.

use std::collections::BTreeSet;

use drover_proto::backups::{HEALTH_IDS_MAX, id_number};
use drover_proto::v1::{BackupHealth, BackupUsage};
use drover_proto::{ApiError, Code};

use super::job::Job;
use super::survey::{Survey, id_of};
use crate::format::damaged;

/// Maximum number of IDs of each kind that a message names.
const NAMED_MAX: usize = 3;

pub(super) fn report(
    job: &Job<'_>,
    survey: &Survey,
    locks_renewed_ms: u64,
) -> Result<BackupHealth, ApiError> {
    let mut stored_bytes = 0_u64;
    for generation in &survey.generations {
        stored_bytes = stored_bytes.saturating_add(job.stored_bytes(generation.number)?);
    }
    let unused_before = job.before.usage.as_ref().map_or(0, |usage| usage.unused_bytes);
    let present = present(job, survey);
    let (present, missing) = (present.iter().copied(), survey.missing.iter().map(String::as_str));
    Ok(BackupHealth {
        known: numbers(present.clone()),
        damaged: numbers(present.clone().filter(|id| survey.is_damaged(id))),
        missing: numbers(missing.clone()),
        protected: numbers(present.chain(missing).filter(|id| survey.protected.contains(*id))),
        damage: cause(survey).cloned().map(Into::into),
        usage: Some(BackupUsage {
            stored_bytes,
            unused_bytes: survey.unused_bytes.unwrap_or(unused_before).min(stored_bytes),
        }),
        locks_renewed_ms,
    })
}

/// When Object Lock was renewed for all files, or 0. A renewal skips deleted files, which return with their old date and lock.
pub(super) fn complete_renewal_ms(health: &BackupHealth) -> u64 {
    if health.missing.is_empty() && health.damaged.is_empty() {
        health.locks_renewed_ms
    } else {
        0
    }
}

/// The `backup_damaged` with which the job fails, if any.
pub(super) fn failure(job: &Job<'_>, survey: &Survey) -> Option<ApiError> {
    let mut findings = Vec::new();
    let verifies = job.work.verify_parts > 0;
    if let Some(cause) = cause(survey).filter(|_| verifies) {
        let mut ids = present(job, survey);
        ids.retain(|id| survey.is_damaged(id));
        findings.push(format!("{}: {}", describe(&ids, "damaged"), cause.message));
    }
    if !survey.missing.is_empty() && (verifies || job.work.prune) {
        let ids: Vec<_> = survey.missing.iter().map(String::as_str).collect();
        findings.push(format!("{}, so no space is freed", describe(&ids, "missing")));
    }
    if !findings.is_empty() && survey.missing.iter().any(|id| survey.protected.contains(id)) {
        findings.push("a protected backup is given up only after `ctl backup unprotect`".to_owned());
    }
    let has_health = job.work.health.is_some();
    if findings.is_empty() {
        // Without `health`, only a failure tells the cluster that a generation was abandoned.
        return survey.generations.first()?.fault.clone().filter(|_| !has_health);
    }
    let command = if has_health { "prune --damaged" } else { "delete" };
    Some(damaged(format!(
        "{}; put the store's files back, or take a new backup and run `ctl backup {command}`",
        findings.join("; ")
    )))
}

/// The failure for a `config` that could not be mended. It is not `backup_damaged`, because the backups still restore.
pub(super) fn config_failure(survey: &Survey) -> Option<ApiError> {
    let mut used = survey
        .generations
        .iter()
        .filter(|generation| !generation.listing.backups.is_empty());
    let fault = used.find_map(|generation| generation.config_fault.as_ref())?;
    let message = format!(
        "{}; restores work, but restic cannot read these backups; put the file back, or delete it and verify while the \
             store is writable",
        fault.message
    );
    Some(ApiError::new(Code::StoreRefused, message))
}

/// The IDs of the backups in the store: the newest first, and then those without a readable snapshot.
fn present<'a>(job: &Job<'_>, survey: &'a Survey) -> Vec<&'a str> {
    let was_known = |id: &str| id_number(id).is_some_and(|number| job.before.known.contains(&number));
    let by_name = survey.snapshots().map(|snapshot| id_of(snapshot));
    let by_name =
        by_name.filter(|id| survey.is_damaged(id) || survey.protected.contains(*id) || was_known(id));
    let mut seen = BTreeSet::new();
    let ids = survey.backups().map(|backup| backup.id.as_str()).chain(by_name);
    ids.filter(|id| seen.insert(*id)).collect()
}

/// The damage in the newest generation that has a damaged backup.
fn cause(survey: &Survey) -> Option<&ApiError> {
    survey
        .generations
        .iter()
        .find_map(|generation| generation.damaged.values().next())
}

fn numbers<'a>(ids: impl Iterator<Item = &'a str>) -> Vec<u32> {
    ids.filter_map(id_number).take(HEALTH_IDS_MAX).collect()
}

fn describe(ids: &[&str], state: &str) -> String {
    let (named, rest) = ids.split_at(ids.len().min(NAMED_MAX));
    let (named, more) = (named.join(", "), if rest.is_empty() { "" } else { " and others" });
    match ids.len() {
        1 => format!("backup {named} is {state}"),
        count => format!("{count} backups are {state} ({named}{more})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_locks_are_renewed_after_a_loss() {
        for (missing, damaged, expected) in [(vec![], vec![], 5), (vec![1], vec![], 0), (vec![], vec![1], 0)]
        {
            let mut health = BackupHealth::default();
            (health.missing, health.damaged, health.locks_renewed_ms) = (missing, damaged, 5);
            assert_eq!(complete_renewal_ms(&health), expected);
        }
    }
}
