//! Images on the hosts.

use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::v1;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::connect::broken;
use super::{CALL_TIMEOUT, Client, RetryPolicy};
use crate::failure::Result;

/// How long the hosts may take to remove a large file.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(20);

impl Client {
    /// Sends an image to the controller that answered last. It is not sent twice, because it may come from a pipe.
    pub async fn import_image(
        &self,
        pieces: mpsc::Receiver<v1::ImportImageRequest>,
    ) -> Result<v1::ImportImageResponse> {
        let peer = &self.peers[self.preferred.load(Ordering::Relaxed) % self.peers.len()];
        let answer = peer.grpc.clone().import_image(ReceiverStream::new(pieces)).await;
        Ok(answer.map_err(|status| broken(&status))?.into_inner())
    }

    /// Deletes an image from all hosts.
    pub async fn delete_image(&self, name: &str) -> Result<v1::DeleteImageResponse> {
        let request = v1::DeleteImageRequest {
            request_id: super::request_id()?,
            name: name.to_owned(),
        };
        self.call(
            RetryPolicy::default(),
            CALL_TIMEOUT + REMOVE_TIMEOUT,
            async |mut grpc| grpc.delete_image(request.clone()).await,
        )
        .await
    }
}
