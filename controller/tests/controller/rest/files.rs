//! Client helpers for download and upload tests.

use axum::body::{Bytes, to_bytes};
use axum::http::{HeaderMap, Method, StatusCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::support::http::{Http, Reply};
use crate::support::soon;

pub async fn download(program: &Http, path: &str) -> (HeaderMap, Bytes) {
    let answer = program.send(Method::GET, &format!("/api/v1{path}"), "").await;
    let (head, body) = answer.into_parts();
    let file = soon("the file", to_bytes(body, usize::MAX)).await.unwrap();
    assert_eq!(head.status, StatusCode::OK, "{file:?}");
    (head.headers, file)
}

pub async fn upload(program: &Http, path: &str, file: impl Into<Bytes>) -> Reply {
    program.call(Method::POST, &format!("/api/v1{path}"), file).await
}

/// Sends the head of an upload. As with curl, the answer 100 means that the server has begun to read the body.
pub async fn begin_upload(program: &Http, path: &str, size_bytes: usize) -> TlsStream<TcpStream> {
    let mut head = format!(
        "POST /api/v1{path} HTTP/1.1\r\nhost: {}\r\ncontent-length: {size_bytes}\r\nexpect: 100-continue\r\n",
        program.addr
    );
    for (name, value) in &program.headers {
        head += &format!("{name}: {value}\r\n");
    }
    head += "\r\n";
    let mut stream = program.stream().await;
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    stream
}

/// Reads the HTTP status code of the first response.
pub async fn status(stream: &mut TlsStream<TcpStream>) -> u16 {
    let mut line = [0; "HTTP/1.1 200".len()];
    soon("an answer", stream.read_exact(&mut line)).await.unwrap();
    let (_, status) = std::str::from_utf8(&line).unwrap().split_once(' ').unwrap();
    status.parse().unwrap()
}

/// The status for an upload whose body is never sent.
pub async fn status_without_body(program: &Http, path: &str, size_bytes: usize) -> u16 {
    status(&mut begin_upload(program, path, size_bytes).await).await
}
