//! The bytes that identify an OSD's disk: a GPT (UEFI specification, chapter 5) and BlueStore's label.
//!
//! ```text
//!   0            1 MiB                                                     the last 1 to 2 MiB
//!   │ MBR, GPT   │ label │ the only partition, whose UUID is the OSD's …   │ copy of the GPT │
//! ```
//!
//! `sfdisk` writes the table. It is recognized here, because `sfdisk` and `blkid` fall back to its copy, and so would accept a
//! disk whose start something else has taken over.

use std::ops::Range;

use drover_proto::ceph::is_uuid;

pub const MIB: u64 = 1 << 20;
pub const LABEL_BYTES: u64 = 4096;
/// Space that the table may take at each end of the disk.
pub const TABLE_BYTES: u64 = 24 << 10;
const OSD_TYPE: u128 = 0x4fbd_7e29_9d25_41b8_afd0_062c_0cef_f05d;
/// `disks.rules` matches this name.
const PARTITION_NAME: &str = "drover-osd";
const SIGNATURE: &[u8] = b"EFI PART";
const ENTRY_BYTES: usize = 128;
const ENTRIES: usize = 128;
const BLUESTORE: &str = "bluestore block device\n";
/// Replaces the label of an interrupted format, so that its remains are still recognized.
const UNFORMATTED: &str = "drover unformatted osd\n";
const UUID_CHARS: usize = 36;

/// The signs of an OSD on a disk or file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// The UUID in a table of this layout, or in the file's name.
    pub uuid: Option<String>,
    pub label: Option<Label>,
}

/// The start of an OSD's partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    pub uuid: String,
    /// The OSD's Ceph, which the format writes near its end.
    pub fsid: Option<String>,
    /// Whether the format has finished.
    pub is_ready: bool,
}

impl Marks {
    /// Parses the first MiB of a disk and the label after it. A label at the very start is that of an OSD without a table.
    pub fn parse(head: &[u8], sector_bytes: u64) -> Self {
        Self {
            uuid: partition_uuid(head, sector_bytes),
            label: Label::parse(head).or_else(|| Label::parse(head.get(MIB as usize..)?)),
        }
    }
}

impl Label {
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let block = bytes.get(..LABEL_BYTES as usize)?;
        let rest = [BLUESTORE, UNFORMATTED]
            .into_iter()
            .find_map(|start| block.strip_prefix(start.as_bytes()))?;
        // Each name and value follows its length.
        Some(Self {
            uuid: leading_uuid(rest)?,
            fsid: after(rest, b"\x09\0\0\0ceph_fsid\x24\0\0\0").and_then(leading_uuid),
            is_ready: after(rest, b"\x05\0\0\0ready\x05\0\0\0ready").is_some(),
        })
    }
}

/// A label that BlueStore ignores.
pub fn unformatted_label(uuid: &str) -> Vec<u8> {
    format!("{UNFORMATTED}{uuid}\n").into_bytes()
}

fn after<'a>(bytes: &'a [u8], start: &[u8]) -> Option<&'a [u8]> {
    let at = bytes.windows(start.len()).position(|window| window == start)?;
    bytes.get(at + start.len()..)
}

fn leading_uuid(bytes: &[u8]) -> Option<String> {
    let text = std::str::from_utf8(bytes.get(..UUID_CHARS)?).ok()?;
    is_uuid(text).then(|| text.to_owned())
}

pub fn uuid_text(bytes: [u8; 16]) -> String {
    let hex = format!("{:032x}", u128::from_be_bytes(bytes));
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

/// Converts between the byte orders of a UUID and of a GPT.
fn swapped(mut bytes: [u8; 16]) -> [u8; 16] {
    for field in [0..4, 4..6, 6..8] {
        bytes[field].reverse();
    }
    bytes
}

/// The bytes of the partition on a disk of this size.
pub fn partition(size_bytes: u64) -> Range<u64> {
    MIB..(size_bytes / MIB).saturating_sub(1) * MIB
}

fn partition_uuid(head: &[u8], sector_bytes: u64) -> Option<String> {
    let (header, rest) = head
        .get(sector_bytes as usize..)?
        .split_at_checked(sector_bytes as usize)?;
    let entries = rest.get(..ENTRIES * ENTRY_BYTES)?;
    let is_ours = header.starts_with(SIGNATURE)
        && head.get(450) == Some(&0xee)
        && header.get(88..92)? == checksum(entries)
        && entries[..16] == swapped(OSD_TYPE.to_be_bytes())
        && entries[32..40] == MIB.checked_div(sector_bytes)?.to_le_bytes()
        && entries[ENTRY_BYTES..].iter().all(|byte| *byte == 0);
    let guid: [u8; 16] = entries[16..32].try_into().ok()?;
    is_ours.then(|| uuid_text(swapped(guid)))
}

/// The input of sfdisk(8). Its numbers are sectors, which it does not align to the odd I/O sizes that some adapters report.
pub fn script(uuid: &str, size_bytes: u64, sector_bytes: u64) -> String {
    let range = partition(size_bytes);
    let start = range.start / sector_bytes;
    let size = range.end.saturating_sub(range.start) / sector_bytes;
    let kind = uuid_text(OSD_TYPE.to_be_bytes());
    format!(
        "label: gpt\nfirst-lba: {start}\nstart={start}, size={size}, type={kind}, uuid={uuid}, name={PARTITION_NAME}\n"
    )
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    let mut crc = flate2::Crc::new();
    crc.update(bytes);
    crc.sum().to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fields of a table that the parser reads.
    fn table(id: [u8; 16], sector_bytes: u64) -> Vec<u8> {
        let mut entries = [OSD_TYPE.to_be_bytes(), id].map(swapped).concat();
        entries.extend((MIB / sector_bytes).to_le_bytes());
        entries.resize(ENTRIES * ENTRY_BYTES, 0);
        let mut mbr = vec![0_u8; sector_bytes as usize];
        let mut header = mbr.clone();
        mbr[450] = 0xee;
        header[..8].copy_from_slice(SIGNATURE);
        header[88..92].copy_from_slice(&checksum(&entries));
        [mbr, header, entries].concat()
    }

    #[test]
    fn a_table_is_recognized_only_with_unchanged_entries() {
        for seed in 0..64_u8 {
            let random = *blake3::hash(&[seed]).as_bytes();
            let id: [u8; 16] = random[..16].try_into().unwrap();
            let uuid = uuid_text(id);
            let sector_bytes: u64 = if seed < 32 { 512 } else { 4096 };
            let mut head = table(id, sector_bytes);
            assert_eq!(Marks::parse(&head, sector_bytes).uuid, Some(uuid), "seed {seed}");
            let short = &head[..usize::from(random[16]) * 64];
            assert_eq!(Marks::parse(short, sector_bytes), Marks::default(), "seed {seed}");
            head[2 * sector_bytes as usize + usize::from(random[17])] ^= 1;
            assert_eq!(Marks::parse(&head, sector_bytes).uuid, None, "seed {seed}");
        }
    }

    #[test]
    fn a_label_is_ready_only_with_its_last_entry() {
        let (uuid, fsid) = (uuid_text([1; 16]), uuid_text([2; 16]));
        let text = format!(
            "{BLUESTORE}{uuid}\n\x02\x01\t\0\0\0ceph_fsid$\0\0\0{fsid}\x05\0\0\0ready\x05\0\0\0ready"
        );
        let parse = |length: usize| {
            let mut block = text.as_bytes()[..length].to_vec();
            block.resize(4096, 0);
            Label::parse(&block)
        };
        for length in 0..text.len() {
            assert_eq!(
                parse(length).map(|label| label.is_ready),
                (length >= 59).then_some(false)
            );
        }
        assert_eq!(
            parse(text.len()),
            Some(Label {
                uuid,
                fsid: Some(fsid),
                is_ready: true
            })
        );
    }
}
