//! Deletes backups, frees their space, extends Object Lock, and verifies.
//!
//! Only the newest generation is pruned. An older one may be damaged or locked for ever, so its snapshots are deleted without
//! restic, and its data with its last snapshot. Its key stays, because generations are found by probing their numbers.

mod limits;
mod restic;
mod retention;
mod unpruned;
mod verify;

use std::path::Path;
use std::sync::Arc;

use drover_proto::v1::{BackupJobResult, MaintainBackups, RepositoryAccess, StoreAccess, WorkerMaintain};
use drover_proto::{ApiError, Code};

use self::restic::Restic;
use self::unpruned::Marker;
use crate::catalog::{self, ListedBackup, Listing};
use crate::lock;
use crate::repository::Repository;
use crate::store::{self, FileKind, Store};
use crate::tasks::map_in_parallel;

/// Tolerated clock skew.
const CLOCK_TOLERANCE_MS: u64 = 5 * 60_000;
/// Age after which a checkpoint is deleted to free its space.
const CHECKPOINT_AGE_MS_MAX: u64 = 7 * 24 * 3_600_000;
const SNAPSHOTS_PER_COMMAND: usize = 1000;
const THREADS: usize = 8;
/// The limit on repacking bounds restic's memory, its time, and the space that it needs.
const PRUNE: [&str; 3] = ["prune", "--max-unused=10%", "--max-repack-size=16G"];
/// restic repacks before it deletes any pack that an index lists, so a full store needs a run without repacking.
const PRUNE_FULL_STORE: [&str; 2] = ["prune", "--max-repack-size=0"];

/// Does a job's work in the generations of one VM. `scratch` is a folder for restic's cache.
///
/// # Errors
/// Store errors, `backup_not_found`, `repository_locked`, `backup_unsupported` without restic, and `backup_damaged`,
/// after which the next backup begins a new generation.
pub fn run(
    access: &StoreAccess,
    request: &WorkerMaintain,
    scratch: &Path,
) -> Result<BackupJobResult, ApiError> {
    let job = Job {
        access,
        store: store::open(access)?,
        repository: request.repository.clone().unwrap_or_default(),
        work: request.work.clone().unwrap_or_default(),
        scratch,
    };
    let (part, parts) = (job.work.verify_part, job.work.verify_parts);
    if parts > 0 && !(1..=parts).contains(&part) {
        let message = format!("verify_part is {part}, expected 1 to {parts}");
        return Err(ApiError::new(Code::InvalidArgument, message).field("verify_part"));
    }
    let cleaned = job.clean();
    // Extend Object Lock even if pruning failed, so that it does not expire.
    let extended = store::extend_object_lock(access, &job.repository.folder);
    let (generations, deleted) = cleaned.map_err(|error| job.verify_despite(error))?;
    job.verify(&generations)?;
    extended?;
    let newest = backups(&generations).next().map(|listed| &listed.backup);
    Ok(BackupJobResult {
        backup: None,
        deleted: u32::try_from(deleted).unwrap_or(u32::MAX),
        newest_backup: newest.map(|backup| backup.id.clone()).unwrap_or_default(),
    })
}

struct Job<'a> {
    access: &'a StoreAccess,
    store: Arc<dyn Store>,
    repository: RepositoryAccess,
    work: MaintainBackups,
    scratch: &'a Path,
}

struct Generation {
    number: u32,
    is_current: bool,
    listing: Listing,
}

/// All backups, most recently taken first.
fn backups(generations: &[Generation]) -> impl Iterator<Item = &ListedBackup> {
    generations
        .iter()
        .flat_map(|generation| &generation.listing.backups)
}

impl Job<'_> {
    fn restic(&self, generation: u32) -> Restic<'_> {
        Restic {
            access: self.access,
            store: &*self.store,
            repository: catalog::path(&self.repository, generation),
            password: &self.repository.password,
            scratch: self.scratch,
        }
    }

    fn marker(&self) -> Marker<'_> {
        Marker {
            store: &*self.store,
            folder: &self.repository.folder,
        }
    }

    /// Whether the job may delete data. The controllers block restores during such a job, but not during verification.
    fn may_delete(&self) -> bool {
        !self.work.retention.is_empty() || !self.work.delete.is_empty()
    }

    fn note_damage<T>(&self, generation: u32, outcome: Result<T, ApiError>) -> Result<T, ApiError> {
        if outcome
            .as_ref()
            .is_err_and(|error| error.code == Code::BackupDamaged)
        {
            // Ignore errors, so that a full store does not mask the damage. The next verification retries.
            let _ = catalog::mark_damaged(&self.store, &self.repository, generation);
        }
        outcome
    }

    fn verify(&self, generations: &[Generation]) -> Result<(), ApiError> {
        let (part, parts) = (self.work.verify_part, self.work.verify_parts);
        // Verify the generation that holds the newest backup, because the newest generation may still be empty.
        let Some(newest) = backups(generations).next().filter(|_| parts > 0) else {
            return Ok(());
        };
        let generation = newest.backup.generation;
        let verdict = verify::check(&self.restic(generation), Some(&verify::subset(part, parts)));
        self.note_damage(generation, verdict)
    }

    /// Verifies after the cleaning has failed. Returns the damage if there is any, and otherwise `failure`.
    fn verify_despite(&self, failure: ApiError) -> ApiError {
        // Skip verifying a locked repository, because the deletions of another prune would look like damage.
        if self.work.verify_parts == 0 || matches!(failure.code, Code::BackupDamaged | Code::RepositoryLocked)
        {
            return failure;
        }
        match self.survey().and_then(|generations| self.verify(&generations)) {
            Err(damage) if damage.code == Code::BackupDamaged => damage,
            _ => failure,
        }
    }

    /// The generations, the newest first.
    fn survey(&self) -> Result<Vec<Generation>, ApiError> {
        let numbers = catalog::generations(&self.store, &self.repository)?;
        let mut generations = Vec::new();
        for &number in numbers.iter().rev() {
            let is_current = numbers.last() == Some(&number);
            let listing = match catalog::backups(&self.store, &self.repository, number) {
                Ok(listing) if is_current && !listing.problems.is_empty() => Err(listing.problems[0].clone()),
                Err(error) if !is_current && error.code == Code::BackupDamaged => continue,
                listing => listing,
            };
            let listing = self.note_damage(number, listing)?;
            generations.push(Generation {
                number,
                is_current,
                listing,
            });
        }
        Ok(generations)
    }

    /// The earlier of the cluster's time and this host's, so that one clock that is ahead does no harm.
    fn now_ms(&self) -> u64 {
        let own_ms = u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or(0);
        self.work.time_ms.min(own_ms) + CLOCK_TOLERANCE_MS
    }

    /// Returns the generations after the cleanup, and the number of deleted backups.
    fn clean(&self) -> Result<(Vec<Generation>, usize), ApiError> {
        let mut generations = self.survey()?;
        if self.access.store.as_ref().is_some_and(|store| store.append_only) {
            if let Some(backup) = self.work.delete.first() {
                let message = format!(
                    "backup {backup:?} cannot be deleted, because its store is append-only; run `restic forget` on the server"
                );
                return Err(ApiError::new(Code::StoreRefused, message));
            }
            return Ok((generations, 0));
        }
        let doomed = self.doomed(&generations)?;
        store::remove_leftovers(self.access, &self.repository.folder)?;
        if !self.may_delete() {
            return Ok((generations, 0));
        }
        // Clean old generations first, because deleting from them needs no free space.
        for generation in generations.iter_mut().rev() {
            let own = doomed.iter().filter(|(number, _)| *number == generation.number);
            let own: Vec<&str> = own.map(|(_, snapshot)| snapshot.as_str()).collect();
            let snapshots: Vec<&str> = own
                .iter()
                .copied()
                .chain(self.old_checkpoints(generation))
                .collect();
            if generation.is_current {
                self.note_damage(generation.number, self.forget(generation.number, &snapshots))?;
            } else {
                self.dismantle(generation.number, &snapshots)?;
            }
            generation
                .listing
                .backups
                .retain(|listed| !own.contains(&listed.snapshot.as_str()));
        }
        Ok((generations, doomed.len()))
    }

    /// The generation and the snapshot of each backup to delete.
    fn doomed(&self, generations: &[Generation]) -> Result<Vec<(u32, String)>, ApiError> {
        let mut doomed = Vec::new();
        for backup in &self.work.delete {
            match self.find(generations, backup) {
                // Treat a missing backup as deleted by an earlier attempt, since the controller has seen it. Do not if
                // the store has no repository at all, because its storage may be unavailable.
                Err(error) if error.code == Code::BackupNotFound && !generations.is_empty() => {}
                found => doomed.push(found?),
            }
        }
        // Backups that the user deletes must not count towards the retention.
        let others: Vec<_> = backups(generations)
            .filter(|listed| !self.work.delete.contains(&listed.backup.id))
            .collect();
        let described: Vec<_> = others.iter().map(|listed| &listed.backup).collect();
        let expired = retention::expired(
            &described,
            &self.work.retention,
            &self.work.verified_backup,
            self.now_ms(),
        )?;
        let expired = expired.into_iter().map(|position| others[position]);
        let expired = expired.filter(|listed| listed.backup.id != self.work.last_good_backup);
        doomed.extend(expired.map(|listed| (listed.backup.generation, listed.snapshot.clone())));
        doomed.sort_unstable();
        doomed.dedup();
        Ok(doomed)
    }

    /// Searches by file name, so that a backup whose snapshot is damaged can be deleted too.
    fn find(&self, generations: &[Generation], backup: &str) -> Result<(u32, String), ApiError> {
        for generation in generations {
            let files = self.store.list(
                &catalog::path(&self.repository, generation.number),
                FileKind::Snapshot,
            )?;
            if let Some(file) = files.into_iter().find(|file| file.name.get(..8) == Some(backup)) {
                return Ok((generation.number, file.name));
            }
        }
        Err(catalog::not_found(&self.repository, backup))
    }

    fn old_checkpoints<'a>(&self, generation: &'a Generation) -> Vec<&'a str> {
        let newest = generation.listing.backups.first().map(|listed| listed.sequence);
        let is_old = |checkpoint: &&ListedBackup| {
            !generation.is_current
                || newest.is_some_and(|newest| newest > checkpoint.sequence)
                || self.now_ms().saturating_sub(checkpoint.backup.time_ms) > CHECKPOINT_AGE_MS_MAX
        };
        let old = generation.listing.checkpoints.iter().filter(is_old);
        old.map(|listed| listed.snapshot.as_str()).collect()
    }

    fn forget(&self, generation: u32, snapshots: &[&str]) -> Result<(), ApiError> {
        if snapshots.is_empty() && !self.marker().exists()? {
            return Ok(());
        }
        let restic = self.restic(generation);
        catalog::remove_stale_locks(&self.store, &self.repository, generation)?;
        self.marker().set()?;
        let forgets = snapshots
            .chunks(SNAPSHOTS_PER_COMMAND)
            .map(|some| [&["forget"][..], some].concat());
        for arguments in forgets.chain([PRUNE.to_vec()]) {
            let outcome = match restic.run(&arguments, |_| false) {
                Err(failure) if failure.error.code == Code::StoreFull && arguments == PRUNE => {
                    restic.run(&PRUNE_FULL_STORE, |_| false)
                }
                outcome => outcome,
            };
            let Err(failure) = outcome else {
                continue;
            };
            // Remove the lock of a killed restic now, because only this host can tell that the process is dead.
            if let Some(pid) = failure.pid {
                let repository = Repository::open(&self.store, &self.repository, generation)?;
                lock::remove_of_child(&repository, pid)?;
            }
            if failure.error.code == Code::StoreUnreachable {
                verify::check(&restic, None)?;
            }
            return Err(failure.error);
        }
        // Check that the snapshots are gone, because restic 0.14 only warns about a snapshot that it cannot load.
        let left = self.store.list(&restic.repository, FileKind::Snapshot)?;
        match left.iter().find(|file| snapshots.contains(&file.name.as_str())) {
            Some(file) => {
                let message = format!(
                    "restic has not deleted snapshot {:.8} of repository {}; try again",
                    file.name, restic.repository
                );
                Err(ApiError::new(Code::StoreUnreachable, message))
            }
            None => self.marker().clear(),
        }
    }

    /// Deletes snapshots of an abandoned generation, and its data if no snapshot is left.
    fn dismantle(&self, generation: u32, snapshots: &[&str]) -> Result<(), ApiError> {
        let path = catalog::path(&self.repository, generation);
        for snapshot in snapshots {
            self.store.delete(&path, FileKind::Snapshot, snapshot)?;
        }
        let is_empty = || {
            self.store
                .list(&path, FileKind::Snapshot)
                .map(|files| files.is_empty())
        };
        for kind in [FileKind::Index, FileKind::Pack] {
            if !is_empty()? {
                break;
            }
            let files = self.store.list(&path, kind)?;
            // Recheck that no snapshot is left, because some REST servers return empty listings while their storage fails.
            if !files.is_empty() && is_empty()? {
                map_in_parallel(&files, THREADS, |file| self.store.delete(&path, kind, &file.name))?;
            }
        }
        Ok(())
    }
}
