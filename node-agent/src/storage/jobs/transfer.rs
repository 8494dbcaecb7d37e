//! Copies the files of a transfer into a pool of this host, from another host or from this one.
//!
//! The connection's task receives, the job decodes and a thread writes, all at the same time. Checkpoints run beside them.
//! After a failure of the link or the source the copy continues where it was, until it has made no progress for [`STALL_MAX`].
//! It waits without a limit for a source whose Ceph does not answer.

use std::sync::Arc;
use std::time::Duration;

use drover_pki::{dial_watched, host_dns};
use drover_proto::dedicated_connection::DedicatedConnection;
use drover_proto::v1::transfers_client::TransfersClient;
use drover_proto::v1::{ReadTransferRequest, Transfer, TransferPiece};
use drover_proto::{ApiError, Code};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep};
use tokio_stream::StreamExt;
use tonic::transport::Endpoint;

use super::disk_snapshots::label_copy;
use crate::context::Context;
use crate::host::background::blocking;
use crate::host::priority;
use crate::storage::MayContinue;
use crate::storage::packed_pieces::unpack;
use crate::storage::partial::Partial;
use crate::storage::parts::{FileCopy, PIECE_BYTES_MAX, Pieces, files_of, pieces};
use crate::storage::volumes::not_desired;
use crate::util::pause::pause_point;

/// Time without progress after which the job fails. If the source is down, the job is withdrawn much sooner.
const STALL_MAX: Duration = Duration::from_secs(300);
/// Timeout for receiving one piece from the source host.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Time limit for the source's machine to accept a connection or data.
const LINK_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two checks for a cancellation.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Initial retry backoff. It is short, because the source may learn of the transfer just after this host.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(20);
/// Longest pause between two attempts.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);
/// HTTP/2 window, bytes: enough for 25 Gbit/s at a round trip of 10 ms.
const WINDOW_BYTES: u32 = 32 << 20;
/// Largest HTTP/2 frame, bytes.
const FRAME_BYTES: u32 = 1 << 20;
/// Bytes written between two checkpoints.
const CHECKPOINT_BYTES: u64 = 64 << 20;

/// Why an attempt has ended early.
enum Broken {
    /// The link or the source has failed.
    Source(ApiError),
    /// A permanent error, which is not retried.
    Final(ApiError),
}

/// Copies all files that are not complete yet; fails with `vm_stopped` if it is cancelled.
pub(super) async fn run(
    context: &Context,
    transfer: &Transfer,
    may_continue: MayContinue,
) -> Result<(), ApiError> {
    let files = files_of(transfer);
    // An empty file list is valid for a disk-only snapshot of a VM without writable disks, which needs only a manifest.
    if files.is_empty() && transfer.snapshot.is_none() {
        return Err(ApiError::new(Code::Internal, "the transfer names no data"));
    }
    let mut done_before = 0;
    for file in &files {
        // Do not recreate a cancelled copy: another host may have removed it already, and would not remove it again.
        if !may_continue(done_before) {
            return Err(not_desired());
        }
        if let Some(partial) = context.storage.receive_part(&file.target).await? {
            let mut receiver = Receiver {
                context,
                transfer,
                file,
                may_continue: may_continue.clone(),
                done_before,
                at: partial.resumes_at(),
                partial,
                unsaved_bytes: 0,
                saving: None,
            };
            receiver.receive().await?;
        }
        done_before += file.share;
    }
    label_copy(&*context.storage, transfer, may_continue).await
}

/// The state of receiving one file.
struct Receiver<'a> {
    context: &'a Context,
    transfer: &'a Transfer,
    file: &'a FileCopy,
    may_continue: MayContinue,
    /// Bytes of progress from the job's earlier files.
    done_before: u64,
    partial: Arc<dyn Partial>,
    /// The offset before which all data was written.
    at: u64,
    /// Bytes written since the last checkpoint began.
    unsaved_bytes: u64,
    /// The task that writes the latest checkpoint; `None` once its result was collected.
    saving: Option<JoinHandle<Result<(), ApiError>>>,
}

impl Receiver<'_> {
    async fn receive(&mut self) -> Result<(), ApiError> {
        let mut progressed = Instant::now();
        loop {
            let before = self.at;
            let Err(broken) = self.attempt().await else {
                break;
            };
            // Do not trust the copy after a failed write or sync, because a later sync may succeed although data is missing.
            let is_intact = match &broken {
                Broken::Source(_) => true,
                Broken::Final(fault) => fault.code == Code::VmStopped,
            };
            if is_intact && self.unsaved_bytes > 0 {
                self.begin_checkpoint().await?;
            }
            self.end_checkpoint().await?;
            if self.at > before {
                progressed = Instant::now();
            }
            match broken {
                Broken::Final(fault) => return Err(fault),
                Broken::Source(fault) if fault.code == Code::PoolStalled => {
                    sleep(RETRY_PAUSE_MAX).await;
                    progressed = Instant::now();
                }
                Broken::Source(fault) if self.is_local() => return Err(fault),
                Broken::Source(fault) if progressed.elapsed() >= STALL_MAX => {
                    return Err(self.stalled(&fault));
                }
                Broken::Source(fault) => tracing::debug!(from = self.transfer.from, "no data: {fault}"),
            }
            // Back off in proportion to the time without progress.
            sleep((RETRY_PAUSE_MIN + progressed.elapsed() / 2).min(RETRY_PAUSE_MAX)).await;
        }
        self.end_checkpoint().await?;
        pause_point("agent.before_transfer_finish").await;
        let partial = self.partial.clone();
        blocking(move || partial.finish()).await?;
        pause_point("agent.after_transfer_finish").await;
        Ok(())
    }

    fn is_local(&self) -> bool {
        self.transfer.from == self.context.config.name
    }

    fn stalled(&self, last: &ApiError) -> ApiError {
        let Transfer {
            from, from_addr, to, ..
        } = self.transfer;
        let message = format!(
            "{to} got no data from {from} at {from_addr} for {} minutes; check that it can reach this address, and the pool there: {}",
            STALL_MAX.as_secs() / 60,
            last.message
        );
        ApiError::new(Code::HostUnreachable, message)
    }

    /// Reads from the current offset to the end of the file.
    async fn attempt(&mut self) -> Result<(), Broken> {
        let connection = DedicatedConnection::default();
        let mut stream = self.wait_for(self.open(&connection)).await?;
        let (mut size, mut ahead) = (None, None);
        loop {
            let next = async {
                let cut_off = || Err(ApiError::new(Code::HostUnreachable, "the data has ended early"));
                let next: Option<Result<TransferPiece, ApiError>> = match ahead.take() {
                    Some(next) => next,
                    None => stream.next().await,
                };
                next.unwrap_or_else(cut_off)
            };
            let piece = self.wait_for(next).await?;
            let end = end_of(&piece, self.file, size, self.at).map_err(|what| {
                let message = format!(
                    "{} sent invalid data for {}: {what}",
                    self.transfer.from, self.file.name
                );
                Broken::Final(ApiError::new(Code::DiskUnusable, message))
            })?;
            let (bytes, is_first) = (piece.size_bytes, size.is_none());
            size = Some(bytes);
            let mut writing = std::pin::pin!(self.write(piece, end, is_first));
            let written = tokio::select! {
                biased;
                written = &mut writing => written,
                next = stream.next() => {
                    ahead = Some(next);
                    writing.await
                }
            };
            written.map_err(Broken::Final)?;
            if end == bytes {
                return Ok(());
            }
        }
    }

    async fn open(&self, connection: &DedicatedConnection) -> Result<Pieces, ApiError> {
        let source = &self.file.source;
        if self.is_local() {
            let content = self.context.storage.open_part(source).await?;
            return Ok(pieces(source, content, self.at, false));
        }
        let addr = self.transfer.from_addr.clone();
        let endpoint = Endpoint::from_shared(format!("http://{addr}"))
            .map_err(|error| ApiError::new(Code::Internal, format!("invalid address {addr:?}: {error}")))?
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES)
            .executor(connection.tasks());
        let dial = move || dial_watched(addr.clone(), LINK_TIMEOUT);
        let link = (self.context.credentials).link(&endpoint, &host_dns(&self.transfer.from), dial)?;
        let request = ReadTransferRequest {
            job: self.transfer.job_id(),
            file: self.file.name.clone(),
            offset: self.at,
            decompresses: true,
        };
        let answer = TransfersClient::new(link).read_transfer(request).await;
        let stream = answer.map_err(|status| ApiError::from(&status))?.into_inner();
        Ok(Box::pin(stream.then(async |piece| match piece {
            Ok(piece) if piece.method != 0 => blocking(move || unpack(piece)).await,
            piece => piece.map_err(|status| ApiError::from(&status)),
        })))
    }

    /// Waits for the source, unless the job is cancelled or another host stays silent.
    async fn wait_for<T>(&self, source: impl Future<Output = Result<T, ApiError>>) -> Result<T, Broken> {
        let (mut source, since) = (std::pin::pin!(source), Instant::now());
        while (self.may_continue)(self.done_before + self.at.min(self.file.share)) {
            if !self.is_local() && since.elapsed() >= SILENCE_MAX {
                return Err(Broken::Source(ApiError::new(Code::HostUnreachable, "no answer")));
            }
            if let Ok(result) = tokio::time::timeout(CHECK_INTERVAL, source.as_mut()).await {
                return result.map_err(Broken::Source);
            }
        }
        Err(Broken::Final(not_desired()))
    }

    async fn write(&mut self, piece: TransferPiece, end: u64, is_first: bool) -> Result<(), ApiError> {
        let (partial, bytes) = (self.partial.clone(), piece.data.len() as u64);
        let storage = format!("pool {}", self.file.target.pool());
        blocking(move || {
            if is_first {
                let checked = partial.check_space(piece.allocated_bytes);
                checked.map_err(|shortage| shortage.to_error(&storage))?;
                partial.set_size(piece.size_bytes)?;
            }
            match bytes {
                0 => Ok(()),
                _ => partial.write(piece.data, piece.offset),
            }
        })
        .await?;
        (self.at, self.unsaved_bytes) = (end, self.unsaved_bytes + bytes);
        if is_first {
            pause_point("agent.during_transfer").await;
        }
        if self.unsaved_bytes >= CHECKPOINT_BYTES && self.saving.as_ref().is_none_or(JoinHandle::is_finished)
        {
            self.begin_checkpoint().await?;
        }
        Ok(())
    }

    async fn begin_checkpoint(&mut self) -> Result<(), ApiError> {
        self.end_checkpoint().await?;
        let (partial, at) = (self.partial.clone(), self.at);
        self.saving = Some(spawn_blocking(move || {
            priority::as_normal(move || partial.checkpoint(at))
        }));
        self.unsaved_bytes = 0;
        Ok(())
    }

    async fn end_checkpoint(&mut self) -> Result<(), ApiError> {
        let Some(saving) = self.saving.take() else {
            return Ok(());
        };
        let ended = saving.await;
        ended.map_err(|error| ApiError::new(Code::Internal, error.to_string()))??;
        pause_point("agent.after_transfer_checkpoint").await;
        Ok(())
    }
}

/// Validates a piece and returns its end offset. `size` is the file size given by earlier pieces, which ended at `at`.
fn end_of(piece: &TransferPiece, file: &FileCopy, size: Option<u64>, at: u64) -> Result<u64, String> {
    let (bytes, offset, length) = (piece.size_bytes, piece.offset, piece.data.len());
    let sizes = size.map_or_else(|| file.bytes.clone(), |size| size..=size);
    if !sizes.contains(&bytes) {
        return Err(format!(
            "its size is {bytes}, expected {} to {}",
            sizes.start(),
            sizes.end()
        ));
    }
    let is_next = |end: &u64| offset >= at && *end <= bytes && (*end > at || *end == bytes);
    let end = offset.checked_add(length as u64).filter(is_next);
    end.filter(|_| length <= PIECE_BYTES_MAX).ok_or_else(|| {
        format!("{length} bytes at offset {offset}, expected a piece between {at} and {bytes}")
    })
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::SnapshotTransfer;

    use super::*;

    #[test]
    fn transfer_rejects_a_piece_with_an_invalid_offset_or_size() {
        let transfer = Transfer {
            snapshot: Some(SnapshotTransfer {
                memory_bytes: 1 << 20,
                ..SnapshotTransfer::default()
            }),
            ..Transfer::default()
        };
        let file = files_of(&transfer).remove(0);
        let end = |size_bytes, offset, length, size| {
            let piece = TransferPiece {
                size_bytes,
                offset,
                data: vec![1; length],
                ..TransferPiece::default()
            };
            end_of(&piece, &file, size, 100).ok()
        };
        assert_eq!(end(200, 100, 10, None), Some(110));
        assert_eq!(end(200, 150, 0, Some(200)), Some(150));
        assert_eq!(end(100, 100, 0, None), Some(100));
        for refused in [
            end(200, 99, 10, None),
            end(200, 100, 0, None),
            end(200, 195, 10, None),
            end(200, u64::MAX, 10, None),
            end(200, 100, 10, Some(300)),
            end(u64::MAX, 100, 10, None),
            end(1 << 30, 100, PIECE_BYTES_MAX + 1, None),
        ] {
            assert_eq!(refused, None);
        }
    }
}
