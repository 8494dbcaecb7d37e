//! Decides which job starts next. It has no clock and starts nothing; all times count from the start of the command.
//!
//! ```text
//!   pending suite ──admit──> waiting jobs ──room on the machine──> running jobs
//! ```
//!
//! A suite is admitted when no earlier job waits for room, and if a replay of the queue ends it within the time limit.

use std::collections::VecDeque;
use std::time::Duration;

use super::job::Load;
use super::machine::{Claim, Machine};

/// What a job is expected to need.
#[derive(Clone, Copy, Debug)]
pub struct Booking {
    pub load: Load,
    pub lock: Option<&'static str>,
    pub duration: Duration,
}

/// A suite that is to be scheduled.
pub struct Request {
    pub jobs: Vec<Booking>,
    /// The suite is admitted only if it is expected to end by then.
    pub limit: Option<Duration>,
}

/// The index of a request, and that of a job in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    pub suite: usize,
    pub job: usize,
}

/// A job that runs.
#[derive(Clone, Copy, Debug)]
pub struct Started {
    pub ticket: Ticket,
    claim: Claim,
    pub expected_end: Duration,
}

/// The jobs of admitted suites.
#[derive(Clone)]
struct Queue {
    machine: Machine,
    waiting: VecDeque<(Ticket, Booking)>,
    running: Vec<Started>,
}

impl Queue {
    fn new(processors: usize) -> Self {
        Self {
            machine: Machine::new(processors),
            waiting: VecDeque::new(),
            running: Vec::new(),
        }
    }

    fn add(&mut self, suite: usize, jobs: &[Booking]) {
        let tickets = (0..).map(|job| Ticket { suite, job });
        self.waiting.extend(tickets.zip(jobs.iter().copied()));
    }

    /// A blocked job lets others pass. One that waits for room does not, or large jobs would starve.
    fn head(&self) -> Option<usize> {
        self.waiting
            .iter()
            .position(|(_, job)| !self.machine.is_blocked(job.load, job.lock))
    }

    fn start(&mut self, now: Duration) -> Option<Started> {
        let index = self.head()?;
        let (ticket, job) = self.waiting[index];
        let claim = self.machine.claim(job.load, job.lock)?;
        self.waiting.remove(index);
        self.running.push(Started {
            ticket,
            claim,
            expected_end: now + job.duration,
        });
        self.running.last().copied()
    }

    fn end(&mut self, ticket: Ticket) {
        for job in self.running.extract_if(.., |job| job.ticket == ticket) {
            self.machine.release(job.claim);
        }
    }

    /// When `jobs` would end if they were added `now`.
    fn forecast(mut self, mut now: Duration, jobs: &[Booking]) -> Duration {
        const CANDIDATE: usize = usize::MAX;
        self.add(CANDIDATE, jobs);
        let mut left = jobs.len();
        while left > 0 {
            while self.start(now).is_some() {}
            let next = self.running.iter().min_by_key(|job| job.expected_end);
            let next = *next.expect("an idle machine has room for any job");
            now = now.max(next.expected_end);
            left -= usize::from(next.ticket.suite == CANDIDATE);
            self.end(next.ticket);
        }
        now
    }
}

/// The time that `jobs` take on an idle machine.
pub fn duration_alone(jobs: &[Booking], processors: usize) -> Duration {
    Queue::new(processors).forecast(Duration::ZERO, jobs)
}

/// The scheduler of one command.
pub struct Scheduler {
    pending: Vec<(usize, Request)>,
    queue: Queue,
}

impl Scheduler {
    /// `requests` are in the order of their priority.
    pub fn new(processors: usize, requests: Vec<Request>) -> Self {
        Self {
            pending: requests.into_iter().enumerate().collect(),
            queue: Queue::new(processors),
        }
    }

    /// The next job that can start `now`.
    pub fn start(&mut self, now: Duration) -> Option<Started> {
        while self.queue.head().is_none() {
            let index = self
                .pending
                .iter()
                .position(|(_, request)| self.admits(now, request))?;
            let (suite, request) = self.pending.remove(index);
            self.queue.add(suite, &request.jobs);
        }
        self.queue.start(now)
    }

    pub fn end(&mut self, ticket: Ticket) {
        self.queue.end(ticket);
    }

    pub fn running(&self) -> &[Started] {
        &self.queue.running
    }

    fn admits(&self, now: Duration, request: &Request) -> bool {
        let Some(mut limit) = request.limit else {
            return true;
        };
        // Overlapping emulators would otherwise hold an exclusive job back until it is cut off.
        let is_held_back = self.queue.waiting.iter().any(|(_, job)| job.load == Load::Alone);
        if is_held_back && request.jobs.iter().any(|job| job.load == Load::Processor) {
            let ends = self.running().iter().map(|job| job.expected_end);
            limit = limit.min(ends.max().unwrap_or(now));
        }
        self.queue.clone().forecast(now, &request.jobs) <= limit
    }
}

#[cfg(test)]
mod tests;
