//! The parts with a store that is far, away or slow. They need no VM.

use std::fs;
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use drover_backup::testing::TestVm;
use drover_backup_protocol::stream::{Frame, StreamReader};
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{VmBackup, WorkerList};

use super::Arguments;
use super::image::{self, Image};
use super::results::{self, Results, mib};
use super::server::Server;
use super::worker::{self, Worker};
use crate::beside::Bench;
use crate::interrupt;

const BACKUPS_PER_VM: u32 = 365;
const LATENCY: Duration = Duration::from_millis(100);
/// The number of VMs that a controller lists with one worker.
const BATCH_VMS: usize = 256;
const LISTING_SECONDS_MAX: f64 = 30.0;
const RESTORE_START_SECONDS_MAX: f64 = 10.0;
/// The bandwidth during the restore. It is below the worker's, so that the outage meets many unfinished requests.
const RESTORE_BITS_PER_SECOND: f64 = 200e6;
const SLOW_BITS_PER_SECOND: f64 = 10e6;
const SLOW_BACKUPS: u32 = 8;

/// One run of the part `listing`, with the requests of a new cluster's controller and agent.
pub fn listing(bench: &Bench<'_>, arguments: &Arguments, results: &mut Results<'_>) -> Result<()> {
    let server = Server::start()?;
    let (url, newest) = (server.url(), fill(&server, arguments.vms)?);
    server.link(|link| link.latency = LATENCY);
    let (mut worker, mut listed, begun) = (Worker::new(bench), Vec::new(), Instant::now());
    for batch in worker.open_store(&url, false)?.chunks(BATCH_VMS) {
        let work = Work::List(WorkerList {
            repositories: batch.iter().map(|uuid| worker::repository(uuid)).collect(),
            newest_only: true,
            ..WorkerList::default()
        });
        let result = worker.ask(&url, work)?;
        ensure!(
            result.problems.is_empty(),
            "the listing reports {:?}",
            result.problems
        );
        listed.extend(result.backups);
    }
    let listed_after = begun.elapsed();
    listed.sort_by(|a, b| a.uuid.cmp(&b.uuid));
    ensure!(
        listed.iter().map(|backup| &backup.id).eq(&newest),
        "the listing lacks a VM's newest backup"
    );

    let wanted = listed.last().context("no VM is listed")?;
    let work = Work::List(WorkerList {
        repositories: vec![worker::repository(&wanted.uuid)],
        with_vm: "latest".to_owned(),
        ..WorkerList::default()
    });
    ensure!(
        worker.ask(&url, work)?.backups.first() == Some(wanted),
        "the latest backup is not the listed one"
    );
    let mut first_data = None;
    worker.run(&url, worker::restore_work(wanted), |stream, _| {
        let mut reader = StreamReader::new(stream);
        loop {
            match reader.next_frame()? {
                Frame::Data { .. } => first_data = first_data.or(Some(begun.elapsed())),
                Frame::End(_) => return Ok(()),
                Frame::Disk(_) | Frame::Zeros { .. } => {}
            }
        }
    })?;
    let first_data = first_data.context("the restore has no data")?;
    results.add(
        results::LISTING_TIME,
        listed_after.as_secs_f64(),
        LISTING_SECONDS_MAX,
    )?;
    results.add(
        results::RESTORE_START,
        first_data.as_secs_f64(),
        RESTORE_START_SECONDS_MAX,
    )
}

/// Gives each VM a year of backups of a tiny disk. Returns the IDs of the newest ones, in the order of the UUIDs.
fn fill(server: &Server, vms: u32) -> Result<Vec<String>> {
    let (mut vm, mut newest) = (TestVm::new(worker::store_access(&server.url()))?, Vec::new());
    for uuid in (0..vms).map(worker::uuid) {
        vm.repository = worker::repository(&uuid);
        let first = vm.write_backup(&[1; 512], "daily", 0)?;
        let mut put =
            |name: String, file: Vec<u8>| server.put(format!("/vms-{uuid}-1/snapshots/{name}"), file);
        newest.push(vm.repeat_backup(&first, BACKUPS_PER_VM - 1, &mut put)?);
        interrupt::check()?;
    }
    let listed = vm.list()?.backups.len();
    ensure!(listed == BACKUPS_PER_VM as usize, "a VM has {listed} backups");
    Ok(newest)
}

/// One run of the parts `outage` and `slow-link`. They run side by side, because both mostly wait and neither measures a time.
pub fn bad_links(bench: &Bench<'_>, arguments: &Arguments, results: &mut Results<'_>) -> Result<()> {
    let (read, completed) = thread::scope(|scope| {
        let slow = arguments
            .wants("slow-link")
            .then(|| scope.spawn(|| slow_link(bench, arguments)));
        (
            arguments.wants("outage").then(|| outage(bench, arguments)),
            slow.map(join),
        )
    });
    // Record each part even if the other has failed.
    let read = read.map_or(Ok(()), |read| {
        let (disturbed, undisturbed) = read?;
        results.add(results::OUTAGE_BYTES, mib(disturbed), mib(undisturbed))
    });
    if let Some(completed) = completed {
        results.add(results::SLOW_BACKUPS, completed?.into(), SLOW_BACKUPS.into())?;
    }
    read
}

/// Returns the bytes that a restore reads with an outage in its middle, and without.
fn outage(bench: &Bench<'_>, arguments: &Arguments) -> Result<(u64, u64)> {
    let (server, mut worker) = (Server::start()?, Worker::new(bench));
    let image = Image::filled((arguments.size_mib / 8) << 20);
    worker.open_store(&server.url(), true)?;
    let backup = worker.back_up_image(&server.url(), &worker::uuid(0), &image)?;
    let undisturbed = restore(bench, &server, &backup, &image)?;
    server.link(|link| {
        link.bits_per_second = Some(RESTORE_BITS_PER_SECOND);
        link.outage = Some((
            link.sent_bytes + undisturbed / 2,
            Duration::from_secs(arguments.seconds),
        ));
    });
    let disturbed = restore(bench, &server, &backup, &image)?;
    ensure!(
        server.link(|link| link.outage.is_none()),
        "the restore has met no outage"
    );
    Ok((disturbed, undisturbed))
}

/// Returns the number of backups that complete at their first attempt.
fn slow_link(bench: &Bench<'_>, arguments: &Arguments) -> Result<u32> {
    let server = Server::start()?;
    // By default each backup has three full packs, which it uploads at once.
    let (url, image) = (
        server.url(),
        Image::filled((arguments.size_mib * 3).div_ceil(256) << 20),
    );
    Worker::new(bench).open_store(&url, true)?;
    server.link(|link| link.bits_per_second = Some(SLOW_BITS_PER_SECOND));
    let back_up = |number| Worker::new(bench).back_up_image(&url, &worker::uuid(number), &image);
    let outcomes: Vec<_> = thread::scope(|scope| {
        let running: Vec<_> = (0..SLOW_BACKUPS)
            .map(|number| scope.spawn(move || back_up(number)))
            .collect();
        running.into_iter().map(join).collect()
    });
    interrupt::check()?;
    server.link(|link| link.bits_per_second = None);
    let mut completed = 0;
    for outcome in outcomes {
        match outcome {
            Ok(backup) => {
                restore(bench, &server, &backup, &image)?;
                completed += 1;
            }
            Err(error) => eprintln!("a backup over the slow link: {error:#}"),
        }
    }
    Ok(completed)
}

/// Restores a backup, which must equal `image`. Returns the bytes that the server has sent.
fn restore(bench: &Bench<'_>, server: &Server, backup: &VmBackup, image: &Image) -> Result<u64> {
    let file = bench.subfolder(&backup.id)?.join(image::FILE);
    let before = server.link(|link| link.sent_bytes);
    Worker::new(bench).restore(&server.url(), backup, &file)?;
    image.check(&file)?;
    fs::remove_file(&file).context("removing a restored disk")?;
    Ok(server.link(|link| link.sent_bytes) - before)
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
