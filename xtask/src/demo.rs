//! `cargo xtask demo`: a whole cluster on this machine, one VM, one live migration, and what the guest saw of it.
//!
//! The guest is the probe (`probe`) or a stock Linux kernel (`linux`). The hosts are emulated if this machine's KVM cannot run it.

mod cluster;
mod guard;
mod linux;
mod migration;
mod probe;
mod shell;

use std::path::Path;

pub use self::cluster::{Cluster, START_TIMEOUT};
use self::probe::Guest;
use crate::Outcome;
use crate::artifacts::build_plain;
use crate::setup::{Need, kvm_problem, prepare};

/// Explains the times of a cluster with emulated hosts.
pub const EMULATION_NOTE: &str =
    "The hosts are emulated: a blackout of seconds comes from the emulation. With KVM it is milliseconds.";

/// The command line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Options {
    /// Use the development cluster in its default folder, and leave it running.
    keep: bool,
    /// Boot Linux instead of the probe guest.
    linux: bool,
    /// Emulate the hosts even if KVM works.
    emulate: bool,
}

impl Options {
    fn parse(words: &[&str]) -> Outcome<Self> {
        let mut options = Self::default();
        for word in words {
            match *word {
                "--keep" => options.keep = true,
                "--linux" => options.linux = true,
                "--emulate" => options.emulate = true,
                _ => return Err("usage: cargo xtask demo [--keep] [--linux] [--emulate]".to_owned()),
            }
        }
        Ok(options)
    }
}

/// Runs the demo with the options in `words`. Its last line begins with `ok` if it succeeded.
pub fn run(words: &[&str]) -> Outcome<()> {
    let mut options = Options::parse(words)?;
    if let Some(problem) = kvm_problem().or_else(|| options.linux.then(stock_kernel_problem)?) {
        eprintln!("{problem} The demo's hosts are emulated instead.");
        options.emulate = true;
    }
    prepare(if options.emulate {
        Need::Emulation
    } else {
        Need::Demo
    })?;
    let plain = build_plain(options.keep)?;
    let result = if options.keep {
        let cluster = Cluster::kept(plain);
        let result = play(&cluster, options)
            .map_err(|error| format!("{error}\nTo stop the cluster: {}", cluster.stop_command()))?;
        println!("\n{}", cluster.instructions()?);
        result
    } else {
        // Removed before the result is printed, which must be the last line.
        let cluster = Cluster::temporary(plain)?;
        play(&cluster, options)?
    };
    println!("\n{result}");
    Ok(())
}

/// Why this machine's KVM cannot boot the Linux guest; `None` if it can.
pub fn stock_kernel_problem() -> Option<String> {
    let problem = "This machine's KVM (kvm_pvm) cannot boot a stock Linux kernel.";
    Path::new("/sys/module/kvm_pvm")
        .exists()
        .then(|| problem.to_owned())
}

/// Returns the demo's last lines.
fn play(cluster: &Cluster, options: Options) -> Outcome<String> {
    let emulated = cluster.up(options.emulate, options.linux || options.keep)?;
    let result = match options {
        Options { linux: true, .. } => linux::play(cluster),
        Options { keep: true, .. } => probe::play(cluster, &Guest::CALM),
        _ if emulated => probe::play(cluster, &Guest::BUSY_EMULATED),
        _ => probe::play(cluster, &Guest::BUSY),
    }?;
    Ok(if emulated {
        format!("{EMULATION_NOTE}\nok: {result}")
    } else {
        format!("ok: {result}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_come_in_any_order_and_unknown_ones_are_rejected() {
        let both = Options {
            keep: true,
            linux: true,
            emulate: false,
        };
        assert_eq!(Options::parse(&["--linux", "--keep"]), Ok(both));
        assert!(Options::parse(&["--kep"]).is_err_and(|error| error.contains("--keep")));
    }
}
