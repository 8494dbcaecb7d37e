//! Replays of made-up suites and of the real table.

use std::collections::BTreeMap;

use super::super::history::{self, Histories, History};
use super::super::job::Job;
use super::super::selection::{CI_LIMIT, deadline};
use super::super::suites::{Content, SUITES, Suite, Tier, minutes};
use super::super::{Context, booking};
use super::*;

/// CI's build of the workspace, with the dependencies in its cache.
const BUILD: Duration = minutes(10);
/// The number of CI runs in a replay.
const RUNS: u64 = 20;

/// Recorded wall times in seconds, in the order of each suite's jobs. They are from two cores without KVM, where these suites
/// skip no test. A step that was added later counts with its share of the suite's time on another machine.
const MEASURED: &[(&str, &[u64])] = &[
    ("backup-linux", &[194]),
    // The mean of its many short jobs.
    ("backup-stores", &[5; 55]),
    ("ceph-disks", &[405]),
    ("ceph-foreign", &[152]),
    ("ceph-hosts", &[403]),
    ("ceph-outages", &[265]),
    ("ceph-stalls", &[21, 67, 29, 77]),
    ("demo", &[176, 67]),
    ("dist", &[223]),
    ("emulated-core", &[149]),
    ("emulated-dev", &[69]),
    ("emulated-nfs", &[155, 158]),
    ("fio", &[257]),
    ("firewall-linux", &[282]),
    ("firmware-bios", &[112]),
    ("firmware-uefi", &[665]),
    ("format", &[10]),
    ("guests", &[856]),
    ("intel", &[307, 222, 142]),
    ("linux-guest", &[339]),
    ("notify", &[256]),
    ("notify-ceph", &[114]),
    ("redfish-boot", &[109]),
    ("scale", &[72]),
    ("web", &[220, 219]),
    ("witnesses-failovers", &[106, 34, 21, 93, 12, 35, 36]),
    (
        "firewall-kernel",
        &[
            11, 9, 8, 14, 15, 13, 29, 13, 11, 12, 11, 11, 11, 11, 12, 11, 11, 11, 23, 14, 11,
            // The approximate mean of the other tests.
            12, 12, 12, 12, 12, 12, 12, 12,
        ],
    ),
    // These three are from two cores with KVM, which the last two need for their guests.
    ("ceph-gate", &[313]),
    ("ceph-quick-start", &[268]),
    ("maintenance", &[205]),
    // These two take as long as their suites on Debian 12, within 5 %.
    ("ceph-quick-start-13", &[276]),
    ("maintenance-13", &[205]),
    // These are from two Zen 1 cores with KVM, beside a compiler.
    ("ceph-snapshots", &[240, 222, 41, 22, 52, 55, 57]),
    ("ceph-upgrade", &[449]),
    // Only the first test was measured. The second has the whole suite's time.
    ("cloud-image", &[764, 1080]),
    ("cluster-agents", &[28, 52, 40, 16, 36, 43]),
    ("evacuation", &[41, 34, 270]),
    ("runbooks", &[203, 176]),
    ("storage-lifecycle", &[182, 229, 105, 77, 65]),
    ("witnesses-hosts", &[42, 22, 47, 19, 29, 44, 48, 40]),
    // With its dependencies cached, clippy needs 441 s of a core. Beside the unit tests it gets two thirds of one.
    ("lint", &[670, 1, 272, 5, 1, 82, 1, 1, 3]),
];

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

/// The suite's bookings, with measured times if there are any. No cluster test is assumed to mostly wait.
fn bookings_of(context: &Context, suite: &Suite) -> Vec<Booking> {
    let jobs = jobs_of(context, suite);
    let Some((_, seconds)) = MEASURED.iter().find(|(name, _)| *name == suite.name) else {
        return booking::of_suite(suite, &jobs, &History::default());
    };
    if matches!(suite.content, Content::Jobs(_)) {
        assert_eq!(jobs.len(), seconds.len(), "measure the jobs of {}", suite.name);
    }
    let timed = jobs.iter().cycle().zip(*seconds);
    timed
        .map(|(job, seconds)| job.booking(Duration::from_secs(*seconds)))
        .collect()
}

/// Replays CI on a machine with KVM, from an empty record and this number of `commits`. Returns the largest number of runs
/// from one turn of a suite to its next.
fn longest_gap(commits: usize, keeps_record: bool) -> u64 {
    let suites: Vec<&Suite> = SUITES
        .iter()
        .filter(|suite| !matches!(suite.content, Content::WithoutKvm(_)))
        .collect();
    let lost = Histories::new();
    let context = Context {
        target: "target".into(),
        tests: Vec::new(),
    };
    let those = |tiers: &[Tier]| -> Vec<&Suite> {
        suites
            .iter()
            .copied()
            .filter(|suite| tiers.contains(&suite.tier))
            .collect()
    };
    let bookings: BTreeMap<_, _> = suites
        .iter()
        .map(|suite| (suite.name, bookings_of(&context, suite)))
        .collect();
    let mut histories: Histories = suites
        .iter()
        .map(|suite| (suite.name, History::default()))
        .collect();
    let rotating = those(&[Tier::Fallback, Tier::Rotating]);
    let mut gap = 0;
    for (number, commits) in (1..=RUNS).zip(commits..) {
        let record = if keeps_record { &histories } else { &lost };
        let order = [
            those(&[Tier::Default, Tier::Ci]),
            history::due(&rotating, record, commits, |_| true),
        ]
        .concat();
        gap = order
            .iter()
            .map(|suite| number - histories[suite.name].turn_s)
            .fold(gap, u64::max);
        let requests = order.iter().map(|suite| Request {
            jobs: bookings[suite.name].clone(),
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
fn with_kvm_four_runs_of_ci_cover_all_regression_suites() {
    for commits in 0..SUITES.len() {
        let gap = longest_gap(commits, true);
        assert!(
            gap <= 4,
            "from commit {commits}, a suite runs only once in {gap} runs: shorten the suites"
        );
    }
}

#[test]
fn every_suite_gets_a_turn_if_the_record_is_always_lost() {
    assert!(longest_gap(0, false) < RUNS);
}
