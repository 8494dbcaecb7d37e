//! Replays of made-up suites and of the real table.

use std::collections::BTreeMap;

use super::super::history::{self, Histories};
use super::super::job::Job;
use super::super::selection::{CI_LIMIT, deadline};
use super::super::suites::{Content, SUITES, Suite, Tier, minutes};
use super::super::{Context, booking};
use super::*;

/// CI's build of the workspace, with the dependencies in its cache.
const BUILD: Duration = minutes(10);

/// Runs `requests` on two processors, and returns when each admitted suite ends.
fn replay(mut now: Duration, requests: Vec<Request>) -> BTreeMap<usize, Duration> {
    let mut scheduler = Scheduler::new(2, requests);
    let mut ends = BTreeMap::new();
    loop {
        while scheduler.start(now).is_some() {}
        let Some(&next) = scheduler.running().iter().min_by_key(|job| job.expected_end) else {
            return ends;
        };
        now = next.expected_end;
        ends.insert(next.ticket.suite, now);
        scheduler.end(next.ticket);
    }
}

/// The minutes at which suites of one job each end, with a limit of 30.
fn ends<const N: usize>(suites: [(Load, u64); N]) -> [Option<u64>; N] {
    let requests = suites.map(|(load, count)| Request {
        jobs: vec![Booking {
            load,
            lock: None,
            duration: minutes(count),
        }],
        limit: Some(minutes(30)),
    });
    let ends = replay(Duration::ZERO, requests.into());
    std::array::from_fn(|index| Some(ends.get(&index)?.as_secs() / 60))
}

#[test]
fn a_suite_that_would_end_too_late_leaves_its_place_to_a_shorter_one() {
    let suites = [20, 25, 11, 10].map(|count| (Load::Processor, count));
    assert_eq!(ends(suites), [Some(20), Some(25), None, Some(30)]);
}

#[test]
fn one_waiting_test_runs_beside_two_emulators() {
    let (emulator, waiting) = ((Load::Processor, 20), (Load::Waiting, 1));
    assert_eq!(
        ends([emulator, emulator, waiting, waiting]),
        [20, 20, 1, 2].map(Some)
    );
}

#[test]
fn later_emulators_do_not_delay_an_exclusive_job() {
    let suites = [
        (Load::Processor, 10),
        (Load::Alone, 1),
        (Load::Processor, 15),
        (Load::Processor, 8),
    ];
    assert_eq!(ends(suites), [10, 11, 26, 8].map(Some));
}

/// Stand-ins for a suite's jobs. Rust tests fill the machine for the table's minutes, except for single emulators.
fn jobs_of<'a>(context: &'a Context, suite: &Suite) -> Vec<Job<'a>> {
    let mut loads = match suite.content {
        Content::Jobs(jobs) => return jobs(context),
        Content::Tests(entries) => {
            let count = |load| if load == Load::Processor { 1 } else { 6 };
            entries
                .iter()
                .flat_map(|entry| vec![entry.load; count(entry.load)])
                .collect()
        }
        Content::Emulated(_) | Content::WithoutKvm(_) => vec![Load::Processor; 6],
    };
    loads.sort_unstable();
    let job = |(index, load): (usize, Load)| Job::new(&index.to_string(), load, |_| Ok(()).into());
    loads.into_iter().rev().enumerate().map(job).collect()
}

/// Replays CI on a machine with KVM, from an empty record. Returns the largest number of runs from one turn of a suite to
/// its next. All regression suites of up to `minutes_max` rotate. No cluster test is assumed to mostly wait.
fn longest_gap(minutes_max: u64) -> u64 {
    let context = Context {
        target: "target".into(),
        tests: Vec::new(),
    };
    let those = |tiers: &[Tier]| -> Vec<&Suite> {
        let needed = SUITES
            .iter()
            .filter(|suite| !matches!(suite.content, Content::WithoutKvm(_)));
        needed.filter(|suite| tiers.contains(&suite.tier)).collect()
    };
    let jobs: BTreeMap<_, _> = SUITES
        .iter()
        .map(|suite| (suite.name, jobs_of(&context, suite)))
        .collect();
    let mut histories: Histories = SUITES
        .iter()
        .map(|suite| (suite.name, Default::default()))
        .collect();
    let mut rotating = those(&[Tier::Fallback, Tier::Rotating]);
    rotating.retain(|suite| suite.minutes <= minutes_max);
    let mut gap = 0;
    for number in 1..=20 {
        let order = [
            those(&[Tier::Default, Tier::Ci]),
            history::due(&rotating, &histories, 0, |_| true),
        ]
        .concat();
        gap = order
            .iter()
            .map(|suite| number - histories[suite.name].turn_s)
            .fold(gap, u64::max);
        let book = |suite: &Suite| booking::of_suite(suite, &jobs[suite.name], &histories[suite.name]);
        let requests = order.iter().map(|suite| Request {
            jobs: book(suite),
            limit: Some(CI_LIMIT),
        });
        for (index, end) in replay(BUILD, requests.collect()) {
            let history = histories.entry(order[index].name).or_default();
            history.add(
                history::tests::run(number, [1, 0, 0]),
                BTreeMap::new(),
                end > deadline(CI_LIMIT),
            );
        }
    }
    gap
}

#[test]
fn with_kvm_four_runs_of_ci_cover_the_suites_of_up_to_ten_minutes() {
    let gap = longest_gap(10);
    assert!(
        gap <= 4,
        "a suite runs only once in {gap} runs: shorten the suites"
    );
}

#[test]
fn with_kvm_five_runs_of_ci_cover_all_regression_suites() {
    let gap = longest_gap(u64::MAX);
    assert!(
        gap <= 5,
        "a suite runs only once in {gap} runs: shorten the suites"
    );
}
