//! The parts that compare a guest whose disk is tracked with one whose disk is not. A backup switches the tracking on.
//!
//! The disks are in memory, because the speed of the storage would hide the difference.

use std::path::Path;

use anyhow::{Result, ensure};
use drover_proto::v1::{VmmTracking, WatchInfoRequest};

use super::image::{self, Image, Writer};
use super::results::{self, Results};
use super::worker::{self, Worker};
use super::{Arguments, SPARSE_BYTES, in_turns};
use crate::beside::mover::{self, Mover};
use crate::beside::ours::Ours;
use crate::beside::{Bench, GuestSetup, Vm};
use crate::disk_load;
use crate::guest::GuestLog;
use crate::ours::blackout_ms;
use crate::summary::median;

/// Migrations of each guest.
const MIGRATIONS: u64 = 9;
/// The guest's scattered writes during its migrations.
const WRITES_PER_S: u64 = 1000;
/// The disk of [`iops`]; all of it is in use.
const IOPS_DISK_BYTES: u64 = 256 << 20;

/// Random writes of 4 KiB, 32 at a time. Each marks a block.
pub fn iops(bench: &Bench<'_>, arguments: &Arguments, path: &Path, results: &mut Results<'_>) -> Result<()> {
    let setup = GuestSetup {
        parameters: "own=64K hot=4K rate=0 hz=10 disk=bench depth=32 writes=100".to_owned(),
        ..image::guest(path)
    };
    let measure = |is_tracked: bool| -> Result<f64> {
        Image::create(path, IOPS_DISK_BYTES, 0)?;
        let mut vm = worker::boot(bench, &setup)?;
        if is_tracked {
            track(bench, &mut vm)?;
        }
        let mut log = GuestLog::default();
        disk_load::await_load(&mut log, vm.console())?;
        // These may cover the time of the backup.
        log.reports.clear();
        let iops = disk_load::requests_per_s(&mut log, vm.console())?;
        check_tracking(&mut vm, is_tracked)?;
        Ok(iops)
    };
    for pair in 1..=arguments.pairs {
        let (on, off) = in_turns(pair, || measure(true), || measure(false))?;
        results.add(results::IOPS, on, off)?;
    }
    Ok(())
}

/// The median blackout of a guest that has written all over a large disk, and continues to.
pub fn blackout(
    bench: &Bench<'_>,
    arguments: &Arguments,
    path: &Path,
    results: &mut Results<'_>,
) -> Result<()> {
    let (tls, setup) = (mover::certificates(bench)?, image::guest(path));
    let mover = Mover {
        bench,
        binaries: &bench.arguments.binaries,
        tls: &tls,
        setup: &setup,
        configure: &worker::configure,
    };
    let measure = |is_tracked: bool| -> Result<f64> {
        let mut image = Image::create(path, SPARSE_BYTES, 0)?;
        let mut guest = Writer::new(mover.boot()?)?;
        if is_tracked {
            track(bench, &mut guest.vm)?;
        }
        guest.scatter(&mut image, arguments.sparse_writes())?;
        let mut vm = guest.keep_writing(WRITES_PER_S)?;
        let receipts = (1..=MIGRATIONS).map(|epoch| mover.migrate(&mut vm, epoch, || Ok(())));
        let receipts = receipts.collect::<Result<Vec<_>>>()?;
        check_tracking(&mut vm, is_tracked)?;
        Ok(median(receipts.iter().map(blackout_ms)).unwrap_or_default())
    };
    for pair in 1..=arguments.pairs {
        let (on, off) = in_turns(pair, || measure(true), || measure(false))?;
        results.add(results::BLACKOUT, on, off)?;
    }
    Ok(())
}

fn track(bench: &Bench<'_>, vm: &mut Ours) -> Result<()> {
    let (mut worker, store) = (Worker::new(bench), bench.subfolder("tracked")?.join("store"));
    worker.create_store(&store)?;
    worker.full(vm, &store).map(drop)
}

fn check_tracking(vm: &mut Ours, is_tracked: bool) -> Result<()> {
    let info = vm.call(async |vmm| vmm.watch_info(WatchInfoRequest::default()).await)?;
    let found = info.tracking();
    ensure!(
        (found == VmmTracking::Active) == is_tracked,
        "the VMM reports the wrong tracking state {found:?}"
    );
    Ok(())
}
