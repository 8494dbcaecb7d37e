//! Reads and overwrites an open disk. Buffers and offsets are aligned for direct I/O.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use super::layout::{self, LABEL_BYTES, MIB, Marks, TABLE_BYTES};
use super::tools;
use crate::failure::Result;
use crate::setup::files::failed;
use crate::setup::machine::unfit;

const ALIGNMENT: usize = 4096;
/// A sector that was never written or was erased. NVMe allows both values.
const BLANKS: [[u8; BLANK_BYTES]; 2] = [[0; BLANK_BYTES], [0xff; BLANK_BYTES]];
const BLANK_BYTES: usize = 512;
/// Reading all of a disk takes hours. These samples take a rotating disk some seconds.
pub const SAMPLES: u64 = 256;
const SAMPLE_BYTES: u64 = 256 << 10;
/// File systems, RAID, LVM and ZFS have their signatures this close to an end of the disk.
const EDGE_BYTES: u64 = 16 * MIB;
/// Where Ceph 19 keeps copies of its label.
const LABEL_COPIES_GIB: [u64; 4] = [1, 10, 100, 1000];
const LATENCY_SAMPLES: usize = 9;

/// An open disk.
pub struct Contents {
    pub file: File,
    pub size_bytes: u64,
    pub sector_bytes: u64,
}

impl Contents {
    pub fn marks(&self) -> io::Result<Marks> {
        Ok(Marks::parse(&self.head()?, self.sector_bytes))
    }

    fn head(&self) -> io::Result<Vec<u8>> {
        let mut memory = Vec::new();
        let head = aligned(&mut memory, self.size_bytes.min(MIB + LABEL_BYTES));
        self.file.read_exact_at(head, 0)?;
        Ok(head.to_vec())
    }

    /// Whether the first bytes prove that `other` is another disk. They prove nothing if they change meanwhile.
    pub fn differs_from(&self, other: &Self) -> bool {
        match (self.head(), other.head(), self.head()) {
            (Ok(before), Ok(others), Ok(after)) => before == after && before != others,
            _ => false,
        }
    }

    /// The whole disk, or all but its partition table.
    pub fn extent(&self, omits_table: bool) -> Range<u64> {
        let margin = if omits_table { TABLE_BYTES } else { 0 };
        margin..self.size_bytes.saturating_sub(margin)
    }

    /// The parts of `range` in which signatures are kept.
    pub fn signature_ranges(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let edges = [
            0..EDGE_BYTES,
            self.size_bytes.saturating_sub(EDGE_BYTES)..self.size_bytes,
        ];
        // Two MiB cover an OSD on the whole disk, and one on its first partition or logical volume.
        let copies = LABEL_COPIES_GIB.map(|gib| (gib << 30)..(gib << 30) + 2 * MIB);
        within(range, edges.into_iter().chain(copies))
    }

    /// Evenly spread parts of `range`, for data without a signature.
    pub fn sample_ranges(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let step = (self.size_bytes / SAMPLES).next_multiple_of(ALIGNMENT as u64);
        within(
            range,
            (0..SAMPLES).map(|index| index * step..index * step + SAMPLE_BYTES),
        )
    }

    /// The offset of the first sector in `parts` that is not blank.
    pub fn find_data(&self, parts: &[Range<u64>]) -> io::Result<Option<u64>> {
        let mut memory = Vec::new();
        let is_data = |sector: &[u8]| !BLANKS.iter().any(|blank| blank.starts_with(sector));
        for part in parts {
            let buffer = aligned(&mut memory, part.end - part.start);
            self.file.read_exact_at(buffer, part.start)?;
            if let Some(index) = buffer.chunks(BLANK_BYTES).position(is_data) {
                return Ok(Some(part.start + (index * BLANK_BYTES) as u64));
            }
        }
        Ok(None)
    }

    /// The kinds of file systems, tables and so on that blkid(8) finds in `range`, except BlueStore.
    pub fn signatures(&self, range: Range<u64>) -> Result<Vec<String>> {
        let (start, size) = (range.start, range.end.saturating_sub(range.start));
        // Exit code 2 means that there is none.
        let script = format!(
            "blkid -p -o value -s TYPE -s PTTYPE -n noceph_bluestore -O {start} -S {size} \"$1\" || [ $? = 2 ]"
        );
        let kinds = tools::run_on(&self.file, "blkid", &["sh", "-c", &script, "sh"], "")?;
        Ok(kinds.lines().map(str::to_owned).collect())
    }

    /// The signatures that were put on an OSD's disk or partition. Some, such as RAID's, leave its table and label intact.
    pub fn later_signatures(&self) -> Result<Vec<String>> {
        let mut kinds = self.signatures(self.extent(false))?;
        kinds.retain(|kind| kind != "gpt");
        kinds.extend(self.signatures(layout::partition(self.size_bytes))?);
        Ok(kinds)
    }

    /// Destroys all signatures, and writes the table of OSD `uuid`. If the disk has that OSD's marks, it keeps them throughout.
    pub fn overwrite(&self, path: &str, uuid: &str) -> Result<()> {
        let marks = self.marks().map_err(failed(path))?;
        let has_table = marks.uuid.as_deref() == Some(uuid);
        let label = match marks.label {
            Some(label) if label.uuid == uuid => layout::unformatted_label(uuid),
            _ => Vec::new(),
        };
        self.erase(self.extent(has_table), &label).map_err(failed(path))?;
        if has_table {
            return Ok(());
        }
        // The check that `--no-reread` omits would take the caller's own claim for a use of the disk.
        let words = ["sfdisk", "--quiet", "--no-reread", "--no-tell-kernel"];
        let script = layout::script(uuid, self.size_bytes, self.sector_bytes);
        tools::run_on(&self.file, &format!("sfdisk {path}"), &words, &script)?;
        self.file.sync_all().map_err(failed(path))?;
        if self.marks().map_err(failed(path))?.uuid.as_deref() != Some(uuid) {
            return Err(unfit(format!(
                "{path} does not have the partition that sfdisk was asked for; see `sfdisk --dump {path}` and `dmesg`"
            )));
        }
        Ok(())
    }

    /// Erases the start last, so that a disk is not taken for an empty one after an interruption.
    fn erase(&self, extent: Range<u64>, label: &[u8]) -> io::Result<()> {
        for range in self.signature_ranges(&(2 * MIB..extent.end)) {
            self.write(range, &[])?;
        }
        self.write(MIB..2 * MIB, label)?;
        self.write(extent.start..MIB, &[])
    }

    /// The median time of a durable write. Call it only after [`Self::overwrite`], whose zeros it writes again.
    pub fn sync_latency(&self) -> io::Result<Duration> {
        let mut times = [Duration::ZERO; LATENCY_SAMPLES];
        for time in &mut times {
            let begun = Instant::now();
            self.write(2 * MIB..2 * MIB + ALIGNMENT as u64, &[])?;
            *time = begun.elapsed();
        }
        times.sort_unstable();
        Ok(times[LATENCY_SAMPLES / 2])
    }

    /// Fills `range` durably with `start` and then zeros.
    fn write(&self, range: Range<u64>, start: &[u8]) -> io::Result<()> {
        let mut memory = Vec::new();
        let buffer = aligned(&mut memory, range.end - range.start);
        buffer[..start.len()].copy_from_slice(start);
        self.file.write_all_at(buffer, range.start)?;
        self.file.sync_data()
    }
}

fn within(range: &Range<u64>, parts: impl Iterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    parts
        .map(|part| part.start.max(range.start)..part.end.min(range.end))
        .filter(|part| !part.is_empty())
        .collect()
}

/// Allocates `length` zeros at an aligned address.
fn aligned(memory: &mut Vec<u8>, length: u64) -> &mut [u8] {
    *memory = vec![0; length as usize + ALIGNMENT];
    let start = memory.as_ptr().addr().wrapping_neg() % ALIGNMENT;
    &mut memory[start..start + length as usize]
}

#[cfg(test)]
mod tests {
    use drover_capabilities::{Capability, require};
    use tempfile::NamedTempFile;

    use super::*;

    const UUID: &str = "0f3a5c1e-7b2d-4e6f-8a90-123456789abc";

    fn disk(size_bytes: u64) -> (NamedTempFile, Contents) {
        let named = NamedTempFile::new().unwrap();
        let file = named.reopen().unwrap();
        file.set_len(size_bytes).unwrap();
        (
            named,
            Contents {
                file,
                size_bytes,
                sector_bytes: 512,
            },
        )
    }

    fn data_at_ends(disk: &Contents, omits_table: bool) -> Option<u64> {
        disk.find_data(&disk.signature_ranges(&disk.extent(omits_table)))
            .unwrap()
    }

    #[test]
    fn a_single_byte_is_data_but_an_erased_sector_is_not() {
        let (_file, disk) = disk(MIB + 512);
        disk.write(512..1024, &[0xff; 512]).unwrap();
        assert_eq!(data_at_ends(&disk, false), None);
        for offset in [MIB, 512, 0] {
            disk.file.write_all_at(&[1], offset + 511).unwrap();
            assert_eq!(data_at_ends(&disk, false), Some(offset));
        }
    }

    #[test]
    fn samples_are_bounded_aligned_and_evenly_spread() {
        let (_file, mut disk) = disk(0);
        for size_bytes in [1024 * MIB + 512, 960_197_124_096, 30_000_000 * MIB] {
            disk.size_bytes = size_bytes;
            let (mut end, mut total) = (0, 0);
            for part in disk.sample_ranges(&disk.extent(false)) {
                assert!(
                    part.start.is_multiple_of(4096) && part.start - end < size_bytes / 256,
                    "{part:?}"
                );
                total += part.end - part.start;
                end = part.end;
            }
            assert!(size_bytes - end < size_bytes / 256);
            assert_eq!(total, 64 * MIB);
        }
    }

    #[test]
    fn only_readable_and_unequal_contents_tell_disks_apart() {
        let ((_first_file, first), (_second_file, second)) = (disk(2 * MIB), disk(2 * MIB));
        assert!(!first.differs_from(&second));
        second.file.write_all_at(&[1], MIB).unwrap();
        assert!(first.differs_from(&second));
        second.file.set_len(0).unwrap();
        assert!(!first.differs_from(&second));
    }

    #[test]
    fn an_unreadable_disk_is_not_empty() {
        let (_file, disk) = disk(512);
        assert!(disk.find_data(&[0..512, 512..1024]).is_err());
    }

    #[test]
    fn swap_behind_an_intact_label_is_found() {
        if !require(&[Capability::Sfdisk]) {
            return;
        }
        let (_file, disk) = disk(8 * MIB);
        disk.overwrite("disk", UUID).unwrap();
        let label = format!("bluestore block device\n{UUID}\n");
        disk.file.write_all_at(label.as_bytes(), MIB).unwrap();
        assert!(disk.later_signatures().unwrap().is_empty());
        // Version, last page and signature.
        disk.file.write_all_at(&[1, 0, 0, 0, 255], MIB + 1024).unwrap();
        disk.file.write_all_at(b"SWAPSPACE2", MIB + 4086).unwrap();
        assert_eq!(disk.marks().unwrap().label.unwrap().uuid, UUID);
        assert_eq!(disk.later_signatures().unwrap(), ["swap"]);
    }

    #[test]
    fn a_repeated_overwrite_keeps_the_table_and_its_copy() {
        if !require(&[Capability::Sfdisk]) {
            return;
        }
        let (file, disk) = disk(8 * MIB + 512);
        disk.overwrite("disk", UUID).unwrap();
        disk.overwrite("disk", UUID).unwrap();
        let path = file.path().to_str().unwrap();
        for _ in 0..2 {
            let listed = tools::run(&[
                "partx",
                "--raw",
                "--noheadings",
                "--output",
                "START,END,UUID,NAME",
                "-",
                path,
            ]);
            assert_eq!(listed.unwrap(), format!("2048 14335 {UUID} drover-osd"));
            disk.write(512..1024, &[]).unwrap();
        }
    }

    #[test]
    fn overwriting_keeps_only_the_label_of_the_same_osd() {
        if !require(&[Capability::Sfdisk]) {
            return;
        }
        let (_file, disk) = disk(4 * MIB);
        disk.write(MIB..2 * MIB, &layout::unformatted_label(UUID))
            .unwrap();
        disk.overwrite("disk", UUID).unwrap();
        assert_eq!(disk.marks().unwrap().label.unwrap().uuid, UUID);
        disk.overwrite("disk", &UUID.replace('0', "1")).unwrap();
        assert_eq!(data_at_ends(&disk, true), None);
    }

    #[test]
    fn signatures_include_the_copies_of_cephs_label() {
        let (_file, disk) = disk(20_000 * MIB);
        let ranges = disk.signature_ranges(&(MIB..disk.size_bytes));
        let mib: Vec<_> = ranges
            .iter()
            .map(|range| range.start / MIB..range.end / MIB)
            .collect();
        assert_eq!(mib, [1..16, 19_984..20_000, 1024..1026, 10_240..10_242]);
    }
}
