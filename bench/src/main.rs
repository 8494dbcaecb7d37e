//! `cargo xtask bench`: what we cost beside QEMU, of one guest in turns.
//!
//! `vmm`, `disk` and `net` are of one VM on this machine (`beside`), `failover` of a cluster that loses a host, `drain` of one whose host is emptied, `api` of its REST interface. The rest is of `migration`: one guest, moved by us and by QEMU over the same
//! links, and what it cost.
//!
//! ```text
//!   drover-bench ── a whole cluster (drover-chaos-cluster): 3 controllers, 3 agents, one network namespace a host
//!                    host1 ◀── veth, bridge ──▶ host2
//!                     ├─ drover-vmm ──migration──▶ drover-vmm        asked for through the API, judged by the receipt
//!                     ├─ qemu ───────migration──▶ qemu               asked for through QMP, judged by query-migrate
//!                     └─ thread ───────1 MiB────▶ thread             the limit: a plain TCP copy
//! ```
//!
//! Only one guest exists at a time, so that neither has to share the processors with the other. A guest is booted, moved
//! there and back, and ended; then the other side follows. docs/bench.md says what each figure is measured by.
//!
//! It does not know how either side works, and fails only if pages are lost: people and programs judge the figures.

mod api;
mod beside;
mod copy;
mod disk;
mod drain;
mod failover;
mod guest;
mod host;
mod interleave;
mod interrupt;
mod many;
mod meter;
mod net;
mod options;
mod ours;
mod packet;
mod picture;
mod prefault;
mod qemu;
mod qmp;
mod result;
mod summary;
mod table;
mod vmm;
mod watch;
mod workload;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};
use drover_chaos_cluster::{Cluster, Settings, Setup};

use crate::host::Host;
use crate::options::ClusterOptions;
use crate::result::Side;
use crate::summary::Report;
use crate::workload::{Workload, chosen};

/// A guest that writes its first content to a GiB works within this time.
const BOOT_TIMEOUT: Duration = Duration::from_secs(60);

/// A migration of either side that takes longer is cancelled.
const MOVE_TIMEOUT: Duration = Duration::from_secs(90);

/// The time between two polls of a state.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Reports awaited after boot and after a move: the first may cover the time before, the second covers a whole second.
const REPORTS_AFTER: usize = 2;

/// The guest reads back all of its pages once in this time.
const SWEEP_S: u64 = 11;

/// The blackout that both sides may have, as our default is.
const DOWNTIME_MS: u32 = 100;

/// Of the guests that have a disk.
const DISK_BYTES: u64 = 1 << 30;

/// What makes the programs that are measured.
const MADE_BY: &str = "cargo xtask bench migration";

/// Measures us beside QEMU.
#[derive(Parser)]
#[command(name = "cargo xtask bench", version)]
struct Arguments {
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Subcommand)]
enum Benchmark {
    /// Live migrations of one guest, by us and by QEMU in turns
    Migration(Migration),
    /// A host with 10 VMs that is emptied
    Drain(drain::Arguments),
    /// The loss of a host with 20 VMs, and of the leading controller
    Failover(failover::Arguments),
    /// Reads of the REST interface with 1,000 VMs and 200 event streams
    Api(api::Arguments),
    /// A VMM's start and what it holds of memory beside its guest's
    Vmm(beside::Arguments),
    /// Requests a second of a virtio disk
    Disk(beside::Arguments),
    /// Frames through a virtio NIC on a tap
    Net(beside::Arguments),
}

#[derive(clap::Args)]
struct Migration {
    /// Migrations of each side a workload
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pairs: u32,
    /// Only these workloads
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    only: Vec<String>,
    /// Draws a picture a workload into this folder
    #[arg(long, value_name = "DIR")]
    pictures: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

fn main() -> ExitCode {
    let done = match Arguments::parse().benchmark {
        Benchmark::Migration(arguments) => bench(&arguments),
        Benchmark::Drain(arguments) => drain::bench(&arguments),
        Benchmark::Failover(arguments) => failover::bench(&arguments),
        Benchmark::Api(arguments) => api::bench(&arguments),
        Benchmark::Vmm(arguments) => vmm::bench(&arguments),
        Benchmark::Disk(arguments) => disk::bench(&arguments),
        Benchmark::Net(arguments) => net::bench(&arguments),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

fn bench(arguments: &Migration) -> Result<()> {
    let workloads = chosen(&arguments.only)?;
    let qemu = qemu::PROGRAM;
    ensure!(
        !host::qemu_version().is_empty(),
        "no benchmark on this machine: {qemu} cannot be started (package qemu-system-x86)"
    );
    // Before minutes of work, not after them.
    if let Some(dir) = &arguments.pictures {
        fs::create_dir_all(dir).with_context(|| format!("--pictures {}", dir.display()))?;
    }
    arguments.cluster.check(MADE_BY)?;
    interrupt::listen()?;
    let report = run(arguments, &workloads)?;
    println!("{}", table::render(&report));
    let failed = report
        .workloads
        .iter()
        .map(|summary| summary.failures(Side::Ours).count())
        .sum::<usize>();
    ensure!(failed == 0, "{failed} of our migrations failed");
    Ok(())
}

/// Runs all workloads; what is known is written after each of them.
fn run(arguments: &Migration, workloads: &[Workload]) -> Result<Report> {
    let mut report = Report {
        host: Host::here(),
        workloads: Vec::new(),
    };
    let settings = Settings {
        max_downtime_ms: DOWNTIME_MS,
        // For the workloads that ask for it; the others are encrypted all the same.
        allow_plaintext: true,
        ..Settings::default()
    };
    let setup = Setup {
        sandbox: Some("off"),
        ..arguments.cluster.setup(settings)
    };
    let cluster = Cluster::start(&setup)?;
    let pairs = usize::try_from(arguments.pairs).context("a number of pairs that fits")?;
    for workload in workloads {
        eprintln!("{}: {}", workload.name, workload.about);
        let summary = interleave::run_workload(&cluster, &arguments.cluster.probe, workload, pairs)?;
        if let Some(dir) = &arguments.pictures {
            let file = dir.join(format!("{}.svg", workload.name));
            write(&file, &picture::draw(workload, &summary))?;
        }
        report.workloads.push(summary);
        arguments.cluster.write_figures(&report)?;
    }
    Ok(report)
}

fn write(file: &Path, text: &str) -> Result<()> {
    fs::write(file, text).with_context(|| format!("writing {}", file.display()))
}
