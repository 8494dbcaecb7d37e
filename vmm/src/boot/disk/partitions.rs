//! The partition table of a disk: GPT (UEFI specification 2.10, 5.3) or the four primary partitions of an MBR.
//!
//! After a disk was grown, its backup GPT is no longer at the end: so the primary GPT is used, and the backup at the
//! end only if the primary is damaged. Logical partitions are not supported. Sectors have 512 bytes, as for the
//! guest.

use std::fmt::Write;

use super::storage::Window;
use crate::block::storage::{le32, le64};

const SECTOR: u64 = 512;
const GPT_MAGIC: &[u8] = b"EFI PART";
const GPT_HEADER_BYTES: usize = 92;
const GPT_ENTRY_BYTES: usize = 128;
/// Most entries read; all common tools create 128.
const GPT_ENTRIES_MAX: u32 = 1024;
const MBR_SIGNATURE: [u8; 2] = [0x55, 0xaa];
const MBR_ENTRIES_AT: usize = 0x1be;
const MBR_ENTRIES: usize = 4;
const MBR_DISK_ID_AT: usize = 0x1b8;
/// The type of the one partition in the MBR of a disk with a GPT.
const MBR_PROTECTIVE: u8 = 0xee;
/// The types of an EFI system partition.
const MBR_EFI_SYSTEM: u8 = 0xef;
const GPT_EFI_SYSTEM: &str = "c12a7328-f81f-11d2-ba4b-00a0c93ec93b";

/// A partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// As the guest's kernel counts it, from 1 on.
    pub number: u32,
    /// Where it begins, bytes.
    pub start: u64,
    /// How long it is, bytes.
    pub bytes: u64,
    /// What Linux knows it by: `PARTUUID`.
    pub uuid: String,
    /// Whether UEFI looks for boot loaders on it.
    pub is_efi_system: bool,
}

/// The partitions of a disk by their numbers; none where it has no table.
pub fn read(disk: &Window<'_>) -> Vec<Partition> {
    let last = (disk.bytes() / SECTOR).saturating_sub(1);
    let gpt = gpt(disk, 1).or_else(|| gpt(disk, last));
    gpt.unwrap_or_else(|| mbr(disk).unwrap_or_default())
}

/// The table whose header is in this sector, if it is whole.
fn gpt(disk: &Window<'_>, sector: u64) -> Option<Vec<Partition>> {
    let mut header = disk.array::<{ SECTOR as usize }>(sector * SECTOR).ok()?;
    let header_bytes = usize::try_from(le32(&header, 12)).ok()?;
    let told = le32(&header, 16);
    header[16..20].fill(0);
    let sound = header.starts_with(GPT_MAGIC)
        && header_bytes >= GPT_HEADER_BYTES
        && crc32fast::hash(header.get(..header_bytes)?) == told
        && le64(&header, 24) == sector;
    let (count, entry_bytes) = (le32(&header, 80), usize::try_from(le32(&header, 84)).ok()?);
    if !sound || count > GPT_ENTRIES_MAX || !(GPT_ENTRY_BYTES..=4096).contains(&entry_bytes) {
        return None;
    }
    let mut entries = vec![0; entry_bytes * usize::try_from(count).ok()?];
    disk.read_at(&mut entries, le64(&header, 72).checked_mul(SECTOR)?)
        .ok()?;
    if crc32fast::hash(&entries) != le32(&header, 88) {
        return None;
    }
    let partition = |(number, entry): (u32, &[u8])| {
        let (first, last) = (le64(entry, 32), le64(entry, 40));
        let used = entry[..16] != [0; 16];
        let sectors = last.checked_sub(first)?.checked_add(1).filter(|_| used)?;
        Some(Partition {
            number,
            start: first.checked_mul(SECTOR)?,
            bytes: sectors.checked_mul(SECTOR)?,
            uuid: guid(entry[16..32].first_chunk()?),
            is_efi_system: guid(entry.first_chunk()?) == GPT_EFI_SYSTEM,
        })
    };
    Some(
        (1..)
            .zip(entries.chunks_exact(entry_bytes))
            .filter_map(partition)
            .collect(),
    )
}

/// The text form of a GUID: its first three fields are little-endian on disk.
fn guid(bytes: &[u8; 16]) -> String {
    const ORDER: [usize; 16] = [3, 2, 1, 0, 5, 4, 7, 6, 8, 9, 10, 11, 12, 13, 14, 15];
    let mut text = String::new();
    for (at, byte) in ORDER.into_iter().enumerate() {
        let dash = if [4, 6, 8, 10].contains(&at) { "-" } else { "" };
        let _ = write!(text, "{dash}{:02x}", bytes[byte]);
    }
    text
}

fn mbr(disk: &Window<'_>) -> Option<Vec<Partition>> {
    let sector = disk.array::<{ SECTOR as usize }>(0).ok()?;
    let entries = sector[MBR_ENTRIES_AT..].chunks_exact(16).take(MBR_ENTRIES);
    // A file system without a table may end its first sector likewise.
    let sound = sector.ends_with(&MBR_SIGNATURE) && entries.clone().all(|entry| entry[0] & 0x7f == 0);
    let disk_id = le32(&sector, MBR_DISK_ID_AT);
    let partition = |(number, entry): (u32, &[u8])| {
        let (start, sectors) = (u64::from(le32(entry, 8)), u64::from(le32(entry, 12)));
        let used = ![0, MBR_PROTECTIVE].contains(&entry[4]) && start > 0 && sectors > 0;
        used.then(|| Partition {
            number,
            start: start * SECTOR,
            bytes: sectors * SECTOR,
            uuid: format!("{disk_id:08x}-{number:02x}"),
            is_efi_system: entry[4] == MBR_EFI_SYSTEM,
        })
    };
    sound.then(|| (1..).zip(entries).filter_map(partition).collect())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::super::storage::BoundedStorage;
    use super::*;

    /// A disk of this many sectors with a GPT at both ends; partitions are given by number, first and last sector.
    pub fn with_gpt(sectors: u64, partitions: &[(usize, u64, u64)]) -> Vec<u8> {
        let mut disk = vec![0; usize::try_from(sectors * SECTOR).unwrap()];
        let mut entries = vec![0; 128 * GPT_ENTRY_BYTES];
        for (number, first, last) in partitions {
            let entry = &mut entries[(number - 1) * GPT_ENTRY_BYTES..][..GPT_ENTRY_BYTES];
            entry[..16].fill(0xaf);
            entry[16..32].copy_from_slice(&[0x10; 16].map(|byte: u8| byte + u8::try_from(*number).unwrap()));
            entry[32..40].copy_from_slice(&first.to_le_bytes());
            entry[40..48].copy_from_slice(&last.to_le_bytes());
        }
        for (at, other, table) in [(1, sectors - 1, 2), (sectors - 1, 1, sectors - 33)] {
            let mut header = [0; GPT_HEADER_BYTES];
            header[..8].copy_from_slice(GPT_MAGIC);
            header[8..16].copy_from_slice(&[0, 0, 1, 0, 92, 0, 0, 0]);
            for (field, value) in [(24, at), (32, other), (72, table)] {
                header[field..field + 8].copy_from_slice(&value.to_le_bytes());
            }
            header[80..84].copy_from_slice(&128u32.to_le_bytes());
            header[84..88].copy_from_slice(&128u32.to_le_bytes());
            header[88..92].copy_from_slice(&crc32fast::hash(&entries).to_le_bytes());
            let crc = crc32fast::hash(&header);
            header[16..20].copy_from_slice(&crc.to_le_bytes());
            let byte = |sector: u64| usize::try_from(sector * SECTOR).unwrap();
            disk[byte(at)..][..GPT_HEADER_BYTES].copy_from_slice(&header);
            disk[byte(table)..][..entries.len()].copy_from_slice(&entries);
        }
        disk[MBR_ENTRIES_AT + 4] = MBR_PROTECTIVE;
        disk[MBR_ENTRIES_AT + 8] = 1;
        disk[MBR_ENTRIES_AT + 12..][..4].fill(0xff);
        disk[510..512].copy_from_slice(&MBR_SIGNATURE);
        disk
    }

    fn found(disk: &[u8]) -> Vec<Partition> {
        read(&BoundedStorage::new(&disk).whole())
    }

    #[test]
    fn a_damaged_primary_gpt_is_replaced_by_the_backup() {
        let disk = with_gpt(4096, &[(1, 2048, 3000), (14, 100, 199)]);
        let both = found(&disk);
        let first = Partition {
            number: 1,
            start: 2048 * SECTOR,
            bytes: 953 * SECTOR,
            uuid: "11111111-1111-1111-1111-111111111111".to_owned(),
            is_efi_system: false,
        };
        assert_eq!((both.len(), &both[0], both[1].number), (2, &first, 14));
        for at in [512 + 40, 1024 + 33] {
            let mut damaged = disk.clone();
            damaged[at] ^= 1;
            assert_eq!(found(&damaged), both);
            damaged[4095 * 512 + 40] ^= 1;
            assert_eq!(found(&damaged), [], "neither is whole");
        }
        let mut grown = disk;
        grown.resize(grown.len() + (1 << 20), 0);
        assert_eq!(found(&grown), both);
    }

    #[test]
    fn a_guid_is_formatted_as_by_linux() {
        let bytes: [u8; 16] = std::array::from_fn(|at| u8::try_from(at).unwrap() + 0xa0);
        assert_eq!(guid(&bytes), "a3a2a1a0-a5a4-a7a6-a8a9-aaabacadaeaf");
    }

    #[test]
    fn an_mbr_is_parsed_and_a_file_systems_first_sector_is_not_taken_for_one() {
        let mut disk = vec![0; 4096];
        disk[MBR_DISK_ID_AT..][..4].copy_from_slice(&0x1234_abcd_u32.to_le_bytes());
        disk[510..512].copy_from_slice(&MBR_SIGNATURE);
        let entry = [0x80, 0, 0, 0, 0x83, 0, 0, 0, 1, 0, 0, 0, 5, 0, 0, 0];
        disk[MBR_ENTRIES_AT + 16..][..16].copy_from_slice(&entry);
        let second = Partition {
            number: 2,
            start: 512,
            bytes: 5 * 512,
            uuid: "1234abcd-02".to_owned(),
            is_efi_system: false,
        };
        assert_eq!(found(&disk), [second]);
        disk[MBR_ENTRIES_AT] = b'n';
        assert_eq!(found(&disk), []);
        assert_eq!(found(&[]), []);
    }
}
