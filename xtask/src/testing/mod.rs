//! `cargo xtask test`: sets the machine up, builds once, and runs the selected suites.
//!
//! ```text
//!   selection ──> suites ──> jobs ──> schedule ──> pool ──> progress ──> summary
//!                   ↑ order    ↑ bookings                      │
//!                   └──────────┴──── history <──── record <────┘
//! ```
//!
//! All jobs run even if one fails, and the last line counts the tests. The runner is our own because compiling
//! cargo-nextest takes longer than the default tier's tests, and because its jobs include emulated hosts and linters.

mod binaries;
mod booking;
mod checks;
mod emulated;
mod family;
mod history;
mod job;
mod leftovers;
mod machine;
mod model;
mod plan;
mod pool;
mod process;
mod progress;
mod python;
mod record;
mod released;
mod schedule;
mod seeded;
mod selection;
mod simulated;
mod status;
mod suites;
mod summary;

use std::cmp::Reverse;
use std::path::PathBuf;
use std::time::{Instant, UNIX_EPOCH};

use self::binaries::Test;
pub use self::emulated::print_missing;
use self::history::{Histories, Run};
use self::job::Job;
use self::progress::{Progress, Tally, clock};
use self::record::Record;
use self::schedule::Request;
use self::selection::Selection;
use self::suites::{Content, SUITES, Suite, Tier, UPGRADE};
use self::summary::{TestResult, TestSummary};
use crate::setup::{Need, prepare};
use crate::tool::{ask, git};
use crate::{Outcome, artifacts, web};

/// The id of the check that each run makes of the table of suites.
const PLANNED: &str = "every test is in a suite";

/// What has been built.
pub struct Context {
    /// Cargo's target folder.
    target: PathBuf,
    tests: Vec<Test>,
}

/// Runs the tests that `words` select, and prints the count as the last line. Returns whether none failed.
pub fn run(words: &[&str]) -> Outcome<bool> {
    if words == ["--help"] {
        println!("{}", selection::USAGE);
        return Ok(true);
    }
    if words == ["--list"] {
        for suite in SUITES {
            let tier = format!("{:?}", suite.tier).to_lowercase();
            println!("{:<21} {tier:<9} {:>2} min", suite.name, suite.minutes);
        }
        return Ok(true);
    }
    if words == ["--status"] {
        status::print(&Record::of_user());
        return Ok(true);
    }
    let selection = Selection::parse(words)?;
    let mut summary = TestSummary::default();
    if let Err(why) = execute(&selection, &mut summary) {
        eprintln!("{why}");
        summary
            .tests
            .insert("preparing the run".to_owned(), TestResult::Failed(why));
    }
    println!("{}", summary.report());
    Ok(summary.is_green())
}

fn execute(selection: &Selection<'_>, summary: &mut TestSummary) -> Outcome<()> {
    let began = Instant::now();
    prepare(match selection {
        Selection::Default | Selection::Only(_) | Selection::Emulated(_) => Need::Tests,
        Selection::Ci(_) | Selection::Due(_) | Selection::All | Selection::Suites(_) => Need::AllTests,
    })?;
    // Before the build: a commit that is made meanwhile must not get the credit for these results.
    let run = new_run();
    let context = match selection {
        // The simulator has a build of its own, and needs no other program.
        Selection::Suites(words) if words[..] == ["simulation"] => Context {
            target: artifacts::target_dir()?,
            tests: Vec::new(),
        },
        _ => build(summary)?,
    };
    let logs = context.target.join("xtask/logs");
    std::fs::create_dir_all(&logs).map_err(|error| format!("{}: {error}", logs.display()))?;
    eprintln!("=== built after {} ===", clock(began));

    let record = Record::of_user();
    let (suites, batches) = match selection {
        Selection::Only(words) | Selection::Emulated(Some(words)) => {
            let jobs = named_jobs(&context, words, matches!(selection, Selection::Emulated(_)))?;
            (
                vec![Tally::new(None, true, jobs.len(), run)],
                vec![pool::unlimited(jobs)],
            )
        }
        _ => batches_of(&context, selection, &record.read_all(), &run),
    };
    let mut progress = Progress {
        began,
        record: &record,
        summary,
        suites,
    };
    let deadline = selection.limit().map(selection::deadline);
    pool::run(batches, &logs, began, deadline, |suite, event| {
        progress.observe(suite, event)
    });
    leftovers::remove_cgroup();
    progress.finish();
    Ok(())
}

/// A run of the working tree that begins now.
fn new_run() -> Run {
    let commit = ask(&mut git(&["rev-parse", "--short=8", "HEAD"])).unwrap_or_else(|_| "unknown".to_owned());
    let changes = ask(&mut git(&["--no-optional-locks", "status", "--porcelain"])).unwrap_or_default();
    Run {
        began_s: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
        commit: commit.trim().to_owned() + if changes.is_empty() { "" } else { "-dirty" },
        ..Run::default()
    }
}

/// The suites that must run, and those that run as far as the time allows, each in their order.
fn suites_of(selection: &Selection<'_>, histories: &Histories) -> [Vec<&'static Suite>; 2] {
    let those = |wanted: &dyn Fn(&Suite) -> bool| {
        let needed = SUITES
            .iter()
            .filter(|suite| *selection == Selection::Emulated(None) || suite.is_needed_here());
        needed.filter(|suite| wanted(suite)).collect::<Vec<_>>()
    };
    let due = |wanted: &dyn Fn(&Suite) -> bool| {
        let commits = ask(&mut git(&["rev-list", "--count", "HEAD"])).unwrap_or_default();
        history::due(
            &those(wanted),
            histories,
            commits.trim().parse().unwrap_or(0),
            |need| need.missing().is_none(),
        )
    };
    let required = match selection {
        Selection::Default => those(&|suite| suite.tier_here() == Tier::Default),
        Selection::Ci(_) => those(&|suite| suite.tier_here() <= Tier::Ci),
        Selection::All => {
            let mut suites = those(&|_| true);
            // After the default tier the longest come first, so that none of them runs alone at the end.
            suites.sort_by_key(|suite| (suite.tier_here() > Tier::Default).then_some(Reverse(suite.minutes)));
            suites
        }
        Selection::Suites(words) => those(&|suite| words.iter().any(|word| suite.is_named(word))),
        Selection::Emulated(None) => those(&|suite| suite.is_named("emulated")),
        Selection::Due(_) | Selection::Only(_) | Selection::Emulated(Some(_)) => Vec::new(),
    };
    let optional = match selection {
        Selection::Ci(_) => due(&|suite| suite.tier_here() == Tier::Rotating),
        Selection::Due(_) => due(&|suite| suite.tier < Tier::Search),
        _ => Vec::new(),
    };
    [required, optional]
}

fn batches_of<'a>(
    context: &'a Context,
    selection: &Selection<'_>,
    histories: &Histories,
    run: &Run,
) -> (Vec<Tally>, Vec<pool::Batch<'a>>) {
    let [required, optional] = suites_of(selection, histories);
    // CI starts the most urgent suite whatever its estimate, or one slow run could exclude a suite forever.
    let mut exempts_next = matches!(selection, Selection::Ci(_));
    let suites = required.iter().chain(&optional).enumerate();
    let batches = suites.map(|(index, suite)| {
        let is_required = index < required.len();
        let jobs = jobs_of(context, suite);
        let mut limit = selection.limit().filter(|_| !is_required);
        let preparation = (suite.name == "upgrade").then(released::build_time);
        if let Some(time) = preparation.filter(|time| !time.is_zero()) {
            limit = limit.map(|limit| limit.saturating_sub(time));
        } else if !is_required && std::mem::take(&mut exempts_next) {
            limit = None;
        }
        let request = Request {
            jobs: booking::of_suite(suite, &jobs, &histories[suite.name]),
            limit,
        };
        (
            Tally::new(Some(suite.name), is_required, jobs.len(), run.clone()),
            (jobs, request),
        )
    });
    batches.unzip()
}

/// Builds the programs and the tests, and checks that every test is in a suite.
fn build(summary: &mut TestSummary) -> Outcome<Context> {
    web::build()?;
    let tests = binaries::build()?;
    let target = artifacts::target_dir()?;
    artifacts::finish_chaos_build(&target)?;
    let ids: Vec<&str> = tests.iter().map(|test| test.id.as_str()).collect();
    let is_planned = plan::check_complete(SUITES, &ids).inspect_err(|why| eprintln!("{why}"));
    if is_planned.is_ok() {
        eprintln!("PASS {PLANNED}");
    }
    summary.tests.insert(PLANNED.to_owned(), is_planned.into());
    Ok(Context { target, tests })
}

fn jobs_of<'a>(context: &'a Context, suite: &Suite) -> Vec<Job<'a>> {
    let in_host = |test| emulated::job(&context.target, test);
    let own = context
        .tests
        .iter()
        .filter(|test| plan::place_of(SUITES, &test.id).is_some_and(|(owner, _)| owner.name == suite.name));
    match suite.content {
        Content::Tests(_) => native_jobs(own),
        Content::WithoutKvm(prefixes) | Content::Emulated(prefixes) => {
            let is_listed = |test: &&Test| prefixes.iter().any(|prefix| test.id.starts_with(prefix));
            context.tests.iter().filter(is_listed).map(in_host).collect()
        }
        Content::Jobs(jobs) => jobs(context),
    }
}

/// The jobs of the Rust tests that have `words` in their ids.
fn named_jobs<'a>(context: &'a Context, words: &str, emulate: bool) -> Outcome<Vec<Job<'a>>> {
    let named = context.tests.iter().filter(|test| test.id.contains(words));
    let named = named.filter(|test| plan::place_of(SUITES, &test.id).is_some());
    let jobs = match emulate {
        true => named.map(|test| emulated::job(&context.target, test)).collect(),
        false => native_jobs(named),
    };
    if jobs.is_empty() {
        return Err(format!("no test of any suite has {words:?} in its id"));
    }
    Ok(jobs)
}

/// The jobs that run `tests` on this machine. The larger ones come first, so that small ones fill the end.
fn native_jobs<'a>(tests: impl Iterator<Item = &'a Test>) -> Vec<Job<'a>> {
    let mut jobs = Vec::new();
    for test in tests {
        match plan::place_of(SUITES, &test.id) {
            Some((_, entry)) if entry.prefix == UPGRADE.prefix => jobs.extend(released::jobs(test)),
            Some((_, entry)) => jobs.push(match released::offered_for(test) {
                Some(commit) => released::vmm_job(test, *entry, commit),
                None => test.job(*entry),
            }),
            None => {}
        }
    }
    jobs.sort_by_key(|job| Reverse(job.load));
    jobs
}
