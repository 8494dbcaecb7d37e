//! `cargo xtask bench`: what we cost beside QEMU, of one guest in turns.
//!
//! `vmm`, `disk`, `net` and `firmware` are of one VM on this machine (`beside`), `failover` of a cluster that loses a host, `drain` of one whose host is emptied, `maintenance` of one whose hosts are updated, `api` of its REST interface, `storage` of its disks, `backup` of one VM's backups. The rest is of `migration`: one guest, moved by us and by QEMU over the same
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
//! Only one side has guests at a time, so that neither has to share the processors with the other. A guest is booted, moved
//! there and back, and ended; then the other side follows. QEMU runs in the configuration that was fastest in the workload's
//! `trials`. docs/internals/bench.md says what each figure is measured by.
//!
//! It does not know how either side works, and fails only if pages are lost: people and programs judge the figures.

mod api;
mod backup;
mod beside;
mod blackout_comparison;
mod blackout_parts;
mod chart;
mod configuration;
mod copy;
mod cpu_group;
mod disk;
mod disk_load;
mod drain;
mod emulated;
mod failover;
mod firewall;
mod firmware;
mod forecast;
mod guest;
mod host;
mod images;
mod interleave;
mod interrupt;
mod limits;
mod maintenance;
mod many;
mod meter;
mod migration;
mod neighbours;
mod net;
mod options;
mod ours;
mod packet;
mod peer;
mod picture;
mod prefault;
mod qemu;
mod qmp;
mod records;
mod report;
mod result;
mod slow_storage;
mod storage;
mod summary;
mod svg;
mod sync_probe;
mod table;
mod tail;
mod trials;
mod vmm;
mod watch;
mod work;
mod workload;
mod xfs;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};
use drover_emulated_host::inside::{SERVE, serve};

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

/// The two hosts between which guests are migrated.
const HOSTS: [usize; 2] = [0, 1];

/// The one of [`HOSTS`] that is not `host`.
fn other_host(host: usize) -> usize {
    HOSTS[usize::from(host == HOSTS[0])]
}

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
    Migration(migration::Arguments),
    /// Disks that move or are cloned, and disks on Ceph
    Storage(storage::Arguments),
    /// Backups and restores beside restic and QEMU, and the cost of changed-block tracking
    Backup(backup::Arguments),
    /// Hosts that are emptied, also over a limited link and beside QEMU
    Drain(drain::Arguments),
    /// The migrations and the overhead of a maintenance run that reboots every host
    Maintenance(maintenance::Arguments),
    /// The loss of a host with 20 VMs, and outages of controllers, agents and links
    Failover(failover::Arguments),
    /// Reads of the REST interface with 1,000 VMs and 200 event streams
    Api(api::Arguments),
    /// A VMM's start and what it holds of memory beside its guest's
    Vmm(beside::Arguments),
    /// Throughput, latency and CPU time of a virtio disk
    Disk(disk::Arguments),
    /// Frames through a virtio NIC on a tap
    Net(beside::Arguments),
    /// The rates of a limited disk and NIC, relative to their limits
    #[command(mut_arg("runs", |runs| runs.default_value("1")))]
    Limits(beside::Arguments),
    /// Throughput under a firewall policy, and the blackout of a VM with 50,000 connections
    Firewall(firewall::Arguments),
    /// The time to GRUB's menu, and the blackout of a VM with firmware and a watched screen
    Firmware(firmware::Arguments),
    /// The service of an emulated host
    #[command(name = SERVE, hide = true)]
    Serve,
    /// The server of the storage with added latency
    #[command(name = slow_storage::SERVE, hide = true)]
    ServeSlowFile { file: PathBuf },
}

fn main() -> ExitCode {
    let done = match Arguments::parse().benchmark {
        Benchmark::Migration(arguments) => migration::bench(&arguments),
        Benchmark::Storage(arguments) => storage::bench(&arguments),
        Benchmark::Backup(arguments) => backup::bench(&arguments),
        Benchmark::Drain(arguments) => drain::bench(&arguments),
        Benchmark::Maintenance(arguments) => maintenance::bench(&arguments),
        Benchmark::Failover(arguments) => failover::bench(&arguments),
        Benchmark::Api(arguments) => api::bench(&arguments),
        Benchmark::Vmm(arguments) => vmm::bench(&arguments),
        Benchmark::Disk(arguments) => disk::bench(&arguments),
        Benchmark::Net(arguments) => net::bench(&arguments),
        Benchmark::Limits(arguments) => limits::bench(&arguments),
        Benchmark::Firewall(arguments) => firewall::bench(&arguments),
        Benchmark::Firmware(arguments) => firmware::bench(&arguments),
        Benchmark::Serve => serve().map_err(Into::into),
        Benchmark::ServeSlowFile { file } => slow_storage::serve(&file),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
