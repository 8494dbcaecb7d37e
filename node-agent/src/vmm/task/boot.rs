//! The part of a VMM's configuration that decides how its VM boots: firmware, boot order and CD-ROM drive.

use std::path::PathBuf;

use drover_proto::v1::{BootDevice, VmSpec};
use drover_proto::{ApiError, Code, slots};
use drover_vmm_config::{CdConfig, FirmwareConfig};

use crate::context::Context;
use crate::host::firmware;
use crate::images::folder::is_image_name;
use crate::reconcile::with_slots;

/// The VM's firmware. `boots`: false if the VM is received or restored; its saved state then contains the firmware.
pub(super) fn firmware(
    dirs: &[PathBuf],
    spec: &VmSpec,
    boots: bool,
) -> Result<Option<FirmwareConfig>, ApiError> {
    let Some(kind) = spec.firmware() else {
        return Ok(None);
    };
    let missing = || {
        let message = format!(
            "this host has no {kind} firmware: install the package {}, or add its folder to firmware_dirs in the agent's configuration",
            kind.package()
        );
        ApiError::new(Code::FirmwareUnusable, message).field("boot")
    };
    let files = boots.then(|| firmware::find(dirs, kind).ok_or_else(missing));
    let spec = with_slots(spec);
    let nics = (spec.nics.iter()).filter(|nic| boots && spec.boots_from_network() && !nic.unplugged);
    let nic_slots: Vec<u32> = nics.map(|nic| nic.slot).collect();
    Ok(Some(FirmwareConfig {
        files: files.transpose()?,
        boot_slots: boot_slots(&spec, &nic_slots),
        nic_slots,
        reboot_slots: Vec::new(),
        uuid: spec.uuid.clone(),
    }))
}

/// The boot order, as slots, for a reboot within the run. Ignores the boot-once device.
pub(super) fn reboot_slots(spec: &VmSpec) -> Vec<u32> {
    let mut spec = with_slots(spec);
    spec.set_boot_once(BootDevice::Unspecified);
    let nics = spec.nics.iter().filter(|nic| !nic.unplugged);
    boot_slots(&spec, &nics.map(|nic| nic.slot).collect::<Vec<_>>())
}

fn boot_slots(spec: &VmSpec, nic_slots: &[u32]) -> Vec<u32> {
    let slots_of = |device| match device {
        BootDevice::Cdrom => vec![slots::CD_DRIVE],
        BootDevice::Network => nic_slots.to_vec(),
        _ => spec.guest_disks().map(|disk| disk.slot).collect(),
    };
    spec.next_boot_devices().into_iter().flat_map(slots_of).collect()
}

/// The VM's CD-ROM drive. Every VMM opens the CD itself, also one that receives or restores its VM.
pub(super) fn cd_drive(context: &Context, spec: &VmSpec) -> Result<Option<CdConfig>, ApiError> {
    if !spec.cd_drive {
        return Ok(None);
    }
    Ok(Some(CdConfig {
        path: cd_path(context, &spec.name, &spec.cdrom)?,
        revision: spec.cdrom_revision,
    }))
}

/// The file of the CD `image` of the VM `vm`; `None` for no CD.
pub(super) fn cd_path(context: &Context, vm: &str, image: &str) -> Result<Option<PathBuf>, ApiError> {
    let folder = &context.config.images_dir;
    if image.is_empty() {
        return Ok(None);
    }
    if is_image_name(image) && context.storage.has_image(image) {
        return Ok(Some(folder.join(image)));
    }
    let message = format!(
        "the CD's image {image:?} is not in this host's images folder {}: copy it there with `ctl image import`, or remove the CD with `ctl vm eject {vm}`",
        folder.display()
    );
    Err(ApiError::new(Code::ImageNotFound, message).field("cdrom"))
}

/// Whether the VM has a CD, and it comes first at the next boot.
pub(super) fn is_cd_first(spec: &VmSpec) -> bool {
    !spec.cdrom.is_empty() && spec.next_boot_devices().first() == Some(&BootDevice::Cdrom)
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{BootMode, VmDisk, VmNic};

    use super::*;

    #[test]
    fn boot_order_follows_the_disk_list_and_only_a_boot_needs_firmware() {
        let disk = |slot, uefi_variables| VmDisk {
            slot,
            uefi_variables,
            ..VmDisk::default()
        };
        let mut spec = VmSpec {
            boot: BootMode::Uefi.into(),
            disks: vec![disk(4, false), disk(1, false), disk(2, true)],
            ..VmSpec::default()
        };
        let slots = |spec: &VmSpec| firmware(&[], spec, false).unwrap().unwrap().boot_slots;
        assert_eq!(slots(&spec), [4, 1, 26]);
        spec.push_boot_order(BootDevice::Disk);
        assert_eq!(slots(&spec), [4, 1]);
        spec.set_boot_once(BootDevice::Cdrom);
        assert_eq!(slots(&spec), [26, 4, 1]);
        assert_eq!(reboot_slots(&spec), [4, 1]);
        spec.boot_order = vec![BootDevice::Cdrom.into()];
        assert_eq!(slots(&spec), [26, 4, 1]);

        let fault = firmware(&[], &spec, true).unwrap_err();
        assert!(
            fault.code == Code::FirmwareUnusable && fault.message.contains("ovmf"),
            "{fault}"
        );
    }

    #[test]
    fn only_uefi_network_boot_tries_the_connected_nics() {
        let folder = tempfile::tempdir().unwrap();
        for name in [
            "OVMF_CODE_4M.fd",
            "OVMF_VARS_4M.fd",
            "bios-256k.bin",
            "vgabios-ramfb.bin",
        ] {
            std::fs::write(folder.path().join(name), "firmware").unwrap();
        }
        let slots = |spec: &VmSpec, boots| {
            let config = firmware(&[folder.path().to_owned()], spec, boots)
                .unwrap()
                .unwrap();
            (config.boot_slots, config.nic_slots)
        };
        let nic = |unplugged| VmNic {
            unplugged,
            ..VmNic::default()
        };
        let mut spec = VmSpec {
            boot: BootMode::Uefi.into(),
            disks: vec![VmDisk::default()],
            nics: vec![nic(false), nic(true), nic(false)],
            ..VmSpec::default()
        };
        let without_network = (vec![1, 26], vec![]);
        assert_eq!(slots(&spec, true), without_network);
        spec.set_boot_once(BootDevice::Network);
        assert_eq!(slots(&spec, true), (vec![2, 4, 1, 26], vec![2, 4]));
        assert_eq!(slots(&spec, false), without_network);
        spec.set_boot(BootMode::Bios);
        assert_eq!(slots(&spec, true), without_network);
    }
}
