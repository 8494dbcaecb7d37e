//! Counts the open requests of a connection, so that idle connections can be closed.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::Response;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio::sync::watch;
use tokio::time::timeout;

use super::proxied::Counted;

/// The number of open requests of a connection.
#[derive(Clone, Debug, Default)]
pub(super) struct OpenRequests(watch::Sender<usize>);

/// Guard that counts a request as open until its response has been sent or dropped.
#[derive(Debug)]
pub(super) struct OpenRequest(watch::Sender<usize>);

/// A response body that keeps its request counted as open.
#[derive(Debug)]
pub(super) struct Sent {
    body: Body,
    _request: OpenRequest,
    _counted: Option<Counted>,
}

impl OpenRequests {
    pub(super) fn begin(&self) -> OpenRequest {
        self.0.send_modify(|count| *count += 1);
        OpenRequest(self.0.clone())
    }

    /// Waits until no request has been open for `period`.
    pub(super) async fn none_for(&self, period: Duration) {
        let mut count = self.0.subscribe();
        loop {
            // Neither wait can fail, because `self` owns the channel's sender.
            let _ = count.wait_for(|count| *count == 0).await;
            if timeout(period, count.changed()).await.is_err() {
                return;
            }
        }
    }
}

impl OpenRequest {
    pub(super) fn answered(self, mut answer: Response) -> Response<Sent> {
        let counted = answer.extensions_mut().remove();
        answer.map(|body| Sent {
            body,
            _request: self,
            _counted: counted,
        })
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl HttpBody for Sent {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn connection_is_in_use_until_its_responses_are_sent() {
        let requests = OpenRequests::default();
        let is_unused = || requests.none_for(Duration::ZERO).now_or_never().is_some();
        let answer = requests.begin().answered(Response::new(Body::from("text")));
        assert!(!is_unused());
        assert_eq!(answer.body().size_hint().exact(), Some(4));
        drop(answer);
        requests.none_for(Duration::ZERO).await;
    }
}
