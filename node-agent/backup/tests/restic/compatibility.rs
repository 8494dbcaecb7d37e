//! Tests that restic can check, restore and prune repositories written by `drover-backup`.

use std::fs;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use drover_backup::testing::{self, sample, whole_stream};
use drover_backup_protocol::KERNEL_SLOT;
use drover_backup_protocol::stream::{DiskHeader, Extent, Frame};
use drover_capabilities::{Capability, require};
use drover_proto::Code;
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{BackupDisk, WorkerSaveFile};
use prost::Message;

use crate::common::{BLOCK, Fixture, SEGMENT, data, flip_bit};

#[test]
fn restic_checks_and_restores_disks_with_holes_repeats_and_odd_sizes() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let (fixture, mut disk, kernel) = (Fixture::new(), sample(1, 5 * SEGMENT + 512), sample(2, 70_001));
    disk[SEGMENT - BLOCK..3 * SEGMENT + BLOCK].fill(0);
    disk.copy_within(..BLOCK, 4 * SEGMENT);
    let mut work = fixture.vm.backup_work("nightly", 1_700_000_000_000);
    let mut stream = Vec::new();
    for (slot, content) in [(KERNEL_SLOT, &kernel[..]), (KERNEL_SLOT + 1, &[])] {
        work.disks.insert(
            0,
            BackupDisk {
                slot,
                ..BackupDisk::default()
            },
        );
        let header = DiskHeader {
            slot,
            size_bytes: content.len() as u64,
            extent: Extent::Whole,
            full_read: String::new(),
        };
        Frame::Disk(header).write_to(&mut stream).unwrap();
        if !content.is_empty() {
            data(0, content, false).write_to(&mut stream).unwrap();
        }
    }
    stream.extend(whole_stream(&disk));
    let backup = fixture
        .vm
        .run(Work::Backup(work.clone()), &stream[..])
        .unwrap()
        .backup();

    fixture.run_restic("check --read-data");
    fixture.assert_restores(&backup, &disk);
    assert!(fixture.dump(&backup, KERNEL_SLOT) == kernel);
    let summary: serde_json::Value =
        serde_json::from_slice(&fixture.run_restic("dump latest /vm.json")).unwrap();
    assert_eq!(summary["name"], "web");
    assert_eq!(
        summary["backed_up_vm"],
        BASE64_STANDARD.encode(work.vm.unwrap().encode_to_vec())
    );
}

#[test]
fn restic_restores_a_saved_file() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let (fixture, content) = (Fixture::new(), sample(1, 3_000_000));
    let work = WorkerSaveFile {
        repository: Some(fixture.vm.repository.clone()),
        name: "cluster.backup".into(),
        size_bytes: content.len() as u64,
        time_ms: 1_700_000_000_000,
    };
    let short = fixture.vm.run(Work::SaveFile(work.clone()), &content[1..]);
    assert_eq!(short.unwrap_err().code, Code::BackupInterrupted);
    let backup = fixture
        .vm
        .run(Work::SaveFile(work), &content[..])
        .unwrap()
        .backup();
    assert_eq!(backup.policy, "cluster");
    assert_eq!(fixture.vm.list().unwrap().backups, [backup]);
    fixture.run_restic("check --read-data");
    assert!(fixture.run_restic("dump latest /cluster.backup") == content);
}

#[test]
fn incremental_backup_works_after_a_restic_prune() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let (fixture, mut disk) = (Fixture::new(), sample(1, 2 * SEGMENT));
    let original = disk.clone();
    let mut last = fixture.take(&whole_stream(&disk)[..]).unwrap();
    for round in 2..5 {
        let next = fixture
            .increment(&mut disk, round, &[round as usize, 300, 511])
            .unwrap();
        assert_eq!(
            next.ready.clone().unwrap().base,
            last.ready.clone().unwrap().instant
        );
        assert!(next.backup().bytes_stored < 3 * BLOCK as u64);
        fixture.run_restic(&format!("forget {} --prune --max-unused 0", last.backup().id));
        fixture.run_restic("check --read-data");
        fixture.assert_restores(&next.backup(), &disk);
        last = next;
    }
    // The first backup's blocks were pruned, and must be stored again.
    fixture.assert_restores(&fixture.vm.write_backup(&original, "", 1).unwrap(), &original);
}

#[test]
fn a_checkpoint_survives_a_prune() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let (mut fixture, disk) = (Fixture::new(), sample(1, 2 * SEGMENT));
    let stream = whole_stream(&disk);
    fixture.vm.timing.checkpoint = Duration::ZERO;
    fixture.take(&stream[..stream.len() * 3 / 4]).unwrap_err();
    fixture.run_restic("prune --max-unused 0");
    fixture.run_restic("check --read-data");
    fixture.vm.timing.checkpoint = Duration::MAX;
    let backup = fixture.take(&stream[..]).unwrap().backup();
    assert!(backup.bytes_stored < SEGMENT as u64 * 6 / 10, "{backup:?}");
    fixture.run_restic("check --read-data");
    fixture.assert_restores(&backup, &disk);
}

#[test]
fn incremental_backup_skips_large_data_indexes() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let (fixture, blocks) = (Fixture::new(), 2100);
    let mut disk = vec![0; blocks * BLOCK];
    for (number, block) in disk.chunks_mut(BLOCK).enumerate() {
        block[..8].copy_from_slice(&(number + 1).to_le_bytes());
    }
    fixture.vm.write_backup(&disk, "", 1).unwrap();
    let large = fixture.files("index").pop().unwrap();
    flip_bit(&large);
    let backups = [2, 3].map(|seed| fixture.increment(&mut disk, seed, &[7]).unwrap().backup());
    flip_bit(&large);
    assert_eq!(backups[1].generation, 1);
    fixture.assert_restores(&backups[1], &disk);
}

#[test]
fn full_backup_detects_a_missing_pack_in_a_large_index() {
    let (fixture, mut disk) = (Fixture::new(), vec![0; 2100 * BLOCK]);
    for (number, block) in disk.chunks_mut(BLOCK).enumerate() {
        block[..8].copy_from_slice(&(number + 1).to_le_bytes());
    }
    fixture.vm.write_backup(&disk, "", 1).unwrap();
    fs::remove_file(fixture.files("data").pop().unwrap()).unwrap();
    let error = fixture.vm.write_backup(&disk, "", 2).unwrap_err();
    assert_eq!(error.code, Code::BackupDamaged);
    assert_eq!(fixture.vm.write_backup(&disk, "", 3).unwrap().generation, 2);
}

#[test]
fn restore_reports_a_corrupt_or_missing_pack() {
    if !require(&[Capability::Restic]) {
        return;
    }
    for is_deleted in [false, true] {
        let (fixture, disk) = (Fixture::new(), sample(1, 8 * BLOCK));
        let backup = fixture.vm.write_backup(&disk, "", 1).unwrap();
        let pack = fixture.files("data").pop().unwrap();
        if is_deleted {
            fs::remove_file(&pack).unwrap();
        } else {
            flip_bit(&pack);
        }
        assert!(
            !fixture
                .restic("check --read-data")
                .output()
                .unwrap()
                .status
                .success()
        );
        let error = fixture.vm.read_backup(&backup).unwrap_err();
        assert_eq!(error.code, Code::BackupDamaged);
        assert!(
            error
                .message
                .contains(&pack.file_name().unwrap().to_str().unwrap()[..8]),
            "{error}"
        );
        let next = fixture.vm.write_backup(&disk, "", 2).unwrap();
        assert_eq!(next.generation, 2);
        assert!(fixture.vm.read_backup(&next).unwrap() == disk);
    }
}

#[test]
fn backup_tolerates_keys_and_snapshots_added_by_restic() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let mut fixture = Fixture::new();
    let backup = fixture.vm.write_backup(&[1], "", 1).unwrap();
    let file = fixture.folder.path().join("password");
    fs::write(&file, "second").unwrap();
    fixture.run_restic(&format!("key add --new-password-file {}", file.display()));
    fixture.run_restic(&format!("backup {}", file.display()));
    fixture.vm.repository.password = "second".into();
    assert_eq!(fixture.vm.list().unwrap().backups, [backup]);
    let next = fixture
        .take(&testing::stream(1, Extent::Changes, [])[..])
        .unwrap()
        .backup();
    fixture.assert_restores(&next, &[1]);

    fixture.vm.repository.password = "wrong".into();
    assert!(!fixture.restic("snapshots").output().unwrap().status.success());
    assert_eq!(
        fixture.vm.read_backup(&next).unwrap_err().code,
        Code::WrongRecoveryKey
    );
}
