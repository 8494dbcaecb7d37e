//! Fuzzing: every folder `fuzz` with a manifest is a cargo-fuzz project. Its corpora are replayed by the ordinary tests; this
//! looks for new inputs.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Outcome;
use crate::artifacts::target_dir;
use crate::setup::{Need, prepare};
use crate::tool::{ROOT, ask, cargo, show};

/// The release of cargo-fuzz that is installed into the target folder.
const CARGO_FUZZ: &str = "cargo-fuzz@0.13.2";
const DEFAULT_S: u64 = 60;
const SHORT_S: u64 = 5;

/// Fuzzes every target; `words` are those after `fuzz`.
pub fn run(words: &[&str]) -> Outcome<()> {
    let is_short = words == ["--short"];
    let seconds = match words {
        [] => Some(DEFAULT_S),
        _ if is_short => Some(SHORT_S),
        [seconds] => seconds.parse().ok().filter(|seconds| *seconds > 0),
        _ => None,
    };
    let seconds = seconds.ok_or_else(|| {
        format!(
            "fuzz {}: expected a number of seconds, or --short",
            words.join(" ")
        )
    })?;
    prepare(Need::Building)?;
    let folder = target_dir()?.join("fuzz");
    let program = install(&folder)?;
    let projects = projects(Path::new(ROOT));
    if projects.is_empty() {
        return Err("no folder `fuzz` holds a Cargo.toml".to_owned());
    }
    for project in projects {
        // The sanitizer coverage that cargo-fuzz asks for is a nightly option; the compiler is the pinned stable one.
        let cargo_fuzz = |subcommand: &str| {
            let mut command = Command::new(&program);
            command
                .env("RUSTC_BOOTSTRAP", "1")
                .env("CARGO_TARGET_DIR", folder.join("target"));
            command.args([subcommand, "--fuzz-dir"]).arg(&project);
            command
        };
        for target in ask(&mut cargo_fuzz("list"))?.split_whitespace() {
            let mut command = cargo_fuzz("run");
            command.args(["--sanitizer", "none", target]);
            if is_short {
                // libFuzzer saves new inputs in the first folder. A test must not change the working tree.
                let found = folder.join("corpus").join(target);
                std::fs::create_dir_all(&found).map_err(|error| format!("{}: {error}", found.display()))?;
                command
                    .arg("--dev")
                    .arg(found)
                    .arg(project.join("corpus").join(target));
            }
            show(command.arg("--").arg(format!("-max_total_time={seconds}")))?;
        }
    }
    Ok(())
}

/// Installs cargo-fuzz below `folder` unless it is there, and returns its path.
fn install(folder: &Path) -> Outcome<PathBuf> {
    let program = folder.join("bin/cargo-fuzz");
    if !program.exists() {
        show(
            cargo()
                .args(["install", "--debug", "--locked", CARGO_FUZZ, "--root"])
                .arg(folder),
        )?;
    }
    Ok(program)
}

/// The cargo-fuzz projects at most three folders down.
fn projects(root: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let folders = |dir: &Path| -> Vec<PathBuf> {
        let Ok(entries) = std::fs::read_dir(dir) else {
            return Vec::new();
        };
        entries
            .flatten()
            .map(|entry| entry.path())
            .filter(|path| path.is_dir())
            .collect()
    };
    let parts = folders(root);
    let inner: Vec<PathBuf> = parts.iter().flat_map(|part| folders(part)).collect();
    for part in std::iter::once(root.to_owned()).chain(parts).chain(inner) {
        let fuzz = part.join("fuzz");
        if fuzz.join("Cargo.toml").exists() {
            found.push(fuzz);
        }
    }
    found.sort();
    found
}
