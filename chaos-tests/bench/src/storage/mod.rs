//! `cargo xtask bench storage`: disks that move while their guest writes ([`moves`]), disks of stopped VMs that move or are
//! cloned ([`offline`]), and disks on Ceph ([`ceph`]).
//!
//! Drover runs as a whole cluster with its default settings and its sandbox. QEMU runs the same guest on the same hosts, in turns.

mod ceph;
mod moves;
mod offline;
mod pools;

use std::mem::discriminant;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use drover_capabilities::{Capability, require};
use drover_chaos_cluster::ceph::fetch_or_skip;
use drover_chaos_cluster::{Cluster, await_some};
use drover_proto::v1::{VmDisk, Volume};

use self::moves::Move;
use self::offline::Offline;
use crate::beside::chosen;
use crate::beside::rows::{Figure, Report, Row, Run, line, table};
use crate::many::to_error;
use crate::options::ClusterOptions;
use crate::peer::Peer;
use crate::qemu::Launcher;
use crate::result::Side;
use crate::slow_storage::{self, SlowStorage};
use crate::workload::{PLAIN, Workload};
use crate::{HOSTS, interrupt, migration, qemu, xfs};

/// The name of the VM, and of its volume.
const VM: &str = "storage";
/// The name of its clone.
const CLONE: &str = "clone";

/// A guest with little memory that flushes eight writes of 4 KiB at a time, at most every 5 ms.
const JOURNAL: &str = "own=4M hot=1M rate=0 hz=100 disk=journal";

/// The options of this benchmark.
#[derive(clap::Args)]
pub struct Arguments {
    /// Runs of each side a row
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Only these rows; `move-busy` is run only if it is named
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    only: Vec<String>,
    /// The QEMU to compare with
    #[arg(long, value_name = "PROGRAM", default_value = qemu::PROGRAM)]
    qemu: PathBuf,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// The subject of a row.
#[derive(Clone, Copy)]
enum Case {
    Move(Move),
    OfflineMove(Move),
    CloneOnXfs,
    CloneOnCeph,
    /// With the probe's parameters.
    Requests(&'static str),
    Failover,
}

/// Rows that are run only if they are named.
const OPTIONAL: [&str; 3] = ["smoke", "smoke-offline", "move-busy"];

/// The rows on Ceph come last, so that Ceph's daemons do not run beside the others.
const ROWS: [(&str, Case); 13] = [
    ("smoke", Case::Move(moves::SMALL)),
    ("move", Case::Move(moves::USUAL)),
    ("move-busy", Case::Move(moves::BUSY)),
    ("move-slow", Case::Move(moves::SLOW)),
    ("move-1T", Case::Move(moves::SPARSE)),
    ("smoke-offline", Case::OfflineMove(moves::SMALL)),
    ("move-offline", Case::OfflineMove(moves::USUAL)),
    ("clone-xfs", Case::CloneOnXfs),
    ("clone-ceph", Case::CloneOnCeph),
    (
        "rbd-read-1",
        Case::Requests("own=64K rate=0 hz=10 disk=bench depth=1"),
    ),
    (
        "rbd-read-32",
        Case::Requests("own=64K rate=0 hz=10 disk=bench depth=32"),
    ),
    (
        "rbd-write-32",
        Case::Requests("own=64K rate=0 hz=10 disk=bench depth=32 writes=100"),
    ),
    ("rbd-failover", Case::Failover),
];

impl Case {
    fn needs_ceph(self) -> bool {
        matches!(self, Self::CloneOnCeph | Self::Requests(_) | Self::Failover)
    }

    fn is_slow(self) -> bool {
        matches!(self, Self::Move(disk) if disk.is_slow)
    }

    /// Whether this machine has its tools. Prints what is missing.
    fn can_run(self) -> bool {
        match self {
            Self::Move(disk) => !disk.is_slow || slow_storage::is_available(),
            Self::OfflineMove(_) => qemu::convert::is_installed(),
            Self::CloneOnXfs => require(&[Capability::LoopDevice, Capability::Xfs]),
            Self::CloneOnCeph | Self::Requests(_) | Self::Failover => fetch_or_skip(),
        }
    }

    fn figures(self) -> &'static [Figure] {
        match self {
            Self::Move(_) => &moves::FIGURES,
            Self::OfflineMove(_) => &offline::MOVE_FIGURES,
            Self::CloneOnXfs | Self::CloneOnCeph => &offline::CLONE_FIGURES,
            Self::Requests(_) => &ceph::REQUEST_FIGURES,
            Self::Failover => &ceph::FAILOVER_FIGURES,
        }
    }

    /// The sides of run `number`; QEMU is first in every other run.
    fn sides(self, number: u32) -> &'static [Side] {
        match (self, number % 2) {
            (Self::Failover | Self::Move(Move { raced: false, .. }), _) => &[Side::Ours],
            (Self::CloneOnXfs | Self::CloneOnCeph, _) => &[Side::Ours],
            (_, 1) => &[Side::Ours, Side::Qemu],
            _ => &[Side::Qemu, Side::Ours],
        }
    }
}

/// Measures, prints a table for each kind of row, and writes the JSON.
pub fn bench(arguments: &Arguments) -> Result<()> {
    let mut rows = chosen(&arguments.only, &ROWS, |row| row.0)?;
    rows.retain(|row| !OPTIONAL.contains(&row.0) || !arguments.only.is_empty());
    let peer = Peer::inspect(&arguments.qemu)?;
    arguments.cluster.check("cargo xtask bench storage")?;
    rows.retain(|(name, case)| {
        let can_run = case.can_run();
        if !can_run {
            eprintln!("{name:<14} skipped");
        }
        can_run
    });
    ensure!(!rows.is_empty(), "none of these rows can run on this machine");
    let needs_xfs = rows.iter().any(|row| matches!(row.1, Case::CloneOnXfs));
    if needs_xfs || rows.iter().any(|row| row.1.is_slow()) {
        xfs::isolate_mounts()?;
    }
    interrupt::listen()?;
    let mut report = Report::new("storage");
    report.host.qemu.clone_from(&peer.version_line);
    let mut cluster = Cluster::start(&arguments.cluster.setup(migration::settings()))?;
    let folders = HOSTS.map(|host| pools::local_folder(&cluster, host));
    for (host, folder) in HOSTS.into_iter().zip(&folders) {
        pools::set_local(&mut cluster, host, folder)?;
    }
    let slow_folder = cluster.scratch().join("slow");
    let _xfs = needs_xfs.then(|| pools::add_xfs(&mut cluster)).transpose()?;
    let mut ceph = None;
    for &(name, case) in &rows {
        if ceph.is_none() && case.needs_ceph() {
            ceph = Some(ceph::start(&mut cluster)?);
        }
        let mut runs = Vec::new();
        for number in 1..=arguments.runs {
            for &side in case.sides(number) {
                // New for each run, so that no side finds memory that the other has allocated.
                let slow = case
                    .is_slow()
                    .then(|| SlowStorage::mount(&slow_folder))
                    .transpose()?;
                let target = if slow.is_some() {
                    pools::set_local(&mut cluster, HOSTS[1], &slow_folder)?;
                    &slow_folder
                } else {
                    &folders[1]
                };
                let launcher = Launcher {
                    cluster: &cluster,
                    peer: &peer,
                    probe: &arguments.cluster.probe,
                };
                let offline = Offline {
                    cluster: &cluster,
                    binaries: &arguments.cluster.binaries,
                };
                let ceph = || ceph.as_ref().expect("it was started for this row");
                let measured = match (case, side) {
                    (Case::Move(disk), Side::Ours) => disk.by_drover(&cluster, target),
                    (Case::Move(disk), _) => disk.by_qemu(launcher, target),
                    (Case::OfflineMove(disk), Side::Ours) => offline.move_by_drover(disk),
                    (Case::OfflineMove(disk), _) => offline.move_by_qemu(disk),
                    (Case::CloneOnXfs, _) => offline.clone_on_xfs(),
                    (Case::CloneOnCeph, _) => offline.clone_on_ceph(ceph()),
                    (Case::Requests(load), Side::Ours) => ceph::requests_on_drover(&cluster, load),
                    (Case::Requests(load), _) => ceph::requests_on_qemu(launcher, ceph(), load),
                    (Case::Failover, _) => ceph::fail_over(&mut cluster),
                };
                interrupt::check()?;
                let run = Run::new(number, side, measured);
                eprintln!("{name:<14} {}", line(&run, case.figures()));
                runs.push(run);
                remove_vms(&cluster);
                if slow.is_some() {
                    pools::set_local(&mut cluster, HOSTS[1], &folders[1])?;
                }
            }
        }
        report.rows.push(Row::new(name, runs));
        arguments.cluster.write_figures(&report)?;
    }
    let failed = report.failures(Side::Ours) + report.failures(Side::Qemu);
    let mut results = std::mem::take(&mut report.rows).into_iter();
    for kind in rows.chunk_by(|one, next| discriminant(&one.1) == discriminant(&next.1)) {
        report.rows = results.by_ref().take(kind.len()).collect();
        println!("{}", table(&report, kind[0].1.figures()));
    }
    ensure!(failed == 0, "{failed} runs failed");
    Ok(())
}

/// A small guest with the probe's `parameters`.
fn guest(parameters: &'static str) -> Workload {
    Workload {
        memory_mib: 64,
        populated_mib: 4,
        parameters,
        ..PLAIN
    }
}

/// Creates the volume, and returns a VM's entry for it.
fn create_disk(cluster: &Cluster, pool: &str, size_bytes: u64) -> Result<VmDisk> {
    let volume = Volume {
        name: VM.to_owned(),
        pool: pool.to_owned(),
        size_bytes,
        ..Volume::default()
    };
    cluster.client.create(volume).map_err(to_error)?;
    Ok(VmDisk {
        volume: VM.to_owned(),
        ..VmDisk::default()
    })
}

/// Removes the VM, its clone and their volumes, however far a run has come.
fn remove_vms(cluster: &Cluster) {
    // The calls fail if there is nothing to remove.
    let _ = cluster.client.delete_vm(CLONE);
    let _ = cluster.client.delete_vm(VM);
    cluster.await_no_vmm(VM);
    await_some("the volumes to be removed", || {
        let names = [format!("{CLONE}-{VM}"), VM.to_owned()];
        let deleted = names.map(|name| cluster.client.delete_volume(&name, true));
        let volumes = cluster.client.volumes().map_err(|fault| fault.to_string())?;
        volumes.is_empty().then_some(()).ok_or(format!("{deleted:?}"))
    });
}

/// Waits until `count` hosts offer `pool`.
fn await_pool(cluster: &Cluster, count: usize, pool: &str) {
    await_some("the hosts to offer the pool", || {
        let hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
        let specs = hosts.iter().filter_map(|host| host.spec.as_ref());
        let offering = specs.filter(|spec| spec.pools.iter().any(|name| name == pool));
        (offering.count() == count)
            .then_some(())
            .ok_or(format!("{hosts:?}"))
    });
}
