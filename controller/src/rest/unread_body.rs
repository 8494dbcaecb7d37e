//! Bodies of requests that are refused before they are read.
//!
//! Dropping such a body resets its HTTP/2 stream. curl then reports the reset instead of the answer that came before it, so
//! the stream stays open until the client has had time to read the answer and stop sending.

use std::time::Duration;

use axum::body::{Body, BodyDataStream, HttpBody};
use axum::extract::Request;
use axum::http::{Method, Version};
use futures_util::StreamExt;
use futures_util::stream::poll_fn;
use tokio::time::timeout;

/// How long the rest of a body is discarded.
const DISCARD_TIME: Duration = Duration::from_secs(2);

/// Makes the request's body discard its rest when it is dropped.
pub(super) fn discard_when_dropped(request: Request) -> Request {
    let has_body = request.method() != Method::CONNECT && !request.body().is_end_stream();
    if request.version() != Version::HTTP_2 || !has_body {
        return request;
    }
    request.map(|body| {
        let mut body = Unread(body.into_data_stream());
        Body::from_stream(poll_fn(move |context| body.0.poll_next_unpin(context)))
    })
}

struct Unread(BodyDataStream);

impl Drop for Unread {
    fn drop(&mut self) {
        let mut chunks = std::mem::replace(&mut self.0, Body::empty().into_data_stream());
        if !chunks.is_end_stream() {
            let discard = async move { while let Some(Ok(_)) = chunks.next().await {} };
            tokio::spawn(timeout(DISCARD_TIME, discard));
        }
    }
}
