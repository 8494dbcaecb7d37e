//! A requested snapshot, checked against the VM.

use std::path::Path;
use std::sync::Arc;

use drover_proto::v1::{FreezePolicy, TakeSnapshotRequest};
use drover_proto::{ApiError, Code};
use drover_vmm_config::DISKS_MAX;

use super::folder::{self, Folder};
use super::format::is_disk_name;
use super::storage_snapshots::StorageSnapshot;
use super::write_queue::WriteQueue;
use crate::block::disk::Disk;
use crate::devices::pci::SLOTS;
use crate::memory::uffd::Uffd;
use crate::sandbox::PassedForSnapshot;
use crate::vm::Vm;

/// Longest id, bytes.
const ID_BYTES_MAX: usize = 128;

/// A requested snapshot, checked as far as possible without affecting the guest.
pub struct Task {
    pub(crate) id: String,
    pub(crate) folder: Folder,
    pub(crate) disks: Vec<SnapshotDisk>,
    pub(crate) storage_snapshots: Vec<StorageSnapshot>,
    /// `None`: the snapshot has only disks.
    pub(crate) uffd: Option<Uffd>,
    pub(crate) freeze: FreezePolicy,
    /// An earlier attempt has stalled. Set when the snapshot begins.
    pub(crate) is_retake: bool,
    /// Shared by its threads; failing it ends the snapshot.
    pub queue: Arc<WriteQueue>,
}

/// A disk that is copied to a file of the snapshot.
pub(crate) struct SnapshotDisk {
    pub(crate) slot: u32,
    /// Its file's.
    pub(crate) name: String,
    pub(crate) disk: Arc<Disk>,
}

fn invalid(field: &str, message: String) -> ApiError {
    ApiError::new(Code::InvalidArgument, message).field(field)
}

impl Task {
    /// Checks `request` against `vm`. `passed`: the descriptors that the agent has passed for it, if the VMM is in
    /// its sandbox.
    pub fn new(
        vm: &Vm,
        request: &TakeSnapshotRequest,
        passed: Option<PassedForSnapshot>,
    ) -> Result<Self, ApiError> {
        if !(1..=ID_BYTES_MAX).contains(&request.id.len()) {
            let message = format!("id has {} bytes, must have 1..={ID_BYTES_MAX}", request.id.len());
            return Err(invalid("id", message));
        }
        let (files, device) = passed.map_or((None, None), |all| (Some(all.files), Some(all.uffd)));
        let folder = Folder::new(Path::new(&request.folder), files)?;
        if request.disks.len() > DISKS_MAX {
            let message = format!(
                "{} disks are too many, at most {DISKS_MAX} are allowed",
                request.disks.len()
            );
            return Err(invalid("disks", message));
        }
        let mut disks: Vec<SnapshotDisk> = Vec::with_capacity(request.disks.len());
        let mut storage_snapshots = Vec::new();
        for asked in &request.disks {
            if asked.path.is_empty() {
                let number = request
                    .id
                    .strip_prefix('s')
                    .and_then(|digits| digits.parse().ok());
                let number =
                    number.ok_or_else(|| invalid("id", format!("id {:?} has no number", request.id)))?;
                let (slot, disk) = (asked.slot, disk_in(vm, asked.slot)?);
                storage_snapshots.push(StorageSnapshot { slot, disk, number });
                continue;
            }
            let disk_entry = find_disk(vm, folder.path(), asked.slot, &asked.path)?;
            if disks
                .iter()
                .any(|one| one.slot == disk_entry.slot || one.name == disk_entry.name)
            {
                let message = format!(
                    "slot {} or file {:?} is listed twice",
                    disk_entry.slot, disk_entry.name
                );
                return Err(invalid("disks", message));
            }
            disks.push(disk_entry);
        }
        folder.check(disks.iter().map(|disk| disk.name.as_str()))?;
        let uffd = match device {
            _ if request.disks_only => None,
            None => Some(Uffd::open_for_writes()?),
            Some(Some(device)) => Some(Uffd::from_device_for_writes(&device)?),
            Some(None) => return Err(folder::fd_not_passed("/dev/userfaultfd")),
        };
        Ok(Self {
            id: request.id.clone(),
            folder,
            disks,
            storage_snapshots,
            uffd,
            freeze: request.freeze(),
            is_retake: false,
            queue: Arc::new(WriteQueue::new()?),
        })
    }

    /// Checks that `vm` still has the requested disks.
    pub fn check(&self, vm: &Vm) -> Result<(), ApiError> {
        let manager = &vm.devices().manager;
        let registers = vm.devices().acpi.registers();
        let copied = self.disks.iter().map(|one| (one.slot, &one.disk));
        for (slot, requested) in copied.chain(self.storage_snapshots.iter().map(|one| (one.slot, &one.disk)))
        {
            let slot = usize::try_from(slot).expect("a slot was checked");
            let same = manager
                .disk(slot)
                .is_some_and(|disk| Arc::ptr_eq(&disk, requested));
            if !same || registers.is_release_requested(slot) {
                let message = format!("the device in slot {slot} is being detached");
                return Err(ApiError::new(Code::DeviceBusy, message).field("disks"));
            }
        }
        Ok(())
    }
}

fn disk_in(vm: &Vm, slot: u32) -> Result<Arc<Disk>, ApiError> {
    let place = usize::try_from(slot)
        .ok()
        .filter(|slot| (1..SLOTS).contains(slot));
    let disk = place.and_then(|slot| vm.devices().manager.disk(slot));
    disk.ok_or_else(|| invalid("disks", format!("slot {slot} has no disk")))
}

fn find_disk(vm: &Vm, folder: &Path, slot: u32, path: &str) -> Result<SnapshotDisk, ApiError> {
    let disk = disk_in(vm, slot)?;
    let path = Path::new(path);
    let name = path
        .file_name()
        .and_then(|name| name.to_str())
        .filter(|name| is_disk_name(name));
    let Some(name) = name.filter(|_| path.parent() == Some(folder)) else {
        let message = format!(
            "the file {} for slot {slot} must be in {}, and must not have a name that the snapshot reserves",
            path.display(),
            folder.display()
        );
        return Err(invalid("disks", message));
    };
    Ok(SnapshotDisk {
        slot,
        name: name.to_owned(),
        disk,
    })
}
