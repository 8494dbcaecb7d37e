//! Requests to the identity provider: encrypted, bounded in time and size, without redirects.

use std::sync::Arc;
use std::time::Duration;

use drover_http::{Client, HttpError, Proxies};
use openidconnect::url::{Host, Url};
use openidconnect::{HttpRequest, HttpResponse, SyncHttpClient};
use rustls::ClientConfig;

const TIMEOUT: Duration = Duration::from_secs(10);
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// Whether nobody else can read or change what is sent there.
pub(crate) fn is_private(url: &Url) -> bool {
    let is_local = match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    };
    url.scheme() == "https" || url.scheme() == "http" && is_local
}

pub(crate) struct Http(Client);

impl Http {
    pub(crate) fn new(tls: Arc<ClientConfig>) -> Self {
        Self(Client {
            tls: Some(tls),
            proxies: Proxies::from_env(),
        })
    }
}

impl SyncHttpClient for Http {
    type Error = HttpError;

    fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let url = Url::parse(&request.uri().to_string()).ok().filter(is_private);
        let url = url.ok_or_else(|| HttpError::Request(format!("{} is not an https URL", request.uri())))?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| HttpError::Request(error.to_string()))?;
        let response =
            runtime.block_on(
                self.0
                    .fetch(&url, request.map(Into::into), ANSWER_BYTES_MAX, TIMEOUT),
            );
        // Dropping it would wait for a name lookup that has timed out.
        runtime.shutdown_background();
        Ok(response?.map(Vec::from))
    }
}
