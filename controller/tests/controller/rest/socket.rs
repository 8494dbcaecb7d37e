//! The client's side of a WebSocket.

use axum::http::HeaderMap;
use futures_util::StreamExt;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, client_async};

use crate::support::http::Http;
use crate::support::soon;

pub type Socket = WebSocketStream<TlsStream<TcpStream>>;

/// Adds WebSocket upgrade headers to a plain HTTP client, so that tests can read the rejection.
pub fn upgrading(program: &Http) -> Http {
    program
        .and("connection", "upgrade")
        .and("upgrade", "websocket")
        .and("sec-websocket-version", "13")
        .and("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA==")
}

pub async fn open(program: &Http, path: &str) -> Result<Socket, Error> {
    Ok(open_with_headers(program, path).await?.0)
}

/// Opens a WebSocket, and also returns the response headers.
pub async fn open_with_headers(program: &Http, path: &str) -> Result<(Socket, HeaderMap), Error> {
    let url = format!("wss://{}/api/v1{path}", program.addr);
    let mut request = url.into_client_request().unwrap();
    for (name, value) in &program.headers {
        request.headers_mut().insert(*name, value.parse().unwrap());
    }
    let opened = client_async(request, program.stream().await);
    let (socket, answer) = soon("the WebSocket", opened).await?;
    Ok((socket, answer.headers().clone()))
}

/// Concatenates text and binary frames until the result ends with `end`.
pub async fn until(socket: &mut Socket, end: &str) -> String {
    let mut seen = String::new();
    soon(end, async {
        while !seen.ends_with(end) {
            match socket.next().await.expect("it stays open").unwrap() {
                Message::Text(text) => seen += text.as_str(),
                Message::Binary(data) => seen += std::str::from_utf8(&data).unwrap(),
                _ => {}
            }
        }
    })
    .await;
    seen
}

/// Waits until the server closes the socket, and returns the close code and reason.
pub async fn closed(socket: &mut Socket) -> (u16, String) {
    soon("the end", async {
        loop {
            if let Message::Close(frame) = socket.next().await.expect("a reason first").unwrap() {
                let frame = frame.expect("a reason");
                return (u16::from(frame.code), frame.reason.to_string());
            }
        }
    })
    .await
}
