//! What is known of a suite's earlier runs, and which suites are therefore due.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use drover_capabilities::Capability;

use super::suites::Suite;

/// The number of CI runs among which the fixed rotation divides the suites.
const ROUND_RUNS: usize = 4;
/// A suite that is cut off this often in a row loses its place, so that it cannot block the others.
const CUT_OFFS_MAX: u64 = 2;

/// One run of a suite.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Run {
    /// The start of the command, in seconds since 1970.
    pub began_s: u64,
    /// The commit, with `-dirty` if the working tree had changes.
    pub commit: String,
    pub passed: u64,
    pub failed: u64,
    pub skipped: u64,
    /// The capabilities that skipped tests needed and this machine lacked.
    pub missing: BTreeSet<Capability>,
}

/// The times of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Times {
    pub wall: Duration,
    pub cpu: Duration,
    /// Whether the job passed. Only then do its times predict the next run.
    pub is_complete: bool,
}

/// The history of one suite.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The last run that had a result.
    pub last: Option<Run>,
    /// The last run in which a test passed and none failed.
    pub last_pass: Option<Run>,
    /// The number of runs since `last` that were cut off.
    pub cut_offs: u64,
    /// When the suite last went to the end of the queue, in seconds since 1970; 0 if never.
    pub turn_s: u64,
    /// The latest times, by the job's id.
    pub jobs: BTreeMap<String, Times>,
}

/// Histories by the suite's name.
pub type Histories = BTreeMap<&'static str, History>;

impl History {
    /// Adds a run. One that was cut off has no result, unless a test had failed by then.
    pub fn add(&mut self, run: Run, jobs: BTreeMap<String, Times>, is_cut_off: bool) {
        // Another clone has meanwhile tested newer code.
        if run.failed == 0
            && self
                .last
                .as_ref()
                .is_some_and(|last| last.failed > 0 && last.began_s > run.began_s)
        {
            return;
        }
        if is_cut_off {
            for (id, times) in jobs {
                if times.is_complete || !self.jobs.contains_key(&id) {
                    self.jobs.insert(id, times);
                }
            }
        } else {
            self.jobs = jobs;
        }
        if is_cut_off && run.failed == 0 {
            self.cut_offs = self.cut_offs.saturating_add(1);
            if self.cut_offs >= CUT_OFFS_MAX {
                self.turn_s = run.began_s;
            }
            return;
        }
        (self.cut_offs, self.turn_s) = (0, run.began_s);
        if run.failed == 0 && run.passed > 0 {
            self.last_pass = Some(run.clone());
        }
        self.last = Some(run);
    }
}

/// A suite's place in the queue, in ascending order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    Failed,
    Untried,
    Since(u64, Packing),
}

/// The order among the suites of one run.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Packing {
    /// Suites of one kind run together: two processors carry three clusters, but only one beside an emulator.
    shares_processors: bool,
    /// Short suites fill the end.
    minutes: Reverse<u64>,
}

impl Packing {
    fn of(suite: &Suite) -> Self {
        Self {
            shares_processors: suite.shares_processors(),
            minutes: Reverse(suite.minutes),
        }
    }
}

/// The order in which `suites` are due: failed ones, untried ones, and then the oldest.
///
/// A suite with skips has had its turn, until the machine `has` a capability that was missing. Untried suites are in a fixed
/// rotation, which each of the repository's `commits` advances by one run's share.
pub fn due<'a>(
    suites: &[&'a Suite],
    histories: &Histories,
    commits: usize,
    mut has: impl FnMut(Capability) -> bool,
) -> Vec<&'a Suite> {
    // Similar suites are neighbours in the table. Dealing them out gives each run some of every kind.
    let dealt = (0..ROUND_RUNS).flat_map(|first| suites.iter().skip(first).step_by(ROUND_RUNS));
    let mut order: Vec<&Suite> = dealt.copied().collect();
    // Each round begins one suite later, so that the shares change.
    order.rotate_left(commits * (suites.len() + 1) / ROUND_RUNS % suites.len().max(1));
    for share in order.chunks_mut(suites.len().div_ceil(ROUND_RUNS).max(1)) {
        // The end of a share may not fit into its run. The first suite keeps its place, so that none is always at the end.
        share[1..].sort_by_key(|suite| Packing::of(suite));
    }
    order.sort_by_cached_key(|suite| {
        let Some(history) = histories.get(suite.name).filter(|history| history.turn_s > 0) else {
            return Urgency::Untried;
        };
        match history.last.as_ref().filter(|_| history.cut_offs < CUT_OFFS_MAX) {
            Some(run) if run.failed > 0 => Urgency::Failed,
            Some(run) if run.missing.iter().any(|capability| has(*capability)) => Urgency::Untried,
            _ => Urgency::Since(history.turn_s, Packing::of(suite)),
        }
    });
    order
}

#[cfg(test)]
pub mod tests {
    use super::super::suites::SUITES;
    use super::*;

    /// A run with these numbers of passed, failed and skipped tests. The skips are for KVM.
    pub fn run(began_s: u64, [passed, failed, skipped]: [u64; 3]) -> Run {
        let missing = (skipped > 0).then_some(Capability::Kvm).into_iter().collect();
        Run {
            began_s,
            commit: "abc-dirty".to_owned(),
            passed,
            failed,
            skipped,
            missing,
        }
    }

    /// The order of the table's first four suites after these runs: the suite's index, its counts, and whether it was cut off.
    fn order(runs: &[(usize, [u64; 3], bool)], commits: usize, has_kvm: bool) -> Vec<usize> {
        let mut histories = Histories::new();
        for (time, &(index, counts, is_cut_off)) in (1..).zip(runs) {
            histories.entry(SUITES[index].name).or_default().add(
                run(time, counts),
                BTreeMap::new(),
                is_cut_off,
            );
        }
        let suites: Vec<&Suite> = SUITES[..4].iter().collect();
        let index = |suite: &Suite| suites.iter().position(|other| other.name == suite.name).unwrap();
        due(&suites, &histories, commits, |_| has_kvm)
            .into_iter()
            .map(index)
            .collect()
    }

    const PASS: [u64; 3] = [1, 0, 0];
    const FAIL: [u64; 3] = [1, 1, 0];

    #[test]
    fn failed_suites_come_first_then_untried_ones_then_the_oldest() {
        assert_eq!(
            order(&[(1, PASS, false), (0, PASS, false), (3, FAIL, true)], 0, false),
            [3, 2, 1, 0]
        );
    }

    #[test]
    fn a_pass_that_began_earlier_does_not_hide_a_failure() {
        let mut history = History::default();
        history.add(run(2, FAIL), BTreeMap::new(), false);
        history.add(run(1, PASS), BTreeMap::new(), false);
        assert_eq!(history.last, Some(run(2, FAIL)));
    }

    #[test]
    fn without_a_record_suites_take_turns() {
        assert_eq!(
            [0, 1, 2, 3].map(|commits| order(&[], commits, false)[0]),
            [0, 1, 2, 3]
        );
    }

    #[test]
    fn a_skipped_suite_waits_until_the_machine_can_run_it() {
        let runs = [(1, PASS, false), (0, [0, 0, 1], false)];
        assert_eq!(order(&runs, 0, false), [2, 3, 1, 0]);
        assert_eq!(order(&runs, 0, true), [0, 2, 3, 1]);
    }

    #[test]
    fn a_suite_keeps_its_place_after_one_cut_off_but_not_after_two() {
        let runs = [
            (0, FAIL, false),
            (1, PASS, false),
            (0, PASS, true),
            (0, PASS, true),
        ];
        assert_eq!(order(&runs[..3], 0, false), [0, 2, 3, 1]);
        assert_eq!(order(&runs, 0, false), [2, 3, 1, 0]);
    }
}
