//! Receives an image from the controllers. The storage and the network wait for each other through a short queue; if the
//! call ends early, so does the queue, and the storage removes the incomplete file.

use std::time::Duration;

use drover_proto::ApiError;
use drover_proto::v1::{ImportImageRequest, StoreImageResponse};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Streaming;

use crate::machine::Storage;

/// Messages of up to 128 KiB that wait for the storage.
const QUEUED_MAX: usize = 8;
/// How long the controller may send nothing; it gives up earlier.
const SILENCE_MAX: Duration = Duration::from_secs(60);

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
            if queue.send(piece).await.is_err() || is_last {
                break;
            }
        }
    };
    let (stored, ()) = tokio::join!(storage.store_image(first, pieces), receiving);
    Ok(StoreImageResponse { unchanged: stored? })
}

async fn next(requests: &mut Streaming<ImportImageRequest>) -> Option<ImportImageRequest> {
    timeout(SILENCE_MAX, requests.message()).await.ok()?.ok()?
}
