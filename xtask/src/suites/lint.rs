//! The suite `lint`. Its slow part runs beside the tests, which mostly wait.

use super::python;
use crate::Outcome;
use crate::artifacts::{plain_features, target_dir};
use crate::summary::TestSummary;
use crate::tool::{cargo, command, idle_cargo, show};

/// Compares the dashboard and the alerts with the list of metrics.
const CHECK_METRICS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/grafana/check.py");

/// What takes seconds.
pub fn quick(total: &mut TestSummary) {
    total.check(
        "formatting (cargo fmt --check)",
        show(cargo().args(["fmt", "--all", "--check"])),
    );
    total.check(
        "metrics of the dashboard and the alerts",
        show(&mut command("python3", &[CHECK_METRICS])),
    );
    python::lint(total);
}

/// What needs the compiler.
pub fn slow() -> TestSummary {
    let mut total = TestSummary::default();
    total.check(
        "lints (cargo clippy)",
        check("clippy", &["--all-targets", "--", "-D", "warnings"]),
    );
    total.check(
        "the documentation's links (cargo doc)",
        check("doc", &["--no-deps"]),
    );
    total
}

/// In a folder of its own, so that no test waits for cargo's lock.
fn check(tool: &str, options: &[&str]) -> Outcome<()> {
    let mut cargo = idle_cargo();
    cargo
        .args([tool, "--quiet", "--workspace", "--target-dir"])
        .arg(target_dir()?.join("lint"));
    show(
        cargo
            .args(plain_features())
            .args(options)
            .env("RUSTDOCFLAGS", "-D warnings"),
    )
}
