//! Reads the keys and snapshots of all generations, and compares them with what the cluster knows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use drover_proto::backups::id_text;
use drover_proto::v1::VmBackup;
use drover_proto::{ApiError, Code};

use super::job::Job;
use crate::catalog::{self, Listing};
use crate::format::id::Id;
use crate::format::{damaged, key, split_damage};
use crate::repository::{Repository, require_key_check};
use crate::store::FileKind;

/// A job's knowledge of one VM's backups. An ID is a `VmBackup.id`.
#[derive(Default)]
pub(super) struct Survey {
    /// The newest first.
    pub generations: Vec<Generation>,
    /// IDs of the backups that the cluster expects, but the store lacks.
    pub missing: Vec<String>,
    /// IDs of the protected backups.
    pub protected: BTreeSet<String>,
    /// File names of the snapshots of the backups that this job deletes.
    pub doomed: BTreeSet<String>,
    /// Size of the data that no backup needs. `None`: this job has not measured it.
    pub unused_bytes: Option<u64>,
}

#[derive(Default)]
pub(super) struct Generation {
    pub number: u32,
    /// Whether this was the newest generation when the job began.
    pub is_current: bool,
    /// `None`: it has no intact key.
    pub repository: Option<Arc<Repository>>,
    pub listing: Listing,
    /// File names of all snapshots, including unreadable ones and those of other programs.
    pub snapshots: BTreeSet<String>,
    /// The first damage that this job has found, which need not affect a backup. restic is not run after that.
    pub fault: Option<ApiError>,
    /// Why restic cannot open this generation, although a restore can.
    pub config_fault: Option<ApiError>,
    /// The cause for each ID that does not restore.
    pub damaged: BTreeMap<String, ApiError>,
}

/// The `VmBackup.id` for a snapshot's file name.
pub(super) fn id_of(snapshot: &str) -> &str {
    snapshot.get(..8).unwrap_or(snapshot)
}

impl Survey {
    pub fn take(job: &Job<'_>) -> Result<Self, ApiError> {
        require_key_check(&*job.store)?;
        let mut survey = Self::default();
        for number in catalog::generations(&job.store, &job.repository)?
            .into_iter()
            .rev()
        {
            let mut generation = Generation {
                number,
                is_current: survey.generations.is_empty(),
                snapshots: job.names(number, FileKind::Snapshot)?.into_iter().collect(),
                ..Generation::default()
            };
            generation.fault = split_damage(generation.read(job))?.err();
            survey.generations.push(generation);
        }
        require_key_check(&*job.store)?;

        let before = &job.before;
        survey.protected = before.protected.iter().copied().map(id_text).collect();
        let protected = survey
            .protected
            .iter()
            .filter(|id| !job.work.protect.contains(id));
        let known = before
            .known
            .iter()
            .copied()
            .map(id_text)
            .chain(protected.cloned());
        // The owner of a read-only or append-only store prunes it without telling the cluster.
        let expected = known.filter(|id| job.restriction().is_none() || *id == job.work.last_good_backup);
        let expected = expected.chain(before.missing.iter().copied().map(id_text));
        let mut seen = BTreeSet::new();
        let missing = expected.filter(|id| survey.find(id).is_none() && seen.insert(id.clone()));
        survey.missing = missing.collect();
        Ok(survey)
    }

    /// The backups with a readable snapshot, most recently taken first.
    pub fn backups(&self) -> impl Iterator<Item = &VmBackup> {
        let listed = self
            .generations
            .iter()
            .flat_map(|generation| &generation.listing.backups);
        listed.map(|listed| &listed.backup)
    }

    pub fn snapshots(&self) -> impl Iterator<Item = &String> {
        self.generations
            .iter()
            .flat_map(|generation| &generation.snapshots)
    }

    /// The file name of a backup's snapshot, which need not be readable.
    pub fn find(&self, id: &str) -> Option<&String> {
        self.snapshots().find(|snapshot| id_of(snapshot) == id)
    }

    pub fn is_damaged(&self, id: &str) -> bool {
        self.generations
            .iter()
            .any(|generation| generation.damaged.contains_key(id))
    }

    /// Drops the doomed backups that are gone, and counts them. A failed deletion may have removed some.
    pub fn drop_deleted(&mut self, job: &Job<'_>) -> Result<usize, ApiError> {
        let mut deleted = 0;
        for generation in &mut self.generations {
            let mut gone = &generation.snapshots & &self.doomed;
            if gone.is_empty() {
                continue;
            }
            for left in job.names(generation.number, FileKind::Snapshot)? {
                gone.remove(&left);
            }
            generation
                .listing
                .backups
                .retain(|listed| !gone.contains(&listed.snapshot));
            for snapshot in &gone {
                generation.snapshots.remove(snapshot);
                generation.damaged.remove(id_of(snapshot));
            }
            deleted += gone.len();
        }
        Ok(deleted)
    }
}

impl Generation {
    /// Reads as much as possible of the key, the snapshots and `config`, and fails if any of them is damaged.
    fn read(&mut self, job: &Job<'_>) -> Result<(), ApiError> {
        let opened = split_damage(Repository::open(&job.store, &job.repository, self.number))?;
        let repository = opened.inspect_err(|cause| {
            let ids = self.snapshots.iter().map(|snapshot| id_of(snapshot).to_owned());
            self.damaged = ids.map(|id| (id, cause.clone())).collect();
        })?;
        self.repository = Some(repository.clone());
        let mut others: BTreeSet<_> = self.snapshots.iter().filter_map(|name| Id::parse(name)).collect();
        self.listing = catalog::read(&repository, &others)?;

        let recorded: BTreeSet<_> = job.before.damaged.iter().copied().map(id_text).collect();
        let cause = job
            .before
            .damage
            .as_ref()
            .map_or("the cause is unknown", |cause| &cause.message);
        for listed in &self.listing.backups {
            others.remove(&listed.id);
            if recorded.contains(&listed.backup.id) {
                self.damaged.insert(listed.backup.id.clone(), damaged(cause));
            }
        }
        let has_backups = !self.listing.backups.is_empty();
        let config = split_damage(mend_config(job, &repository, has_backups))?;
        self.config_fault = config.clone().err();
        let Some(problem) = self.listing.problems.first() else {
            return config;
        };
        for id in others {
            if let Err(cause) = split_damage(catalog::load(&repository, id))? {
                self.damaged.insert(id.short(), cause);
            }
        }
        Err(problem.clone())
    }
}

/// Checks the file `config`, which only restic needs for reading, and writes a lost or corrupt one again.
///
/// It counts as corrupt only if the key opens backups but not this file. So the file of a later format is never replaced.
fn mend_config(job: &Job<'_>, repository: &Repository, has_backups: bool) -> Result<(), ApiError> {
    let (store, path) = (&job.store, &repository.path);
    let create = || Repository::create(store, &job.repository, repository.generation).map(drop);
    let is_corrupt = |config: &[u8]| has_backups && repository.cipher.decrypt(&mut config.to_vec()).is_err();
    let blame = |error| repository.blame("the file config", error);
    let (written, cause) = match store.get(path, FileKind::Config, "config", 0..key::FILE_BYTES_MAX as u64)? {
        None => (create(), "it is missing"),
        Some(config) if job.restriction().is_none() && is_corrupt(&config) => {
            let deleted = store.delete(path, FileKind::Config, "config");
            (deleted.and_then(|()| create()), "it cannot be decrypted")
        }
        Some(config) => return key::check_config(&repository.cipher, config).map_err(blame),
    };
    written.map_err(|error| match error.code {
        Code::StoreFull | Code::StoreRefused => blame(damaged(cause)),
        _ => error,
    })
}
