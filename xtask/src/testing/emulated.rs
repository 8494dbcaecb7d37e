//! Runs a test in a host of its own that QEMU emulates (`drover-emulated-host`), where it has KVM and is root.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use drover_capabilities::Capability;

use super::binaries::{Test, property_seed};
use super::job::{Job, Load};
use super::process::Exited;
use super::released;
use super::suites::minutes;
use super::summary::TestResult;
use crate::Outcome;

/// Programs that tests and daemons call, where this machine has them: busybox's are not enough.
const TOOLS: [&str; 8] = [
    "ip", "bridge", "tc", "nft", "mke2fs", "blkid", "qemu-img", "qemu-nbd",
];
/// The folders in which [`TOOLS`] are searched.
const TOOL_FOLDERS: [&str; 4] = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// What packages' tests start, in the target folder.
const PROGRAMS: [(&str, &[&str]); 4] = [
    ("drover-bench", &["chaos-bin", "debug/drover-bench"]),
    ("drover-chaos-cluster", &["chaos-bin"]),
    (
        "drover-ctl",
        &[
            "debug/ctl",
            "debug/drover-agent",
            "debug/drover-controller",
            "debug/drover-vmm",
        ],
    ),
    ("drover-vmm", &["debug/drover-vmm"]),
];
const PROBE: &str = "guest/probe";

const HOST_MEMORY_MIB: &str = "3072";
/// The timeout of a test, with the start of its host.
const TIMEOUT: Duration = minutes(45);

/// Begins each line of `xtask missing`.
const MISSING: &str = "missing: ";

/// Runs a test in its package's folder; the arguments are the binary, the folder, the test's name and xtask. If the test
/// skips itself, xtask probes the host.
const SCRIPT: &str = r#"
mkdir -p "$2" && cd "$2" || exit
set -o pipefail
CARGO=/bin/true CARGO_MANIFEST_DIR="$2" DROVER_TEST_SLOWDOWN=5 "$1" --exact "$3" --nocapture 2>&1 | tee /tmp/output || exit
if grep -q SKIPPED /tmp/output; then "$4" missing; fi
"#;

/// Prints the capabilities that this machine lacks.
pub fn print_missing() {
    for capability in Capability::ALL {
        if let Some(reason) = capability.missing() {
            println!("{MISSING}{}: {reason}", capability.name());
        }
    }
}

/// The job that runs `test` in an emulated host. `target` is cargo's target folder.
pub fn job<'a>(target: &'a Path, test: &'a Test) -> Job<'a> {
    let job = Job::new(
        &format!("emulated {}", test.id),
        Load::Processor,
        move |slot| match command(target, test)
            .and_then(|command| slot.run(&command, TIMEOUT))
            .and_then(Exited::test_success)
        {
            Ok(output) => TestResult::of_output(&output, |capability| {
                output.contains(&format!("\n{MISSING}{}:", capability.name()))
            }),
            Err(why) => TestResult::Failed(why),
        },
    );
    job.needing(&[Capability::EmulatedHost])
}

fn command(target: &Path, test: &Test) -> Outcome<Command> {
    let release = released::offered_for(test).map(released::provide).transpose()?;
    let xtask = target.join("debug/xtask");
    let mut command = Command::new(target.join("debug/drover-emulated-host"));
    command.args(["run", "--memory", HOST_MEMORY_MIB]);
    // The fixed timeouts of controllers and agents do not hold when six of them share an emulated processor.
    if test.binary.package == "drover-chaos-cluster" {
        command.arg("--count-instructions");
    }
    for file in files(target, test).iter().chain([&xtask]) {
        command.arg("--copy").arg(file);
    }
    let (name, seed) = property_seed();
    let mut variables = vec![format!("{name}={seed}")];
    if let Some(folder) = release {
        command.arg("--copy").arg(folder.join("drover-vmm"));
        variables.push(format!("DROVER_RELEASED={}", folder.display()));
    }
    command.args(["--", "/bin/env"]).args(variables);
    command.args(["/bin/sh", "-c", SCRIPT, "sh"]);
    command.args([&test.binary.program, &test.binary.folder]);
    command.arg(&test.name).arg(xtask);
    Ok(command)
}

/// The files that the test needs in the host.
fn files(target: &Path, test: &Test) -> BTreeSet<PathBuf> {
    let mut files = BTreeSet::from([target.join(PROBE), test.binary.program.clone()]);
    let programs = PROGRAMS
        .iter()
        .filter(|(package, _)| *package == test.binary.package);
    files.extend(programs.flat_map(|(_, paths)| paths.iter().map(|path| target.join(path))));
    files.extend(TOOLS.iter().filter_map(|tool| {
        let mut places = TOOL_FOLDERS.iter().map(|folder| Path::new(folder).join(tool));
        places.find(|place| place.exists())
    }));
    files
}
