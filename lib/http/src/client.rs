//! Sends one request, directly or through a proxy.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{AUTHORIZATION, HOST, HeaderValue, PROXY_AUTHORIZATION, USER_AGENT};
use hyper::{Request, Response, Uri};
use percent_encoding::percent_decode_str;
use rustls::ClientConfig;
use tokio::time::timeout;
use url::{Position, Url};

use crate::connection::{Stream, connect, encrypt, exchange, handshake, socks, tunnel};
use crate::error::HttpError;
use crate::proxies::{Proxies, Proxy};
use crate::trust::trust_of_system;

/// The settings with which requests are sent.
#[derive(Clone)]
pub struct Client {
    /// For servers and HTTPS proxies; `None` trusts the system's CAs.
    pub tls: Option<Arc<ClientConfig>>,
    /// The proxies.
    pub proxies: Proxies,
}

/// The host of the URL, with the port unless that is the scheme's default.
pub fn authority(url: &Url) -> &str {
    &url[Position::BeforeHost..Position::AfterPort]
}

fn invalid(error: impl std::error::Error) -> HttpError {
    HttpError::Request(error.to_string())
}

pub(crate) async fn read_body(
    response: Response<Incoming>,
    bytes_max: usize,
) -> Result<Response<Bytes>, HttpError> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, bytes_max).collect().await;
    let body = body.map_err(|error| HttpError::Body(error.to_string()))?;
    Ok(Response::from_parts(head, body.to_bytes()))
}

impl Client {
    /// Sends the method, headers and body of `request` to `url`, and reads the whole response within `time_max`.
    ///
    /// # Errors
    /// There is no complete response of at most `bytes_max` bytes. Its status may be any.
    pub async fn fetch(
        &self,
        url: &Url,
        request: Request<Bytes>,
        bytes_max: usize,
        time_max: Duration,
    ) -> Result<Response<Bytes>, HttpError> {
        let whole = async { read_body(self.send(url, request).await?, bytes_max).await };
        timeout(time_max, whole)
            .await
            .map_err(|_| HttpError::Timeout(time_max))?
    }

    /// Like [`Client::fetch`], for a slow server: only the TCP connection or the proxy's tunnel must be open within `connect_max`.
    ///
    /// # Errors
    /// There is no complete response of at most `bytes_max` bytes. Its status may be any.
    pub async fn fetch_if_reachable(
        &self,
        url: &Url,
        mut request: Request<Bytes>,
        bytes_max: usize,
        connect_max: Duration,
        time_max: Duration,
    ) -> Result<Response<Bytes>, HttpError> {
        let proxy = self.address(url, &mut request)?;
        let whole = async {
            let silent = |_| HttpError::Connect(format!("no connection within {} s", connect_max.as_secs()));
            let stream = timeout(connect_max, self.reach(url, proxy))
                .await
                .map_err(silent)??;
            let mut sender = handshake(self.secure(url, stream).await?).await?;
            read_body(exchange(&mut sender, request).await?, bytes_max).await
        };
        timeout(time_max, whole)
            .await
            .map_err(|_| HttpError::Timeout(time_max))?
    }

    /// Like [`Client::fetch`], but returns when the head of the response has arrived. The caller limits time and size.
    ///
    /// # Errors
    /// There is no response. Its status may be any.
    pub async fn send(
        &self,
        url: &Url,
        mut request: Request<Bytes>,
    ) -> Result<Response<Incoming>, HttpError> {
        let proxy = self.address(url, &mut request)?;
        exchange(&mut handshake(self.open(url, proxy).await?).await?, request).await
    }

    /// Completes the head of `request`, and selects its proxy.
    pub(crate) fn address(
        &self,
        url: &Url,
        request: &mut Request<Bytes>,
    ) -> Result<Option<Proxy>, HttpError> {
        let path = &url[Position::BeforePath..Position::AfterQuery];
        let absolute =
            Uri::try_from(format!("{}://{}{path}", url.scheme(), authority(url))).map_err(invalid)?;
        *request.uri_mut() = path.parse().map_err(invalid)?;
        let headers = request.headers_mut();
        headers.insert(HOST, authority(url).parse().map_err(invalid)?);
        headers.insert(USER_AGENT, HeaderValue::from_static("drover"));
        if !url.username().is_empty() || url.password().is_some() {
            let credentials = format!("{}:{}", url.username(), url.password().unwrap_or_default());
            let encoded = BASE64_STANDARD.encode(percent_decode_str(&credentials).collect::<Vec<_>>());
            headers
                .entry(AUTHORIZATION)
                .or_insert(format!("Basic {encoded}").parse().map_err(invalid)?);
        }
        let proxy = self.proxies.select(url, &absolute)?;
        if let Some(proxy) = proxy.as_ref().filter(|proxy| self.is_forwarded(url, proxy)) {
            *request.uri_mut() = absolute;
            if let Some(credentials) = proxy.intercept.basic_auth() {
                request
                    .headers_mut()
                    .insert(PROXY_AUTHORIZATION, credentials.clone());
            }
        }
        Ok(proxy)
    }

    /// Most proxies allow CONNECT only to port 443, so a request without TLS is rewritten for the proxy to forward.
    fn is_forwarded(&self, url: &Url, proxy: &Proxy) -> bool {
        let scheme = proxy.intercept.uri().scheme_str().unwrap_or_default();
        !scheme.starts_with("socks") && !self.proxies.always_tunnels && url.scheme() != "https"
    }

    /// A new connection for requests to the server of `url`.
    pub(crate) async fn open(&self, url: &Url, proxy: Option<Proxy>) -> Result<Stream, HttpError> {
        self.secure(url, self.reach(url, proxy).await?).await
    }

    async fn reach(&self, url: &Url, proxy: Option<Proxy>) -> Result<Stream, HttpError> {
        let host = url.host_str().unwrap_or_default();
        let port = url.port_or_known_default().unwrap_or_default();
        let Some(proxy) = proxy else {
            return connect(host, port).await;
        };
        let server = format!("{host}:{port}");
        let opened = self.open_through(&proxy, &server, url).await;
        let variable = proxy.variable;
        opened.map_err(|problem| HttpError::Proxy { variable, problem })
    }

    /// Adds TLS if the URL asks for it.
    async fn secure(&self, url: &Url, stream: Stream) -> Result<Stream, HttpError> {
        if url.scheme() != "https" {
            return Ok(stream);
        }
        encrypt(stream, url.host_str().unwrap_or_default(), self.tls()).await
    }

    async fn open_through(&self, proxy: &Proxy, server: &str, url: &Url) -> Result<Stream, String> {
        let intercept = &proxy.intercept;
        let scheme = intercept.uri().scheme_str().unwrap_or_default();
        let host = intercept.uri().host().unwrap_or_default();
        let mut stream = connect(host, proxy.port)
            .await
            .map_err(|error| error.to_string())?;
        if scheme.starts_with("socks") {
            return socks(stream, intercept, server).await;
        }
        if scheme == "https" {
            stream = encrypt(stream, host, self.tls())
                .await
                .map_err(|error| error.to_string())?;
        }
        if self.is_forwarded(url, proxy) {
            return Ok(stream);
        }
        tunnel(stream, intercept, server).await
    }

    fn tls(&self) -> Arc<ClientConfig> {
        self.tls.clone().unwrap_or_else(trust_of_system)
    }
}
