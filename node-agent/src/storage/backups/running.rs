//! Lets the VMM of a running VM send its disks.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::space::Space;
use drover_proto::v1::{
    BackupConsistency, BeginBackupRequest, CancelBackupRequest, SnapshotStage, TakeBackup, VmDisk, VmmBackup,
    VmmDeviceState, VmmInfo, Volume, WorkerReady,
};
use drover_proto::{ApiError, Code};
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::send::{Sent, slice_of};
use super::session::{Run, Stream, broken, interrupted};
use crate::host::background::blocking;
use crate::reconcile::disks_of;
use crate::vmm::handle::{VmmHandle, call_vmm, wait_for_info};
use crate::vmm::sandbox;

/// How long an agent that has just started waits for the first answer of the VMM.
const FIRST_INFO_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a backup checks that its VMM still exists.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How often a backup measures the free space beside its scratch file.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A scratch file may use 1/N of the space above the reserve. The rest is for other backups, and for guests.
const SCRATCH_SHARE: u64 = 8;
/// Minimum free space above the reserve for a backup, and minimum size limit of its scratch file, in bytes.
const SCRATCH_BYTES_MIN: u64 = 4 << 20;
/// The largest scratch file on a tmpfs, where it counts against the VMM's memory limit, in bytes.
const TMPFS_SCRATCH_BYTES_MAX: u64 = 64 << 20;

/// Returns once the VMM has sent the last disk. The VMM's backup is cancelled if this future fails or is dropped.
pub(super) async fn send_disks(
    run: &Run<'_>,
    order: &TakeBackup,
    disks: &[(&VmDisk, &Volume)],
    ready: &WorkerReady,
    stream: &Stream,
    vmm: Option<Arc<VmmHandle>>,
) -> Result<Sent, ApiError> {
    let vmm = vmm.ok_or_else(|| interrupted("the VM has stopped, or has left this host"))?;
    let info = timeout(FIRST_INFO_TIMEOUT, wait_for_info(&vmm, |_| true)).await;
    let info = info.map_err(|_| interrupted("the VM's VMM does not answer"))?;
    vmm.check_version()?;
    check_disks(&info, disks, order)?;
    let (scratch, scratch_bytes, folder) = scratch_file(run, &order.volumes).await?;
    let socket = stream.descriptor().map_err(broken)?;
    let passed = sandbox::pass_backup_fds(&vmm.folder, &ready.instant, socket, scratch).await;
    passed.map_err(|fault| interrupted(fault.message))?;
    let request = BeginBackupRequest {
        instant: ready.instant.clone(),
        base: ready.base.clone(),
        no_base: ready.no_base.clone(),
        store: run.store_name(),
        slots: disks.iter().map(|(disk, _)| disk.slot).collect(),
        freeze: order.freeze,
        audit: order.audit,
        scratch_bytes,
        audit_slice: slice_of(order),
    };
    let _cancel = CancelOnDrop {
        vmm: &vmm,
        instant: &ready.instant,
    };
    let begun = call_vmm(vmm.client.clone().begin_backup(request)).await?;
    // Check the disks once: after the backup has begun, any device change makes it fail.
    check_disks(&begun, disks, order)?;
    let backup = tokio::select! {
        biased;
        ended = follow(&vmm, begun, &ready.instant) => ended?,
        fault = until_full(folder) => return Err(fault),
    };
    Ok(Sent {
        consistency: match backup.quiesced {
            true => BackupConsistency::Quiesced,
            false => BackupConsistency::CrashConsistent,
        },
        audited_slice: backup.audits_slice,
        freeze_failure: backup.freeze_failure.map(|reason| reason.message),
    })
}

/// Fails unless the VMM has exactly the job's disks. A disk is smaller than its volume until it has grown. The job leaves out
/// excluded disks. Below feature level 5 it also leaves out those that the guest was asked to release.
fn check_disks(info: &VmmInfo, disks: &[(&VmDisk, &Volume)], order: &TakeBackup) -> Result<(), ApiError> {
    let devices = info.devices.as_ref().map_or(&[][..], |all| &all.devices[..]);
    let mut found = disks_of(devices, &order.volumes);
    for excluded in order.vm.iter().flat_map(|vm| &vm.excluded) {
        found.remove(&excluded.slot);
    }
    for device in devices {
        let is_in_job = disks.iter().any(|(disk, _)| disk.slot == device.slot);
        if device.state() == VmmDeviceState::Leaving
            || device.state() == VmmDeviceState::Ejecting && !is_in_job
        {
            found.remove(&device.slot);
        }
    }
    for &(disk, volume) in disks {
        let device = found.remove(&disk.slot);
        let fits = device.is_some_and(|(name, bytes)| name == volume.name && bytes <= volume.size_bytes);
        // Exempt the UEFI variable store: it is not a bus device, and its volume cannot change while the VM runs.
        if !fits && !disk.uefi_variables {
            let name = &disk.volume;
            return Err(interrupted(format!(
                "volume {name} is being attached, detached or resized"
            )));
        }
    }
    match found.keys().next() {
        Some(slot) => Err(interrupted(format!(
            "the disk in slot {slot} is being attached or detached"
        ))),
        None => Ok(()),
    }
}

/// Creates an unlinked file in the data folder or VM's pool with most free space. Returns it, its byte limit and its folder.
async fn scratch_file(run: &Run<'_>, volumes: &[Volume]) -> Result<(File, u64, PathBuf), ApiError> {
    let config = run.config.clone();
    let pools: Vec<_> = volumes
        .iter()
        .filter_map(|volume| (run.backend_of)(volume).ok())
        .collect();
    blocking(move || {
        let folders = pools.iter().filter_map(|pool| pool.as_folder()?.claim(Code::DiskUnusable).ok());
        let files = folders.chain([config.data_dir.as_path()]).filter_map(|folder| {
            let file = tempfile::tempfile_in(folder).ok()?;
            let mut bytes = Space::of_file(&file)?.spare_bytes() / SCRATCH_SHARE;
            if fstatfs(&file).ok()?.filesystem_type() == TMPFS_MAGIC {
                bytes = bytes.min(TMPFS_SCRATCH_BYTES_MAX);
            }
            (bytes >= SCRATCH_BYTES_MIN).then(|| (file, bytes, folder.to_owned()))
        });
        files.max_by_key(|(_, bytes, _)| *bytes).ok_or_else(|| {
            let message = "neither the agent's data folder nor a pool of the VM has room for the backup's scratch file; free some space there";
            ApiError::new(Code::DiskUnusable, message)
        })
    })
    .await
}

/// Waits until other writers have brought the scratch file's storage close to its reserve.
async fn until_full(folder: PathBuf) -> ApiError {
    loop {
        sleep(SPACE_CHECK_INTERVAL).await;
        let measured = folder.clone();
        if let Ok(Some(space)) = blocking(move || Ok(Space::of_folder(&measured))).await
            && let Err(shortage) = space.check(SCRATCH_BYTES_MIN)
        {
            return shortage.to_error("the storage of the backup's scratch file");
        }
    }
}

/// Waits for the end of the VMM's backup. `info`: its answer to `BeginBackup`.
async fn follow(vmm: &VmmHandle, mut info: VmmInfo, instant: &str) -> Result<VmmBackup, ApiError> {
    loop {
        let backup = info.backup.clone().filter(|backup| backup.instant == instant);
        let backup = backup.ok_or_else(|| interrupted("another backup of the VM has begun"))?;
        match backup.stage() {
            SnapshotStage::Done => return Ok(backup),
            SnapshotStage::Failed => {
                let reason = backup.reason.unwrap_or_default();
                let code = Code::parse(&reason.code).unwrap_or(Code::BackupInterrupted);
                return Err(ApiError::new(code, reason.message));
            }
            SnapshotStage::Cancelled => return Err(interrupted("the VMM has cancelled the backup")),
            SnapshotStage::Running | SnapshotStage::Sealed | SnapshotStage::Unspecified => {}
        }
        let seen = info.seq;
        match timeout(EXIT_CHECK_INTERVAL, wait_for_info(vmm, |newer| newer.seq > seen)).await {
            Ok(newer) => info = newer,
            Err(_) if vmm.exited.load(Ordering::SeqCst) => return Err(interrupted("the VM's VMM has ended")),
            Err(_) => {}
        }
    }
}

/// Cancels the VMM's unfinished backup on drop. If the request is lost, the closed stream makes the backup fail.
struct CancelOnDrop<'a> {
    vmm: &'a VmmHandle,
    instant: &'a str,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        let Ok(runtime) = Handle::try_current() else {
            return;
        };
        let (mut client, instant) = (self.vmm.client.clone(), self.instant.to_owned());
        runtime.spawn(async move {
            if let Err(fault) = call_vmm(client.cancel_backup(CancelBackupRequest { instant })).await {
                tracing::debug!("cannot cancel a backup: {fault}");
            }
        });
    }
}
