//! Separate threads for Raft, for planning, for users and for snapshots, so that none of them waits in another's queue.
//! Agents' calls and the leases stay on the program's own runtime.
//!
//! Until [`dedicate`] is called everything runs on the caller's runtime, which the simulator needs.

use std::io;
use std::panic::resume_unwind;
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::{Context, Poll, Waker};
use std::thread::available_parallelism;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use hyper::body::{Body as HttpBody, Frame};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::{JoinSet, block_in_place};

static RUNTIMES: OnceLock<[Handle; 4]> = OnceLock::new();

/// A group of threads.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Threads {
    Raft,
    Planning,
    Users,
    /// Idle-priority threads that encode snapshots and digests. They may starve, so they must not hold locks for long.
    Idle,
    /// The threads of the calling task's runtime.
    Current,
}

/// The number of available CPUs, but at least two.
pub(crate) fn processors() -> usize {
    available_parallelism().map_or(0, usize::from).max(2)
}

/// Starts the runtimes. Drop them last: the drop waits for a thread that is still closing RocksDB, which crashes if the
/// process exits meanwhile.
///
/// # Errors
/// The operating system could not create a runtime.
pub fn dedicate() -> io::Result<[Runtime; 4]> {
    let runtime = |name, count, on_start: fn()| {
        Builder::new_multi_thread()
            .thread_name(name)
            .worker_threads(count)
            .on_thread_start(on_start)
            .enable_all()
            .build()
    };
    let runtimes = [
        runtime("raft", 2, || ())?,
        runtime("planning", 4, || ())?,
        runtime("users", processors(), lower_priority)?,
        runtime("idle", 1, yield_to_all)?,
    ];
    RUNTIMES.get_or_init(|| runtimes.each_ref().map(|runtime| runtime.handle().clone()));
    Ok(runtimes)
}

/// Gives the calling thread a third of the processor time of others, if they compete.
#[allow(unsafe_code)]
fn lower_priority() {
    const NICE_STEP: i32 = 5;
    // SAFETY: both calls have no preconditions. After a failure the thread keeps its priority.
    unsafe {
        // Use the main thread's priority as the base, because this thread may have inherited a lowered priority.
        let main = libc::getpriority(libc::PRIO_PROCESS, std::process::id());
        libc::setpriority(libc::PRIO_PROCESS, 0, main + NICE_STEP);
    }
}

/// Sets `SCHED_IDLE`, so that any other thread preempts the caller at once. With only a lower priority, each of the many
/// wake-ups of a commit could wait for the end of a time slice.
#[allow(unsafe_code)]
fn yield_to_all() {
    let priority = libc::sched_param { sched_priority: 0 };
    // SAFETY: the parameter is valid. After a failure the thread keeps its priority.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &priority) };
}

/// Runs a long computation after moving this worker's other tasks to another thread.
pub(crate) fn compute<T>(work: impl FnOnce() -> T) -> T {
    if RUNTIMES.get().is_none() {
        return work();
    }
    // With a trait object, tokio's code is compiled once and not for each caller.
    let mut result = None;
    block_in_place(Box::new(|| result = Some(work())) as Box<dyn FnOnce()>);
    result.expect("block_in_place calls its argument")
}

impl Threads {
    fn runtime(self) -> Option<&'static Handle> {
        RUNTIMES.get()?.get(self as usize)
    }

    pub(crate) fn handle(self) -> Handle {
        self.runtime().map_or_else(Handle::current, Handle::clone)
    }

    /// Runs `work`, and the tasks that it spawns, on these threads. Dropping the future cancels `work`.
    pub(crate) async fn run<T: Send + 'static>(self, work: impl Future<Output = T> + Send + 'static) -> T {
        let Some(runtime) = self.runtime() else {
            return work.await;
        };
        let mut task = JoinSet::new();
        task.spawn_on(work, runtime);
        let ended = task.join_next().await.expect("there is one task");
        ended.unwrap_or_else(|error| resume_unwind(error.into_panic()))
    }
}

/// Middleware: moves a request to the users' threads.
pub(crate) async fn on_users_threads(request: Request, next: Next) -> Response {
    Threads::Users
        .run(async { next.run(request).await.map(Encoded::wrap) })
        .await
}

type NextFrame = Poll<Option<Result<Frame<Bytes>, axum::Error>>>;

/// A body whose first frame was polled early, so that gRPC encodes a possibly large response on the users' threads.
struct Encoded {
    first: NextFrame,
    rest: Body,
}

impl Encoded {
    fn wrap(mut rest: Body) -> Body {
        if rest.size_hint().exact().is_some() || rest.is_end_stream() {
            return rest;
        }
        let first = Pin::new(&mut rest).poll_frame(&mut Context::from_waker(Waker::noop()));
        Body::new(Self { first, rest })
    }
}

impl HttpBody for Encoded {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> NextFrame {
        match std::mem::replace(&mut self.first, Poll::Pending) {
            Poll::Pending => Pin::new(&mut self.rest).poll_frame(context),
            first => first,
        }
    }
}
