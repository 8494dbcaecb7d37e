//! Receives an image from the controllers. A short queue between network and storage provides backpressure. If the
//! call ends early, the queue closes and the storage removes the incomplete file.

use std::time::Duration;

use drover_proto::v1::{ImportImageRequest, StoreImageResponse};
use drover_proto::{ApiError, Code};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Streaming;

use crate::storage::Storage;

/// Capacity of the queue to the storage, in messages of up to 128 KiB.
const QUEUED_MAX: usize = 8;
/// Timeout for one message on a slow link. The controller times out earlier, and pings detect a failed controller.
const SILENCE_MAX: Duration = Duration::from_secs(660);
/// Timeout for stalled storage, which also blocks the upload to all other hosts.
const STORAGE_TIMEOUT: Duration = Duration::from_secs(45);

/// Stores an image; the first message names it.
pub(crate) async fn store(
    storage: &dyn Storage,
    mut requests: Streaming<ImportImageRequest>,
) -> Result<StoreImageResponse, ApiError> {
    let first = next(&mut requests).await.unwrap_or_default();
    let (queue, pieces) = mpsc::channel(QUEUED_MAX);
    let receiving = async move {
        while let Some(piece) = next(&mut requests).await {
            let is_last = piece.finished;
            let queued = timeout(STORAGE_TIMEOUT, queue.send(piece)).await;
            if queued.map_err(|_| stalled())?.is_err() || is_last {
                break;
            }
        }
        Ok::<(), ApiError>(())
    };
    let storing = async { Ok(storage.store_image(first, pieces).await) };
    let (stored, ()) = tokio::try_join!(storing, receiving)?;
    Ok(StoreImageResponse { unchanged: stored? })
}

fn stalled() -> ApiError {
    let seconds = STORAGE_TIMEOUT.as_secs();
    let message = format!("the images folder accepted no data for {seconds} s; check its storage");
    ApiError::new(Code::HostUnreachable, message)
}

async fn next(requests: &mut Streaming<ImportImageRequest>) -> Option<ImportImageRequest> {
    timeout(SILENCE_MAX, requests.message()).await.ok()?.ok()?
}
