//! Runs jobs side by side as the scheduler decides, and cuts them off at the deadline.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use super::family;
use super::history::Times;
use super::job::{Job, Results};
use super::process::{CLEANUP_GRACE, Slot};
use super::schedule::{Request, Scheduler};
use super::summary::TestResult;

/// The memory that the jobs of one processor may need; an emulated host has as much.
const MEMORY_PER_PROCESSOR_KIB: usize = 3 << 20;

/// A job that has ended.
pub struct Ended {
    pub id: String,
    pub results: Results,
    pub times: Times,
    /// Whether the deadline ended it. It then has only the results of tests that had ended before.
    pub is_cut_off: bool,
    pub slot: Slot,
}

/// News of a job.
pub enum Event {
    Started,
    Ended(Ended),
}

/// The jobs of a suite, and their bookings in the same order.
pub type Batch<'a> = (Vec<Job<'a>>, Request);

/// A batch without estimates or a limit.
pub fn unlimited(jobs: Vec<Job<'_>>) -> Batch<'_> {
    let bookings = jobs.iter().map(|job| job.booking(Duration::ZERO)).collect();
    (
        jobs,
        Request {
            jobs: bookings,
            limit: None,
        },
    )
}

/// Runs `batches`, and passes each event with its batch's index to `observe`. Limits and `deadline` count from `began`.
/// Logs go to the folder `logs`.
pub fn run(
    batches: Vec<Batch<'_>>,
    logs: &Path,
    began: Instant,
    deadline: Option<Duration>,
    mut observe: impl FnMut(usize, Event),
) {
    let (mut jobs, requests): (Vec<Vec<_>>, _) = batches
        .into_iter()
        .map(|(jobs, request)| (jobs.into_iter().map(Some).collect(), request))
        .unzip();
    let mut scheduler = Scheduler::new(processors(), requests);
    let deadline = deadline.map(|deadline| began + deadline);
    let (sender, ends) = channel();
    std::thread::scope(|scope| {
        loop {
            while !has_passed(deadline)
                && let Some(started) = scheduler.start(began.elapsed())
            {
                let ticket = started.ticket;
                let job = jobs[ticket.suite][ticket.job].take().expect("a job starts once");
                let slot = Slot::new(logs, &job.id, job.load, deadline);
                let sender = sender.clone();
                observe(ticket.suite, Event::Started);
                scope.spawn(move || sender.send((ticket, execute(job, slot, deadline))));
            }
            if scheduler.running().is_empty() {
                return;
            }
            let patience = deadline.map_or(Duration::MAX, |deadline| {
                deadline.saturating_duration_since(Instant::now()) + 2 * CLEANUP_GRACE
            });
            match ends.recv_timeout(patience) {
                Ok((ticket, job)) => {
                    scheduler.end(ticket);
                    observe(ticket.suite, Event::Ended(job));
                }
                // A job hangs in a preparation that no slot watches, such as a download.
                Err(_) => family::kill(std::process::id(), Duration::ZERO),
            }
        }
    });
}

fn has_passed(deadline: Option<Instant>) -> bool {
    deadline.is_some_and(|deadline| Instant::now() >= deadline)
}

fn execute(job: Job<'_>, slot: Slot, deadline: Option<Instant>) -> Ended {
    let Job { id, needs, run, .. } = job;
    let began = Instant::now();
    let mut results = match needs.iter().find(|need| need.missing().is_some()) {
        Some(need) => vec![(id.clone(), TestResult::Skipped(*need))],
        None => catch_unwind(AssertUnwindSafe(|| run(&slot)))
            .unwrap_or_else(|_| vec![(id.clone(), TestResult::Failed("the runner panicked".to_owned()))]),
    };
    let has_failed = results
        .iter()
        .any(|(_, result)| matches!(result, TestResult::Failed(_)));
    let is_complete = !has_failed && results.iter().any(|(_, result)| *result == TestResult::Passed);
    let is_cut_off = has_failed && has_passed(deadline);
    if is_cut_off {
        results.retain(|(test, _)| *test != id);
    }
    Ended {
        id,
        results,
        times: Times {
            wall: began.elapsed(),
            cpu: slot.cpu(),
            is_complete,
        },
        is_cut_off,
        slot,
    }
}

/// The number of processors that this process may use, as far as the memory suffices for them.
fn processors() -> usize {
    let usable = std::thread::available_parallelism().map_or(1, usize::from);
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let free_kib = memory.lines().find_map(|line| {
        line.strip_prefix("MemAvailable:")?
            .split_whitespace()
            .next()?
            .parse()
            .ok()
    });
    usable
        .min(free_kib.unwrap_or(usize::MAX) / MEMORY_PER_PROCESSOR_KIB)
        .max(1)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::super::job::Load;
    use super::*;

    #[test]
    fn a_job_that_is_cut_off_keeps_its_earlier_failures() {
        let logs = tempfile::tempdir().unwrap();
        let failed = |id: &str| (id.to_owned(), TestResult::Failed(String::new()));
        let job = Job::of_several("job", Load::Light, |_| vec![failed("job first"), failed("job")]);
        let deadline = Some(Instant::now());
        let ended = execute(
            job,
            Slot::new(logs.path(), "job", Load::Light, deadline),
            deadline,
        );
        assert!(ended.is_cut_off);
        assert_eq!(ended.results, [failed("job first")]);
    }

    #[test]
    fn every_job_ends_once_and_jobs_with_one_lock_never_overlap() {
        let (logs, held) = (tempfile::tempdir().unwrap(), &AtomicBool::new(false));
        let locked = |number: usize| {
            let run = move |slot: &Slot| {
                assert!(!held.swap(true, Ordering::SeqCst));
                slot.run(&std::process::Command::new("true"), Duration::from_secs(600))
                    .unwrap();
                held.store(false, Ordering::SeqCst);
                TestResult::Passed
            };
            Job::new(&number.to_string(), Load::Light, run).locking("lock")
        };
        let panics = Job::new("panics", Load::Alone, |_| panic!("a bug of the runner"));
        let suites = [(0..20).map(locked).collect(), Vec::new(), vec![panics]];
        let mut results = Vec::new();
        run(
            suites.map(unlimited).into(),
            logs.path(),
            Instant::now(),
            None,
            |_, event| {
                if let Event::Ended(job) = event {
                    results.extend(job.results);
                }
            },
        );
        assert_eq!(results.len(), 21);
        results.retain(|(_, result)| *result != TestResult::Passed);
        let failed = TestResult::Failed("the runner panicked".to_owned());
        assert_eq!(results, [("panics".to_owned(), failed)]);
    }
}
