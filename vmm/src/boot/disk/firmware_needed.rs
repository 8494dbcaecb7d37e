//! Finds out which firmware can boot a disk or a CD, for a VM that has not chosen one and has no kernel that the VMM can load.
//!
//! Sources: UEFI specification 2.10, 13.3 (the system partition); El Torito 1.0 (a CD's boot catalog).

use drover_proto::{ApiError, Code};

use super::storage::{BoundedStorage, Window};
use super::{PARTITIONS_MAX, ext, other, partitions};
use crate::block::storage::{Storage, le32};

const CD_BLOCK: u64 = 2048;
/// The blocks in which a CD's volume descriptors are searched.
const DESCRIPTORS: std::ops::Range<u64> = 16..32;
const PRIMARY_VOLUME: &[u8] = b"\x01CD001\x01";
const PUBLISHER_AT: usize = 318;
const BOOT_RECORD: &[u8] = b"\0CD001\x01EL TORITO SPECIFICATION";
const CATALOG_AT: usize = 0x47;
/// First bytes of the catalog's entries: those that name a platform, and one that can be booted.
const PLATFORM_HEADERS: [u8; 3] = [0x01, 0x90, 0x91];
const BOOTABLE: u8 = 0x88;
const PLATFORM_BIOS: u8 = 0;
const PLATFORM_UEFI: u8 = 0xef;
/// Bytes of the boot code in a disk's first sector.
const BOOT_CODE_BYTES: usize = 440;

/// What a disk or CD holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Loaders {
    uefi: bool,
    bios: bool,
    is_windows: bool,
}

impl Loaders {
    fn of(storage: Option<&dyn Storage>, find: fn(&Window<'_>) -> Self) -> Self {
        storage.map_or_else(Self::default, |storage| {
            find(&BoundedStorage::new(storage).whole())
        })
    }

    fn can_boot(self) -> bool {
        (self.uefi || self.bios) && !self.is_windows
    }

    /// The error that asks for the firmware of these loaders on `what`.
    fn needed(self, what: &str) -> ApiError {
        let (code, firmware) = match (self.uefi, self.bios) {
            (true, true) => (Code::FirmwareNeeded, "UEFI or BIOS"),
            (true, false) => (Code::UefiNeeded, "UEFI"),
            (false, _) => (Code::BiosNeeded, "BIOS"),
        };
        ApiError::new(code, format!("the {what} boots by {firmware}")).field("boot")
    }
}

fn on_disk(disk: &Window<'_>) -> Loaders {
    let partitions = partitions::read(disk);
    let contents = partitions.iter().take(PARTITIONS_MAX);
    let contents: Vec<_> = contents
        .filter_map(|part| disk.part(part.start, part.bytes))
        .collect();
    let is_ntfs = |part: &Window<'_>| part.array(3).is_ok_and(|name| name == *b"NTFS    ");
    let is_linux = |part: &Window<'_>| ext::is_one(part) || other(part).is_some_and(|kind| kind != "vfat");
    let has_boot_code = |sector: [u8; 512]| {
        sector.ends_with(&[0x55, 0xaa]) && sector[..BOOT_CODE_BYTES] != [0; BOOT_CODE_BYTES]
    };
    Loaders {
        uefi: partitions.iter().any(|partition| partition.is_efi_system),
        bios: disk.array(0).is_ok_and(has_boot_code),
        is_windows: contents.iter().any(is_ntfs) && !contents.iter().any(is_linux),
    }
}

fn on_cd(cd: &Window<'_>) -> Loaders {
    let block = |number: u64| cd.array::<{ CD_BLOCK as usize }>(number * CD_BLOCK).ok();
    let descriptor = |kind: &[u8]| DESCRIPTORS.map_while(block).find(|found| found.starts_with(kind));
    let mut loaders = Loaders {
        is_windows: descriptor(PRIMARY_VOLUME)
            .is_some_and(|volume| volume[PUBLISHER_AT..].starts_with(b"MICROSOFT CORPORATION")),
        ..Loaders::default()
    };
    let catalog = descriptor(BOOT_RECORD).and_then(|record| block(le32(&record, CATALOG_AT).into()));
    let mut platform = None;
    for entry in catalog.iter().flat_map(|catalog| catalog.chunks(32)) {
        if PLATFORM_HEADERS.contains(&entry[0]) {
            platform = Some(entry[1]);
        }
        loaders.uefi |= entry[0] == BOOTABLE && platform == Some(PLATFORM_UEFI);
        loaders.bios |= entry[0] == BOOTABLE && platform == Some(PLATFORM_BIOS);
    }
    loaders
}

/// The error of a VM that cannot boot directly, for the reason `direct`: the firmware that its first disk needs, or else its
/// CD; `boot_not_found` if none would help.
pub fn explain(disk: Option<&dyn Storage>, cd: Option<&dyn Storage>, direct: &str) -> ApiError {
    let (on_disk, on_cd) = (Loaders::of(disk, on_disk), Loaders::of(cd, on_cd));
    let (what, loaders) = match (on_disk.can_boot(), on_cd.can_boot()) {
        // A disk that takes either firmware leaves the choice to the CD.
        (true, true) if on_disk.uefi && on_disk.bios => ("CD", on_cd),
        (true, _) => ("disk", on_disk),
        (false, true) => ("CD", on_cd),
        (false, false) => {
            let message = if on_disk.is_windows || on_cd.is_windows {
                let what = if on_disk.is_windows { "disk" } else { "CD" };
                format!("the {what} holds Windows, which Drover does not run; use a Linux disk or ISO image")
            } else {
                format!(
                    "nothing to boot: no disk or CD with a boot loader for UEFI or BIOS. Insert an installer's ISO image with `ctl vm insert`. Direct boot: {direct}"
                )
            };
            return ApiError::new(Code::BootNotFound, message).field("disks");
        }
    };
    loaders.needed(what)
}

/// The error of a VM whose CD comes first: the firmware that boots both the CD and the disk, or else the CD. `None` if the
/// CD cannot be booted.
pub fn for_cd(disk: Option<&dyn Storage>, cd: Option<&dyn Storage>) -> Option<ApiError> {
    let (on_disk, on_cd) = (Loaders::of(disk, on_disk), Loaders::of(cd, on_cd));
    let common = Loaders {
        uefi: on_disk.uefi && on_cd.uefi,
        bios: on_disk.bios && on_cd.bios,
        ..on_disk
    };
    on_cd.can_boot().then(|| match common.can_boot() {
        true => common.needed("CD, like the disk,"),
        false => on_cd.needed("CD"),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn put(image: &mut [u8], at: usize, bytes: &[u8]) {
        image[at..at + bytes.len()].copy_from_slice(bytes);
    }

    /// A disk with an MBR and one partition, of this type and with these first bytes.
    fn disk(boot_code: &[u8], kind: u8, content: &[u8]) -> Vec<u8> {
        let mut disk = vec![0; 4096];
        put(&mut disk, 0, boot_code);
        put(&mut disk, 0x1be + 4, &[kind, 0, 0, 0, 1, 0, 0, 0, 7]);
        put(&mut disk, 510, &[&[0x55, 0xaa], content].concat());
        disk
    }

    fn cd(platforms: &[u8], publisher: &[u8]) -> Vec<u8> {
        let mut cd = vec![0; 20 * 2048];
        put(&mut cd, 16 * 2048, PRIMARY_VOLUME);
        put(&mut cd, 16 * 2048 + PUBLISHER_AT, publisher);
        put(&mut cd, 17 * 2048, BOOT_RECORD);
        put(&mut cd, 17 * 2048 + CATALOG_AT, &[19]);
        for (index, platform) in platforms.iter().enumerate() {
            put(
                &mut cd,
                19 * 2048 + index * 64,
                &[PLATFORM_HEADERS[index], *platform],
            );
            put(&mut cd, 19 * 2048 + index * 64 + 32, &[BOOTABLE]);
        }
        cd
    }

    fn explained(disk: &[u8], cd: &[u8]) -> ApiError {
        explain(Some(&disk), Some(&cd), "no kernel")
    }

    #[test]
    fn the_disk_decides_before_the_cd() {
        let (blank, either) = (vec![0; 4096], cd(&[PLATFORM_BIOS, PLATFORM_UEFI], b""));
        for (disk, cd, code) in [
            (blank.clone(), either.clone(), Code::FirmwareNeeded),
            (blank.clone(), cd(&[PLATFORM_UEFI], b""), Code::UefiNeeded),
            (disk(b"\xeb\x63", 0x83, b"XFSB"), either.clone(), Code::BiosNeeded),
            (disk(b"", 0xef, b""), cd(&[PLATFORM_BIOS], b""), Code::UefiNeeded),
            (
                disk(b"\xeb\x63", 0xef, b""),
                cd(&[PLATFORM_BIOS], b""),
                Code::BiosNeeded,
            ),
            (
                disk(b"\x33\xc0", 7, b"\xebR\x90NTFS    "),
                either,
                Code::FirmwareNeeded,
            ),
            (disk(b"", 0x83, b"XFSB"), cd(&[], b""), Code::BootNotFound),
        ] {
            assert_eq!(explained(&disk, &cd).code, code);
        }
        assert!(explained(&blank, &[]).message.contains("ctl vm insert"));
    }

    #[test]
    fn a_cd_that_comes_first_takes_the_disks_firmware_if_it_can() {
        let needed = |disk: &[u8], cd: &[u8]| for_cd(Some(&disk), Some(&cd)).map(|fault| fault.code);
        let bios_disk = disk(b"\xeb\x63", 0x83, b"XFSB");
        let either = cd(&[PLATFORM_BIOS, PLATFORM_UEFI], b"");
        assert_eq!(needed(&bios_disk, &either), Some(Code::BiosNeeded));
        assert_eq!(
            needed(&bios_disk, &cd(&[PLATFORM_UEFI], b"")),
            Some(Code::UefiNeeded)
        );
        assert_eq!(needed(&[0; 4096], &either), Some(Code::FirmwareNeeded));
        assert_eq!(needed(&bios_disk, &cd(&[], b"")), None);
    }

    #[test]
    fn windows_is_named() {
        let on_disk = explained(&disk(b"\x33\xc0", 7, b"\xebR\x90NTFS    "), &[]);
        let on_cd = explained(&[], &cd(&[PLATFORM_BIOS], b"MICROSOFT CORPORATION"));
        for (fault, what) in [
            (on_disk, "the disk holds Windows"),
            (on_cd, "the CD holds Windows"),
        ] {
            assert!(
                fault.code == Code::BootNotFound && fault.message.contains(what),
                "{fault}"
            );
        }
    }

    proptest! {
        #[test]
        fn any_damage_leads_to_an_answer(changes in proptest::collection::vec((0..512usize, any::<u8>()), 0..40)) {
            let (mut disk, mut cd) = (disk(b"\xeb", 0xef, b""), cd(&[PLATFORM_UEFI], b""));
            for (at, byte) in changes {
                (disk[at], cd[17 * 2048 + at], cd[19 * 2048 + at]) = (byte, byte, byte);
            }
            let answers = [Code::UefiNeeded, Code::BiosNeeded, Code::FirmwareNeeded, Code::BootNotFound];
            prop_assert!(answers.contains(&explained(&disk, &cd).code));
        }
    }
}
