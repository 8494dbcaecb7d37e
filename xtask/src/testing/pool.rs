//! Runs jobs side by side, as many as the machine has room for.

use std::collections::{BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use super::job::{Job, Load, Results};
use super::process::Slot;
use super::summary::TestResult;

/// The units of load that one processor carries.
const UNITS_PER_PROCESSOR: usize = 6;
/// The memory that the jobs of one processor may need; an emulated host has as much.
const MEMORY_PER_PROCESSOR_KIB: usize = 3 << 20;

/// A job that has ended.
pub struct Ended {
    pub id: String,
    pub results: Results,
    pub took: Duration,
    pub slot: Slot,
}

/// The part of the machine that a running job holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Claim {
    load: Load,
    lock: Option<&'static str>,
    processor: Option<usize>,
}

/// The machine's processors and their running jobs.
struct Machine {
    processors: Vec<usize>,
    running: Vec<Claim>,
}

impl Machine {
    fn units(&self, load: Load) -> usize {
        match load {
            Load::Background | Load::Light => 3,
            Load::Cluster => 4,
            Load::Guest | Load::Processor => UNITS_PER_PROCESSOR,
            Load::Alone => UNITS_PER_PROCESSOR * self.processors.len(),
        }
    }

    /// Whether a job would wait for minutes: for its lock, or for an emulated host to leave it the whole machine.
    fn is_blocked(&self, load: Load, lock: Option<&str>) -> bool {
        self.running.iter().any(|claim| {
            (lock.is_some() && claim.lock == lock) || (load == Load::Alone && claim.load == Load::Processor)
        })
    }

    /// Claims room for a job; `None` if there is none now.
    fn claim(&mut self, load: Load, lock: Option<&'static str>) -> Option<Claim> {
        let counts = |other: Load| load != Load::Alone || other != Load::Background;
        let others = self.running.iter().filter(|claim| counts(claim.load));
        let used: usize = others.map(|claim| self.units(claim.load)).sum();
        if used + self.units(load) > self.units(Load::Alone) {
            return None;
        }
        let taken: BTreeSet<usize> = self.running.iter().filter_map(|claim| claim.processor).collect();
        let free = self
            .processors
            .iter()
            .find(|processor| !taken.contains(processor));
        let claim = Claim {
            load,
            lock,
            processor: free.copied().filter(|_| load == Load::Processor),
        };
        self.running.push(claim);
        Some(claim)
    }

    fn release(&mut self, claim: Claim) {
        let index = self.running.iter().position(|other| *other == claim);
        self.running.swap_remove(index.expect("only a running job ends"));
    }
}

/// Starts the jobs of `suites` in their order, and passes each to `ended`. The next suite is requested only when no
/// earlier job is waiting for room, so that the iterator can decide by the time that is left. Logs go to the folder `logs`.
pub fn run<'a>(mut suites: impl Iterator<Item = Vec<Job<'a>>>, logs: &Path, mut ended: impl FnMut(Ended)) {
    let mut machine = Machine {
        processors: processors(),
        running: Vec::new(),
    };
    let mut waiting: VecDeque<Job<'a>> = VecDeque::new();
    let (sender, ends) = channel();
    std::thread::scope(|scope| {
        loop {
            // A blocked job lets others pass. One that waits for room does not, or large jobs would starve.
            let next = waiting
                .iter()
                .position(|job| !machine.is_blocked(job.load, job.lock));
            if next.is_none()
                && let Some(jobs) = suites.next()
            {
                waiting.extend(jobs);
            } else if let Some(index) = next
                && let Some(claim) = machine.claim(waiting[index].load, waiting[index].lock)
            {
                let job = waiting.remove(index).expect("the index was just found");
                let slot = Slot::new(logs, &job.id, job.load, claim.processor);
                let sender = sender.clone();
                scope.spawn(move || sender.send((claim, execute(job, slot))));
            } else if machine.running.is_empty() {
                return;
            } else {
                let (claim, job) = ends.recv().expect("a sender is held here");
                machine.release(claim);
                ended(job);
            }
        }
    });
}

fn execute(job: Job<'_>, slot: Slot) -> Ended {
    let Job { id, needs, run, .. } = job;
    let began = Instant::now();
    let results = match needs.iter().find(|need| need.missing().is_some()) {
        Some(need) => vec![(id.clone(), TestResult::Skipped(*need))],
        None => catch_unwind(AssertUnwindSafe(|| run(&slot)))
            .unwrap_or_else(|_| vec![(id.clone(), TestResult::Failed("the runner panicked".to_owned()))]),
    };
    Ended {
        id,
        results,
        took: began.elapsed(),
        slot,
    }
}

/// The processors that this process may use, as far as the memory suffices for them.
fn processors() -> Vec<usize> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let list = status
        .lines()
        .find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    let mut found = list.map(processors_in).unwrap_or_default();
    // A control group may allow less time than these processors have.
    let usable = std::thread::available_parallelism().map_or(1, usize::from);
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let free_kib = memory.lines().find_map(|line| {
        line.strip_prefix("MemAvailable:")?
            .split_whitespace()
            .next()?
            .parse()
            .ok()
    });
    found.truncate(
        usable
            .min(free_kib.unwrap_or(usize::MAX) / MEMORY_PER_PROCESSOR_KIB)
            .max(1),
    );
    if found.is_empty() { vec![0] } else { found }
}

/// The numbers of a list such as `0-2,7`.
fn processors_in(list: &str) -> Vec<usize> {
    let number = |text: &str| text.trim().parse::<usize>().ok();
    let ranges = list.split(',').filter_map(|range| match range.split_once('-') {
        Some((first, last)) => Some(number(first)?..=number(last)?),
        None => number(range).map(|only| only..=only),
    });
    ranges.flatten().collect()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    fn two_processors() -> Machine {
        Machine {
            processors: vec![4, 5],
            running: Vec::new(),
        }
    }

    #[test]
    fn two_processors_carry_three_clusters() {
        let mut machine = two_processors();
        let started = std::iter::from_fn(|| machine.claim(Load::Cluster, None));
        assert_eq!(started.count(), 3);
    }

    #[test]
    fn emulated_hosts_never_share_a_processor() {
        let mut machine = two_processors();
        let claims = [(); 3].map(|()| machine.claim(Load::Processor, None));
        assert_eq!(claims.map(|claim| claim?.processor), [Some(4), Some(5), None]);
        machine.release(claims[0].unwrap());
        assert_eq!(machine.claim(Load::Processor, None).unwrap().processor, Some(4));
    }

    #[test]
    fn an_exclusive_job_runs_only_beside_background_jobs() {
        let mut machine = two_processors();
        machine.claim(Load::Background, None).unwrap();
        let light = machine.claim(Load::Light, None).unwrap();
        assert_eq!(machine.claim(Load::Alone, None), None);
        machine.release(light);
        machine.claim(Load::Alone, None).unwrap();
        assert_eq!(machine.claim(Load::Light, None), None);
    }

    #[test]
    fn an_exclusive_job_lets_others_pass_only_while_an_emulated_host_runs() {
        let mut machine = two_processors();
        machine.claim(Load::Light, None).unwrap();
        assert!(!machine.is_blocked(Load::Alone, None));
        machine.claim(Load::Processor, None).unwrap();
        assert!(machine.is_blocked(Load::Alone, None));
        assert!(!machine.is_blocked(Load::Light, None));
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
        run(suites.into_iter(), logs.path(), |job| results.extend(job.results));
        assert_eq!(results.len(), 21);
        results.retain(|(_, result)| *result != TestResult::Passed);
        let failed = TestResult::Failed("the runner panicked".to_owned());
        assert_eq!(results, [("panics".to_owned(), failed)]);
    }

    #[test]
    fn processor_lists_have_ranges() {
        assert_eq!(processors_in("\t0-2,7"), [0, 1, 2, 7]);
    }
}
