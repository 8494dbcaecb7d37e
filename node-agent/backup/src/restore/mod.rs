//! Writes disks of a backup as a disk stream, and finds the backups for which that would fail.

mod digests;
mod disk;
mod examine;
mod waiting;
mod zeroed;

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use drover_backup_protocol::stream::{DiskHeader, Extent, Frame};
use drover_proto::v1::{BackupJobResult, RepositoryAccess, StoreAccess, WorkerRestore};
use drover_proto::{ApiError, Code};

use crate::catalog;
use crate::format::id::Id;
use crate::format::snapshot::Snapshot;
use crate::index::{Index, Scope};
use crate::job::{Job, broken_stream};
use crate::layout::{self, Geometry};
use crate::lock::Lock;
use crate::reader::Reader;
use crate::repository::{self, Repository};
use crate::store::{FileKind, Store};
use crate::tasks::Pool;
pub(crate) use digests::add_image_digests;
use disk::Piece;
pub(crate) use examine::{check_used_packs, is_index_complete, unrestorable, unused_packs};
use waiting::WaitingStore;
use zeroed::Zeroed;

pub fn restore(
    job: &Job,
    store: &StoreAccess,
    access: &RepositoryAccess,
    request: &WorkerRestore,
    output: &mut impl Write,
) -> Result<BackupJobResult, ApiError> {
    let path = catalog::path(access, request.generation);
    // A restore that has nothing to lose does not wait here. The cluster shows its error, and tries other hosts.
    if request.start_offset == 0 && !repository::exists(&*job.store, &path)? {
        repository::require_key_check(&*job.store)?;
    }
    let wait = Duration::from_millis(request.wait_ms);
    let store: Arc<dyn Store> = Arc::new(WaitingStore::new(job, store, wait));
    if !repository::exists(&*store, &path)? {
        return Err(catalog::not_found(access, &request.backup));
    }
    let repository = Repository::open(&store, access, request.generation)?;
    // A store that takes no writes is read without a lock. At worst, a concurrent prune fails the restore.
    let lock = match Lock::acquire(&repository, job.timing.lock) {
        Err(error)
            if matches!(
                error.code,
                Code::StoreFull | Code::StoreRefused | Code::StoreUnreachable
            ) =>
        {
            None
        }
        lock => lock?,
    };
    let indexes = repository.list(FileKind::Index)?;
    let snapshot = catalog::find(&repository, &request.backup)?;
    let snapshot = snapshot.ok_or_else(|| catalog::not_found(access, &request.backup))?;
    let written = write_disks(job, &repository, &indexes, &snapshot, request, output);
    let has_damage = match &written {
        Ok(zeroed) => zeroed.bytes > 0,
        Err(error) => error.code == Code::BackupDamaged,
    };
    if has_damage {
        repository.confirm_view(&indexes)?;
        if lock.is_some() {
            // Abandon the generation, so that later backups do not inherit the damage. On failure, verification detects it again.
            let _ = catalog::mark_damaged(&job.store, access, repository.generation);
        }
    }
    let zeroed = written?;
    Frame::End(snapshot.backup.consistency())
        .write_to(output)
        .map_err(broken_stream)?;
    Ok(BackupJobResult {
        zeroed: zeroed.ranges,
        zeroed_bytes: zeroed.bytes,
        ..BackupJobResult::default()
    })
}

/// Writes all of the stream but its end.
fn write_disks(
    job: &Job,
    repository: &Arc<Repository>,
    indexes: &[(Id, u64)],
    snapshot: &Snapshot,
    request: &WorkerRestore,
    output: &mut impl Write,
) -> Result<Zeroed, ApiError> {
    let backup = &snapshot.backup;
    let size_of = |slot: &u32| match backup.disks.iter().find(|disk| disk.slot == *slot) {
        Some(disk) => Ok((*slot, disk.size_bytes)),
        None => Err(ApiError::new(
            Code::BackupNotFound,
            format!("backup {} has no disk {slot}", backup.id),
        )),
    };
    let disks: Vec<_> = request.slots.iter().map(size_of).collect::<Result<_, _>>()?;
    let sizes = disks.iter().map(|(_, size_bytes)| *size_bytes);
    job.progress.expect_at_least(sizes.fold(0, u64::saturating_add));

    let index = Index::load(repository, indexes, Scope::All, None, &job.scratch, job.progress)?;
    let (reader, computing) = (Reader::new(repository.clone(), index), Pool::for_computing());
    let root = layout::read_root(&reader, snapshot.tree)?;
    let (mut zeroed, mut bytes_before, mut start) = (Zeroed::default(), 0u64, request.start_offset);
    for (slot, size_bytes) in disks {
        let tree = layout::disk_tree(&root, &backup.id, slot)?;
        let header = DiskHeader {
            slot,
            size_bytes,
            extent: Extent::Whole,
            full_read: String::new(),
        };
        Frame::Disk(header).write_to(output).map_err(broken_stream)?;
        let mut write = |piece: Piece<'_>| match piece {
            Piece::Data { offset, data } => {
                job.progress
                    .reach(bytes_before.saturating_add(offset + data.len() as u64));
                let marked = false;
                Frame::Data { offset, data, marked }
                    .write_to(output)
                    .map_err(broken_stream)
            }
            Piece::Damaged { cause, .. } if layout::is_image(slot) => Err(cause),
            Piece::Damaged { offset, length, .. } if request.allow_damage => {
                job.progress.step();
                zeroed.add(slot, offset, length);
                Ok(())
            }
            Piece::Damaged { mut cause, .. } => {
                cause.message += "; `--allow-damage` restores the rest, with zeros for the unreadable parts";
                Err(cause)
            }
        };
        disk::read(&reader, &computing, tree, Geometry(size_bytes), start, &mut write)?;
        (bytes_before, start) = (bytes_before.saturating_add(size_bytes), 0);
        job.progress.reach(bytes_before);
    }
    Ok(zeroed)
}
