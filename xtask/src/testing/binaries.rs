//! The workspace's Rust tests: built in one go, listed, and run one process a test.
//!
//! `cargo test -p` gives dependencies other features for each choice of packages, and so builds most of them again.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::job::Job;
use super::leftovers::Scratch;
use super::process::{Exited, Slot};
use super::suites::Entry;
use super::summary::TestResult;
use crate::Outcome;
use crate::artifacts::workspace;
use crate::tool::{ask, typed};

/// The variable and value of the property tests' seed. It is fixed unless the environment sets it, so that a commit has the
/// same result each time.
pub fn property_seed() -> (&'static str, String) {
    let name = "PROPTEST_RNG_SEED";
    (name, std::env::var(name).unwrap_or_else(|_| "1".to_owned()))
}

/// One Rust test.
#[derive(Clone, Debug)]
pub struct Test {
    /// The id of its binary, a space, and its name.
    pub id: String,
    pub binary: Arc<TestBinary>,
    pub name: String,
}

impl Test {
    pub fn new(binary: &Arc<TestBinary>, name: &str) -> Self {
        Self {
            id: format!("{} {name}", binary.id),
            binary: Arc::clone(binary),
            name: name.to_owned(),
        }
    }

    /// The command that runs only this test.
    pub fn command(&self) -> Command {
        let mut command = self.binary.command();
        command.args(["--exact", &self.name, "--nocapture"]);
        // Tests that have cargo build the probe guest would wait for the linters' lock. The probe is built already.
        command.env("CARGO", "/bin/true");
        command.envs([property_seed()]);
        command
    }

    /// The job that runs it on this machine.
    pub fn job(&self, entry: Entry) -> Job<'_> {
        let mut job = Job::new(&self.id, entry.load, move |slot| {
            let mut command = self.command();
            if !entry.has_own_tmpdir {
                return judge(slot, &command, entry.timeout);
            }
            match Scratch::create() {
                Ok(scratch) => judge(slot, command.env("TMPDIR", scratch.path()), entry.timeout),
                Err(why) => TestResult::Failed(why),
            }
        });
        job.lock = entry.lock;
        job
    }
}

/// Runs the command of one Rust test on this machine.
pub fn judge(slot: &Slot, command: &Command, timeout: Duration) -> TestResult {
    match slot.run(command, timeout).and_then(Exited::test_success) {
        Ok(output) => TestResult::of_output(&output, |capability| capability.missing().is_some()),
        Err(why) => TestResult::Failed(why),
    }
}

/// A program that libtest made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TestBinary {
    /// The package it tests.
    pub package: String,
    /// Its id: `package`, `package::test`, `package::bin/program`.
    pub id: String,
    /// The file.
    pub program: PathBuf,
    /// The package's folder, in which tests run.
    pub folder: PathBuf,
}

impl TestBinary {
    /// The program, to be run as cargo runs it.
    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command
            .current_dir(&self.folder)
            .env("CARGO_MANIFEST_DIR", &self.folder);
        command
    }

    /// The names of its tests.
    fn tests(&self) -> Outcome<Vec<String>> {
        let listed = ask(self.command().args(["--list", "--format", "terse"]))?;
        let names = listed.lines().filter_map(|line| line.strip_suffix(": test"));
        Ok(names.map(str::to_owned).collect())
    }

    /// Reads one line of cargo's JSON; `None` for whatever is no test binary.
    fn parse(line: &str) -> Option<Self> {
        let message: Value = serde_json::from_str(line).ok()?;
        if message["reason"] != "compiler-artifact" || message["profile"]["test"] != true {
            return None;
        }
        let program = PathBuf::from(message["executable"].as_str()?);
        let package = package_name(message["package_id"].as_str()?)?.to_owned();
        let target = message["target"]["name"].as_str()?;
        let id = match message["target"]["kind"][0].as_str()? {
            "test" => format!("{package}::{target}"),
            kind @ ("bin" | "example") => format!("{package}::{kind}/{target}"),
            _ => package.clone(),
        };
        let folder = Path::new(message["manifest_path"].as_str()?).parent()?.to_owned();
        Some(Self {
            package,
            id,
            program,
            folder,
        })
    }
}

/// The name in a package's id: `path+file:///folder/name#version`, or `path+file:///folder#name@version`.
fn package_name(id: &str) -> Option<&str> {
    let (place, version) = id.rsplit_once('#')?;
    match version.split_once('@') {
        Some((name, _)) => Some(name),
        None => place.rsplit('/').next(),
    }
}

/// Builds the workspace's programs and tests, and lists the tests.
pub fn build() -> Outcome<Vec<Test>> {
    let mut command = workspace("build");
    command.args(["--bins", "--tests", "--message-format", "json-render-diagnostics"]);
    eprintln!("+ {}", typed(&command));
    let output = command
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| format!("{} cannot be started: {error}", typed(&command)))?;
    if !output.status.success() {
        return Err(format!("`{}` failed: {}", typed(&command), output.status));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let mut tests = Vec::new();
    for binary in text.lines().filter_map(TestBinary::parse).map(Arc::new) {
        tests.extend(binary.tests()?.iter().map(|name| Test::new(&binary, name)));
    }
    tests.sort_by(|one, other| one.id.cmp(&other.id));
    Ok(tests)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_binary_is_told_from_everything_else_that_cargo_reports() {
        let line = |kind: &str, test: bool| {
            format!(
                r#"{{"reason":"compiler-artifact","package_id":"path+file:///d/state#drover-state@0.1.0",
                   "manifest_path":"/d/state/Cargo.toml","target":{{"kind":["{kind}"],"name":"rules"}},
                   "profile":{{"test":{test}}},"executable":"/t/rules-1"}}"#
            )
        };
        let id = |kind| TestBinary::parse(&line(kind, true)).map(|binary| binary.id);
        assert_eq!(id("test").as_deref(), Some("drover-state::rules"));
        assert_eq!(id("lib").as_deref(), Some("drover-state"));
        assert_eq!(id("bin").as_deref(), Some("drover-state::bin/rules"));
        assert_eq!(id("example").as_deref(), Some("drover-state::example/rules"));
        assert_eq!(TestBinary::parse(&line("bin", false)), None);
        assert_eq!(TestBinary::parse(r#"{"reason":"build-finished"}"#), None);
    }

    #[test]
    fn a_package_is_named_by_its_id_in_both_forms() {
        assert_eq!(package_name("path+file:///d/xtask#0.1.0"), Some("xtask"));
        assert_eq!(
            package_name("path+file:///d/state#drover-state@0.1.0"),
            Some("drover-state")
        );
    }
}
