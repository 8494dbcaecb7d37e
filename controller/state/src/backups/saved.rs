//! Validates metadata from a repository. Any host that has run a VM's backup job can write to that VM's repository.

use std::collections::BTreeSet;

use drover_proto::backups::WARNINGS_MAX;
use drover_proto::v1::{BackedUpVm, BackupSource, BootMode, ExcludedDisk, VmBackup, VmDisk, VmSpec, Volume};
use drover_proto::{ApiError, Code, text};
use prost::Message;

use crate::fields::{self, invalid, listed, quoted, truncate};
use crate::limits::{
    BACKED_UP_VM_BYTES_MAX, BACKUP_TEXT_BYTES_MAX, DISKS_MAX, LABELS_MAX, UEFI_VARIABLES_BYTES,
    VOLUME_BYTES_MAX, VOLUME_BYTES_UNIT, assignable_slots,
};
use crate::requests::labels::check_label;
use crate::requests::validate;
use crate::vms::{boot, uuid};

/// Length of a backup's ID, in characters.
const ID_CHARS: usize = 8;
/// Maximum size of UEFI variables in a backup. They count against no quota, so a large disk must not pose as them.
const VARIABLES_BYTES_MAX: u64 = 32 * UEFI_VARIABLES_BYTES;

fn damaged(fault: ApiError) -> ApiError {
    let message = text![
        "the backup's description is invalid: ",
        &fault,
        "; use another backup"
    ];
    ApiError::typed(Code::BackupDamaged, message).field("backup")
}

pub(crate) fn is_backup_id(id: &str) -> bool {
    id.len() == ID_CHARS && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The description of a backup in the repository of `uuid`, with bounded and printable texts.
///
/// # Errors
/// `backup_damaged`.
pub fn checked_backup(mut backup: VmBackup, store: &str, uuid: &str) -> Result<VmBackup, ApiError> {
    if !is_backup_id(&backup.id) || !uuid::is_valid(uuid) {
        let message = format!(
            "its ID is {}, and its VM's UUID {}",
            quoted(&backup.id),
            quoted(uuid)
        );
        return Err(damaged(invalid("backup", message)));
    }
    (backup.store, backup.uuid) = (store.to_owned(), uuid.to_owned());
    backup.labels.retain(|label| check_label("", label).is_ok());
    backup.labels.truncate(LABELS_MAX);
    // The kernel and the initrd count as disks.
    backup.disks.truncate(DISKS_MAX + 2);
    (backup.protected, backup.damage) = (false, None);
    backup.excluded.retain(|volume| fields::name("", volume).is_ok());
    backup.excluded.truncate(DISKS_MAX);
    backup.warnings.truncate(WARNINGS_MAX);
    for warning in &mut backup.warnings {
        let mut message = std::mem::take(&mut warning.message);
        make_printable(&mut message);
        *warning = ApiError::new(Code::BackupDegraded, message).to_reason();
    }
    for disk in &mut backup.disks {
        disk.blake3 = blake3::Hash::from_hex(&disk.blake3)
            .map(|hash| hash.to_string())
            .unwrap_or_default();
    }
    let of_disks = (backup.disks.iter_mut()).flat_map(|disk| [&mut disk.name, &mut disk.full_read]);
    for text in of_disks.chain([&mut backup.vm, &mut backup.policy]) {
        make_printable(text);
    }
    Ok(backup)
}

fn make_printable(text: &mut String) {
    text.retain(|character| !character.is_control());
    truncate(text, BACKUP_TEXT_BYTES_MAX);
}

/// Refuses a description that is too large for the log.
///
/// # Errors
/// `backup_damaged`.
pub fn check_saved_size(vm: &BackedUpVm) -> Result<(), ApiError> {
    let bytes = vm.encoded_len();
    if bytes <= BACKED_UP_VM_BYTES_MAX {
        return Ok(());
    }
    let message = format!("it has {bytes} bytes, at most {BACKED_UP_VM_BYTES_MAX} are allowed");
    Err(damaged(invalid("backup", message)))
}

/// The UUID of the repository in which the leader has found the backup.
pub(crate) fn source_uuid(source: Option<&BackupSource>) -> &str {
    let backup = source.and_then(|source| source.backup.as_ref());
    backup.map_or("", |backup| backup.uuid.as_str())
}

/// A backup whose description has passed the checks of a new VM.
pub(crate) struct Saved {
    pub(crate) backup: VmBackup,
    /// The backed-up VM, with its specification moved to `spec`. Its volumes match its disks and have valid sizes.
    pub(crate) vm: BackedUpVm,
    pub(crate) spec: VmSpec,
    /// The host to which the VM was pinned. It may not exist, so `spec` omits it.
    pub(crate) pin: String,
}

impl Saved {
    pub(crate) fn of(level: u32, source: Option<&BackupSource>) -> Result<Self, ApiError> {
        let BackupSource { backup, vm } = source.cloned().unwrap_or_default();
        let (backup, mut vm) = (backup.unwrap_or_default(), vm.unwrap_or_default());
        let backup = checked_backup(backup.clone(), &backup.store, &backup.uuid)?;
        check_saved_size(&vm)?;
        let pin = vm.spec.as_ref().map(|spec| spec.host.clone()).unwrap_or_default();
        vm.forwards
            .retain(|saved| fields::name("", &saved.network).is_ok());
        vm.excluded.retain(|disk| fields::name("", &disk.volume).is_ok());
        vm.excluded.truncate(DISKS_MAX);
        let spec = checked_spec(level, vm.spec.take().unwrap_or_default(), &vm.excluded).map_err(damaged)?;
        check_volumes(&spec, &backup, &mut vm.volumes).map_err(damaged)?;
        if vm.instance_name.is_empty() {
            vm.instance_name.clone_from(&spec.name);
        }
        fields::name("instance_name", &vm.instance_name).map_err(damaged)?;
        Ok(Self {
            backup,
            vm,
            spec,
            pin,
        })
    }

    /// Refuses a request for volumes that the backup lacks.
    pub(crate) fn check_has_volumes(&self, asked: &[String]) -> Result<(), ApiError> {
        let names: Vec<String> = self.vm.volumes.iter().map(|volume| volume.name.clone()).collect();
        let Some(unknown) = asked.iter().find(|name| !names.contains(name)) else {
            return Ok(());
        };
        let (name, names) = (quoted(unknown), listed(&names));
        let message = match self.vm.excluded.iter().any(|disk| disk.volume == *unknown) {
            true => format!(
                "volume {name} was excluded from this backup; choose a backup from before `ctl backup exclude`"
            ),
            false => format!("the backup has no volume {name}, only: {names}"),
        };
        Err(ApiError::new(Code::VolumeNotFound, message).field("volumes"))
    }
}

/// Validates like `CreateVm`, then restores the guest-visible settings: slots, devices and UEFI variables.
fn checked_spec(level: u32, mut saved: VmSpec, excluded: &[ExcludedDisk]) -> Result<VmSpec, ApiError> {
    saved.nics.retain(|nic| !nic.unplugged);
    saved.host.clear();
    saved.boot_once = 0;
    // A VM keeps a boot order that it no longer uses, but cannot be created with one.
    let can_use_network = saved.boot() == BootMode::Uefi && !saved.nics.is_empty();
    if saved.boots_directly() || saved.has_network_entry() && !can_use_network {
        saved.boot_order.clear();
    }
    // A VM without a kernel may need a disk, so an excluded one stands in during the validation.
    let count = saved.disks.len();
    if saved.guest_disks().next().is_none() {
        saved.disks.extend(excluded.first().map(|disk| VmDisk {
            volume: disk.volume.clone(),
            ..VmDisk::default()
        }));
    }
    let mut spec = validate::vm_spec(level, Some(&boot::new_spec(level, &saved)?))?;
    spec.disks.truncate(count);
    spec.rng = saved.rng;
    spec.cd_drive |= saved.cd_drive;
    spec.cloud_init_instance = saved.cloud_init_instance.min(u32::MAX.into());
    for (disk, then) in spec.disks.iter_mut().zip(&saved.disks) {
        (disk.slot, disk.uefi_variables) = (then.slot, then.uefi_variables);
    }
    for (nic, then) in spec.nics.iter_mut().zip(&saved.nics) {
        nic.slot = then.slot;
    }
    let (last, mut taken) = (assignable_slots(&spec), BTreeSet::new());
    let disks = spec.disks.iter().map(|disk| disk.slot);
    for slot in disks.chain(spec.nics.iter().map(|nic| nic.slot)) {
        if !(1..=last).contains(&slot) || !taken.insert(slot) {
            let message = format!("slot {slot} is used twice, or is not between 1 and {last}");
            return Err(invalid("spec", message));
        }
    }
    let mut disks = spec.disks.iter().enumerate();
    if disks.any(|(at, disk)| disk.uefi_variables && (disk.read_only || at + 1 < spec.disks.len())) {
        let message = "the UEFI variables are not the last disk, or are read-only";
        return Err(invalid("spec.disks", message.to_owned()));
    }
    Ok(spec)
}

fn check_volumes(spec: &VmSpec, backup: &VmBackup, volumes: &mut [Volume]) -> Result<(), ApiError> {
    if volumes.len() != spec.disks.len() {
        let message = format!("it has {} volumes for {} disks", volumes.len(), spec.disks.len());
        return Err(invalid("volumes", message));
    }
    for (disk, volume) in spec.disks.iter().zip(volumes) {
        let max = if disk.uefi_variables {
            VARIABLES_BYTES_MAX
        } else {
            VOLUME_BYTES_MAX
        };
        let data = backup.disks.iter().find(|data| data.slot == disk.slot);
        let Some(data) = data.filter(|data| (1..=max).contains(&data.size_bytes)) else {
            let message = format!("the disk {} is missing, empty or too large", disk.volume);
            return Err(invalid("disks", message));
        };
        volume.name.clone_from(&disk.volume);
        // A volume on an NBD export can have any number of sectors.
        volume.size_bytes = data.size_bytes.next_multiple_of(VOLUME_BYTES_UNIT);
    }
    Ok(())
}
