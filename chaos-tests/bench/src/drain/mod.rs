//! What it takes to empty a host: `cargo xtask bench drain`. Its VMs are moved one by one first, then by a drain; and a plan is made for a host with many, of
//! which there are records only. Then [`limited`] drains a host over a slow link.

mod limited;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use drover_chaos_cluster::client::probe_spec;
use drover_chaos_cluster::cluster::{HOSTS, host_name};
use drover_chaos_cluster::{Cluster, Console, Settings, await_some};
use drover_proto::v1::{Blackout, Command, Drain, DrainPhase, MigrationPhase, OnStuck};
use drover_state::State;
use serde::Serialize;

use crate::many::{millis, to_error, vm_name};
use crate::options::{ClusterOptions, with_baseline};
use crate::peer::Peer;
use crate::prefault::touch_memory;
use crate::records::{place_vm, register_host};
use crate::sync_probe::SyncProbe;
use crate::{blackout_parts, qemu, table};

/// VMs of the host that is emptied.
const VMS: usize = 10;
const VM_MEMORY_MIB: u64 = 256;
/// They write all the time. Without hardware virtualization, a thousand ticks a second of ten guests would take most of two
/// processors; with a hundred, a gap looks up to 10 ms longer than it is.
const WORK: &str = "own=192M hot=8M rate=2000 hz=100";
/// VMs of the host for which only a plan is made.
const PLANNED: usize = 500;
const MADE_BY: &str = "cargo xtask bench drain";

/// The options.
#[derive(clap::Args)]
pub struct Arguments {
    /// Drains
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Only these parts
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    only: Vec<Part>,
    /// The QEMU to compare with over the limited link
    #[arg(long, value_name = "PROGRAM", default_value = qemu::PROGRAM)]
    qemu: PathBuf,
    /// Also drains over the limited link with these programs, such as those of a release
    #[arg(long, value_name = "DIR", value_parser = |text: &str| std::path::absolute(text))]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// Ten guests over the machine's own link, beside their migrations one by one
    Direct,
    /// Twenty guests over 1 Gbit/s, beside QEMU
    Limited,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    /// The drains of each run over the limited link, ours first.
    limited: Vec<Vec<limited::Drained>>,
    runs: Vec<Run>,
    /// For a host with 500 VMs.
    plan_ms: f64,
}

/// One host that was emptied twice.
#[derive(Clone, Debug, Serialize)]
struct Run {
    one_by_one_ms: u64,
    drain_ms: u64,
    /// The drain's length by that of the single migrations together.
    ratio: f64,
    /// The longest that any guest stood still in the drain, by its own clock.
    guest_gap_ms: f64,
    /// The longest blackout in the receipts; the rest of a gap is time in which the guest got no processor.
    blackout_ms: f64,
    /// The parts of that blackout.
    blackout_us: serde_json::Value,
    /// The longest sync of an unrelated file on the controllers' disk during the drain.
    disk_sync_ms: u64,
}

/// Measures, prints the figures, and writes the JSON.
pub fn bench(arguments: &Arguments) -> Result<()> {
    arguments.cluster.check(MADE_BY)?;
    let mut report = Report {
        plan_ms: plan()?.as_secs_f64() * 1000.0,
        ..Report::default()
    };
    let has = |part| arguments.only.is_empty() || arguments.only.contains(&part);
    let peer = has(Part::Limited)
        .then(|| Peer::inspect(&arguments.qemu))
        .transpose()?;
    if has(Part::Direct) {
        drain_directly(arguments, &mut report)?;
    }
    if let Some(peer) = peer {
        let (options, settings) = (&arguments.cluster, crate::migration::settings);
        for _ in 0..arguments.runs {
            let mut drains = vec![limited::by_drover(&options.setup(settings()), "ours")?];
            if let Some(baseline) = &arguments.baseline {
                drains.push(limited::by_drover(
                    &with_baseline(options.setup(settings()), baseline),
                    "baseline",
                )?);
            }
            drains.extend(limited::by_qemu(&options.setup(settings()), &peer)?);
            report.limited.push(drains);
        }
        println!("{}", limited::render(&report.limited));
    }
    arguments.cluster.write_figures(&report)
}

fn drain_directly(arguments: &Arguments, report: &mut Report) -> Result<()> {
    let setup = arguments.cluster.setup(Settings {
        max_downtime_ms: crate::DOWNTIME_MS,
        ..Settings::default()
    });
    let cluster = Cluster::start(&setup)?;
    let mut consoles = Vec::new();
    for number in 0..VMS {
        let spec = probe_spec(&vm_name(number), "", VM_MEMORY_MIB, 1, WORK);
        cluster.client.create_vm(&spec, true).map_err(to_error)?;
        cluster.client.await_running(&vm_name(number));
        consoles.push(Console::new(&vm_name(number)));
    }
    for number in 1..=arguments.runs {
        let run = empty_twice(&cluster, &mut consoles)?;
        eprintln!("drain {number} of {}: {run:?}", arguments.runs);
        report.runs.push(run);
    }
    println!("{report:#?}");
    let longest = report.runs.iter().map(|run| (run.blackout_ms, &run.blackout_us));
    println!("{}", table::longest_blackouts(longest));
    Ok(())
}

fn drain_of(cluster: &Cluster, host: &str) -> Result<Drain, String> {
    let hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
    let named = (hosts.into_iter()).find(|found| found.spec.as_ref().is_some_and(|spec| spec.name == host));
    Ok(named.and_then(|found| found.drain).unwrap_or_default())
}

/// Moves all VMs that are elsewhere to `host`, one after the other.
fn gather(cluster: &Cluster, host: &str) -> Result<Duration> {
    let began = Instant::now();
    for vm in (0..VMS).map(vm_name) {
        let placement = cluster.client.vm(&vm).map_err(to_error)?.placement;
        if placement.is_some_and(|placement| placement.host == host) {
            continue;
        }
        let planned = cluster.client.migrate(&vm, host).map_err(to_error)?;
        let ended = cluster.client.await_end(&planned.id);
        ensure!(ended.phase() == MigrationPhase::Done, "{ended:?}");
    }
    Ok(began.elapsed())
}

fn empty_twice(cluster: &Cluster, consoles: &mut [Console]) -> Result<Run> {
    let (home, other) = (host_name(0), host_name(1));
    gather(cluster, &home)?;
    touch_memory(VMS as u64 * VM_MEMORY_MIB)?;
    let one_by_one = gather(cluster, &other)?;
    gather(cluster, &home)?;
    touch_memory(VMS as u64 * VM_MEMORY_MIB)?;
    for console in &mut *consoles {
        console.catch_up(&cluster.client);
    }
    let heard: Vec<usize> = consoles.iter().map(|console| console.reports.len()).collect();
    let probe = SyncProbe::start(&cluster.scratch().join("sync-probe"))?;
    let began = Instant::now();
    cluster
        .client
        .drain_host(&home, OnStuck::Fail)
        .map_err(to_error)?;
    await_some("the host to be empty", || {
        let drain = drain_of(cluster, &home)?;
        match drain.phase() {
            DrainPhase::Empty => Ok(()),
            _ => Err(format!("{drain:?}")),
        }
    });
    let drain = began.elapsed();
    let disk_sync = probe.stop()?;
    let mut gap_us = 0;
    for (console, heard) in consoles.iter_mut().zip(heard) {
        console.await_more(&cluster.client, crate::REPORTS_AFTER);
        let since = console.reports[heard..].iter().map(|report| report.gap_us);
        gap_us = since.fold(gap_us, u64::max);
    }
    let mut longest = Blackout::default();
    for vm in (0..VMS).map(vm_name) {
        let last = cluster.client.vm(&vm).map_err(to_error)?.last_migration;
        let receipt = cluster.client.await_end(&last).receipt.unwrap_or_default();
        let blackout = receipt.blackout_us.unwrap_or_default();
        eprintln!("{vm}: {} rounds, {blackout:?}", receipt.rounds);
        if blackout.total > longest.total {
            longest = blackout;
        }
    }
    cluster.client.open_host(&home, true).map_err(to_error)?;
    Ok(Run {
        one_by_one_ms: millis(one_by_one),
        drain_ms: millis(drain),
        ratio: drain.as_secs_f64() / one_by_one.as_secs_f64(),
        #[allow(clippy::cast_precision_loss, reason = "microseconds of a gap")]
        guest_gap_ms: gap_us as f64 / 1000.0,
        blackout_ms: Duration::from_micros(longest.total).as_secs_f64() * 1000.0,
        blackout_us: blackout_parts::json(&longest),
        disk_sync_ms: millis(disk_sync),
    })
}

/// How long the plan for a host with [`PLANNED`] VMs takes.
fn plan() -> Result<Duration> {
    let mut state = State::default();
    let mut apply = |kind| {
        let command = Command {
            kind: Some(kind),
            ..Command::default()
        };
        drover_state::into_result(drover_state::apply(&mut state, &command).0).map_err(to_error)
    };
    let vms = (0..PLANNED).flat_map(|number| place_vm(&format!("vm{number}"), 0));
    for kind in (0..HOSTS).map(register_host).chain(vms) {
        apply(kind)?;
    }
    let began = Instant::now();
    let plan = drover_state::drain::plan(&state, &host_name(0)).map_err(to_error)?;
    let took = began.elapsed();
    ensure!(plan.moves.len() == PLANNED, "a plan for {} VMs", plan.moves.len());
    Ok(took)
}
