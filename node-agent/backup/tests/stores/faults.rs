//! Tests servers that answer, but whose disks are full or have bad sectors.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fs, io};

use drover_backup::store::{self, FileKind};
use drover_backup::testing::{Outcome, TestVm, UUID, sample};
use drover_capabilities::{Capability, require};
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{StoreAccess, VmBackup};
use drover_proto::{ApiError, Code};
use nix::sched::{CloneFlags, unshare};
use tempfile::TempDir;

use crate::common::{DAY_MS, access, assert_fails, back_up, disk, keep_days, maintain};
use crate::servers::{Server, intercept};

const BLOCK: usize = 64 << 10;

/// A small file system that only this thread, and the threads and processes that it starts, can see.
struct SmallDisk(TempDir);

impl SmallDisk {
    fn mount() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mount =
            |arguments: &[&str]| assert!(Command::new("mount").args(arguments).status().unwrap().success());
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount(&["--make-rprivate", "/"]);
        mount(&[
            "-t",
            "tmpfs",
            "-o",
            "size=2m",
            "tmpfs",
            folder.path().to_str().unwrap(),
        ]);
        Self(folder)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
    }
}

fn assert_pruned_when_full(serve: fn(&Path, &[&str]) -> (Server, StoreAccess)) {
    let small = SmallDisk::mount();
    let (_server, access) = serve(small.0.path(), &[]);
    let mut vm = TestVm::new(access).unwrap();
    let [_, _, kept] = [0, 1, 2].map(|day| back_up(&vm, day).unwrap());
    vm.timing.retry = Duration::from_millis(200);
    // The first backup fails in the middle of a large pack, and the second at its lock.
    assert_fails(
        vm.write_backup(&sample(1, 32 << 20), "", 1),
        Code::StoreFull,
        "probably full",
    );
    fs::write(small.0.path().join("filler"), vec![1; 2 << 20]).unwrap_err();
    assert_fails(back_up(&vm, 3), Code::StoreFull, "probably full");
    assert_eq!(maintain(&vm, keep_days(1)).unwrap().deleted, 2);
    assert_eq!(back_up(&vm, 3).unwrap().generation, 1);
    assert!(vm.read_backup(&kept).unwrap() == disk(2));
}

#[test]
fn a_full_rclone_serve_restic_is_pruned() {
    if require(&[Capability::Restic, Capability::Rclone, Capability::Namespaces]) {
        assert_pruned_when_full(Server::rest_in);
    }
}

#[test]
fn a_full_rclone_serve_s3_is_pruned() {
    if require(&[Capability::Restic, Capability::RcloneS3, Capability::Namespaces]) {
        assert_pruned_when_full(Server::rclone_s3);
    }
}

/// A response that announces `announced` bytes, and has `sent`.
fn response(status: u16, announced: usize, sent: usize) -> String {
    format!("HTTP/1.1 {status} Injected\r\nConnection: close\r\nContent-Length: {announced}\r\n\r\n")
        + &"x".repeat(sent)
}

/// A REST server with one backup of five blocks.
struct Site {
    server: Server,
    vm: TestVm,
    backup: VmBackup,
    disk: Vec<u8>,
    /// The name of the pack with the blocks, and the offset of its middle.
    sector: (String, u64),
}

impl Site {
    fn new() -> Self {
        let (server, access) = Server::rest(&[]);
        let (mut vm, disk) = (TestVm::new(access).unwrap(), sample(1, 5 * BLOCK));
        let backup = vm.write_backup(&disk, "", 1).unwrap();
        let packs = store::open(&vm.store)
            .unwrap()
            .list(&format!("vms/{UUID}/1"), FileKind::Pack);
        let pack = packs.unwrap().into_iter().max_by_key(|pack| pack.bytes).unwrap();
        vm.timing.retry = Duration::ZERO;
        Self {
            server,
            vm,
            backup,
            disk,
            sector: (pack.name, pack.bytes / 2),
        }
    }

    fn intercept(&mut self, rule: impl Fn(&str) -> Option<String> + Send + Sync + 'static) {
        self.vm.store = access(&format!("rest:http://{}/team", intercept(self.server.addr, rule)));
    }

    /// Answers the reads that cover the middle of the pack with `response`.
    fn break_sector(&mut self, response: String) {
        let (pack, offset) = self.sector.clone();
        self.intercept(move |head| {
            let (first, last) = head.split_once("bytes=")?.1.lines().next()?.split_once('-')?;
            let range = first.parse::<u64>().ok()?..=last.parse().ok()?;
            (head.contains(&pack) && range.contains(&offset)).then(|| response.clone())
        });
    }

    fn restore(&self, allow_damage: bool, wait_ms: u64) -> Result<Outcome, ApiError> {
        let mut work = self.vm.restore_work(&self.backup);
        (work.allow_damage, work.wait_ms) = (allow_damage, wait_ms);
        self.vm.run(Work::Restore(work), io::empty())
    }
}

#[test]
fn a_bad_sector_costs_one_block_and_no_wait() {
    if !require(&[Capability::Rclone]) {
        return;
    }
    let mut site = Site::new();
    site.disk[2 * BLOCK..3 * BLOCK].fill(0);
    for answer in [response(500, 0, 0), response(206, 100, 10)] {
        site.break_sector(answer);
        assert_fails(site.restore(false, DAY_MS), Code::BackupDamaged, "--allow-damage");
        let outcome = site.restore(true, DAY_MS).unwrap();
        assert!(outcome.disk().unwrap() == site.disk);
        assert_eq!(outcome.result.job.unwrap().zeroed_bytes, BLOCK as u64);
    }
}

#[test]
fn one_lost_answer_does_not_hide_a_full_server_but_many_are_an_outage() {
    if !require(&[Capability::Rclone]) {
        return;
    }
    let mut site = Site::new();
    // The shorter time allows one retry.
    for (retry_ms, code, text) in [
        (50, Code::StoreFull, "probably full"),
        (10_000, Code::StoreUnreachable, "the network"),
    ] {
        let uploads = AtomicUsize::new(0);
        site.vm.timing.retry = Duration::from_millis(retry_ms);
        site.intercept(move |head| {
            let is_upload = head.starts_with("POST") && head.contains("/locks/");
            is_upload.then(|| match uploads.fetch_add(1, Ordering::Relaxed) {
                0 => response(500, 0, 0),
                _ => String::new(),
            })
        });
        assert_fails(site.vm.write_backup(&site.disk, "", 1), code, text);
    }
}

#[test]
fn throttling_and_oversized_answers_are_no_damage() {
    if !require(&[Capability::Rclone]) {
        return;
    }
    let mut site = Site::new();
    for answer in [response(503, 0, 0), response(200, 1 << 20, 1 << 20)] {
        site.break_sector(answer);
        assert_fails(site.restore(true, 0), Code::StoreUnreachable, "check");
    }
}

#[test]
fn a_restore_outlasts_failures_of_all_packs_and_short_ones_of_one_pack() {
    if !require(&[Capability::Rclone]) {
        return;
    }
    let mut site = Site::new();
    for (path, retry_s, failures) in [("/data/".to_owned(), 0, 10), (site.sector.0.clone(), 600, 5)] {
        let requests = AtomicUsize::new(0);
        site.vm.timing.retry = Duration::from_secs(retry_s);
        site.intercept(move |head| {
            let is_affected = head.contains(&path) && head.contains("bytes=");
            (is_affected && requests.fetch_add(1, Ordering::Relaxed) < failures).then(|| response(500, 0, 0))
        });
        assert!(site.restore(true, DAY_MS).unwrap().disk().unwrap() == site.disk);
    }
}

#[test]
fn a_failed_upload_means_a_full_store_only_while_reads_work() {
    if !require(&[Capability::Rclone]) {
        return;
    }
    let mut site = Site::new();
    for (status, code) in [
        (400, Code::StoreFull),
        (500, Code::StoreFull),
        (503, Code::StoreUnreachable),
    ] {
        site.intercept(move |head| head.starts_with("POST").then(|| response(status, 0, 0)));
        assert_fails(back_up(&site.vm, 0), code, &status.to_string());
    }
    let uploads = AtomicUsize::new(0);
    site.intercept(move |head| {
        uploads.fetch_add(usize::from(head.starts_with("POST")), Ordering::Relaxed);
        (uploads.load(Ordering::Relaxed) > 0).then(|| response(500, 0, 0))
    });
    assert_fails(back_up(&site.vm, 0), Code::StoreUnreachable, "500");
}
