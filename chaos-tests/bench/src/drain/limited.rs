//! Drains of 20 writing guests over a link of 1 Gbit/s: by hosts that report 32 processors, and by QEMU with each of
//! several fixed numbers of migrations at a time. Every drain gets new guests.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use drover_chaos_cluster::cluster::{HOSTS, host_name};
use drover_chaos_cluster::{Cluster, Setup};
use drover_proto::v1::{DrainPhase, OnStuck};
use serde::Serialize;

use crate::configuration::Configuration;
use crate::guest::Guest;
use crate::interleave::Shaped;
use crate::many::{to_error, vm_name};
use crate::peer::Peer;
use crate::prefault::touch_memory;
use crate::qemu::{self, Launcher};
use crate::summary::median;
use crate::workload::{Activity, Link, PLAIN, Workload};
use crate::{interrupt, ours, table};

const VMS: usize = 20;
/// The processors that each host reports.
const HOST_CPUS: u32 = 32;
/// QEMU's numbers of migrations at a time.
const CONCURRENCIES: [usize; 3] = [1, 2, 4];
/// QEMU's configuration, which converges at any concurrency.
const PEER: &str = "multifd-auto-converge";
/// Between two checks whether a drain has ended. Each is work for the controllers.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

const GUEST: Workload = Workload {
    name: "drain",
    memory_mib: 128,
    parameters: "own=96M rate=2000 pattern=uniform hz=100",
    activity: Activity::Paced,
    populated_mib: 96,
    link: Link::Limited(1000),
    plaintext: true,
    ..PLAIN
};

/// One drain.
#[derive(Clone, Debug, Serialize)]
pub struct Drained {
    side: String,
    seconds: f64,
    /// What the link counted, from the drained host.
    wire_mib: f64,
}

/// Times `drain`, and counts what the first host sends meanwhile.
fn measure(cluster: &Cluster, side: String, drain: impl FnOnce() -> Result<()>) -> Result<Drained> {
    let _shaped = Shaped::new(cluster, GUEST.link)?;
    touch_memory(VMS as u64 * GUEST.populated_mib)?;
    let (before, began) = (cluster.bytes_sent_by_host(0)?, Instant::now());
    drain()?;
    let drained = Drained {
        side,
        seconds: began.elapsed().as_secs_f64(),
        wire_mib: (cluster.bytes_sent_by_host(0)? - before) as f64 / 1_048_576.0,
    };
    eprintln!("{drained:?}");
    Ok(drained)
}

/// Drains a host of a new cluster with Drover's defaults.
pub fn by_drover(setup: &Setup, side: &str) -> Result<Drained> {
    let mut cluster = Cluster::start(setup)?;
    for host in 0..HOSTS {
        cluster.configure_agent(host, "cpus", HOST_CPUS.into());
        // The size changes, so this waits for the restarted agent.
        cluster.enlarge_host(host, setup.host_memory_mib + 1);
    }
    let (cluster, home) = (&cluster, host_name(0));
    // A VM that is created on a named host would be pinned to it.
    let others: Vec<String> = (1..HOSTS).map(host_name).collect();
    for other in &others {
        cluster
            .client
            .drain_host(other, OnStuck::Fail)
            .map_err(to_error)?;
    }
    let boot = |number| ours::Vm::boot_unpinned(cluster, GUEST, &vm_name(number));
    let mut vms = (0..VMS).map(boot).collect::<Result<Vec<_>>>()?;
    for other in &others {
        cluster.client.open_host(other, true).map_err(to_error)?;
    }
    let drained = measure(cluster, side.to_owned(), || {
        cluster
            .client
            .drain_host(&home, OnStuck::Fail)
            .map_err(to_error)?;
        // The drain ends at its own deadline.
        let drain = loop {
            let drain = super::drain_of(cluster, &home).map_err(|why| anyhow!(why))?;
            if drain.phase() != DrainPhase::Moving {
                break drain;
            }
            interrupt::check()?;
            std::thread::sleep(CHECK_INTERVAL);
        };
        ensure!(drain.phase() == DrainPhase::Empty, "{drain:?}");
        Ok(())
    })?;
    vms.iter_mut().try_for_each(Guest::catch_up)?;
    Ok(drained)
}

/// Moves all guests with QEMU, once for each of [`CONCURRENCIES`].
pub fn by_qemu(setup: &Setup, peer: &Peer) -> Result<Vec<Drained>> {
    let cluster = &Cluster::start(setup)?;
    let probe = &setup.probe;
    let launcher = Launcher { cluster, peer, probe };
    let configuration = Configuration::named(PEER).context("QEMU's configuration is unknown")?;
    let drain = |at_once: usize| {
        let boot = |_| qemu::Vm::boot(launcher, GUEST, 0);
        let mut vms = (0..VMS).map(boot).collect::<Result<Vec<_>>>()?;
        let waiting = Mutex::new(vms.iter_mut());
        let move_some = || -> Result<()> {
            let next = || waiting.lock().expect("no holder of this lock panics").next();
            std::iter::from_fn(next).try_for_each(|vm| vm.move_at_once(configuration))
        };
        let drained = measure(cluster, format!("QEMU, {at_once} at a time"), || {
            std::thread::scope(|scope| {
                let movers: Vec<_> = (0..at_once).map(|_| scope.spawn(move_some)).collect();
                (movers.into_iter())
                    .try_for_each(|mover| mover.join().map_err(|_| anyhow!("a mover panicked"))?)
            })
        })?;
        vms.iter_mut().try_for_each(Guest::catch_up)?;
        Ok(drained)
    };
    CONCURRENCIES.into_iter().map(drain).collect()
}

/// A row for each side, with the first side's figures divided by its own. All `runs` have the same sides.
pub fn render(runs: &[Vec<Drained>]) -> String {
    let mut table = table::with_header(["side", "seconds", "time ratio", "MiB on the wire", "byte ratio"]);
    for (index, first) in runs.first().into_iter().flatten().enumerate() {
        let cells = |part: fn(&Drained) -> f64, digits| {
            let own = median(runs.iter().map(|run| part(&run[index]))).unwrap_or_default();
            let ratios: Vec<f64> = runs.iter().map(|run| part(&run[0]) / part(&run[index])).collect();
            [format!("{own:.digits$}"), table::spread(&ratios, 2)]
        };
        let figures = [cells(|drain| drain.seconds, 1), cells(|drain| drain.wire_mib, 0)];
        table.add_row([first.side.clone()].into_iter().chain(figures.concat()));
    }
    table.to_string()
}
