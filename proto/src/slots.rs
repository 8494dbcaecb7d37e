//! The slots of a VM's PCI bus: which device is in which. Every host and every version builds the same layout, since a
//! guest keeps its devices' slots during a migration.
//!
//! | slots | device |
//! | --- | --- |
//! | 1 … 26 | disks and NICs, assigned by the controllers |
//! | [`RNG`], [`VSOCK`] | the device of that name; in VMs without it another disk or NIC |
//! | [`CONSOLE`], [`SEED`], [`BALLOON`] | reserved in every VM |

/// The last slot. Slots are numbered from 1.
pub const LAST: u32 = 31;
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

/// The last slot for a disk or NIC of a VM with or without these devices.
pub fn last_assignable(rng: bool, vsock: bool) -> u32 {
    match (rng, vsock) {
        (true, _) => RNG - 1,
        (false, true) => VSOCK - 1,
        (false, false) => CONSOLE - 1,
    }
}
