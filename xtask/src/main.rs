//! What a developer types: `cargo xtask demo | test [part] | chaos | bench | fuzz | dist`.
//!
//! Every command begins with the set-up (`setup`): packages that are missing, whether `/dev/kvm` can be used. Then it builds
//! (`artifacts`) and does its work. It depends on almost nothing, so that it starts within seconds on a fresh machine.

mod artifacts;
mod bench;
mod binaries;
mod chaos;
mod demo;
mod dist;
mod emulated;
mod emulated_core;
mod emulated_host;
mod follow;
mod fuzz;
mod runner;
mod seeded;
mod setup;
mod suites;
mod summary;
mod tool;
mod web;

use std::process::ExitCode;

use emulated::Wanted;
use suites::TestSuite;

const USAGE: &str = "\
usage: cargo xtask <command>

  demo [--emulate]     a cluster on this machine, one VM, one live migration, and what the guest saw of it;
                       its hosts are emulated where /dev/kvm cannot be used, or where that is asked for
  test                 everything: formatting, lints, unit and property tests, cluster tests, seeded bugs, a Linux guest
  test unit            unit and property tests of every crate
  test cluster         real processes and KVM guests in network namespaces, broken at every step
  test seeded-bugs     puts each deliberate mistake in and expects its test to fail
  test linux-guest     a stock Debian kernel, migrated inside an emulated host
  test upgrade         a cluster of the released version, built if need be, is upgraded while its guests move
  test cloud-image     a whole Debian cloud image there, with its cloud-init; not part of `test`
  test --emulated NAME the tests with VMs that have NAME in their names, in a host that QEMU emulates: needs no /dev/kvm;
                       without NAME those that `test` runs there on a machine that has none
  test lint            formatting, clippy, the documentation's links
  test web             the web console: types, lints, units, its build, its pages in a browser
  test operators       REST, browser, single sign-on and monitoring against a real cluster
  test fuzz            as `fuzz`, ten seconds a target
  chaos                random kill points during migrations, a thousand of them; `chaos --help` has the options
  chaos --hosts        hosts and controllers that are lost in all ways while VMs run on five hosts
  bench migration      one guest moved by us and by QEMU in turns, measured side by side; docs/bench.md has the options
  bench failover       how long VMs are down after the loss of a host, and the API after the loss of the leader
  bench drain          how long it takes to empty a host
  bench api            how long REST reads take with many VMs and open event streams
  bench vmm|disk|net   a VMM's start and memory, its disk's requests, its NIC's frames, beside QEMU's
  fuzz [seconds]       fuzzes every decoder, 60 seconds a target by default (needs cargo-fuzz)
  dist                 Debian packages, in target/dist or --out DIR; --binaries DIR packs programs that are built already,
                       --revision N numbers another build of the same version, --verify installs them on a minimal Debian 12 and 13";

/// What ends a command early: one sentence for a person.
type Outcome<T> = Result<T, String>;

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let done = match words.as_slice() {
        ["demo"] => demo::run(false),
        ["demo", "--emulate"] => demo::run(true),
        // What says how the tests went is its last line, the count.
        ["test"] => return verdict(suites::run_all()),
        ["test", "--emulated", rest @ ..] if rest.len() < 2 => {
            let wanted = rest.first().map_or(Wanted::Core, |name| Wanted::Named(name));
            return verdict(suites::run(&[TestSuite::Emulated(wanted)]));
        }
        ["test", "fuzz"] => fuzz::run(10),
        ["test", part] => match TestSuite::parse(part) {
            Some(part) => return verdict(suites::run(&[part])),
            None => Err(format!("there is no part {part:?} of the tests\n\n{USAGE}")),
        },
        ["chaos", rest @ ..] => chaos::run(rest),
        ["bench", rest @ ..] => bench::run(rest),
        ["dist", rest @ ..] => dist::run(rest),
        ["fuzz"] => fuzz::run(60),
        ["fuzz", seconds] => match seconds.parse() {
            Ok(seconds) => fuzz::run(seconds),
            Err(_) => Err(format!("{seconds:?} is not a number of seconds\n\n{USAGE}")),
        },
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

fn verdict(good: bool) -> ExitCode {
    if good {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
