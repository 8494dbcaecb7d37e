//! Reads disk images, raw or qcow2, the format of most cloud images.
//!
//! Only the agent reads image formats; volumes are always raw. An image that refers to another file (a backing file or a data
//! file) is refused, because its author could make a guest read any file of this host. So is one with a feature that the
//! library does not know, see [`Obstacle`].
//!
//! Guests never write to qcow2 files: the library (`imago` 0.2.6) does not sync between updates of an image's tables, so
//! after a power failure two blocks of the guest could map to the same cluster.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use imago::qcow2::Qcow2;
use imago::{DenyImplicitOpenGate, FormatAccess, FormatDriverBuilder, Mapping};

use super::raw_disk;
use crate::host::copy;

/// The first bytes of a qcow2 file (QEMU, docs/interop/qcow2.txt).
pub const QCOW2_MAGIC: [u8; 4] = *b"QFI\xfb";
/// Length of the qcow2 header through the L1 table offset. Header fields are big-endian.
const HEAD_BYTES: usize = 48;
const CLUSTER_BITS_AT: usize = 20;
const TABLE_ENTRIES_AT: usize = 36;
const TABLE_AT: usize = 40;
/// End of the header's feature fields. A version 2 header ends before the incompatible features.
const FEATURES_END: u64 = 112;
const VERSION_AT: usize = 4;
const BACKING_AT: usize = 8;
const ENCRYPTION_AT: usize = 32;
const INCOMPATIBLE_AT: usize = 72;
const COMPRESSION_AT: usize = 104;
/// The incompatible feature that makes L2 entries 16 bytes long.
const EXTENDED_L2: u64 = 1 << 4;
/// The unsupported bits of the header's incompatible-features field, each with its [`Obstacle`].
const INCOMPATIBLE: [(u64, Obstacle); 5] = [
    (1, Obstacle::Unclean),
    (1 << 1, Obstacle::Unclean),
    (1 << 2, Obstacle::DataFile),
    (1 << 3, Obstacle::Compression),
    (EXTENDED_L2, Obstacle::ExtendedL2),
];
/// Maximum number of L1 table entries: 32 MiB, QEMU's limit.
const TABLE_ENTRIES_MAX: u32 = 4 << 20;
/// The bits of an L1 or L2 entry with the offset of an L2 table or of data; 0 if there is none.
const PLACE: u64 = 0x00ff_ffff_ffff_fe00;
/// Flags of an L2 entry.
const COMPRESSED: u64 = 1 << 62;
const READS_AS_ZEROS: u64 = 1;
/// The unit of the size of compressed data, in bytes.
const SECTOR: u64 = 512;
/// Maximum size of the L2 tables that are read to open an image, so that a scan stays quick. With the usual clusters they map
/// 128 GiB. Copying the disk checks the other tables.
const L2_READ_BYTES_MAX: u64 = 16 << 20;
/// Bytes read at once.
const BLOCK_BYTES: usize = 1 << 20;

/// Why the agent cannot read an intact qcow2 image that QEMU can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The image is encrypted, so guests would read ciphertext.
    Encrypted,
    /// The image holds only the differences from a backing file.
    BackingFile,
    /// The image's data is in an external file.
    DataFile,
    /// The image was not closed properly, or QEMU has found damage.
    Unclean,
    /// The image's clusters are compressed with Zstandard.
    Compression,
    /// The image uses extended L2 entries (subclusters).
    ExtendedL2,
}

impl Obstacle {
    /// A description that completes the sentence "the image …".
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Encrypted => "is encrypted",
            Self::BackingFile => "has a backing file, without which it is incomplete",
            Self::DataFile => "keeps its content in another file",
            Self::Unclean => "was not closed properly or is damaged",
            Self::Compression => "is compressed by Zstandard",
            Self::ExtendedL2 => "has extended L2 entries",
        }
    }

    /// The feature that prevents the agent from reading the qcow2 image `file`, if any.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn find(file: &File) -> io::Result<Option<Self>> {
        let mut head = raw_disk::read_at(file, 0, FEATURES_END)?;
        head.resize(usize::try_from(FEATURES_END).map_err(io::Error::other)?, 0);
        let is_set = |at: usize, length: usize| head[at..at + length].iter().any(|byte| *byte != 0);
        if is_set(ENCRYPTION_AT, 4) {
            return Ok(Some(Self::Encrypted));
        }
        if is_set(BACKING_AT, 8) {
            return Ok(Some(Self::BackingFile));
        }
        if head[VERSION_AT..VERSION_AT + 4] < [0, 0, 0, 3][..] {
            return Ok(None);
        }
        let bits = head[INCOMPATIBLE_AT..INCOMPATIBLE_AT + 8].try_into();
        let bits = u64::from_be_bytes(bits.map_err(io::Error::other)?);
        let found = INCOMPATIBLE.iter().find(|(bit, _)| bits & bit != 0);
        Ok(found
            .map(|(_, obstacle)| *obstacle)
            .or(is_set(COMPRESSION_AT, 1).then_some(Self::Compression)))
    }
}

/// An open image.
pub enum Disk {
    /// A raw image.
    Raw(File),
    /// A qcow2 image.
    Qcow2 {
        /// The open image.
        image: Box<FormatAccess<imago::file::File>>,
        /// The end of the file, rounded up by one cluster, because the last cluster may be short.
        beyond: u64,
    },
}

impl Disk {
    /// Opens an image; reads only its header and tables.
    ///
    /// # Errors
    /// The image is damaged, has an [`Obstacle`], or cannot be read. `UnexpectedEof`: it is truncated.
    pub fn open(file: File) -> io::Result<Self> {
        if raw_disk::read_at(&file, 0, QCOW2_MAGIC.len() as u64)? != QCOW2_MAGIC {
            check_content_fits(&file, file.metadata()?.len())?;
            return Ok(Self::Raw(file));
        }
        if let Some(obstacle) = Obstacle::find(&file)? {
            return Err(io::Error::other(format!("the image {}", obstacle.as_str())));
        }
        let bytes = file.metadata()?.len();
        let cluster = check_tables(&file)?;
        let storage = imago::file::File::try_from(file)?;
        let image = Qcow2::<imago::file::File>::builder(storage).open(DenyImplicitOpenGate::default())?;
        Ok(Self::Qcow2 {
            image: Box::new(FormatAccess::new(image)),
            beyond: bytes + cluster,
        })
    }

    /// The disk's size.
    ///
    /// # Errors
    /// The size cannot be read.
    pub fn bytes(&self) -> io::Result<u64> {
        match self {
            Self::Raw(file) => Ok(file.metadata()?.len()),
            Self::Qcow2 { image, .. } => Ok(image.size()),
        }
    }

    /// Copies the disk to the start of `to`, which must be empty and at least as large. `may_continue` gets the number of
    /// processed bytes and returns false to cancel, which is an error.
    ///
    /// # Errors
    /// A read or write fails.
    pub fn copy_to(&self, to: &File, may_continue: &dyn Fn(u64) -> bool) -> io::Result<()> {
        match self {
            Self::Raw(file) => copy::copy(file, to, may_continue),
            Self::Qcow2 { image, beyond } => copy_mapped(image, *beyond, to, may_continue),
        }
    }
}

/// Checks that the partitions or the file system of the raw disk in `file` end within its first `has` bytes.
///
/// # Errors
/// The content extends beyond `has`, or the file cannot be read.
pub(super) fn check_content_fits(file: &File, has: u64) -> io::Result<()> {
    match raw_disk::needed_bytes(file)? {
        needed if needed > has => Err(shorter_than_content(needed, has)),
        _ => Ok(()),
    }
}

/// The error for a truncated image. Rounds `needed` up and `has` down, so that the sizes shown always differ.
fn shorter_than_content(needed: u64, has: u64) -> io::Error {
    let (unit, name) = if has < 1 << 20 {
        (1 << 10, "KiB")
    } else {
        (1 << 20, "MiB")
    };
    truncated(format!(
        "its partition table or file system needs {} {name}, but it has {} {name}",
        needed.div_ceil(unit),
        has / unit
    ))
}

/// The error for a file that lacks its end.
pub(super) fn truncated(problem: String) -> io::Error {
    let message = format!("the file is truncated: {problem}; copy it again");
    io::Error::new(io::ErrorKind::UnexpectedEof, message)
}

fn cut_short() -> io::Error {
    let message = "the file is truncated or damaged; copy it again";
    io::Error::new(io::ErrorKind::UnexpectedEof, message)
}

/// Checks that the tables of a qcow2 image and their data are inside the file, and returns the cluster size. The library and
/// QEMU read zeros beyond the end of a truncated file.
pub(super) fn check_tables(file: &File) -> io::Result<u64> {
    let head = raw_disk::read_at(file, 0, HEAD_BYTES as u64)?;
    let head = <[u8; HEAD_BYTES]>::try_from(head).map_err(|_| cut_short())?;
    let bytes = file.metadata()?.len();
    let u32_at = |at: usize| u32::from_be_bytes(head[at..at + 4].try_into().expect("four bytes"));
    let cluster = 1u64
        .checked_shl(u32_at(CLUSTER_BITS_AT))
        .filter(|cluster| (512..=2 << 20).contains(cluster))
        .ok_or_else(cut_short)?;
    let entries = u32_at(TABLE_ENTRIES_AT);
    let place = u64::from_be_bytes(head[TABLE_AT..].try_into().expect("eight bytes"));
    let end = place.checked_add(u64::from(entries) * 8);
    if entries > TABLE_ENTRIES_MAX || end.is_none_or(|end| end > bytes) {
        return Err(cut_short());
    }
    let mut table = vec![0; entries as usize * 8];
    file.read_exact_at(&mut table, place)?;
    let places = table.chunks_exact(8).map(|entry| first_word(entry) & PLACE);
    let mut l2_tables: Vec<u64> = places.filter(|place| *place > 0).collect();
    l2_tables.sort_unstable();
    if l2_tables.last().is_some_and(|last| last + cluster > bytes) {
        return Err(cut_short());
    }
    let features = raw_disk::read_at(file, INCOMPATIBLE_AT as u64, 8)?;
    let is_extended = u32_at(VERSION_AT) >= 3 && first_word(&features) & EXTENDED_L2 != 0;
    let entry_bytes = if is_extended { 16 } else { 8 };
    // Writers append a table when they first need it, so the last tables map the data at the end of the file.
    for place in l2_tables
        .iter()
        .rev()
        .take((L2_READ_BYTES_MAX / cluster) as usize)
    {
        let table = raw_disk::read_at(file, *place, cluster)?;
        let ends = table.chunks_exact(entry_bytes);
        let needed = ends.map(|entry| needed_for(entry, cluster)).max().unwrap_or(0);
        if needed > bytes {
            return Err(truncated(format!(
                "its tables need at least {needed} bytes, but it has {bytes}"
            )));
        }
    }
    Ok(cluster)
}

/// The big-endian number at the start of `bytes`; 0 if they are too few.
fn first_word(bytes: &[u8]) -> u64 {
    bytes.first_chunk().copied().map_or(0, u64::from_be_bytes)
}

/// The least size of a file that has the data of an L2 entry. An intact file may end within its last cluster, or within the
/// last sector of compressed data.
fn needed_for(entry: &[u8], cluster: u64) -> u64 {
    let word = first_word(entry);
    if word & COMPRESSED != 0 {
        // The offset fills the low bits, and the number of further sectors the rest.
        let offset_bits = COMPRESSED.ilog2() - (cluster.ilog2() - 8);
        let offset = word & ((1 << offset_bits) - 1);
        let further_sectors = (word & (COMPRESSED - 1)) >> offset_bits;
        return offset.max((offset / SECTOR + further_sectors) * SECTOR) + 1;
    }
    // The low half of an extended entry's second word has a bit for each subcluster with data.
    let has_data = match entry.get(12..) {
        Some(subclusters) => subclusters.iter().any(|bits| *bits != 0),
        None => word & READS_AS_ZEROS == 0,
    };
    match word & PLACE {
        place if place > 0 && has_data => place + 1,
        _ => 0,
    }
}

/// `beyond`: see [`Disk::Qcow2`].
fn copy_mapped(
    image: &FormatAccess<imago::file::File>,
    beyond: u64,
    to: &File,
    may_continue: &dyn Fn(u64) -> bool,
) -> io::Result<()> {
    let (mut at, end) = (0, image.size());
    let (writer, mut block) = (copy::GuardedWriter::default(), vec![0; BLOCK_BYTES]);
    while at < end {
        if !may_continue(at) {
            return Err(copy::stopped());
        }
        let unreadable = |error| io::Error::other(format!("cannot read the image at byte {at}: {error}"));
        let (mapping, length) = image.get_mapping(at, end - at).map_err(unreadable)?;
        let length = length.min(end - at);
        if length == 0 {
            return Err(unreadable(io::ErrorKind::UnexpectedEof.into()));
        }
        if let Mapping::Zero { .. } = mapping {
            at += length;
            continue;
        }
        // Reject data mapped beyond the end of the file, because the library would read it as zeros.
        if let Mapping::Raw { offset, .. } = mapping
            && offset.checked_add(length).is_none_or(|end| end >= beyond)
        {
            return Err(unreadable(cut_short()));
        }
        let now = usize::try_from(length).map_or(BLOCK_BYTES, |length| length.min(BLOCK_BYTES));
        let part = &mut block[..now];
        image.read(&mut *part, at).map_err(unreadable)?;
        writer.write(to, part, at)?;
        at += part.len() as u64;
    }
    may_continue(end);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::{Path, PathBuf};
    use std::process::Command;

    use drover_capabilities::{Capability, require};

    use super::*;

    const MIB: usize = 1 << 20;

    /// A raw file with some data, and `qemu-img`'s conversion of it; `None` if `qemu-img` is not installed.
    fn converted(dir: &Path, words: &[&str]) -> Option<(Vec<u8>, PathBuf)> {
        if !require(&[Capability::QemuUtils]) {
            return None;
        }
        let (raw, image) = (dir.join("raw"), dir.join("image"));
        let mut content = vec![0; 9 * MIB + 512];
        for (at, length) in [(0, 512), (MIB - 5, 9), (3 * MIB, 2 * MIB + 7), (9 * MIB, 512)] {
            for (place, byte) in content[at..at + length].iter_mut().enumerate() {
                *byte = (place % 251) as u8 + 1;
            }
        }
        fs::write(&raw, &content).unwrap();
        let made = Command::new("qemu-img")
            .arg("convert")
            .args(words)
            .arg(&raw)
            .arg(&image)
            .output()
            .unwrap();
        assert!(made.status.success(), "{made:?}");
        Some((content, image))
    }

    fn copied(image: &Path, dir: &Path) -> Vec<u8> {
        let disk = Disk::open(File::open(image).unwrap()).unwrap();
        let (path, bytes) = (dir.join("copy"), disk.bytes().unwrap());
        let to = File::create(&path).unwrap();
        to.set_len(bytes + MIB as u64).unwrap();
        let told = std::cell::Cell::new(0);
        let rises = |done| {
            assert!(done >= told.replace(done));
            true
        };
        disk.copy_to(&to, &rises).unwrap();
        assert_eq!(told.get(), bytes);
        let mut copy = fs::read(&path).unwrap();
        assert!(
            copy.split_off(usize::try_from(bytes).unwrap())
                .iter()
                .all(|byte| *byte == 0)
        );
        copy
    }

    #[test]
    fn reads_every_supported_qemu_img_variant_correctly() {
        for words in [
            &["-f", "raw", "-O", "raw"][..],
            &["-f", "raw", "-O", "qcow2"],
            &["-f", "raw", "-O", "qcow2", "-c"],
            &["-f", "raw", "-O", "qcow2", "-o", "compat=0.10,cluster_size=4096"],
            &[
                "-f",
                "raw",
                "-O",
                "qcow2",
                "-o",
                "cluster_size=2M,lazy_refcounts=on",
            ],
        ] {
            let dir = tempfile::tempdir().unwrap();
            let Some((content, image)) = converted(dir.path(), words) else {
                return;
            };
            assert!(copied(&image, dir.path()) == content, "{words:?}");
        }
    }

    #[test]
    fn an_image_that_refers_to_another_file_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let Some((_, base)) = converted(dir.path(), &["-f", "raw", "-O", "qcow2"]) else {
            return;
        };
        let overlay = dir.path().join("overlay");
        let made = Command::new("qemu-img")
            .args(["create", "-q", "-f", "qcow2", "-F", "qcow2", "-b"])
            .args([&base, &overlay])
            .output()
            .unwrap();
        assert!(made.status.success(), "{made:?}");
        assert!(Disk::open(File::open(&overlay).unwrap()).is_err());
        let data = dir.path().join("data");
        let option = format!("data_file={}", data.display());
        let made = Command::new("qemu-img")
            .args(["create", "-q", "-f", "qcow2", "-o", &option])
            .arg(&overlay)
            .arg("16M")
            .output()
            .unwrap();
        assert!(made.status.success(), "{made:?}");
        assert!(Disk::open(File::open(&overlay).unwrap()).is_err());
    }

    #[test]
    fn detects_every_unsupported_qcow2_feature() {
        let cases: [(&[&str], Option<Obstacle>); 5] = [
            (&["-o", "compat=1.1"], None),
            (&["-o", "compat=0.10"], None),
            (&["-o", "extended_l2=on"], Some(Obstacle::ExtendedL2)),
            (
                &["-c", "-o", "compression_type=zstd"],
                Some(Obstacle::Compression),
            ),
            (
                &[
                    "--object",
                    "secret,id=key,data=test",
                    "-o",
                    "encrypt.format=luks,encrypt.key-secret=key,encrypt.iter-time=10",
                ],
                Some(Obstacle::Encrypted),
            ),
        ];
        for (words, obstacle) in cases {
            let dir = tempfile::tempdir().unwrap();
            let words = [&["-f", "raw", "-O", "qcow2"], words].concat();
            let Some((_, image)) = converted(dir.path(), &words) else {
                return;
            };
            let file = File::open(image).unwrap();
            assert_eq!(Obstacle::find(&file).unwrap(), obstacle, "{words:?}");
            assert_eq!(Disk::open(file).is_ok(), obstacle.is_none(), "{words:?}");
        }
    }

    #[test]
    fn corrupt_or_truncated_image_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let Some((_, image)) = converted(dir.path(), &["-f", "raw", "-O", "qcow2", "-c"]) else {
            return;
        };
        let whole = fs::read(&image).unwrap();
        let harmed = dir.path().join("harmed");
        // Corrupt the header's version field, then the L1 table offset.
        for at in [7, 41] {
            let mut bytes = whole.clone();
            bytes[at] ^= 0x55;
            fs::write(&harmed, &bytes).unwrap();
            let to = File::create(dir.path().join("copy")).unwrap();
            let opened = Disk::open(File::open(&harmed).unwrap());
            let copied = opened.and_then(|disk| disk.copy_to(&to, &|_| true));
            assert!(copied.is_err(), "byte {at}");
        }
        let is_refused = |bytes: &[u8]| {
            fs::write(&harmed, bytes).unwrap();
            let to = File::create(dir.path().join("copy")).unwrap();
            let opened = Disk::open(File::open(&harmed).unwrap());
            opened.and_then(|disk| disk.copy_to(&to, &|_| true)).is_err()
        };
        assert!(is_refused(&whole[..whole.len() / 2]));
        let Some((_, image)) = converted(dir.path(), &["-f", "raw", "-O", "qcow2"]) else {
            return;
        };
        let whole = fs::read(&image).unwrap();
        assert!(!is_refused(&whole));
        assert!(is_refused(&whole[..whole.len() - MIB]));
    }

    #[test]
    fn qcow2_without_the_end_of_its_data_is_refused_when_it_is_opened() {
        for (words, lost_bytes) in [
            (&["-O", "qcow2"][..], 64 << 10),
            (&["-O", "qcow2", "-o", "compat=0.10,cluster_size=4096"], 4096),
            (&["-O", "qcow2", "-o", "extended_l2=on"], MIB as u64),
            (&["-O", "qcow2", "-c"], 1024),
            (&["-O", "qcow2", "-c", "-o", "compression_type=zstd"], 1024),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let Some((_, image)) = converted(dir.path(), words) else {
                return;
            };
            let file = File::options().read(true).write(true).open(image).unwrap();
            assert!(check_tables(&file).is_ok(), "{words:?}");
            file.set_len(file.metadata().unwrap().len() - lost_bytes).unwrap();
            let refusal = check_tables(&file).map_err(|error| error.kind());
            assert_eq!(refusal, Err(io::ErrorKind::UnexpectedEof), "{words:?}");
        }
    }

    #[test]
    fn truncated_raw_image_error_states_both_sizes() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&raw_disk::tests::with_mbr(512, 64 << 20), 0)
            .unwrap();
        for (bytes, has) in [(29 << 20, 29), ((64 << 20) - 1, 63)] {
            file.set_len(bytes).unwrap();
            let refused = Disk::open(file.try_clone().unwrap()).err().unwrap().to_string();
            assert!(
                refused.contains(&format!("needs 64 MiB, but it has {has} MiB")),
                "{refused}"
            );
        }
    }

    proptest::proptest! {
        #![proptest_config(proptest::prelude::ProptestConfig::with_cases(64))]
        #[test]
        fn corrupt_image_causes_no_hang_or_panic(
            harm in proptest::collection::vec((0usize..0x5_0000, proptest::num::u8::ANY), 1..6),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let Some((_, image)) = converted(dir.path(), &["-f", "raw", "-O", "qcow2"]) else { return Ok(()) };
            let mut bytes = fs::read(&image).unwrap();
            for (at, byte) in harm {
                // Damage the header and the start of the tables; everything else is content.
                let at = if at % 2 == 0 { at % 0x70 } else { at };
                if let Some(there) = bytes.get_mut(at) {
                    *there = byte;
                }
            }
            fs::write(&image, &bytes).unwrap();
            let to = File::create(dir.path().join("copy")).unwrap();
            if let Ok(disk) = Disk::open(File::open(&image).unwrap()) {
                let steps = std::cell::Cell::new(0);
                let _ = disk.copy_to(&to, &|_| { steps.set(steps.get() + 1); steps.get() < 64 });
            }
        }
    }
}
