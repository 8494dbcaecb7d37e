//! The expected load and duration of a suite's jobs: from the record, or else from the table.

use std::time::Duration;

use super::history::{History, Times};
use super::job::{Job, Load};
use super::schedule::{Booking, duration_alone};
use super::suites::{SENSITIVE, Suite, minutes};

/// A cluster test mostly waits if its wall time is this many times its CPU time.
const WAITING_FACTOR: u32 = 4;
/// A shorter test was skipped, or has too few samples of its CPU time.
const WAITING_WALL_MIN: Duration = Duration::from_secs(10);
/// The number of processors to which the table's minutes refer.
const TABLE_PROCESSORS: usize = 2;

/// The booking of each of a suite's `jobs`.
pub fn of_suite(suite: &Suite, jobs: &[Job<'_>], history: &History) -> Vec<Booking> {
    let mut bookings: Vec<Booking> = jobs
        .iter()
        .map(|job| job.booking(Duration::from_secs(1)))
        .collect();
    // Jobs without recorded times are assumed to be equally long.
    let rounds = duration_alone(&bookings, TABLE_PROCESSORS).as_secs_f64().max(1.0);
    let assumed = minutes(suite.minutes).div_f64(rounds);
    for (booking, job) in bookings.iter_mut().zip(jobs) {
        let times = history.jobs.get(&job.id).filter(|times| times.is_complete);
        booking.duration = times.map_or(assumed, |times| times.wall);
        if job.load == Load::Cluster && times.is_some_and(mostly_waits) && !SENSITIVE.contains(&suite.name) {
            booking.load = Load::Waiting;
        }
    }
    bookings
}

fn mostly_waits(times: &Times) -> bool {
    times.wall >= WAITING_WALL_MIN.max(times.cpu * WAITING_FACTOR)
}

#[cfg(test)]
mod tests {
    use super::super::suites::{Content, Tier};
    use super::*;

    #[test]
    fn times_of_complete_jobs_replace_the_tables_estimates() {
        let book = |name| {
            let suite = Suite {
                name,
                tier: Tier::Rotating,
                minutes: 4,
                content: Content::Tests(&[]),
            };
            let jobs = ["idle", "busy", "skipped", "failed", "new"]
                .map(|id| Job::new(id, Load::Cluster, |_| Ok(()).into()));
            let mut history = History::default();
            for (job, seconds) in jobs.iter().zip([[40, 5], [50, 20], [1, 0], [360, 1]]) {
                let [wall, cpu] = seconds.map(Duration::from_secs);
                history.jobs.insert(
                    job.id.clone(),
                    Times {
                        wall,
                        cpu,
                        is_complete: job.id != "failed",
                    },
                );
            }
            of_suite(&suite, &jobs, &history)
        };
        let bookings = book("any");
        assert!(
            bookings
                .iter()
                .map(|job| job.duration.as_secs())
                .eq([40, 50, 1, 120, 120])
        );
        assert_eq!(bookings[0].load, Load::Waiting);
        assert!(bookings[1..].iter().all(|job| job.load == Load::Cluster));
        assert_eq!(book(SENSITIVE[0])[0].load, Load::Cluster);
    }
}
