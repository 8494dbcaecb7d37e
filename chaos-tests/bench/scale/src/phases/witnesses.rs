//! The choice of the witnesses, and their cost with and without controllers.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::time::sleep;

use super::Bench;
use super::failures::{recover, start_all};
use crate::controllers::{Controller, have_witnesses};
use crate::{process, witnesses};

/// Length of a measurement: six intervals of the keepers' probes.
const MEASURED_TIME: Duration = Duration::from_secs(30);
/// After the default lease, only the witnesses keep the guests running.
const LEASE: Duration = Duration::from_secs(5);
/// Long, because each check copies the terms of all hosts.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until the keepers of all hosts call a full set of real witnesses.
pub async fn choose(bench: &mut Bench) -> Result<()> {
    let wanted = match have_witnesses(&bench.options.binaries)? {
        true => bench.controllers.len(),
        false => witnesses::wanted(usize::from(bench.options.hosts)),
    };
    while !bench.hosts.all_have_witnesses(wanted) {
        sleep(CHECK_INTERVAL).await;
    }
    Ok(())
}

pub async fn with_controllers(bench: &mut Bench) -> Result<()> {
    measure(bench, "witness_idle").await
}

/// Kills all controllers, and starts them after the measurement. The phase's `freezes` include their return.
pub async fn without_controllers(bench: &mut Bench) -> Result<()> {
    bench.controllers.iter_mut().for_each(Controller::kill);
    sleep(LEASE).await;
    let measured = measure(bench, "witness_busy").await;
    // Frozen guests would have spared the witnesses their calls.
    let leased: usize = bench.hosts.runs().map(|mut runs| runs.leased()).sum();
    bench.report.set("witness_busy_guests", leased);
    let began = Instant::now();
    start_all(bench)?;
    recover(bench, "return_grants_s", began).await;
    measured
}

/// Sets `NAME_cores` and `NAME_private_mib`, each the highest of all witnesses.
async fn measure(bench: &mut Bench, name: &str) -> Result<()> {
    let pids = match have_witnesses(&bench.options.binaries)? {
        true => bench.controllers.iter().map(Controller::witness_pid).collect(),
        false => Some(bench.hosts.witness_pids()),
    };
    let pids: Vec<u32> = pids.context("a controller has no witness process")?;
    let before: Vec<f64> = pids.iter().copied().map(process::cpu_s).collect();
    let began = Instant::now();
    sleep(MEASURED_TIME).await;
    let seconds = began.elapsed().as_secs_f64();
    let (mut cores, mut private_mib) = (0.0_f64, 0.0_f64);
    for (pid, before) in pids.into_iter().zip(before) {
        cores = cores.max((process::cpu_s(pid) - before) / seconds);
        private_mib = private_mib.max(process::private_mib(pid).context("a witness has ended")?);
    }
    bench.report.set(&format!("{name}_cores"), cores);
    bench.report.set(&format!("{name}_private_mib"), private_mib);
    Ok(())
}
