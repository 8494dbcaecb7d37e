//! How daemons call each other: by TLS over TCP, or over a [`Network`] of another kind, such as the simulator's.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use drover_proto::ApiError;
use drover_proto::v1::CertificateInfo;
use tokio::net::TcpStream;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, Uri};
use tonic::transport::{Channel, Endpoint};
use tower::{Service, ServiceExt};

use crate::{Credentials, Identity, PkiError};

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

/// What a [`Network`] has verified of a caller's certificate. Only the server's own process can add it to a request.
#[derive(Clone, Debug)]
pub struct VerifiedPeer {
    /// Whom it belongs to.
    pub identity: Arc<Identity>,
    /// The parts by which it can be revoked.
    pub certificate: Arc<CertificateInfo>,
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
fn status_of(error: tonic::transport::Error) -> Status {
    Status::from_error(Box::new(error))
}

/// Connects again when the credentials have changed: either certificate of the old connection may be revoked by then.
/// Calls in progress finish on the old connection.
struct Reconnecting {
    credentials: Arc<Credentials>,
    connect: Box<dyn Fn() -> Result<Channel, PkiError> + Send + Sync>,
    /// The channel, and the generation of the credentials for which it was made.
    current: Mutex<(u64, Channel)>,
}

impl Reconnecting {
    fn channel(&self) -> Result<Channel, ApiError> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let generation = self.credentials.generation();
        if current.0 != generation {
            *current = (generation, (self.connect)()?);
        }
        Ok(current.1.clone())
    }
}

impl Transport for Reconnecting {
    fn call(&self, request: Request<Body>) -> PendingAnswer {
        let channel = self.channel();
        Box::pin(async move { channel?.oneshot(request).await.map_err(status_of) })
    }
}

impl Credentials {
    /// Like [`Credentials::channel`], but over the network that [`Credentials::on_network`] has set, if any. It
    /// connects again after a renewal or a revocation.
    pub fn link<D, F>(
        self: &Arc<Self>,
        endpoint: &Endpoint,
        dns_name: &str,
        dial: D,
    ) -> Result<Link, PkiError>
    where
        D: Fn() -> F + Send + Sync + 'static,
        F: Future<Output = io::Result<TcpStream>> + Send + 'static,
    {
        if let Some(network) = &self.network {
            let caller = self.current().peer.clone();
            return Ok(Link::over(network.connect(caller, dns_name, endpoint.uri())));
        }
        let (credentials, endpoint) = (self.clone(), endpoint.clone());
        let (dns_name, dial) = (dns_name.to_owned(), Arc::new(dial));
        let connect = move || {
            let dial = dial.clone();
            credentials.channel(&endpoint, &dns_name, move || dial())
        };
        Ok(Link::over(Arc::new(Reconnecting {
            credentials: self.clone(),
            current: Mutex::new((self.generation(), connect()?)),
            connect: Box::new(connect),
        })))
    }
}
