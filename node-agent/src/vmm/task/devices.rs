//! Attaches disks and NICs to a running VM, changes its CD, and passes the file descriptors that a sandboxed VMM cannot
//! open itself.

use std::collections::BTreeMap;
use std::time::Duration;

use drover_proto::v1::{
    AttachDiskRequest, AttachNicRequest, Network, ResizeDiskRequest, SetCdRequest, VmDisk, VmNic, VmmDevice,
    VmmInfo, VmmState, Volume,
};
use drover_proto::{ApiError, Code};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::boot::cd_path;
use super::io_limits;
use crate::context::Context;
use crate::util::files::path_text;
use crate::util::pause::pause_point;
use crate::vmm::handle::{VmmHandle, call_vmm, wait_for_info};
use crate::vmm::id::VmmId;
use crate::vmm::processes::Descriptors;

/// Pause after an NBD server could not be reached.
const NBD_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of queues per NIC.
const NIC_QUEUES_MAX: usize = 8;
/// Length of a disk's default serial number, which is the start of its volume's name (ASCII).
const SERIAL_CHARS_MAX: usize = 20;
/// Serial number of the UEFI variables disk. Fixed, because saved state includes it and a clone's volume has another name.
const VARIABLES_SERIAL: &str = "uefi-variables";

/// The id used to create files for new volumes of a running VM. It is always a cold-start id, even after a migration.
fn run_id(vmm: &VmmHandle) -> VmmId {
    VmmId::start(&vmm.id.vm, vmm.id.epoch)
}

async fn pass_file(context: &Context, vmm: &VmmHandle, path: &str, read_only: bool) -> Result<(), ApiError> {
    pass(context, vmm, Descriptors::File { path, read_only }).await
}

async fn pass(context: &Context, vmm: &VmmHandle, descriptors: Descriptors<'_>) -> Result<(), ApiError> {
    context.processes.pass(&vmm.folder, descriptors).await
}

/// The disk's serial number in the guest.
pub(super) fn serial_of(disk: &VmDisk) -> String {
    if disk.uefi_variables {
        VARIABLES_SERIAL.to_owned()
    } else if disk.serial.is_empty() {
        disk.volume.chars().take(SERIAL_CHARS_MAX).collect()
    } else {
        disk.serial.clone()
    }
}

/// Attaches a disk.
pub async fn attach_disk(
    context: &Context,
    vmm: &VmmHandle,
    revision: u64,
    disk: VmDisk,
    volume: Volume,
) -> Result<(), ApiError> {
    io_limits::correct(vmm).await?;
    let mut request = AttachDiskRequest {
        revision,
        slot: disk.slot,
        read_only: disk.read_only,
        serial: serial_of(&disk),
        writer_generation: if disk.read_only {
            0
        } else {
            volume.writer_generation
        },
        ..AttachDiskRequest::default()
    };
    tracing::info!(vmm = %vmm.id, slot = disk.slot, volume = disk.volume, "attaching a disk");
    let files = match volume.is_on_export() {
        true => None,
        false => Some(
            context
                .storage
                .volume_files(&volume, &run_id(vmm), !disk.read_only)
                .await?,
        ),
    };
    request.path = files.as_ref().map_or(Ok(volume.export), |files| {
        path_text(Code::DiskUnusable, &files.content)
    })?;
    if let Some(files) = files.filter(|files| !files.is_served()) {
        if let Some(fence) = &files.fence {
            request.fence = path_text(Code::DiskUnusable, fence)?;
        }
        pass_file(context, vmm, &request.path, request.read_only).await?;
        if !request.fence.is_empty() {
            pass_file(context, vmm, &request.fence, false).await?;
        }
    } else {
        request.size_bytes = volume.size_bytes;
        let passed = pass(context, vmm, Descriptors::Export(&request.path)).await;
        passed.map_err(|fault| ApiError::new(Code::DiskUnusable, fault.message))?;
    }
    let attached = call_vmm(vmm.client.clone().attach_disk(request)).await.map(drop);
    pause_point("agent.after_attach").await;
    attached
}

/// Attaches a NIC. Its TAP is created and recorded before the VMM is asked.
pub async fn attach_nic(
    context: &Context,
    vmm: &VmmHandle,
    revision: u64,
    nic: &VmNic,
    network: &Network,
) -> Result<(), ApiError> {
    io_limits::correct(vmm).await?;
    let queues = vmm.info.borrow().as_ref().map_or(1, nic_queues);
    let created = context
        .networks
        .add(&vmm.id, &vmm.folder, nic, network, queues > 1)
        .await?;
    pause_point("agent.after_tap").await;
    let request = AttachNicRequest {
        revision,
        slot: nic.slot,
        mac: created.mac_text(),
        mtu: created.mtu,
        tap: created.tap,
    };
    tracing::info!(vmm = %vmm.id, slot = nic.slot, mac = nic.mac, network = nic.network, "attaching a NIC");
    // Pass two descriptors per queue: one for now, one for resuming after a lease expiry; see `refill_tun_fds`.
    pass(context, vmm, Descriptors::Tun(2 * queues)).await?;
    let attached = call_vmm(vmm.client.clone().attach_nic(request)).await.map(drop);
    pause_point("agent.after_attach").await;
    attached
}

/// Grows a volume's file and tells the VMM.
pub async fn resize(
    context: &Context,
    vmm: &VmmHandle,
    slot: u32,
    volume: Volume,
    path: String,
) -> Result<(), ApiError> {
    let size_bytes = volume.size_bytes;
    context.storage.volume_files(&volume, &run_id(vmm), false).await?;
    let request = ResizeDiskRequest {
        slot,
        path,
        size_bytes,
    };
    let Err(fault) = call_vmm(vmm.client.clone().resize_disk(request)).await else {
        return Ok(());
    };
    if fault.code == Code::DiskUnusable {
        // Probe the pool for the cause, because the VMM reports only that the file is too small.
        context.storage.try_size(&volume, size_bytes).await?;
    }
    Err(fault)
}

/// Inserts the CD `image`, or ejects the CD if `image` is empty.
pub async fn set_cd(context: &Context, vmm: &VmmHandle, revision: u64, image: &str) -> Result<(), ApiError> {
    tracing::info!(vmm = %vmm.id, revision, image, "changing the CD");
    let mut request = SetCdRequest {
        revision,
        path: String::new(),
    };
    if let Some(path) = cd_path(context, &vmm.id.vm, image)? {
        request.path = path_text(Code::DiskUnusable, &path)?;
        pass_file(context, vmm, &request.path, true).await?;
    }
    call_vmm(vmm.client.clone().set_cd(request)).await.map(drop)
}

/// How many TAP queues this VMM uses for a NIC.
fn nic_queues(info: &VmmInfo) -> usize {
    let count = info.devices.as_ref().map_or(0, |devices| devices.nic_queues);
    usize::try_from(count).unwrap_or(1).clamp(1, NIC_QUEUES_MAX)
}

/// Replaces used TAP descriptors. A VM whose lease expires releases its TAPs, and a sandboxed VMM needs one new descriptor
/// for each queue when the VM runs again.
pub(super) async fn refill_tun_fds(context: &Context, vmm: &VmmHandle) {
    loop {
        let info = wait_for_info(vmm, |info| info.state() == VmmState::Running).await;
        let queues = nic_queues(&info);
        let devices = info.devices.unwrap_or_default().devices;
        let nics = devices.iter().filter(|device| device.kind == "nic").count();
        if let Err(fault) = pass(context, vmm, Descriptors::Tun(nics * queues)).await {
            tracing::warn!(vmm = %vmm.id, "{fault}");
        }
        wait_for_info(vmm, |info| info.state() != VmmState::Running).await;
    }
}

/// Opens and passes a new NBD connection whenever a sandboxed VMM requests it, because that VMM cannot connect by itself.
pub(super) async fn reconnect_nbd(context: &Context, vmm: &VmmHandle) {
    let mut passed: BTreeMap<String, u64> = BTreeMap::new();
    loop {
        let is_requested = |device: &VmmDevice| {
            let request = device.connection_request;
            request > 0 && passed.get(&device.path) != Some(&request)
        };
        let due = |info: &VmmInfo| {
            let devices = info.devices.iter().flat_map(|devices| &devices.devices);
            devices
                .filter(|device| is_requested(device))
                .cloned()
                .collect::<Vec<_>>()
        };
        let info = wait_for_info(vmm, |info| !due(info).is_empty()).await;
        // Connect to all at once, so that one unreachable server does not delay the others.
        let mut attempts = JoinSet::new();
        for device in due(&info) {
            let (processes, folder) = (context.processes.clone(), vmm.folder.clone());
            attempts.spawn(async move {
                let outcome = processes.pass(&folder, Descriptors::Export(&device.path)).await;
                (device, outcome)
            });
        }
        let mut failed = false;
        for (device, outcome) in attempts.join_all().await {
            match outcome {
                Ok(()) => drop(passed.insert(device.path, device.connection_request)),
                Err(fault) => {
                    tracing::debug!(vmm = %vmm.id, "cannot connect to an NBD export: {fault}");
                    failed = true;
                }
            }
        }
        if failed {
            sleep(NBD_RETRY_INTERVAL).await;
        }
    }
}
