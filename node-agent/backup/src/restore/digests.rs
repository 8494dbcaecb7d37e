//! Computes the digests of the kernel and initrd for backups that were stored without them.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use drover_proto::ApiError;
use drover_proto::v1::BackupDisk;

use super::disk::{self, Piece};
use crate::format::snapshot::Snapshot;
use crate::index::{Index, Scope};
use crate::layout::{self, Geometry};
use crate::reader::Reader;
use crate::repository::Repository;
use crate::store::FileKind;
use crate::tasks::{Pool, Progress};

/// Limits on the work, because a controller does it while a user waits.
const INDEX_BYTES_MAX: u64 = 64 << 20;
const IMAGE_BYTES_MAX: u64 = 1 << 30;
const TIME_MAX: Duration = Duration::from_secs(15);

/// Fills in the missing digests. They stay empty after an error, and beyond the limits.
pub(crate) fn add_image_digests(repository: &Arc<Repository>, snapshot: &mut Snapshot, scratch: &Path) {
    if !snapshot.backup.disks.iter().any(needs_digest) {
        return;
    }
    let (sender, receiver) = mpsc::channel();
    let (repository, copy, scratch) = (repository.clone(), snapshot.clone(), scratch.to_owned());
    thread::spawn(move || drop(sender.send(with_digests(repository, copy, &scratch))));
    if let Ok(Ok(completed)) = receiver.recv_timeout(TIME_MAX) {
        *snapshot = completed;
    }
}

fn needs_digest(disk: &BackupDisk) -> bool {
    layout::is_image(disk.slot) && disk.blake3.is_empty() && disk.size_bytes <= IMAGE_BYTES_MAX
}

fn with_digests(
    repository: Arc<Repository>,
    mut snapshot: Snapshot,
    scratch: &Path,
) -> Result<Snapshot, ApiError> {
    let files = repository.list(FileKind::Index)?;
    if files.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add) > INDEX_BYTES_MAX {
        return Ok(snapshot);
    }
    let index = Index::load(
        &repository,
        &files,
        Scope::All,
        None,
        scratch,
        &Progress::default(),
    )?;
    let (reader, computing) = (Reader::new(repository, index), Pool::new(1));
    let root = layout::read_root(&reader, snapshot.tree)?;
    for image in snapshot.backup.disks.iter_mut().filter(|disk| needs_digest(disk)) {
        let tree = layout::disk_tree(&root, &snapshot.backup.id, image.slot)?;
        let mut hasher = blake3::Hasher::new();
        let mut hash = |piece: Piece<'_>| match piece {
            Piece::Data { offset, data } => {
                pad(&mut hasher, offset);
                hasher.update(data);
                Ok(())
            }
            Piece::Damaged { cause, .. } => Err(cause),
        };
        disk::read(
            &reader,
            &computing,
            tree,
            Geometry(image.size_bytes),
            0,
            &mut hash,
        )?;
        pad(&mut hasher, image.size_bytes);
        image.blake3 = hasher.finalize().to_string();
    }
    Ok(snapshot)
}

/// Hashes zeros up to the offset `end`.
fn pad(hasher: &mut blake3::Hasher, end: u64) {
    static ZEROS: [u8; 16 << 10] = [0; 16 << 10];
    while hasher.count() < end {
        let length = ZEROS.len().min((end - hasher.count()) as usize);
        hasher.update(&ZEROS[..length]);
    }
}
