//! Runs one backup worker process and manages its disk stream.
//!
//! The worker and the other end of the stream, the transfer, run side by side. A failure of either, or the job's cancellation,
//! stops the stream: its socket is shut down, which ends every blocked read and write, also those of a VMM. The second failure
//! follows from the first, so only the first is reported.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use drover_backup_protocol::worker::{PROGRAM, Step, Worker};
use drover_proto::v1::{BackupJob, BackupJobResult, SnapshotProgress, WorkerRequest, worker_request};
use drover_proto::{ApiError, Code};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::config::Config;
use crate::storage::backend::BackendOf;
use crate::storage::volumes::not_desired;
use crate::storage::{Observer, Storage};

/// How often the job's observer gets the progress, and can cancel the job.
const OBSERVER_INTERVAL: Duration = Duration::from_millis(100);
/// Time in which a worker may remove its lock from the repository after its stream was stopped. Then it is killed.
const STOP_GRACE: Duration = Duration::from_secs(5);

/// One attempt at a job, with the host resources that it uses.
pub(super) struct Run<'a> {
    pub(super) config: &'a Arc<Config>,
    pub(super) storage: &'a dyn Storage,
    pub(super) backend_of: BackendOf<'a>,
    pub(super) job: &'a BackupJob,
    pub(super) observer: Observer<'a>,
    pub(super) program: &'a Path,
    /// The worker's folder for temporary files.
    pub(super) scratch: &'a Path,
}

impl<'a> Run<'a> {
    pub(super) fn store_name(&self) -> String {
        let store = self.job.store.as_ref().and_then(|access| access.store.as_ref());
        store.map(|store| store.name.clone()).unwrap_or_default()
    }

    pub(super) async fn start(&self, work: worker_request::Work) -> Result<Session<'a>, ApiError> {
        let request = WorkerRequest {
            store: self.job.store.clone(),
            work: Some(work),
            scratch_folder: self.scratch.to_string_lossy().into_owned(),
        };
        let (worker, socket) = Worker::start(self.program, &request).await?;
        let stream = Stream {
            socket: Arc::new(socket),
            state: watch::Sender::new(State::Working),
        };
        Ok(Session {
            worker,
            stream: StopOnDrop(stream),
            observer: self.observer,
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Working,
    /// The worker has sent its result.
    Succeeded,
    Stopped,
}

/// The agent's end of the disk stream. Reads and writes block.
#[derive(Clone)]
pub(super) struct Stream {
    socket: Arc<UnixStream>,
    state: watch::Sender<State>,
}

impl Stream {
    /// Duplicates the socket's file descriptor.
    pub(super) fn descriptor(&self) -> io::Result<OwnedFd> {
        self.socket.try_clone().map(OwnedFd::from)
    }

    /// Signals the end of the stream to the worker.
    pub(super) fn end(&self) {
        // `shutdown` fails only if the worker has ended.
        let _ = self.socket.shutdown(Shutdown::Write);
    }

    /// Waits for the outcome: true if the worker has sent its result, false if the stream was stopped.
    pub(super) async fn has_succeeded(&self) -> bool {
        self.wait_for(|state| state != State::Working).await;
        !self.is_stopped()
    }

    /// Waits until the stream is stopped.
    pub(super) async fn stopped(&self) {
        self.wait_for(|state| state == State::Stopped).await;
    }

    async fn wait_for(&self, is_reached: fn(State) -> bool) {
        let mut states = self.state.subscribe();
        // The wait cannot fail, because `self` has a sender.
        let _ = states.wait_for(|state| is_reached(*state)).await;
    }

    fn is_stopped(&self) -> bool {
        *self.state.borrow() == State::Stopped
    }

    fn stop(&self) {
        self.state.send_replace(State::Stopped);
        // `shutdown` fails only if the worker has ended.
        let _ = self.socket.shutdown(Shutdown::Both);
    }

    /// Whether the stream was stopped, or the worker has closed its end.
    fn is_closed(&self) -> bool {
        // With no requested events, `poll` reports only a hang-up or an error.
        let mut socket = [PollFd::new(self.socket.as_fd(), PollFlags::empty())];
        poll(&mut socket, PollTimeout::ZERO) == Ok(1)
    }
}

impl Read for Stream {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        (&*self.socket).read(out)
    }
}

impl Write for Stream {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        (&*self.socket).write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The error of a failed read or write of the stream.
pub(super) fn broken(error: io::Error) -> ApiError {
    interrupted(format!("the connection to {PROGRAM} has failed: {error}"))
}

/// An error after which a later attempt may succeed.
pub(super) fn interrupted(message: impl Into<String>) -> ApiError {
    ApiError::new(Code::BackupInterrupted, message)
}

/// Ends the threads that use the stream, if the job's future is dropped.
struct StopOnDrop(Stream);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// A running worker. Dropping it kills the worker and stops its stream.
pub(super) struct Session<'a> {
    worker: Worker,
    stream: StopOnDrop,
    observer: Observer<'a>,
}

impl Session<'_> {
    pub(super) fn stream(&self) -> Stream {
        self.stream.0.clone()
    }

    /// Waits until the worker is ready for a disk stream, or has ended.
    pub(super) async fn first_step(&mut self) -> Result<Step, ApiError> {
        next_step(&mut self.worker, &self.stream.0, self.observer).await
    }

    /// Runs `transfer` beside the worker until both have ended. `transfer` must end soon after the stream is stopped.
    pub(super) async fn finish(
        self,
        transfer: impl Future<Output = Result<(), ApiError>>,
    ) -> Result<BackupJobResult, ApiError> {
        let Self {
            mut worker,
            stream: guard,
            observer,
        } = self;
        let stream = &guard.0;
        let working = async move {
            let outcome = match next_step(&mut worker, stream, observer).await {
                Ok(Step::Done(result)) => Ok(result.job.unwrap_or_default()),
                Ok(Step::Ready(_)) => Err(interrupted(format!("{PROGRAM} waits for another disk stream"))),
                Err(fault) => Err(fault),
            };
            drop(worker);
            if outcome.is_ok() && !stream.is_stopped() {
                stream.state.send_replace(State::Succeeded);
            } else {
                stream.stop();
            }
            outcome
        };
        let transferring = async move {
            let outcome = transfer.await;
            // If the worker closed its end first, wait for its error instead.
            let failed_first = outcome.is_err() && !stream.is_closed();
            if failed_first {
                stream.stop();
            }
            (outcome, failed_first)
        };
        let (worked, (transferred, failed_first)) = tokio::join!(working, transferring);
        match transferred {
            Err(fault) if failed_first || worked.is_ok() => Err(fault),
            _ => worked,
        }
    }
}

/// Waits for the worker's next step. Meanwhile reports progress to `observer`, which can stop the stream.
async fn next_step(worker: &mut Worker, stream: &Stream, observer: Observer<'_>) -> Result<Step, ApiError> {
    let progress = watch::Sender::new(SnapshotProgress::default());
    let abandoned = async {
        loop {
            let current = *progress.borrow();
            if stream.is_stopped() || !observer(current) {
                break;
            }
            sleep(OBSERVER_INTERVAL).await;
        }
        stream.stop();
        sleep(STOP_GRACE).await;
    };
    tokio::select! {
        step = worker.next_step(|newest| progress.send_modify(|known| *known = newest)) => step,
        () = abandoned => Err(not_desired()),
    }
}
