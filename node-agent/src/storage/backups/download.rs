//! Reads the disks of a backup from a worker, and replaces a worker that has died.
//!
//! The reader's thread keeps the new contents open meanwhile. A worker sends only verified blocks, so the next one can begin
//! after the last complete frame.

use std::io::{self, ErrorKind};
use std::pin::pin;

use drover_backup_protocol::stream::{DiskHeader, Frame, StreamReader};
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{BackupJobResult, SnapshotProgress, WorkerRestore};
use drover_proto::{ApiError, Code};
use futures_util::future::{FusedFuture, FutureExt};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::session::{Run, Stream, broken};
use crate::host::background::blocking;
use crate::storage::content::Sink;
use crate::storage::volumes::not_desired;

/// The most workers that one attempt replaces.
const RESTARTS_MAX: u32 = 3;

/// How much of the backup was received.
#[derive(Clone, Copy, Default)]
struct Position {
    /// The number of complete disks.
    disks: usize,
    /// Their total size, in bytes.
    disks_bytes: u64,
    /// The end of the next disk's last data, in bytes.
    offset: u64,
}

/// The reader's wait for a stream that begins at `position`. Dropping it fails the reader.
struct Waiting {
    position: Position,
    reply: oneshot::Sender<Stream>,
}

/// Runs `receive` on a thread with the disks of `request`, and returns once that thread has ended.
pub(super) async fn download(
    run: &Run<'_>,
    request: WorkerRestore,
    receive: impl FnOnce(DiskReader) -> Result<(), ApiError> + Send + 'static,
) -> Result<BackupJobResult, ApiError> {
    let ((reply, first), (breaks, mut next_break)) = (oneshot::channel(), mpsc::channel(1));
    let runtime = Handle::current();
    let receiving = blocking(move || {
        let stream = first.blocking_recv().map_err(|_| not_desired())?;
        receive(DiskReader::new(stream, breaks, runtime))
    });
    let mut receiving = pin!(receiving.fuse());
    let mut waiting = Some(Waiting {
        position: Position::default(),
        reply,
    });
    let (mut outcome, mut restarts) = (Err(not_desired()), 0);
    while let Some(served) = waiting.take() {
        let transfer = async {
            tokio::select! {
                received = &mut receiving => received,
                Some((fault, next)) = next_break.recv() => {
                    waiting = Some(next);
                    Err(fault)
                }
            }
        };
        outcome = run_worker(run, &request, served, transfer).await;
        let Err(fault) = &outcome else { break };
        // The list of the ranges that a worker has left out is lost with it.
        let can_resume = fault.code == Code::BackupInterrupted && !request.allow_damage;
        if !can_resume || restarts == RESTARTS_MAX || !(run.observer)(SnapshotProgress::default()) {
            break;
        }
        tracing::warn!(job = run.job.id, "a restore was interrupted: {fault}");
        restarts += 1;
    }
    drop(waiting);
    if !receiving.is_terminated() {
        // The thread removes its incomplete files. Its error follows from `outcome`.
        let _ = receiving.await;
    }
    outcome
}

/// Runs a worker for the rest of `request`.
async fn run_worker(
    run: &Run<'_>,
    request: &WorkerRestore,
    Waiting { position, reply }: Waiting,
    transfer: impl Future<Output = Result<(), ApiError>>,
) -> Result<BackupJobResult, ApiError> {
    let observer = |mut progress: SnapshotProgress| {
        progress.bytes_done = progress.bytes_done.saturating_add(position.disks_bytes);
        progress.bytes_total = progress.bytes_total.saturating_add(position.disks_bytes);
        (run.observer)(progress)
    };
    let rest = WorkerRestore {
        slots: request.slots.iter().skip(position.disks).copied().collect(),
        start_offset: position.offset,
        ..request.clone()
    };
    let run = Run {
        observer: &observer,
        ..*run
    };
    let session = run.start(Work::Restore(rest)).await?;
    // If the reader has ended, `transfer` has its error.
    let _ = reply.send(session.stream());
    session.finish(transfer).await
}

/// The disks of a backup, from one worker after another. Its calls block.
pub(super) struct DiskReader {
    frames: StreamReader<Stream>,
    stream: Stream,
    /// The disk that is being read.
    disk: Option<DiskHeader>,
    position: Position,
    breaks: mpsc::Sender<(ApiError, Waiting)>,
    runtime: Handle,
}

impl DiskReader {
    fn new(stream: Stream, breaks: mpsc::Sender<(ApiError, Waiting)>, runtime: Handle) -> Self {
        Self {
            frames: StreamReader::new(stream.clone()),
            stream,
            disk: None,
            position: Position::default(),
            breaks,
            runtime,
        }
    }

    /// Gives the data of the current disk to `sink`, and returns the header of the next disk.
    pub(super) fn read_disk(
        &mut self,
        sink: Sink<'_>,
        subject: &str,
    ) -> Result<Option<DiskHeader>, ApiError> {
        let unwritable = |error: io::Error| {
            ApiError::new(
                Code::DiskUnusable,
                format!("{subject} cannot be written: {error}"),
            )
        };
        // The header with which a new worker has to begin.
        let mut repeated: Option<DiskHeader> = None;
        loop {
            match self.frames.next_frame() {
                Ok(Frame::Disk(header)) if repeated.as_ref() == Some(&header) => repeated = None,
                Ok(_) if repeated.is_some() => {
                    return Err(broken(io::Error::other("it has not resumed with the same disk")));
                }
                Ok(Frame::Data { offset, data, .. }) => {
                    sink(data, offset).map_err(unwritable)?;
                    self.position.offset = offset + data.len() as u64;
                }
                Ok(Frame::Zeros { .. }) => {}
                Ok(Frame::Disk(header)) => {
                    if let Some(complete) = self.disk.replace(header.clone()) {
                        self.position.disks += 1;
                        self.position.disks_bytes += complete.size_bytes;
                        self.position.offset = 0;
                    }
                    return Ok(Some(header));
                }
                Ok(Frame::End(_)) => return Ok(None),
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    return Err(ApiError::new(Code::BackupDamaged, error.to_string()));
                }
                Err(error) => {
                    self.await_next_worker(broken(error))?;
                    repeated.clone_from(&self.disk);
                }
            }
        }
    }

    /// Waits for the worker's outcome, after the end of the stream.
    pub(super) fn has_succeeded(&self) -> bool {
        self.runtime.block_on(self.stream.has_succeeded())
    }

    fn await_next_worker(&mut self, fault: ApiError) -> Result<(), ApiError> {
        // Only a worker with an offset waits for a store that is away at its start. No block ends at the first byte.
        if self.disk.as_ref().is_some_and(|disk| disk.size_bytes > 1) {
            self.position.offset = self.position.offset.max(1);
        }
        let (position, (reply, next)) = (self.position, oneshot::channel());
        let sent = self.breaks.blocking_send((fault, Waiting { position, reply }));
        sent.map_err(|_| not_desired())?;
        self.stream = next.blocking_recv().map_err(|_| not_desired())?;
        self.frames = StreamReader::new(self.stream.clone());
        Ok(())
    }
}
