//! Opens the disk in an image of any format: by the agent's own code, or through other programs.

use std::fs::File;
use std::io;
use std::path::Path;

use super::convert::confined::Confinement;
use super::convert::foreign::ForeignDisk;
use super::convert::unpack::unpack;
use super::kind::{Conversion, kind_of};
use super::reader::Disk;

/// The disk in an image.
pub enum ImageDisk {
    /// A raw or plain qcow2 image, which the agent reads itself.
    Native(Disk),
    /// An image that the agent reads through `qemu-img`.
    Foreign(ForeignDisk),
}

/// Settings for opening an image.
pub struct Opener<'a> {
    /// Confinement of the programs that read the image.
    pub confinement: Confinement,
    /// Folders for unpacking a compressed image into an unnamed file. The first writable folder is used.
    pub scratch: &'a [&'a Path],
    /// Returns false to cancel.
    pub may_continue: &'a dyn Fn() -> bool,
}

impl Opener<'_> {
    /// Opens the image `name`. This reads all of a compressed image, and only the tables of others.
    ///
    /// # Errors
    /// The image is unusable for a volume. `Interrupted`: the call was cancelled.
    pub fn open(&self, file: File, name: &str) -> io::Result<ImageDisk> {
        match kind_of(file.try_clone()?, name)?.conversion {
            None => Disk::open(file).map(ImageDisk::Native),
            Some(Conversion::Foreign(format)) => self.open_foreign(file, format),
            Some(Conversion::Unpack(program)) => {
                let content = self.scratch_file()?;
                unpack(&self.confinement, program, (&file, &content), self.may_continue)?;
                self.open_unpacked(content, name.rsplit_once('.').map_or(name, |(stem, _)| stem))
            }
        }
    }

    fn open_foreign(&self, file: File, format: &'static str) -> io::Result<ImageDisk> {
        ForeignDisk::open(self.confinement, file, format, self.may_continue).map(ImageDisk::Foreign)
    }

    fn open_unpacked(&self, file: File, name: &str) -> io::Result<ImageDisk> {
        let content = kind_of(file.try_clone()?, name)?;
        let problem = match (content.conversion, content.problem.as_str()) {
            (Some(Conversion::Foreign(format)), _) => return self.open_foreign(file, format),
            (None, _) if content.disk_bytes > 0 => return Disk::open(file).map(ImageDisk::Native),
            (_, "") => "the content is no disk image",
            (_, problem) => problem,
        };
        Err(io::Error::other(format!("after unpacking: {problem}")))
    }

    fn scratch_file(&self) -> io::Result<File> {
        let mut file = Err(io::ErrorKind::NotFound.into());
        for folder in self.scratch {
            file = file.or_else(|_| tempfile::tempfile_in(folder));
        }
        file.map_err(|error| io::Error::other(format!("cannot create a file to unpack the image: {error}")))
    }
}

impl ImageDisk {
    /// The disk's size.
    ///
    /// # Errors
    /// The size cannot be read.
    pub fn bytes(&self) -> io::Result<u64> {
        match self {
            Self::Native(disk) => disk.bytes(),
            Self::Foreign(disk) => Ok(disk.bytes()),
        }
    }

    /// See [`Disk::copy_to`].
    ///
    /// # Errors
    /// A read or write fails.
    pub fn copy_to(&self, to: &File, may_continue: &dyn Fn(u64) -> bool) -> io::Result<()> {
        match self {
            Self::Native(disk) => disk.copy_to(to, may_continue),
            Self::Foreign(disk) => disk.copy_to(to, may_continue),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs;
    use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
    use std::process::Command;

    use drover_capabilities::{Capability, require};
    use tempfile::TempDir;

    use super::*;
    use crate::images::convert::confined::tests::confinement;
    use crate::images::raw_disk::tests::with_mbr;

    const MIB: usize = 1 << 20;
    pub const DISK_BYTES: usize = 9 * MIB;

    /// Names of images, and the commands that create them from `disk.raw`.
    const IMAGES: [(&str, &str); 14] = [
        ("a.vmdk", "qemu-img convert -O vmdk disk.raw a.vmdk"),
        (
            "s.vmdk",
            "qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw s.vmdk",
        ),
        (
            "a.vhdx",
            "qemu-img convert -O vhdx -o block_size=1M disk.raw a.vhdx",
        ),
        ("a.vhd", "qemu-img convert -O vpc disk.raw a.vhd"),
        (
            "f.vhd",
            "qemu-img convert -O vpc -o subformat=fixed,force_size disk.raw f.vhd",
        ),
        ("a.vdi", "qemu-img convert -O vdi disk.raw a.vdi"),
        ("a.qed", "qemu-img convert -O qed disk.raw a.qed"),
        (
            "z.qcow2",
            "qemu-img convert -O qcow2 -c -o compression_type=zstd disk.raw z.qcow2",
        ),
        (
            "e.qcow2",
            "qemu-img convert -O qcow2 -o extended_l2=on disk.raw e.qcow2",
        ),
        ("disk.raw.gz", "gzip -1 -k disk.raw"),
        ("disk.raw.xz", "xz -0 -k disk.raw"),
        ("DISK.IMG.ZST", "zstd disk.raw -o DISK.IMG.ZST"),
        (
            "b.qcow2.xz",
            "qemu-img convert -O qcow2 disk.raw b.qcow2; xz -0 b.qcow2",
        ),
        (
            "b.vmdk.gz",
            "qemu-img convert -O vmdk disk.raw b.vmdk; gzip -1 b.vmdk",
        ),
    ];

    /// A folder with `disk.raw`, in which `script` has run; `None` without `qemu-img`.
    pub fn folder(script: &str) -> Option<TempDir> {
        if !require(&[Capability::QemuUtils]) {
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let mut disk = with_mbr(DISK_BYTES, DISK_BYTES as u64);
        let mut noise = blake3::Hasher::new().finalize_xof();
        noise.fill(&mut disk[3 * MIB..4 * MIB + 7]);
        noise.fill(&mut disk[DISK_BYTES - MIB..]);
        fs::write(dir.path().join("disk.raw"), disk).unwrap();
        let ran = Command::new("sh")
            .args(["-ec", &format!("{script}; chmod a+r *")])
            .current_dir(dir.path())
            .output()
            .unwrap();
        assert!(ran.status.success(), "{script}: {ran:?}");
        Some(dir)
    }

    fn open(dir: &Path, name: &str) -> io::Result<ImageDisk> {
        let opener = Opener {
            confinement: confinement(),
            scratch: &[Path::new("/nowhere"), dir],
            may_continue: &|| true,
        };
        opener.open(File::open(dir.join(name)).unwrap(), name)
    }

    /// Imports the image `name` into a volume file that is larger than the image's disk.
    fn volume(dir: &Path, name: &str) -> io::Result<File> {
        let disk = open(dir, name)?;
        let to = tempfile::tempfile_in(dir).unwrap();
        to.set_permissions(fs::Permissions::from_mode(0o600)).unwrap();
        to.set_len(2 * DISK_BYTES as u64).unwrap();
        let reported = std::cell::Cell::new(0);
        disk.copy_to(&to, &|done| done >= reported.replace(done))?;
        assert_eq!(reported.get(), disk.bytes().unwrap(), "{name}");
        Ok(to)
    }

    #[test]
    fn all_formats_import_to_the_same_sparse_owner_only_file() {
        for (name, script) in IMAGES {
            let Some(dir) = folder(script) else { return };
            let volume = volume(dir.path(), name).unwrap_or_else(|error| panic!("{name}: {error}"));
            let mut expected = fs::read(dir.path().join("disk.raw")).unwrap();
            expected.resize(2 * DISK_BYTES, 0);
            let mut content = vec![1; expected.len()];
            volume.read_exact_at(&mut content, 0).unwrap();
            assert!(content == expected, "{name}");
            let file = volume.metadata().unwrap();
            assert_eq!((file.len(), file.mode() & 0o777), (expected.len() as u64, 0o600));
            assert!(file.blocks() * 512 < 4 * MIB as u64, "{name}: {}", file.blocks());
        }
    }

    #[test]
    fn a_truncated_image_of_any_format_is_refused_before_it_is_copied() {
        for (name, script) in IMAGES {
            let Some(dir) = folder(script) else { return };
            let file = File::options().write(true).open(dir.path().join(name)).unwrap();
            let bytes = file.metadata().unwrap().len();
            // Truncate some formats further, because the end of their files is unused.
            let lengths = match name {
                "a.vhdx" | "a.vhd" => vec![bytes / 2],
                // The last length cuts off an L2 table.
                "z.qcow2" | "e.qcow2" => vec![bytes - 70_000, bytes / 2, 256 << 10],
                _ => vec![bytes - 70_000, bytes / 2],
            };
            for length in lengths {
                file.set_len(length).unwrap();
                let result = open(dir.path(), name);
                // Without its footer a fixed VHD is a raw disk, whose partition table is checked.
                assert!(result.is_err(), "{name} with {length} of {bytes} bytes");
                if name == "s.vmdk" {
                    let refusal = result.err().unwrap().to_string();
                    assert!(refusal.starts_with("the file is truncated"), "{refusal}");
                }
            }
        }
    }

    /// Changes the header of a dynamic VHD, and its checksum.
    fn edit_vhd(path: &Path, at: usize, bytes: &[u8]) {
        let mut vhd = fs::read(path).unwrap();
        vhd[at..][..bytes.len()].copy_from_slice(bytes);
        vhd[64..68].fill(0);
        let sum: u32 = vhd[..512].iter().copied().map(u32::from).sum();
        vhd[64..68].copy_from_slice(&(!sum).to_be_bytes());
        fs::write(path, vhd).unwrap();
    }

    #[test]
    fn vhd_larger_than_its_geometry_is_not_truncated() {
        let script = "qemu-img convert -O vpc -o force_size disk.raw a.vhd";
        let Some(dir) = folder(script) else { return };
        let path = dir.path().join("a.vhd");
        edit_vhd(&path, 28, b"vbox");
        // 271 cylinders, 4 heads, 17 sectors.
        edit_vhd(&path, 56, &[1, 15, 4, 17]);
        let disk = open(dir.path(), "a.vhd").unwrap();
        assert_eq!(disk.bytes().unwrap(), DISK_BYTES as u64);
    }

    #[test]
    fn split_vmdk_extent_is_reported_as_partial() {
        let script = "qemu-img convert -O vmdk -o subformat=twoGbMaxExtentSparse disk.raw a.vmdk";
        let Some(dir) = folder(script) else { return };
        let kind = super::super::kind::detect(&dir.path().join("a-s001.vmdk"), "a-s001.vmdk");
        assert!(kind.problem.contains("one of several files"), "{kind:?}");
    }

    #[test]
    fn an_image_that_names_another_file_is_refused() {
        let script = "qemu-img convert -O vmdk disk.raw base.vmdk
            qemu-img create -f vmdk -F vmdk -b base.vmdk child.vmdk
            qemu-img create -f qed -F raw -b /usr/bin/env child.qed 1M
            qemu-img convert -O vpc disk.raw child.vhd";
        let Some(dir) = folder(script) else { return };
        // Patch the disk type, because QEMU cannot create differencing VHDs.
        edit_vhd(&dir.path().join("child.vhd"), 63, &[4]);
        // With zero capacity in the sparse header, QEMU uses the descriptor. Landlock allows the file named here.
        let mut vmdk = fs::read(dir.path().join("base.vmdk")).unwrap();
        vmdk[12..20].fill(0);
        let descriptor = b"version=1\nCID=1\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"\n\
            RW 8 FLAT \"/usr/bin/env\" 0\n\0";
        vmdk[512..][..descriptor.len()].copy_from_slice(descriptor);
        fs::write(dir.path().join("base.vmdk"), vmdk).unwrap();
        for name in ["child.vmdk", "child.qed", "child.vhd", "base.vmdk"] {
            let refusal = open(dir.path(), name).err().unwrap().to_string();
            assert!(refusal.contains("without another file"), "{name}: {refusal}");
        }
    }

    /// Compresses a disk in each format. The disk has no partition table, so only decompression can detect truncation.
    const COMPRESS: &str = "tail -c 1M disk.raw > a
        gzip -1 < a > a.gz; xz -0 < a > a.xz; zstd < a > a.zst";

    #[test]
    fn trailing_signature_in_a_gzip_image_is_ignored() {
        let script = format!(
            "{COMPRESS}; (cat a.gz; echo '# signature of the publisher') > text.img.gz
            (cat a.gz; head -c 300 a; printf FWx0; head -c 12 a) > fwtool.img.gz"
        );
        let Some(dir) = folder(&script) else { return };
        let expected = fs::read(dir.path().join("a")).unwrap();
        for name in ["text.img.gz", "fwtool.img.gz"] {
            assert_eq!(open(dir.path(), name).unwrap().bytes().unwrap(), MIB as u64);
            let mut content = vec![0; MIB];
            let volume = volume(dir.path(), name).unwrap();
            volume.read_exact_at(&mut content, 0).unwrap();
            assert!(content == expected, "{name}");
        }
    }

    #[test]
    fn open_rejects_a_compressed_image_with_a_corrupt_tail() {
        let script = format!(
            "{COMPRESS}; for e in gz xz zst; do
                (head -c -4 a.$e; echo 'bad!# signature of the publisher') > end.img.$e
                (cat a.$e; echo bad; cat a.$e a.$e) > header.img.$e
                (cat a.$e; head -c 1000 a.$e) > cut.img.$e
            done
            for p in gz:gzip xz:xz zst:zstd; do
                (cat a.${{p%:*}}; printf X; head -c 1M /dev/zero | ${{p#*:}} | tail -c +2) > short.img.${{p%:*}}
            done"
        );
        let Some(dir) = folder(&script) else { return };
        for damage in ["end", "header", "cut", "short"] {
            for ending in ["gz", "xz", "zst"] {
                let name = format!("{damage}.img.{ending}");
                assert!(open(dir.path(), &name).is_err(), "{name}");
            }
        }
    }

    #[test]
    fn a_compressed_file_without_a_whole_disk_is_refused() {
        let script = "head -c 1M disk.raw | gzip > cut.raw.gz; gzip -c disk.raw | gzip > twice.raw.gz
            echo hello | xz > text.qcow2.xz; echo '<html>' | gzip > page.img.gz";
        let Some(dir) = folder(script) else { return };
        for (name, problem) in [
            ("cut.raw.gz", "truncated"),
            ("twice.raw.gz", "no disk image"),
            ("text.qcow2.xz", "the content is something else"),
            ("page.img.gz", "a web page"),
        ] {
            let refusal = open(dir.path(), name).err().unwrap().to_string();
            assert!(refusal.contains(problem), "{name}: {refusal}");
        }
    }
}
