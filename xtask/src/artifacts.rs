//! Building the binaries, and where they lie.
//!
//! A chaos build and a plain one go to the same file names, so the chaos binaries are copied to `<target>/chaos-bin` right
//! after they were built. All tests are compiled with the chaos features: one graph of crates serves them and the binaries.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::Outcome;
use crate::setup::rocksdb_feature;
use crate::tool::{ask, cargo, show};

/// The packages that have the feature `chaos`: pause points and seeded bugs.
const CHAOS_PACKAGES: [&str; 5] = [
    "drover-controller",
    "drover-node-agent",
    "drover-vmm",
    "drover-state",
    "drover-storage",
];

/// A package and its binary.
type Daemon = (&'static str, &'static str);
const VMM: Daemon = ("drover-vmm", "drover-vmm");
const CTL: Daemon = ("drover-ctl", "ctl");
/// What the cluster tests and the benchmark of migrations start.
const DAEMONS: [Daemon; 3] = [
    ("drover-controller", "drover-controller"),
    ("drover-node-agent", "drover-agent"),
    VMM,
];

/// Cargo's words for the chaos features of the whole workspace, and for the RocksDB that this machine takes.
pub fn chaos_features() -> String {
    let chaos = CHAOS_PACKAGES.iter().map(|package| format!("{package}/chaos"));
    let features: Vec<String> = chaos.chain(rocksdb_feature().map(str::to_owned)).collect();
    features.join(",")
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

/// The plain binaries and the probe, as a user runs them.
pub struct Plain {
    /// The command line.
    pub ctl: PathBuf,
    /// The probe guest's kernel.
    pub probe: PathBuf,
}

/// Builds what the demo runs.
pub fn build_plain() -> Outcome<Plain> {
    // The whole workspace, as the tests are built: so that both share every dependency's build.
    show(
        cargo()
            .args(["build", "--workspace", "--bins"])
            .args(plain_features()),
    )?;
    let target = target_dir()?;
    Ok(Plain {
        ctl: target.join("debug/ctl"),
        probe: build_probe(&target)?,
    })
}

/// Builds the program that measures, as the tests build it, and the probe.
pub fn build_bench() -> Outcome<(PathBuf, PathBuf)> {
    // With a test, dependencies have the features that they have for the tests.
    let what = [
        "build",
        "--workspace",
        "--test",
        "smoke",
        "--bin",
        "drover-bench",
        "--features",
        &chaos_features(),
    ];
    show(cargo().args(what))?;
    let target = target_dir()?;
    Ok((target.join("debug/drover-bench"), build_probe(&target)?))
}

/// Builds the probe guest.
pub fn build_probe(target: &Path) -> Outcome<PathBuf> {
    show(cargo().args(["build", "-p", "drover-probe", "--profile", "guest"]))?;
    Ok(target.join("guest/probe"))
}

/// Builds the chaos binaries, puts them aside, and builds the probe.
pub fn build_chaos() -> Outcome<()> {
    let target = target_dir()?;
    // With the tests: what they need of dependencies is then built in once, not a second time without it.
    let what = [
        "build",
        "--workspace",
        "--bins",
        "--tests",
        "--features",
        &chaos_features(),
    ];
    show(cargo().args(what))?;
    let programs = [&DAEMONS[..], &[CTL]].concat();
    put_aside(&target.join("debug"), &target.join("chaos-bin"), &programs)?;
    build_probe(&target).map(|_| ())
}

/// Builds the programs as they are installed, or the VMM alone, and puts them aside; the folder where they are.
pub fn build_installed(vmm_alone: bool) -> Outcome<PathBuf> {
    let all = [&DAEMONS[..], &[CTL]].concat();
    let daemons: &[Daemon] = if vmm_alone { &[VMM] } else { &all };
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
