//! What a developer types: `cargo xtask demo | test | sim | chaos | bench | fuzz | dist | docs`.
//!
//! Every command begins with the set-up (`setup`): packages that are missing, whether `/dev/kvm` can be used. Then it builds
//! (`artifacts`) and does its work. It depends on almost nothing, so that it starts within seconds on a fresh machine.

mod artifacts;
mod bench;
mod chaos;
mod demo;
mod dist;
mod docs;
mod fuzz;
mod setup;
mod sim;
mod testing;
mod tool;
mod web;

use std::process::ExitCode;

const USAGE: &str = "\
usage: cargo xtask <command>

  demo                 a cluster on this machine, one VM, one live migration, and what the guest saw of it
    --keep             leaves the cluster running, and prints how to log in to its web console
    --linux            the guest is the distribution's Linux kernel, with a disk
    --emulate          emulates the hosts even where /dev/kvm can be used
  test                 formatting, unit and component tests, and the core of the cluster tests
  test --due           the suites that failed or have waited longest, for --minutes N; `test --status` has their last results
  test --all           all tests; `test --help` has the other selections
  sim                  real controllers and agents under simulated faults, 1,000 seeds; `sim --help` has the options
  chaos                random kill points during migrations, a thousand of them; `chaos --help` has the options
  chaos --hosts        hosts and controllers that are lost in all ways while VMs run on five hosts
  bench migration      one guest moved by us and by QEMU in turns, measured side by side; `bench` alone lists the options
  bench engine         the migration engine beside a plain TCP copy and the cipher alone, without KVM
  bench storage        moving disks and requests on Ceph beside QEMU, and a failover on Ceph
  bench backup         backups and restores beside restic and QEMU, and the cost of changed-block tracking
  bench failover       how long VMs are down after the loss of a host, and whether outages freeze them
  bench drain          how long it takes to empty a host
  bench maintenance    how often a maintenance run migrates each VM, and its overhead for each host
  bench api            how long REST reads take with many VMs and open event streams
  bench scale          three controllers with 1,000 simulated hosts and 20,000 VMs
  bench firmware       how long firmware takes to GRUB beside QEMU, and the blackout of a VM with a watched screen
  bench firewall       throughput under a firewall policy, and the blackout of a VM with 50,000 connections
  bench limits         how closely a disk and a NIC keep to their I/O limits
  bench vmm|disk|net   a VMM's start and memory, its disk's requests, its NIC's frames, beside QEMU's
  fuzz [seconds]       fuzzes every decoder, 60 seconds a target by default; --short: 2 seconds, unoptimised
  docs                 the manual as a searchable site in target/docs/site, with mdBook; --check only checks its pages
  docs --screenshots   retakes the pictures of the web console; --binaries DIR uses programs that are built already
  dist                 Debian packages, in target/dist or --out DIR; --binaries DIR packs programs that are built already,
                       --revision N numbers another build of the same version, --verify installs them on a minimal Debian 12 and 13";

/// What ends a command early: one sentence for a person.
type Outcome<T> = Result<T, String>;

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let done = match words.as_slice() {
        ["--help"] | ["demo", "--help"] => {
            println!("{USAGE}");
            Ok(())
        }
        ["demo", rest @ ..] => demo::run(rest),
        ["test", rest @ ..] => match testing::run(rest) {
            // Its last line is the count of the tests, so nothing is printed after it.
            Ok(false) => return ExitCode::FAILURE,
            done => done.map(drop),
        },
        // For the test runner, which probes an emulated host with it.
        ["missing"] => {
            testing::print_missing();
            Ok(())
        }
        ["sim", rest @ ..] => match sim::run(rest) {
            // Its last line is the summary.
            Ok(false) => return ExitCode::FAILURE,
            done => done.map(drop),
        },
        ["chaos", rest @ ..] => chaos::run(rest),
        ["bench", rest @ ..] => bench::run(rest),
        ["dist", rest @ ..] => dist::run(rest),
        ["docs", rest @ ..] => docs::run(rest),
        ["fuzz", rest @ ..] => fuzz::run(rest),
        _ => Err(USAGE.to_owned()),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("{why}");
            ExitCode::FAILURE
        }
    }
}
