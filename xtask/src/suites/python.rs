//! What needs Python's packages: its lints, and the suite `operators` (`chaos-tests/operators`), which pytest runs.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::artifacts::target_dir;
use crate::summary::TestSummary;
use crate::tool::{ask, command, show};
use crate::{Outcome, web};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const TESTS: &str = "chaos-tests/operators";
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
        &["mypy", "--config-file", SETTINGS, "deploy", TESTS],
    ),
];

/// A virtual environment in the target folder, with the packages of `requirements.txt`.
struct Environment {
    target: PathBuf,
    home: PathBuf,
}

impl Environment {
    /// Makes it, unless it has these very packages.
    fn prepare() -> Outcome<Self> {
        let target = target_dir()?;
        let environment = Self {
            home: target.join("python"),
            target,
        };
        let list = Path::new(ROOT).join(TESTS).join("requirements.txt");
        let wanted = read(&list)?;
        let installed = environment.home.join("installed");
        let is_current = read(&installed).is_ok_and(|found| found == wanted);
        // The interpreter is a link, which an upgrade of the system may have broken.
        if !is_current || ask(&mut environment.module(&["pytest", "--version"])).is_err() {
            ask(command("python3", &["-m", "venv", "--clear"]).arg(&environment.home))?;
            show(
                environment
                    .module(&["pip", "install", "--quiet", "--requirement"])
                    .arg(list),
            )?;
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
pub fn lint(total: &mut TestSummary) {
    let environment = Environment::prepare();
    for (name, words) in LINTS {
        match &environment {
            Ok(environment) => total.check(name, show(&mut environment.module(words))),
            Err(why) => total.skip(name, why),
        }
    }
}

/// Runs the suite `operators` with the binaries that have been built.
pub fn operators() -> TestSummary {
    let mut total = TestSummary::default();
    match Environment::prepare() {
        Ok(environment) => {
            if let Err(why) = pytest(&environment, &mut total) {
                total.check("operators", Err(why));
            }
        }
        Err(why) => total.skip("operators", &why),
    }
    total
}

/// An error is a failure that is no test's.
fn pytest(environment: &Environment, total: &mut TestSummary) -> Outcome<()> {
    let file = environment.home.join("results.json");
    // Those of an earlier run must not count.
    fs::write(&file, "{}").map_err(|error| format!("{}: {error}", file.display()))?;
    let mut pytest = environment.module(&["pytest", TESTS]);
    pytest
        .env("DROVER_RESULTS", &file)
        .envs(web::node_problem().map(|why| ("DROVER_NO_NODE", why)));
    let ended = show(&mut pytest);
    let results: BTreeMap<String, (String, String)> =
        serde_json::from_str(&read(&file)?).map_err(|error| format!("{}: {error}", file.display()))?;
    let failed_before = total.failed().len();
    for (test, (outcome, why)) in results {
        let name = format!("operators {test}");
        match outcome.as_str() {
            "passed" => total.check(&name, Ok(())),
            "skipped" => total.skip(&name, &why),
            _ => total.check(&name, Err(why)),
        }
    }
    if total.failed().len() > failed_before {
        Ok(())
    } else {
        ended
    }
}
