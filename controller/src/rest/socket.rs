//! WebSockets: the handshake, pings, and closing with a reason. A socket closes when its token becomes invalid, or when
//! this controller stops or loses contact with the cluster.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use axum::http::request::Parts;
use axum::response::Response;
use drover_proto::{ApiError, Code};
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use super::Rest;
use super::error::RestError;
use super::proxied::Counted;
use super::request::Call;
use crate::request_id;

/// Interval between pings. Pings continue during output, because pongs are a read-only client's only traffic.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// A client that sends nothing for this long, not even a pong, is disconnected.
const SILENCE_MAX: Duration = Duration::from_secs(45);
/// How long a client may take to read the close frame and to answer it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a client frame in bytes, equal to the largest single write to a guest.
const INPUT_BYTES_MAX: usize = 64 << 10;
/// Maximum bytes of the reason in a close frame (RFC 6455 §5.5).
const REASON_BYTES_MAX: usize = 123;

/// A request for a WebSocket that can still be refused with an HTTP status.
pub(super) struct Handshake {
    upgrade: WebSocketUpgrade,
    stopping: watch::Receiver<bool>,
    counted: Option<Counted>,
}

impl FromRequestParts<Rest> for Handshake {
    type Rejection = RestError;

    async fn from_request_parts(parts: &mut Parts, rest: &Rest) -> Result<Self, RestError> {
        let upgrade = WebSocketUpgrade::from_request_parts(parts, rest).await;
        let upgrade = upgrade.map_err(|rejection| {
            let message = format!("this route is a WebSocket: {}", rejection.body_text());
            RestError::http(rejection.status(), "websocket_needed", message)
        })?;
        Ok(Self {
            upgrade: upgrade
                .max_message_size(INPUT_BYTES_MAX)
                .max_frame_size(INPUT_BYTES_MAX),
            stopping: rest.stopping.clone(),
            counted: parts.extensions.remove(),
        })
    }
}

impl Handshake {
    /// Upgrades the connection, and runs `session` on it under the id of the request.
    pub(super) fn accept<S, Fut>(self, call: Call, session: S) -> Response
    where
        S: FnOnce(Arc<Client>) -> Fut + Send + 'static,
        Fut: Future<Output = End> + Send + 'static,
    {
        let (mut stopping, counted) = (self.stopping, self.counted);
        let id = request_id::current().unwrap_or_default();
        self.upgrade.on_upgrade(move |socket| async move {
            let (output, input) = socket.split();
            let client = Arc::new(Client {
                output: Mutex::new(output),
                input: Mutex::new(input),
            });
            let end = tokio::select! {
                end = request_id::scope(&id, session(client.clone())) => end,
                end = client.keep_alive() => end,
                fault = call.signed_in.ended(&call.api) => End::signed_out(&fault),
                _ = stopping.changed() => End::new(close_code::AWAY, "this controller stops; connect to another one"),
            };
            // Drop `call` before closing, so that a slow client cannot keep a stopping controller's store open.
            drop(call);
            let _ = timeout(CLOSE_TIMEOUT, client.close(end)).await;
            drop(counted);
        })
    }
}

/// An open WebSocket. Sending and receiving do not block each other.
pub(super) struct Client {
    output: Mutex<SplitSink<WebSocket, Message>>,
    input: Mutex<SplitStream<WebSocket>>,
}

impl Client {
    pub(super) async fn send(&self, message: Message) -> Result<(), End> {
        let mut output = self.output.lock().await;
        output.send(message).await.map_err(|_| End::gone())
    }

    /// The next binary or text frame.
    pub(super) async fn receive(&self) -> Result<Message, End> {
        let mut input = self.input.lock().await;
        loop {
            match timeout(SILENCE_MAX, input.next()).await {
                Ok(Some(Ok(Message::Ping(_) | Message::Pong(_)))) => {}
                Ok(Some(Ok(Message::Close(_))) | None) | Err(_) => return Err(End::gone()),
                Ok(Some(Ok(message))) => return Ok(message),
                Ok(Some(Err(error))) => return Err(End::new(close_code::PROTOCOL, &error.to_string())),
            }
        }
    }

    async fn keep_alive(&self) -> End {
        loop {
            sleep(PING_INTERVAL).await;
            if let Err(end) = self.send(Message::Ping(Vec::new().into())).await {
                return end;
            }
        }
    }

    /// Sends the close frame and drains the input. Unread input would reset the connection and lose the last output.
    async fn close(&self, end: End) {
        let _ = self.send(Message::Close(Some(end.0))).await;
        while self.receive().await.is_ok() {}
    }
}

/// The reason why a socket is closed.
pub(super) struct End(CloseFrame);

impl End {
    pub(super) fn new(code: u16, reason: &str) -> Self {
        let mut end = reason.len().min(REASON_BYTES_MAX);
        while !reason.is_char_boundary(end) {
            end -= 1;
        }
        Self(CloseFrame {
            code,
            reason: reason[..end].into(),
        })
    }

    fn signed_out(fault: &ApiError) -> Self {
        match fault.code {
            Code::NoLeader => Self::new(
                close_code::AWAY,
                "this controller is cut off; connect to another one",
            ),
            _ => Self::new(close_code::POLICY, "the session has ended; log in again"),
        }
    }

    /// The client has closed the connection, or does not respond.
    fn gone() -> Self {
        Self::new(close_code::AWAY, "")
    }
}

impl From<ApiError> for End {
    fn from(fault: ApiError) -> Self {
        Self::new(close_code::ERROR, &fault.message)
    }
}
