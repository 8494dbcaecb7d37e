//! Tracking of disks in real files.

use std::fs::{self, File};
use std::path::Path;

use drover_backup_protocol::tracking::{ChangedBlocks, Record};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use tempfile::TempDir;

use super::SECTOR;
use super::disk::Disk;
use super::fence::{Fence, FencingToken};
use super::file::FileDisk;
use crate::run::gate::LeasedResource;

const BLOCK: u64 = 64 << 10;
/// More than one word of a bitmap.
const BYTES: u64 = 70 * BLOCK + SECTOR;

fn volume() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    File::create(folder.path().join("data"))
        .unwrap()
        .set_len(BYTES)
        .unwrap();
    File::create(folder.path().join("writer")).unwrap();
    folder
}

fn open(folder: &Path, epoch: u64) -> Disk {
    let fence = Fence::open(&folder.join("writer"), FencingToken { writers: 1, epoch }).unwrap();
    let path = folder.join("data");
    Disk::on_file(
        FileDisk::open(&path, false, Some(fence)).unwrap(),
        &path,
        false,
        "",
    )
    .unwrap()
}

fn start(folder: &Path, epoch: u64, record: Option<Record>) -> Disk {
    let disk = open(folder, epoch);
    if let Some(record) = record {
        disk.tracked().resume(record);
    }
    disk.acquire().unwrap();
    disk
}

fn stop(disk: Disk) -> Option<Record> {
    disk.release();
    disk.tracked().finish()
}

/// A running disk that was backed up at the instant "a".
fn backed_up(folder: &Path) -> Disk {
    let disk = start(folder, 1, None);
    disk.begin_backup_instant("far", "", "a", 1).unwrap_err();
    disk
}

fn changes(disk: &Disk) -> Result<Vec<u64>, String> {
    let changed = disk.begin_backup_instant("far", "a", "b", 1)?;
    Ok(changed.runs().flatten().collect())
}

fn send(source: &Disk, target: &Disk, is_first: bool) {
    if let Some(update) = source.tracked().next_update(is_first) {
        target.tracked().apply(update);
    }
}

#[test]
fn every_kind_of_change_is_marked() {
    let folder = volume();
    let disk = backed_up(folder.path());
    disk.write_at(&[1; 1024], 2 * BLOCK - SECTOR).unwrap();
    disk.write_to_file(5 * BLOCK, SECTOR, |_| ()).unwrap();
    disk.discard(7 * BLOCK, BLOCK).unwrap();
    disk.write_zeroes(70 * BLOCK, SECTOR, false).unwrap();
    assert_eq!(
        changes(&disk),
        Ok(vec![1, 2, 5, 7, 70]),
        "a changed block has no mark"
    );
}

#[test]
fn a_record_is_rejected_after_another_writer() {
    let folder = volume();
    let record = stop(backed_up(folder.path()));
    let untracked = start(folder.path(), 2, None);
    untracked.write_at(&[1; 512], 0).unwrap();
    assert_eq!(stop(untracked), None);
    let changed = changes(&start(folder.path(), 3, record));
    assert!(
        changed.is_err_and(|why| why.contains("crashed")),
        "a stale record was accepted"
    );
}

#[test]
fn a_stale_record_is_neither_sent_nor_stored_again() {
    let folder = volume();
    let record = stop(backed_up(folder.path()));
    stop(start(folder.path(), 2, None));
    let stored = stop(start(folder.path(), 3, record.clone())).unwrap();
    assert!(!stored.tracking.is_active());
    let (source, target) = (start(folder.path(), 4, record), open(folder.path(), 5));
    send(&source, &target, true);
    assert!(changes(&target).unwrap_err().contains("crashed"));
}

#[test]
fn a_record_survives_an_expired_lease() {
    let folder = volume();
    let disk = start(folder.path(), 2, stop(backed_up(folder.path())));
    disk.release();
    disk.acquire().unwrap();
    assert_eq!(changes(&disk), Ok(Vec::new()));
}

#[test]
fn only_new_marks_follow_the_first_update() {
    let folder = volume();
    let (source, target) = (backed_up(folder.path()), open(folder.path(), 2));
    send(&source, &target, true);
    assert_eq!(source.tracked().next_update(false), None);
    source.write_at(&[1; 512], 3 * BLOCK).unwrap();
    // A backup that the migration has interrupted collects the marks.
    source.begin_backup_instant("near", "", "x", 1).unwrap_err();
    send(&source, &target, false);
    assert_eq!(changes(&target), Ok(vec![3]));
}

#[derive(Clone, Debug)]
enum Step {
    Write(u64),
    Zero(u64),
    Grow,
    Backup {
        succeeds: bool,
    },
    Restart,
    /// With a write between the first update and the pause.
    Migrate {
        sector: u64,
        commits: bool,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let sector = || 0..BYTES / SECTOR - 1;
    prop_oneof![
        3 => sector().prop_map(Step::Write),
        1 => sector().prop_map(Step::Zero),
        1 => Just(Step::Grow),
        2 => any::<bool>().prop_map(|succeeds| Step::Backup { succeeds }),
        1 => Just(Step::Restart),
        2 => (sector(), any::<bool>()).prop_map(|(sector, commits)| Step::Migrate { sector, commits }),
    ]
}

/// The base with the changed blocks of `now`.
fn incremented(base: &[u8], now: &[u8], changed: &ChangedBlocks) -> Vec<u8> {
    let mut copy = base.to_vec();
    copy.resize(now.len(), 0xff);
    for run in changed.runs() {
        let range = (run.start * BLOCK) as usize..now.len().min((run.end * BLOCK) as usize);
        copy[range.clone()].copy_from_slice(&now[range]);
    }
    copy
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 8, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn the_base_and_the_changed_blocks_equal_the_file(steps in prop::collection::vec(step(), 10..20)) {
        let folder = volume();
        let (folder, data) = (folder.path(), folder.path().join("data"));
        let (mut disk, mut base) = (backed_up(folder), ("a".to_owned(), fs::read(&data).unwrap()));
        for (epoch, step) in (2_u64..).zip(steps.into_iter().chain([Step::Backup { succeeds: true }])) {
            let write = |disk: &Disk, sector: u64| disk.write_at(&[epoch as u8; 1024], sector * SECTOR).unwrap();
            match step {
                Step::Write(sector) => write(&disk, sector),
                Step::Zero(sector) => disk.write_zeroes(0, (sector + 1) * SECTOR, true).unwrap(),
                Step::Grow => {
                    let bytes = disk.sectors() * SECTOR + BLOCK + SECTOR;
                    File::options().write(true).open(&data).unwrap().set_len(bytes).unwrap();
                    disk.grow(bytes).unwrap();
                }
                Step::Backup { succeeds } => {
                    let (instant, now) = (epoch.to_string(), fs::read(&data).unwrap());
                    let changed = disk.begin_backup_instant("far", &base.0, &instant, 1).unwrap();
                    prop_assert!(incremented(&base.1, &now, &changed) == now);
                    if succeeds {
                        base = (instant, now);
                    }
                }
                Step::Restart => disk = start(folder, epoch, stop(disk)),
                Step::Migrate { sector, commits } => {
                    let target = open(folder, epoch);
                    send(&disk, &target, true);
                    write(&disk, sector);
                    send(&disk, &target, false);
                    if commits {
                        disk.release();
                        target.acquire().unwrap();
                        disk = target;
                    }
                }
            }
        }
    }
}
