//! Sends a volume's content to a controller as a qcow2 file. A thread reads the storage only when the next response is due,
//! so a slow client holds no thread and no more than one response.

use std::pin::Pin;

use drover_proto::v1::{ExportVolumeResponse, VolumeContent};
use drover_proto::{ApiError, Code};
use futures_util::stream::try_unfold;
use tokio_stream::Stream;
use tonic::Status;

use crate::host::background::blocking;
use crate::storage::Storage;
use crate::storage::pools::explained;
use crate::storage::qcow2_export::Qcow2Export;
use crate::util::pause::pause_point;

pub(crate) type ResponseStream = Pin<Box<dyn Stream<Item = Result<ExportVolumeResponse, Status>> + Send>>;

/// Opens the volume's content and streams it as qcow2. The controller checks that the content does not change.
pub(crate) async fn export(
    storage: &dyn Storage,
    content: VolumeContent,
) -> Result<ResponseStream, ApiError> {
    let file = storage.open_content(&content).await?;
    let size_bytes = content.volume.map_or(0, |volume| volume.size_bytes);
    let export = blocking(move || Qcow2Export::new(file, size_bytes).map_err(unreadable)).await?;
    Ok(Box::pin(try_unfold(export, step)))
}

async fn step(mut export: Qcow2Export) -> Result<Option<(ExportVolumeResponse, Qcow2Export)>, Status> {
    let read = move || Ok((export.next_response().map_err(unreadable)?, export));
    let (Some(response), export) = blocking(read).await? else {
        return Ok(None);
    };
    if !response.blake3.is_empty() {
        pause_point("agent.before_export_end").await;
    }
    Ok(Some((response, export)))
}

fn unreadable(error: std::io::Error) -> ApiError {
    let message = format!("the volume cannot be read: {}", explained(&error));
    ApiError::new(Code::DiskUnusable, message)
}
