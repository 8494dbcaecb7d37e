//! Tests how maintenance deletes backups, detects repository damage and handles restic failures.

use std::fs::{self, Permissions};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use drover_backup::testing::{self, TestVm};
use drover_backup_protocol::stream::{Extent, Frame};
use drover_backup_protocol::worker::{read_message, write_message};
use drover_capabilities::{Capability, require};
use drover_proto::Code;
use drover_proto::v1::worker_event::Event;
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{MaintainBackups, Reason, VmBackup, WorkerEvent};
use nix::sched::{CloneFlags, unshare};
use tempfile::TempDir;

use crate::common::{USER, assert_fails, back_up, disk, keep_days, maintain, maintenance};
use crate::servers::Server;

/// The start of a fake restic script, which deletes the last given snapshot on `forget`.
const FORGET: &str = r#"for last; do :; done
    case " $* " in *" forget "*) exec rm "$(cat "$RESTIC_REPOSITORY_FILE")/snapshots/$last";; esac"#;

/// A store in a folder, with one backup.
struct Site {
    folder: TempDir,
    vm: TestVm,
    backup: VmBackup,
}

impl Site {
    fn new() -> Self {
        Self::at(tempfile::tempdir().expect("a folder"))
    }

    fn at(folder: TempDir) -> Self {
        let vm = TestVm::in_folder(folder.path()).expect("a store");
        let backup = back_up(&vm, 0).expect("a backup");
        Self { folder, vm, backup }
    }

    fn generation(&self, number: u32) -> PathBuf {
        self.folder
            .path()
            .join(format!("{}/{number}", self.vm.repository.folder))
    }

    /// The files of the first generation in `entry`, the smallest first.
    fn files(&self, entry: &str) -> Vec<PathBuf> {
        fn below(path: PathBuf) -> Vec<PathBuf> {
            match fs::read_dir(&path) {
                Ok(entries) => entries.flatten().flat_map(|entry| below(entry.path())).collect(),
                Err(_) => vec![path],
            }
        }
        let mut files = below(self.generation(1).join(entry));
        files.sort_by_key(|file| file.metadata().map_or(0, |metadata| metadata.len()));
        files
    }

    /// Starts a verification worker with this shell script in place of restic.
    fn start_worker(&self, script: &str) -> Child {
        let programs = self.folder.path().display().to_string();
        let restic = self.folder.path().join("restic");
        fs::write(&restic, format!("#!/bin/sh\ncd {programs}\n{script}\n")).expect("a script");
        fs::set_permissions(&restic, Permissions::from_mode(0o755)).expect("a script");
        let (mut ours, theirs) = UnixStream::pair().expect("sockets");
        let mut request = self.vm.request(maintenance(&self.vm, keep_days(1)));
        request.scratch_folder = programs.clone();
        write_message(&mut ours, &request).expect("the request fits into the socket");
        let mut worker = Command::new(env!("CARGO_BIN_EXE_drover-backup"));
        worker
            .env("PATH", format!("{programs}:/usr/bin:/bin"))
            .env("AWS_PROFILE", "inherited");
        worker.stdin(OwnedFd::from(theirs)).stdout(Stdio::piped());
        worker.spawn().expect("the worker starts")
    }

    fn failure_with(&self, script: &str) -> Reason {
        let output = self
            .start_worker(script)
            .wait_with_output()
            .expect("the worker ends");
        let mut events = &output.stdout[..];
        loop {
            let event: WorkerEvent = read_message(&mut events).expect("the worker fails");
            if let Some(Event::Failure(reason)) = event.event {
                return reason;
            }
        }
    }
}

fn flip(file: &Path) {
    let mut content = fs::read(file).expect("a file");
    content[40] ^= 1;
    fs::write(file, content).expect("a file");
}

fn truncate(file: &Path) {
    fs::write(file, b"short").expect("a file");
}

fn remove(file: &Path) {
    fs::remove_file(file).expect("a file");
}

fn delete(backup: &str) -> MaintainBackups {
    MaintainBackups {
        delete: vec![backup.to_owned()],
        ..MaintainBackups::default()
    }
}

fn await_file(file: &Path) {
    let start = Instant::now();
    while !file.exists() {
        assert!(
            start.elapsed() < Duration::from_secs(120),
            "no {}",
            file.display()
        );
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn deleting_the_last_backup_is_allowed_and_idempotent() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let site = Site::new();
    for unknown in ["", "00000000"] {
        let result = maintain(&site.vm, delete(unknown)).unwrap();
        assert_eq!((result.deleted, &result.newest_backup), (0, &site.backup.id));
    }
    let result = maintain(&site.vm, delete(&site.backup.id)).unwrap();
    assert_eq!((result.deleted, result.newest_backup.as_str()), (1, ""));
    assert!(site.files("data").is_empty());
    let again = maintain(&site.vm, delete(&site.backup.id)).unwrap();
    assert_eq!((again.deleted, again.newest_backup.as_str()), (0, ""));

    fs::remove_dir_all(site.generation(1)).unwrap();
    assert_fails(
        maintain(&site.vm, delete(&site.backup.id)),
        Code::BackupNotFound,
        "not found",
    );
}

#[test]
fn maintenance_reports_damage_even_if_prune_fails() {
    let site = Site::new();
    back_up(&site.vm, 1).unwrap();
    let pack = site.files("data").pop().unwrap();
    flip(&pack);
    let pack = pack.file_name().unwrap().to_str().unwrap();
    let failure = site.failure_with(&format!(
        "case \"$*\" in *read-data*) echo 'pack {pack} is wrong';; *) echo 'permission denied';; esac; exit 1"
    ));
    assert_eq!(failure.code, "backup_damaged", "{failure:?}");
    assert!(site.generation(2).exists());
}

#[test]
fn next_deleting_job_retries_an_interrupted_prune() {
    if !require(&[Capability::Restic]) {
        return;
    }
    for repeats_deletion in [false, true] {
        let site = Site::new();
        let next = back_up(&site.vm, 1).unwrap();
        let packs = site.files("data").len();
        let failure = site.failure_with(&format!("{FORGET}; exit 137"));
        assert_eq!(failure.code, "backup_interrupted", "{failure:?}");
        assert_eq!(site.files("snapshots").len(), 1);
        maintain(&site.vm, MaintainBackups::default()).unwrap();
        assert_eq!(site.files("data").len(), packs);

        let work = if repeats_deletion {
            delete(&site.backup.id)
        } else {
            keep_days(1)
        };
        assert_eq!(maintain(&site.vm, work).unwrap().newest_backup, next.id);
        assert!(site.files("data").len() < packs);
        assert!(site.vm.read_backup(&next).unwrap() == disk(1));
        let again = maintain(&site.vm, delete(&site.backup.id)).unwrap();
        assert_eq!((again.deleted, &again.newest_backup), (0, &next.id));
    }
}

#[test]
fn verification_does_not_delete_an_old_checkpoint() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let mut site = Site::new();
    site.vm.timing.checkpoint = Duration::ZERO;
    let block = testing::sample(1, 64 << 10);
    let pieces = [0, 16 << 20].map(|offset| Frame::Data {
        offset,
        data: &block,
        marked: false,
    });
    let stream = testing::stream(32 << 20, Extent::Whole, pieces);
    let work = Work::Backup(site.vm.backup_work("", site.backup.time_ms));
    assert!(site.vm.run(work, &stream[..stream.len() - 1]).is_err());
    assert_eq!(site.files("snapshots").len(), 2);

    let verification = MaintainBackups {
        retention: Vec::new(),
        ..keep_days(1)
    };
    maintain(&site.vm, verification).unwrap();
    assert_eq!(site.files("snapshots").len(), 2);
    maintain(&site.vm, keep_days(1)).unwrap();
    assert_eq!(site.files("snapshots").len(), 1);
}

#[test]
fn a_full_store_is_pruned_without_repacking() {
    let site = Site::new();
    back_up(&site.vm, 1).unwrap();
    let failure = site.failure_with(&format!(
        "{FORGET}; case \"$*\" in *read-data*) exit 0;; esac
         echo \"$*\" >> seen; echo 'no space left on device'; exit 1"
    ));
    assert_eq!(failure.code, "store_full", "{failure:?}");
    let seen = fs::read_to_string(site.folder.path().join("seen")).unwrap();
    assert!(seen.ends_with("prune --max-repack-size=0\n"), "{seen}");
}

#[test]
fn prune_skips_repacking_if_store_and_scratch_share_a_full_disk() {
    if !require(&[Capability::Namespaces]) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().to_str().unwrap().to_owned();
    let run = |program, arguments: &[&str]| {
        assert!(Command::new(program).args(arguments).status().unwrap().success());
    };
    // Only this thread, and the processes that it starts, see the mount.
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    run("mount", &["--make-rprivate", "/"]);
    run("mount", &["-t", "tmpfs", "-o", "size=64m", "tmpfs", &path]);
    let site = Site::at(folder);
    back_up(&site.vm, 1).unwrap();
    // Like restic, which retries a write, the script keeps the file system full for several checks of the free space.
    let failure = site.failure_with(&format!(
        "{FORGET}; case \"$*\" in *read-data*) exit 0;; esac
         echo \"$*\" >> seen; cat /dev/zero > pack 2>/dev/null; sleep 0.3; rm pack
         echo 'no space left on device'; exit 1"
    ));
    let seen = fs::read_to_string(site.folder.path().join("seen")).unwrap();
    run("umount", &["--lazy", &path]);
    assert_eq!(failure.code, "store_full", "{failure:?}");
    assert!(seen.ends_with("prune --max-repack-size=0\n"), "{seen}");
}

#[test]
fn damaged_generation_is_replaced_and_deleted_with_its_last_backup() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let harms: [fn(&Path); 6] = [flip, truncate, remove, flip, remove, flip];
    for (entry, harm) in ["data", "data", "data", "index", "index", "snapshots"]
        .into_iter()
        .zip(harms)
    {
        let site = Site::new();
        harm(site.files(entry).last().unwrap());
        assert_fails(
            maintain(&site.vm, keep_days(5)),
            Code::BackupDamaged,
            "is damaged",
        );
        let next = back_up(&site.vm, 1).unwrap();
        assert_eq!(next.generation, 2, "{entry}");
        assert_fails(
            maintain(&site.vm, keep_days(5)),
            Code::BackupDamaged,
            &site.backup.id,
        );
        assert!(!site.files("snapshots").is_empty());

        assert_eq!(maintain(&site.vm, delete(&site.backup.id)).unwrap().deleted, 1);
        assert!(site.files("data").is_empty() && site.files("index").is_empty());
        assert_eq!(maintain(&site.vm, keep_days(5)).unwrap().newest_backup, next.id);
        assert!(site.vm.read_backup(&next).unwrap() == disk(1));
    }
}

#[test]
fn maintenance_still_reports_damage_after_starting_a_new_generation() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let site = Site::new();
    flip(site.files("data").last().unwrap());
    for _ in 0..2 {
        assert_fails(
            maintain(&site.vm, keep_days(1)),
            Code::BackupDamaged,
            &format!("backup {} is damaged", site.backup.id),
        );
    }
    assert!(site.generation(2).exists() && !site.generation(3).exists());
}

#[test]
fn restic_errors_about_intact_files_are_not_reported_as_damage() {
    let site = Site::new();
    let pack = site.files("data").pop().unwrap();
    let pack = pack.file_name().unwrap().to_str().unwrap();
    let failure = site.failure_with(&format!(
        "echo 'Load(<data/{pack:.10}>, 0, 0) returned error, retrying after 1s: connection refused'
         echo 'id {pack} not found in repository'
         echo 'Fatal: repository contains errors'; exit 1"
    ));
    assert_eq!(failure.code, "store_unreachable", "{failure:?}");
    let failure = site.failure_with(&format!("echo 'pack {pack}: does not exist'; exit 1"));
    assert_ne!(failure.code, "backup_damaged", "{failure:?}");
    assert!(!site.generation(2).exists());
}

#[test]
fn the_password_is_only_on_restics_standard_input() {
    let site = Site::new();
    let password = &site.vm.repository.password;
    let failure = site.failure_with("(echo \"$@\"; env) > seen; cat; exit 1");
    assert!(
        failure.message.contains("***") && !failure.message.contains(password),
        "{failure:?}"
    );
    let seen = fs::read_to_string(site.folder.path().join("seen")).unwrap();
    assert!(
        seen.contains("RESTIC_REPOSITORY_FILE=") && !seen.contains(password) && !seen.contains("AWS_PROFILE"),
        "{seen}"
    );
}

#[test]
fn store_credentials_are_not_in_restic_arguments_or_environment() {
    if !require(&[Capability::Rclone, Capability::S3Server]) {
        return;
    }
    for (_server, access) in [Server::rest(&[]), Server::s3(0)] {
        let (folder, vm) = (tempfile::tempdir().unwrap(), TestVm::new(access).unwrap());
        let backup = back_up(&vm, 0).unwrap();
        let site = Site { folder, vm, backup };
        site.failure_with(
            "(echo \"$@\"; env; grep -rh . \"$HOME\") > seen
             cat $RESTIC_REPOSITORY_FILE $MINIO_SHARED_CREDENTIALS_FILE > passed; exit 1",
        );
        let read = |name: &str| fs::read_to_string(site.folder.path().join(name)).unwrap();
        let (seen, passed) = (read("seen"), read("passed"));
        // Match only the prefix, because a URL escapes the rest of the secret.
        assert!(!seen.contains("s3cr") && !seen.contains(USER), "{seen}");
        assert!(passed.contains("s3cr"), "{passed}");
    }
}

#[test]
fn exceeding_the_restic_memory_limit_is_not_reported_as_damage() {
    let site = Site::new();
    let failure = site.failure_with("ulimit -d > seen; echo 'fatal error: runtime: out of memory'; exit 2");
    assert_eq!(failure.code, "backup_interrupted", "{failure:?}");
    assert!(failure.message.contains("available memory"), "{failure:?}");
    let seen = fs::read_to_string(site.folder.path().join("seen")).unwrap();
    assert!(seen.trim().parse::<u64>().is_ok(), "{seen}");
}

#[test]
fn restic_can_clean_up_when_the_worker_is_killed() {
    let site = Site::new();
    let script = "trap 'echo cleaning up; touch interrupted; exit 130' INT; touch started; for i in $(seq 120); do sleep 1; done";
    let mut worker = site.start_worker(script);
    await_file(&site.folder.path().join("started"));
    worker.kill().unwrap();
    worker.wait().unwrap();
    await_file(&site.folder.path().join("interrupted"));
}
