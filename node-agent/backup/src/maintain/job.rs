//! A checked maintenance request, and its access to the store.

use std::path::Path;
use std::sync::Arc;

use drover_proto::v1::{
    BackupHealth, BackupStore, MaintainBackups, RepositoryAccess, StoreAccess, WorkerMaintain,
};
use drover_proto::{ApiError, Code};

use super::restic::Restic;
use super::unpruned::Marker;
use crate::catalog;
use crate::store::{FileKind, Store, Title};

/// Number of concurrent requests for single files.
pub(super) const THREADS: usize = 8;

pub(super) struct Job<'a> {
    pub access: &'a StoreAccess,
    pub settings: BackupStore,
    pub store: Arc<dyn Store>,
    pub repository: RepositoryAccess,
    pub work: MaintainBackups,
    /// The health that the cluster knew before this job.
    pub before: BackupHealth,
    pub scratch: &'a Path,
}

impl<'a> Job<'a> {
    pub fn new(
        store: Arc<dyn Store>,
        access: &'a StoreAccess,
        request: &WorkerMaintain,
        scratch: &'a Path,
    ) -> Result<Self, ApiError> {
        let work = request.work.clone().unwrap_or_default();
        let (part, parts) = (work.verify_part, work.verify_parts);
        if parts > 0 && !(1..=parts).contains(&part) {
            let message = format!("verify_part is {part}, expected 1 to {parts}");
            return Err(ApiError::new(Code::InvalidArgument, message).field("verify_part"));
        }
        let changes_protection = !work.protect.is_empty() || !work.unprotect.is_empty();
        let job = Self {
            access,
            settings: access.store.clone().unwrap_or_default(),
            store,
            repository: request.repository.clone().unwrap_or_default(),
            before: work.health.clone().unwrap_or_default(),
            work,
            scratch,
        };
        match job.restriction() {
            Some((kind, remedy)) if changes_protection || job.demands_deletion() => {
                let problem = format!("is {kind}, so its backups cannot be deleted or protected; {remedy}");
                Err(Title::of(access).error(Code::StoreRefused, problem))
            }
            _ => Ok(job),
        }
    }

    /// The setting that leaves all deletions to the store's owner, and a remedy.
    pub fn restriction(&self) -> Option<(&'static str, &'static str)> {
        if self.settings.read_only() {
            return Some(("read-only", "change that with --no-read-only"));
        }
        self.settings
            .append_only
            .then_some(("append-only", "run `restic forget` on the server"))
    }

    fn demands_deletion(&self) -> bool {
        let work = &self.work;
        work.prune || work.delete_damaged || !work.delete.is_empty() || !work.expire_through.is_empty()
    }

    /// Whether the job may delete data. The controllers block restores during such a job, but not during verification.
    pub fn may_delete(&self) -> bool {
        self.demands_deletion() || !self.work.retention.is_empty()
    }

    /// The VM's UUID. `None`: the backups are of the cluster's state.
    pub fn uuid(&self) -> Option<&str> {
        self.repository.folder.strip_prefix("vms/")
    }

    /// The earlier of the cluster's time and this host's, so that one clock that is ahead does no harm.
    pub fn now_ms(&self) -> u64 {
        let own_ms = u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or(0);
        self.work.time_ms.min(own_ms)
    }

    pub fn path(&self, generation: u32) -> String {
        catalog::path(&self.repository, generation)
    }

    /// The sorted names of a generation's files.
    pub fn names(&self, generation: u32, kind: FileKind) -> Result<Vec<String>, ApiError> {
        let files = self.store.list(&self.path(generation), kind)?;
        Ok(files.into_iter().map(|file| file.name).collect())
    }

    /// The size of a generation's packs, indexes and snapshots.
    pub fn stored_bytes(&self, generation: u32) -> Result<u64, ApiError> {
        let mut bytes = 0;
        for kind in [FileKind::Pack, FileKind::Index, FileKind::Snapshot] {
            let files = self.store.list(&self.path(generation), kind)?;
            bytes = files
                .iter()
                .map(|file| file.bytes)
                .fold(bytes, u64::saturating_add);
        }
        Ok(bytes)
    }

    pub fn restic(&self, generation: u32) -> Restic<'_> {
        Restic {
            access: self.access,
            store: &*self.store,
            repository: self.path(generation),
            password: &self.repository.password,
            scratch: self.scratch,
        }
    }

    pub fn marker(&self) -> Marker<'_> {
        Marker {
            store: &*self.store,
            folder: &self.repository.folder,
        }
    }
}
