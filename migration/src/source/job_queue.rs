//! Decides which worker sends which job.
//!
//! The target's kernel clears a huge page when it is first written, and other workers that write to it wait meanwhile. So
//! the jobs of one huge page form a group, which one worker takes. At the end of a round, a worker without work takes
//! over jobs of the others.
//!
//! Groups need a longer queue. Queued pages cannot be deferred any more and delay a switch to post-copy, so jobs are
//! grouped only for fast workers.

use std::collections::VecDeque;

use super::page_sender::Job;
use crate::pages::HUGE_PAGE_PAGES;

/// Queued jobs per worker, so that no worker waits for the engine.
const JOBS_PER_WORKER: usize = 4;
/// As [`JOBS_PER_WORKER`] for grouped jobs: two huge pages.
const GROUPED_JOBS_PER_WORKER: usize = 16;

type Group = VecDeque<Job>;

/// The jobs that no worker has begun.
#[derive(Debug, Default)]
pub(super) struct JobQueue {
    /// The group that may get more jobs.
    open: Group,
    /// Complete groups, and the number of their jobs.
    groups: VecDeque<Group>,
    queued: usize,
    /// For each worker, the rest of the group that it has taken.
    taken: Vec<Group>,
    /// Workers from this one on take no new jobs.
    pub active: usize,
    /// Whether new jobs are grouped.
    pub is_grouping: bool,
}

impl JobQueue {
    /// Adds a worker, and returns its number.
    pub fn add_worker(&mut self) -> usize {
        self.taken.push(Group::new());
        self.taken.len() - 1
    }

    pub fn workers(&self) -> usize {
        self.taken.len()
    }

    fn capacity(&self) -> usize {
        self.active
            * if self.is_grouping {
                GROUPED_JOBS_PER_WORKER
            } else {
                JOBS_PER_WORKER
            }
    }

    pub fn is_full(&self) -> bool {
        self.queued >= self.capacity()
    }

    pub fn is_half_empty(&self) -> bool {
        self.queued <= self.capacity() / 2
    }

    /// Adds a job. Returns whether a new group can be taken.
    pub fn push(&mut self, job: Job) -> bool {
        let before = self.queued;
        if self.open.back().map(huge_page) != Some(huge_page(&job)) {
            self.close_group();
        }
        self.open.push_back(job);
        if !self.is_grouping {
            self.close_group();
        }
        self.queued > before
    }

    /// The next job for `worker`. `is_ending`: the round gets no more jobs.
    pub fn pop(&mut self, worker: usize, is_ending: bool) -> Option<Job> {
        if is_ending {
            self.close_group();
        }
        if self.taken[worker].is_empty() && worker < self.active {
            if let Some(group) = self.groups.pop_front() {
                self.queued -= group.len();
                self.taken[worker] = group;
            } else if is_ending {
                return self.taken.iter_mut().max_by_key(|group| group.len())?.pop_back();
            }
        }
        self.taken[worker].pop_front()
    }

    fn close_group(&mut self) {
        if !self.open.is_empty() {
            self.queued += self.open.len();
            self.groups.push_back(std::mem::take(&mut self.open));
        }
    }
}

/// The huge page in which a job begins.
fn huge_page(job: &Job) -> Option<u64> {
    job.runs.first().map(|run| run.first / HUGE_PAGE_PAGES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pages::Run;
    use crate::source::page_sender::Content;

    /// A queue for two workers with consecutive jobs of 64 pages.
    fn queue(is_grouping: bool, jobs: u64) -> JobQueue {
        let mut queue = JobQueue {
            active: 2,
            is_grouping,
            taken: vec![Group::new(); 2],
            ..JobQueue::default()
        };
        for job in 0..jobs {
            queue.push(Job {
                round: 1,
                runs: vec![Run {
                    first: job * 64,
                    count: 64,
                }],
                capped: true,
                uncompressed: false,
                content: Content::Unknown,
            });
        }
        queue
    }

    /// The numbers of the jobs that each worker gets if they take turns.
    fn drain(queue: &mut JobQueue, is_ending: bool) -> [Vec<u64>; 2] {
        let mut jobs = [Vec::new(), Vec::new()];
        for worker in [0, 1].repeat(30) {
            jobs[worker].extend(queue.pop(worker, is_ending).map(|job| job.runs[0].first / 64));
        }
        jobs
    }

    #[test]
    fn one_stream_sends_all_jobs_of_a_huge_page() {
        assert_eq!(
            drain(&mut queue(true, 20), false),
            [0..8, 8..16].map(Vec::from_iter)
        );
    }

    #[test]
    fn streams_share_the_last_huge_page_of_a_round() {
        assert_eq!(drain(&mut queue(true, 8), true), [[0, 1, 2, 3], [7, 6, 5, 4]]);
    }

    #[test]
    fn slow_streams_take_single_jobs_from_a_short_queue() {
        let mut queue = queue(false, 8);
        assert!(queue.is_full());
        assert_eq!(drain(&mut queue, false), [[0, 2, 4, 6], [1, 3, 5, 7]]);
    }

    #[test]
    fn a_stopped_stream_only_finishes_its_huge_page() {
        let mut queue = queue(true, 24);
        queue.pop(1, false).unwrap();
        queue.active = 1;
        assert_eq!(drain(&mut queue, true), [8..24, 1..8].map(Vec::from_iter));
    }
}
