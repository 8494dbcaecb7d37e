//! The test of a store refuses settings that the server cannot honour, and only warns about a limited store.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use drover_backup::store;
use drover_backup::testing::TestVm;
use drover_capabilities::{Capability, require};
use drover_proto::v1::{BackupStore, MaintainBackups, StoreAccess};
use drover_proto::{ApiError, Code};
use nix::sched::{CloneFlags, unshare};

use crate::common::{access, assert_fails, back_up, check_store, disk, keep_days, maintain, passed_checks};
use crate::servers::Server;

fn settings(access: &mut StoreAccess) -> &mut BackupStore {
    access.store.get_or_insert_default()
}

/// Asserts that the test finds exactly one problem. `verdict` is such as "write warns" or "restic refuses".
#[track_caller]
fn assert_finds(access: &StoreAccess, verdict: &str, code: Code, words: &str) {
    let mut findings = check_store(access, true).unwrap();
    findings.retain(|finding| finding.problem.is_some());
    let [finding] = &findings[..] else {
        panic!("{findings:?}");
    };
    let verb = if finding.is_fatal { "refuses" } else { "warns" };
    assert_eq!(format!("{} {verb}", finding.check), verdict, "{finding:?}");
    let problem = finding.problem.as_ref().unwrap();
    assert_fails::<()>(Err(ApiError::reported(&problem.code, problem)), code, words);
}

fn files(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| files(&entry.unwrap().path())).collect(),
        Err(_) => BTreeMap::from([(path.to_owned(), fs::read(path).unwrap())]),
    }
}

#[test]
fn object_lock_on_a_server_that_ignores_it_is_refused_and_changes_no_file() {
    if !require(&[Capability::Restic, Capability::RcloneS3]) {
        return;
    }
    let data = tempfile::tempdir().unwrap();
    let (_server, access) = Server::rclone_s3(data.path(), &[]);
    let mut locked = access.clone();
    settings(&mut locked).object_lock_days = 30;
    let assert_refused = || {
        let before = files(data.path());
        assert_finds(
            &locked,
            "object-lock refuses",
            Code::StoreUnsuitable,
            "--object-lock-days 0",
        );
        assert!(files(data.path()) == before);
    };
    assert_refused();
    let mut vm = TestVm::new(access).unwrap();
    let backup = back_up(&vm, 0).unwrap();
    assert_refused();

    // An earlier release accepted the setting.
    vm.store = locked;
    assert_fails(maintain(&vm, keep_days(1)), Code::StoreUnsuitable, "Object Lock");
    assert!(vm.read_backup(&backup).unwrap() == disk(0));
}

#[test]
fn a_certificate_that_restic_rejects_is_refused_except_for_restores() {
    if !require(&[Capability::Restic, Capability::Rclone]) {
        return;
    }
    let serve = |name: &str| {
        let issued = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, issued.cert.pem() + &issued.signing_key.serialize_pem()).unwrap();
        let path = file.path().to_str().unwrap();
        let (server, _) = Server::rest(&["--cert", path, "--key", path]);
        let mut access = access(&format!("rest:https://{}/team", server.addr));
        settings(&mut access).ca_pem = issued.cert.pem();
        ((server, file), access)
    };
    let (_server, matching) = serve("127.0.0.1");
    passed_checks(&matching, true);
    let (_server, mut other) = serve("nas.test");
    assert_finds(
        &other,
        "restic refuses",
        Code::StoreRefused,
        "certificate for 127.0.0.1",
    );
    settings(&mut other).read_only = Some(true);
    assert_finds(&other, "restic warns", Code::StoreRefused, "restores work");
}

#[test]
fn the_setting_append_only_is_compared_with_the_server() {
    if !require(&[Capability::Restic, Capability::Rclone]) {
        return;
    }
    let (_server, mut strict) = Server::rest(&["--append-only"]);
    assert_finds(&strict, "delete warns", Code::StoreRefused, "--append-only");
    settings(&mut strict).append_only = true;
    assert_eq!(passed_checks(&strict, false), "open write delete restic");

    let (_server, mut lenient) = Server::rest(&[]);
    settings(&mut lenient).append_only = true;
    assert_finds(
        &lenient,
        "delete warns",
        Code::StoreUnsuitable,
        "allows deletions",
    );
}

#[test]
fn a_store_marked_read_only_restores_and_verifies_without_a_write() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let mut vm = TestVm::in_folder(folder.path()).unwrap();
    let backup = back_up(&vm, 0).unwrap();
    let before = files(folder.path());
    settings(&mut vm.store).read_only = Some(true);
    assert_eq!(passed_checks(&vm.store, true), "open restic");
    assert!(vm.read_backup(&backup).unwrap() == disk(0));
    let verification = MaintainBackups {
        retention: Vec::new(),
        ..keep_days(1)
    };
    maintain(&vm, verification).unwrap();
    assert_fails(back_up(&vm, 1), Code::StoreRefused, "--no-read-only");
    assert!(files(folder.path()) == before);
}

#[test]
fn a_full_or_unwritable_folder_only_gets_a_warning() {
    if !require(&[Capability::Restic, Capability::Namespaces]) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let run = |program, arguments: &[&str]| {
        assert!(Command::new(program).args(arguments).status().unwrap().success())
    };
    let path = folder.path().to_str().unwrap();
    // Only this thread, and the threads and processes that it starts, see the mount.
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    run("mount", &["--make-rprivate", "/"]);
    run("mount", &["-t", "tmpfs", "-o", "size=1m", "tmpfs", path]);
    let vm = TestVm::in_folder(folder.path()).unwrap();
    let backup = back_up(&vm, 0).unwrap();
    fs::write(folder.path().join("filler"), vec![1; 1 << 20]).unwrap_err();
    assert_finds(&vm.store, "write warns", Code::StoreFull, "ctl backup prune");
    run("mount", &["-o", "remount,bind,ro", path]);
    assert_finds(&vm.store, "write warns", Code::StoreRefused, "--read-only");
    assert!(vm.read_backup(&backup).unwrap() == disk(0));
    // The child of another test may hold a file of this mount between its fork and its exec.
    run("umount", &["--lazy", path]);
}

#[test]
fn a_server_that_answers_writes_with_internal_errors_only_gets_a_warning() {
    if !require(&[Capability::Restic, Capability::RcloneS3]) {
        return;
    }
    let data = tempfile::tempdir().unwrap();
    fs::create_dir(data.path().join("team")).unwrap();
    TestVm::in_folder(&data.path().join("team")).unwrap();
    let (_server, access) = Server::rclone_s3(data.path(), &["--read-only"]);
    assert_finds(&access, "write warns", Code::StoreFull, "--read-only");
}

#[test]
fn no_key_check_is_created_beside_existing_backups() {
    let folder = tempfile::tempdir().unwrap();
    let vm = TestVm::in_folder(folder.path()).unwrap();
    back_up(&vm, 0).unwrap();
    fs::remove_dir_all(folder.path().join("key-check")).unwrap();
    assert_fails(check_store(&vm.store, true), Code::StoreRefused, "has lost");
    assert!(!folder.path().join("key-check").exists());
}

#[test]
fn the_layout_is_detected_when_the_storage_returns() {
    let folder = tempfile::tempdir().unwrap();
    let store = store::open(&access(folder.path().to_str().unwrap())).unwrap();
    assert_eq!(store.stored_path("vms/a/1").unwrap(), "vms/a/1");
    fs::create_dir(folder.path().join("key-check-1")).unwrap();
    fs::write(folder.path().join("key-check-1/config"), "config").unwrap();
    assert_eq!(store.stored_path("vms/a/1").unwrap(), "vms-a-1");
}
