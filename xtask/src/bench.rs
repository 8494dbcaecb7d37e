//! The benchmark's set-up; what it measures and how is in `chaos-tests/bench/`, `vmm/examples/engine/` and
//! docs/internals/bench.md.
//!
//! The daemons are built as they are installed (deploy/INSTALL.md), as QEMU is, and put aside so that a build meanwhile does not
//! change what is measured.

mod qemu;

use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::artifacts::{
    build_backup, build_bench, build_engine_bench, build_installed, build_probe, build_scale, target_dir,
};
use crate::setup::{Need, is_root, kvm_problem, prepare};
use crate::tool::{ROOT, ask, command, typed};
use crate::{Outcome, web};

/// The benchmarks and their options, each with a value. Their values are judged by the programs that measure.
const BENCHMARKS: [(&str, &[&str]); 15] = [
    ("api", &["--json", "--runs"]),
    (
        "backup",
        &[
            "--json",
            "--runs",
            "--only",
            "--pairs",
            "--size-mib",
            "--increments",
            "--vms",
            "--seconds",
            "--binaries",
        ],
    ),
    (
        "drain",
        &["--json", "--runs", "--only", "--qemu", "--baseline", "--binaries"],
    ),
    (
        "engine",
        &[
            "--json",
            "--runs",
            "--only",
            "--size-mib",
            "--image",
            "--link-mbit",
        ],
    ),
    (
        "failover",
        &[
            "--json",
            "--runs",
            "--only",
            "--seconds",
            "--baseline",
            "--binaries",
        ],
    ),
    ("maintenance", &["--json", "--runs", "--baseline", "--binaries"]),
    (
        "migration",
        &[
            "--json",
            "--pairs",
            "--only",
            "--pictures",
            "--qemu",
            "--peer",
            "--tail",
            "--tail-workload",
            "--baseline",
            "--binaries",
        ],
    ),
    (
        "scale",
        &[
            "--json",
            "--hosts",
            "--policies",
            "--seconds",
            "--quiet-seconds",
            "--only",
            "--binaries",
        ],
    ),
    ("storage", &["--json", "--runs", "--only", "--qemu", "--binaries"]),
    ("vmm", &["--json", "--runs", "--only", "--baseline"]),
    (
        "disk",
        &[
            "--json",
            "--runs",
            "--only",
            "--qemu",
            "--binaries",
            "--peer",
            "--folder",
            "--size-mib",
            "--seconds",
        ],
    ),
    ("net", &["--json", "--runs", "--only", "--qemu", "--binaries"]),
    ("limits", &["--json", "--runs", "--only", "--binaries"]),
    ("firewall", &["--json", "--runs", "--only", "--binaries"]),
    ("firmware", &["--json", "--runs", "--only"]),
];

const USAGE: &str = "\
usage: cargo xtask bench migration|engine|storage|backup|failover|drain|maintenance|api|scale|vmm|disk|net|limits|firewall|firmware [options]

  migration        one guest moved by us and by QEMU in turns, with random pages and with the memory of Debian guests, whose
                   images the first run makes; and our blackout with 128 vCPUs (idle-128vcpu) and with 1 TiB (sparse-1T),
                   beside a small guest's; only if they are named: idle-8G, hot-64M-plaintext, link-1g and disk
  engine           the migration engine's CPU time (rows plaintext, tls) beside its limits (copy, cipher), its serial stages
                   (serial), the bytes sent for a hot set (sparse-32G, sparse-128G), and the last round of a sparse guest
                   (idle-1T, beside tls), and fixed compression (off, lz4, zstd, beside tls); needs no KVM
  storage          disks that move while the guest writes (rows move, move-slow, move-1T, and move-busy if it is named), moves
                   and clones of a stopped VM's disk (move-offline, clone-xfs, clone-ceph), requests on Ceph
                   (rbd-read-1, rbd-read-32, rbd-write-32), and a failover on Ceph (rbd-failover)
  backup           backups and restores beside restic and QEMU (parts full, increment, restore), a restore after many
                   increments (history), the worker's memory for 1 TiB (sparse), and the cost of tracking (iops, blackout);
                   without KVM: a large store far away (listing), a restore whose store is away (outage), and eight backups
                   over 10 Mbit/s (slow-link)
  failover         freezes and restarts in outages (rows controllers, agent, first-link, second-link, leader, leader-2s), a
                   keeper's memory (keeper-memory), and the time until a dead host's 20 VMs run elsewhere (dead-host, dead-host-2s);
                   with Ceph on the hosts and no guests: power cuts (ceph-power-cut), a maintenance run (ceph-maintenance), and
                   ten minutes of overload (ceph-overload); these need no KVM with --binaries target/chaos-bin;
                   with Ceph and a guest: power cuts and the cost of encryption (ceph-guest, and ceph-guest-13 on Debian 13)
  drain            a host with 10 writing guests that is emptied, beside their migrations one by one (part direct); 20 guests
                   over 1 Gbit/s, beside QEMU (limited)
  maintenance      migrations per VM, and the time per host outside migrations and reboots, in runs with --update and --rotate on
                   three hosts; migrations per VM with --rotate on 10 simulated hosts
  api              reads of the REST interface with 1,000 VMs, alone and beside 200 event streams
  scale            three controllers with simulated hosts of 20 VMs each, and their witnesses (rows idle, change, reads, steady,
                   witness_idle, dead_host, failover, notify, leader_killed, all_restarted, all_away); needs neither root nor KVM
  vmm              a VMM's start, and what it holds of memory beside its guest's
  disk             throughput, p99 latency and CPU time of a virtio disk without the page cache (rows read-1, read-32, read-4x32,
                   write-32, write-4x1, read-1M-1, write-1M-32, write-flush-1, mixed-flush-32), and on storage with 1 ms of
                   latency (slow-read-32, slow-mixed-4x8)
  net              frames through a virtio NIC on a tap
  limits           rates under an I/O limit, relative to it (rows disk-iops, disk-bandwidth, send-frames, send-bandwidth,
                   receive-frames, receive-bandwidth)
  firewall         TCP's throughput with 100 rules and 1,000 group members, beside none (rows tcp, tcp-no-offload, tcp-small), in
                   an emulated host if this kernel tracks no connections on bridges; the blackout while 50,000 connections are
                   copied, beside none (rows blackout, blackout-small); without KVM: what a guest with 5,000 connections a second
                   costs its neighbour and its host (rows connections, connections-policy)
  firmware         the time to GRUB's menu (rows grub-bios, grub-uefi), in an emulated host if this machine has no hardware
                   virtualization; the blackout with firmware and a watched screen, beside direct boot (row blackout)

  --json FILE      writes every figure to this file
  --only NAME,…    only these workloads, rows or parts
  --pairs N        migration: moves of each side a workload; by default 5, or 3 for slow workloads;
                   backup: guests with tracking and without, 5 by default
  --pictures DIR   migration: draws a picture a workload and the chart ratios.svg into this folder
  --qemu PROGRAM   migration, drain, storage, disk, net: the QEMU to compare with; by default 10 or newer, on Debian 12 from
                   backports
  --binaries DIR   migration, drain, storage, backup, failover, maintenance, disk, net, limits, firewall, scale: measures the
                   daemons and ctl in this folder, instead of a release build
  --baseline DIR   failover: the daemons and ctl of the side without witnesses; by default the measured ones;
                   migration, drain: adds a side with the daemons and ctl there;
                   maintenance: adds a run with --exec by the daemons and ctl there;
                   vmm: compares a default VM's start, memory and blackout with the drover-vmm there, instead of QEMU
  --peer NAME      migration: QEMU's configuration, such as multifd; by default the fastest for each workload; none: only Drover;
                   disk: io_uring, native or threads, followed by -4 for four iothreads; by default the fastest for each row
  --peer WORKLOAD=NAME,…
                   migration, disk: QEMU's configuration for these workloads or rows, as an earlier run has printed it
  --tail N         migration: adds N migrations in a row, for the percentiles of the blackout; with --only none nothing else
  --tail-workload NAME
                   migration: the workload of --tail, hot-64M by default
  --size-mib N     backup: the size of the disk, 8192 by default; disk: 2048; engine: the used memory, 1024
  --image FILE     engine: the guest's memory instead of random pages, such as an image of bench migration
  --link-mbit N    engine: limits the link to this many Mbit/s; needs root
  --folder DIR     disk: a folder on the storage to measure, /var/tmp by default
  --increments N   backup: increments before the last restore, 100 by default
  --vms N          backup: VMs in the listed store, 500 by default
  --hosts N        scale: simulated hosts, 1000 by default
  --policies N     scale: networks whose VMs get a firewall policy, all by default
  --quiet-seconds N
                   scale: time without a message that ends the row notify, 400 by default
  --seconds N      scale: length of the steady load, 600 by default; failover: of every outage or overload; disk: of a run, 2;
                   backup: of the outage, 300
  --runs N         the others: runs of each side a row, or hosts that die, 5 by default; firewall, firmware, maintenance,
                   storage: 3; backup, limits: 1; engine: 9";

/// Runs the benchmark with `words` behind `bench`; returns only if it cannot be started.
pub fn run(words: &[&str]) -> Outcome<()> {
    let options = check(words)?;
    if let ["scale", rest @ ..] = words {
        prepare(Need::Building)?;
        let aside = build_scale()?;
        let mut bench = Command::new(aside.join("drover-scale"));
        bench.args(rest);
        if options.iter().all(|(name, _)| *name != "--binaries") {
            bench.arg("--binaries").arg(aside);
        }
        return exec(bench);
    }
    if let ["engine", rest @ ..] = words {
        let mut bench = Command::new(build_engine_bench()?);
        bench.args(rest);
        return exec(bench);
    }
    if !is_root() {
        return Err("The benchmark makes network namespaces: run it as root.".to_owned());
    }
    let of_firmware = words[0] == "firmware";
    let has_vm = needs_vm(words[0], &options);
    if has_vm
        && !of_firmware
        && let Some(problem) = kvm_problem()
    {
        return Err(problem);
    }
    prepare(match words[0] {
        // These make disks or root folders with mmdebstrap.
        "failover" | "firmware" | "migration" => Need::AllTests,
        "backup" if has_vm => Need::BackupPeers,
        "backup" => Need::Building,
        _ => Need::Tests,
    })?;
    let iso = of_firmware.then(build_grub_iso).transpose()?;
    let peer = needs_qemu(words[0], &options).then(qemu::recent).transpose()?;
    let program = build_bench()?;
    let of_cluster = ["migration", "storage", "failover", "drain", "maintenance", "api"].contains(&words[0]);
    let mut bench = Command::new(program);
    bench.args(words);
    // The packages for the rows with Ceph contain the probe. The firewall benchmark always takes the option.
    if has_vm || ["failover", "firewall"].contains(&words[0]) {
        bench.arg("--probe").arg(build_probe(&target_dir()?)?);
    }
    if options.iter().all(|(name, _)| *name != "--binaries") {
        let binaries = match words[0] {
            "backup" => build_backup(has_vm)?,
            // The packages need the web console.
            "failover" => web::build().and_then(|()| build_installed(false))?,
            _ => build_installed(!of_cluster)?,
        };
        bench.arg("--binaries").arg(binaries);
    }
    if let Some(peer) = peer {
        bench.arg("--qemu").arg(peer);
    }
    if let Some(iso) = iso {
        bench.arg("--iso").arg(iso);
    }
    exec(bench)
}

fn exec(mut bench: Command) -> Outcome<()> {
    eprintln!("+ {}", typed(&bench));
    // In this process' place: Ctrl-C then reaches the one that takes the cluster down.
    let error = bench.exec();
    Err(format!("{} cannot be started: {error}", typed(&bench)))
}

/// Builds the CD with GRUB that the firmware tests boot, and returns its path.
fn build_grub_iso() -> Outcome<String> {
    let script = format!("{ROOT}/chaos-tests/firmware/guests/build.sh");
    Ok(ask(&mut command(script, &["grub.iso"]))?.trim().to_owned())
}

/// Whether a benchmark with these options starts a VM.
fn needs_vm(benchmark: &str, options: &[(&str, &str)]) -> bool {
    let only = options.iter().filter(|(name, _)| *name == "--only");
    let parts: Vec<_> = only.flat_map(|(_, parts)| parts.split(',')).collect();
    let needs_none = |part: &&str| match benchmark {
        "backup" => ["listing", "outage", "slow-link"].contains(part),
        "firewall" => part.starts_with("connections"),
        // The agents of a release do not start without KVM.
        "failover" => {
            part.starts_with("ceph-")
                && !part.starts_with("ceph-guest")
                && options.iter().any(|(name, _)| *name == "--binaries")
        }
        _ => false,
    };
    parts.is_empty() || !parts.iter().all(needs_none)
}

/// Whether a recent QEMU must be found for a benchmark with these options.
fn needs_qemu(benchmark: &str, options: &[(&str, &str)]) -> bool {
    let needs_none = |option: &(&str, &str)| {
        matches!(
            option,
            ("--qemu", _) | ("--peer" | "--only", "none") | ("--only", "direct")
        )
    };
    ["migration", "drain", "storage", "disk", "net"].contains(&benchmark) && !options.iter().any(needs_none)
}

/// Finds a mistyped word before minutes of building. Returns the options with their values.
fn check<'a>(words: &[&'a str]) -> Outcome<Vec<(&'a str, &'a str)>> {
    let known = words.split_first().and_then(|(name, rest)| {
        let (_, options) = BENCHMARKS.iter().find(|(known, _)| known == name)?;
        Some((*name, *options, rest))
    });
    let Some((benchmark, options, mut rest)) = known else {
        return Err(USAGE.to_owned());
    };
    let mut given = Vec::new();
    while let Some((option, after)) = rest.split_first() {
        let (name, value) = match option.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (*option, None),
        };
        if !options.contains(&name) {
            return Err(format!("bench {benchmark} has no option {option:?}\n\n{USAGE}"));
        }
        let (value, after) = match (value, after.split_first()) {
            (Some(value), _) if !value.is_empty() => (value, after),
            (None, Some((value, after))) if !value.starts_with("--") => (*value, after),
            _ => return Err(format!("{name} needs a value\n\n{USAGE}")),
        };
        given.push((name, value));
        rest = after;
    }
    Ok(given)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_backup_parts_with_a_remote_store_need_no_vm() {
        assert!(!needs_vm("backup", &[("--only", "outage,slow-link")]));
        assert!(needs_vm("backup", &[("--only", "listing,full")]));
        assert!(needs_vm("backup", &[]));
        assert!(!needs_vm("firewall", &[("--only", "connections")]));
    }

    #[test]
    fn the_ceph_rows_need_no_vm_with_given_programs() {
        let given = ("--binaries", "bin");
        assert!(!needs_vm("failover", &[("--only", "ceph-overload"), given]));
        assert!(needs_vm("failover", &[("--only", "ceph-overload,agent"), given]));
        assert!(needs_vm("failover", &[("--only", "ceph-overload")]));
        assert!(needs_vm("failover", &[("--only", "ceph-guest-13"), given]));
    }

    #[test]
    fn qemu_is_searched_only_for_a_race_that_names_none() {
        assert!(needs_qemu("migration", &[("--peer", "multifd")]));
        for option in [("--qemu", "qemu"), ("--peer", "none"), ("--only", "none")] {
            assert!(!needs_qemu("migration", &[option]), "{option:?}");
        }
        assert!(needs_qemu("storage", &[]));
        assert!(needs_qemu("disk", &[]) && needs_qemu("net", &[]));
        assert!(!needs_qemu("vmm", &[]));
    }

    #[test]
    fn options_in_both_forms_pass_and_whatever_is_mistyped_is_named() {
        assert_eq!(check(&["migration"]), Ok(vec![]));
        assert_eq!(
            check(&["disk", "--runs", "1", "--json=x"]),
            Ok(vec![("--runs", "1"), ("--json", "x")])
        );
        assert!(check(&["migration", "--pairs", "3", "--only=idle,zipf"]).is_ok());
        for (words, named) in [
            (vec![], "usage"),
            (vec!["migrate"], "usage"),
            (vec!["migration", "--pair", "3"], "\"--pair\""),
            (vec!["vmm", "--pairs", "3"], "\"--pairs\""),
            (vec!["migration", "idle"], "\"idle\""),
            (vec!["migration", "--json"], "--json needs a value"),
            (vec!["migration", "--json="], "--json needs a value"),
            (
                vec!["migration", "--json", "--pairs", "3"],
                "--json needs a value",
            ),
        ] {
            let why = check(&words).unwrap_err();
            assert!(why.contains(named), "{words:?}: {why}");
        }
    }
}
