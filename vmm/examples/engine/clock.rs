//! Clocks that stand still while a thread waits for a processor. All are in milliseconds.

use std::fs;

use nix::time::ClockId;
use serde::{Deserialize, Serialize};

/// CPU time of one end of a transfer.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct CpuTime {
    /// All threads.
    pub process_ms: f64,
    /// The thread that calls the engine.
    pub coordinator_ms: f64,
}

impl CpuTime {
    pub fn of<T>(work: impl FnOnce() -> T) -> (T, Self) {
        let process_cpu_ms = || read(ClockId::CLOCK_PROCESS_CPUTIME_ID);
        let (process, thread) = (process_cpu_ms(), thread_cpu_ms());
        let result = work();
        let used = Self {
            coordinator_ms: thread_cpu_ms() - thread,
            process_ms: process_cpu_ms() - process,
        };
        (result, used)
    }
}

fn read(clock: ClockId) -> f64 {
    let time = clock.now().expect("Linux has this clock");
    time.tv_sec() as f64 * 1e3 + time.tv_nsec() as f64 / 1e6
}

pub fn thread_cpu_ms() -> f64 {
    read(ClockId::CLOCK_THREAD_CPUTIME_ID)
}

/// Advances while this thread neither runs nor waits for a processor. `None`: the kernel has no scheduler statistics.
pub fn thread_blocked_ms() -> Option<f64> {
    // Linux, Documentation/scheduler/sched-stats.rst.
    let queued_ns = || -> Option<u64> {
        let text = fs::read_to_string("/proc/thread-self/schedstat").ok()?;
        text.split(' ').nth(1)?.parse().ok()
    };
    loop {
        let before = queued_ns()?;
        let off_cpu_ms = read(ClockId::CLOCK_MONOTONIC) - thread_cpu_ms();
        // Otherwise the thread was preempted between the readings.
        if queued_ns()? == before {
            return Some(off_cpu_ms - before as f64 / 1e6);
        }
    }
}
