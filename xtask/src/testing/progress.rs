//! Follows a run: prints each result, counts it, and records each suite as soon as it ends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use drover_capabilities::Capability;

use super::history::{Run, Times};
use super::pool::{Ended, Event};
use super::record::Record;
use super::status;
use super::summary::{TestResult, TestSummary};

/// Lines of a failed job's log that are printed.
const LOG_LINES_MAX: usize = 400;

/// The results of one suite so far.
pub struct Tally {
    /// `None` for single tests, which are not recorded.
    name: Option<&'static str>,
    /// Whether the run fails if the suite does not end in time.
    is_required: bool,
    has_started: bool,
    jobs_left: usize,
    run: Run,
    skipped_for: BTreeSet<Capability>,
    times: BTreeMap<String, Times>,
}

impl Tally {
    /// `run` has the time and the commit.
    pub fn new(name: Option<&'static str>, is_required: bool, jobs: usize, run: Run) -> Self {
        Self {
            name,
            is_required,
            has_started: false,
            jobs_left: jobs,
            run,
            skipped_for: BTreeSet::new(),
            times: BTreeMap::new(),
        }
    }

    fn add(&mut self, job: &Ended) {
        self.times.insert(job.id.clone(), job.times);
        self.jobs_left -= usize::from(!job.is_cut_off);
        for (_, result) in &job.results {
            match result {
                TestResult::Passed => self.run.passed += 1,
                TestResult::Failed(_) => self.run.failed += 1,
                TestResult::Skipped(capability) => {
                    self.run.skipped += 1;
                    self.skipped_for.insert(*capability);
                }
            }
        }
    }

    fn write(&self, record: &Record) {
        let Some(name) = self.name else { return };
        let mut run = self.run.clone();
        run.missing
            .extend(self.skipped_for.iter().filter(|need| need.missing().is_some()));
        let mut result = String::new();
        record.update(name, |history| {
            history.add(run, self.times.clone(), self.jobs_left > 0);
            result = format!("=== {name}: {} ===\n", status::describe(history));
        });
        eprint!("{result}");
    }
}

/// The state of a run.
pub struct Progress<'a> {
    pub began: Instant,
    pub record: &'a Record,
    pub summary: &'a mut TestSummary,
    /// In the order of the pool's suites.
    pub suites: Vec<Tally>,
}

impl Progress<'_> {
    pub fn observe(&mut self, suite: usize, event: Event) {
        let tally = &mut self.suites[suite];
        match event {
            Event::Started => {
                if let Some(name) = tally.name.filter(|_| !tally.has_started) {
                    eprintln!("=== {name}, after {} ===", clock(self.began));
                }
                tally.has_started = true;
            }
            Event::Ended(job) => {
                print_end(&job);
                tally.add(&job);
                if tally.jobs_left == 0 {
                    tally.write(self.record);
                }
                self.summary.tests.extend(job.results);
            }
        }
    }

    /// Accounts for the suites that have not ended.
    pub fn finish(self) {
        let mut left = Vec::new();
        for tally in self.suites.iter().filter(|tally| tally.jobs_left > 0) {
            let Some(name) = tally.name else { continue };
            if tally.has_started {
                tally.write(self.record);
            }
            if tally.is_required {
                let why = "it must run, but did not end before the deadline".to_owned();
                self.summary
                    .tests
                    .insert(format!("suite {name}"), TestResult::Failed(why));
            } else {
                left.push(name);
            }
        }
        eprintln!("=== ended after {} ===", clock(self.began));
        if !left.is_empty() {
            eprintln!("Left for a later run, for lack of time: {}", left.join(" "));
        }
    }
}

fn print_end(job: &Ended) {
    let [wall, cpu] = [job.times.wall, job.times.cpu].map(|time| time.as_secs_f64());
    let times = format!("[{wall:>7.2}s, CPU {cpu:>7.2}s]");
    if job.is_cut_off {
        eprintln!("CUT  {times} {}: log: {}", job.id, job.slot.log.display());
    }
    let mut has_failed = false;
    for (id, result) in &job.results {
        let (word, detail) = match result {
            TestResult::Passed => ("PASS", String::new()),
            TestResult::Skipped(capability) => ("SKIP", format!(": needs {}", capability.name())),
            TestResult::Failed(why) => {
                has_failed = true;
                ("FAIL", format!(": {why}"))
            }
        };
        eprintln!("{word} {times} {id}{detail}");
    }
    let output = job.slot.output();
    if has_failed && !output.is_empty() {
        let lines: Vec<&str> = output.lines().collect();
        // The failed assertion is often at the start, before the daemons' logs.
        let (start, end) = match lines.len() > LOG_LINES_MAX {
            true => (
                &lines[..LOG_LINES_MAX / 2],
                &lines[lines.len() - LOG_LINES_MAX / 2..],
            ),
            false => (&lines[..], &[][..]),
        };
        let cut = if end.is_empty() { &[][..] } else { &["…"] };
        eprintln!("    {}", [start, cut, end].concat().join("\n    "));
        eprintln!("    log: {}", job.slot.log.display());
    }
}

/// The time since `began`, in minutes and seconds.
pub fn clock(began: Instant) -> String {
    let seconds = began.elapsed().as_secs();
    format!("{} min {} s", seconds / 60, seconds % 60)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::job::{Job, Load};
    use super::super::pool;
    use super::super::suites::minutes;
    use super::*;
    use crate::tool::command;

    #[test]
    fn the_deadline_fails_only_required_suites_and_records_no_result_for_either() {
        let folder = tempfile::tempdir().unwrap();
        let record = Record {
            folder: folder.path().into(),
        };
        let jobs = [
            Job::new("quick", Load::Alone, |_| TestResult::Passed),
            Job::command("hangs", Load::Alone, minutes(10), || {
                assert!(record.read("quick").last_pass.is_some());
                Ok(command("sleep", &["1000"]))
            }),
            Job::new("required", Load::Alone, |_| TestResult::Passed),
        ];
        let names = ["quick", "hangs", "required"];
        let suites = names
            .map(|name| Tally::new(Some(name), name == "required", 1, Run::default()))
            .into();
        let (began, mut summary) = (Instant::now(), TestSummary::default());
        let mut progress = Progress {
            began,
            record: &record,
            summary: &mut summary,
            suites,
        };
        let batches = jobs.map(|job| pool::unlimited(vec![job])).into();
        pool::run(
            batches,
            folder.path(),
            began,
            Some(Duration::from_secs(5)),
            |suite, event| progress.observe(suite, event),
        );
        progress.finish();
        assert!(summary.tests.keys().eq(["quick", "suite required"]));
        assert!(!summary.is_green());
        assert_eq!(
            names.map(|name| status::describe(&record.read(name))),
            ["passed", "never run; the last attempt was cut off", "never run"]
        );
    }
}
