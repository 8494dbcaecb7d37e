//! Takes the snapshot of a stopped VM, and restores a snapshot without memory. Neither needs a VMM.

use std::sync::Arc;

use drover_proto::fd_passing::SNAPSHOT_MANIFEST;
use drover_proto::v1::job::Work;
use drover_proto::v1::{DiskRestore, Job, Snapshot, Transfer, Volume, VolumeContent};
use drover_proto::{ApiError, Code};
use tokio::task::spawn_blocking;

use crate::host::background::blocking;
use crate::storage::parts::Part;
use crate::storage::volumes::not_desired;
use crate::storage::{MayContinue, Storage};
use crate::util::pause::pause_point;
use crate::vmm::id::VmmId;

/// Offsets the progress passed to `may_continue` by `before`, the bytes of the preceding disks.
fn after(before: u64, may_continue: &MayContinue) -> MayContinue {
    let may_continue = may_continue.clone();
    Arc::new(move |bytes: u64| may_continue(before.saturating_add(bytes)))
}

pub(super) async fn take(
    storage: &dyn Storage,
    snapshot: &Snapshot,
    may_continue: MayContinue,
) -> Result<(), ApiError> {
    let disks: Vec<(u32, &Volume)> = snapshot.saved_volumes().collect();
    let mut done = 0_u64;
    for (slot, volume) in disks {
        (storage.save_disk(snapshot, (slot, volume), after(done, &may_continue))).await?;
        done = done.saturating_add(volume.size_bytes);
        pause_point("agent.after_disk_saved").await;
    }
    Ok(())
}

pub(super) async fn restore(
    storage: &dyn Storage,
    restore: &DiskRestore,
    may_continue: MayContinue,
) -> Result<(), ApiError> {
    let no_source = || ApiError::new(Code::Internal, "the job does not contain its snapshot");
    let snapshot = restore.source.as_ref().ok_or_else(no_source)?;
    // This ID only names temporary files. No run has the epoch 0.
    let creator = VmmId::start(&restore.vm, 0);
    let disks: Vec<(u32, &Volume)> = restore.volumes().collect();
    let mut done = 0_u64;
    for (slot, volume) in disks {
        (storage.restore_content(volume, (snapshot, slot), &creator, after(done, &may_continue))).await?;
        done = done.saturating_add(volume.size_bytes);
        pause_point("agent.after_disk_restored").await;
    }
    Ok(())
}

/// Writes a manifest, which the source may lack, into the completed copy of a disk-only snapshot. A cluster restored
/// from an earlier backup recognizes the copy by the manifest's ID. Does nothing for other transfers.
pub(super) async fn label_copy(
    storage: &dyn Storage,
    transfer: &Transfer,
    may_continue: MayContinue,
) -> Result<(), ApiError> {
    let Some(snapshot) = transfer.snapshot.as_ref().filter(|of| of.memory_bytes == 0) else {
        return Ok(());
    };
    let sizes = snapshot.disks.iter().map(|disk| disk.size_bytes);
    if !may_continue(sizes.fold(0, u64::saturating_add)) {
        return Err(not_desired());
    }
    let part = Part::SnapshotFile {
        pool: snapshot.to_pool.clone(),
        id: format!("s{}", snapshot.number),
        name: SNAPSHOT_MANIFEST.to_owned(),
    };
    let Some(manifest) = storage.receive_part(&part).await? else {
        return Ok(());
    };
    let text = serde_json::json!({ "id": snapshot.id, "disks_only": true }).to_string();
    blocking(move || {
        manifest.set_size(text.len() as u64)?;
        manifest.write(text.into_bytes(), 0)?;
        manifest.finish()
    })
    .await
}

/// The space used by the files of a disk snapshot job, in bytes, if known.
pub(super) async fn stored_bytes(storage: &dyn Storage, job: &Job) -> Option<u64> {
    let Some(Work::DiskSnapshot(snapshot)) = &job.work else {
        return None;
    };
    let disks: Vec<(u32, &Volume)> = snapshot.saved_volumes().collect();
    let mut bytes = 0_u64;
    for (slot, volume) in disks {
        let content = VolumeContent {
            volume: Some(Volume {
                pool: snapshot.pool.clone(),
                ..volume.clone()
            }),
            snapshot: snapshot.id.clone(),
            slot,
        };
        let file = storage.open_content(&content).await.ok()??;
        bytes += spawn_blocking(move || file.allocated_bytes()).await.ok()?;
    }
    Some(bytes)
}
