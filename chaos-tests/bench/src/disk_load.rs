//! Reads the rate of a guest with `disk=bench`, which fills its disk and then keeps requests of 4 KiB in flight.

use anyhow::{Result, ensure};
use drover_probe::report::DiskLoad;

use crate::BOOT_TIMEOUT;
use crate::guest::{Feed, GuestLog};

/// Whole seconds that are measured.
const SECONDS: usize = 3;

fn done(load: &DiskLoad) -> u64 {
    load.reads + load.writes
}

/// The reports since the load began.
fn loads(log: &GuestLog) -> Vec<DiskLoad> {
    let loads = log.reports.iter().filter_map(|report| report.disk_load);
    loads.filter(|load| done(load) > 0).collect()
}

/// Waits until the guest has filled its disk and begun the load.
pub fn await_load(log: &mut GuestLog, console: &mut dyn Feed) -> Result<()> {
    log.await_some(console, "the load to begin", BOOT_TIMEOUT, |log| {
        !loads(log).is_empty()
    })
}

/// Requests a second, over whole seconds after the first in which the load ran.
pub fn requests_per_s(log: &mut GuestLog, console: &mut dyn Feed) -> Result<f64> {
    log.await_some(console, "the load", BOOT_TIMEOUT, |log| {
        loads(log).len() > SECONDS
    })?;
    let loads = loads(log);
    let (first, last) = (loads[0], loads[SECONDS]);
    ensure!(last.lost == 0, "the guest lost {} blocks of its disk", last.lost);
    let seconds = (last.at_us - first.at_us) as f64 / 1e6;
    Ok((done(&last) - done(&first)) as f64 / seconds)
}
