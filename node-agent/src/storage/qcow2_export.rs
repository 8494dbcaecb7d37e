//! Streams a raw disk as a qcow2 file (version 3; QEMU's docs/interop/qcow2), producing the output sequentially.
//!
//! ```text
//!   header │ L1 table │ refcount table │ refcount blocks │ data, L2 table │ data, L2 table │ …
//! ```
//!
//! A region is the 512 MiB of the disk that one L2 table maps. A first pass counts each region's clusters that are not zero,
//! which determines the whole layout. The second pass reads the regions with data again, and each L2 table follows its data.
//! So the memory is one number per region, 1 MiB for the largest volume, and holes are never read.

use std::io;
use std::ops::Range;

use drover_proto::v1::ExportVolumeResponse;

use super::content::Content;
use crate::images::reader::QCOW2_MAGIC;

const CLUSTER_BITS: u32 = 16;
const CLUSTER_BYTES: usize = 1 << CLUSTER_BITS;
const CLUSTER: u64 = 1 << CLUSTER_BITS;
/// Entries in one cluster of the L1 table, an L2 table or the refcount table.
const ENTRIES: u64 = CLUSTER / 8;
const REGION_BYTES: u64 = ENTRIES * CLUSTER;
/// Reference counts have 2^4 bits.
const REFCOUNT_ORDER: u32 = 4;
const REFCOUNTS_PER_BLOCK: u64 = CLUSTER / 2;
/// Marks an L1 or L2 entry whose cluster has the reference count 1.
const COPIED: u64 = 1 << 63;
const HEADER_BYTES: u32 = 104;
/// The largest L1 table that QEMU opens, in entries.
const L1_ENTRIES_MAX: u64 = 4 << 20;
/// Maximum number of steps per response. Each step reads at most one cluster.
const STEPS_MAX: usize = 128;
/// Size in bytes at which a response is sent.
const RESPONSE_BYTES: usize = 1 << 20;

static ZEROS: [u8; CLUSTER_BYTES] = [0; CLUSTER_BYTES];

/// Reads those clusters of a raw disk that are not holes, in order.
struct Clusters {
    file: Option<Box<dyn Content>>,
    file_bytes: u64,
    /// The offset of the next cluster.
    at: u64,
    /// The last range that the storage reported as data.
    extent: Range<u64>,
    /// The cluster that was read last.
    content: Vec<u8>,
}

impl Clusters {
    /// Reads the next cluster before the offset `end`, and returns its offset.
    fn read_before(&mut self, end: u64) -> io::Result<Option<u64>> {
        let Some(file) = &mut self.file else {
            return Ok(None);
        };
        if self.at >= self.extent.end {
            let (start, end) = file
                .next_data(self.at, self.file_bytes)?
                .unwrap_or((u64::MAX, u64::MAX));
            self.extent = start..end;
        }
        let at = self.at.max(self.extent.start / CLUSTER * CLUSTER);
        if at >= end.min(self.file_bytes) {
            return Ok(None);
        }
        let bytes =
            usize::try_from(self.file_bytes - at).map_or(CLUSTER_BYTES, |left| left.min(CLUSTER_BYTES));
        let (stored, beyond) = self.content.split_at_mut(bytes);
        file.read(stored, at)?;
        beyond.fill(0);
        self.at = at + CLUSTER;
        Ok(Some(at))
    }

    fn is_zero(&self) -> bool {
        self.content == ZEROS
    }

    fn seek(&mut self, at: u64) {
        (self.at, self.extent) = (at, 0..0);
    }
}

/// The cluster numbers at which the parts of the file begin. The header is cluster 0, and the L1 table follows it.
#[derive(Default)]
struct Layout {
    refcount_table: u64,
    refcount_blocks: u64,
    data: u64,
    end: u64,
}

impl Layout {
    /// Computes the layout for `payload` clusters of data and L2 tables.
    fn new(regions: u64, payload: u64) -> Self {
        let refcount_table = 1 + regions.div_ceil(ENTRIES);
        // The refcount blocks also count themselves and their table.
        let mut blocks: u64 = 1;
        loop {
            let refcount_blocks = refcount_table + blocks.div_ceil(ENTRIES);
            let data = refcount_blocks + blocks;
            let end = data + payload;
            if end <= blocks * REFCOUNTS_PER_BLOCK {
                return Self {
                    refcount_table,
                    refcount_blocks,
                    data,
                    end,
                };
            }
            blocks = end.div_ceil(REFCOUNTS_PER_BLOCK);
        }
    }
}

/// An export in progress.
pub struct Qcow2Export {
    clusters: Clusters,
    size_bytes: u64,
    /// For each region: during the scan its number of data clusters, afterwards the cluster number of its L2 table. 0: no data.
    regions: Vec<u64>,
    /// The layout of the qcow2 file. Empty until the first pass has finished.
    layout: Layout,
    /// The region that the second pass reads, and its L2 table so far.
    region: usize,
    l2_table: Vec<u64>,
    /// The number of the file's next cluster.
    next: u64,
    hasher: blake3::Hasher,
}

impl Qcow2Export {
    /// The export of a disk of `size_bytes`. A shorter `file` is padded with zeros.
    ///
    /// # Errors
    /// The file's size cannot be read, or qcow2 cannot hold a disk of this size.
    pub fn new(file: Option<Box<dyn Content>>, size_bytes: u64) -> io::Result<Self> {
        let regions = size_bytes.div_ceil(REGION_BYTES);
        if !(1..=L1_ENTRIES_MAX).contains(&regions) {
            return Err(io::Error::other(format!("invalid size of {size_bytes} bytes")));
        }
        let file_bytes = file.as_ref().map_or(Ok(0), |file| file.bytes())?;
        Ok(Self {
            clusters: Clusters {
                file,
                file_bytes: file_bytes.min(size_bytes),
                at: 0,
                extent: 0..0,
                content: ZEROS.to_vec(),
            },
            size_bytes,
            regions: vec![0; regions as usize],
            layout: Layout::default(),
            region: 0,
            l2_table: vec![0; ENTRIES as usize],
            next: 0,
            hasher: blake3::Hasher::new(),
        })
    }

    /// The next response; `None` after the final response, which carries the digest. Blocks on storage.
    ///
    /// # Errors
    /// The disk cannot be read, or has changed since the scan.
    pub fn next_response(&mut self) -> io::Result<Option<ExportVolumeResponse>> {
        if self.is_complete() {
            return Ok(None);
        }
        let mut response = ExportVolumeResponse::default();
        for _ in 0..STEPS_MAX {
            if self.is_scanning() {
                self.scan()?;
            } else if let Some(cluster) = self.next_cluster()? {
                response.data.extend_from_slice(&cluster);
                self.next += 1;
            }
            if self.is_complete() || response.data.len() >= RESPONSE_BYTES {
                break;
            }
        }
        self.hasher.update(&response.data);
        if self.is_complete() {
            response.blake3 = self.hasher.finalize().to_hex().to_string();
        }
        response.volume_bytes = self.size_bytes;
        response.file_bytes = self.layout.end * CLUSTER;
        response.scanned_bytes = match self.is_scanning() {
            true => self.clusters.at.min(self.size_bytes),
            false => self.size_bytes,
        };
        Ok(Some(response))
    }

    fn is_scanning(&self) -> bool {
        self.layout.end == 0
    }

    fn is_complete(&self) -> bool {
        !self.is_scanning() && self.next == self.layout.end
    }

    /// Counts one cluster, or ends the scan.
    fn scan(&mut self) -> io::Result<()> {
        if let Some(at) = self.clusters.read_before(self.size_bytes)? {
            self.regions[(at / REGION_BYTES) as usize] += u64::from(!self.clusters.is_zero());
            return Ok(());
        }
        let counts = self.regions.iter().filter(|count| **count > 0);
        self.layout = Layout::new(self.regions.len() as u64, counts.map(|count| count + 1).sum());
        let mut next = self.layout.data;
        for region in self.regions.iter_mut().filter(|count| **count > 0) {
            *region += next;
            next = *region + 1;
        }
        self.enter_region_from(0);
        Ok(())
    }

    /// Advances to the next region with data, starting at index `first`.
    fn enter_region_from(&mut self, first: usize) {
        let empty = self.regions[first..].iter().take_while(|table| **table == 0);
        self.region = first + empty.count();
        self.clusters.seek(self.region as u64 * REGION_BYTES);
        self.l2_table.fill(0);
    }

    /// The file's next cluster; `None` if this step has only read zeros.
    fn next_cluster(&mut self) -> io::Result<Option<Vec<u8>>> {
        if self.next < self.layout.data {
            let mut cluster = self.metadata(self.next);
            cluster.resize(CLUSTER_BYTES, 0);
            return Ok(Some(cluster));
        }
        if self.next == self.regions[self.region] {
            let cluster = table(self.l2_table.iter().copied());
            self.enter_region_from(self.region + 1);
            return Ok(Some(cluster));
        }
        let end = (self.region as u64 + 1) * REGION_BYTES;
        let at = self.clusters.read_before(end)?;
        let at = at.ok_or_else(|| io::Error::other("its file has changed during the export"))?;
        if self.clusters.is_zero() {
            return Ok(None);
        }
        self.l2_table[(at % REGION_BYTES / CLUSTER) as usize] = (self.next * CLUSTER) | COPIED;
        Ok(Some(self.clusters.content.clone()))
    }

    /// Builds the metadata cluster `number`, without trailing zeros.
    fn metadata(&self, number: u64) -> Vec<u8> {
        let Layout {
            refcount_table,
            refcount_blocks,
            data,
            end,
        } = self.layout;
        if number == 0 {
            self.header()
        } else if number < refcount_table {
            let tables = self.regions.iter().skip(((number - 1) * ENTRIES) as usize);
            table(tables.map(|&l2| if l2 == 0 { 0 } else { (l2 * CLUSTER) | COPIED }))
        } else if number < refcount_blocks {
            let first = refcount_blocks + (number - refcount_table) * ENTRIES;
            table((first..data).map(|block| block * CLUSTER))
        } else {
            // Every cluster of the file has a reference count of 1.
            let counted = end.saturating_sub((number - refcount_blocks) * REFCOUNTS_PER_BLOCK);
            1_u16
                .to_be_bytes()
                .repeat(counted.min(REFCOUNTS_PER_BLOCK) as usize)
        }
    }

    fn header(&self) -> Vec<u8> {
        let refcount_table_clusters = self.layout.refcount_blocks - self.layout.refcount_table;
        let fields: [&[u8]; 13] = [
            &QCOW2_MAGIC,
            &3_u32.to_be_bytes(), // Version.
            &[0; 12],             // No backing file.
            &CLUSTER_BITS.to_be_bytes(),
            &self.size_bytes.to_be_bytes(),
            &[0; 4], // No encryption.
            &(self.regions.len() as u32).to_be_bytes(),
            &CLUSTER.to_be_bytes(), // Offset of the L1 table.
            &(self.layout.refcount_table * CLUSTER).to_be_bytes(),
            &(refcount_table_clusters as u32).to_be_bytes(),
            &[0; 36], // No snapshots and no feature flags.
            &REFCOUNT_ORDER.to_be_bytes(),
            &HEADER_BYTES.to_be_bytes(),
        ];
        fields.concat()
    }
}

/// Encodes as many `entries` as fit into one cluster.
fn table(entries: impl Iterator<Item = u64>) -> Vec<u8> {
    entries
        .take(ENTRIES as usize)
        .flat_map(u64::to_be_bytes)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;
    use std::path::Path;
    use std::process::Command;

    use drover_capabilities::{Capability, require};
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// A sparse file with runs of one byte, each as offset, length and value.
    fn raw(path: &Path, bytes: u64, runs: &[(u64, usize, u8)]) -> File {
        let file = File::create_new(path).unwrap();
        for &(at, length, value) in runs {
            file.write_all_at(&vec![value; length], at).unwrap();
        }
        file.set_len(bytes).unwrap();
        file
    }

    /// Writes the export to `path`, and returns its size.
    fn save(file: Option<File>, size_bytes: u64, path: &Path) -> u64 {
        let mut export = Qcow2Export::new(file.map(|file| Box::new(file) as _), size_bytes).unwrap();
        let (out, mut hasher) = (File::create_new(path).unwrap(), blake3::Hasher::new());
        let mut last = ExportVolumeResponse::default();
        while let Some(response) = export.next_response().unwrap() {
            assert!(last.blake3.is_empty() && response.data.len() <= RESPONSE_BYTES);
            out.write_all_at(&response.data, hasher.count()).unwrap();
            hasher.update(&response.data);
            last = response;
        }
        assert!(!last.data.is_empty(), "the end of the file comes with the digest");
        assert_eq!(last.blake3, hasher.finalize().to_hex().as_str());
        assert_eq!(
            (last.file_bytes, last.scanned_bytes),
            (hasher.count(), size_bytes)
        );
        last.file_bytes
    }

    fn qemu_img(dir: &Path, line: &str) -> String {
        let mut command = Command::new("qemu-img");
        let ran = command.args(line.split(' ')).current_dir(dir).output().unwrap();
        assert!(ran.status.success(), "{line}: {ran:?}");
        String::from_utf8(ran.stdout).unwrap()
    }

    /// Exports a disk, lets QEMU check the result, and returns its number of clusters.
    fn checked(file_bytes: u64, size_bytes: u64, runs: &[(u64, usize, u8)]) -> u64 {
        let dir = tempfile::tempdir().unwrap();
        let file = raw(&dir.path().join("a.raw"), file_bytes, runs);
        let bytes = save(Some(file), size_bytes, &dir.path().join("a.qcow2"));
        qemu_img(dir.path(), "check a.qcow2");
        // QEMU treats the missing end of the shorter disk as zeros.
        qemu_img(dir.path(), "compare -f raw -F qcow2 a.raw a.qcow2");
        let info = qemu_img(dir.path(), "info a.qcow2");
        assert!(info.contains(&format!("({size_bytes} bytes)")), "{info}");
        bytes / CLUSTER
    }

    #[test]
    fn only_clusters_that_are_not_zero_are_exported() {
        if !require(&[Capability::QemuUtils]) {
            return;
        }
        let size = 3 * REGION_BYTES + MIB;
        let runs = [
            (0, 1, 1),
            (MIB, 20 << 20, 0),
            (REGION_BYTES - 1, 2, 2),
            (2 * REGION_BYTES, 1 << 20, 0),
            (size - 1, 1, 3),
        ];
        // Four metadata clusters, four data clusters and three L2 tables.
        assert_eq!(checked(size, size, &runs), 11);
    }

    #[test]
    fn export_handles_a_64_tib_volume_with_a_short_or_missing_file() {
        if !require(&[Capability::QemuUtils]) {
            return;
        }
        let size = 64 << 40;
        let dir = tempfile::tempdir().unwrap();
        // The L1 table takes sixteen clusters.
        assert_eq!(save(None, size, &dir.path().join("empty.qcow2")), 19 * CLUSTER);
        qemu_img(dir.path(), "check empty.qcow2");
        // This data is in the second cluster of the L1 table.
        let at = 5 << 40;
        let file = raw(&dir.path().join("a.raw"), at + MIB, &[(at, 512, 7)]);
        assert_eq!(save(Some(file), size, &dir.path().join("a.qcow2")), 21 * CLUSTER);
        qemu_img(dir.path(), "check a.qcow2");
        let map = qemu_img(dir.path(), "map a.qcow2");
        assert!(map.contains(&format!("{at:#x}")), "{map}");
    }

    #[test]
    fn refcount_blocks_cover_the_file_and_the_table_covers_the_blocks() {
        let edges = [
            0,
            REFCOUNTS_PER_BLOCK,
            ENTRIES * REFCOUNTS_PER_BLOCK - ENTRIES,
            1 << 30,
        ];
        for payload in edges
            .into_iter()
            .flat_map(|edge| edge.saturating_sub(9)..edge + 9)
        {
            let layout = Layout::new(1, payload);
            let blocks = layout.data - layout.refcount_blocks;
            assert_eq!(blocks, layout.end.div_ceil(REFCOUNTS_PER_BLOCK), "{payload}");
            assert!((layout.refcount_blocks - layout.refcount_table) * ENTRIES >= blocks);
        }
    }

    #[test]
    fn qemu_accepts_the_tables_of_a_file_with_several_refcount_blocks() {
        if !require(&[Capability::QemuUtils]) {
            return;
        }
        // Five full regions, of which only the tables are written.
        let mut export = Qcow2Export::new(None, 5 * REGION_BYTES).unwrap();
        export.regions.fill(ENTRIES);
        export.scan().unwrap();
        assert_eq!(export.layout.data - export.layout.refcount_blocks, 2);
        let dir = tempfile::tempdir().unwrap();
        let file = raw(&dir.path().join("a.qcow2"), export.layout.end * CLUSTER, &[]);
        for number in 0..export.layout.data {
            file.write_all_at(&export.metadata(number), number * CLUSTER)
                .unwrap();
        }
        for &l2 in &export.regions {
            let entries = (l2 - ENTRIES..l2).map(|number| (number * CLUSTER) | COPIED);
            file.write_all_at(&table(entries), l2 * CLUSTER).unwrap();
        }
        let report = qemu_img(dir.path(), "check a.qcow2");
        assert!(report.contains("100.00% allocated"), "{report}");
    }

    #[test]
    fn data_that_disappears_after_the_scan_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let file = raw(&dir.path().join("a.raw"), 4 * MIB, &[(0, 4 << 20, 1)]);
        let mut export = Qcow2Export::new(Some(Box::new(file.try_clone().unwrap())), 4 * MIB).unwrap();
        assert!(export.next_response().unwrap().unwrap().file_bytes > 0);
        file.write_all_at(&ZEROS, 3 * MIB).unwrap();
        let error = std::iter::from_fn(|| export.next_response().transpose()).find_map(Result::err);
        assert!(error.unwrap().to_string().contains("has changed"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 16, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn qemu_reads_the_export_as_the_original_disk(
            runs in prop::collection::vec((0..3_u64, 0..4 * MIB, 1..1_500_000_usize, 0..3_u8), 0..6),
            sectors in 1..4096_u64,
            grown_mib in 0..1024_u64,
        ) {
            if require(&[Capability::QemuUtils]) {
                let near_boundary = |(region, at, length, value): (u64, u64, usize, u8)| {
                    ((region * REGION_BYTES + at).saturating_sub(2 * MIB), length, value)
                };
                let runs: Vec<_> = runs.into_iter().map(near_boundary).collect();
                let file_bytes = 2 * REGION_BYTES + sectors * 512;
                checked(file_bytes, file_bytes + grown_mib * MIB, &runs);
            }
        }
    }
}
