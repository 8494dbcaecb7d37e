//! Opens the newest repository generation for writing, and starts a new generation if it is damaged.

use std::collections::BTreeSet;
use std::sync::Arc;

use drover_proto::v1::{RepositoryAccess, VmBackup};
use drover_proto::{ApiError, Code};

use crate::catalog::{self, Listing};
use crate::format::damaged;
use crate::format::id::Id;
use crate::format::snapshot::Snapshot;
use crate::hints::Hint;
use crate::job::Job;
use crate::lock::Lock;
use crate::repository::Repository;
use crate::store::{FileKind, Store};
use crate::writer::Writer;

/// A locked repository.
pub struct Session {
    pub repository: Arc<Repository>,
    pub writer: Writer,
    /// The snapshots and index files that existed when the session began.
    pub listing: Listing,
    pub indexes: Vec<(Id, u64)>,
    /// The damage that made this job start a new generation, if any.
    pub damage: Option<String>,
    sequence: u64,
    checkpoints: Vec<Id>,
    /// All snapshot files, after this session's own changes.
    snapshot_ids: BTreeSet<Id>,
    store: Arc<dyn Store>,
    access: RepositoryAccess,
}

impl Session {
    /// Calls `prepare` and then `work` on the newest generation. If `prepare` finds damage, a new generation is used
    /// instead. If `work` finds damage, the job fails and its retry uses a new generation.
    pub fn run<P, T>(
        job: &Job,
        access: &RepositoryAccess,
        prepare: impl Fn(&mut Self) -> Result<P, ApiError>,
        work: impl FnOnce(Self, P) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let mut generation = catalog::generations(&job.store, access)?.pop().unwrap_or(1);
        let open = |generation, damage| {
            let mut session = Self::open(job, access, generation, damage)?;
            Ok((prepare(&mut session)?, session))
        };
        let (prepared, session) = match open(generation, None) {
            Err(ApiError {
                code: Code::BackupDamaged,
                message,
                ..
            }) => {
                catalog::mark_damaged(&job.store, access, generation)?;
                generation += 1;
                open(generation, Some(message))?
            }
            opened => opened?,
        };
        work(session, prepared).map_err(|mut error| {
            if error.code == Code::BackupDamaged
                && catalog::mark_damaged(&job.store, access, generation).is_ok()
            {
                error.message += "; the next backup reads everything into a new repository";
            }
            error
        })
    }

    fn open(
        job: &Job,
        access: &RepositoryAccess,
        generation: u32,
        damage: Option<String>,
    ) -> Result<Self, ApiError> {
        let repository = Repository::create(&job.store, access, generation)?;
        let lock = Lock::acquire(&repository, job.timing.lock)?;
        let lock =
            lock.ok_or_else(|| damaged(format!("a prune has left repository {} locked", repository.path)))?;
        let snapshot_ids = catalog::snapshot_ids(&repository)?;
        let mut listing = catalog::read(&repository, &snapshot_ids)?;
        if let Some(problem) = listing.problems.pop() {
            return Err(problem);
        }
        if let (Some(uuid), true) = (access.folder.strip_prefix("vms/"), listing.backups.is_empty()) {
            job.store.register_vm(uuid)?;
        }
        let indexes = repository.list(FileKind::Index)?;
        let snapshots = listing.backups.iter().chain(&listing.checkpoints);
        Ok(Self {
            writer: Writer::new(
                repository.clone(),
                lock,
                indexes.iter().map(|(id, _)| *id).collect(),
            ),
            sequence: snapshots.map(|listed| listed.sequence).max().unwrap_or(0),
            checkpoints: listing.checkpoints.iter().map(|listed| listed.id).collect(),
            repository,
            listing,
            indexes,
            damage,
            snapshot_ids,
            store: job.store.clone(),
            access: access.clone(),
        })
    }

    /// Stores a backup or a checkpoint, which replaces all earlier checkpoints.
    pub fn commit(&mut self, mut snapshot: Snapshot) -> Result<VmBackup, ApiError> {
        let exhausted = || {
            damaged(format!(
                "repository {} has no sequence number left",
                self.repository.path
            ))
        };
        self.sequence = self.sequence.checked_add(1).ok_or_else(exhausted)?;
        snapshot.record.sequence = self.sequence;
        let is_checkpoint = snapshot.record.is_checkpoint;
        let (id, backup) = self.writer.commit(snapshot)?;
        for checkpoint in self.checkpoints.drain(..) {
            // An append-only store rejects the deletion; its owner prunes it instead.
            if self.repository.delete(FileKind::Snapshot, checkpoint).is_err() {
                break;
            }
            self.snapshot_ids.remove(&checkpoint);
        }
        self.snapshot_ids.insert(id);
        if is_checkpoint {
            self.checkpoints.push(id);
        } else {
            let hint = Hint {
                generation: backup.generation,
                newest: id,
            };
            hint.save(&*self.store, &self.access, &self.snapshot_ids);
        }
        Ok(backup)
    }
}
