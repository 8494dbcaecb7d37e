//! Tests the folder store.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use drover_backup::store::{self, FileKind};
use drover_backup::testing::TestVm;
use drover_capabilities::{Capability, require};
use drover_proto::Code;
use drover_proto::v1::StoreAccess;
use nix::sched::{CloneFlags, unshare};

use crate::common::{
    REPOSITORY, access, assert_fails, back_up, check_files, check_maintenance, keep_days, maintain, names,
    put,
};

fn access_to(folder: &Path) -> StoreAccess {
    access(&folder.display().to_string())
}

#[test]
fn files_are_stored_listed_and_deleted() {
    let folder = tempfile::tempdir().unwrap();
    check_files(&access_to(folder.path())).unwrap();
}

#[test]
fn backups_are_pruned_and_verified() {
    if require(&[Capability::Restic]) {
        let folder = tempfile::tempdir().unwrap();
        check_maintenance(&access_to(folder.path())).unwrap();
    }
}

#[test]
fn store_rejects_a_missing_or_uninitialized_folder() {
    let folder = tempfile::tempdir().unwrap();
    let missing = store::open(&access_to(&folder.path().join("missing"))).unwrap();
    assert_fails(
        missing.create("key-check/1"),
        Code::StoreRefused,
        "mount the folder",
    );
    let empty = store::open(&access_to(folder.path())).unwrap();
    assert_fails(empty.create(REPOSITORY), Code::StoreRefused, "mount the folder");
    assert_fails(empty.list_vms(), Code::StoreRefused, "mount the folder");
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
}

#[test]
fn files_in_a_group_shared_store_are_group_readable() {
    fn assert_shared(path: &Path) {
        let mode = fs::metadata(path).expect("it was listed").mode();
        assert_eq!(mode & 0o047, 0o040, "{}: {mode:o}", path.display());
        if let Ok(entries) = fs::read_dir(path) {
            assert_eq!(mode & 0o2070, 0o2070, "{}: {mode:o}", path.display());
            entries.flatten().for_each(|entry| assert_shared(&entry.path()));
        }
    }
    if !require(&[Capability::Restic]) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    fs::set_permissions(folder.path(), Permissions::from_mode(0o2770)).unwrap();
    let vm = TestVm::in_folder(folder.path()).unwrap();
    for day in 0..2 {
        back_up(&vm, day).unwrap();
    }
    assert_eq!(maintain(&vm, keep_days(1)).unwrap().deleted, 1);
    assert_shared(folder.path());
}

#[test]
fn write_to_a_full_folder_fails_without_leaving_a_partial_file() {
    if !require(&[Capability::Namespaces]) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().to_str().unwrap();
    let run = |program, arguments: &[&str]| {
        assert!(Command::new(program).args(arguments).status().unwrap().success())
    };
    // Only this thread, and the threads and processes that it starts, see the mount.
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    run("mount", &["--make-rprivate", "/"]);
    run("mount", &["-t", "tmpfs", "-o", "size=1m", "tmpfs", path]);
    let store = store::open(&access(path)).unwrap();
    store.create("key-check/1").unwrap();
    let first = put(&*store, FileKind::Index, b"first").unwrap();

    assert_fails(
        put(&*store, FileKind::Index, &vec![1; 2 << 20]),
        Code::StoreFull,
        "add space",
    );
    assert_eq!(names(&*store, REPOSITORY, FileKind::Index).unwrap(), [first]);
    put(&*store, FileKind::Index, &vec![1; 900 << 10]).unwrap();

    // The child of another test may hold a file of this mount between its fork and its exec.
    run("umount", &["--lazy", path]);
    assert_fails(
        put(&*store, FileKind::Index, b"second"),
        Code::StoreRefused,
        "mount the folder",
    );
}

#[test]
fn only_old_temporary_files_are_removed() {
    let folder = tempfile::tempdir().unwrap();
    let access = access_to(folder.path());
    let store = store::open(&access).unwrap();
    store.create("key-check/1").unwrap();
    let pack = put(&*store, FileKind::Pack, b"pack").unwrap();
    let packs = folder.path().join(REPOSITORY).join("data").join(&pack[..2]);
    let files = [pack.as_str(), ".drover-tmp-old", ".drover-tmp-new"].map(|name| packs.join(name));
    for (file, days) in files.iter().zip([2, 2, 0]) {
        let file = File::options().create(true).append(true).open(file).unwrap();
        file.set_modified(SystemTime::now() - Duration::from_secs(days * 86_400))
            .unwrap();
    }
    store::remove_leftovers(&access, "vms/one").unwrap();
    assert_eq!(files.map(|file| file.exists()), [true, false, true]);
}
