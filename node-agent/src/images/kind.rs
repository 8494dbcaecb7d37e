//! Detects the type of an image file and how to read its disk. Suggests a conversion command for unsupported files.
//!
//! The first bytes decide: ELF, Linux bzImage, disk or ISO image, archive, or anything else, which may be an initial RAM
//! disk. So may a compressed file, unless its name says that it contains a disk image or an archive. A raw disk needs
//! no signature, so its name suffices. Files that are damaged, wrongly named like a kernel, or web pages, are
//! `invalid`.

use std::fs::File;
use std::io;
use std::path::Path;

use drover_proto::boot::ISO_KIND;

use super::convert::Program;
use super::convert::foreign::QEMU_IMG;
use super::convert::unpack::{GZIP, XZ, ZSTD};
use super::raw_disk::{iso_bytes, read_at, u32_at, u64_at};
use super::reader::{Disk, Obstacle, QCOW2_MAGIC, truncated};
use super::web_page;

/// Maximum number of program headers to read; a kernel has a handful.
const PROGRAM_HEADERS_MAX: u16 = 64;
/// Largest note segment that is read, bytes.
const NOTES_BYTES_MAX: u64 = 64 * 1024;

/// Offsets in the bzImage's setup header (Linux, Documentation/arch/x86/boot.rst).
const SETUP_SECTORS_AT: usize = 0x1f1;
const KERNEL_UNITS_AT: usize = 0x1f4;
const BOOT_FLAG_AT: usize = 0x1fe;
const HEADER_MAGIC_AT: usize = 0x202;
const HEADER_VERSION_AT: usize = 0x206;
const LOAD_FLAGS_AT: usize = 0x211;
/// Header flag for a kernel that is loaded at 1 MiB. It distinguishes a bzImage from an old zImage.
const LOADED_HIGH: u8 = 1;
/// Number of leading bytes read to detect the file type.
const HEAD_BYTES: usize = 0x240;

/// Signatures of raw disks: partition table (for GPT: its protective MBR), ext2 to ext4, ISO 9660, XFS, Btrfs, LVM, swap.
const RAW_DISKS: [(u64, &[u8]); 7] = [
    (0x1fe, &[0x55, 0xaa]),
    (0x438, &[0x53, 0xef]),
    (0x8001, b"CD001"),
    (0, b"XFSB"),
    (0x10040, b"_BHRfS_M"),
    (0x200, b"LABELONE"),
    (0xff6, b"SWAPSPACE2"),
];
/// The beginning of an uncompressed initial RAM disk.
const CPIO: &[u8] = b"07070";

/// Xen's note with the 32-bit physical entry point, used by the PVH boot protocol (xen/include/public/elfnote.h).
const NOTE_PHYS32_ENTRY: u32 = 18;
const ELF_MAGIC: [u8; 4] = *b"\x7fELF";

/// Signatures of disk images of other programs, with `qemu-img`'s name for each.
const FOREIGN_DISKS: [(usize, &[u8], &str, &str); 8] = [
    (0, b"KDMV", "vmdk", "vmdk"),
    (0, VMDK_PARTS[0], "vmdk", "vmdk"),
    (0, VMDK_PARTS[1], "vmdk", "vmdk"),
    (0, b"vhdxfile", "vhdx", "vhdx"),
    (0, VHD_MAGIC, "vhd", "vpc"),
    (0x40, &[0x7f, 0x10, 0xda, 0xbe], "vdi", "vdi"),
    (0, b"QED\0", "qed", "qed"),
    (0, b"LUKS\xba\xbe", "luks", "luks"),
];
/// Signatures of VMDK files that are not a complete disk: the changes since a snapshot, and a list of other files.
const VMDK_PARTS: [&[u8]; 2] = [b"COWD", b"# Disk DescriptorFile"];
/// Offset of the descriptor's sector number in the header of a sparse VMDK.
const VMDK_DESCRIPTOR_AT: usize = 28;
/// A VHD of fixed size has this signature only in its last sector.
const VHD_MAGIC: &[u8] = b"conectix";
const SECTOR: u64 = 512;
/// Signatures of archives, with the command that unpacks each.
const ARCHIVES: [(usize, &[u8], &str, &str); 3] = [
    (0x101, b"ustar", "tar", "tar -xf"),
    (0, b"PK\x03\x04", "zip", "unzip"),
    (0, b"7z\xbc\xaf\x27\x1c", "7z", "7z x"),
];
/// Name of the first archive member of an XVA, XenServer's export format.
const XVA_START: &[u8] = b"ova.xml\0";
const XVA_PROBLEM: &str = "an XVA, XenServer's own format; export the VM as OVA for `ctl vm import`, or each disk with `xe vdi-export format=vhd`";
const OVA_PROBLEM: &str = "an appliance; import it as a VM";
/// Signatures of compressed files: kind, the ending of their names, and the command that decompresses each.
const COMPRESSED: [(&[u8], &str, &str, &str); 7] = [
    (&[0x1f, 0x8b], "gz", ".gz", "gzip -d"),
    (&[0xfd, b'7', b'z', b'X', b'Z', 0], "xz", ".xz", "xz -d"),
    (&[0x28, 0xb5, 0x2f, 0xfd], "zst", ".zst", "zstd -d"),
    (&[0x50, 0x2a, 0x4d, 0x18], "zst", ".zst", "zstd -d"), // pzstd's first frame.
    (&[0x02, 0x21, 0x4c, 0x18], "lz4", ".lz4", "lz4 -d"),
    (&[0x04, 0x22, 0x4d, 0x18], "lz4", ".lz4", "lz4 -d"),
    (b"BZh", "bz2", ".bz2", "bzip2 -d"),
];
/// The kinds of compressed files that the agent unpacks itself.
const UNPACKERS: [(&str, Program); 3] = [("gz", GZIP), ("xz", XZ), ("zst", ZSTD)];
/// File extensions of disk images, excluding any compression suffix.
const DISK_ENDINGS: [&str; 12] = [
    ".raw", ".img", ".qcow2", ".qcow", ".vmdk", ".vhdx", ".vhd", ".vdi", ".qed", ".iso", ".disk", ".dd",
];
/// Extensions of the disk formats that have a signature.
const FORMAT_ENDINGS: [&str; 6] = [".qcow2", ".qcow", ".vmdk", ".vhdx", ".vhd", ".vdi"];

/// How another program reads the disk in an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conversion {
    /// `qemu-img` reads the image in this format.
    Foreign(&'static str),
    /// This program unpacks the file into another image.
    Unpack(Program),
}

impl Conversion {
    /// The program that must be installed.
    pub fn program(self) -> Program {
        match self {
            Self::Foreign(_) => QEMU_IMG,
            Self::Unpack(program) => program,
        }
    }
}

/// The detected type and usability of an image file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageKind {
    /// See `Image.kind`.
    pub kind: &'static str,
    /// The virtual disk size in bytes; 0 if the file is not a usable disk image or needs a conversion.
    pub disk_bytes: u64,
    /// Set if an external program is needed to measure and validate the disk.
    pub conversion: Option<Conversion>,
    /// Why the image cannot be used; empty if it can.
    pub problem: String,
    /// The command that converts the file into a usable image; empty if there is none.
    pub remedy: String,
    /// Whether the problem is that the file lacks its end. For an image with a `conversion`, that is found only later.
    pub is_truncated: bool,
}

impl ImageKind {
    fn usable(kind: &'static str) -> Self {
        Self {
            kind,
            ..Self::default()
        }
    }

    fn converted(kind: &'static str, conversion: Conversion) -> Self {
        Self {
            conversion: Some(conversion),
            ..Self::usable(kind)
        }
    }

    fn unusable(kind: &'static str, problem: impl Into<String>, remedy: String) -> Self {
        Self {
            kind,
            problem: problem.into(),
            remedy,
            ..Self::default()
        }
    }

    fn invalid(problem: impl Into<String>) -> Self {
        Self::unusable("invalid", problem, String::new())
    }

    fn marked_truncated(self) -> Self {
        Self {
            is_truncated: true,
            ..self
        }
    }
}

/// Detects the kind of the image at `path`. Reads only its headers and tables.
pub fn detect(path: &Path, name: &str) -> ImageKind {
    let detected = File::open(path).and_then(|file| kind_of(file, name));
    detected.unwrap_or_else(|error| ImageKind::invalid(format!("cannot be read: {error}")))
}

/// Like [`detect`], for an open file.
///
/// # Errors
/// The file cannot be read.
pub fn kind_of(file: File, name: &str) -> io::Result<ImageKind> {
    let head = read_at(&file, 0, HEAD_BYTES as u64)?;
    if head.starts_with(&ELF_MAGIC) {
        return elf(&file, &head);
    }
    if u16_at(&head, BOOT_FLAG_AT) == Some(0xaa55) && bytes_at(&head, HEADER_MAGIC_AT) == Some(*b"HdrS") {
        return Ok(bzimage(&head, file.metadata()?.len()));
    }
    if head.is_empty() {
        return Ok(ImageKind::invalid("the file is empty"));
    }
    if head.starts_with(&QCOW2_MAGIC) {
        return Ok(match Obstacle::find(&file)? {
            Some(obstacle) => qcow2_with(obstacle, name),
            None => disk(file, "qcow2"),
        });
    }
    if let Some(foreign) = foreign_disk(&file, &head, name)? {
        return Ok(foreign);
    }
    if head.starts_with(XVA_START) {
        return Ok(ImageKind::invalid(XVA_PROBLEM));
    }
    if let Some((_, _, kind, command)) = ARCHIVES.iter().find(|(at, magic, ..)| has_at(&head, *at, magic)) {
        let (problem, command) = match name.to_ascii_lowercase().ends_with(".ova") {
            true => (OVA_PROBLEM, &"ctl vm import"),
            false => ("an archive; unpack it and use the image in it", command),
        };
        let remedy = format!("{command} {}", quoted(name));
        return Ok(ImageKind::unusable(kind, problem, remedy));
    }
    if let Some(compressed) = COMPRESSED.iter().find(|(magic, ..)| head.starts_with(magic)) {
        return Ok(compressed_file(compressed, name));
    }
    if !head.starts_with(CPIO) && is_raw_disk(&file)? {
        if let Some(problem) = cut_short_iso(&file)? {
            return Ok(ImageKind::unusable(ISO_KIND, problem, String::new()).marked_truncated());
        }
        // A volume can also be created from an ISO image, and is bootable if the image is hybrid.
        let kind = iso_bytes(&file)?.map_or("disk", |_| ISO_KIND);
        return Ok(disk(file, kind));
    }
    if let Some(problem) = no_image(&file, name)? {
        return Ok(ImageKind::invalid(problem));
    }
    let lower = name.to_ascii_lowercase();
    let misnamed = |what: &str| {
        Ok(ImageKind::invalid(format!(
            "named like {what}, but the content is something else"
        )))
    };
    if lower.ends_with(".elf") || lower.starts_with("vmlinux") {
        return misnamed("an ELF kernel");
    }
    if lower.contains(".bz") || lower.contains("bzimage") || lower.starts_with("vmlinuz") {
        return misnamed("a bzImage");
    }
    if head.starts_with(CPIO) || !is_named_like_disk(&lower) {
        return Ok(ImageKind::usable("initrd"));
    }
    // Raw disks with these extensions were already detected by their signatures.
    if let Some(ending) = FORMAT_ENDINGS.iter().find(|ending| lower.ends_with(**ending)) {
        return Ok(ImageKind::invalid(format!(
            "named like a {ending} image, but the content is something else; copy it again, or end its name in .raw if it is a raw disk"
        )));
    }
    Ok(disk(file, "disk"))
}

/// The error text for a truncated ISO image, as after an interrupted download; `None` for any other file.
fn cut_short_iso(file: &File) -> io::Result<Option<String>> {
    let has = file.metadata()?.len();
    Ok(iso_bytes(file)?.filter(|needed| *needed > has).map(|needed| {
        format!("the ISO image is cut short: its file system needs {needed} bytes, but the file has {has}; download or copy it again")
    }))
}

/// The error text if the file is a web page or another server response instead of the image `name`.
pub(super) fn no_image(file: &File, name: &str) -> io::Result<Option<String>> {
    let lower = name.to_ascii_lowercase();
    let inner = COMPRESSED
        .iter()
        .find_map(|(_, _, ending, _)| lower.strip_suffix(*ending));
    web_page::problem(file, is_named_like_disk(inner.unwrap_or(&lower)))
}

/// Whether a name in lower case ends like a disk image's. Initial RAM disks end in `.img` too.
fn is_named_like_disk(name: &str) -> bool {
    let is_ram_disk = ["initr", "ramdisk"].iter().any(|word| name.contains(word));
    !is_ram_disk && DISK_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

fn has_at(head: &[u8], at: usize, magic: &[u8]) -> bool {
    head.get(at..).is_some_and(|rest| rest.starts_with(magic))
}

fn is_raw_disk(file: &File) -> io::Result<bool> {
    for (at, magic) in RAW_DISKS {
        if read_at(file, at, magic.len() as u64)? == magic {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The kind of a natively supported disk image, or the reason why it is invalid.
fn disk(file: File, kind: &'static str) -> ImageKind {
    // Catch panics in the qcow2 library, so that a bad image cannot prevent the host's registration.
    let size = std::panic::catch_unwind(|| Disk::open(file).and_then(|disk| disk.bytes()));
    match size.unwrap_or_else(|_| Err(io::Error::other("the image is damaged"))) {
        Ok(disk_bytes) => ImageKind {
            kind,
            disk_bytes,
            ..ImageKind::default()
        },
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            ImageKind::invalid(error.to_string()).marked_truncated()
        }
        Err(error) => ImageKind::invalid(format!("cannot be used as a disk: {error}")),
    }
}

fn qcow2_with(obstacle: Obstacle, name: &str) -> ImageKind {
    let (from, to) = (quoted(name), quoted(&renamed(name, "-plain.qcow2")));
    let remedy = match obstacle {
        Obstacle::Compression | Obstacle::ExtendedL2 => {
            return ImageKind::converted("qcow2", Conversion::Foreign("qcow2"));
        }
        Obstacle::Encrypted => decrypt("qcow2", "encrypt.key-secret", name, &to),
        Obstacle::Unclean => format!("qemu-img check -r all {from}"),
        Obstacle::BackingFile | Obstacle::DataFile => format!("qemu-img convert -O qcow2 {from} {to}"),
    };
    let place = match obstacle {
        Obstacle::BackingFile | Obstacle::DataFile => "; convert it where that file is",
        _ => "",
    };
    ImageKind::unusable("qcow2", format!("{}{place}", obstacle.as_str()), remedy)
}

fn foreign_disk(file: &File, head: &[u8], name: &str) -> io::Result<Option<ImageKind>> {
    let bytes = file.metadata()?.len();
    let found = FOREIGN_DISKS
        .iter()
        .find(|(at, magic, ..)| has_at(head, *at, magic));
    let (kind, format) = match found {
        Some((_, _, kind, format)) => (*kind, *format),
        None if read_at(file, bytes.saturating_sub(SECTOR), SECTOR)?.starts_with(VHD_MAGIC) => ("vhd", "vpc"),
        None => return Ok(None),
    };
    let to = quoted(&renamed(name, ".qcow2"));
    let (problem, remedy) = match kind {
        "luks" => ("is encrypted", decrypt("luks", "key-secret", name, &to)),
        _ if is_part_of_vmdk(head) => (
            "one of several files of a disk; use the -flat.vmdk if there is one, else convert the descriptor where all of them are",
            format!("qemu-img convert -f {format} -O qcow2 {} {to}", quoted(name)),
        ),
        _ => return Ok(Some(ImageKind::converted(kind, Conversion::Foreign(format)))),
    };
    Ok(Some(ImageKind::unusable(kind, problem, remedy)))
}

/// Whether a file is only part of a VMDK. A sparse extent of a split disk has no descriptor in its second sector.
fn is_part_of_vmdk(head: &[u8]) -> bool {
    let lacks_descriptor =
        u64_at(head, VMDK_DESCRIPTOR_AT).is_some_and(|sector| sector <= 1) && head.get(512) == Some(&0);
    VMDK_PARTS.iter().any(|magic| head.starts_with(magic)) || (head.starts_with(b"KDMV") && lacks_descriptor)
}

/// The command that decrypts an image whose passphrase is in a file.
fn decrypt(driver: &str, key: &str, name: &str, to: &str) -> String {
    // In `qemu-img` image options, a comma is escaped by doubling it.
    let source = shell_word(&format!(
        "driver={driver},file.filename={},{key}=key",
        name.replace(',', ",,")
    ));
    format!(
        "qemu-img convert --object secret,id=key,file=PASSPHRASE_FILE --image-opts {source} -O qcow2 {to}"
    )
}

fn compressed_file((_, kind, ending, command): &(&[u8], &'static str, &str, &str), name: &str) -> ImageKind {
    let lower = name.to_ascii_lowercase();
    let inner = lower.strip_suffix(ending).unwrap_or_default();
    let is_archive = [".tgz", ".txz", ".tbz2"]
        .iter()
        .any(|ending| lower.ends_with(ending));
    let is_named = |ending: &str| lower.ends_with(ending) || inner.ends_with(ending);
    if is_named(".xva") {
        return ImageKind::invalid(XVA_PROBLEM);
    }
    let mut problem = "compressed; unpack it first";
    let command = if is_named(".ova") && *kind == "gz" {
        problem = OVA_PROBLEM;
        "ctl vm import"
    } else if is_named(".ova") || inner.ends_with(".tar") || is_archive {
        "tar -xf"
    } else if is_named_like_disk(inner) {
        if let Some((_, program)) = UNPACKERS.iter().find(|(unpacked, _)| unpacked == kind) {
            return ImageKind::converted(kind, Conversion::Unpack(*program));
        }
        command
    } else {
        return ImageKind::usable("initrd");
    };
    ImageKind::unusable(kind, problem, format!("{command} {}", quoted(name)))
}

/// `name` with another extension.
fn renamed(name: &str, ending: &str) -> String {
    let stem = name.rsplit_once('.').map_or(name, |(stem, _)| stem);
    format!("{stem}{ending}")
}

/// A file name, quoted for a shell.
pub(super) fn quoted(name: &str) -> String {
    // Prefix `./`, or programs would parse the name as an option or, with a colon, as an address.
    if name.starts_with('-') || name.contains(':') {
        return shell_word(&format!("./{name}"));
    }
    shell_word(name)
}

fn shell_word(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-+=,:@%/".contains(&byte);
    if text.bytes().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

fn bzimage(head: &[u8], bytes: u64) -> ImageKind {
    let version = u16_at(head, HEADER_VERSION_AT).unwrap_or(0);
    if version < 0x200
        || head
            .get(LOAD_FLAGS_AT)
            .is_none_or(|flags| flags & LOADED_HIGH == 0)
    {
        return ImageKind::invalid("zImage kernels are not supported, expected a bzImage");
    }
    let setup_sectors = match head.get(SETUP_SECTORS_AT) {
        None | Some(0) => 4,
        Some(sectors) => u64::from(*sectors),
    };
    // The size is rounded up to units of 16 bytes, and has 32 bits since version 2.04.
    let units = u32_at(head, KERNEL_UNITS_AT).filter(|units| *units > 0 && version >= 0x204);
    match units.map(|units| (setup_sectors + 1) * SECTOR + u64::from(units - 1) * 16) {
        Some(needed) if needed > bytes => truncated_kernel(needed, bytes),
        _ => ImageKind::usable("bzimage"),
    }
}

fn truncated_kernel(needed: u64, has: u64) -> ImageKind {
    let error = truncated(format!("its headers need {needed} bytes, but it has {has}"));
    ImageKind::invalid(error.to_string()).marked_truncated()
}

/// Detects the kernel type from the ELF-64 header and program headers (System V ABI, chapters 4 and 5).
fn elf(file: &File, head: &[u8]) -> io::Result<ImageKind> {
    let refuse = |problem: &str| Ok(ImageKind::invalid(problem));
    let refuse_truncated = |problem: &str| Ok(ImageKind::invalid(problem).marked_truncated());
    let (Some(kind), Some(machine), Some(offset), Some(size), Some(count)) = (
        u16_at(head, 16),
        u16_at(head, 18),
        u64_at(head, 32),
        u16_at(head, 54),
        u16_at(head, 56),
    ) else {
        return refuse_truncated("truncated ELF header");
    };
    if head[4] != 2 || head[5] != 1 || machine != 62 {
        return refuse("ELF file, but not for 64-bit x86");
    }
    if !matches!(kind, 2 | 3) {
        return refuse("ELF file, but no program: expected an executable kernel");
    }
    if usize::from(size) != 56 || count == 0 || count > PROGRAM_HEADERS_MAX {
        return Ok(ImageKind::invalid(format!(
            "invalid ELF header: {count} program headers of {size} bytes, expected 1 to {PROGRAM_HEADERS_MAX} of 56"
        )));
    }
    let headers = read_at(file, offset, u64::from(size) * u64::from(count))?;
    if headers.len() != usize::from(size) * usize::from(count) {
        return refuse_truncated("truncated: the program headers are beyond the file's end");
    }
    let bytes = file.metadata()?.len();
    let (mut loads, mut pvh) = (false, false);
    for header in headers.chunks_exact(usize::from(size)) {
        let field = |at| u64_at(header, at).unwrap_or(0);
        match u32_at(header, 0).unwrap_or(0) {
            1 if field(32) > 0 && field(8).saturating_add(field(32)) > bytes => {
                return Ok(truncated_kernel(field(8).saturating_add(field(32)), bytes));
            }
            1 => loads = true,
            3 => {
                return refuse("a program for an operating system (it needs a dynamic loader), not a kernel");
            }
            4 => {
                pvh |= has_pvh_note(
                    &read_at(file, field(8), field(32).min(NOTES_BYTES_MAX))?,
                    field(48),
                )
            }
            _ => {}
        }
    }
    match (loads, pvh) {
        (false, _) => refuse("ELF file without loadable segments"),
        (true, true) => Ok(ImageKind::usable("elf-pvh")),
        (true, false) => Ok(ImageKind::usable("elf-linux")),
    }
}

/// Whether a note segment holds Xen's PHYS32_ENTRY: each note is name size, content size, type, name, content, the last two
/// padded to `align`.
fn has_pvh_note(mut notes: &[u8], align: u64) -> bool {
    let align = if align == 8 { 8 } else { 4 };
    loop {
        let (Some(name), Some(content), Some(kind)) = (u32_at(notes, 0), u32_at(notes, 4), u32_at(notes, 8))
        else {
            return false;
        };
        if kind == NOTE_PHYS32_ENTRY && notes.get(12..16) == Some(b"Xen\0") {
            return true;
        }
        let padded = |length: u32| (length as usize).next_multiple_of(align);
        match notes.get(12 + padded(name) + padded(content)..) {
            Some(rest) => notes = rest,
            None => return false,
        }
    }
}

fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..at.checked_add(N)?)?.try_into().ok()
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes_at(bytes, at).map(u16::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::images::raw_disk::tests::{iso, with_mbr};

    /// A 64-bit x86 ELF with one loadable segment and, if given, another segment with this type and content.
    fn elf(kind: u16, machine: u16, segment: Option<(u32, &[u8])>) -> Vec<u8> {
        let count: u16 = if segment.is_some() { 2 } else { 1 };
        let mut elf = vec![0; 64];
        elf[..6].copy_from_slice(b"\x7fELF\x02\x01");
        elf[16..18].copy_from_slice(&kind.to_le_bytes());
        elf[18..20].copy_from_slice(&machine.to_le_bytes());
        elf[32..40].copy_from_slice(&64u64.to_le_bytes());
        elf[54..56].copy_from_slice(&56u16.to_le_bytes());
        elf[56..58].copy_from_slice(&count.to_le_bytes());
        let content_at = 64 + 56 * u64::from(count);
        for (kind, content) in [(1, &[][..])].into_iter().chain(segment) {
            let mut header = [0; 56];
            header[..4].copy_from_slice(&u32::to_le_bytes(kind));
            header[8..16].copy_from_slice(&content_at.to_le_bytes());
            header[32..40].copy_from_slice(&(content.len() as u64).to_le_bytes());
            header[48..56].copy_from_slice(&4u64.to_le_bytes());
            elf.extend_from_slice(&header);
        }
        elf.extend_from_slice(segment.map(|(_, content)| content).unwrap_or_default());
        elf
    }

    fn note(name: &[u8], kind: u32) -> Vec<u8> {
        let mut note = Vec::new();
        for word in [name.len() as u32, 4, kind] {
            note.extend_from_slice(&word.to_le_bytes());
        }
        note.extend_from_slice(name);
        note.resize(note.len().next_multiple_of(4), 0);
        note.extend_from_slice(&[0; 4]);
        note
    }

    fn bzimage(version: u16, load_flags: u8) -> Vec<u8> {
        let mut image = vec![0; 0x400];
        image[BOOT_FLAG_AT..][..2].copy_from_slice(&[0x55, 0xaa]);
        image[HEADER_MAGIC_AT..][..4].copy_from_slice(b"HdrS");
        image[HEADER_VERSION_AT..][..2].copy_from_slice(&version.to_le_bytes());
        image[LOAD_FLAGS_AT] = load_flags;
        image
    }

    /// 64 KiB that begin with `begin` and have `magic` at byte `at`.
    fn marked(begin: &[u8], at: usize, magic: &[u8]) -> Vec<u8> {
        let mut disk = vec![0; 64 << 10];
        disk[..begin.len()].copy_from_slice(begin);
        disk[at..at + magic.len()].copy_from_slice(magic);
        disk
    }

    fn detected(name: &str, content: &[u8]) -> ImageKind {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(name);
        fs::write(&path, content).unwrap();
        detect(&path, name)
    }

    #[test]
    fn detects_every_kind_of_kernel_initrd_and_disk() {
        let xen = [note(b"GNU\0", 3), note(b"Xen\0", NOTE_PHYS32_ENTRY)].concat();
        let other = [note(b"GNU\0", NOTE_PHYS32_ENTRY), note(b"Xen\0", 1)].concat();
        let cases: [(&str, Vec<u8>, &str, &str); 40] = [
            ("pvh", elf(2, 62, Some((4, &xen))), "elf-pvh", ""),
            ("linux", elf(2, 62, Some((4, &other))), "elf-linux", ""),
            ("plain", elf(2, 62, None), "elf-linux", ""),
            (
                "program",
                elf(3, 62, Some((3, b"/lib/ld.so\0"))),
                "invalid",
                "dynamic loader",
            ),
            ("arm", elf(2, 183, None), "invalid", "64-bit x86"),
            ("object.o", elf(1, 62, None), "invalid", "no program"),
            ("short", b"\x7fELF\x02\x01".to_vec(), "invalid", "truncated"),
            (
                "cut",
                elf(2, 62, None)[..80].to_vec(),
                "invalid",
                "beyond the file's end",
            ),
            ("vmlinuz-6.1", bzimage(0x20f, 1), "bzimage", ""),
            ("zimage", bzimage(0x20f, 0), "invalid", "zImage"),
            ("probe.elf", b"hello".to_vec(), "invalid", "an ELF kernel"),
            ("kernel.bzImage", b"hello".to_vec(), "invalid", "a bzImage"),
            ("vmlinuz", b"hello".to_vec(), "invalid", "a bzImage"),
            ("initrd.img", b"\x1f\x8bhello".to_vec(), "initrd", ""),
            ("initrd.img.xz", b"\xfd7zXZ\0".to_vec(), "initrd", ""),
            ("core.gz", b"\x1f\x8bhello".to_vec(), "initrd", ""),
            ("empty", vec![], "invalid", "empty"),
            (
                "debian.raw",
                marked(b"\xeb\x63", 0x1fe, &[0x55, 0xaa]),
                "disk",
                "",
            ),
            ("ext4", marked(b"", 0x438, &[0x53, 0xef]), "disk", ""),
            ("lvm", marked(b"", 0x200, b"LABELONE"), "disk", ""),
            ("swap", marked(b"", 0xff6, b"SWAPSPACE2"), "disk", ""),
            ("Base.RAW", marked(b"", 4096, b"data"), "disk", ""),
            ("ucode.img", marked(CPIO, 4096, b"data"), "initrd", ""),
            ("initramfs.img", b"\x5d\0\0lzma".to_vec(), "initrd", ""),
            ("notes", b"hello".to_vec(), "initrd", ""),
            ("page.qcow2", b"<html>".to_vec(), "invalid", "copy it again"),
            ("text.qcow2", b"hello".to_vec(), "invalid", "something else"),
            ("page.img", b"<!DOCTYPE html>".to_vec(), "invalid", "a web page"),
            ("page.img.xz", b"Not Found".to_vec(), "invalid", "error message"),
            ("initrd", b"<html>".to_vec(), "invalid", "a web page"),
            ("site.raw", marked(b"<html>", 4096, b"data"), "disk", ""),
            ("export", marked(XVA_START, 0x101, b"ustar"), "invalid", "an XVA"),
            ("a.xva", b"\x28\xb5\x2f\xfd".to_vec(), "invalid", "an XVA"),
            ("cd", marked(b"", 0x8001, b"CD001"), "disk", ""),
            ("setup", iso(68 << 10, 68 << 10), "iso", ""),
            (
                "hybrid.iso",
                [&with_mbr(512, 64 << 10)[..], &iso(68 << 10, 68 << 10)[512..]].concat(),
                "iso",
                "",
            ),
            ("cut.iso", iso(68 << 10, 70 << 10), "iso", "cut short"),
            (
                "by-chance",
                marked(b"\x1f\x8b", 0x1fe, &[0x55, 0xaa]),
                "initrd",
                "",
            ),
            (
                "cut.raw",
                with_mbr(29 << 10, 64 << 10),
                "invalid",
                "needs 64 KiB, but it has 29 KiB",
            ),
            (
                "cut.qcow2",
                QCOW2_MAGIC.to_vec(),
                "invalid",
                "truncated or damaged",
            ),
        ];
        for (name, content, kind, problem) in &cases {
            let found = detected(name, content);
            assert_eq!(found.kind, *kind, "{name}: {}", found.problem);
            assert!(found.problem.contains(problem), "{name}: {}", found.problem);
            assert_eq!(found.problem.is_empty(), problem.is_empty(), "{name}");
            let is_disk = ["disk", "iso"].contains(kind) && problem.is_empty();
            let disk_bytes = if is_disk { content.len() as u64 } else { 0 };
            assert_eq!(found.disk_bytes, disk_bytes, "{name}");
        }
    }

    #[test]
    fn a_kernel_that_is_shorter_than_its_headers_say_is_truncated() {
        let mut linux = bzimage(0x20f, 1);
        linux[SETUP_SECTORS_AT] = 1;
        linux[KERNEL_UNITS_AT] = 4;
        linux.resize(0x400 + 4 * 16, 0);
        for whole in [linux, elf(2, 62, Some((1, &[1; 64])))] {
            assert_eq!(detected("a", &whole).problem, "");
            let cut = detected("a", &whole[..whole.len() - 17]);
            assert!(cut.is_truncated && cut.problem.contains("truncated"), "{cut:?}");
        }
    }

    #[test]
    fn unsupported_file_is_reported_with_a_conversion_command() {
        let qcow2 = |at: usize, byte: u8| {
            let mut head = vec![0; 112];
            head[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
            head[at] = byte;
            head
        };
        let plain = "qemu-img convert -O qcow2 a.qcow2 a-plain.qcow2";
        let cases: [(&str, Vec<u8>, &str, &str); 10] = [
            (
                "a.vmdk",
                b"# Disk DescriptorFile".to_vec(),
                "vmdk",
                "qemu-img convert -f vmdk -O qcow2 a.vmdk a.qcow2",
            ),
            (
                "a.ova",
                marked(b"a.ovf", 0x101, b"ustar"),
                "tar",
                "ctl vm import a.ova",
            ),
            ("a.tar", marked(b"a.raw", 0x101, b"ustar"), "tar", "tar -xf a.tar"),
            ("a.ova.gz", b"\x1f\x8b".to_vec(), "gz", "ctl vm import a.ova.gz"),
            ("a.ova.xz", b"\xfd7zXZ\0".to_vec(), "xz", "tar -xf a.ova.xz"),
            ("a.tar.gz", b"\x1f\x8b".to_vec(), "gz", "tar -xf a.tar.gz"),
            (
                "it's.qcow2.bz2",
                b"BZh".to_vec(),
                "bz2",
                "bzip2 -d 'it'\\''s.qcow2.bz2'",
            ),
            ("a.qcow2", qcow2(15, 112), "qcow2", plain),
            ("a.qcow2", qcow2(79, 1), "qcow2", "qemu-img check -r all a.qcow2"),
            (
                "a.qcow2",
                qcow2(35, 2),
                "qcow2",
                "qemu-img convert --object secret,id=key,file=PASSPHRASE_FILE --image-opts driver=qcow2,file.filename=a.qcow2,encrypt.key-secret=key -O qcow2 a-plain.qcow2",
            ),
        ];
        for (name, content, kind, remedy) in &cases {
            let found = detected(name, content);
            assert_eq!((found.kind, found.remedy.as_str()), (*kind, *remedy), "{name}");
            assert!(!found.problem.is_empty() && found.disk_bytes == 0, "{name}");
        }
    }

    #[test]
    fn test_executable_is_not_detected_as_a_kernel() {
        let found = detect(&std::env::current_exe().unwrap(), "test");
        assert_eq!(found.kind, "invalid");
        assert!(found.problem.contains("dynamic loader"), "{}", found.problem);
    }
}
