//! Boot settings that controllers, agents and clients derive from a VM's specification.

use crate::v1::{BootDevice, BootMode, UpdateVmRequest, VmDisk, VmSpec};
use crate::{ApiError, Code};

/// The feature level of boot modes, the UEFI variables and the CD-ROM drive.
pub const FEATURE_LEVEL: u32 = 2;
/// The boot order of a VM that specifies none.
pub const DEFAULT_ORDER: [BootDevice; 2] = [BootDevice::Disk, BootDevice::Cdrom];
/// The `Image.kind` of a CD.
pub const ISO_KIND: &str = "iso";
/// Minimum memory with UEFI, in MiB. With less, OVMF hangs silently.
const UEFI_MEMORY_MIB_MIN: u64 = 128;
/// Maximum memory with UEFI on a CPU without 1 GiB pages, MiB. OVMF then addresses only 1 TiB, of which the hole below
/// 4 GiB takes 1 GiB and its window for 64-bit BARs 32 GiB.
const UEFI_SMALL_PAGES_MIB_MAX: u64 = 991 << 10;

/// A firmware that a host may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Firmware {
    /// SeaBIOS.
    Bios,
    /// OVMF.
    Uefi,
}

impl Firmware {
    /// All firmware types, sorted by name.
    pub const ALL: [Self; 2] = [Self::Bios, Self::Uefi];

    /// The firmware's name in `HostSpec.firmware`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Bios => "bios",
            Self::Uefi => "uefi",
        }
    }

    /// The distribution package that provides the firmware.
    pub fn package(self) -> &'static str {
        match self {
            Self::Bios => "seabios",
            Self::Uefi => "ovmf",
        }
    }

    /// Whether `names` lists this firmware.
    pub fn is_in(self, names: &[String]) -> bool {
        names.iter().any(|name| name == self.name())
    }
}

impl std::fmt::Display for Firmware {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name().to_uppercase())
    }
}

impl From<Firmware> for BootMode {
    fn from(firmware: Firmware) -> Self {
        match firmware {
            Firmware::Bios => Self::Bios,
            Firmware::Uefi => Self::Uefi,
        }
    }
}

/// Rejects boot options if the feature level is too low. An older controller would silently drop them.
///
/// # Errors
/// `protocol_version`.
pub fn check_supported(feature_level: u32) -> Result<(), ApiError> {
    if feature_level >= FEATURE_LEVEL {
        return Ok(());
    }
    let message = "not all controllers support boot modes, boot orders and CDs: upgrade them first, or omit these options";
    Err(ApiError::new(Code::ProtocolVersion, message))
}

/// Refuses a VM with UEFI and too little memory for it.
///
/// # Errors
/// `invalid_argument` for `field`.
pub fn check_uefi_memory(field: &str, memory_mib: u64) -> Result<(), ApiError> {
    if memory_mib >= UEFI_MEMORY_MIB_MIN {
        return Ok(());
    }
    let message =
        format!("{field} is {memory_mib}, but UEFI needs {UEFI_MEMORY_MIB_MIN} MiB: give the VM more memory");
    Err(ApiError::new(Code::InvalidArgument, message).field(field))
}

/// Refuses more memory than UEFI can address. Call it for a VM with UEFI whose CPU has no 1 GiB pages.
///
/// # Errors
/// `invalid_argument` for `field`.
pub fn check_uefi_addresses(field: &str, memory_mib: u64) -> Result<(), ApiError> {
    if memory_mib <= UEFI_SMALL_PAGES_MIB_MAX {
        return Ok(());
    }
    let message = format!(
        "{field} is {memory_mib}, but UEFI addresses at most {UEFI_SMALL_PAGES_MIB_MAX} MiB on a CPU without 1 GiB pages: \
         give the VM less memory, or the CPU profile cluster or host on hosts that have them (pdpe1gb)"
    );
    Err(ApiError::new(Code::InvalidArgument, message).field(field))
}

impl VmSpec {
    /// The firmware that boots the VM.
    pub fn firmware(&self) -> Option<Firmware> {
        Firmware::ALL
            .into_iter()
            .find(|firmware| self.boot() == (*firmware).into())
    }

    /// Whether the VMM loads the kernel itself.
    pub fn boots_directly(&self) -> bool {
        matches!(self.boot(), BootMode::Unspecified | BootMode::Direct)
    }

    /// The disks that the guest sees: all but the UEFI variables.
    pub fn guest_disks(&self) -> impl Iterator<Item = &VmDisk> {
        self.disks.iter().filter(|disk| !disk.uefi_variables)
    }

    /// The disk that the next boot tries first, unless the VM has a kernel image.
    pub fn boot_disk(&self) -> Option<&VmDisk> {
        let mut disks = self.guest_disks().filter(|_| self.kernel.is_empty());
        disks.find(|disk| disk.detach_revision == 0)
    }

    /// The name of the volume that stores the UEFI variables.
    pub fn variables_volume(&self) -> Option<&str> {
        let disk = self.disks.iter().find(|disk| disk.uefi_variables);
        disk.map(|disk| disk.volume.as_str())
    }

    /// The boot order, or the default one. It always has the disks: OVMF deletes the boot entries of disks that are not in
    /// its order, and SeaBIOS hides them.
    pub fn boot_devices(&self) -> Vec<BootDevice> {
        let mut devices = match self.boot_order.is_empty() {
            true => DEFAULT_ORDER.to_vec(),
            false => self.boot_order().collect(),
        };
        if !devices.contains(&BootDevice::Disk) {
            devices.push(BootDevice::Disk);
        }
        devices
    }

    /// The boot order with `boot_once` in front.
    pub fn next_boot_devices(&self) -> Vec<BootDevice> {
        let once = Some(self.boot_once()).filter(|once| *once != BootDevice::Unspecified);
        let others = self
            .boot_devices()
            .into_iter()
            .filter(|device| Some(*device) != once);
        once.into_iter().chain(others).collect()
    }

    /// Whether the boot order or `boot_once` includes network boot.
    pub fn has_network_entry(&self) -> bool {
        self.next_boot_devices().contains(&BootDevice::Network)
    }

    /// Whether the next boot may try the network. Only UEFI can, but a VM keeps its boot order in any mode.
    pub fn boots_from_network(&self) -> bool {
        self.boot() == BootMode::Uefi && self.has_network_entry()
    }

    /// Whether any field of [`FEATURE_LEVEL`] is set.
    pub fn uses_boot_options(&self) -> bool {
        let mut without = self.clone();
        without.clear_boot_options();
        without != *self
    }

    /// Clears all fields of [`FEATURE_LEVEL`].
    pub fn clear_boot_options(&mut self) {
        (self.boot, self.boot_once) = (0, 0);
        self.boot_order.clear();
        self.cdrom.clear();
        self.clear_boot_devices();
    }

    /// Clears the boot fields that only the cluster sets.
    pub fn clear_boot_devices(&mut self) {
        (self.cd_drive, self.cdrom_revision) = (false, 0);
        self.cdrom_url.clear();
        for disk in &mut self.disks {
            disk.uefi_variables = false;
        }
    }
}

impl UpdateVmRequest {
    /// Whether the boot order or `boot_once` includes network boot.
    pub fn has_network_entry(&self) -> bool {
        let network = i32::from(BootDevice::Network);
        self.boot_order.contains(&network) || self.boot_once == Some(network)
    }

    /// Whether any field of [`FEATURE_LEVEL`] is set.
    pub fn uses_boot_options(&self) -> bool {
        self.boot != 0 || !self.boot_order.is_empty() || self.boot_once.is_some() || self.cdrom.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use BootDevice::{Cdrom, Disk, Unspecified};

    #[test]
    fn boot_once_comes_first_without_duplicates() {
        let next = |order: &[BootDevice], once: BootDevice| {
            let spec = VmSpec {
                boot_order: order.iter().map(|device| (*device).into()).collect(),
                boot_once: once.into(),
                ..VmSpec::default()
            };
            spec.next_boot_devices()
        };
        assert_eq!(next(&[], Unspecified), [Disk, Cdrom]);
        assert_eq!(next(&[], Cdrom), [Cdrom, Disk]);
        assert_eq!(next(&[Disk], Unspecified), [Disk]);
        assert_eq!(next(&[Disk], Cdrom), [Cdrom, Disk]);
        assert_eq!(next(&[Cdrom], Unspecified), [Cdrom, Disk]);
    }
}
