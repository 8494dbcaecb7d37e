//! TLS with the current credentials for each new connection; tonic alone would keep those from its start.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper_util::rt::TokioIo;
use rustls::server::Acceptor;
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};
use tokio_stream::Stream;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::service_fn;

use crate::credentials::HANDSHAKE_TIMEOUT;
use crate::incoming::{Connection, Incoming};
use crate::{Credentials, PING_TIMEOUT, PkiError, WebCertificate, controller_dns};

impl Credentials {
    /// A channel to the peer with this DNS name ([`crate::controller_dns`], [`crate::host_dns`]). It connects on first use
    /// and reconnects when the connection is lost. `endpoint` contains everything but TLS, so its address starts with
    /// `http:`; `dial` opens the TCP connection.
    pub fn channel<D, F>(
        self: &Arc<Self>,
        endpoint: &Endpoint,
        dns_name: &str,
        dial: D,
    ) -> Result<Channel, PkiError>
    where
        D: Fn() -> F + Send + 'static,
        F: Future<Output = io::Result<TcpStream>> + Send + 'static,
    {
        let credentials = self.clone();
        connect(endpoint, dns_name, dial, Some(self.clone()), move || {
            credentials.grpc_client()
        })
    }
}

/// A channel whose connections use the TLS settings that `client` has at that time. It refuses servers that are revoked
/// according to `credentials`.
pub(crate) fn connect<D, F>(
    endpoint: &Endpoint,
    name: &str,
    dial: D,
    credentials: Option<Arc<Credentials>>,
    client: impl Fn() -> Arc<ClientConfig> + Send + 'static,
) -> Result<Channel, PkiError>
where
    D: Fn() -> F + Send + 'static,
    F: Future<Output = io::Result<TcpStream>> + Send + 'static,
{
    let name = ServerName::try_from(name.to_owned())
        .map_err(|error| PkiError::Certificate(format!("{name:?}: {error}")))?;
    let connector = service_fn(move |_: Uri| {
        let (connected, client, name) = (dial(), client(), name.clone());
        let credentials = credentials.clone();
        async move {
            let stream = connected.await?;
            let handshake = TlsConnector::from(client).connect(name, stream);
            // A busy server gets as long as for a ping: another handshake would add to its load.
            let stream = timeout(PING_TIMEOUT, handshake).await??;
            if let Some(credentials) = credentials {
                let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
                credentials.check_chain(chain).map_err(io::Error::other)?;
            }
            io::Result::Ok(TokioIo::new(stream))
        }
    });
    Ok(endpoint.connect_with_connector_lazy(connector))
}

/// The settings for a connection, by the DNS name that its client asks for.
type Settings = dyn Fn(Option<&str>) -> Arc<ServerConfig> + Send + Sync;

async fn handshake(connection: Connection, settings: &Settings) -> io::Result<TlsStream<Connection>> {
    let begun = LazyConfigAcceptor::new(Acceptor::default(), connection).await?;
    let settings = settings(begun.client_hello().server_name());
    begun.into_stream(settings).await
}

/// Connections after their TLS handshake.
pub struct Secured {
    incoming: Incoming,
    settings: Arc<Settings>,
    /// Handshakes in progress; the connection limit also bounds their number.
    handshakes: JoinSet<io::Result<TlsStream<Connection>>>,
}

impl Incoming {
    /// Requires a valid certificate of the cluster on every connection.
    pub fn secured(self, credentials: Arc<Credentials>) -> Secured {
        self.with_settings(Arc::new(move |_| credentials.grpc_server()))
    }

    /// HTTPS for those who have no certificate. Machines that join ([`crate::JoinText`]) and proxies ask for that of `credentials`.
    pub fn for_browsers(self, certificate: Arc<WebCertificate>, credentials: Arc<Credentials>) -> Secured {
        self.with_settings(Arc::new(move |name| {
            let joins = name.filter(|name| *name == controller_dns(None));
            let own = joins.and_then(|_| credentials.join_server());
            own.unwrap_or_else(|| certificate.server())
        }))
    }

    fn with_settings(self, settings: Arc<Settings>) -> Secured {
        Secured {
            incoming: self,
            settings,
            handshakes: JoinSet::new(),
        }
    }
}

impl Stream for Secured {
    type Item = io::Result<TlsStream<Connection>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            let came = match Pin::new(&mut self.incoming).poll_next(context) {
                Poll::Ready(Some(Ok(connection))) => {
                    let settings = self.settings.clone();
                    self.handshakes.spawn(async move {
                        timeout(HANDSHAKE_TIMEOUT, handshake(connection, &*settings)).await?
                    });
                    true
                }
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => false,
            };
            match self.handshakes.poll_join_next(context) {
                Poll::Ready(Some(Ok(Ok(stream)))) => return Poll::Ready(Some(Ok(stream))),
                Poll::Ready(Some(Ok(Err(error)))) => tracing::debug!(%error, "a handshake failed"),
                Poll::Ready(Some(Err(error))) => tracing::error!(%error, "a handshake"),
                Poll::Ready(None) | Poll::Pending if came => {}
                Poll::Ready(None) | Poll::Pending => return Poll::Pending,
            }
        }
    }
}
