//! The port for browsers and for programs without a certificate: TLS, connections and their limits.

use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::Router;
use axum::body::Body;
use drover_pki::{Connection, Incoming, Places, Secured, WebCertificate};
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use tokio_stream::StreamExt;
use tonic::transport::server::Connected;
use tower::ServiceExt;

use super::Rest;
use super::open_requests::OpenRequests;
use super::origin::Peer;
use super::proxied::Proxied;
use super::sso::Sso;
use crate::api::{Api, Downloads};
use crate::config::{Config, PublicOrigin};
use crate::connection_limits::{API_CONNECTIONS, DRAIN_TIMEOUT, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT};
use crate::metrics::HttpMetrics;
use crate::request_limits::RequestLimits;
use crate::threads::Threads;
use crate::trusted_proxies::TrustedProxies;

/// The folder for the self-signed certificate inside the data folder.
const OWN_CERTIFICATE: &str = "api";
/// How long a client may take to send a request's head, or stay idle on HTTP/1.1.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle timeout of a connection, needed because unauthenticated clients can open connections.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(60);
/// Ping timeout for proxies. Long, because slow clients make nginx stop reading pings; TCP still detects dead proxies.
const PROXY_PING_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum size of a request's headers, in bytes.
const HEAD_BYTES_MAX: usize = 32 << 10;
/// Maximum concurrent requests on one connection; a browser opens some streams per page.
const STREAMS_PER_CONNECTION_MAX: u32 = 128;

/// The listening API port.
pub(crate) struct Port {
    addr: SocketAddr,
    stop: watch::Sender<bool>,
    serving: JoinHandle<()>,
}

impl Port {
    /// Opens the port, if one is configured.
    ///
    /// # Errors
    /// The address or the certificate cannot be used.
    pub(crate) async fn open(
        config: &Config,
        api: &Api,
        limits: &RequestLimits,
        metrics: &HttpMetrics,
    ) -> anyhow::Result<Option<Self>> {
        let Some(listen) = config.api_listen else {
            return Ok(None);
        };
        let certificate = Arc::new(certificate(config)?);
        let listener = TcpListener::bind(listen)
            .await
            .with_context(|| format!("cannot listen on api_listen {listen}"))?;
        let addr = listener.local_addr()?;
        let named = if addr.ip().is_unspecified() {
            config.advertise
        } else {
            addr
        };
        api.advertise(SocketAddr::new(named.ip(), addr.port()));
        if certificate.is_self_signed() {
            let path = certificate.path().display();
            tracing::warn!("api_listen has the self-signed certificate {path}; browsers warn about it");
        }
        let (stop, stopping) = watch::channel(false);
        let hsts = config
            .hsts_max_age_s
            .map(|seconds| format!("max-age={seconds}").parse());
        let rest = Rest {
            api: api.clone(),
            limits: limits.clone(),
            metrics: metrics.clone(),
            proxied: Places::new(API_CONNECTIONS),
            origins: origins(config),
            hsts: hsts.transpose()?,
            downloads: Arc::new(Downloads::new(config.media.clone())?),
            restoring: Arc::default(),
            stopping: stopping.clone(),
            sso: config.oidc.as_ref().map(Sso::new).transpose()?.map(Arc::new),
        };
        let credentials = api.credentials();
        let proxies = Arc::new(config.trusted_proxies.clone());
        // Add `second_ip` only if the port is on the advertised address, not if it is restricted to another network.
        let second_ip = config.second_ip.filter(|_| named.ip() == config.advertise.ip());
        let incoming = Incoming::new(listener, API_CONNECTIONS).also_at(second_ip);
        let incoming = incoming.context("cannot listen on second_ip at the port of api_listen")?;
        let serving = Threads::Users.handle().spawn(async {
            let trusted = proxies.clone();
            let incoming = incoming
                .with_proxies(move |peer| trusted.contains(peer))
                .for_browsers(certificate, credentials);
            serve(incoming, super::router(rest), proxies, stopping).await;
        });
        tracing::info!("the web console and the REST interface are at https://{addr}");
        Ok(Some(Self { addr, stop, serving }))
    }

    /// The address on which the port listens.
    pub(crate) fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Closes the port after waiting briefly for open requests. Streams are aborted.
    pub(crate) async fn close(mut self) {
        let _ = self.stop.send(true);
        if timeout(DRAIN_TIMEOUT, &mut self.serving).await.is_err() {
            self.serving.abort();
            let _ = self.serving.await;
        }
    }
}

fn origins(config: &Config) -> Arc<[String]> {
    let of_oidc = config
        .oidc
        .iter()
        .filter_map(|oidc| oidc.url.clone().try_into().ok());
    let all = config.public_origins.iter().cloned().chain(of_oidc);
    all.map(|PublicOrigin(origin)| origin).collect()
}

fn certificate(config: &Config) -> anyhow::Result<WebCertificate> {
    if let (Some(cert), Some(key)) = (&config.api_cert, &config.api_key) {
        return WebCertificate::load(cert, key).context("the certificate of api_listen");
    }
    let mut names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    names.push(config.advertise.ip().to_string());
    let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let host_name = host_name.trim();
    let is_dns_name = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.');
    if !host_name.is_empty() && host_name.bytes().all(is_dns_name) {
        names.push(host_name.to_owned());
    }
    names.sort();
    names.dedup();
    WebCertificate::self_signed(&config.data_dir.join(OWN_CERTIFICATE), names)
        .context("making a certificate for api_listen")
}

async fn serve(
    mut incoming: Secured,
    router: Router,
    proxies: Arc<TrustedProxies>,
    mut stopping: watch::Receiver<bool>,
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = incoming.next() => match accepted {
                Some(Ok(stream)) => {
                    connections.spawn(connection(stream, router.clone(), proxies.clone(), stopping.clone()));
                }
                Some(Err(error)) => tracing::warn!(%error, "api_listen"),
                None => break,
            },
            Some(_) = connections.join_next() => {}
            _ = stopping.changed() => break,
        }
    }
    drop(incoming);
    while connections.join_next().await.is_some() {}
}

async fn connection(
    stream: TlsStream<Connection>,
    router: Router,
    proxies: Arc<TrustedProxies>,
    stopping: watch::Receiver<bool>,
) {
    let (tcp, tls) = stream.get_ref();
    let Some(peer) = tcp.connect_info().remote_addr() else {
        return;
    };
    let is_http2 = tls.alpn_protocol() == Some(b"h2");
    let is_proxy = proxies.contains(peer.ip());
    let requests = OpenRequests::default();
    let open = requests.clone();
    let service = hyper::service::service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
        let mut request = request.map(Body::new);
        let client = proxies.client(peer.ip(), request.headers());
        request.extensions_mut().insert(Peer(client));
        if is_proxy {
            request.extensions_mut().insert(Proxied);
        }
        let (begun, answer) = (open.begin(), router.clone().oneshot(request));
        async { answer.await.map(|answer| begun.answered(answer)) }
    });
    let stream = TokioIo::new(stream);
    let served = async {
        if is_http2 {
            let mut http = http2::Builder::new(TokioExecutor::new());
            http.timer(TokioTimer::new())
                .keep_alive_interval(KEEPALIVE_INTERVAL)
                .keep_alive_timeout(if is_proxy {
                    PROXY_PING_TIMEOUT
                } else {
                    KEEPALIVE_TIMEOUT
                })
                .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
                .max_header_list_size(u32::try_from(HEAD_BYTES_MAX).unwrap_or(u32::MAX));
            let connection = http.serve_connection(stream, service);
            until_ended(connection, |connection| connection.graceful_shutdown(), stopping).await
        } else {
            let mut http = http1::Builder::new();
            http.timer(TokioTimer::new())
                .header_read_timeout(HEAD_TIMEOUT)
                .max_buf_size(HEAD_BYTES_MAX);
            let connection = http.serve_connection(stream, service).with_upgrades();
            until_ended(connection, |connection| connection.graceful_shutdown(), stopping).await
        }
    };
    tokio::select! {
        ended = served => {
            if let Err(error) = ended {
                tracing::debug!(%peer, %error, "a connection");
            }
        }
        () = requests.none_for(UNUSED_TIMEOUT) => tracing::debug!(%peer, "an unused connection is closed"),
    }
}

/// Serves a connection until it closes, and shuts it down gracefully when the controller stops.
async fn until_ended<C: Future>(
    connection: C,
    finish: fn(Pin<&mut C>),
    mut stopping: watch::Receiver<bool>,
) -> C::Output {
    let mut connection = pin!(connection);
    tokio::select! {
        ended = &mut connection => return ended,
        _ = stopping.changed() => finish(connection.as_mut()),
    }
    connection.await
}
