//! The slots of a VM's PCI bus: which device is in which. Every host and every version builds the same layout, since a
//! guest keeps its devices' slots during a migration.
//!
//! | slots | device |
//! | --- | --- |
//! | 1 … 26 | disks and NICs, assigned by the controllers |
//! | [`TABLET`], [`CD_DRIVE`] | reserved in VMs with a CD-ROM drive |
//! | [`RNG`], [`VSOCK`] | the device of that name; in VMs without it another disk or NIC |
//! | [`CONSOLE`], [`SEED`], [`BALLOON`] | reserved in every VM |

/// The last slot. Slots are numbered from 1.
pub const LAST: u32 = 31;
/// The slot of the absolute pointer, in a VM with firmware.
pub const TABLET: u32 = 25;
/// The slot of the CD-ROM drive's SCSI adapter.
pub const CD_DRIVE: u32 = 26;
/// The random number generator's slot.
pub const RNG: u32 = 27;
/// The vsock device's slot.
pub const VSOCK: u32 = 28;
/// The virtio console's slot.
pub const CONSOLE: u32 = 29;
/// The cloud-init seed disk's slot.
pub const SEED: u32 = 30;
/// The balloon's slot.
pub const BALLOON: u32 = LAST;

/// The last slot available for a disk or NIC, given which optional devices the VM has.
pub fn last_assignable(cd_drive: bool, rng: bool, vsock: bool) -> u32 {
    match (cd_drive, rng, vsock) {
        (true, ..) => TABLET - 1,
        (false, true, _) => RNG - 1,
        (false, false, true) => VSOCK - 1,
        (false, false, false) => CONSOLE - 1,
    }
}
