//! Links that follow the renewals and revocations of their credentials.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use drover_proto::ApiError;
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt;

use crate::link::status_of;
use crate::{Credentials, Link, PendingAnswer, PkiError, Transport};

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
