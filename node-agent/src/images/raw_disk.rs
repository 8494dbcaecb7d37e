//! Computes the minimum size of a raw disk image from its partition table or file system. An interrupted copy of an
//! image lacks its end, which a guest would notice only later.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Sector size in bytes. A GPT may also use larger sectors.
const SECTOR: u64 = 512;
const GPT_SECTORS: [u64; 2] = [SECTOR, 4096];
/// Limits on the number and size of GPT entries. The usual table has 128 entries of 128 bytes.
const GPT_ENTRIES_MAX: u32 = 1024;
const GPT_ENTRY_BYTES: std::ops::RangeInclusive<u32> = 128..=4096;
/// The partition table in the first sector: four entries of 16 bytes, then the signature.
const MBR_TABLE: std::ops::Range<usize> = 446..510;
const MBR_SIGNATURE: [u8; 2] = [0x55, 0xaa];
/// The MBR partition type that indicates a GPT.
const PROTECTIVE: u8 = 0xee;
/// The superblock of ext2, ext3 and ext4 (Linux, Documentation/filesystems/ext4/super.rst).
const EXT_AT: u64 = 1024;
const EXT_MAGIC: [u8; 2] = [0x53, 0xef];
/// Offsets of the Btrfs superblock, its magic and its device size (`btrfs_super_block.dev_item.total_bytes`).
const BTRFS_AT: u64 = 64 << 10;
const BTRFS_MAGIC_AT: usize = 0x40;
const BTRFS_DEVICE_BYTES_AT: usize = 0xd1;
/// Offsets of the ISO 9660 primary volume descriptor, its block count and its block size.
const ISO_AT: u64 = 32 << 10;
const ISO_BLOCKS_AT: usize = 80;
const ISO_BLOCK_BYTES_AT: usize = 128;

/// The end of the last partition in `file`, or of the file system that fills it; 0 if there is neither.
///
/// # Errors
/// The file cannot be read.
pub fn needed_bytes(file: &File) -> io::Result<u64> {
    // A bootable ISO image also has a partition table, which may cover only a part of it.
    let iso = iso_bytes(file)?.unwrap_or(0);
    for sector in GPT_SECTORS {
        if let Some(end) = gpt_end(file, sector)? {
            return Ok(end.max(iso));
        }
    }
    let first = read_at(file, 0, SECTOR)?;
    let ends = [
        mbr_end(&first),
        ext_end(&read_at(file, EXT_AT, 64)?),
        xfs_end(&first).unwrap_or(0),
        btrfs_end(&read_at(file, BTRFS_AT, SECTOR)?).unwrap_or(0),
    ];
    Ok(ends.into_iter().fold(iso, u64::max))
}

/// The size of the ISO 9660 file system in `file`, if it has one.
///
/// # Errors
/// The file cannot be read.
pub fn iso_bytes(file: &File) -> io::Result<Option<u64>> {
    Ok(iso_end(&read_at(file, ISO_AT, SECTOR)?))
}

fn gpt_end(file: &File, sector: u64) -> io::Result<Option<u64>> {
    let header = read_at(file, sector, 92)?;
    if !header.starts_with(b"EFI PART") {
        return Ok(None);
    }
    let (Some(table), Some(count), Some(size)) =
        (u64_at(&header, 72), u32_at(&header, 80), u32_at(&header, 84))
    else {
        return Ok(None);
    };
    if count > GPT_ENTRIES_MAX || !GPT_ENTRY_BYTES.contains(&size) {
        return Ok(None);
    }
    let entries = read_at(
        file,
        table.saturating_mul(sector),
        u64::from(count) * u64::from(size),
    )?;
    let used = |entry: &&[u8]| entry.iter().take(16).any(|byte| *byte != 0);
    let end = |entry: &[u8]| Some(u64_at(entry, 40)?.saturating_add(1).saturating_mul(sector));
    let ends = entries.chunks(size as usize).filter(used).filter_map(end);
    // The backup header is in the disk's last sector. Require it only if there are no partitions, because people shrink
    // images by truncating them after the last partition.
    let backup = u64_at(&header, 32).filter(|backup| *backup > 1);
    let disk_end = backup.map(|backup| backup.saturating_add(1).saturating_mul(sector));
    Ok(Some(ends.max().or(disk_end).unwrap_or(0)))
}

fn mbr_end(first: &[u8]) -> u64 {
    let (Some(table), Some(signature)) = (first.get(MBR_TABLE), first.get(MBR_TABLE.end..)) else {
        return 0;
    };
    // Validate the boot flags, because a boot sector without a partition table has code or text in its place.
    let is_table = table.chunks(16).all(|entry| matches!(entry[0], 0 | 0x80));
    if signature != MBR_SIGNATURE || !is_table {
        return 0;
    }
    let end = |entry: &[u8]| {
        let (begin, sectors) = (u32_at(entry, 8)?, u32_at(entry, 12)?);
        let is_partition = entry[4] != 0 && entry[4] != PROTECTIVE && begin > 0 && sectors > 0;
        is_partition.then(|| (u64::from(begin) + u64::from(sectors)) * SECTOR)
    };
    table.chunks(16).filter_map(end).max().unwrap_or(0)
}

fn ext_end(superblock: &[u8]) -> u64 {
    if superblock.get(56..58) != Some(&EXT_MAGIC) {
        return 0;
    }
    let (blocks, log_size) = (u32_at(superblock, 4), u32_at(superblock, 24));
    let block_bytes = log_size.filter(|log| *log <= 6).map_or(0, |log| 1024 << log);
    u64::from(blocks.unwrap_or(0)) * block_bytes
}

/// XFS begins with its magic, the size of a block and the number of blocks, big-endian (`xfs_dsb`).
fn xfs_end(superblock: &[u8]) -> Option<u64> {
    let (block_bytes, rest) = superblock.strip_prefix(b"XFSB")?.split_first_chunk()?;
    let block_bytes = u64::from(u32::from_be_bytes(*block_bytes));
    let blocks = u64::from_be_bytes(*rest.first_chunk()?);
    is_block_size(block_bytes).then(|| blocks.saturating_mul(block_bytes))
}

fn btrfs_end(superblock: &[u8]) -> Option<u64> {
    let is_btrfs = superblock.get(BTRFS_MAGIC_AT..)?.starts_with(b"_BHRfS_M");
    u64_at(superblock, BTRFS_DEVICE_BYTES_AT).filter(|_| is_btrfs)
}

fn iso_end(descriptor: &[u8]) -> Option<u64> {
    let block_bytes = descriptor.get(ISO_BLOCK_BYTES_AT..)?.first_chunk()?;
    let block_bytes = u64::from(u16::from_le_bytes(*block_bytes));
    let blocks = u64::from(u32_at(descriptor, ISO_BLOCKS_AT)?);
    (descriptor.starts_with(b"\x01CD001") && is_block_size(block_bytes)).then_some(blocks * block_bytes)
}

fn is_block_size(bytes: u64) -> bool {
    bytes.is_power_of_two() && (SECTOR..=64 << 10).contains(&bytes)
}

/// Up to `length` bytes from `offset`, fewer at the file's end.
pub(crate) fn read_at(file: &File, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let left = file.metadata()?.len().saturating_sub(offset).min(length);
    let mut bytes = vec![0; usize::try_from(left).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A disk of `bytes` with an MBR and one partition that ends at byte `end`.
    pub(crate) fn with_mbr(bytes: usize, end: u64) -> Vec<u8> {
        let mut disk = vec![0; bytes];
        disk[446 + 4] = 0x83;
        disk[446 + 8..446 + 12].copy_from_slice(&1u32.to_le_bytes());
        let sectors = u32::try_from(end / SECTOR).unwrap() - 1;
        disk[446 + 12..446 + 16].copy_from_slice(&sectors.to_le_bytes());
        disk[510..512].copy_from_slice(&MBR_SIGNATURE);
        disk
    }

    /// The first `bytes` of an ISO image of `end` bytes.
    pub(crate) fn iso(bytes: usize, end: u64) -> Vec<u8> {
        let [.., mut iso] = without_partitions(end);
        iso.resize(bytes, 0);
        iso
    }

    /// A disk of `bytes` with a GPT and one partition that ends at byte `end`.
    fn with_gpt(bytes: usize, end: u64, sector: usize) -> Vec<u8> {
        let mut disk = vec![0; bytes];
        disk[446 + 4] = PROTECTIVE;
        disk[446 + 8..446 + 16].copy_from_slice(&[1, 0, 0, 0, 255, 255, 255, 255]);
        disk[510..512].copy_from_slice(&MBR_SIGNATURE);
        disk[sector..sector + 8].copy_from_slice(b"EFI PART");
        disk[sector + 72..sector + 80].copy_from_slice(&2u64.to_le_bytes());
        disk[sector + 80..sector + 88].copy_from_slice(&[128, 0, 0, 0, 128, 0, 0, 0]);
        let entry = 2 * sector + 128;
        disk[entry] = 1;
        let last = end / sector as u64 - 1;
        disk[entry + 40..entry + 48].copy_from_slice(&last.to_le_bytes());
        disk
    }

    fn needed(content: &[u8]) -> u64 {
        let mut file = tempfile::tempfile().unwrap();
        io::Write::write_all(&mut file, content).unwrap();
        needed_bytes(&file).unwrap()
    }

    #[test]
    fn needed_size_is_the_last_partition_end_in_mbr_and_gpt() {
        const END: u64 = 64 << 20;
        assert_eq!(needed(&with_mbr(4096, END)), END);
        assert_eq!(needed(&with_gpt(64 << 10, END, 512)), END);
        assert_eq!(needed(&with_gpt(64 << 10, END, 4096)), END);
        let mut ext = vec![0; 4096];
        ext[1024 + 4..1024 + 8].copy_from_slice(&100u32.to_le_bytes());
        ext[1024 + 24] = 2;
        ext[1024 + 56..1024 + 58].copy_from_slice(&EXT_MAGIC);
        assert_eq!(needed(&ext), 400 << 10);
    }

    /// The first 68 KiB of disks of `end` bytes without partitions: an empty GPT, XFS, Btrfs and ISO 9660.
    fn without_partitions(end: u64) -> [Vec<u8>; 4] {
        let with = |fields: &[(usize, &[u8])]| {
            let mut disk = vec![0; 68 << 10];
            for (at, bytes) in fields {
                disk[*at..at + bytes.len()].copy_from_slice(bytes);
            }
            disk
        };
        let iso_blocks = u32::try_from(end / 2048).unwrap();
        [
            with(&[
                (512, b"EFI PART"),
                (512 + 32, &(end / 512 - 1).to_le_bytes()),
                (512 + 72, &2u64.to_le_bytes()),
                (512 + 80, &[128, 0, 0, 0, 128, 0, 0, 0]),
            ]),
            with(&[
                (0, b"XFSB"),
                (4, &4096u32.to_be_bytes()),
                (8, &(end / 4096).to_be_bytes()),
            ]),
            // The file system has a second device.
            with(&[
                (0x10040, b"_BHRfS_M"),
                (0x10070, &(2 * end).to_le_bytes()),
                (0x100d1, &end.to_le_bytes()),
            ]),
            with(&[
                (0x8000, b"\x01CD001"),
                (0x8050, &iso_blocks.to_le_bytes()),
                (0x8080, &2048u16.to_le_bytes()),
            ]),
        ]
    }

    #[test]
    fn image_truncated_after_its_last_partition_is_complete() {
        let mut shrunk = with_gpt(64 << 10, 64 << 10, 512);
        shrunk[512 + 32..512 + 40].copy_from_slice(&(1u64 << 20).to_le_bytes());
        assert_eq!(needed(&shrunk), 64 << 10);
    }

    #[test]
    fn bootable_iso_size_includes_data_beyond_its_partitions() {
        let [.., mut iso] = without_partitions(64 << 20);
        iso[..4096].copy_from_slice(&with_gpt(4096, 1 << 20, 512));
        assert_eq!(needed(&iso), 64 << 20);
    }

    proptest::proptest! {
        #![proptest_config(proptest::prelude::ProptestConfig::with_cases(64))]
        #[test]
        fn unpartitioned_disk_size_is_detected_and_corruption_is_tolerated(
            pages in 32u64..1 << 30,
            harm in proptest::collection::vec((0usize..256, proptest::num::u8::ANY), 1..64),
            kept in 0usize..512,
        ) {
            let end = pages * 4096;
            for (mut disk, header) in without_partitions(end).into_iter().zip([512, 0, 0x10000, 0x8000]) {
                proptest::prop_assert_eq!(needed(&disk), end, "header at {}", header);
                for (at, byte) in &harm {
                    disk[header + at] = *byte;
                }
                // These calls panic on an error or an overflow.
                needed(&disk);
                needed(&disk[..header + kept]);
            }
        }
    }

    #[test]
    fn unrecognized_content_has_no_minimum_size() {
        assert_eq!(needed(b""), 0);
        assert_eq!(needed(&[0; 4096]), 0);
        let mut boot_sector = with_mbr(4096, 64 << 20);
        boot_sector[446..450].copy_from_slice(b"disk");
        assert_eq!(needed(&boot_sector), 0);
        let mut hostile = with_gpt(64 << 10, 64 << 20, 512);
        hostile[512 + 72..512 + 80].copy_from_slice(&[255; 8]);
        assert_eq!(needed(&hostile), 0);
        hostile[512 + 80..512 + 88].copy_from_slice(&[255; 8]);
        assert_eq!(needed(&hostile), 0);
    }
}
