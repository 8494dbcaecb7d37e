//! Sends the disks of a stopped VM.
//!
//! No lock is held meanwhile, because a VM that is started must not wait for its backup. Instead the version of every volume is
//! read before the first disk and after the last one. A writer changes it before it changes any data.

use drover_backup_protocol::stream::{DiskHeader, Extent};
use drover_backup_protocol::tracking::{BackupInstant, ChangedBlocks};
use drover_proto::ApiError;
use drover_proto::v1::{BackupConsistency, TakeBackup, VmDisk, Volume, WorkerReady};

use super::nbd::ExportReader;
use super::send::{Sent, Source, slice_of};
use super::session::{Run, Stream, interrupted};
use crate::host::background::blocking;
use crate::storage::content::Content;
use crate::storage::parts::Part;

/// Sends the disks. Fails if one of them may have changed meanwhile.
pub(super) async fn send_disks(
    run: &Run<'_>,
    order: &TakeBackup,
    disks: &[(&VmDisk, &Volume)],
    ready: &WorkerReady,
    stream: &Stream,
) -> Result<Sent, ApiError> {
    let slice = slice_of(order);
    let mut versions = Vec::new();
    for &(disk, volume) in disks {
        versions.push(version(run, disk, volume).await?);
    }
    for &(disk, volume) in disks {
        let content = open(run, volume).await?;
        let (extent, full_read, changed) = match changes(run, ready, disk.slot, volume).await {
            Ok(changed) if order.audit => (
                Extent::Audit,
                "the tracking was audited".to_owned(),
                Some(changed),
            ),
            Ok(changed) if slice.is_some() => (Extent::SliceAudit, String::new(), Some(changed)),
            Ok(changed) => (Extent::Changes, String::new(), Some(changed)),
            Err(why) => (Extent::Whole, why, None),
        };
        let source = Source {
            subject: format!("volume {}", disk.volume),
            header: DiskHeader {
                slot: disk.slot,
                size_bytes: volume.size_bytes,
                extent,
                full_read,
            },
            content,
            changed,
            slice,
        };
        let mut output = stream.clone();
        blocking(move || source.send(&mut output)).await?;
    }
    for (&(disk, volume), before) in disks.iter().zip(versions) {
        if version(run, disk, volume).await? != before {
            let message = format!(
                "volume {} was changed during the backup of its stopped VM",
                disk.volume
            );
            return Err(interrupted(message));
        }
    }
    Ok(Sent {
        consistency: BackupConsistency::Stopped,
        audited_slice: slice.is_some(),
        freeze_failure: None,
    })
}

async fn version(run: &Run<'_>, disk: &VmDisk, volume: &Volume) -> Result<String, ApiError> {
    let (volume, writes) = (volume.clone(), !disk.read_only);
    if volume.is_on_export() {
        return blocking(move || ExportReader::version(&volume, writes)).await;
    }
    let pool = (run.backend_of)(&volume)?;
    blocking(move || pool.content_version(&volume)).await
}

/// Opens the volume for reading; `None` if no VM has used it.
async fn open(run: &Run<'_>, volume: &Volume) -> Result<Option<Box<dyn Content>>, ApiError> {
    let volume = volume.clone();
    if volume.is_on_export() {
        let reader = blocking(move || ExportReader::open(&volume)).await?;
        return Ok(Some(Box::new(reader)));
    }
    run.storage.open_part(&Part::Volume(volume)).await
}

/// Starts change tracking for this backup. Returns the blocks changed since the base backup, or the reason for a full read.
async fn changes(
    run: &Run<'_>,
    ready: &WorkerReady,
    slot: u32,
    volume: &Volume,
) -> Result<ChangedBlocks, String> {
    let instant = BackupInstant {
        store: run.store_name(),
        base: ready.base.clone(),
        instant: ready.instant.clone(),
        slot,
    };
    let changed = match volume.is_on_export() {
        true => Err("the changes of an NBD export are not tracked while its VM is stopped".to_owned()),
        false => run.storage.begin_backup_instant(volume, instant).await,
    };
    match ready.base.is_empty() {
        true => Err(ready.no_base.clone()),
        false => changed,
    }
}
