//! Tests restores from stores that are damaged or away.

use std::io::{self, Read, Write};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use drover_backup::Progress;
use drover_backup::testing::{self, Outcome, SLOT, sample, whole_stream};
use drover_backup_protocol::KERNEL_SLOT;
use drover_backup_protocol::stream::Extent;
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{VmBackup, WorkerList, WorkerRestore};
use drover_proto::{ApiError, Code};

use crate::common::{BLOCK, Fixture, SEGMENT, data, flip_bit};

fn salvage(fixture: &Fixture, backup: &VmBackup) -> Result<Outcome, ApiError> {
    let mut work = fixture.vm.restore_work(backup);
    work.allow_damage = true;
    fixture.vm.run(Work::Restore(work), io::empty())
}

/// Asserts that a plain restore fails, and that one with `allow_damage` loses and reports exactly this range.
fn assert_loses(fixture: &Fixture, backup: &VmBackup, mut disk: Vec<u8>, offset: usize, length: usize) {
    let error = fixture.vm.read_backup(backup).unwrap_err();
    assert!(
        error.code == Code::BackupDamaged && error.message.contains("--allow-damage"),
        "{error}"
    );
    let outcome = salvage(fixture, backup).unwrap();
    disk[offset..][..length].fill(0);
    assert!(outcome.disk().unwrap() == disk);
    let job = outcome.result.job.unwrap();
    let ranges: Vec<_> = job
        .zeroed
        .iter()
        .map(|range| (range.slot, range.offset, range.length))
        .collect();
    assert_eq!(ranges, [(SLOT, offset as u64, length as u64)]);
    assert_eq!(job.zeroed_bytes, length as u64);
}

fn largest_pack(fixture: &Fixture) -> PathBuf {
    fixture.files("data").pop().unwrap()
}

#[test]
fn a_damaged_pack_costs_only_its_unreadable_blocks() {
    let (fixture, disk) = (Fixture::new(), sample(1, 5 * BLOCK));
    let backup = fixture.vm.write_backup(&disk, "", 1).unwrap();
    let pack = largest_pack(&fixture);
    let mut content = fs::read(&pack).unwrap();
    let middle = content.len() / 2;
    content[middle..][..16].fill(0);
    fs::write(&pack, &content).unwrap();
    assert_loses(&fixture, &backup, disk.clone(), 2 * BLOCK, BLOCK);
    fs::write(&pack, &content[..middle]).unwrap();
    assert_loses(&fixture, &backup, disk.clone(), 2 * BLOCK, 3 * BLOCK);
    fs::remove_file(&pack).unwrap();
    assert_loses(&fixture, &backup, disk, 0, 5 * BLOCK);
}

/// Makes each read of a file fail with an I/O error.
fn make_unreadable(file: &Path) {
    fs::remove_file(file).unwrap();
    symlink(file, file).unwrap();
}

#[test]
fn an_io_error_is_damage_only_while_other_packs_are_readable() {
    let (mut fixture, disk) = (Fixture::new(), sample(1, 2 * BLOCK));
    fixture.vm.timing.retry = Duration::ZERO;
    let backup = fixture.vm.write_backup(&disk, "", 1).unwrap();
    let packs = fixture.files("data");
    make_unreadable(&packs[1]);
    assert_loses(&fixture, &backup, disk, 0, 2 * BLOCK);
    make_unreadable(&packs[0]);
    assert_eq!(
        salvage(&fixture, &backup).unwrap_err().code,
        Code::StoreUnreachable
    );
}

#[test]
fn a_damaged_tree_costs_only_its_segment() {
    let (fixture, mut disk) = (Fixture::new(), vec![0; SEGMENT + BLOCK]);
    let start = SEGMENT - BLOCK;
    disk[start..].copy_from_slice(&sample(1, 2 * BLOCK));
    let stream = testing::stream(
        disk.len() as u64,
        Extent::Whole,
        [data(start, &disk[start..], false)],
    );
    let backup = fixture.take(&stream[..]).unwrap().backup();
    flip_bit(&fixture.files("data")[0]);
    assert_loses(&fixture, &backup, disk, 0, SEGMENT);
}

#[test]
fn either_copy_of_a_block_suffices() {
    let (mut fixture, disk) = (Fixture::new(), sample(1, 2 * BLOCK));
    fixture.vm.timing.retry = Duration::ZERO;
    let backups = [&disk[..], &[1], &disk[..]].map(|disk| fixture.vm.write_backup(disk, "", 1).unwrap());
    for pack in fixture.files("data") {
        let content = fs::read(&pack).unwrap();
        flip_bit(&pack);
        assert!(fixture.vm.read_backup(&backups[0]).unwrap() == disk);
        make_unreadable(&pack);
        assert!(fixture.vm.read_backup(&backups[0]).unwrap() == disk);
        fs::remove_file(&pack).unwrap();
        assert!(fixture.vm.read_backup(&backups[2]).unwrap() == disk);
        fs::write(&pack, content).unwrap();
    }
}

#[test]
fn a_restore_can_begin_at_an_offset() {
    let (fixture, mut disk) = (Fixture::new(), sample(1, 4 * BLOCK));
    let mut work = fixture
        .vm
        .restore_work(&fixture.vm.write_backup(&disk, "", 1).unwrap());
    disk[..2 * BLOCK].fill(0);
    for offset in [2 * BLOCK, 3 * BLOCK - 1] {
        work.start_offset = offset as u64;
        let outcome = fixture.vm.run(Work::Restore(work.clone()), io::empty()).unwrap();
        assert!(outcome.disk().unwrap() == disk);
    }
}

#[test]
fn a_kernel_gets_its_digest_and_is_never_restored_with_damage() {
    let (fixture, mut kernel) = (Fixture::new(), sample(1, 3 * BLOCK + 5));
    kernel[BLOCK..2 * BLOCK].fill(0);
    kernel[3 * BLOCK..].fill(0);
    let (mut work, mut stream) = (fixture.vm.backup_work("", 1), whole_stream(&kernel));
    work.disks[0].slot = KERNEL_SLOT;
    stream[4..8].copy_from_slice(&KERNEL_SLOT.to_le_bytes());
    let backup = fixture.vm.run(Work::Backup(work), &stream[..]).unwrap().backup();
    let digest = || {
        let work = Work::List(WorkerList {
            repositories: vec![fixture.vm.repository.clone()],
            with_vm: backup.id.clone(),
            ..WorkerList::default()
        });
        let described = fixture.vm.run(work, io::empty()).unwrap().result.backups;
        described[0].disks[0].blake3.clone()
    };
    assert_eq!(digest(), blake3::hash(&kernel).to_string());
    flip_bit(&largest_pack(&fixture));
    assert_eq!(digest(), "");
    assert_eq!(salvage(&fixture, &backup).unwrap_err().code, Code::BackupDamaged);
}

#[test]
fn restore_that_has_not_begun_does_not_wait_for_the_store() {
    let Fixture { folder, vm } = Fixture::new();
    let mut work = vm.restore_work(&vm.write_backup(&sample(1, BLOCK), "", 1).unwrap());
    work.wait_ms = u64::MAX;
    for name in ["vms", "key-check"] {
        fs::remove_dir_all(folder.path().join(name)).unwrap();
    }
    let error = vm.run(Work::Restore(work), io::empty()).err();
    assert_eq!(error.map(|error| error.code), Some(Code::StoreRefused));
}

/// A worker's socket that calls a function at the first write.
struct Socket<F>(Option<F>, Vec<u8>);

impl<F> Read for Socket<F> {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Ok(0)
    }
}

impl<F: FnOnce()> Write for Socket<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(action) = self.0.take() {
            action();
        }
        self.1.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Restores `disk` with `allow_damage`. These folders of the store vanish after the stream has begun, and return once the
/// restore waits.
fn restore_without(folders: &[&str], disk: &[u8], wait_ms: u64) -> Result<Vec<u8>, ApiError> {
    let Fixture { folder, vm } = Fixture::new();
    let request = vm.request(Work::Restore(WorkerRestore {
        allow_damage: true,
        wait_ms,
        ..vm.restore_work(&vm.write_backup(disk, "", 1)?)
    }));
    let (aside, progress) = (tempfile::tempdir().unwrap(), Progress::default());
    let paths =
        |(number, name): (usize, &&str)| (folder.path().join(name), aside.path().join(number.to_string()));
    let moves: Vec<_> = folders.iter().enumerate().map(paths).collect();
    let (sender, vanished) = mpsc::channel();
    let vanish = || {
        for (path, hidden) in &moves {
            fs::rename(path, hidden).unwrap();
        }
        sender.send(progress.steps()).unwrap();
        drop(sender);
    };
    thread::scope(|scope| {
        let restore = scope.spawn(|| {
            let mut socket = Socket(Some(vanish), Vec::new());
            let result = drover_backup::serve(&request, &mut socket, vm.timing, &progress, drop)?;
            Outcome {
                result,
                ready: None,
                output: socket.1,
            }
            .disk()
        });
        let steps = vanished.recv().unwrap();
        while progress.steps() == steps && !restore.is_finished() {
            thread::yield_now();
        }
        for (path, hidden) in &moves {
            fs::rename(hidden, path).unwrap();
        }
        restore.join().unwrap()
    })
}

#[test]
fn a_restore_waits_for_unmounted_storage_and_never_takes_it_for_damage() {
    let disk = sample(1, 2 * BLOCK);
    for folders in [&[""][..], &["vms", "key-check"], &["vms", "key-check/1"]] {
        assert!(
            restore_without(folders, &disk, 600_000).unwrap() == disk,
            "{folders:?}"
        );
        assert_eq!(
            restore_without(folders, &disk, 0).unwrap_err().code,
            Code::StoreRefused
        );
    }
}
