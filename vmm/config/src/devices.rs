//! The configuration of a VM's devices.

use std::path::PathBuf;

use drover_proto::ApiError;
use serde::{Deserialize, Serialize};

use super::served::Endpoint;
use super::{MEMORY_MIB_MIN, invalid};

/// Longest serial number of a disk, bytes (VIRTIO 1.2, 5.2.6).
pub const SERIAL_BYTES_MAX: usize = 20;
/// Longest name of an interface, bytes: Linux's `IFNAMSIZ` without the final zero.
const TAP_BYTES_MAX: usize = 15;
/// Smallest MTU of a NIC (RFC 791, 3.2).
const MTU_MIN: u16 = 68;
/// Pages of 4 KiB in a MiB.
pub const PAGES_A_MIB: u64 = 256;

/// A device without settings: switched on or off, or placed in a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum DeviceConfig {
    /// Whether it exists.
    Is(bool),
    /// It exists, in this slot.
    At(SlotConfig),
}

/// The slot of such a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SlotConfig {
    /// Its slot, as for a disk.
    pub slot: u32,
}

impl Default for DeviceConfig {
    fn default() -> Self {
        Self::Is(false)
    }
}

impl DeviceConfig {
    /// It exists, in this slot.
    pub fn at(slot: u32) -> Self {
        Self::At(SlotConfig { slot })
    }

    /// Whether it does not exist.
    pub fn is_absent(&self) -> bool {
        *self == Self::Is(false)
    }

    /// The configured slot, if there is one.
    pub fn slot(self) -> Option<u32> {
        match self {
            Self::Is(_) => None,
            Self::At(at) => Some(at.slot),
        }
    }
}

/// The balloon of the VM: its guest gives memory back on request, and reports free memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BalloonConfig {
    /// Memory that the guest should have, MiB, 16..=memory_mib; without it all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_mib: Option<u64>,
    /// The revision of the target.
    #[serde(default)]
    pub revision: u64,
    /// Its slot, as for a disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slot: Option<u32>,
}

/// The balloon's size in pages that leaves `target_mib` to a VM with `memory_mib`.
pub fn balloon_pages(memory_mib: u64, target_mib: u64) -> Result<u32, ApiError> {
    let given_up = memory_mib
        .checked_sub(target_mib)
        .filter(|_| target_mib >= MEMORY_MIB_MIN);
    let pages = given_up.and_then(|mib| u32::try_from(mib * PAGES_A_MIB).ok());
    pages.ok_or_else(|| {
        let message = format!("target_mib is {target_mib}, must be {MEMORY_MIB_MIN}..={memory_mib}");
        invalid("target_mib", message)
    })
}

/// A MAC address.
pub type Mac = [u8; 6];

/// Formats a MAC address.
pub fn mac_text(mac: Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Parses a MAC address: six hexadecimal bytes separated by colons.
pub fn parse_mac(text: &str) -> Option<Mac> {
    let mut mac = Mac::default();
    let mut words = text.split(':');
    for byte in &mut mac {
        let word = words.next().filter(|word| word.len() == 2)?;
        *byte = word
            .bytes()
            .all(|digit| digit.is_ascii_hexdigit())
            .then(|| u8::from_str_radix(word, 16).ok())??;
    }
    words.next().is_none().then_some(mac)
}

/// A NIC of the VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NicConfig {
    /// The name of a tap on the host.
    pub tap: String,
    /// Its MAC address, six hexadecimal bytes separated by colons.
    pub mac: String,
    /// Most bytes of a packet, 68..=65535.
    #[serde(default = "ethernet_mtu")]
    pub mtu: u16,
    /// Its slot, as for a disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slot: Option<u32>,
}

fn ethernet_mtu() -> u16 {
    1500
}

impl NicConfig {
    /// Checks its values, and returns its address.
    pub fn check(&self) -> Result<Mac, ApiError> {
        let mac = self.address()?;
        let named = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'/' | b':' | b'%' | b'"');
        if !(1..=TAP_BYTES_MAX).contains(&self.tap.len()) || !self.tap.bytes().all(named) {
            let message = format!(
                "invalid tap {:?} of a NIC, must be an interface name of 1..={TAP_BYTES_MAX} printable \
                 ASCII characters",
                self.tap
            );
            return Err(invalid("nics", message));
        }
        if self.mtu < MTU_MIN {
            let message = format!("invalid MTU {} of a NIC, must be {MTU_MIN}..=65535", self.mtu);
            return Err(invalid("nics", message));
        }
        Ok(mac)
    }

    /// Its address, which must be that of a single NIC (IEEE 802: the lowest bit of the first byte marks groups).
    pub fn address(&self) -> Result<Mac, ApiError> {
        parse_mac(&self.mac)
            .filter(|mac| mac[0] & 1 == 0 && *mac != Mac::default())
            .ok_or_else(|| {
                let message = format!(
                    "invalid MAC address {:?} of a NIC, must be a unicast address such as 52:54:00:12:34:56",
                    self.mac
                );
                invalid("nics", message)
            })
    }
}

/// A disk of the VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskConfig {
    /// A raw file or a block device, with whole sectors of 512 bytes; or an export of an NBD server,
    /// `nbd://HOST[:PORT]/NAME`; or a [served disk](super::served).
    pub path: PathBuf,
    /// The size of the disk inside an export, from its beginning on; without it the whole export. Not for files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Whether the guest cannot write to it.
    #[serde(default)]
    pub read_only: bool,
    /// Its serial number for the guest: at most 20 printable ASCII characters.
    #[serde(default)]
    pub serial: String,
    /// Its slot, 1..=31; without one the lowest that is not configured for another device, counted in order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slot: Option<u32>,
    /// The fencing token; for a writable disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fence: Option<FenceConfig>,
    /// Whether it stores the UEFI variables, in at least 2 MiB. The guest finds nothing in its slot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub uefi_variables: bool,
    /// For the target of a migration: the empty file into which the source mirrors the disk. It is opened instead of `path`, and
    /// must be renamed to that before the hand-over is committed. For a served disk, its writable name. The disk needs a `slot`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mirror_path: Option<PathBuf>,
}

/// Keeps an earlier run from a disk that a later one has acquired.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FenceConfig {
    /// The token's file beside the disk. An NBD export contains it in the 64 KiB behind the disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<PathBuf>,
    /// The writer generation: the number of placements so far that may write to the volume.
    pub writers: u64,
}

impl DiskConfig {
    /// Its export, if it is on one.
    pub fn export(&self) -> Result<Option<Endpoint>, ApiError> {
        let path = self.path.to_string_lossy();
        let export = Endpoint::is_meant_by(&path).then(|| path.parse());
        export
            .transpose()
            .map_err(|why| invalid("disks", format!("the path of a disk {why}")))
    }

    /// Checks its values.
    pub fn check(&self) -> Result<(), ApiError> {
        let printable = self.serial.bytes().all(|byte| byte.is_ascii_graphic());
        if self.serial.len() > SERIAL_BYTES_MAX || !printable {
            let message = format!(
                "invalid serial number {:?} of a disk, must be at most {SERIAL_BYTES_MAX} printable ASCII \
                 characters without spaces",
                self.serial
            );
            return Err(invalid("disks", message));
        }
        let is_export = self.export()?.is_some();
        let record_beside = self.fence.as_ref().map(|fence| fence.path.is_some());
        let fits = match (is_export, record_beside, self.size_bytes) {
            (false, beside, size) => beside != Some(false) && size.is_none(),
            (true, Some(beside), size) => !beside && size.is_some(),
            (true, None, _) => true,
        };
        if !fits {
            let message = format!(
                "disk {} has size_bytes {:?} and fence {:?}; a fenced export needs size_bytes and no \
                 fence path, a file needs a path in its fence and no size_bytes",
                self.path.display(),
                self.size_bytes,
                self.fence
            );
            return Err(invalid("disks", message));
        }
        if self.fence.is_some() && self.read_only {
            let message = format!(
                "disk {} is read-only and has a fence; only writable disks can have one",
                self.path.display()
            );
            return Err(invalid("disks", message));
        }
        Ok(())
    }
}
