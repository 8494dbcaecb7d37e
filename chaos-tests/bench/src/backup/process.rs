//! Runs a program to its end, and measures its time and its peak memory.

use std::fs;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use drover_chaos_cluster::process::Daemon;

use crate::beside::Bench;
use crate::interrupt;

/// The resolution of the times, and the interval between two readings of the peak memory.
const WATCH_INTERVAL: Duration = Duration::from_millis(5);
/// A program that takes longer has hung.
const TIME_LIMIT: Duration = Duration::from_secs(30 * 60);

/// What a program has needed.
pub struct Usage {
    /// The time from its start to its end.
    pub seconds: f64,
    /// Its most resident memory, in MiB.
    pub peak_mib: f64,
}

/// Runs a program that needs no input, and returns its seconds.
pub fn run(bench: &Bench<'_>, mut command: Command) -> Result<f64> {
    command.stdin(Stdio::null()).stdout(Stdio::null());
    Ok(run_with(bench, command, || Ok(()))?.1.seconds)
}

/// Runs a program while `drive` talks to it. The program is killed if `drive` fails, after an interrupt, and at the time
/// limit; that also ends a `drive` that waits for it.
pub fn run_with<T>(
    bench: &Bench<'_>,
    mut command: Command,
    drive: impl FnOnce() -> Result<T>,
) -> Result<(T, Usage)> {
    let program = command.get_program().to_string_lossy().into_owned();
    let log = tempfile::NamedTempFile::new_in(bench.folder.path()).context("making a log")?;
    command.stderr(log.reopen().context("opening a log")?);
    let (begun, has_failed) = (Instant::now(), AtomicBool::new(false));
    let process = Daemon::start(&bench.spawner, command)?;
    let (driven, watched) = thread::scope(|scope| {
        let watcher = scope.spawn(|| watch(process, begun, &has_failed));
        let driven = drive();
        has_failed.store(driven.is_err(), Ordering::Relaxed);
        let watched = watcher
            .join()
            .unwrap_or_else(|_| Err(anyhow!("its watcher has panicked")));
        (driven, watched)
    });
    interrupt::check()?;
    let both = driven.and_then(|value| Ok((value, watched?)));
    both.with_context(|| {
        format!(
            "{program} has failed\n{}",
            fs::read_to_string(&log).unwrap_or_default()
        )
    })
}

fn watch(mut process: Daemon, begun: Instant, has_failed: &AtomicBool) -> Result<Usage> {
    // The peak that `wait4` reports would include this process' memory at the time of the fork.
    let (status, mut peak_kib) = (format!("/proc/{}/status", process.pid()), 0);
    loop {
        peak_kib = high_water_kib(&status).unwrap_or(peak_kib);
        if let Some(how) = process.ended() {
            ensure!(how == "exit status: 0", "it has ended with {how}");
            return Ok(Usage {
                seconds: begun.elapsed().as_secs_f64(),
                peak_mib: peak_kib as f64 / 1024.0,
            });
        }
        interrupt::check()?;
        ensure!(!has_failed.load(Ordering::Relaxed), "it was given up");
        ensure!(begun.elapsed() < TIME_LIMIT, "it takes more than {TIME_LIMIT:?}");
        thread::sleep(WATCH_INTERVAL);
    }
}

/// `VmHWM` in the file `status` of a process; `None` once the process has ended.
fn high_water_kib(status: &str) -> Option<u64> {
    let text = fs::read_to_string(status).ok()?;
    let (_, rest) = text.split_once("VmHWM:")?;
    rest.split_whitespace().next()?.parse().ok()
}
