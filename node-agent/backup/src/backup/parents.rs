//! The snapshots that a backup builds on: its base, and the checkpoint of a later unfinished job.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::rc::Rc;

use drover_backup_protocol::stream::DiskHeader;
use drover_proto::v1::BackupDisk;
use drover_proto::{ApiError, Code};

use super::earlier::{EarlierDisk, Trees};
use super::session::Session;
use super::trees::{TreeBuilder, is_increment};
use crate::catalog::{self, ListedBackup};
use crate::format::id::Id;
use crate::format::snapshot::Snapshot;
use crate::index::{self, Index, Scope, StoredPacks};
use crate::job::Job;
use crate::layout::{self, Geometry, Level};
use crate::reader::Reader;
use crate::tasks::Pool;

/// Largest index (about 300 GiB of data) for which every backup checks the packs. Above it, listing the packs is too slow.
const QUICK_INDEX_BYTES_MAX: u64 = 256 << 20;

/// Disks with their trees, by slot.
pub type StoredDisks = BTreeMap<u32, (BackupDisk, Id)>;

pub struct Parents {
    pub trees: Rc<Trees>,
    /// Name of the base backup's change-tracking point. Empty: there is no base.
    pub instant: String,
    base: BTreeMap<u32, EarlierDisk>,
    pub checkpoint: StoredDisks,
    /// The index files whose packs have not been checked for existence.
    unchecked: Vec<(Id, u64)>,
}

impl Parents {
    /// Reads the parents' upper trees, so that most damage is found before the source chooses what to send.
    pub fn load(job: &Job, session: &mut Session) -> Result<Self, ApiError> {
        let repository = &session.repository;
        let load = |listed: Option<&ListedBackup>| {
            listed.map_or(Ok(None), |listed| catalog::load(repository, listed.id))
        };
        let base = session.listing.backups.first();
        let is_later =
            |checkpoint: &&ListedBackup| base.is_none_or(|base| base.sequence < checkpoint.sequence);
        let checkpoint = load(session.listing.checkpoints.first().filter(is_later))?;
        let base = load(base)?;

        let no_hints = BTreeSet::new();
        let hints = checkpoint
            .as_ref()
            .or(base.as_ref())
            .map_or(&no_hints, |last| &last.record.data_indexes);
        let sizes = session.indexes.iter().map(|(_, bytes)| *bytes);
        let is_quick = (1..=QUICK_INDEX_BYTES_MAX).contains(&sizes.fold(0, u64::saturating_add));
        let stored = is_quick.then(|| StoredPacks::list(repository)).transpose()?;
        let mut unchecked = session.indexes.clone();
        unchecked.retain(|(id, _)| !is_quick || hints.contains(&index::hint(*id)));
        let mut index = Index::load(
            repository,
            &session.indexes,
            Scope::Trees(hints),
            stored.as_ref(),
            &job.scratch,
            job.progress,
        )?;
        session.writer.data_indexes = mem::take(&mut index.data_files);
        let trees = Rc::new(Trees {
            reader: Reader::new(repository.clone(), index),
            computing: Pool::for_computing(),
        });
        let open = |(slot, (disk, tree)): (u32, (BackupDisk, Id))| {
            Ok((slot, EarlierDisk::open(&trees, tree, Geometry(disk.size_bytes))?))
        };
        Ok(Self {
            base: disks(&trees, base.as_ref())?
                .into_iter()
                .map(open)
                .collect::<Result<_, ApiError>>()?,
            checkpoint: disks(&trees, checkpoint.as_ref())?,
            instant: base.map(|base| base.record.instant).unwrap_or_default(),
            trees,
            unchecked,
        })
    }

    /// Checks that the packs skipped by [`Self::load`] exist. May read the whole index.
    pub fn check_all_packs(&self, job: &Job, session: &Session) -> Result<(), ApiError> {
        if self.unchecked.is_empty() {
            return Ok(());
        }
        let (repository, no_hints) = (&session.repository, BTreeSet::new());
        let (scope, stored) = (Scope::Trees(&no_hints), StoredPacks::list(repository)?);
        Index::load(
            repository,
            &self.unchecked,
            scope,
            Some(&stored),
            &job.scratch,
            job.progress,
        )
        .map(drop)
    }

    pub fn builder_for(&mut self, header: &DiskHeader) -> Result<TreeBuilder, ApiError> {
        let (slot, geometry) = (header.slot, Geometry(header.size_bytes));
        let base = self.base.remove(&slot);
        let base = base.filter(|base| base.geometry.span(Level::Block) == geometry.span(Level::Block));
        if is_increment(header.extent) && base.is_none() {
            // Report damage if there is a base, so that the retry starts a new generation and the error does not recur.
            let code = if self.instant.is_empty() {
                Code::InvalidArgument
            } else {
                Code::BackupDamaged
            };
            let message = format!(
                "only the changes of disk {slot} were sent, but no earlier backup has this disk with the same block size"
            );
            return Err(ApiError::new(code, message));
        }
        let checkpoint = match self.checkpoint.get(&slot) {
            Some((disk, tree)) if disk.size_bytes == geometry.0 => {
                EarlierDisk::open(&self.trees, *tree, geometry)?
            }
            _ => EarlierDisk::default(),
        };
        Ok(TreeBuilder::new(
            geometry,
            header.extent,
            base.unwrap_or_default(),
            checkpoint,
        ))
    }
}

fn disks(trees: &Trees, snapshot: Option<&Snapshot>) -> Result<StoredDisks, ApiError> {
    let Some(snapshot) = snapshot else {
        return Ok(StoredDisks::new());
    };
    let root = layout::read_root(&trees.reader, snapshot.tree)?;
    let with_tree = |disk: &BackupDisk| {
        let tree = layout::disk_tree(&root, &snapshot.backup.id, disk.slot)?;
        Ok((disk.slot, (disk.clone(), tree)))
    };
    snapshot.backup.disks.iter().map(with_tree).collect()
}
