//! Fuzzing with the cargo-fuzz project `chaos-tests/fuzz`. The ordinary tests replay its corpora; this looks for new inputs.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Outcome;
use crate::artifacts::target_dir;
use crate::setup::{Need, prepare};
use crate::tool::{ROOT, ask, cargo, show};

/// The release of cargo-fuzz that is installed into the target folder.
const CARGO_FUZZ: &str = "cargo-fuzz@0.13.2";
const DEFAULT_S: u64 = 60;
const SHORT_S: u64 = 2;
/// The folders that hold a corpus for each of their targets.
const CORPORA: [&str; 4] = [
    "controller/screen/fuzz/corpus",
    "ctl/fuzz/corpus",
    "migration/fuzz/corpus",
    "vmm/fuzz/corpus",
];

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
    let project = Path::new(ROOT).join("chaos-tests/fuzz");
    // The targets get the product's versions of all crates.
    std::fs::copy(Path::new(ROOT).join("Cargo.lock"), project.join("Cargo.lock"))
        .map_err(|error| format!("copying Cargo.lock to {}: {error}", project.display()))?;
    // The sanitizer coverage that cargo-fuzz asks for is a nightly option; the compiler is the pinned stable one.
    let cargo_fuzz = |subcommand: &str| {
        let mut command = Command::new(&program);
        command
            .env("RUSTC_BOOTSTRAP", "1")
            .env("CARGO_TARGET_DIR", folder.join("target"));
        command.args([subcommand, "--fuzz-dir"]).arg(&project);
        command
    };
    let mut options = vec!["--sanitizer", "none"];
    options.extend(is_short.then_some("--dev"));
    show(cargo_fuzz("build").args(&options))?;
    for target in ask(&mut cargo_fuzz("list"))?.split_whitespace() {
        let mut command = cargo_fuzz("run");
        command.args(&options).arg(target);
        if is_short {
            // libFuzzer saves new inputs in the first folder. A test must not change the working tree.
            let found = folder.join("corpus").join(target);
            std::fs::create_dir_all(&found).map_err(|error| format!("{}: {error}", found.display()))?;
            command.arg(found);
        }
        command.arg(corpus(target)?);
        show(command.arg("--").arg(format!("-max_total_time={seconds}")))?;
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

fn corpus(target: &str) -> Outcome<PathBuf> {
    let mut folders = CORPORA
        .iter()
        .map(|corpora| Path::new(ROOT).join(corpora).join(target));
    folders
        .find(|folder| folder.is_dir())
        .ok_or_else(|| format!("the fuzz target {target} has no corpus in {}", CORPORA.join(", ")))
}
