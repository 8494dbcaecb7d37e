//! Makes `spawn_blocking` deterministic: its thread waits until the process is idle, and then runs alone until it ends.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::Builder;

use super::lock;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Thread {
    None,
    Waiting,
    Running,
}

static THREAD: Mutex<Thread> = Mutex::new(Thread::None);
static CHANGED: Condvar = Condvar::new();

fn set(to: Thread) {
    *lock(&THREAD) = to;
    CHANGED.notify_all();
}

fn wait_for(wanted: Thread) {
    let reached = CHANGED.wait_while(lock(&THREAD), |thread| *thread != wanted);
    drop(reached.unwrap_or_else(PoisonError::into_inner));
}

pub(super) fn configure(builder: &mut Builder) {
    builder
        .max_blocking_threads(1)
        .thread_keep_alive(Duration::ZERO)
        // The one hook that the spawning thread calls.
        .thread_name_fn(|| {
            set(Thread::Waiting);
            "blocking".to_owned()
        })
        .on_thread_start(|| wait_for(Thread::Running))
        .on_thread_stop(|| set(Thread::None));
}

/// Runs the blocking tasks that the process has spawned, if any.
pub(super) fn run_waiting_thread() {
    if *lock(&THREAD) == Thread::Waiting {
        set(Thread::Running);
        wait_for(Thread::None);
    }
}
