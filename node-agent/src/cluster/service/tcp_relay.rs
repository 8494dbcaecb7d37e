//! Relays a `ConnectPort` call to a TCP connection with a guest.

use drover_proto::v1::{ConnectPortRequest, ConnectPortResponse};
use drover_proto::{ApiError, Code};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

/// Maximum payload of one message, in bytes.
const PART_BYTES_MAX: usize = 65_536;

type Answer = Result<ConnectPortResponse, Status>;

/// Relays until both sides have finished, or one of them is gone.
pub fn relay(
    guest: impl AsyncRead + AsyncWrite + Send + 'static,
    requests: impl Stream<Item = ConnectPortRequest> + Send + Unpin + 'static,
) -> ReceiverStream<Answer> {
    let (answers, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let (reader, writer) = tokio::io::split(guest);
        let both = async { tokio::try_join!(to_client(reader, &answers), to_guest(requests, writer)) };
        let error = tokio::select! {
            ended = both => ended.err(),
            () = answers.closed() => None,
        };
        if let Some(error) = error {
            // Ignore a send error, because the client may have disconnected.
            let _ = answers.send(Err(error.into())).await;
        }
    });
    ReceiverStream::new(receiver)
}

async fn to_client(
    mut guest: impl AsyncRead + Unpin,
    answers: &mpsc::Sender<Answer>,
) -> Result<(), ApiError> {
    let mut buffer = vec![0; PART_BYTES_MAX];
    loop {
        let bytes = guest.read(&mut buffer).await.map_err(|error| {
            ApiError::new(
                Code::PortClosed,
                format!("lost the connection to the guest: {error}"),
            )
        })?;
        let answer = ConnectPortResponse {
            data: buffer[..bytes].to_vec(),
            finished: bytes == 0,
        };
        if answers.send(Ok(answer)).await.is_err() || bytes == 0 {
            return Ok(());
        }
    }
}

async fn to_guest(
    mut requests: impl Stream<Item = ConnectPortRequest> + Unpin,
    mut guest: impl AsyncWrite + Unpin,
) -> Result<(), ApiError> {
    while let Some(request) = requests.next().await {
        if request.data.len() > PART_BYTES_MAX {
            let message = format!(
                "data has {} bytes; send at most {PART_BYTES_MAX} in one message",
                request.data.len()
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("data"));
        }
        // A failed write is not an error, so that the client still receives the guest's remaining output.
        if guest.write_all(&request.data).await.is_err() || request.finished {
            let _ = guest.shutdown().await;
            return Ok(());
        }
    }
    Err(ApiError::new(
        Code::PortClosed,
        "the client has closed the connection",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn relay_delivers_the_guest_reply_after_a_client_half_close() {
        let (near, mut guest) = tokio::io::duplex(64);
        let request = ConnectPortRequest {
            data: b"ping".to_vec(),
            finished: true,
            ..ConnectPortRequest::default()
        };
        let mut answers = relay(near, tokio_stream::iter([request]));
        let mut received = Vec::new();
        guest.read_to_end(&mut received).await.unwrap();
        guest.write_all(&received).await.unwrap();
        drop(guest);
        assert_eq!(answers.next().await.unwrap().unwrap().data, b"ping");
        assert!(answers.next().await.unwrap().unwrap().finished);
        assert!(answers.next().await.is_none());
    }

    #[tokio::test]
    async fn client_disconnect_closes_the_guest_connection() {
        let (near, mut guest) = tokio::io::duplex(64);
        let mut answers = relay(near, tokio_stream::empty());
        assert_eq!(guest.read_to_end(&mut Vec::new()).await.unwrap(), 0);
        assert!(answers.next().await.unwrap().is_err());
    }
}
