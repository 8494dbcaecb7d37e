//! The parts that back up and restore a disk.
//!
//! All restores come last, after the disk's file is removed, because the file, both stores and a restored disk together would
//! need more than three times the disk's size. A first backup is restored from a copy of its store, which consists of hard
//! links and was made before any increment.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use drover_proto::v1::VmBackup;

use super::image::{self, Image, Writer};
use super::peers::{self, Restic};
use super::results::{self, MEMORY_MIB_MAX, Results, mib};
use super::worker::{self, Worker};
use super::{Arguments, SPARSE_BYTES, files, in_turns};
use crate::beside::Bench;

/// The most that one write adds to a store: its block at half its size, and its share of trees and index.
const STORED_BYTES_PER_WRITE: u64 = 40 << 10;

/// One run of the parts `full`, `increment`, `restore` and `history`, on a disk that is full of data.
pub fn dense(bench: &Bench<'_>, arguments: &Arguments, run: u32, results: &mut Results<'_>) -> Result<()> {
    let (folder, bytes) = (bench.subfolder("dense")?, arguments.size_mib << 20);
    let increments = if arguments.wants("history") {
        arguments.increments
    } else {
        u64::from(arguments.wants("increment"))
    };
    files::check_space(
        &folder,
        bytes * 21 / 10 + increments * arguments.writes() * STORED_BYTES_PER_WRITE,
    )?;
    let needs_restic = ["full", "increment", "restore"]
        .iter()
        .any(|part| arguments.wants(part));
    let restic = needs_restic.then(|| Restic::init(bench, &folder)).transpose()?;
    let (disk, store) = (folder.join(image::FILE), folder.join("store"));
    let mut worker = Worker::new(bench);
    worker.create_store(&store)?;
    let mut image = Image::create(&disk, bytes, bytes)?;
    let mut guest = Writer::new(worker::boot(bench, &image::guest(&disk))?)?;

    let (first, theirs) = in_turns(
        run,
        || files::prepare(&disk).and_then(|()| worker.full(&mut guest.vm, &store)),
        || restic.as_ref().map(Restic::backup).transpose(),
    )?;
    if let Some(theirs) = theirs {
        results.add(results::FULL_TIME, first.cost.seconds, theirs.seconds)?;
    }
    let first_image = image.clone();
    let first_store = files::link_copy(&store)?;
    let first_restic = restic.as_ref().map(Restic::link_copy).transpose()?;

    let mut last = first.backup.clone();
    for number in 1..=increments {
        let command = guest.scatter(&mut image, arguments.writes())?;
        let Some(restic) = restic
            .as_ref()
            .filter(|_| number == 1 && arguments.wants("increment"))
        else {
            last = worker.increment(&mut guest.vm, &store)?.backup;
            continue;
        };
        let (ours, theirs) = in_turns(
            run,
            || files::prepare(&disk).and_then(|()| worker.increment(&mut guest.vm, &store)),
            || restic.backup(),
        )?;
        results.add(results::INCREMENT_TIME, ours.cost.seconds, theirs.seconds)?;
        results.add(results::INCREMENT_BYTES, mib(ours.cost.bytes), mib(theirs.bytes))?;
        if let Some(qemu) = peers::qemu_increment_bytes(bench, &disk, command)? {
            results.add(results::INCREMENT_BYTES_QEMU, mib(ours.cost.bytes), mib(qemu))?;
        }
        last = ours.backup;
    }
    drop(guest);
    fs::remove_file(&disk).context("removing the disk")?;

    if arguments.wants("restore") || arguments.wants("history") {
        let restic = first_restic.filter(|_| arguments.wants("restore"));
        let (first_s, theirs_s) = in_turns(
            run,
            || restore(bench, &mut worker, &first_store, &first.backup, &first_image),
            || {
                let restore = |restic: Restic<'_>| checked(bench, &first_image, |file| restic.restore(file));
                restic.map(restore).transpose()
            },
        )?;
        if let Some(theirs_s) = theirs_s {
            results.add(results::RESTORE_TIME, first_s, theirs_s)?;
        }
        if arguments.wants("history") {
            let last_s = restore(bench, &mut worker, &store, &last, &image)?;
            results.add(results::HISTORY_TIME, last_s, first_s)?;
        }
    }
    results.add(results::MEMORY, worker.peak_mib, MEMORY_MIB_MAX)?;
    fs::remove_dir_all(&folder).context("removing the stores")
}

/// One run of the part `sparse`: a full backup, an increment and its restore. The disk begins with enough data to fill the
/// worker's queues, and the scattered writes give it many trees.
pub fn sparse(bench: &Bench<'_>, arguments: &Arguments, results: &mut Results<'_>) -> Result<()> {
    let folder = bench.subfolder("sparse")?;
    let (disk, store) = (folder.join(image::FILE), folder.join("store"));
    let mut worker = Worker::new(bench);
    worker.create_store(&store)?;
    let mut image = Image::create(&disk, SPARSE_BYTES, (arguments.size_mib / 8) << 20)?;
    let mut guest = Writer::new(worker::boot(bench, &image::guest(&disk))?)?;
    guest.scatter(&mut image, arguments.sparse_writes())?;
    worker.full(&mut guest.vm, &store)?;
    guest.scatter(&mut image, arguments.sparse_writes())?;
    let last = worker.increment(&mut guest.vm, &store)?.backup;
    drop(guest);
    restore(bench, &mut worker, &store, &last, &image)?;
    results.add(results::SPARSE_MEMORY, worker.peak_mib, MEMORY_MIB_MAX)?;
    fs::remove_dir_all(&folder).context("removing the store")
}

fn restore(
    bench: &Bench<'_>,
    worker: &mut Worker<'_>,
    store: &Path,
    backup: &VmBackup,
    image: &Image,
) -> Result<f64> {
    files::prepare(store)?;
    checked(bench, image, |file| {
        worker.restore(&store.to_string_lossy(), backup, file)
    })
}

/// Lets `restore` create a file, which must equal `image`. Returns the seconds that it took to restore and sync the file.
fn checked(bench: &Bench<'_>, image: &Image, restore: impl FnOnce(&Path) -> Result<f64>) -> Result<f64> {
    let file = bench.subfolder("restored")?.join(image::FILE);
    let seconds = restore(&file)? + files::sync_seconds(&file)?;
    image.check(&file)?;
    fs::remove_file(&file).context("removing a restored disk")?;
    Ok(seconds)
}
