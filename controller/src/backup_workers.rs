//! Access to backup stores. The leader runs `drover-backup` as a subprocess, so no daemon links its code.

use std::io;
use std::os::unix::net::UnixStream;

use drover_backup_protocol::worker::{PROGRAM, Worker, installed};
use drover_proto::v1::{WorkerRequest, WorkerResult};
use drover_proto::{ApiError, Code};
use futures_util::future::BoxFuture;
use tokio::io::AsyncWriteExt;

/// Executes `drover-backup` requests. Tests and the simulator provide their own implementations.
pub trait BackupWorkers: Send + Sync {
    /// Executes one request with `input` as its data stream. Dropping the future cancels the request.
    fn run(&self, request: WorkerRequest, input: Vec<u8>) -> BoxFuture<'_, Result<WorkerResult, ApiError>>;
}

/// Runs the `drover-backup` program installed on this machine.
pub(crate) struct Installed;

impl BackupWorkers for Installed {
    fn run(
        &self,
        mut request: WorkerRequest,
        input: Vec<u8>,
    ) -> BoxFuture<'_, Result<WorkerResult, ApiError>> {
        Box::pin(async move {
            let program = installed().ok_or_else(|| {
                let message =
                    format!("the leading controller lacks {PROGRAM}; install it on all controllers");
                ApiError::new(Code::BackupUnsupported, message)
            })?;
            request.scratch_folder = std::env::temp_dir().display().to_string();
            let (mut worker, socket) = Worker::start(&program, &request).await?;
            let sending = async {
                // If sending fails, the worker's result has the cause. Keep the socket open until that result arrives.
                let _socket = send(socket, &input).await;
                std::future::pending::<Result<WorkerResult, ApiError>>().await
            };
            tokio::select! {
                result = worker.result(|_| ()) => result,
                never = sending => never,
            }
        })
    }
}

async fn send(socket: UnixStream, input: &[u8]) -> io::Result<tokio::net::UnixStream> {
    socket.set_nonblocking(true)?;
    let mut socket = tokio::net::UnixStream::from_std(socket)?;
    socket.write_all(input).await?;
    Ok(socket)
}
