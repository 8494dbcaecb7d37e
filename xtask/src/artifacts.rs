//! Building the binaries, and where they lie.
//!
//! The demo and the tests are compiled with the same features, `chaos` included, so that each crate is compiled once for both.
//! Any other `cargo build` writes to the same file names, so the tests' programs are copied to `<target>/chaos-bin`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::setup::rocksdb_feature;
use crate::tool::{ask, cargo, show};
use crate::{Outcome, web};

/// The packages that have the feature `chaos`: pause points and seeded bugs.
const CHAOS_PACKAGES: [&str; 6] = [
    "drover-controller",
    "drover-ctl",
    "drover-node-agent",
    "drover-vmm",
    "drover-state",
    "drover-storage",
];

/// A package and its binary.
type Daemon = (&'static str, &'static str);
const VMM: Daemon = ("drover-vmm", "drover-vmm");
const CTL: Daemon = ("drover-ctl", "ctl");
const CONTROLLER: Daemon = ("drover-controller", "drover-controller");
const AGENT: Daemon = ("drover-node-agent", "drover-agent");
const BACKUP: Daemon = ("drover-backup", "drover-backup");
const SCALE: Daemon = ("drover-scale", "drover-scale");
/// What the cluster tests and the benchmark of migrations start.
const DAEMONS: [Daemon; 3] = [CONTROLLER, AGENT, VMM];

/// The smallest test binary. Building any test gives all dependencies the features that they have for the tests.
const ANY_TEST: [&str; 2] = ["--test", "points"];

/// A cargo command for the whole workspace, with the chaos features and the RocksDB that this machine takes.
pub fn workspace(subcommand: &str) -> Command {
    let chaos = CHAOS_PACKAGES.map(|package| format!("{package}/chaos"));
    let mut cargo = cargo();
    cargo.args([subcommand, "--workspace", "--features", &chaos.join(",")]);
    cargo.args(plain_features());
    cargo
}

/// Builds only these programs, as the tests build them.
fn build_programs(names: impl IntoIterator<Item = &'static str>) -> Outcome<()> {
    let programs = names.into_iter().flat_map(|name| ["--bin", name]);
    show(workspace("build").args(programs).args(ANY_TEST))
}

/// The names of the daemons and of `ctl`.
fn product() -> impl Iterator<Item = &'static str> {
    DAEMONS.into_iter().chain([CTL]).map(|(_, name)| name)
}

/// Cargo's arguments for a build as users have it, with the RocksDB that this machine takes.
pub fn plain_features() -> impl Iterator<Item = &'static str> {
    rocksdb_feature()
        .into_iter()
        .flat_map(|feature| ["--features", feature])
}

/// The folder that cargo builds into, wherever it was moved to.
pub fn target_dir() -> Outcome<PathBuf> {
    let text = ask(cargo().args(["metadata", "--no-deps", "--offline", "--format-version", "1"]))?;
    let metadata: Value = serde_json::from_str(&text).map_err(|error| format!("cargo metadata: {error}"))?;
    metadata["target_directory"]
        .as_str()
        .map(PathBuf::from)
        .ok_or_else(|| "cargo metadata names no target folder".into())
}

/// The programs that the demo starts; `ctl` finds the daemons beside itself.
pub struct Plain {
    /// The command line.
    pub ctl: PathBuf,
    /// The probe guest's kernel.
    pub probe: PathBuf,
}

/// Builds what the demo runs, and on request the worker that gives its cluster a backup store.
pub fn build_plain(with_backups: bool) -> Outcome<Plain> {
    web::build()?;
    build_programs(product().chain(with_backups.then_some(BACKUP.1)))?;
    let target = target_dir()?;
    Ok(Plain {
        ctl: target.join("debug/ctl"),
        probe: build_probe(&target)?,
    })
}

/// Builds the program that measures, as the tests build it.
pub fn build_bench() -> Outcome<PathBuf> {
    build_programs(["drover-bench"])?;
    Ok(target_dir()?.join("debug/drover-bench"))
}

/// Builds the benchmark of the migration engine, which needs only the VMM's dependencies, and puts it aside.
pub fn build_engine_bench() -> Outcome<PathBuf> {
    let (package, name) = (VMM.0, "engine");
    show(cargo().args(["build", "--release", "-p", package, "--example", name]))?;
    let target = target_dir()?;
    let aside = target.join("bench-bin");
    put_aside(&target.join("release/examples"), &aside, &[(package, name)])?;
    Ok(aside.join(name))
}

/// Builds the probe guest.
pub fn build_probe(target: &Path) -> Outcome<PathBuf> {
    show(cargo().args(["build", "-p", "drover-probe", "--profile", "guest"]))?;
    Ok(target.join("guest/probe"))
}

/// Builds the programs of the runs with random failures.
pub fn build_chaos() -> Outcome<()> {
    build_programs(product().chain([BACKUP.1, "drover-soak", "drover-losses"]))?;
    finish_chaos_build(&target_dir()?)
}

/// Puts the chaos binaries aside that were just built, and builds the probe.
pub fn finish_chaos_build(target: &Path) -> Outcome<()> {
    let programs = [&DAEMONS[..], &[CTL, BACKUP]].concat();
    put_aside(&target.join("debug"), &target.join("chaos-bin"), &programs)?;
    build_probe(target).map(drop)
}

/// Builds the programs as they are installed, or the VMM alone, and puts them aside; the folder where they are.
pub fn build_installed(vmm_alone: bool) -> Outcome<PathBuf> {
    let all = [&DAEMONS[..], &[CTL, BACKUP]].concat();
    build_release(&all, if vmm_alone { &[VMM] } else { &all })
}

/// Like [`build_installed`], for the backup worker, and on request the VMM.
pub fn build_backup(with_vmm: bool) -> Outcome<PathBuf> {
    let programs: &[Daemon] = if with_vmm { &[VMM, BACKUP] } else { &[BACKUP] };
    build_release(&[&DAEMONS[..], &[CTL, BACKUP]].concat(), programs)
}

/// Like [`build_installed`], for `drover-scale` and the programs that it starts.
pub fn build_scale() -> Outcome<PathBuf> {
    build_release(
        &[&DAEMONS[..], &[CTL, BACKUP, SCALE]].concat(),
        &[CONTROLLER, AGENT, CTL, SCALE],
    )
}

fn build_release(all: &[Daemon], daemons: &[Daemon]) -> Outcome<PathBuf> {
    // Always with the features of all packages, so that no dependency is built twice.
    let packages = all.iter().flat_map(|(package, _)| ["-p", package]);
    let programs = daemons.iter().flat_map(|(_, name)| ["--bin", name]);
    show(
        cargo()
            .args(["build", "--release"])
            .args(packages)
            .args(programs)
            .args(plain_features()),
    )?;
    let target = target_dir()?;
    let aside = target.join("bench-bin");
    put_aside(&target.join("release"), &aside, daemons)?;
    Ok(aside)
}

/// Copies daemons that were just built to a folder of their own, where no later build touches them.
fn put_aside(built: &Path, aside: &Path, daemons: &[Daemon]) -> Outcome<()> {
    fs::create_dir_all(aside).map_err(|error| format!("{}: {error}", aside.display()))?;
    for (_, name) in daemons {
        let (from, to) = (built.join(name), aside.join(name));
        // A running old copy keeps its file: the new one takes the name only.
        let staged = aside.join(format!("{name}.new"));
        fs::copy(&from, &staged)
            .and_then(|_| fs::rename(&staged, &to))
            .map_err(|error| format!("copying {} to {}: {error}", from.display(), to.display()))?;
    }
    Ok(())
}
