//! Requests to the identity provider: encrypted, bounded in time and size, without redirects.

use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use drover_http::{Client, HttpError, Proxies};
use openidconnect::url::{Host, Url};
use openidconnect::{HttpRequest, HttpResponse, SyncHttpClient};
use rustls::ClientConfig;

const TIMEOUT: Duration = Duration::from_secs(10);
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// Whether traffic to `url` is protected: HTTPS, or HTTP on loopback.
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

    fn send(&self, url: &Url, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| HttpError::Request(error.to_string()))?;
        let request = request.map(Into::into);
        let response = runtime.block_on(self.0.fetch(url, request, ANSWER_BYTES_MAX, TIMEOUT));
        // Shut down in the background, because dropping the runtime would wait for a timed-out name lookup.
        runtime.shutdown_background();
        Ok(response?.map(Vec::from))
    }
}

impl SyncHttpClient for Http {
    type Error = HttpError;

    fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let url = Url::parse(&request.uri().to_string()).ok().filter(is_private);
        let url = url.ok_or_else(|| HttpError::Request(format!("{} is not an https URL", request.uri())))?;
        // Send from a new thread, because tokio cannot block on a runtime if the caller is running async code.
        thread::scope(|threads| {
            let sending = thread::Builder::new().spawn_scoped(threads, || self.send(&url, request));
            let sending = sending.map_err(|error| HttpError::Request(error.to_string()))?;
            sending.join().unwrap_or_else(|panic| resume_unwind(panic))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn http_client_works_inside_an_async_runtime() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut request = HttpRequest::default();
        *request.uri_mut() = format!("http://{}/", listener.local_addr().unwrap())
            .parse()
            .unwrap();
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream)
                .lines()
                .find(|line| line.as_ref().unwrap().is_empty());
            stream
                .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
                .unwrap();
        });
        let http = Http(Client {
            tls: None,
            proxies: Proxies::default(),
        });
        assert_eq!(http.call(request).unwrap().into_body(), b"{}");
    }
}
