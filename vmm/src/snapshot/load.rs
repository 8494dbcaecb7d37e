//! Restores a VM from a snapshot: everything is verified and restored, then the VM waits for its first lease as after
//! a boot.
//!
//! Nothing runs before all digests were compared: those of memory and state, and those of the disks, which are read
//! from where they will be used. So a disk that was restored wrongly, or written to since, is detected, and no guest
//! continues with memory and disks of two instants. A snapshot that does not fit this VM (`bad_state`) has another
//! error code than a damaged one (`snapshot_damaged`).

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use drover_migration::disks::AlignedBuffer;
use drover_proto::{ApiError, Code};
use drover_vmm_config::DEVICE_MODEL;
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use rustix::fs::fstatfs;
use tracing::info;

use super::format::{
    self, BLOCK, BLOCK_BYTES, Digest, FileEntry, MANIFEST, MANIFEST_BYTES_MAX, MEMORY, Manifest, STATE,
    damaged, digest, fold,
};
use crate::block::direct_io::ZFS;
use crate::block::disk::Disk;
use crate::block::{READ_BYTES, SECTOR};
use crate::config::Config;
use crate::cpu::clock::Away;
use crate::memory::Memory;
use crate::memory::backing::PAGE;
use crate::save;
use crate::vm::{Shape, Vm};

/// Content that is verified.
trait Content {
    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()>;
    /// Length of the hole at `at`, bytes.
    fn hole_length(&self, at: u64) -> u64;
    /// The size of one read, a multiple of a block.
    fn read_bytes(&self) -> u64 {
        READ_BYTES
    }
}

impl Content for File {
    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        self.read_exact_at(out, at)
    }

    fn hole_length(&self, at: u64) -> u64 {
        let Ok(from) = i64::try_from(at) else { return 0 };
        match lseek(self, from, Whence::SeekData) {
            // A false hole (CVE-2023-49298) would make an intact snapshot look damaged.
            found if found != Ok(from) && fstatfs(self).is_ok_and(|stat| stat.f_type == ZFS) => 0,
            Ok(data) => u64::try_from(data - from).unwrap_or(0),
            Err(Errno::ENXIO) => u64::MAX - at,
            Err(_) => 0,
        }
    }

    /// The kernel reads ahead, and longer reads would fill the page cache with holes.
    fn read_bytes(&self) -> u64 {
        BLOCK_BYTES
    }
}

impl Content for Disk {
    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        Disk::read_at(self, out, at)
    }

    fn hole_length(&self, at: u64) -> u64 {
        Disk::hole_length(self, at)
    }
}

/// Compares content with its listed digests, and passes each nonzero block to `take`, before its chunk is verified.
/// `what`: the content's name, for errors.
///
/// A query for a hole may be a request to a server, so it is made once for each hole, and never within data.
fn verify(
    what: &str,
    content: &dyn Content,
    listed: &FileEntry,
    mut take: impl FnMut(u64, &[u8]) -> Result<(), ApiError>,
) -> Result<(), ApiError> {
    let mut buffer = AlignedBuffer::new(READ_BYTES as usize);
    let (mut hole_end, mut is_in_data) = (0_u64, false);
    for (start, expected) in (0_u64..)
        .step_by(usize::try_from(listed.chunk_bytes).expect("a chunk's size was checked"))
        .zip(&listed.digests)
    {
        let end = listed.bytes.min(start + listed.chunk_bytes);
        let mut blocks: Vec<Digest> = Vec::new();
        let mut at = start;
        while at < end {
            if !is_in_data && hole_end <= at {
                hole_end = at.saturating_add(content.hole_length(at));
            }
            if hole_end >= end && at == start {
                // The digest of a chunk of zeroes does not depend on its length.
                break;
            }
            if hole_end >= end.min(at + BLOCK_BYTES) {
                blocks.push(Digest::default());
                at += BLOCK_BYTES;
                continue;
            }
            let data = &mut buffer[..content.read_bytes().min(end - at) as usize];
            content
                .read_at(data, at)
                .map_err(|error| damaged(format!("{what}: bytes {at}..{end} cannot be read: {error}")))?;
            for block in data.chunks(BLOCK) {
                let found = digest(block);
                is_in_data = found != Digest::default();
                if is_in_data {
                    take(at, block)?;
                }
                blocks.push(found);
                at += BLOCK_BYTES;
            }
        }
        if fold(&blocks) != *expected {
            return Err(damaged(format!(
                "{what}: bytes {start}..{end} do not match the snapshot's digest"
            )));
        }
    }
    Ok(())
}

/// The files of a snapshot from which a VM is restored, opened but not read yet.
#[derive(Debug)]
pub struct Files {
    folder: PathBuf,
    manifest: File,
    memory: File,
    state: File,
}

impl Files {
    /// Opens them.
    ///
    /// # Errors
    /// `snapshot_damaged`: one is missing.
    pub fn open(folder: &Path) -> Result<Self, ApiError> {
        let open = |name: &str| {
            let path = folder.join(name);
            File::open(&path).map_err(|error| damaged(format!("{}: {error}", path.display())))
        };
        let manifest = open(MANIFEST).map_err(|fault| ApiError {
            message: format!("{}: not a complete snapshot", fault.message),
            ..fault
        })?;
        Ok(Self {
            folder: folder.to_owned(),
            manifest,
            memory: open(MEMORY)?,
            state: open(STATE)?,
        })
    }

    fn name(&self, listed: &FileEntry) -> String {
        self.folder.join(&listed.file).display().to_string()
    }

    fn manifest(&self) -> Result<Manifest, ApiError> {
        let mut bytes = Vec::new();
        (&self.manifest)
            .take(MANIFEST_BYTES_MAX + 1)
            .read_to_end(&mut bytes)
            .map_err(|error| damaged(format!("{}/{MANIFEST}: {error}", self.folder.display())))?;
        Manifest::decode(&bytes).map_err(|fault| ApiError {
            message: format!("{}: {}", self.folder.display(), fault.message),
            ..fault
        })
    }

    fn load_memory(&self, memory: &Memory, listed: &FileEntry) -> Result<(), ApiError> {
        let what = self.name(listed);
        check_size(&what, &self.memory, listed)?;
        verify(&what, &self.memory, listed, |at, block| {
            memory.write_pages(at / PAGE, block)
        })
    }

    fn load_state(&self, listed: &FileEntry) -> Result<Vec<u8>, ApiError> {
        let what = self.name(listed);
        check_size(&what, &self.state, listed)?;
        let mut bytes = vec![0; usize::try_from(listed.bytes).expect("a state's size was checked")];
        verify(&what, &self.state, listed, |at, block| {
            let at = usize::try_from(at).expect("within the state");
            bytes[at..at + block.len()].copy_from_slice(block);
            Ok(())
        })?;
        Ok(bytes)
    }
}

/// Checks that the file has the listed size.
fn check_size(what: &str, file: &File, listed: &FileEntry) -> Result<(), ApiError> {
    let about = file
        .metadata()
        .map_err(|error| damaged(format!("{what}: {error}")))?;
    if about.is_file() && about.len() == listed.bytes {
        return Ok(());
    }
    let (has, due) = (about.len(), listed.bytes);
    Err(damaged(format!("{what} has {has} bytes, {due} were written")))
}

/// The same checks as for the source of a migration.
fn check(manifest: &Manifest, config: &Config) -> Result<(), ApiError> {
    let differs = |what: &str, snapshot: &dyn std::fmt::Display, here: &dyn std::fmt::Display| {
        let message = format!("the snapshot is of a VM with {what} {snapshot}, this one has {here}");
        Err(ApiError::new(Code::BadState, message).field("restore"))
    };
    let bytes = Shape::of(config).file_bytes();
    if manifest.memory.bytes != bytes {
        return differs("memory_mib", &(manifest.memory.bytes >> 20), &(bytes >> 20));
    }
    if manifest.vcpus != config.possible_vcpus() {
        return differs("vcpus", &manifest.vcpus, &config.possible_vcpus());
    }
    if manifest.cpu_profile != config.cpu_profile.name() {
        return differs("cpu_profile", &manifest.cpu_profile, &config.cpu_profile.name());
    }
    if manifest.device_model > DEVICE_MODEL {
        return differs("device model", &manifest.device_model, &DEVICE_MODEL);
    }
    Ok(())
}

fn verify_disks(vm: &Vm, manifest: &Manifest) -> Result<(), ApiError> {
    for listed in &manifest.disks {
        let slot = usize::try_from(listed.slot).expect("a slot was checked");
        let content = &listed.content;
        let disk = vm.devices().manager.disk(slot);
        let Some(disk) = disk.filter(|disk| disk.sectors() * SECTOR >= content.bytes) else {
            let message = format!(
                "the snapshot is of a VM with a disk of {} bytes in slot {slot}, this one has none or a smaller one",
                content.bytes
            );
            return Err(ApiError::new(Code::BadState, message).field("restore"));
        };
        let what = format!("disk {} in slot {slot}", disk.path().display());
        verify(&what, &*disk, content, |_, _| Ok(()))?;
    }
    Ok(())
}

/// Verifies the whole snapshot, and restores it into `vm`, which has its devices and has not run.
pub fn restore(vm: &Vm, config: &Config, files: &Files) -> Result<(), ApiError> {
    let manifest = files.manifest()?;
    check(&manifest, config)?;
    let state = files.load_state(&manifest.state)?;
    let saved = save::decode(format::decode_state(&state)?)?;
    verify_disks(vm, &manifest)?;
    files.load_memory(vm.memory(), &manifest.memory)?;
    vm.restore(&saved, Away::Stored)?;
    vm.devices().renew_generation(vm.memory(), config)?;
    vm.memory().forget_written();
    info!(
        snapshot = manifest.id,
        of = manifest.vm,
        "the VM was restored and is waiting for a lease"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::snapshot::snapshot_file::SnapshotFile;

    #[derive(Clone, Debug)]
    enum Harm {
        Flip { at: prop::sample::Index, bit: u8 },
        Cut(prop::sample::Index),
        Grow(u64),
        Hole(prop::sample::Index),
    }

    fn harm() -> impl Strategy<Value = Harm> {
        prop_oneof![
            (any::<prop::sample::Index>(), 0u8..8).prop_map(|(at, bit)| Harm::Flip { at, bit }),
            any::<prop::sample::Index>().prop_map(Harm::Cut),
            (1u64..1 << 20).prop_map(Harm::Grow),
            any::<prop::sample::Index>().prop_map(Harm::Hole),
        ]
    }

    /// Blocks 0 and 20 (in the second chunk) are written, the rest is a hole; the last block is short.
    const BYTES: u64 = 21 * BLOCK_BYTES + 1024;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]
        #[test]
        fn a_damaged_file_is_refused_with_its_name_and_offset(harm in harm(), fill in 1u8..) {
            let dir = tempfile::tempdir().unwrap();
            let mut file = SnapshotFile::create(dir.path(), "memory", BYTES).unwrap();
            file.write_block(0, &vec![fill; BLOCK]).unwrap();
            file.write_block(20, &vec![fill; BLOCK]).unwrap();
            let listed = file.finish().unwrap();
            let read = |listed: &FileEntry| {
                let file = File::open(dir.path().join("memory")).unwrap();
                check_size("memory", &file, listed)?;
                let mut taken = 0;
                verify("memory", &file, listed, |_, block| {
                    taken += block.len();
                    Ok(())
                })?;
                Ok(taken)
            };
            prop_assert_eq!(read(&listed), Ok::<_, ApiError>(2 * BLOCK));
            let path = dir.path().join("memory");
            let file = File::options().read(true).write(true).open(&path).unwrap();
            let size = usize::try_from(BYTES).unwrap();
            match harm {
                Harm::Flip { at, bit } => {
                    let (at, mut byte) = (at.index(size) as u64, [0]);
                    file.read_exact_at(&mut byte, at).unwrap();
                    file.write_all_at(&[byte[0] ^ 1 << bit], at).unwrap();
                }
                Harm::Cut(at) => file.set_len(at.index(size) as u64).unwrap(),
                Harm::Grow(by) => file.set_len(BYTES + by).unwrap(),
                Harm::Hole(at) => file.write_all_at(&[0; 512], (at.index(2) * 20 * BLOCK) as u64).unwrap(),
            }
            let fault = read(&listed).unwrap_err();
            prop_assert_eq!(fault.code, Code::SnapshotDamaged);
            prop_assert!(fault.message.contains("memory") && fault.message.contains("bytes"), "{}", fault);
        }
    }

    /// A file that counts the calls to it.
    struct Counted(File, std::cell::Cell<u64>);

    impl Content for Counted {
        fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
            self.1.set(self.1.get() + 1);
            Content::read_at(&self.0, out, at)
        }

        fn hole_length(&self, at: u64) -> u64 {
            self.1.set(self.1.get() + 1);
            self.0.hole_length(at)
        }
    }

    #[test]
    fn a_thin_disk_is_verified_with_few_calls_and_a_change_of_any_hole_is_found() {
        const TIB: u64 = 1 << 40;
        let dir = tempfile::tempdir().unwrap();
        let mut file = SnapshotFile::create(dir.path(), "disk", TIB).unwrap();
        let written = [0, TIB / 2 + BLOCK_BYTES, TIB - BLOCK_BYTES];
        for at in written {
            file.write_block(at / BLOCK_BYTES, &vec![1; BLOCK]).unwrap();
        }
        let listed = file.finish().unwrap();
        let opened = File::options()
            .read(true)
            .write(true)
            .open(dir.path().join("disk"));
        let disk = Counted(opened.unwrap(), std::cell::Cell::new(0));
        let mut taken = Vec::new();
        let take = |at: u64, _: &[u8]| {
            taken.push(at);
            Ok(())
        };
        verify("disk", &disk, &listed, take).unwrap();
        assert_eq!(taken, written);
        // A file system may report a huge page as data.
        assert!(disk.1.get() < 300, "{:?} calls", disk.1);

        let check = || verify("disk", &disk, &listed, |_, _| Ok(())).map_err(|fault| fault.code);
        disk.0.write_all_at(&[1], TIB / 4 + 77).unwrap();
        assert_eq!(check(), Err(Code::SnapshotDamaged));
        disk.0.write_all_at(&[0], TIB / 4 + 77).unwrap();
        assert_eq!(check(), Ok(()));
        // The last chunk with data becomes a hole.
        disk.0.set_len(TIB / 4 * 3).unwrap();
        disk.0.set_len(TIB).unwrap();
        assert_eq!(check(), Err(Code::SnapshotDamaged));
    }

    #[test]
    fn a_folder_without_a_manifest_is_not_a_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        SnapshotFile::create(dir.path(), "memory", BYTES).unwrap();
        let fault = Files::open(dir.path()).unwrap_err();
        assert_eq!(fault.code, Code::SnapshotDamaged);
        assert!(fault.message.contains("not a complete snapshot"), "{fault}");
    }
}
