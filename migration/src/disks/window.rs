//! Keeps many blocking requests to disks in flight, and returns their results in the order in which they were started.
//!
//! Threads start when they are needed, and inherit the caller's system call filter.

use std::collections::VecDeque;
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, Scope};

use drover_proto::{ApiError, Code};

use super::Range;

/// Maximum number of requests in flight: enough for 64,000 a second on storage with 1 ms of latency.
pub(super) const THREADS_MAX: usize = 64;
/// Maximum number of requests in the window. Above the thread count, so that one slow request idles no other thread.
const REQUESTS_MAX: usize = 4 * THREADS_MAX;
/// Maximum total size of the buffers in the window, in bytes.
const BYTES_MAX: usize = 8 << 20;

#[derive(Default)]
struct Queue<'a> {
    jobs: VecDeque<Box<dyn FnOnce() + Send + 'a>>,
    idle_threads: usize,
    closed: bool,
}

#[derive(Default)]
struct Shared<'a> {
    queue: Mutex<Queue<'a>>,
    changed: Condvar,
}

impl<'a> Shared<'a> {
    fn queue(&self) -> MutexGuard<'_, Queue<'a>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn work(&self) {
        let mut queue = self.queue();
        while !queue.closed {
            if let Some(job) = queue.jobs.pop_front() {
                drop(queue);
                job();
                queue = self.queue();
            } else {
                queue.idle_threads += 1;
                queue = self.changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
                queue.idle_threads -= 1;
            }
        }
    }
}

struct Request<T> {
    range: Range,
    buffer_bytes: usize,
    result: Receiver<T>,
}

/// The requests whose results have not been taken.
pub(super) struct Window<'scope, 'env, T> {
    scope: &'scope Scope<'scope, 'env>,
    shared: Arc<Shared<'env>>,
    threads: usize,
    requests: VecDeque<Request<T>>,
    buffer_bytes: usize,
}

/// Calls `body` with an empty window. Then drops the requests that have not begun, and waits for the others.
pub(super) fn with_window<'env, T, R>(body: impl FnOnce(&mut Window<'_, 'env, T>) -> R) -> R {
    thread::scope(|scope| {
        body(&mut Window {
            scope,
            shared: Arc::default(),
            threads: 0,
            requests: VecDeque::new(),
            buffer_bytes: 0,
        })
    })
}

impl<'env, T: Send + 'env> Window<'_, 'env, T> {
    /// Whether the window has capacity for another request of `buffer_bytes`.
    pub fn has_room(&self, buffer_bytes: usize) -> bool {
        self.requests.len() < REQUESTS_MAX && self.buffer_bytes + buffer_bytes <= BYTES_MAX
    }

    pub fn overlaps(&self, Range { slot, at, end }: Range) -> bool {
        let mut ranges = self.requests.iter().map(|request| request.range);
        ranges.any(|other| other.slot == slot && other.at < end && at < other.end)
    }

    /// Runs `request` on a worker thread.
    pub fn start(
        &mut self,
        range: Range,
        buffer_bytes: usize,
        request: impl FnOnce() -> T + Send + 'env,
    ) -> Result<(), ApiError> {
        let (done, result) = mpsc::sync_channel(1);
        let mut queue = self.shared.queue();
        queue.jobs.push_back(Box::new(move || drop(done.send(request()))));
        let has_thread = queue.jobs.len() <= queue.idle_threads;
        drop(queue);
        if has_thread {
            self.shared.changed.notify_one();
        } else if self.threads < THREADS_MAX {
            self.add_thread()?;
        }
        self.buffer_bytes += buffer_bytes;
        self.requests.push_back(Request {
            range,
            buffer_bytes,
            result,
        });
        Ok(())
    }

    fn add_thread(&mut self) -> Result<(), ApiError> {
        let (shared, thread) = (
            self.shared.clone(),
            thread::Builder::new().name("disk-copy".to_owned()),
        );
        match thread.spawn_scoped(self.scope, move || shared.work()) {
            Ok(_) => self.threads += 1,
            // A failed spawn only costs speed if another worker exists.
            Err(_) if self.threads > 0 => {}
            Err(error) => {
                let message = format!("cannot start a thread that copies the disks: {error}");
                return Err(ApiError::new(Code::Internal, message));
            }
        }
        Ok(())
    }

    /// Takes the result of the oldest request. `None`: the window is empty, or that request is in flight and `waits` is false.
    pub fn take_oldest(&mut self, waits: bool) -> Option<T> {
        let oldest = self.requests.front()?;
        let result = match waits {
            true => oldest.result.recv().expect("no request panics"),
            false => oldest.result.try_recv().ok()?,
        };
        self.buffer_bytes -= oldest.buffer_bytes;
        self.requests.pop_front();
        Some(result)
    }
}

impl<T> Drop for Window<'_, '_, T> {
    fn drop(&mut self) {
        self.shared.queue().closed = true;
        self.shared.changed.notify_all();
    }
}
