//! Threads for blocking work, and the progress that the program reports.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError, mpsc};
use std::thread;
use std::time::Duration;

use drover_proto::v1::SnapshotProgress;
use drover_proto::{ApiError, Code};

/// Maximum number of concurrent store requests. Concurrency hides the latency of small reads.
pub(crate) const REQUESTS_MAX: usize = 32;
/// Maximum number of CPU-bound threads. Limited because a job shares its host with guests.
const COMPUTING_THREADS_MAX: usize = 8;

type Job = Box<dyn FnOnce() + Send>;

/// A FIFO thread pool. The threads exit after the pool is dropped and its jobs are done.
pub(crate) struct Pool {
    queue: mpsc::Sender<Job>,
    pending: Arc<Pending>,
}

/// The number of jobs that are queued or running.
#[derive(Default)]
struct Pending {
    count: Mutex<usize>,
    decreased: Condvar,
}

/// The future result of a job.
pub(crate) struct Task<T>(Arc<OnceLock<Result<T, ApiError>>>);

impl Pool {
    pub fn new(threads: usize) -> Self {
        let (sender, receiver) = mpsc::channel::<Job>();
        let receiver = Arc::new(Mutex::new(receiver));
        for _ in 0..threads {
            let receiver = receiver.clone();
            let next = move || receiver.lock().unwrap_or_else(PoisonError::into_inner).recv();
            thread::spawn(move || {
                while let Ok(job) = next() {
                    job();
                }
            });
        }
        Self {
            queue: sender,
            pending: Arc::default(),
        }
    }

    /// A pool for hashing, compression and encryption.
    pub fn for_computing() -> Self {
        let processors = thread::available_parallelism().map_or(1, usize::from);
        Self::new(processors.min(COMPUTING_THREADS_MAX))
    }

    /// Queues a job. The queue is unbounded, so the caller must limit its pending tasks.
    pub fn spawn<T: Send + Sync + 'static>(
        &self,
        job: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> Task<T> {
        let result = Arc::new(OnceLock::new());
        let task = Task(result.clone());
        let pending = self.pending.clone();
        *pending.count.lock().unwrap_or_else(PoisonError::into_inner) += 1;
        let queued = self.queue.send(Box::new(move || {
            // Skip the job if its `Task` was dropped, as happens after a failure.
            if Arc::strong_count(&result) > 1 {
                let panicked = |_| {
                    Err(ApiError::new(
                        Code::Internal,
                        "a thread of drover-backup has panicked",
                    ))
                };
                result.get_or_init(|| catch_unwind(AssertUnwindSafe(job)).unwrap_or_else(panicked));
            }
            *pending.count.lock().unwrap_or_else(PoisonError::into_inner) -= 1;
            pending.decreased.notify_all();
        }));
        queued.expect("the threads live as long as the pool");
        task
    }

    /// Waits until all jobs have ended, but at most for `timeout`.
    pub fn await_idle(&self, timeout: Duration) {
        let Pending { count, decreased } = &*self.pending;
        let count = count.lock().unwrap_or_else(PoisonError::into_inner);
        drop(decreased.wait_timeout_while(count, timeout, |count| *count > 0));
    }
}

impl<T> Task<T> {
    pub fn wait(&self) -> Result<&T, ApiError> {
        self.0.wait().as_ref().map_err(Clone::clone)
    }
}

impl<T> Clone for Task<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// Maps the items on several threads, and keeps their order. Begins no further item after an error.
pub(crate) fn map_in_parallel<I: Sync, T: Send>(
    items: &[I],
    threads: usize,
    map: impl Fn(&I) -> Result<T, ApiError> + Sync,
) -> Result<Vec<T>, ApiError> {
    let next = AtomicUsize::new(0);
    let results = Mutex::new(Vec::with_capacity(items.len()));
    let work = || {
        let mut index = next.fetch_add(1, Ordering::Relaxed);
        while let Some(item) = items.get(index) {
            let result = map(item);
            if result.is_err() {
                next.store(items.len(), Ordering::Relaxed);
            }
            let mut results = results.lock().unwrap_or_else(PoisonError::into_inner);
            results.push((index, result));
            index = next.fetch_add(1, Ordering::Relaxed);
        }
    };
    thread::scope(|scope| {
        for _ in 1..threads.min(items.len()) {
            scope.spawn(work);
        }
        work();
    });
    let mut results = results.into_inner().unwrap_or_else(PoisonError::into_inner);
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Makes two requests at the same time, or in turn if no thread can be started.
pub(crate) fn both<A, B: Send>(first: impl FnOnce() -> A, second: impl Fn() -> B + Sync) -> (A, B) {
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, &second);
        let first = first();
        match thread {
            Ok(thread) => (
                first,
                thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            ),
            Err(_) => (first, second()),
        }
    })
}

/// Progress of a request. Clones share their counters.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    bytes_done: Arc<AtomicU64>,
    bytes_total: Arc<AtomicU64>,
    steps: Arc<AtomicU64>,
}

impl Progress {
    /// Bytes done and total bytes, as shown to users.
    pub fn bytes(&self) -> SnapshotProgress {
        SnapshotProgress {
            bytes_done: self.bytes_done.load(Ordering::Relaxed),
            bytes_total: self.bytes_total.load(Ordering::Relaxed),
        }
    }

    /// A step counter, used to detect stalls.
    pub fn steps(&self) -> u64 {
        self.steps.load(Ordering::Relaxed)
    }

    pub(crate) fn step(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn expect_at_least(&self, bytes: u64) {
        self.bytes_total.fetch_max(bytes, Ordering::Relaxed);
    }

    pub(crate) fn reach(&self, bytes: u64) {
        self.bytes_done.fetch_max(bytes, Ordering::Relaxed);
        self.step();
    }
}
