//! A disk on a file system without space: its guest waits, and continues when there is some.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use drover_capabilities::{Capability, require};
use drover_proto::Code;
use drover_vmm::block::disk::Disk;
use drover_vmm::devices::virtio::blk::Blk;
use drover_vmm::snapshot::format::BLOCK;
use drover_vmm::snapshot::snapshot_file::SnapshotFile;
use nix::sched::{CloneFlags, unshare};
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_change, unmount};

use crate::driver::{DATA, NEXT, Rig, WRITE};

const IN: u32 = 0;
const OUT: u32 = 1;
const FLUSH: u32 = 4;
const OK: u8 = 0;

/// Mounts a tmpfs of 2 MiB for the calling thread alone. `false` if the test is skipped.
fn mount_small(folder: &Path) -> bool {
    if !require(&[Capability::Namespaces]) {
        return false;
    }
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).unwrap();
    mount("tmpfs", folder, "tmpfs", MountFlags::empty(), Some(c"size=2m")).unwrap();
    true
}

/// A sparse disk of 64 MiB on a file system that another file has filled.
struct FullDisk {
    folder: tempfile::TempDir,
    disk: Arc<Disk>,
}

impl FullDisk {
    /// `None`, loudly, if a file system cannot be mounted.
    fn mount() -> Option<Self> {
        let folder = tempfile::tempdir().unwrap();
        if !mount_small(folder.path()) {
            return None;
        }
        let path = folder.path().join("data.raw");
        File::create(&path).unwrap().set_len(64 << 20).unwrap();
        let (other, mut used) = (File::create(folder.path().join("other")).unwrap(), 0);
        while other.write_at(&[1; 4096], used).is_ok_and(|bytes| bytes > 0) {
            used += 4096;
        }
        let disk = Arc::new(Disk::open(&path, false, "vol-1").unwrap());
        Some(Self { folder, disk })
    }

    /// Waits until a request waits for space.
    fn await_held(&self) {
        while !self.disk.connection_status().error.contains("full") {
            std::thread::yield_now();
        }
    }

    fn make_space(&self) {
        std::fs::remove_file(self.folder.path().join("other")).unwrap();
    }
}

impl Drop for FullDisk {
    fn drop(&mut self) {
        unmount(self.folder.path(), UnmountFlags::DETACH).unwrap();
    }
}

#[test]
fn a_write_without_space_waits_until_there_is_some() {
    let Some(full) = FullDisk::mount() else {
        return;
    };
    let mut rig = Rig::new(Arc::new(Blk::new(full.disk.clone(), 1)));
    rig.start();
    assert_eq!(rig.request(IN, 0, &[], 512), (OK, vec![0; 512]));
    let written = vec![7; 4096];
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| rig.request(OUT, 8, &written, 0).0);
        full.await_held();
        assert!(!writer.is_finished(), "a write without space was answered");
        full.make_space();
        assert_eq!(writer.join().unwrap(), OK);
    });
    assert_eq!(full.disk.connection_status().error, "");
    assert_eq!(rig.request(FLUSH, 0, &[], 0).0, OK);
    assert_eq!(rig.request(IN, 8, &[], 4096), (OK, written));
}

fn free_bytes(folder: &Path) -> u64 {
    let stat = rustix::fs::statvfs(folder).unwrap();
    stat.f_bavail * stat.f_frsize
}

#[test]
fn a_guest_at_the_reserve_overwrites_and_discards_but_waits_for_new_space() {
    let Some(full) = FullDisk::mount() else {
        return;
    };
    full.make_space();
    let mut end = 0;
    while full.disk.write_at(&[1; 4096], end).is_ok() {
        end += 4096;
    }
    assert_eq!(free_bytes(full.folder.path()), 64 << 10);
    full.disk.write_zeroes(end, 4096, false).unwrap_err();
    full.disk.write_zeroes(end, 4096, true).unwrap();
    let mut rig = Rig::new(Arc::new(Blk::new(full.disk.clone(), 1)));
    rig.start();
    assert_eq!(rig.request(OUT, 8, &[2; 4096], 0).0, OK);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| rig.request(OUT, end / 512, &[3; 4096], 0).0);
        full.await_held();
        full.disk.discard(0, 64 << 10).unwrap();
        assert_eq!(writer.join().unwrap(), OK);
    });
    assert_eq!(rig.request(FLUSH, 0, &[], 0).0, OK);
}

#[test]
fn a_snapshot_fails_before_guests_have_to_wait() {
    let Some(full) = FullDisk::mount() else {
        return;
    };
    full.make_space();
    let mut file = SnapshotFile::create(full.folder.path(), "memory", 64 << 20).unwrap();
    file.check_space(1 << 20).unwrap();
    let refused = file.check_space(2 << 20).unwrap_err();
    assert!(
        refused
            .message
            .contains("has 2 MiB free, but the copy needs 2 MiB"),
        "{refused}"
    );
    let block = vec![1; BLOCK];
    let failed = (0..1024).find_map(|index| file.write_block(index, &block).err());
    assert_eq!(failed.unwrap().code, Code::SnapshotFailed);
    assert_eq!(free_bytes(full.folder.path()), 128 << 10);
    full.disk.write_at(&[1; 4096], 0).unwrap();
}

#[test]
fn a_held_write_goes_back_to_its_queue_when_the_vm_is_paused() {
    let Some(full) = FullDisk::mount() else {
        return;
    };
    let mut rig = Rig::new(Arc::new(Blk::new(full.disk.clone(), 1)));
    rig.start();
    let header = |kind: u32| [kind.to_le_bytes(), [0; 4], [0; 4], [0; 4]].concat();
    let (buffer, answers) = (DATA + 0x1000, DATA + 0x800);
    rig.write(DATA, &header(OUT));
    rig.write(DATA + 0x10, &header(IN));
    rig.write(buffer, &[7; 512]);
    rig.write(answers, &[0xee; 2]);
    rig.descriptor(0, DATA, 16, NEXT, 1);
    rig.descriptor(1, buffer, 512, NEXT, 2);
    rig.descriptor(2, answers, 1, WRITE, 0);
    rig.descriptor(3, DATA + 0x10, 16, NEXT, 4);
    rig.descriptor(4, buffer + 0x1000, 512, NEXT | WRITE, 5);
    rig.descriptor(5, answers + 1, 1, WRITE, 0);
    rig.offer(0);
    let device = rig.device.clone();
    let writer = std::thread::spawn(move || device.step());
    full.await_held();
    // A later request is done before it.
    rig.offer(3);
    rig.run();
    assert_eq!(rig.used(), [(3, 513)]);
    rig.gate.close(true);
    writer.join().unwrap();
    assert!(rig.gate.is_drained());
    assert!(rig.used().is_empty());
    full.make_space();
    rig.gate.open(u64::MAX).unwrap();
    assert_eq!(rig.run(), 1);
    assert_eq!((rig.used(), rig.read(answers, 2)), (vec![(0, 1)], vec![OK; 2]));
}
