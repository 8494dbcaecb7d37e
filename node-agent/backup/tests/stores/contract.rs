//! One contract that every supported server must fulfil, and access to one store's files through different servers.

use std::io;
use std::process::{Command, Stdio};

use drover_backup::store::{self, FileKind, Location};
use drover_backup::testing::{SLOT, TestVm, UUID, sample};
use drover_backup_protocol::stream::{DiskHeader, Extent, Frame};
use drover_capabilities::{Capability, require};
use drover_proto::Code;
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{BackupConsistency, BackupDisk, StoreAccess, VmBackup};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::common::{
    DAY_MS, FIRST_DAY_MS, SECRET, USER, access, assert_fails, back_up, check_store, disk, keep_days,
    maintain, passed_checks,
};
use crate::rgw::Rgw;
use crate::servers::{Server, on_path};

const BLOCK: usize = 64 << 10;
const DISK_BYTES: usize = 1 << 20;

/// Backs up two disks. After day 0, only their first halves have changed.
fn take(vm: &TestVm, day: u64, disks: &[Vec<u8>; 2]) -> VmBackup {
    let mut work = vm.backup_work("nightly", FIRST_DAY_MS + day * DAY_MS);
    work.disks.push(BackupDisk {
        slot: SLOT + 1,
        name: "data".into(),
        ..BackupDisk::default()
    });
    let (extent, bytes) = match day {
        0 => (Extent::Whole, DISK_BYTES),
        _ => (Extent::Changes, DISK_BYTES / 2),
    };
    let mut stream = Vec::new();
    for (slot, disk) in (SLOT..).zip(disks) {
        let header = DiskHeader {
            slot,
            size_bytes: DISK_BYTES as u64,
            extent,
            full_read: String::new(),
        };
        Frame::Disk(header).write_to(&mut stream).unwrap();
        for (offset, data) in (0..).step_by(BLOCK).zip(disk[..bytes].chunks(BLOCK)) {
            let marked = day > 0;
            Frame::Data { offset, data, marked }
                .write_to(&mut stream)
                .unwrap();
        }
    }
    Frame::End(BackupConsistency::Stopped)
        .write_to(&mut stream)
        .unwrap();
    vm.run(Work::Backup(work), &stream[..]).unwrap().backup()
}

/// Restores the whole backup, and then each disk alone, as `ctl backup attach` does.
fn assert_restores(vm: &TestVm, backup: &VmBackup, disks: &[Vec<u8>; 2]) {
    assert!(vm.read_backup(backup).unwrap() == disks[1]);
    for (slot, disk) in (SLOT..).zip(disks) {
        let mut work = vm.restore_work(backup);
        work.slots = vec![slot];
        assert!(vm.run(Work::Restore(work), io::empty()).unwrap().disk().unwrap() == *disk);
    }
}

/// Reads the first disk with plain restic.
fn dump(vm: &TestVm, backup: &VmBackup) -> Vec<u8> {
    let login = format!(
        "rest:http://{USER}:{}@",
        utf8_percent_encode(SECRET, NON_ALPHANUMERIC)
    );
    let url = Location::of(&vm.store)
        .unwrap()
        .for_restic(&format!("vms/{UUID}/1"));
    let mut restic = Command::new(on_path("restic").unwrap())
        .args(["--no-cache", "dump", &backup.id, &format!("/disk{SLOT}")])
        .env_clear()
        .env("RESTIC_REPOSITORY", url.unwrap().replace("rest:http://", &login))
        .env("RESTIC_PASSWORD", &vm.repository.password)
        .env("AWS_ACCESS_KEY_ID", USER)
        .env("AWS_SECRET_ACCESS_KEY", SECRET)
        .env("AWS_DEFAULT_REGION", "us-east-1")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let tar = Command::new("tar")
        .arg("-xO")
        .stdin(restic.stdout.take().unwrap())
        .output();
    assert!(restic.wait().unwrap().success());
    tar.unwrap().stdout
}

fn fulfil(access: &StoreAccess) {
    assert_fails(check_store(access, false), Code::StoreRefused, "check its URL");
    let checks = match access.store.as_ref().unwrap().object_lock_days {
        0 => "open write delete restic",
        _ => "open write delete object-lock restic",
    };
    assert_eq!(passed_checks(access, true), checks);

    let (vm, store) = (TestVm::new(access.clone()).unwrap(), store::open(access).unwrap());
    let old = [1, 2].map(|seed| sample(seed, DISK_BYTES));
    let mut new = old.clone();
    for (seed, disk) in (3..).zip(&mut new) {
        disk[..DISK_BYTES / 2].copy_from_slice(&sample(seed, DISK_BYTES / 2));
    }
    let (full, increment) = (take(&vm, 0, &old), take(&vm, 1, &new));
    assert_eq!(store.list_vms().unwrap(), [UUID]);
    assert_restores(&vm, &full, &old);
    assert_restores(&vm, &increment, &new);

    let stored_bytes = |repository: &str| -> u64 {
        let packs = store.list(repository, FileKind::Pack).unwrap();
        packs.iter().map(|pack| pack.bytes).sum()
    };
    let repository = format!("vms/{UUID}/1");
    let before = stored_bytes(&repository);
    assert_eq!(maintain(&vm, keep_days(1)).unwrap().deleted, 1);
    assert!(stored_bytes(&repository) < before * 4 / 5);
    assert_eq!(passed_checks(access, false), checks);
    assert_eq!(stored_bytes("checks/leader/1"), 0);
    assert_restores(&vm, &increment, &new);
    assert!(dump(&vm, &increment) == new[0]);
}

#[test]
fn a_folder_fulfils_the_contract() {
    if require(&[Capability::Restic]) {
        let folder = tempfile::tempdir().unwrap();
        fulfil(&access(folder.path().to_str().unwrap()));
    }
}

#[test]
fn rclone_serve_restic_fulfils_the_contract() {
    if require(&[Capability::Restic, Capability::Rclone]) {
        let (_server, access) = Server::rest(&[]);
        fulfil(&access);
    }
}

#[test]
fn rclone_serve_s3_fulfils_the_contract() {
    if require(&[Capability::Restic, Capability::RcloneS3]) {
        let folder = tempfile::tempdir().unwrap();
        let (_server, access) = Server::rclone_s3(folder.path(), &[]);
        fulfil(&access);
    }
}

#[test]
fn seaweedfs_with_object_lock_fulfils_the_contract() {
    if require(&[Capability::Restic, Capability::S3Server]) {
        let (_server, access) = Server::s3(1);
        fulfil(&access);
    }
}

#[test]
fn ceph_rgw_with_object_lock_fulfils_the_contract() {
    if require(&[Capability::Restic, Capability::Ceph]) {
        let (_gateway, access) = Rgw::start();
        fulfil(&access);
    }
}

#[test]
fn the_files_of_a_rest_server_work_as_a_folder_and_as_a_bucket() {
    if !require(&[Capability::Restic, Capability::Rclone, Capability::RcloneS3]) {
        return;
    }
    let data = tempfile::tempdir().unwrap();
    let (_rest, rest) = Server::rest_in(data.path(), &["--cache-objects=false"]);
    let mut vm = TestVm::new(rest.clone()).unwrap();
    let mut backup = back_up(&vm, 0).unwrap();
    let (_s3, bucket) = Server::rclone_s3(data.path(), &[]);
    let folder = access(data.path().join("team").to_str().unwrap());
    for (day, access) in (0..).zip([bucket, folder, rest]) {
        passed_checks(&access, false);
        assert_eq!(store::open(&access).unwrap().list_vms().unwrap(), [UUID]);
        vm.store = access;
        assert!(vm.read_backup(&backup).unwrap() == disk(day));
        backup = back_up(&vm, day + 1).unwrap();
        assert_eq!(maintain(&vm, keep_days(1)).unwrap().deleted, 1);
    }
    assert!(!data.path().join("team/vms").exists());
}

#[test]
fn a_folder_store_behind_a_rest_server_never_looks_empty() {
    if !require(&[Capability::Rclone]) {
        return;
    }
    let data = tempfile::tempdir().unwrap();
    std::fs::create_dir(data.path().join("team")).unwrap();
    back_up(&TestVm::in_folder(&data.path().join("team")).unwrap(), 0).unwrap();
    let (_server, access) = Server::rest_in(data.path(), &[]);
    assert_fails(check_store(&access, true), Code::StoreRefused, "as a folder");
}
