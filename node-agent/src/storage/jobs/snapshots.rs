//! Snapshots and restores on this host: calls the VMM, copies volume content and reports the results.
//! [`crate::reconcile`] decides what to do, [`crate::storage::snapshots`] knows the files.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use drover_proto::v1::{
    BeginRestoreRequest, CancelSnapshotRequest, ReportSnapshotRequest, Restore, Snapshot, SnapshotDisk,
    SnapshotStage, SnapshotUpdate, TakeSnapshotRequest, VmDesired, VmmDevice, VmmInfo, VmmSnapshot,
};
use drover_proto::{ApiError, Code};
use tokio::time::{Instant, sleep_until};

use super::{PROGRESS_INTERVAL, PROGRESS_TIMEOUT, with_progress};
use crate::cluster::controllers::REPORT_TIMEOUT;
use crate::context::Context;
use crate::reconcile::{progress_of, with_slots};
use crate::storage::{snapshots, stalls, volumes};
use crate::util::files::path_text;
use crate::util::pause::pause_point;
use crate::vmm::handle::{VmmHandle, call_vmm, wait_for_info};
use crate::vmm::processes::Descriptors;

/// The folder from which the VMM reads the snapshot to restore.
pub async fn fetch(context: &Context, vmm: &Arc<VmmHandle>, restore: &Restore) -> Result<PathBuf, ApiError> {
    let vmm = vmm.clone();
    let may_continue = Arc::new(move |_| !vmm.cancelled.load(Ordering::SeqCst));
    (context.storage)
        .fetch_snapshot(source(restore)?, restore.number, may_continue)
        .await
}

fn source(restore: &Restore) -> Result<&Snapshot, ApiError> {
    restore.source.as_ref().ok_or_else(|| {
        let message = format!(
            "the desired state for restore {} does not contain its snapshot",
            restore.number
        );
        ApiError::new(Code::Internal, message)
    })
}

/// Creates the snapshot's folder and starts the snapshot. Returns true if it failed permanently and was reported.
pub async fn take(
    context: &Context,
    vmm: &VmmHandle,
    snapshot: &Snapshot,
    slots: &[u32],
) -> Result<bool, ApiError> {
    let refused = match try_to_take(context, vmm, snapshot, slots).await {
        Ok(()) => return Ok(false),
        Err(fault) => fault,
    };
    let statuses = context.storage.pool_statuses();
    // The VMM waits for all its disks, which may be in other pools than the snapshot.
    let pools: Vec<&str> = snapshot
        .volumes
        .iter()
        .map(|volume| volume.pool.as_str())
        .collect();
    let refused = match stalls::loss(&statuses, &pools) {
        Some(loss) if refused.code == Code::PoolStalled => loss,
        _ => refused,
    };
    let is_temporary = matches!(
        refused.code,
        Code::VmState | Code::MigrationActive | Code::SnapshotActive | Code::HostUnreachable | Code::NoLeader
    );
    if is_temporary || stalls::may_wait(&refused, &statuses, &snapshot.pool) {
        return Err(refused);
    }
    tracing::warn!(vmm = %vmm.id, snapshot = snapshot.id, "cannot take the snapshot: {refused}");
    let report = ReportSnapshotRequest {
        snapshot: snapshot.id.clone(),
        epoch: snapshot.epoch,
        news: SnapshotUpdate::Failed.into(),
        reason: Some(refused.into()),
        ..ReportSnapshotRequest::default()
    };
    self::report(context, report, REPORT_TIMEOUT).await.map(|()| true)
}

/// Fails if a disk is smaller than its volume: the snapshot records the volume sizes, so it could never be restored.
fn check_disks_grown(snapshot: &Snapshot, devices: &[VmmDevice]) -> Result<(), ApiError> {
    for (slot, volume) in snapshot.saved_volumes() {
        let is_smaller =
            |device: &VmmDevice| device.slot == slot && (1..volume.size_bytes).contains(&device.size_bytes);
        if devices.iter().any(is_smaller) {
            let message = format!(
                "the disk in slot {slot} has not grown to its volume's new size yet; wait for that, or stop the VM and take the snapshot then"
            );
            return Err(ApiError::new(Code::SnapshotFailed, message));
        }
    }
    Ok(())
}

async fn try_to_take(
    context: &Context,
    vmm: &VmmHandle,
    snapshot: &Snapshot,
    slots: &[u32],
) -> Result<(), ApiError> {
    vmm.check_version()?;
    let disks_only = snapshot.disks_only;
    let current = vmm.newest_info().and_then(|info| info.devices);
    check_disks_grown(snapshot, &current.unwrap_or_default().devices)?;
    let folder = context.storage.create_snapshot(snapshot).await?;
    let uncopied = context.storage.uncopied_slots(snapshot);
    let copied: Vec<u32> = slots
        .iter()
        .copied()
        .filter(|slot| !uncopied.contains(slot))
        .collect();
    let disk = |&slot: &u32| {
        let path = match copied.contains(&slot) {
            true => path_text(Code::SnapshotFailed, &folder.join(snapshots::disk_name(slot)))?,
            false => String::new(),
        };
        Ok(SnapshotDisk { slot, path })
    };
    let request = TakeSnapshotRequest {
        id: snapshot.id.clone(),
        disks: slots.iter().map(disk).collect::<Result<_, ApiError>>()?,
        folder: path_text(Code::SnapshotFailed, &folder)?,
        disks_only,
        freeze: snapshot.freeze,
    };
    tracing::info!(vmm = %vmm.id, snapshot = snapshot.id, "taking the snapshot");
    pause_point("agent.before_snapshot").await;
    // The VMM did not accept the files: retry the whole step.
    let retry = |fault: ApiError| match fault.code {
        Code::Internal => ApiError::new(Code::HostUnreachable, fault.message),
        _ => fault,
    };
    let files = Descriptors::Snapshot {
        folder: &folder,
        slots: &copied,
        disks_only,
    };
    context.processes.pass(&vmm.folder, files).await.map_err(retry)?;
    let info = call_vmm(vmm.client.clone().take_snapshot(request)).await?;
    // Store the new info now, or the next comparison could still see a stalled attempt.
    vmm.note_info(info);
    pause_point("agent.after_snapshot").await;
    Ok(())
}

/// Completes the snapshot that the VMM has written, and reports it. If that fails, there is no snapshot.
pub async fn complete(
    context: &Context,
    vmm: &VmmHandle,
    snapshot: &Snapshot,
    mut report: ReportSnapshotRequest,
) -> Result<(), ApiError> {
    pause_point("agent.before_naming").await;
    if let Err(fault) = context.storage.complete_snapshot(snapshot).await {
        if stalls::may_wait(&fault, &context.storage.pool_statuses(), &snapshot.pool) {
            return Err(fault);
        }
        tracing::warn!(vmm = %vmm.id, snapshot = snapshot.id, "the snapshot failed: {fault}");
        report.set_news(SnapshotUpdate::Failed);
        report.reason = Some(fault.into());
    }
    pause_point("agent.after_naming").await;
    self::report(context, report, REPORT_TIMEOUT).await
}

/// Cancels a snapshot that is no longer desired.
pub async fn cancel(vmm: &VmmHandle, id: String) -> Result<(), ApiError> {
    tracing::info!(vmm = %vmm.id, snapshot = id, "cancelling the snapshot");
    let request = CancelSnapshotRequest { id };
    call_vmm(vmm.client.clone().cancel_snapshot(request))
        .await
        .map(drop)
}

/// Sends a snapshot report for this host.
pub async fn report(
    context: &Context,
    mut request: ReportSnapshotRequest,
    attempt: Duration,
) -> Result<(), ApiError> {
    request.host = context.config.name.clone();
    let call = context.controllers.call("report", attempt, |mut client| {
        let request = request.clone();
        async move { client.report_snapshot(request).await }
    });
    call.await.map(drop)
}

/// Asks the controllers whether a restored VM may run. If not, the desired state will soon stop it.
pub async fn begin(context: &Context, vmm: &VmmHandle, restore: u64) -> Result<bool, ApiError> {
    pause_point("agent.before_begin_restore").await;
    let request = BeginRestoreRequest {
        host: context.config.name.clone(),
        vm: vmm.id.vm.clone(),
        epoch: vmm.id.epoch,
        restore,
    };
    let call = context.controllers.call("begin", REPORT_TIMEOUT, |mut client| {
        let request = request.clone();
        async move { client.begin_restore(request).await }
    });
    let begun = call.await?.into_inner().begun;
    tracing::info!(vmm = %vmm.id, restore, begun, "asked the controllers whether the restored VM may run");
    pause_point("agent.after_begin_restore").await;
    Ok(begun)
}

/// Gives the VM's writable volumes their content from the snapshot. Existing contents are never overwritten, and
/// nothing uses the new ones until the VM runs.
pub async fn restore_disks(
    context: &Arc<Context>,
    vmm: &Arc<VmmHandle>,
    desired: &VmDesired,
    restore: &Restore,
) -> Result<(), ApiError> {
    let snapshot = source(restore)?;
    let mut work = Vec::new();
    for disk in desired
        .spec
        .iter()
        .flat_map(|spec| with_slots(spec).disks)
        .filter(|disk| !disk.read_only)
    {
        let volume = volumes::find_desired(&desired.volumes, &disk.volume, &vmm.id)?.clone();
        work.push((volume, disk.slot));
    }
    let bytes_total: u64 = work.iter().map(|(volume, _)| volume.size_bytes).sum();
    let done = Arc::new(AtomicU64::new(0));
    let copied = async {
        let mut before = 0;
        for (volume, slot) in work {
            let (done_bytes, copy_vmm) = (done.clone(), vmm.clone());
            let may_continue = Arc::new(move |bytes: u64| {
                done_bytes.store(before + bytes, Ordering::Relaxed);
                !copy_vmm.cancelled.load(Ordering::SeqCst)
            });
            context
                .storage
                .restore_content(&volume, (snapshot, slot), &vmm.id, may_continue)
                .await?;
            before += volume.size_bytes;
            done.store(before, Ordering::Relaxed);
        }
        Ok::<(), ApiError>(())
    };
    with_progress(copied, &done, bytes_total, |progress| {
        let request = ReportSnapshotRequest {
            restore: restore.number,
            progress: Some(progress),
            ..ReportSnapshotRequest::default()
        };
        report_restore_progress(context, request)
    })
    .await?;
    tracing::info!(vmm = %vmm.id, restore = restore.number, bytes = bytes_total, "restored the content of its disks");
    pause_point("agent.after_restore_copy").await;
    Ok(())
}

async fn report_restore_progress(context: &Context, mut request: ReportSnapshotRequest) {
    request.set_news(SnapshotUpdate::Progress);
    // A lost progress report does not matter, the next one replaces it.
    let _ = report(context, request, PROGRESS_TIMEOUT).await;
}

/// Reports the progress of the VMM's snapshot while it is being taken.
pub async fn report_progress(context: &Context, vmm: &VmmHandle) {
    let taken = |info: &VmmInfo| {
        let known = info.snapshot.clone();
        known.filter(|known| known.stage() == SnapshotStage::Running)
    };
    let mut last: Option<VmmSnapshot> = None;
    loop {
        let info = wait_for_info(vmm, |info| {
            let now = taken(info);
            now.is_some() && now != last
        })
        .await;
        let next = Instant::now() + PROGRESS_INTERVAL;
        if let Some(known) = taken(&info) {
            report_restore_progress(
                context,
                ReportSnapshotRequest {
                    snapshot: known.id.clone(),
                    epoch: vmm.id.epoch,
                    progress: Some(progress_of(&known)),
                    ..ReportSnapshotRequest::default()
                },
            )
            .await;
            last = Some(known);
        }
        sleep_until(next).await;
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use drover_pki::{ClusterCa, Credentials, IdentityKind};
    use drover_proto::v1::job::Work;
    use drover_proto::v1::{Job, Removal, VmDisk, VmSpec, Volume};
    use serde_json::json;
    use tokio::net::TcpListener;

    use super::*;
    use crate::host::machine::Machine;
    use crate::host::store::Store;
    use crate::storage::jobs::kinds::perform;
    use crate::storage::jobs::runner::run;
    use crate::vmm::id::VmmId;

    const BYTES: u64 = 1 << 20;

    /// An agent with the pools `default` and `other`, whose folders are empty, and a controller that never answers.
    async fn agent(dir: &Path, controller: &TcpListener) -> Arc<Context> {
        drover_pki::install_provider();
        let ca = ClusterCa::create("test").unwrap();
        let tls = ca
            .issue_to(&dir.join("tls"), IdentityKind::Host, "host1")
            .unwrap();
        let credentials = Arc::new(Credentials::load(&tls, "test").unwrap());
        for folder in ["data", "images", "default", "other"] {
            fs::create_dir(dir.join(folder)).unwrap();
        }
        let config = json!({
            "cluster_id": "test", "name": "host1", "data_dir": dir.join("data"), "listen": "127.0.0.1:0",
            "advertise": "127.0.0.1:0", "migration_ip": "127.0.0.1", "controllers": [controller.local_addr().unwrap()],
            "images_dir": dir.join("images"), "vmm": dir.join("drover-vmm"), "tls": tls, "sandbox": "off",
            "pools": {"default": dir.join("default"), "other": dir.join("other")},
        });
        let config = serde_json::from_value(config).unwrap();
        let (store, _) = Store::open(&dir.join("data")).unwrap();
        let machine = Machine::linux(&config, || Ok(Vec::new())).await.unwrap();
        let context = Context::new(
            config,
            credentials,
            store,
            String::new(),
            Default::default(),
            machine,
        );
        Arc::new(context.unwrap())
    }

    fn mark(dir: &Path, pool: &str) {
        let mark = json!({"cluster_id": "test", "pool": pool});
        fs::write(dir.join(pool).join(".drover-pool"), mark.to_string()).unwrap();
    }

    fn names_in(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name != ".drover-pool").collect()
    }

    #[tokio::test]
    async fn nothing_is_created_in_a_pool_whose_storage_is_not_mounted() {
        let dir = tempfile::tempdir().unwrap();
        let controller = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let context = agent(dir.path(), &controller).await;
        let image = vec![7; 4096];
        fs::write(dir.path().join("images/root.raw"), &image).unwrap();
        let volume = |content_id| Volume {
            name: "root".into(),
            pool: "default".into(),
            size_bytes: BYTES,
            content_id,
            image: "root.raw".into(),
            image_blake3: blake3::hash(&image).to_hex().to_string(),
            ..Volume::default()
        };
        let import = Work::ImageImport(volume(1));
        let import_job = Job::from(import.clone());
        context.desired_jobs.send_replace([import_job.id.clone()].into());
        let snapshot = Snapshot {
            id: "s7".into(),
            pool: "default".into(),
            ..Snapshot::default()
        };
        let link = context.processes.link(&dir.path().join("vm1"), None);
        let vmm = VmmHandle::new(VmmId::start("vm1", 1), dir.path().join("vm1"), link);
        // The snapshot to restore is in the other pool, which is mounted.
        mark(dir.path(), "other");
        let kept = snapshots::make(&dir.path().join("other"), "test", "s6").unwrap();
        fs::write(kept.join("disk-1.raw"), vec![7; usize::try_from(BYTES).unwrap()]).unwrap();
        let restore = Restore {
            source: Some(Snapshot {
                id: "s6".into(),
                pool: "other".into(),
                ..Snapshot::default()
            }),
            ..Restore::default()
        };
        let desired = VmDesired {
            spec: Some(VmSpec {
                disks: vec![VmDisk {
                    volume: "root".into(),
                    ..VmDisk::default()
                }],
                ..VmSpec::default()
            }),
            volumes: vec![volume(2)],
            ..VmDesired::default()
        };
        let removal = Removal {
            pool: "default".into(),
            snapshot: "s5".into(),
            ..Removal::default()
        };

        // The jobs return retryable errors. A failure report would hang, because this controller never answers.
        let refused = [
            run(&context, &import_job).await,
            try_to_take(&context, &vmm, &snapshot, &[1]).await,
            restore_disks(&context, &vmm, &desired, &restore).await,
            run(&context, &Work::Removal(removal).into()).await,
        ];
        let codes = refused.map(|outcome| {
            let fault = outcome.unwrap_err();
            assert!(
                fault.message.contains("mount the pool's storage there"),
                "{fault}"
            );
            fault.code
        });
        assert_eq!(
            codes,
            [
                Code::DiskUnusable,
                Code::SnapshotFailed,
                Code::DiskUnusable,
                Code::Internal
            ]
        );
        assert!(names_in(&dir.path().join("default")).is_empty());

        mark(dir.path(), "default");
        perform(&context, &import, Arc::new(|_| true), &Default::default())
            .await
            .unwrap();
        restore_disks(&context, &vmm, &desired, &restore).await.unwrap();
        // The call fails because there is no VMM, but it still creates the snapshot's folder.
        try_to_take(&context, &vmm, &snapshot, &[1]).await.unwrap_err();
        let mut names = names_in(&dir.path().join("default"));
        names.sort_unstable();
        assert_eq!(names, [".snapshots", "root"]);
        assert_eq!(names_in(&dir.path().join("default/root")).len(), 2);
    }

    #[test]
    fn snapshot_is_rejected_while_a_disk_resize_is_pending() {
        let snapshot = Snapshot {
            spec: Some(VmSpec {
                disks: vec![VmDisk {
                    slot: 1,
                    ..VmDisk::default()
                }],
                ..VmSpec::default()
            }),
            volumes: vec![Volume {
                size_bytes: 1024,
                ..Volume::default()
            }],
            ..Snapshot::default()
        };
        for (slot, size_bytes, is_allowed) in [(1, 512, false), (1, 1024, true), (2, 512, true)] {
            let device = VmmDevice {
                slot,
                size_bytes,
                ..VmmDevice::default()
            };
            let checked = check_disks_grown(&snapshot, &[device]);
            assert_eq!(checked.is_ok(), is_allowed, "{slot}: {size_bytes}");
        }
    }
}
