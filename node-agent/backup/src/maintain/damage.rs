//! Finds the backups that do not restore, and abandons damaged generations.
//!
//! `restic check` tells only that something is wrong. The code that restores decides which backups it affects.

use drover_proto::ApiError;

use super::job::Job;
use super::survey::{Generation, Survey};
use super::verify::{check, subset};
use crate::format::id::Id;
use crate::format::split_damage;
use crate::store::FileKind;
use crate::{catalog, restore};

/// How much of a generation is read.
#[derive(Clone, Copy, PartialEq)]
enum Depth {
    /// The trees of all backups.
    Trees,
    /// The trees and blocks of the backups that count as damaged, which may have been repaired.
    DamagedData,
    /// The trees and blocks of all backups.
    AllData,
}

/// Finds lost and truncated files. It precedes all deletions, so that a damaged backup displaces no intact one.
pub(super) fn inspect(job: &Job<'_>, survey: &mut Survey) -> Result<(), ApiError> {
    for generation in &mut survey.generations {
        // Only the trees show an index file that is lost together with all of its packs.
        if !generation.listing.backups.is_empty() {
            examine(job, generation, Depth::Trees)?;
            note_lost_copies(job, generation)?;
        }
        // A full or read-only store has kept an earlier job from abandoning it, so newer backups may have inherited the damage.
        if generation.fault.is_none() && !generation.damaged.is_empty() && abandon(job, generation) {
            examine(job, generation, Depth::AllData)?;
        } else if job.work.delete_damaged {
            examine(job, generation, Depth::DamagedData)?;
        }
        abandon_if_faulty(job, generation);
    }
    Ok(())
}

/// Verifies the requested part of each generation that has backups.
pub(super) fn verify(job: &Job<'_>, survey: &mut Survey) -> Result<(), ApiError> {
    let mut outcome = Ok(());
    for generation in &mut survey.generations {
        if job.work.verify_parts > 0 && !generation.listing.backups.is_empty() {
            outcome = outcome.and(verify_generation(job, generation));
            abandon_if_faulty(job, generation);
        }
    }
    outcome
}

/// Records damage that a prune has met.
pub(super) fn note(job: &Job<'_>, generation: &mut Generation, fault: ApiError) -> Result<(), ApiError> {
    generation.fault = Some(fault);
    abandon_if_faulty(job, generation);
    examine(job, generation, Depth::Trees)
}

fn verify_generation(job: &Job<'_>, generation: &mut Generation) -> Result<(), ApiError> {
    let (part, parts) = (job.work.verify_part, job.work.verify_parts);
    // restic cannot read a part of a broken repository. So that is read whole: when it breaks, and then once in each cycle.
    let is_due = part == parts || (generation.is_current && job.before.damaged.is_empty());
    if generation.fault.is_some() {
        return if is_due {
            examine(job, generation, Depth::AllData)
        } else {
            Ok(())
        };
    }
    let restic = job.restic(generation.number);
    let Err(fault) = split_damage(check(&restic, Some(&subset(part, parts))))? else {
        return if parts == 1 {
            examine(job, generation, Depth::DamagedData)
        } else {
            Ok(())
        };
    };
    // Until a full store's prune is complete, the index names packs that were deleted on purpose.
    let may_be_intended = job.marker().exists()? && !is_index_complete(generation)?;
    generation.fault = (!may_be_intended).then_some(fault);
    let reads_data = is_due || split_damage(check(&restic, None))?.is_ok();
    examine(
        job,
        generation,
        if reads_data { Depth::AllData } else { Depth::Trees },
    )
}

/// Keeps restic from pruning beside a lost copy of a blob. It would count that copy as kept, and may drop the last real one.
fn note_lost_copies(job: &Job<'_>, generation: &mut Generation) -> Result<(), ApiError> {
    let is_pruned = generation.is_current && job.may_delete() && job.restriction().is_none();
    if is_pruned
        && generation.fault.is_none()
        && let Some(repository) = &generation.repository
    {
        let snapshots = generation
            .snapshots
            .iter()
            .filter_map(|name| Id::parse(name))
            .collect();
        generation.fault =
            split_damage(restore::check_used_packs(repository, &snapshots, job.scratch))?.err();
    }
    Ok(())
}

fn is_index_complete(generation: &Generation) -> Result<bool, ApiError> {
    match &generation.repository {
        Some(repository) if !generation.listing.backups.is_empty() => {
            // An index that is lost together with all packs names exactly the packs that are left.
            Ok(!repository.list(FileKind::Index)?.is_empty() && restore::is_index_complete(repository)?)
        }
        _ => Ok(true),
    }
}

/// Updates `generation.damaged`. A backup leaves it only after all of its data was read.
fn examine(job: &Job<'_>, generation: &mut Generation, depth: Depth) -> Result<(), ApiError> {
    let mut backups = generation.listing.backups.clone();
    backups
        .retain(|listed| depth != Depth::DamagedData || generation.damaged.contains_key(&listed.backup.id));
    let Some(repository) = generation.repository.as_ref().filter(|_| !backups.is_empty()) else {
        return Ok(());
    };
    let reads_data = depth != Depth::Trees;
    let found = restore::unrestorable(repository, &backups, reads_data, job.scratch)?;
    if let Some((_, cause)) = found.first() {
        generation.fault.get_or_insert_with(|| cause.clone());
    }
    if reads_data {
        for listed in &backups {
            generation.damaged.remove(&listed.backup.id);
        }
    }
    generation.damaged.extend(found);
    Ok(())
}

fn abandon_if_faulty(job: &Job<'_>, generation: &Generation) {
    if generation.fault.is_some() {
        abandon(job, generation);
    }
}

/// Abandons the newest generation, and returns whether it did. An error must not mask the damage, and the next job retries.
fn abandon(job: &Job<'_>, generation: &Generation) -> bool {
    generation.is_current
        && !job.settings.read_only()
        && catalog::mark_damaged(&job.store, &job.repository, generation.number).is_ok()
}
