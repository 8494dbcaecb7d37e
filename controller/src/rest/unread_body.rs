//! Bodies of requests that are refused before they are read.
//!
//! Dropping such a body resets its HTTP/2 stream or its HTTP/1.1 connection. curl and proxies then report the reset instead of
//! the answer that came before it, so the body is read until the client has had time to read the answer and stop sending.
//! nginx would also treat the reset as a controller failure, and stop sending any client's requests to that controller.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, BodyDataStream, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::header::{CONNECTION, EXPECT};
use axum::http::{HeaderValue, Method, Version};
use axum::response::Response;
use futures_util::{Stream, StreamExt};
use tokio::time::timeout;

/// Maximum time spent reading and discarding the rest of a body.
const DISCARD_TIME: Duration = Duration::from_secs(2);

/// Runs the handler with a body that drains its unread data when it is dropped.
pub(super) async fn run_discarding<F: Future<Output = Response>>(
    request: Request,
    handle: impl FnOnce(Request) -> F,
) -> Response {
    if request.method() == Method::CONNECT || request.body().is_end_stream() {
        return handle(request).await;
    }
    let is_http2 = request.version() == Version::HTTP_2;
    let is_arriving = is_http2 || !request.headers().contains_key(EXPECT);
    let is_read = Arc::new(AtomicBool::new(false));
    let request = request.map(|body| {
        Body::from_stream(Unread {
            chunks: body.into_data_stream(),
            is_arriving,
            is_read: is_read.clone(),
        })
    });
    let mut response = handle(request).await;
    if !is_http2 && !is_read.load(Ordering::Relaxed) {
        // Close the connection, because HAProxy 2.6 would reuse it and the next request would be read as body data.
        response
            .headers_mut()
            .insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

struct Unread {
    chunks: BodyDataStream,
    /// False while the client waits for `100 Continue`, which is sent when the body is first read.
    is_arriving: bool,
    is_read: Arc<AtomicBool>,
}

impl Stream for Unread {
    type Item = Result<Bytes, axum::Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.is_arriving = true;
        let chunk = ready!(self.chunks.poll_next_unpin(context));
        self.is_read
            .store(chunk.is_none() || self.chunks.is_end_stream(), Ordering::Relaxed);
        Poll::Ready(chunk)
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        let mut chunks = std::mem::replace(&mut self.chunks, Body::empty().into_data_stream());
        if self.is_arriving && !chunks.is_end_stream() {
            let discard = async move { while let Some(Ok(_)) = chunks.next().await {} };
            tokio::spawn(timeout(DISCARD_TIME, discard));
        }
    }
}
