//! Tests backing up, listing and restoring small disks with a folder store.
#![allow(clippy::unwrap_used)]

mod common;
mod restores;

use std::time::Duration;
use std::{fs, io};

use common::{BLOCK, Fixture, SEGMENT, before_end, change, data, flip_bit};
use drover_backup::testing::{self, TestVm, UUID, sample, whole_stream};
use drover_backup::{catalog, store};
use drover_backup_protocol::stream::{Extent, Frame, write_warning};
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{ExcludedDisk, RepositoryAccess, WorkerList, WorkerOpenStore};
use drover_proto::{ApiError, Code};

fn code<T: std::fmt::Debug>(result: Result<T, ApiError>) -> Code {
    result.unwrap_err().code
}

#[test]
fn incremental_backup_stores_only_changed_blocks() {
    let (fixture, mut disk) = (Fixture::new(), sample(1, 20 * BLOCK + 512));
    let (first, original) = (fixture.take(&whole_stream(&disk)[..]).unwrap(), disk.clone());
    let second = fixture.increment(&mut disk, 2, &[3]).unwrap();
    let (ready, backup) = (first.ready.clone().unwrap(), second.backup());
    assert_eq!(
        (&ready.base[..], &ready.no_base[..]),
        ("", "this is the first backup")
    );
    let previous = [&first, &second].map(|taken| taken.result.job.clone().unwrap().previous_backup);
    assert_eq!(previous, [Some(String::new()), Some(first.backup().id)]);
    assert_eq!(second.ready.unwrap().base, ready.instant);
    assert!(backup.bytes_stored < BLOCK as u64, "{backup:?}");
    assert!(fixture.vm.read_backup(&backup).unwrap() == disk);
    assert!(fixture.vm.read_backup(&first.backup()).unwrap() == original);
    assert_eq!(fixture.vm.list().unwrap().backups, [backup, first.backup()]);
    assert!(fixture.files("locks").is_empty());
}

#[test]
fn latest_backup_follows_creation_order_if_the_clock_goes_back() {
    let Fixture { folder: _folder, vm } = Fixture::new();
    vm.write_backup(&[1], "", 2000).unwrap();
    let last = vm.write_backup(&[2], "", 1000).unwrap();
    let describe = |name: &str| {
        let work = WorkerList {
            repositories: vec![vm.repository.clone()],
            with_vm: name.into(),
            ..WorkerList::default()
        };
        vm.run(Work::List(work), io::empty())
    };
    let result = describe("latest").unwrap().result;
    assert_eq!(
        (result.backups, result.vm),
        (vec![last], vm.backup_work("", 0).vm)
    );
    assert_eq!(code(describe("0123abcd")), Code::BackupNotFound);
}

#[test]
fn backup_job_is_idempotent() {
    let Fixture { folder: _folder, vm } = Fixture::new();
    let mut work = vm.backup_work("", 1);
    work.job = "job".into();
    let first = vm
        .run(Work::Backup(work.clone()), &whole_stream(&[1])[..])
        .unwrap();
    let again = vm.run(Work::Backup(work), io::empty()).unwrap();
    assert_eq!((again.backup(), again.ready), (first.backup(), None));
}

#[test]
fn audit_counts_and_stores_untracked_changes() {
    let (fixture, mut disk) = (Fixture::new(), sample(1, 6 * BLOCK));
    fixture.vm.write_backup(&disk, "", 1).unwrap();
    change(&mut disk, 2, &[0, 1]);
    disk[3 * BLOCK..].fill(0);
    let zeros = |block: usize, marked| Frame::Zeros {
        offset: (block * BLOCK) as u64,
        length: BLOCK as u64,
        marked,
    };
    let pieces = [
        data(0, &disk[..BLOCK], true),
        data(BLOCK, &disk[BLOCK..3 * BLOCK], false),
        zeros(3, true),
        zeros(4, false),
    ];
    let backup = fixture
        .take(&testing::stream(disk.len() as u64, Extent::Audit, pieces)[..])
        .unwrap()
        .backup();
    assert_eq!(backup.disks[0].untracked_blocks, 3, "blocks 1, 4 and 5");
    assert!(fixture.vm.read_backup(&backup).unwrap() == disk);
}

#[test]
fn slice_audit_counts_untracked_changes_and_keeps_the_rest() {
    let (fixture, mut disk) = (Fixture::new(), sample(1, 6 * BLOCK));
    fixture.vm.write_backup(&disk, "", 1).unwrap();
    change(&mut disk, 2, &[0, 2]);
    let pieces = [
        data(0, &disk[..BLOCK], true),
        data(2 * BLOCK, &disk[2 * BLOCK..4 * BLOCK], false),
    ];
    let stream = testing::stream(disk.len() as u64, Extent::SliceAudit, pieces);
    let backup = fixture.take(&stream[..]).unwrap().backup();
    assert_eq!(backup.disks[0].untracked_blocks, 1);
    assert!(fixture.vm.read_backup(&backup).unwrap() == disk);
}

#[test]
fn warnings_exclusions_and_digests_are_stored() {
    let Fixture { folder: _folder, vm } = Fixture::new();
    let (mut work, mut stream) = (vm.backup_work("", 1), Vec::new());
    work.disks[0].blake3 = "a".repeat(64);
    work.vm.as_mut().unwrap().excluded = vec![ExcludedDisk {
        volume: "swap".into(),
        ..ExcludedDisk::default()
    }];
    write_warning(&mut stream, "no freeze").unwrap();
    stream.extend(whole_stream(&[1]));
    vm.run(Work::Backup(work), &stream[..]).unwrap();
    let backup = vm.list().unwrap().backups.remove(0);
    assert_eq!(
        backup.warnings,
        [ApiError::new(Code::BackupDegraded, "no freeze").into()]
    );
    assert_eq!(backup.excluded, ["swap"]);
    assert_eq!(backup.disks[0].blake3, "a".repeat(64));
}

#[test]
fn newest_backups_are_listed_with_and_without_a_hint() {
    let Fixture { folder, mut vm } = Fixture::new();
    let (mut work, mut expected) = (WorkerList::default(), Vec::new());
    for (uuid, time_ms) in [("a", 3), ("b", 2)] {
        vm.repository.folder = format!("vms/{uuid}");
        vm.write_backup(&[1], "", 1).unwrap();
        expected.push(vm.write_backup(&[2], "", time_ms).unwrap());
        work.repositories.push(vm.repository.clone());
    }
    work.newest_only = true;
    fs::remove_dir_all(folder.path().join("newest/a")).unwrap();
    assert_eq!(
        vm.run(Work::List(work), io::empty()).unwrap().result.backups,
        expected
    );
}

#[test]
fn interrupted_backup_resumes_from_its_checkpoint() {
    let mut fixture = Fixture::new();
    fixture.vm.timing.checkpoint = Duration::ZERO;
    let (size, blocks) = (2 * SEGMENT as u64, sample(1, 8 * BLOCK));
    let pieces = [data(0, &blocks, false), data(SEGMENT, &[1; BLOCK], false)];
    let stream = testing::stream(size, Extent::Whole, pieces);
    // The second attempt fails earlier than the first, and must keep the first attempt's data.
    for length in [stream.len() - 1, 30] {
        assert_eq!(code(fixture.take(&stream[..length])), Code::BackupInterrupted);
        assert_eq!(fixture.files("snapshots").len(), 1);
        assert_eq!(fixture.vm.list().unwrap().backups, []);
    }
    fixture.vm.timing.checkpoint = Duration::MAX;
    let retry = fixture.take(&stream[..]).unwrap();
    assert_eq!(retry.ready.clone().unwrap().base, "");
    assert!(retry.backup().bytes_stored < BLOCK as u64);
    assert!(fixture.vm.read_backup(&retry.backup()).unwrap()[..blocks.len()] == blocks);
    assert_eq!(fixture.files("snapshots").len(), 1);
}

#[test]
fn backup_starts_a_new_generation_if_the_previous_backup_is_corrupt() {
    for kind in ["snapshots", "index", "keys", "data"] {
        let (fixture, disk) = (Fixture::new(), sample(1, 2 * BLOCK));
        fixture.vm.write_backup(&disk, "", 1).unwrap();
        // Corrupt the smallest file. In `data` this hits the segment's tree, which is read only while streaming.
        flip_bit(&fixture.files(kind)[0]);
        if kind == "data" {
            assert_eq!(code(fixture.take(&whole_stream(&disk)[..])), Code::BackupDamaged);
        }
        let next = fixture.take(&whole_stream(&disk)[..]).unwrap();
        let ready = next.ready.clone().unwrap();
        assert!(
            ready.base.is_empty() && ready.no_base.contains("damage"),
            "{kind}: {ready:?}"
        );
        assert_eq!(next.backup().generation, 2);
        assert!(fixture.vm.read_backup(&next.backup()).unwrap() == disk);
        let problems = fixture.vm.list().unwrap().problems;
        assert_eq!(problems.len(), usize::from(["snapshots", "keys"].contains(&kind)));
    }
}

#[test]
fn a_damaged_index_fails_only_the_restores_that_need_it() {
    let (fixture, disk) = (Fixture::new(), sample(1, BLOCK));
    let first = fixture.vm.write_backup(&disk, "", 1).unwrap();
    let intact = fixture.files("index");
    let second = fixture.vm.write_backup(&sample(2, BLOCK), "", 2).unwrap();
    let indexes = fixture.files("index");
    flip_bit(indexes.iter().find(|file| !intact.contains(file)).unwrap());
    assert!(fixture.vm.read_backup(&first).unwrap() == disk);
    let error = fixture.vm.read_backup(&second).unwrap_err();
    assert_eq!(error.code, Code::BackupDamaged);
    assert!(error.message.starts_with("index "), "{error}");
}

#[test]
fn the_newest_generation_is_found_after_an_old_one_was_deleted() {
    let fixture = Fixture::new();
    let (store, access) = (store::open(&fixture.vm.store).unwrap(), &fixture.vm.repository);
    fixture.vm.write_backup(&[1], "", 1).unwrap();
    for _ in 0..2 {
        catalog::mark_damaged(&store, access, 1).unwrap();
    }
    fs::remove_dir_all(fixture.repository()).unwrap();
    assert_eq!(catalog::generations(&store, access).unwrap(), [2]);
    assert_eq!(fixture.vm.write_backup(&[1], "", 2).unwrap().generation, 2);
}

#[test]
fn a_backup_whose_lock_was_removed_leaves_no_snapshot() {
    let fixture = Fixture::new();
    let unlock = || fs::remove_file(&fixture.files("locks")[0]).unwrap();
    assert_eq!(
        code(fixture.take(before_end(&whole_stream(&[1]), unlock))),
        Code::BackupInterrupted
    );
    assert!(fixture.files("snapshots").is_empty() && fixture.files("index").is_empty());
}

#[test]
fn incremental_backup_without_a_base_is_rejected() {
    let fixture = Fixture::new();
    assert_eq!(
        code(fixture.increment(&mut [0; BLOCK], 1, &[0])),
        Code::InvalidArgument
    );
    assert!(fixture.files("snapshots").is_empty());
}

#[test]
fn opening_a_store_requires_its_key_and_folder() {
    let Fixture { folder, mut vm } = Fixture::new();
    vm.write_backup(&[1], "", 1).unwrap();
    let open = |vm: &TestVm, password: &str, create| {
        let key_check = Some(RepositoryAccess {
            folder: "key-check".into(),
            password: password.into(),
        });
        vm.run(
            Work::OpenStore(WorkerOpenStore { key_check, create }),
            io::empty(),
        )
    };
    let password = vm.repository.password.clone();
    for create in [false, true] {
        assert_eq!(open(&vm, &password, create).unwrap().result.uuids, [UUID]);
        assert_eq!(code(open(&vm, "wrong", create)), Code::WrongRecoveryKey);
    }
    vm.repository.password = "wrong".into();
    assert_eq!(code(vm.write_backup(&[1], "", 2)), Code::WrongRecoveryKey);
    assert_eq!(vm.list().unwrap().problems[0].code, "wrong_recovery_key");
    folder.close().unwrap();
    for create in [false, true] {
        assert_eq!(code(open(&vm, &password, create)), Code::StoreRefused);
    }
}

#[test]
fn backup_starts_a_new_generation_after_a_missing_or_truncated_pack() {
    for is_deleted in [false, true] {
        let (fixture, disk) = (Fixture::new(), sample(1, 4 * BLOCK));
        fixture.vm.write_backup(&disk, "", 1).unwrap();
        let pack = fixture.files("data").pop().unwrap();
        let content = fs::read(&pack).unwrap();
        fs::remove_file(&pack).unwrap();
        if !is_deleted {
            fs::write(&pack, &content[..content.len() - 1]).unwrap();
        }
        let next = fixture.take(&whole_stream(&disk)[..]).unwrap();
        let ready = next.ready.clone().unwrap();
        assert!(
            ready.base.is_empty() && ready.no_base.starts_with("pack "),
            "{ready:?}"
        );
        let damage = next.result.job.clone().unwrap().damage.unwrap();
        assert_eq!(
            (&damage.code[..], damage.message),
            ("backup_damaged", ready.no_base)
        );
        assert_eq!(next.backup().generation, 2);
        assert!(fixture.vm.read_backup(&next.backup()).unwrap() == disk);
    }
}

#[test]
fn backup_fails_if_the_key_check_repository_is_missing() {
    let fixture = Fixture::new();
    fs::remove_dir_all(fixture.folder.path().join("key-check/1")).unwrap();
    assert_eq!(code(fixture.vm.write_backup(&[1], "", 1)), Code::StoreRefused);
    assert!(!fixture.repository().exists());
}
