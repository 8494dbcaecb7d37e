//! Threads for the requests that may wait, so that a worker goes on with its queues meanwhile.
//!
//! They are started on demand, inherit the worker's system call filter, and end when they have been idle for a while. A request
//! that has not begun when the lease ends, or when the VM is paused, goes back to its queue.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use super::pci::{VirtioPci, queue_groups};
use super::pipeline::Request;
use super::queue::DriverError;
use crate::run::gate::IoPermit;
use crate::run::guest_log::log_guest_error;

/// Requests that take longer on average are offloaded: several times the duration of one from the page cache, and the cost of
/// waking a thread.
const SLOW_REQUEST_NS: u64 = 30_000;
/// Number of requests in the moving average.
const AVERAGE_WEIGHT: u64 = 8;
/// A worker pops no more chains while it has offloaded this many. A correct driver of a disk never has more.
const REQUESTS_MAX: usize = 256;
/// With this many threads in the process, a device gets no more than [`DEVICE_THREADS_MIN`]: threads and their buffers count
/// against the limits of the VMM's control group.
const PROCESS_THREADS_MAX: usize = 128;
const DEVICE_THREADS_MIN: usize = 16;
const SPAWN_RETRY_INTERVAL: Duration = Duration::from_millis(10);
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

static PROCESS_THREADS: AtomicUsize = AtomicUsize::new(0);

/// An offloaded request.
pub(super) struct Job<'a> {
    pub(super) request: Request,
    pub(super) permit: IoPermit<'a>,
    /// Whether its duration counts for [`Offload::is_slow`].
    pub(super) is_typical: bool,
}

#[derive(Default)]
struct State<'a> {
    jobs: VecDeque<Job<'a>>,
    threads: usize,
    /// Threads that serve a request.
    busy: usize,
    is_closed: bool,
}

/// The threads of one worker.
pub(super) struct Offload<'a> {
    device: &'a VirtioPci,
    state: Mutex<State<'a>>,
    has_work: Condvar,
    /// Jobs that have not ended.
    requests: AtomicUsize,
    average_ns: AtomicU64,
}

impl<'a> Offload<'a> {
    pub(super) fn new(device: &'a VirtioPci) -> Self {
        Self {
            device,
            state: Mutex::default(),
            has_work: Condvar::new(),
            requests: AtomicUsize::new(0),
            average_ns: AtomicU64::new(0),
        }
    }

    fn state(&self) -> MutexGuard<'_, State<'a>> {
        self.state.lock().expect("no holder of this lock panics")
    }

    /// If not, the worker is woken when there is room again.
    pub(super) fn has_room(&self) -> bool {
        self.requests.load(Ordering::SeqCst) < REQUESTS_MAX
    }

    /// Whether requests take so long that the worker should not serve them itself.
    pub(super) fn is_slow(&self) -> bool {
        self.average_ns.load(Ordering::Relaxed) > SLOW_REQUEST_NS
    }

    /// Updates the average. If two threads do so at the same time, one value may be lost.
    pub(super) fn note_duration(&self, took: Duration) {
        let took = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        let average = self.average_ns.load(Ordering::Relaxed);
        let average = average - average / AVERAGE_WEIGHT + took / AVERAGE_WEIGHT;
        self.average_ns.store(average, Ordering::Relaxed);
    }

    /// Lets a thread of `scope` serve `job`.
    pub(super) fn push<'scope>(&'scope self, scope: &'scope Scope<'scope, '_>, job: Job<'a>) {
        self.requests.fetch_add(1, Ordering::SeqCst);
        let mut state = self.state();
        let most = match PROCESS_THREADS.load(Ordering::Relaxed) {
            ..PROCESS_THREADS_MAX => self.device.model().workers(),
            _ => DEVICE_THREADS_MIN.div_ceil(queue_groups(self.device.model())),
        };
        if state.busy + state.jobs.len() >= state.threads && state.threads < most {
            let name = thread::current().name().unwrap_or_default().to_owned();
            match thread::Builder::new()
                .name(name)
                .spawn_scoped(scope, || self.run())
            {
                Ok(_) => {
                    state.threads += 1;
                    PROCESS_THREADS.fetch_add(1, Ordering::Relaxed);
                }
                Err(error) => {
                    log_guest_error(|| format!("cannot start another thread for a device: {error}"))
                }
            }
        }
        if state.threads == 0 {
            drop(state);
            // The worker must not serve it: it might wait for a request of the worker's own pipeline.
            thread::sleep(SPAWN_RETRY_INTERVAL);
            return self.finish(&job.request, None);
        }
        state.jobs.push_back(job);
        drop(state);
        self.has_work.notify_one();
    }

    /// Lets the threads end after the last job.
    pub(super) fn close(&self) {
        self.state().is_closed = true;
        self.has_work.notify_all();
    }

    fn run(&self) {
        let (mut state, mut was_idle) = (self.state(), false);
        loop {
            // Above the limit, which may have been lowered, one of the busy threads takes the job.
            if state.busy < self.device.model().workers()
                && let Some(job) = state.jobs.pop_front()
            {
                state.busy += 1;
                drop(state);
                self.serve(job);
                (state, was_idle) = (self.state(), false);
                state.busy -= 1;
            } else if was_idle || state.is_closed {
                state.threads -= 1;
                PROCESS_THREADS.fetch_sub(1, Ordering::Relaxed);
                return;
            } else {
                let waited = self.has_work.wait_timeout(state, IDLE_TIMEOUT);
                let (guard, timeout) = waited.expect("no holder of this lock panics");
                (state, was_idle) = (guard, timeout.timed_out());
            }
        }
    }

    fn serve(&self, job: Job<'_>) {
        let (
            Request {
                queue,
                features,
                chain,
            },
            began,
        ) = (&job.request, Instant::now());
        let may_begin = job.permit.may_continue() && !self.device.is_removed();
        let served = may_begin.then(|| self.device.serve(*queue, chain, *features, &job.permit));
        if job.is_typical && may_begin {
            self.note_duration(began.elapsed());
        }
        self.finish(&job.request, served.flatten());
    }

    fn finish(&self, request: &Request, served: Option<Result<u32, DriverError>>) {
        let device = self.device;
        if let Err(error) = device.finish(request.queue, &request.chain, served) {
            device.on_driver_error(&error);
        }
        device.publish_used(request.queue);
        if self.requests.fetch_sub(1, Ordering::SeqCst) == REQUESTS_MAX {
            device.wake_group(device.model().queue_group(request.queue));
        }
    }
}
