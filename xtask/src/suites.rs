//! The test suites, and how each is run.
//!
//! One runner for all of them: cargo-nextest where it is installed (a process a test, time limits, see
//! `.config/nextest.toml`), else the tests' own binaries (`binaries`). Both are built with the whole workspace's features, so
//! that no suite builds a crate again. Every suite runs although another failed; the last line counts all tests.

mod lint;
mod python;
mod released;

use crate::artifacts::build_chaos;
use crate::emulated::{self, Wanted};
use crate::follow::View;
use crate::runner::{CLOUD_IMAGE, CLUSTER, LINUX_GUEST, Selection, run_tests};
use crate::setup::{Need, is_root, kvm_problem, prepare};
use crate::summary::{TestResult, TestSummary};
use crate::{Outcome, seeded, web};

/// A suite of the tests that `cargo xtask test NAME` runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestSuite<'a> {
    /// Formatting, clippy, the documentation's links, Python's lints.
    Lint,
    /// The web console, which the controllers embed.
    Web,
    /// Unit, property and storage tests, fuzz corpora.
    Unit,
    /// Real processes.
    Cluster,
    /// A cluster as browsers, programs and Prometheus use it.
    Operators,
    /// Deliberate mistakes.
    SeededBugs,
    /// A stock kernel inside an emulated host.
    LinuxGuest,
    /// A whole cloud image there.
    CloudImage,
    /// Of the cluster tests only the upgrade from the released version, which is built if need be.
    Upgrade,
    /// Tests with VMs in emulated hosts.
    Emulated(Wanted<'a>),
}

/// The suites of a whole run, the quickest to fail first. A cloud image's first boot takes too long for it.
const ALL: [TestSuite<'static>; 7] = [
    TestSuite::Lint,
    TestSuite::Web,
    TestSuite::Unit,
    TestSuite::Operators,
    TestSuite::Cluster,
    TestSuite::SeededBugs,
    TestSuite::LinuxGuest,
];

impl TestSuite<'_> {
    /// The suite of that name.
    pub fn parse(name: &str) -> Option<Self> {
        let mut suites = ALL.into_iter().chain([TestSuite::CloudImage, TestSuite::Upgrade]);
        suites.find(|suite| suite.name() == name)
    }

    fn name(self) -> &'static str {
        match self {
            TestSuite::Lint => "lint",
            TestSuite::Web => "web",
            TestSuite::Unit => "unit",
            TestSuite::Cluster => "cluster",
            TestSuite::Operators => "operators",
            TestSuite::SeededBugs => "seeded-bugs",
            TestSuite::LinuxGuest => "linux-guest",
            TestSuite::CloudImage => "cloud-image",
            TestSuite::Upgrade => "upgrade",
            TestSuite::Emulated(_) => emulated::SUITE,
        }
    }
}

/// Runs everything. Without `/dev/kvm` the core of the tests that were skipped for it runs in emulated hosts at the end, and counts in their place; beside it,
/// since either takes long, the stock kernel.
pub fn run_all() -> bool {
    let mut suites = ALL.to_vec();
    if kvm_problem().is_some() {
        suites.retain(|suite| *suite != TestSuite::LinuxGuest);
        suites.push(TestSuite::Emulated(Wanted::Core));
    }
    run(&suites)
}

/// Runs `suites`; prints the count as the last line. Whether nothing failed.
pub fn run(suites: &[TestSuite<'_>]) -> bool {
    let mut total = TestSummary::default();
    match prepare(Need::Tests) {
        Ok(()) => run_parts(suites, &mut total),
        Err(why) => total.check("set-up", Err(why)),
    }
    for name in total.failed() {
        eprintln!("failed: {name}");
    }
    for (name, result) in &total.tests {
        if let TestResult::Skipped(why) = result {
            eprintln!("SKIPPED: {name}: {why}");
        }
    }
    println!("{}", total.line());
    total.failed().is_empty()
}

fn run_parts(suites: &[TestSuite<'_>], total: &mut TestSummary) {
    let all_emulated = suites.iter().all(|suite| matches!(suite, TestSuite::Emulated(_)));
    if !all_emulated && let Some(problem) = kvm_problem() {
        eprintln!(
            "WARNING: {problem} Tests with a VM are skipped, but for those that run in an emulated host."
        );
    }
    if !all_emulated && !is_root() {
        eprintln!(
            "WARNING: you are not root: the cluster tests, which make network namespaces, are skipped."
        );
    }
    let mut built = None;
    // Cluster tests mostly wait, so the slow lints and the operators' tests run beside what follows them.
    let (mut lints_due, mut beside) = (suites.contains(&TestSuite::Lint), Vec::new());
    for &suite in suites {
        eprintln!("=== {} ===", suite.name());
        // These need nothing of the build that follows, which embeds the web console.
        if suite == TestSuite::Lint {
            lint::quick(total);
            continue;
        }
        if suite == TestSuite::Web {
            web::run(total);
            continue;
        }
        if suite == TestSuite::Operators && !suites.contains(&TestSuite::Web) && web::node_problem().is_none()
        {
            total.check("web: the build", web::build());
        }
        // Built once, before the first suite that needs it.
        let built: &Outcome<()> =
            built.get_or_insert_with(|| build_chaos().and_then(|()| released::unpack()));
        if let Err(why) = built {
            total.check(&format!("build for {}", suite.name()), Err(why.clone()));
            continue;
        }
        if std::mem::take(&mut lints_due) {
            beside.push(std::thread::spawn(lint::slow));
        }
        match suite {
            TestSuite::Unit => total.add(run_tests("unit", &Selection::the_rest(), View::Shown, &[])),
            TestSuite::Cluster => total.add(run_tests(
                "cluster",
                &Selection::package(CLUSTER),
                View::Shown,
                &[],
            )),
            TestSuite::Operators => beside.push(std::thread::spawn(python::operators)),
            TestSuite::Upgrade => match released::provide() {
                Ok(()) => total.add(run_tests(
                    "upgrade",
                    &Selection::test(CLUSTER, released::TEST),
                    View::Shown,
                    &[],
                )),
                Err(why) => total.check("the released programs", Err(why)),
            },
            TestSuite::SeededBugs => seeded::run(total),
            TestSuite::LinuxGuest => total.add(linux_guest()),
            TestSuite::CloudImage => total.add(run_tests(
                "cloud-image",
                &Selection::linux_guest(CLOUD_IMAGE),
                View::Shown,
                &[],
            )),
            TestSuite::Emulated(wanted) => {
                let beside: Option<fn() -> TestSummary> = (wanted == Wanted::Core).then_some(linux_guest);
                emulated::run(total, wanted, beside);
            }
            TestSuite::Lint | TestSuite::Web => {}
        }
    }
    if lints_due {
        total.add(lint::slow());
    }
    for thread in beside {
        total.add(
            thread
                .join()
                .expect("suites report their errors and do not panic"),
        );
    }
}

fn linux_guest() -> TestSummary {
    let selection = Selection::linux_guest(LINUX_GUEST.1);
    run_tests("linux-guest", &selection, View::Shown, &[])
}
