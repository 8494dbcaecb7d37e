//! The calls with streams: to ports and screens of guests, of images, and of volumes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::levels::required_by;
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::{Code, v1};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::{Attempt, CallError, Client, RetryPolicy, Service, classify};
use crate::failure::{CliError, Exit, Result};

/// How long a guest may take to answer, and everybody between.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Most streams of screens at the same time.
pub const SCREENS_MAX: usize = 16;
/// The flow-control window of a connection. A stream that nobody reads takes 2 MiB of it, and must not stall the others.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = (SCREENS_MAX as u32 + 1) * (2 << 20);

/// The RFB bytes of a viewer, and those for it. The session ends when the sender is dropped.
pub type ScreenStream = (
    mpsc::Sender<v1::ConnectScreenRequest>,
    Streaming<v1::ConnectScreenResponse>,
);

/// How long a controller may take to find a host that can read a volume.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(45);

/// A stream to a port of a guest.
pub struct Stream {
    /// Where to send. The connection ends when this is dropped before a request that says `finished`.
    pub requests: mpsc::Sender<v1::ConnectPortRequest>,
    /// What comes.
    pub answers: Streaming<v1::ConnectPortResponse>,
}

impl Client {
    /// A stream to a port of a VM's guest. Nothing is sent before it is there, so another controller may be tried.
    pub async fn connect_port(&self, wanted: &v1::ConnectPortRequest) -> Result<Stream> {
        self.check_level(required_by(wanted)).await?;
        let ask = |service: Service| -> Attempt<Stream> {
            let (requests, receiver) = mpsc::channel(1);
            // It is the first of a channel that holds one.
            let _ = requests.try_send(wanted.clone());
            Box::pin(async move {
                let mut grpc = ControllerClient::new(service);
                let answers = grpc.connect_port(ReceiverStream::new(receiver)).await;
                answers.map(|response| response.map(|answers| Stream { requests, answers }))
            })
        };
        self.call(RetryPolicy::default(), CONNECT_TIMEOUT, &ask).await
    }

    /// A stream to the screen of the VM that `first` names.
    pub async fn connect_screen(&self, first: &v1::ConnectScreenRequest) -> Result<ScreenStream> {
        self.check_level(required_by(first)).await?;
        let ask = |service: Service| -> Attempt<ScreenStream> {
            let (requests, receiver) = mpsc::channel(1);
            let sent = tokio_stream::once(first.clone()).chain(ReceiverStream::new(receiver));
            Box::pin(async move {
                let answers = ControllerClient::new(service).connect_screen(sent).await?;
                Ok(answers.map(|answers| (requests, answers)))
            })
        };
        self.call(RetryPolicy::default(), CONNECT_TIMEOUT, &ask).await
    }

    /// Sends an image to the controller that answered last. It is not sent twice, because it may come from a pipe.
    pub async fn import_image(
        &self,
        pieces: mpsc::Receiver<v1::ImportImageRequest>,
    ) -> Result<v1::ImportImageResponse> {
        let peer = &self.peers[self.preferred.load(Ordering::Relaxed) % self.peers.len()];
        let mut grpc = ControllerClient::new(self.service(peer));
        let answer = grpc.import_image(ReceiverStream::new(pieces)).await;
        Ok(answer.map_err(|status| broken(&status))?.into_inner())
    }

    /// The stream of a volume's content.
    pub async fn export_volume(
        &self,
        request: &v1::ExportVolumeRequest,
    ) -> Result<Streaming<v1::ExportVolumeResponse>> {
        self.check_level(required_by(request)).await?;
        let ask = |service: Service| -> Attempt<Streaming<v1::ExportVolumeResponse>> {
            let request = request.clone();
            Box::pin(async move { ControllerClient::new(service).export_volume(request).await })
        };
        self.call(RetryPolicy::default(), EXPORT_TIMEOUT, &ask).await
    }
}

/// Why a stream that was there has ended.
pub fn broken(status: &Status) -> CliError {
    match classify("the controller", status) {
        CallError::Refused(fault) | CallError::NoLeader(fault) => fault.into(),
        CallError::NotReached(why) | CallError::Unanswered(why) => {
            let message = format!("connection lost, its controller does not answer: {why}");
            CliError::new(Exit::Unreachable, Code::HostUnreachable.as_str(), message)
        }
    }
}
