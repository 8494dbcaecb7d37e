//! Deletes snapshots, and frees their space.
//!
//! restic prunes only the newest generation. An older one may be damaged or locked for ever, so its snapshots are deleted without
//! restic, and its data with its last snapshot. Its key stays, because generations are found by probing their numbers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::{ApiError, Code};

use super::job::{Job, THREADS};
use super::restic::Failure;
use super::survey::Survey;
use super::{damage, selection, verify};
use crate::format::id::Id;
use crate::format::split_damage;
use crate::job::Timing;
use crate::lock::{self, Lock, LockTiming};
use crate::repository::Repository;
use crate::restore;
use crate::store::FileKind;
use crate::tasks::map_in_parallel;

const SNAPSHOTS_PER_COMMAND: usize = 1000;
/// Number of packs that are deleted without a lock before the job looks for other writers again.
const PACKS_PER_CHECK: usize = 64;
/// restic repacks before it deletes any pack that an index lists, so a full store needs a run without repacking.
const PRUNE_FULL_STORE: [&str; 2] = ["prune", "--max-repack-size=0"];
const GIB: u64 = 1 << 30;

/// Deletes the doomed backups and old checkpoints.
pub(super) fn delete_doomed(job: &Job<'_>, survey: &mut Survey) -> Result<(), ApiError> {
    // The data of a missing backup looks unused, but is needed if its snapshot is put back.
    let frees_data = survey.missing.is_empty();
    // Clean old generations first, because deleting from them needs no free space.
    for generation in survey.generations.iter_mut().rev() {
        let mut doomed = &generation.snapshots & &survey.doomed;
        doomed.extend(selection::old_checkpoints(job, generation));
        let deletion = Deletion {
            job,
            generation: generation.number,
            kept: &generation.snapshots - &doomed,
            doomed: doomed.into_iter().collect(),
            frees_data,
        };
        match generation.repository.clone().filter(|_| generation.is_current) {
            None => deletion.dismantle()?,
            Some(repository) if generation.fault.is_some() => {
                lock::remove_stale(&repository)?;
                deletion.require_unlocked()?;
                deletion.dismantle()?;
            }
            Some(repository) => match split_damage(deletion.forget_and_prune(&repository))? {
                Ok(unused_bytes) => survey.unused_bytes = unused_bytes,
                Err(fault) => {
                    damage::note(job, generation, fault.clone())?;
                    return Err(fault);
                }
            },
        }
    }
    Ok(())
}

/// The work in one generation.
struct Deletion<'a> {
    job: &'a Job<'a>,
    generation: u32,
    /// File names of the snapshots that are deleted, and of all others.
    doomed: Vec<String>,
    kept: BTreeSet<String>,
    frees_data: bool,
}

impl Deletion<'_> {
    /// Returns the unused bytes that are left, if restic has counted them.
    fn forget_and_prune(&self, repository: &Arc<Repository>) -> Result<Option<u64>, ApiError> {
        let marker = self.job.marker();
        if self.doomed.is_empty() && !self.job.work.prune && !marker.exists()? {
            return Ok(None);
        }
        lock::remove_stale(repository)?;
        marker.set()?;
        let has_space = unless_full(self.forget(repository))?.is_some();
        if !has_space {
            self.require_unlocked()?;
            self.delete(FileKind::Snapshot, &self.doomed)?;
            marker.set()?;
        }
        // restic 0.14 only warns about a snapshot that it cannot load.
        self.require_only_kept()?;
        if !self.frees_data {
            return Ok(None);
        }
        let pruned = if has_space {
            unless_full(self.prune(repository))?
        } else {
            None
        };
        let output = pruned.map_or_else(|| self.prune_full_store(repository), Ok)?;
        let unused_bytes = unused_bytes(&output);
        if !is_behind(unused_bytes.unwrap_or(0), self.job.stored_bytes(self.generation)?) {
            marker.clear()?;
        }
        Ok(unused_bytes)
    }

    fn forget(&self, repository: &Arc<Repository>) -> Result<(), ApiError> {
        try_lock(repository)?;
        for some in self.doomed.chunks(SNAPSHOTS_PER_COMMAND) {
            let arguments: Vec<_> = ["forget"]
                .into_iter()
                .chain(some.iter().map(String::as_str))
                .collect();
            self.run(repository, &arguments)?;
        }
        Ok(())
    }

    /// Returns restic's output.
    fn prune(&self, repository: &Repository) -> Result<String, ApiError> {
        let limit = repack_limit(self.job.stored_bytes(self.generation)?);
        let pruned = unless_full(self.run(repository, &["prune", "--max-unused=10%", &limit]))?;
        pruned.map_or_else(|| self.run(repository, &PRUNE_FULL_STORE), Ok)
    }

    /// Prunes a store that has no room for restic's lock or its new index, by deleting entirely unused packs first.
    fn prune_full_store(&self, repository: &Arc<Repository>) -> Result<String, ApiError> {
        let marker = self.job.marker();
        self.require_unlocked()?;
        let kept = self.kept.iter().filter_map(|name| Id::parse(name)).collect();
        // If a snapshot cannot be followed, no pack counts as unused.
        let unused =
            split_damage(restore::unused_packs(repository, &kept, self.job.scratch))?.unwrap_or_default();
        let unused: Vec<_> = unused.iter().map(Id::to_string).collect();
        for some in unused.chunks(PACKS_PER_CHECK) {
            self.require_unlocked()?;
            self.require_only_kept()?;
            self.delete(FileKind::Pack, some)?;
            marker.set()?;
        }
        // The marker may have taken the last room, which restic needs to delete the packs of a failed backup.
        if unless_full(try_lock(repository))?.is_none() {
            marker.clear()?;
        }
        let pruned = try_lock(repository).and_then(|()| self.prune(repository));
        let marked = marker.set();
        pruned.and_then(|output| marked.map(|()| output))
    }

    fn run(&self, repository: &Repository, arguments: &[&str]) -> Result<String, ApiError> {
        let restic = self.job.restic(self.generation);
        restic.output(arguments).or_else(|Failure { error, pid, .. }| {
            // Remove the lock of a killed restic now, because only this host can tell that the process is dead.
            if let Some(pid) = pid {
                lock::remove_of_child(repository, pid)?;
            }
            if error.code == Code::StoreUnreachable {
                verify::check(&restic, None)?;
            }
            Err(error)
        })
    }

    /// Deletes snapshots of an abandoned generation, and its data if no snapshot is left.
    fn dismantle(&self) -> Result<(), ApiError> {
        self.delete(FileKind::Snapshot, &self.doomed)?;
        if !self.frees_data || !self.kept.is_empty() {
            return Ok(());
        }
        for kind in [FileKind::Index, FileKind::Pack] {
            let files = self.job.names(self.generation, kind)?;
            // Recheck that no snapshot is left, because some REST servers return empty listings while their storage fails.
            if !files.is_empty() {
                self.require_only_kept()?;
                self.delete(kind, &files)?;
            }
        }
        Ok(())
    }

    fn delete(&self, kind: FileKind, names: &[String]) -> Result<(), ApiError> {
        let path = self.job.path(self.generation);
        map_in_parallel(names, THREADS, |name| self.job.store.delete(&path, kind, name)).map(drop)
    }

    fn require_unlocked(&self) -> Result<(), ApiError> {
        if self.job.names(self.generation, FileKind::Lock)?.is_empty() {
            return Ok(());
        }
        let path = self.job.path(self.generation);
        let message = format!("repository {path} is locked by another process; try again later");
        Err(ApiError::new(Code::RepositoryLocked, message))
    }

    /// Fails unless the store lists exactly the snapshots that the job has decided to keep.
    fn require_only_kept(&self) -> Result<(), ApiError> {
        let listed = BTreeSet::from_iter(self.job.names(self.generation, FileKind::Snapshot)?);
        let Some(snapshot) = listed.symmetric_difference(&self.kept).next() else {
            return Ok(());
        };
        let state = if listed.contains(snapshot) { "has" } else { "lacks" };
        let path = self.job.path(self.generation);
        let message = format!(
            "repository {path} unexpectedly {state} snapshot {snapshot:.8}, so it is not pruned; try again"
        );
        Err(ApiError::new(Code::StoreUnreachable, message))
    }
}

/// Takes and releases a lock. This fails at once in a full store, where restic would retry for minutes.
fn try_lock(repository: &Arc<Repository>) -> Result<(), ApiError> {
    let timing = LockTiming {
        wait: Duration::ZERO,
        ..Timing::default().lock
    };
    Lock::acquire(repository, timing).map(drop)
}

fn unless_full<T>(outcome: Result<T, ApiError>) -> Result<Option<T>, ApiError> {
    match outcome {
        Err(error) if error.code == Code::StoreFull => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// restic's option that bounds the memory, time and space of one prune. It grows with the repository, like the daily changes.
fn repack_limit(stored_bytes: u64) -> String {
    format!("--max-repack-size={}G", (stored_bytes / 4).div_ceil(GIB).max(16))
}

/// Whether a prune has left so much unused data that the next job must continue.
fn is_behind(unused_bytes: u64, stored_bytes: u64) -> bool {
    unused_bytes > GIB.max(stored_bytes / 10)
}

/// Reads a line such as "unused size after prune: 1.500 GiB (3.00% of remaining size)".
fn unused_bytes(output: &str) -> Option<u64> {
    let mut words = output
        .rsplit_once("unused size after prune:")?
        .1
        .split_whitespace();
    let (number, unit) = (words.next()?, words.next()?);
    let power = ["B", "KiB", "MiB", "GiB", "TiB"]
        .iter()
        .position(|known| *known == unit)?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let thousandths: u64 = format!("{whole}{fraction:0<3.3}").parse().ok()?;
    u64::try_from((u128::from(thousandths) << (10 * power)) / 1000).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn a_quarter_of_a_large_repository_may_be_repacked() {
        assert_eq!(repack_limit(GIB), "--max-repack-size=16G");
        assert_eq!(repack_limit(2048 * GIB), "--max-repack-size=512G");
    }

    #[test]
    fn pruning_continues_above_a_tenth_and_1_gib() {
        assert!(is_behind(11 * GIB, 100 * GIB));
        assert!(!is_behind(9 * GIB, 100 * GIB) && !is_behind(GIB / 2, GIB));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(64) })]

        #[test]
        fn the_unused_size_is_read_in_its_unit(number in 0..1024_u64, noise in "[0-9.é-]{0,30}") {
            let read = |size: String| unused_bytes(&format!("{noise}\nunused size after prune: {size} (1.00%)\n"));
            prop_assert_eq!(read(format!("{number} B")), Some(number));
            prop_assert_eq!(read(format!("{number}.250 GiB")), Some(number * GIB + GIB / 4));
            prop_assert_eq!(read(format!("x{noise} TiB")), None);
            prop_assert_eq!(read(format!("{number}99999999.000 TiB")), None);
        }
    }
}
