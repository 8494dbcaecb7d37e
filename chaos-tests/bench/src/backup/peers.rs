//! Backups and restores by the system's restic, and an incremental backup by its QEMU.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use drover_chaos_cluster::process::Daemon;
use drover_probe::PAGE_SIZE;
use drover_probe::scatter::Scatter;
use serde_json::json;

use super::results::Cost;
use super::{files, image, process};
use crate::beside::Bench;
use crate::qmp::Qmp;
use crate::{MOVE_TIMEOUT, POLL_INTERVAL, interrupt};

const RESTIC: &str = "restic";
/// It has QEMU's block layer and jobs, without a machine.
const QEMU: &str = "qemu-storage-daemon";
/// The default size of qcow2's clusters, and of the blocks of its bitmaps.
const CLUSTER_BYTES: u64 = 64 << 10;

/// The version of restic; `None` if it is not installed.
pub fn restic_version() -> Option<String> {
    first_line(RESTIC, "version")
}

/// The version of QEMU; `None` if it is not installed.
pub fn qemu_version() -> Option<String> {
    first_line(QEMU, "--version")
}

fn first_line(program: &str, word: &str) -> Option<String> {
    let output = Command::new(program).arg(word).output().ok()?;
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .next()
        .map(str::to_owned)
}

/// A repository of restic, with its default settings.
pub struct Restic<'a> {
    bench: &'a Bench<'a>,
    /// The folder with the disk and restic's cache.
    folder: PathBuf,
    repository: PathBuf,
}

impl<'a> Restic<'a> {
    /// Creates a repository in `folder`, for the disk in that folder.
    pub fn init(bench: &'a Bench<'a>, folder: &Path) -> Result<Self> {
        ensure!(
            restic_version().is_some(),
            "{RESTIC} cannot be started; install the package restic, or use --only history,sparse,iops,blackout"
        );
        let restic = Self {
            bench,
            folder: folder.to_owned(),
            repository: folder.join("restic"),
        };
        // Only this version compresses.
        process::run(bench, restic.command(&["init", "--repository-version", "2"]))?;
        Ok(restic)
    }

    /// The repository as it is now, whatever is added to it later.
    pub fn link_copy(&self) -> Result<Self> {
        Ok(Self {
            bench: self.bench,
            folder: self.folder.clone(),
            repository: files::link_copy(&self.repository)?,
        })
    }

    /// Backs the disk up.
    pub fn backup(&self) -> Result<Cost> {
        files::prepare(&self.folder.join(image::FILE))?;
        let before = files::bytes(&self.repository)?;
        let seconds = process::run(self.bench, self.command(&["backup", image::FILE]))?;
        let bytes = files::bytes(&self.repository)?.saturating_sub(before);
        Ok(Cost { seconds, bytes })
    }

    /// Restores the latest backup as `path`, which has the disk's file name, without syncing it. Returns the seconds.
    pub fn restore(&self, path: &Path) -> Result<f64> {
        files::prepare(&self.repository)?;
        let mut command = self.command(&["restore", "latest", "--target"]);
        command.arg(path.parent().context("a restored disk needs a folder")?);
        process::run(self.bench, command)
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(RESTIC);
        command.args(["--quiet", "--cache-dir", "cache", "--repo"]);
        command.arg(&self.repository).args(words);
        command.env("RESTIC_PASSWORD", "bench").current_dir(&self.folder);
        command
    }
}

/// The size of QEMU's compressed incremental backup after the writes of `scatter`; `None` if QEMU is not installed.
///
/// QEMU repeats the writes in an overlay that has a dirty bitmap, so `disk` stays as the guest has left it.
pub fn qemu_increment_bytes(bench: &Bench<'_>, disk: &Path, scatter: Scatter) -> Result<Option<u64>> {
    if qemu_version().is_none() {
        println!("SKIPPED: {QEMU} cannot be started; install the package qemu-utils or qemu-system-common");
        return Ok(None);
    }
    let (folder, bytes) = (bench.subfolder("qemu")?, fs::metadata(disk)?.len());
    // The first word of `line` is the program.
    let command = |line: &str| {
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().unwrap_or_default());
        command.args(words).current_dir(&folder);
        command
    };
    let mut overlay = command("qemu-img create -f qcow2 -F raw -b");
    overlay.arg(disk).arg("overlay.qcow2");
    let (mut writes, mut clusters) = (command("qemu-io -f qcow2 -t unsafe"), BTreeSet::new());
    for index in 0..scatter.count {
        let page = scatter.block(index, bytes / PAGE_SIZE);
        let (name, offset) = (format!("page{page}"), page * PAGE_SIZE);
        fs::write(folder.join(&name), image::written_page(scatter, page))?;
        writes
            .arg("-c")
            .arg(format!("write -q -s {name} {offset} {PAGE_SIZE}"));
        clusters.insert(offset / CLUSTER_BYTES);
    }
    writes.arg("overlay.qcow2");
    for step in [
        overlay,
        command("qemu-img bitmap --add overlay.qcow2 changes"),
        writes,
        command(&format!(
            "qemu-img create -f qcow2 -o compression_type=zstd increment.qcow2 {bytes}"
        )),
    ] {
        process::run(bench, step)?;
    }

    let listener = UnixListener::bind(folder.join("qmp")).context("making QEMU's socket")?;
    let node = |name: &str| {
        format!("--blockdev driver=qcow2,node-name={name},file.driver=file,file.filename={name}.qcow2")
    };
    let (source, target) = (node("overlay"), node("increment"));
    let mut daemon = command(&format!(
        "{QEMU} --chardev socket,id=qmp,path=qmp --monitor chardev=qmp {source} {target}"
    ));
    daemon.stdin(Stdio::null()).stdout(Stdio::null());
    let mut daemon = Daemon::start(&bench.spawner, daemon)?;
    let copied = copy_changes(&mut Qmp::accept(&listener, || daemon.ended())?)?;
    let changed = clusters.len() as u64 * CLUSTER_BYTES;
    ensure!(
        copied == changed,
        "QEMU has copied {copied} bytes, but {changed} have changed"
    );
    let increment = File::open(folder.join("increment.qcow2"))?;
    increment.sync_all()?;
    let metadata = increment.metadata()?;
    Ok(Some(metadata.len().min(metadata.blocks() * 512)))
}

/// Runs the backup job, closes its target, and returns the number of bytes that it has read.
fn copy_changes(qmp: &mut Qmp) -> Result<u64> {
    let job = json!({
        "job-id": "backup", "device": "overlay", "target": "increment", "sync": "incremental", "bitmap": "changes",
        "compress": true, "auto-dismiss": false,
    });
    qmp.execute("blockdev-backup", job)?;
    let begun = Instant::now();
    let job = loop {
        let jobs = qmp.execute("query-jobs", json!({}))?;
        if jobs[0]["status"] == "concluded" {
            break jobs[0].clone();
        }
        interrupt::check()?;
        ensure!(
            begun.elapsed() < MOVE_TIMEOUT,
            "QEMU's backup does not end: {jobs}"
        );
        std::thread::sleep(POLL_INTERVAL);
    };
    ensure!(job["error"].is_null(), "QEMU's backup has failed: {job}");
    qmp.execute("job-dismiss", json!({"id": "backup"}))?;
    qmp.execute("blockdev-del", json!({"node-name": "increment"}))?;
    job["current-progress"]
        .as_u64()
        .context("QEMU's job has no progress")
}
