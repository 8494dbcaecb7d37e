//! What needs Python's packages: its lints, and the suites `operators`, `notify`, `firmware-*`, `guests`,
//! `backup-linux`, `fio`, `firewall-linux` and `redfish-*`, which pytest runs.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use drover_capabilities::Capability;

use super::Context;
use super::job::{Job, Load, Results};
use super::leftovers::Scratch;
use super::process::{Exited, Slot};
use super::suites::minutes;
use super::summary::TestResult;
use crate::tool::{ROOT, ask, command};
use crate::{Outcome, web};

const OPERATORS: &str = "chaos-tests/operators";
const NOTIFY: &str = "chaos-tests/notify";
const FIRMWARE: &str = "chaos-tests/firmware";
const REDFISH: &str = "chaos-tests/redfish";
const SETTINGS: &str = "chaos-tests/operators/pyproject.toml";

/// Each lint's name among the tests, and its module with arguments.
const LINTS: [(&str, &[&str]); 3] = [
    (
        "Python: formatting (ruff)",
        &["ruff", "format", "--check", "--no-cache", "--config", SETTINGS],
    ),
    (
        "Python: lints (ruff)",
        &["ruff", "check", "--no-cache", "--config", SETTINGS],
    ),
    (
        "Python: types (mypy)",
        &[
            "mypy",
            "--config-file",
            SETTINGS,
            "deploy",
            OPERATORS,
            NOTIFY,
            FIRMWARE,
            REDFISH,
        ],
    ),
];

/// A virtual environment in the target folder, with the packages of `requirements.txt`.
struct Environment {
    target: PathBuf,
    home: PathBuf,
}

impl Environment {
    /// Makes it, unless it has these very packages.
    fn prepare(target: &Path) -> Outcome<Self> {
        static PREPARING: Mutex<()> = Mutex::new(());
        let _guard = PREPARING.lock().unwrap_or_else(PoisonError::into_inner);
        let environment = Self {
            home: target.join("python"),
            target: target.to_owned(),
        };
        let list = Path::new(ROOT).join(OPERATORS).join("requirements.txt");
        let wanted = read(&list)?;
        let installed = environment.home.join("installed");
        let is_current = read(&installed).is_ok_and(|found| found == wanted);
        // The interpreter is a link, which an upgrade of the system may have broken.
        if !is_current || ask(&mut environment.module(&["pytest", "--version"])).is_err() {
            ask(command("python3", &["-m", "venv", "--clear"]).arg(&environment.home))?;
            ask(environment
                .module(&["pip", "install", "--quiet", "--requirement"])
                .arg(list))?;
            fs::write(&installed, wanted).map_err(|error| format!("{}: {error}", installed.display()))?;
        }
        Ok(environment)
    }

    fn module(&self, words: &[&str]) -> Command {
        let mut python = command(self.home.join("bin/python"), &["-m"]);
        python
            .args(words)
            .current_dir(ROOT)
            .env("CARGO_TARGET_DIR", &self.target)
            .env("MYPY_CACHE_DIR", self.home.join("mypy"));
        python
    }
}

fn read(path: &Path) -> Outcome<String> {
    fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
}

/// Checks all Python of the repository.
pub fn lints(context: &Context) -> impl Iterator<Item = Job<'_>> {
    LINTS.into_iter().map(move |(id, words)| {
        let lint = move || Ok(Environment::prepare(&context.target)?.module(words));
        Job::command(id, Load::Light, minutes(10), lint).needing(&[Capability::Python])
    })
}

/// The suite `operators`, with the programs that have been built.
pub fn operators(context: &Context) -> Vec<Job<'_>> {
    let run = Pytest {
        suite: "operators",
        folder: OPERATORS,
        selection: "",
        timeout: minutes(30),
    };
    vec![run.job(context, Load::Guest).needing(&[Capability::Python])]
}

pub fn notify(context: &Context) -> Vec<Job<'_>> {
    let run = Pytest {
        suite: "notify",
        folder: NOTIFY,
        selection: "",
        timeout: minutes(20),
    };
    let needs = &[Capability::Python, Capability::Openssl, Capability::Restic];
    vec![run.job(context, Load::Cluster).needing(needs)]
}

pub fn firmware_bios(context: &Context) -> Vec<Job<'_>> {
    firmware(context, "firmware-bios", FIRMWARE, "test_bios.py", minutes(30))
}

/// It takes all other files, so that no test is left out. The installer's test thus shares its cluster.
pub fn firmware_uefi(context: &Context) -> Vec<Job<'_>> {
    let others =
        "not (test_bios.py or test_guests_ or test_backup_linux.py or test_fio.py or test_firewall.py)";
    firmware(context, "firmware-uefi", FIRMWARE, others, minutes(45))
}

/// The files `test_guests_*.py`. Their VMs have NICs, for which hosts that are not emulated need root.
pub fn guests(context: &Context) -> Vec<Job<'_>> {
    let run = Pytest {
        suite: "guests",
        folder: FIRMWARE,
        selection: "test_guests_",
        timeout: minutes(45),
    };
    let needs = &[
        Capability::Python,
        Capability::EmulatedHost,
        Capability::FirmwareGuests,
        Capability::Nft,
        Capability::Root,
    ];
    vec![run.job(context, Load::Processor).needing(needs)]
}

pub fn backup_linux(context: &Context) -> Vec<Job<'_>> {
    with_backup_store(context, "backup-linux", "test_backup_linux.py")
}

pub fn fio(context: &Context) -> Vec<Job<'_>> {
    with_backup_store(context, "fio", "test_fio.py")
}

pub fn firewall_linux(context: &Context) -> Vec<Job<'_>> {
    let run = Pytest {
        suite: "firewall-linux",
        folder: FIRMWARE,
        selection: "test_firewall.py",
        timeout: minutes(30),
    };
    let needs = &[
        Capability::Python,
        Capability::EmulatedHost,
        Capability::FirmwareGuests,
        Capability::Mke2fs,
        Capability::Nft,
    ];
    vec![run.job(context, Load::Processor).needing(needs)]
}

fn with_backup_store<'a>(context: &'a Context, suite: &'static str, selection: &'static str) -> Vec<Job<'a>> {
    let run = Pytest {
        suite,
        folder: FIRMWARE,
        selection,
        timeout: minutes(30),
    };
    let needs = &[
        Capability::Python,
        Capability::EmulatedHost,
        Capability::FirmwareGuests,
        Capability::Mke2fs,
        Capability::Nft,
        Capability::Rclone,
        Capability::Restic,
    ];
    vec![run.job(context, Load::Processor).needing(needs)]
}

pub fn redfish_cluster(context: &Context) -> Vec<Job<'_>> {
    let run = Pytest {
        suite: "redfish-cluster",
        folder: REDFISH,
        selection: "not test_boot.py",
        timeout: minutes(30),
    };
    vec![
        run.job(context, Load::Guest)
            .needing(&[Capability::Python, Capability::Openssl]),
    ]
}

pub fn redfish_boot(context: &Context) -> Vec<Job<'_>> {
    firmware(context, "redfish-boot", REDFISH, "test_boot.py", minutes(30))
}

fn firmware<'a>(
    context: &'a Context,
    suite: &'static str,
    folder: &'static str,
    selection: &'static str,
    timeout: Duration,
) -> Vec<Job<'a>> {
    let run = Pytest {
        suite,
        folder,
        selection,
        timeout,
    };
    let needs = &[
        Capability::Python,
        Capability::EmulatedHost,
        Capability::FirmwareGuests,
    ];
    vec![run.job(context, Load::Processor).needing(needs)]
}

/// One run of pytest.
struct Pytest {
    suite: &'static str,
    folder: &'static str,
    /// The expression for pytest's option `-k`; empty: all tests of the folder.
    selection: &'static str,
    timeout: Duration,
}

impl Pytest {
    fn job(self, context: &Context, load: Load) -> Job<'_> {
        Job::of_several(self.suite, load, move |slot| {
            pytest(&self, context, slot)
                .unwrap_or_else(|why| vec![(self.suite.to_owned(), TestResult::Failed(why))])
        })
    }
}

/// An error is a failure that is no test's.
fn pytest(run: &Pytest, context: &Context, slot: &Slot) -> Outcome<Results> {
    let environment = Environment::prepare(&context.target)?;
    if Capability::NewNode.missing().is_none() {
        web::install_all()?;
    }
    let file = environment.home.join(format!("{}.json", run.suite));
    // Those of an earlier run must not count.
    fs::write(&file, "{}").map_err(|error| format!("{}: {error}", file.display()))?;
    let mut pytest = environment.module(&["pytest", run.folder, "-k", run.selection]);
    // pytest keeps its default temporary folder after a run.
    let scratch = Scratch::create()?;
    pytest.arg("--basetemp").arg(scratch.path().join("pytest"));
    web::keep_playwright_cache(&mut pytest).env("DROVER_RESULTS", &file);
    let ended = slot.run(&pytest, run.timeout).and_then(Exited::success);
    let reported: BTreeMap<String, (String, String)> =
        serde_json::from_str(&read(&file)?).map_err(|error| format!("{}: {error}", file.display()))?;
    if reported.values().all(|(outcome, _)| outcome != "failed") {
        ended?;
    }
    let results = reported.into_iter().map(|(test, (outcome, why))| {
        let result = match outcome.as_str() {
            "passed" => TestResult::Passed,
            "skipped" => TestResult::of_skip(&why, |capability| capability.missing().is_some()),
            _ => TestResult::Failed(why),
        };
        (format!("{} {test}", run.suite), result)
    });
    Ok(results.collect())
}
