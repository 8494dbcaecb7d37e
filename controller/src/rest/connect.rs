//! Connections to the vsock and TCP ports of guests, by WebSocket.

use std::num::NonZeroU16;

use axum::extract::ws::{Message, close_code};
use axum::response::Response;
use drover_proto::ApiError;
use drover_proto::v1::{ConnectPortRequest, ConnectPortResponse};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::request::{At, Call};
use super::socket::{Client, End, Handshake};

/// The text frame by which either side ends its half of the connection.
const FINISHED: &str = r#"{"finished": true}"#;

type Requests = mpsc::Sender<Result<ConnectPortRequest, Status>>;
type Responses = BoxStream<'static, Result<ConnectPortResponse, Status>>;

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(connect_port))
        .routes(routes!(connect_tcp_port))
}

/// Connect to a vsock port of a running guest
///
/// The connection becomes a WebSocket. Binary frames of at most 64 KiB carry the data. The text frame
/// `{"finished": true}` means that its sender sends no more data, but still receives. The server closes the WebSocket
/// with code 1000 when the connection has ended normally, and with a reason otherwise, for example when the VM migrates.
#[utoipa::path(get, path = "/vms/{vm}/ports/{port}", responses((status = 101, description = "The connection was upgraded to a WebSocket")))]
async fn connect_port(
    call: Call,
    At((vm, port)): At<(String, u32)>,
    handshake: Handshake,
) -> Result<Response, RestError> {
    let first = ConnectPortRequest {
        vm,
        port,
        ..ConnectPortRequest::default()
    };
    connect(call, first, handshake).await
}

/// Connect to a TCP port of a running guest in a network with NAT
///
/// The connection comes from the gateway's address, and is subject to firewall policies. The WebSocket works like that
/// of a vsock port.
#[utoipa::path(get, path = "/vms/{vm}/tcp-ports/{port}", responses((status = 101, description = "The connection was upgraded to a WebSocket")))]
async fn connect_tcp_port(
    call: Call,
    At((vm, port)): At<(String, NonZeroU16)>,
    handshake: Handshake,
) -> Result<Response, RestError> {
    let first = ConnectPortRequest {
        vm,
        tcp_port: port.get().into(),
        ..ConnectPortRequest::default()
    };
    connect(call, first, handshake).await
}

async fn connect(call: Call, first: ConnectPortRequest, handshake: Handshake) -> Result<Response, RestError> {
    let (requests, queue): (Requests, _) = mpsc::channel(1);
    // The send cannot fail, because the new queue is empty.
    let _ = requests.try_send(Ok(first));
    let request = call.with(ReceiverStream::new(queue));
    let responses = crate::api::connect_port(&call.api, request).await?.into_inner();
    Ok(handshake.accept(call, move |client| async move {
        tokio::select! {
            end = forward_output(responses, &client) => end,
            end = forward_input(&client, requests) => end,
        }
    }))
}

async fn forward_output(mut responses: Responses, client: &Client) -> End {
    while let Some(response) = responses.next().await {
        let ConnectPortResponse { data, finished } = match response {
            Ok(response) => response,
            Err(status) => return ApiError::from(&status).into(),
        };
        if !data.is_empty()
            && let Err(end) = client.send(Message::Binary(data.into())).await
        {
            return end;
        }
        if finished && let Err(end) = client.send(Message::Text(FINISHED.into())).await {
            return end;
        }
    }
    End::new(close_code::NORMAL, "")
}

async fn forward_input(client: &Client, requests: Requests) -> End {
    loop {
        let mut request = ConnectPortRequest::default();
        match client.receive().await {
            Ok(Message::Binary(data)) => request.data = data.into(),
            Ok(Message::Text(text)) if is_finished(text.as_str()) => request.finished = true,
            Ok(_) => {
                let reason = format!("invalid text frame, expected {FINISHED}; send data in binary frames");
                return End::new(close_code::UNSUPPORTED, &reason);
            }
            Err(end) => return end,
        }
        // Ignore a send error: the response stream reports why the connection ended.
        let _ = requests.send(Ok(request)).await;
    }
}

fn is_finished(text: &str) -> bool {
    serde_json::from_str::<Value>(text).is_ok_and(|frame| frame["finished"].as_bool() == Some(true))
}
