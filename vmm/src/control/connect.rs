//! Relays a connection to a port of the guest over a call of the control socket, in both directions.
//!
//! Flow control works end to end: what the client does not read stays in the connection's buffer, and then in the
//! guest, and the client's data is read only as fast as the guest accepts it. The connection ends with the call, for
//! whatever reason.

use std::time::Duration;

use drover_proto::v1::{ConnectPortRequest, ConnectPortResponse};
use drover_proto::{ApiError, Code, PORT_TAKEN_IN};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::devices::virtio::vsock::connection::Connection;
use crate::devices::virtio::vsock::streams::{CloseReason, ReadResult};

/// Most bytes relayed at a time: half of the connection's buffer, so that the guest can fill the other half.
const PART_BYTES: usize = 32 << 10;
/// Most bytes of one request.
const PART_BYTES_MAX: usize = 64 << 10;
/// Time limit for the client's first request.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The responses to the client.
pub type ResponseStream = ReceiverStream<Result<ConnectPortResponse, Status>>;

/// The client's first request, which names the port.
pub async fn first_request(
    requests: &mut Streaming<ConnectPortRequest>,
) -> Result<ConnectPortRequest, Status> {
    match timeout(FIRST_REQUEST_TIMEOUT, requests.message()).await {
        Ok(first) => Ok(first?.unwrap_or_default()),
        Err(_) => Err(ApiError::new(
            Code::InvalidArgument,
            "the client did not send a port number in time",
        )
        .into()),
    }
}

/// Waits until the guest has accepted `connection`, and relays it from then on.
///
/// # Errors
/// `port_closed`, or the error that ended the connection.
pub async fn relay(
    connection: Connection,
    requests: Streaming<ConnectPortRequest>,
) -> Result<ResponseStream, ApiError> {
    timeout(PORT_TAKEN_IN, connection.opened())
        .await
        .unwrap_or_else(|_| {
            let message = format!("the guest does not answer within {} s", PORT_TAKEN_IN.as_secs());
            Err(ApiError::new(Code::PortClosed, message))
        })?;
    let (responses, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        tokio::select! {
            () = guest_to_client(&connection, &responses) => {}
            () = client_to_guest(&connection, requests, &responses) => {}
            () = responses.closed() => {}
        }
    });
    Ok(ReceiverStream::new(receiver))
}

/// Relays from the guest to the client, until the connection is closed.
async fn guest_to_client(
    connection: &Connection,
    responses: &mpsc::Sender<Result<ConnectPortResponse, Status>>,
) {
    loop {
        let response = match connection.read(PART_BYTES).await {
            ReadResult::Bytes(data) => Ok(ConnectPortResponse {
                data,
                finished: false,
            }),
            ReadResult::Finished => Ok(ConnectPortResponse {
                data: Vec::new(),
                finished: true,
            }),
            ReadResult::Closed(CloseReason::Closed) => return,
            ReadResult::Closed(end) => Err(connection.fault(end).into()),
        };
        let is_last = response.is_err();
        // The client is gone: then the relay ends, too.
        if responses.send(response).await.is_err() || is_last {
            return;
        }
    }
}

/// Relays from the client to the guest. Returns if the client has disconnected without finishing.
async fn client_to_guest(
    connection: &Connection,
    mut requests: Streaming<ConnectPortRequest>,
    responses: &mpsc::Sender<Result<ConnectPortResponse, Status>>,
) {
    while let Ok(Some(request)) = requests.message().await {
        let bytes = request.data.len();
        if bytes > PART_BYTES_MAX {
            let message =
                format!("data has {bytes} bytes, at most {PART_BYTES_MAX} are allowed in one message");
            let fault = ApiError::new(Code::InvalidArgument, message).field("data");
            // The client is gone: then the relay ends, too.
            let _ = responses.send(Err(fault.into())).await;
            return;
        }
        // Data that the guest no longer accepts is dropped, as with any socket.
        connection.send(&request.data).await;
        if request.finished {
            connection.finish();
            return std::future::pending().await;
        }
    }
}
