//! `cargo xtask bench backup`: backups of a running VM beside restic and QEMU, and the cost of changed-block tracking.
//!
//! There is no cluster. This program does the agent's part: it connects a `drover-vmm` with a `drover-backup`, and writes
//! restored disks.
//!
//! | file | what |
//! | --- | --- |
//! | `disks.rs` | the parts that back up and restore a disk |
//! | `tracking.rs` | the parts that compare a guest with tracking and without |
//! | `remote.rs` | the parts with a store that is far, away or slow |
//! | `server.rs` | their store and its link |
//! | `worker.rs` | backups and restores by Drover |
//! | `peers.rs` | those by restic and QEMU |
//! | `image.rs` | a disk's content, the guest's writes to it, and the check of a restored copy |
//! | `process.rs` | the time and the peak memory of a program |
//! | `files.rs` | folders: their size, their page cache, and their removal |
//! | `results.rs` | the rows with their targets, as JSON and as a table |

mod disks;
mod files;
mod image;
mod peers;
mod process;
mod remote;
mod results;
mod server;
mod tracking;
mod worker;

use anyhow::{Context, Result};
use drover_capabilities::Janitor;

use self::results::Results;
use crate::beside::{self, Bench, check_kvm};

/// The parts that need only `drover-backup`.
const WORKER_PARTS: [&str; 3] = ["listing", "outage", "slow-link"];
const VM_PARTS: [&str; 7] = [
    "full",
    "increment",
    "restore",
    "history",
    "sparse",
    "iops",
    "blackout",
];

/// The size of the sparse disks, which is the largest with blocks of 64 KiB.
const SPARSE_BYTES: u64 = 1 << 40;

/// The options of this benchmark.
#[derive(clap::Args)]
#[group(id = "backup")]
#[command(mut_arg("runs", |runs| runs.default_value("1")))]
#[command(mut_arg("probe", |probe| probe.required(false).default_value("probe")))]
pub struct Arguments {
    #[command(flatten)]
    common: beside::Arguments,
    /// The size of the disk that is backed up
    #[arg(long, value_name = "MIB", default_value_t = 8192, value_parser = clap::value_parser!(u64).range(16..=65_536))]
    size_mib: u64,
    /// Increments before the last restore of the part history
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=1000))]
    increments: u64,
    /// Guests with tracking and without, for the parts iops and blackout
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pairs: u32,
    /// VMs in the store of the part listing
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=5000))]
    vms: u32,
    /// How long the store of the part outage is away
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..=1200))]
    seconds: u64,
}

impl Arguments {
    /// The writes of 4 KiB before an increment: 50 for each 512 MiB of the disk.
    fn writes(&self) -> u64 {
        (self.size_mib * 50).div_ceil(512)
    }

    /// The same for a sparse disk. By default they reach a fifth of its segments.
    fn sparse_writes(&self) -> u64 {
        20 * self.writes()
    }

    fn wants(&self, part: &str) -> bool {
        self.common.only.is_empty() || self.common.only.iter().any(|name| name == part)
    }
}

/// Measures the parts that were asked for. A missed target is a result, not an error.
pub fn bench(arguments: &Arguments) -> Result<()> {
    beside::chosen(
        &arguments.common.only,
        &[&VM_PARTS[..], &WORKER_PARTS].concat(),
        |part| *part,
    )?;
    let bench = if VM_PARTS.iter().any(|part| arguments.wants(part)) {
        check_kvm().context("no benchmark on this machine")?;
        Bench::without_qemu(&arguments.common)?
    } else {
        Bench::without_vm(&arguments.common)?
    };
    let in_memory = tempfile::tempdir_in("/dev/shm").context("making a folder in /dev/shm")?;
    let _janitor = Janitor::start([bench.folder.path(), in_memory.path()]).context("starting sh")?;
    let mut results = Results::new(&bench, arguments);
    for run in 1..=arguments.common.runs {
        if ["full", "increment", "restore", "history"]
            .iter()
            .any(|part| arguments.wants(part))
        {
            disks::dense(&bench, arguments, run, &mut results)?;
        }
        if arguments.wants("sparse") {
            disks::sparse(&bench, arguments, &mut results)?;
        }
        if arguments.wants("listing") {
            remote::listing(&bench, arguments, &mut results)?;
        }
        remote::bad_links(&bench, arguments, &mut results)?;
    }
    let disk = in_memory.path().join(image::FILE);
    if arguments.wants("iops") {
        tracking::iops(&bench, arguments, &disk, &mut results)?;
    }
    if arguments.wants("blackout") {
        tracking::blackout(&bench, arguments, &disk, &mut results)?;
    }
    println!("{}", results.table());
    Ok(())
}

/// Measures both sides, the other one first in every other turn.
fn in_turns<A, B>(
    turn: u32,
    ours: impl FnOnce() -> Result<A>,
    other: impl FnOnce() -> Result<B>,
) -> Result<(A, B)> {
    if turn.is_multiple_of(2) {
        let other = other()?;
        Ok((ours()?, other))
    } else {
        Ok((ours()?, other()?))
    }
}
