//! `cargo xtask sim`: builds the simulator with optimisation, and passes the arguments on.

use std::path::PathBuf;
use std::process::Command;

use crate::Outcome;
use crate::artifacts::target_dir;
use crate::setup::{Need, prepare, rocksdb_feature};
use crate::tool::{cargo, command, show};

/// The command that builds it.
pub fn build() -> Command {
    let mut cargo = cargo();
    cargo.args([
        "build",
        "--profile",
        "sim",
        "--package",
        "drover-sim",
        "--features",
        "chaos",
    ]);
    if rocksdb_feature().is_some() {
        cargo.args(["--features", "drover-storage/bundled-rocksdb"]);
    }
    cargo
}

/// Where [`build`] puts it.
pub fn program() -> Outcome<PathBuf> {
    Ok(target_dir()?.join("sim/drover-sim"))
}

/// Runs it; returns whether all rules held.
pub fn run(words: &[&str]) -> Outcome<bool> {
    prepare(Need::Building)?;
    show(&mut build())?;
    let status = command(program()?, words).status();
    Ok(status
        .map_err(|error| format!("drover-sim cannot be started: {error}"))?
        .success())
}
