//! The screen of a VM: RFB by WebSocket, screenshots, and typing.

use axum::Json;
use axum::extract::ws::{Message, close_code};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    self, ConnectScreenRequest, ConnectScreenResponse, GetScreenshotRequest, SendKeysRequest,
};
use drover_proto::{ApiError, Code};
use drover_views::requests::{KeyboardLayout, Keys};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::file_body::FileBody;
use super::request::{Answer, At, Call, Input, Params, message};
use super::socket::{Client, End, Handshake};

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new()
        .routes(routes!(open_screen))
        .routes(routes!(get_screenshot))
        .routes(routes!(send_keys))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ScreenQuery {
    /// Keyboard layout of the guest, for viewers that send characters instead of scan codes. Default: `us`.
    layout: Option<KeyboardLayout>,
}

/// Open the screen, keyboard and pointer of a VM with firmware
///
/// The connection becomes a WebSocket whose binary frames carry RFB (VNC) without a password, as noVNC expects it. It
/// outlasts migrations and reboots. The server closes it with code 1000 when the VM has stopped, and always gives a reason.
#[utoipa::path(get, path = "/vms/{vm}/screen", params(ScreenQuery), responses((status = 101, description = "The connection was upgraded to a WebSocket")))]
async fn open_screen(
    call: Call,
    At(vm): At<String>,
    Params(query): Params<ScreenQuery>,
    handshake: Handshake,
) -> Result<Response, RestError> {
    let first = ConnectScreenRequest {
        vm,
        layout: query
            .layout
            .map(v1::KeyboardLayout::from)
            .unwrap_or_default()
            .into(),
        data: Vec::new(),
    };
    let (requests, queue) = mpsc::channel(1);
    let stream = tokio_stream::once(first)
        .chain(ReceiverStream::new(queue))
        .map(Ok::<_, Status>);
    let responses = call.api.screen_session(call.with(stream)).await?.into_inner();
    Ok(handshake.accept(call, move |client| async move {
        tokio::select! {
            end = show(responses, &client) => end,
            end = take_input(&client, requests) => end,
        }
    }))
}

async fn show(
    mut responses: BoxStream<'static, Result<ConnectScreenResponse, Status>>,
    client: &Client,
) -> End {
    while let Some(response) = responses.next().await {
        let sent = match response.map_err(|status| ApiError::from(&status)) {
            Ok(response) => client.send(Message::Binary(response.data.into())).await,
            Err(fault) => Err(match fault.code {
                Code::VmState => End::new(close_code::NORMAL, &fault.message),
                Code::NoLeader | Code::Overloaded => End::new(close_code::AWAY, &fault.message),
                _ => fault.into(),
            }),
        };
        if let Err(end) = sent {
            return end;
        }
    }
    End::new(close_code::NORMAL, "the screen was closed")
}

async fn take_input(client: &Client, requests: mpsc::Sender<ConnectScreenRequest>) -> End {
    loop {
        let request = match client.receive().await {
            Ok(Message::Binary(data)) => ConnectScreenRequest {
                data: data.into(),
                ..ConnectScreenRequest::default()
            },
            Ok(_) => {
                return End::new(
                    close_code::UNSUPPORTED,
                    "invalid text frame; send RFB in binary frames",
                );
            }
            Err(end) => return end,
        };
        // Ignore a send error: the response stream reports why the session ended.
        let _ = requests.send(request).await;
    }
}

/// Download a picture of the screen of a VM with firmware
#[utoipa::path(get, path = "/vms/{vm}/screenshot", responses((status = 200, body = inline(FileBody), content_type = "image/png")))]
async fn get_screenshot(call: Call, At(vm): At<String>) -> Result<impl IntoResponse, RestError> {
    let screenshot = message(call.api.get_screenshot(call.with(GetScreenshotRequest { vm }))).await?;
    Ok(([(CONTENT_TYPE, "image/png")], screenshot.png))
}

/// The result of typing into a VM.
#[derive(Debug, Serialize, ToSchema)]
struct KeysSent {
    /// Number of keystrokes that the VM has received.
    keystrokes: u32,
}

/// Type text and press keys on the keyboard of a VM with firmware
///
/// Nothing is typed if the layout lacks a character or a key is unknown. The response comes after the last keystroke. A
/// retry with the same `Idempotency-Key` within a minute types only the remaining keys, unless the VM has rebooted or
/// failed over since the first attempt: then it types everything again.
#[utoipa::path(post, path = "/vms/{vm}/keys", request_body = Keys, responses((status = 200, body = KeysSent)))]
async fn send_keys(call: Call, At(vm): At<String>, Input(keys): Input<Keys>) -> Answer<KeysSent> {
    let request = SendKeysRequest {
        request_id: call.id(),
        ..keys.request(vm)
    };
    let keystrokes = message(call.api.send_keys(call.with(request))).await?.keystrokes;
    Ok(Json(KeysSent { keystrokes }))
}
