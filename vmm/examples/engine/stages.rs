//! Times the work for which streams exclude each other.
//!
//! With few processors a lock is rarely contended, and its holder is often preempted, so waits say little about a large
//! server. The CPU time spent while holding the lock is the same on both, and limits the throughput of any number of streams.

use std::collections::{HashMap, HashSet};
use std::sync::Mutex;
use std::thread::{self, ThreadId};

use serde::{Deserialize, Serialize};

use crate::clock::{thread_blocked_ms, thread_cpu_ms};
use crate::guest::PAGES_PER_HUGE_PAGE;

const NOT_POISONED: &str = "no holder of this lock panics";

/// The source's queries for holes. All count as serial, although only lseek(2) takes the memory file's exclusive lock.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct HoleQueries {
    pub count: u64,
    /// CPU time on all threads, without the cost of timing.
    pub cpu_ms: f64,
    /// CPU time on the coordinating thread, with the cost of timing.
    pub on_coordinator_ms: f64,
}

pub struct HoleTimer {
    coordinator: ThreadId,
    total: Mutex<HoleQueries>,
}

impl HoleTimer {
    /// Must be called on the coordinating thread.
    pub fn new() -> Self {
        Self {
            coordinator: thread::current().id(),
            total: Mutex::default(),
        }
    }

    pub fn time<T>(&self, query: impl FnOnce() -> T) -> T {
        let began = thread_cpu_ms();
        let result = query();
        let ended = thread_cpu_ms();
        // Reading this clock is a system call, and costs about as much as a query.
        let reading_ms = thread_cpu_ms() - ended;
        let query_ms = ended - began - reading_ms;
        let mut total = self.total.lock().expect(NOT_POISONED);
        total.count += 1;
        total.cpu_ms += query_ms;
        if thread::current().id() == self.coordinator {
            total.on_coordinator_ms += query_ms + 3.0 * reading_ms;
        }
        result
    }

    pub fn total(self) -> HoleQueries {
        self.total.into_inner().expect(NOT_POISONED)
    }
}

/// The target's allocation of fresh memory, which is mostly the kernel clearing it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Allocations {
    /// Mean number of threads that wrote to a huge page.
    pub streams_per_huge_page: f64,
    pub cpu_ms: f64,
    /// The part of `cpu_ms` for huge pages with several streams: one clears the page, and the others cannot proceed.
    pub shared_cpu_ms: f64,
    /// Time that streams slept in allocations, summed over the streams. Null: unknown.
    pub blocked_ms: Option<f64>,
}

/// The cost of one allocation.
pub struct Cost {
    pub cpu_ms: f64,
    pub blocked_ms: Option<f64>,
}

impl Cost {
    /// Returns a function that gives this thread's cost since now.
    pub fn start() -> impl Fn() -> Self {
        let (blocked, cpu) = (thread_blocked_ms(), thread_cpu_ms());
        move || Self {
            cpu_ms: thread_cpu_ms() - cpu,
            blocked_ms: thread_blocked_ms().zip(blocked).map(|(now, before)| now - before),
        }
    }
}

struct Allocation {
    thread: ThreadId,
    first: u64,
    count: u64,
    cost: Cost,
}

#[derive(Default)]
pub struct AllocationLog(Mutex<Vec<Allocation>>);

impl AllocationLog {
    /// Records that this thread wrote `count` pages from `first` on.
    pub fn record(&self, first: u64, count: u64, cost: Cost) {
        let thread = thread::current().id();
        self.0.lock().expect(NOT_POISONED).push(Allocation {
            thread,
            first,
            count,
            cost,
        });
    }

    pub fn total(self) -> Allocations {
        let all = self.0.into_inner().expect(NOT_POISONED);
        let huge_pages = |one: &Allocation| {
            one.first / PAGES_PER_HUGE_PAGE..(one.first + one.count).div_ceil(PAGES_PER_HUGE_PAGE)
        };
        let mut writers = HashMap::<u64, HashSet<ThreadId>>::new();
        for one in &all {
            for page in huge_pages(one) {
                writers.entry(page).or_default().insert(one.thread);
            }
        }
        let is_shared = |one: &&Allocation| huge_pages(one).any(|page| writers[&page].len() > 1);
        let add_cpu = |sum: f64, one: &Allocation| sum + one.cost.cpu_ms;
        Allocations {
            streams_per_huge_page: writers.values().map(HashSet::len).sum::<usize>() as f64
                / writers.len() as f64,
            cpu_ms: all.iter().fold(0.0, add_cpu),
            shared_cpu_ms: all.iter().filter(is_shared).fold(0.0, add_cpu),
            blocked_ms: all.iter().map(|one| one.cost.blocked_ms).sum(),
        }
    }
}
