//! How daemons call each other: by TLS over TCP, or over a [`Network`] of another kind, such as the simulator's.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, Uri};
use tonic::transport::Channel;
use tower::Service;

use crate::VerifiedPeer;

/// The answer to a call, or why none has arrived.
pub type PendingAnswer = Pin<Box<dyn Future<Output = Result<Response<Body>, Status>> + Send>>;

/// Carries calls to one server.
pub trait Transport: Send + Sync {
    /// Sends a call.
    fn call(&self, request: Request<Body>) -> PendingAnswer;
}

/// A network that authenticates both sides itself.
pub trait Network: Send + Sync {
    /// The way to the server at `addr` that has `dns_name`. The server gets `caller` as an extension of each request.
    fn connect(&self, caller: VerifiedPeer, dns_name: &str, addr: &Uri) -> Arc<dyn Transport>;
}

/// What a gRPC client calls through. Cheap to clone.
#[derive(Clone)]
pub struct Link(Way);

#[derive(Clone)]
enum Way {
    Channel(Channel),
    Transport(Arc<dyn Transport>),
}

impl Link {
    /// A link over `transport`.
    pub fn over(transport: Arc<dyn Transport>) -> Self {
        Self(Way::Transport(transport))
    }
}

impl From<Channel> for Link {
    fn from(channel: Channel) -> Self {
        Self(Way::Channel(channel))
    }
}

impl Service<Request<Body>> for Link {
    type Response = Response<Body>;
    type Error = Status;
    type Future = PendingAnswer;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        match &mut self.0 {
            Way::Channel(channel) => channel.poll_ready(context).map_err(status_of),
            Way::Transport(_) => Poll::Ready(Ok(())),
        }
    }

    fn call(&mut self, request: Request<Body>) -> PendingAnswer {
        match &mut self.0 {
            Way::Channel(channel) => {
                let answer = channel.call(request);
                Box::pin(async move { answer.await.map_err(status_of) })
            }
            Way::Transport(transport) => transport.call(request),
        }
    }
}

/// Keeps the error as the source, in which [`crate::tls_fault`] finds the cause.
pub(crate) fn status_of(error: tonic::transport::Error) -> Status {
    Status::from_error(Box::new(error))
}
