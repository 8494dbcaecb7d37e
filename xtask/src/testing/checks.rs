//! The jobs that are one check: formatters, linters, the console's pages, the demo, Intel hosts, fuzzing and packages.

use std::path::Path;
use std::process::Command;

use drover_capabilities::Capability;

use super::job::{Job, Load};
use super::suites::minutes;
use super::{Context, python};
use crate::artifacts::workspace;
use crate::tool::{ROOT, cargo, command};
use crate::{docs, web};

/// The lock of jobs that build in cargo's target folder, where they would wait for each other.
const CARGO: &str = "cargo";

pub fn format(_: &Context) -> Vec<Job<'_>> {
    vec![Job::command(
        "formatting (cargo fmt)",
        Load::Light,
        minutes(10),
        || {
            let mut fmt = cargo();
            fmt.args(["fmt", "--all", "--check"]);
            Ok(fmt)
        },
    )]
}

pub fn lint(context: &Context) -> Vec<Job<'_>> {
    let compiler = |id, mut command: Command, words: &[&str]| {
        command
            .arg("--quiet")
            .args(words)
            .env("RUSTDOCFLAGS", "-D warnings");
        Job::command(id, Load::Background, minutes(45), || Ok(command)).locking(CARGO)
    };
    let mut plain = cargo();
    // Only this crate has code that the feature removes. The others use `cfg!`, so both variants are always checked.
    plain.args(["clippy", "--package", "drover-failpoints"]);
    let strict = ["--all-targets", "--", "-D", "warnings"];
    let metrics = command("python3", &[format!("{ROOT}/deploy/grafana/check.py")]);
    let mut jobs = vec![
        compiler(
            "lints with the feature chaos (clippy)",
            workspace("clippy"),
            &strict,
        ),
        compiler("lints without the feature chaos (clippy)", plain, &strict),
        compiler(
            "links in doc comments (cargo doc)",
            doc_after_clippy(),
            &["--no-deps"],
        ),
        Job::new("links and paths in Markdown files", Load::Light, |_| {
            docs::check().into()
        }),
        Job::command(
            "metrics of the dashboard and the alerts",
            Load::Light,
            minutes(5),
            || Ok(metrics),
        )
        .needing(&[Capability::Python]),
        npm("web: types, lints, formatting, units", Load::Guest, &["check"]).needing(&[Capability::NewNode]),
    ];
    jobs.extend(python::lints(context));
    jobs
}

/// `cargo doc` with the settings of `cargo clippy --all-targets -- -D warnings`, so that it reuses the crates that clippy has
/// checked. If the settings differ, it only takes longer.
fn doc_after_clippy() -> Command {
    let mut doc = workspace("doc");
    // The examples give the dependencies the features that they have for tests.
    doc.args(["--lib", "--bins", "--examples"]);
    let driver = Path::new(doc.get_program()).with_file_name("clippy-driver");
    if driver.is_file() {
        doc.env("RUSTC_WORKSPACE_WRAPPER", driver);
        doc.env("CLIPPY_ARGS", "-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__");
    }
    doc
}

pub fn web_pages(_: &Context) -> Vec<Job<'_>> {
    // On a slow machine, all pages together would reach the time limit of one job. The halves share their server's port.
    let half = |id, script| {
        let pages = npm(id, Load::Guest, script).locking("pages");
        pages.needing(&[Capability::NewNode, Capability::Chromium])
    };
    vec![
        half("web: pages in a browser, 1", &["browser", "--", "--shard=1/2"]),
        half("web: pages in a browser, 2", &["browser", "--", "--shard=2/2"]),
    ]
}

fn npm(id: &str, load: Load, script: &'static [&'static str]) -> Job<'static> {
    Job::command(id, load, minutes(20), move || {
        web::install_all()?;
        let mut npm = web::npm();
        npm.arg("run").args(script);
        Ok(npm)
    })
}

pub fn demo(context: &Context) -> Vec<Job<'_>> {
    let load = match Capability::Kvm.missing() {
        Some(_) => Load::Processor,
        None => Load::Guest,
    };
    let linux = xtask(context, &["demo", "--linux"], Load::Processor);
    vec![
        linux.locking(CARGO).needing(&[Capability::EmulatedHost]),
        xtask(context, &["demo"], load).locking(CARGO),
    ]
}

/// The tests of `chaos-tests/intel`, the longer one first.
pub fn intel(context: &Context) -> Vec<Job<'_>> {
    let job = |test| {
        let mut run = command(format!("{ROOT}/chaos-tests/intel/run.sh"), &[test]);
        run.env("CARGO_TARGET_DIR", &context.target);
        Job::command(&format!("intel {test}"), Load::Processor, minutes(30), || Ok(run))
            .needing(&[Capability::IntelHost])
    };
    vec![job("tsc"), job("snapshot"), job("migration")]
}

pub fn fuzz(context: &Context) -> Vec<Job<'_>> {
    vec![xtask(context, &["fuzz", "--short"], Load::Guest)]
}

/// Packs the tests' programs, which need the same libraries as those of a release build.
pub fn dist(context: &Context) -> Vec<Job<'_>> {
    let path = |name| context.target.join(name).display().to_string();
    let words = [
        "dist",
        "--verify",
        "--binaries",
        &path("chaos-bin"),
        "--out",
        &path("xtask/dist"),
    ];
    let needs = &[Capability::Namespaces, Capability::Dpkg, Capability::Mmdebstrap];
    vec![xtask(context, &words, Load::Guest).needing(needs)]
}

/// Another command of this program. Its first two words are the job's id.
fn xtask(context: &Context, words: &[&str], load: Load) -> Job<'static> {
    let mut xtask = command(context.target.join("debug/xtask"), words);
    xtask.current_dir(ROOT);
    let id = format!("cargo xtask {}", words[..words.len().min(2)].join(" "));
    Job::command(&id, load, minutes(40), || Ok(xtask))
}
