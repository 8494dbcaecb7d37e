//! Streams a URL as import messages. The download advances only as fast as the hosts accept data.

use std::time::Duration;

use axum::body::Bytes;
use drover_http::{Client, Download, DownloadPolicy, Proxies, trusting};
use drover_pki::transfer_time;
use drover_proto::download::KEEP_ALIVE_INTERVAL;
use drover_proto::v1::ImportImageRequest;
use drover_proto::{ApiError, Code};
use futures_util::StreamExt;
use futures_util::stream::{once, unfold};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tonic::Status;
use url::Url;

use super::allowed::{MediaConfig, shown};
use crate::api::Api;
use crate::api::storage::images::Pieces;

/// How long a download may take in addition to the [`transfer_time`] of the bytes received.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(3600);

/// Downloads from the URLs that the configuration allows.
#[derive(Clone)]
pub(super) struct Fetcher {
    pub(super) config: MediaConfig,
    client: Client,
}

impl DownloadPolicy for MediaConfig {
    type Error = ApiError;
    const REDIRECTS_MAX: usize = 5;
    const TRUST_SETTING: &'static str = "media.ca";

    fn redirect(&self, from: &Url, location: &str) -> Result<Url, ApiError> {
        self.allow(location, Some(from))
    }

    fn failed(url: &Url, problem: &str) -> ApiError {
        let message = format!("cannot download {}: the server {problem}", shown(url));
        ApiError::new(Code::ImageUnusable, message).field("cdrom")
    }
}

impl Fetcher {
    pub(super) fn new(config: MediaConfig) -> anyhow::Result<Self> {
        let client = Client {
            tls: Some(trusting("media.ca", config.ca.as_deref())?),
            proxies: Proxies::from_env(),
        };
        Ok(Self { config, client })
    }

    /// Streams the file at `url` as import messages. The URL must already be checked. `first` names the image.
    pub(super) async fn open(
        &self,
        url: Url,
        first: ImportImageRequest,
    ) -> Result<impl Pieces + use<>, ApiError> {
        let import = Import {
            until: Instant::now() + TOTAL_TIMEOUT,
            download: Download::open(self.client.clone(), self.config.clone(), url.clone()).await?,
            url,
            size_max_mib: self.config.size_max_mib,
            unread: Bytes::new(),
            hasher: blake3::Hasher::new(),
        };
        import.check_size()?;
        // The import stops reading at an error, or at the message with `finished`.
        let rest = unfold(import, |mut import| async {
            Some((import.next_message().await.map_err(Status::from), import))
        });
        let mut silence = interval(KEEP_ALIVE_INTERVAL);
        silence.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let rest = tokio_stream::StreamExt::timeout_repeating(rest, silence)
            .map(|message| message.unwrap_or_else(|_| Ok(ImportImageRequest::default())));
        Ok(Box::pin(once(async { Ok(first) }).chain(rest)))
    }
}

struct Import {
    download: Download<MediaConfig>,
    url: Url,
    until: Instant,
    size_max_mib: u64,
    /// The rest of the last chunk.
    unread: Bytes,
    hasher: blake3::Hasher,
}

impl Import {
    fn check_size(&self) -> Result<(), ApiError> {
        let bytes = self.download.total().unwrap_or(0).max(self.hasher.count());
        if bytes <= self.size_max_mib.saturating_mul(1 << 20) {
            return Ok(());
        }
        let problem = format!(
            "has a file of more than {} MiB, the limit media.size_max_mib",
            self.size_max_mib
        );
        Err(MediaConfig::failed(&self.url, &problem))
    }

    async fn next_message(&mut self) -> Result<ImportImageRequest, ApiError> {
        let received = usize::try_from(self.hasher.count()).unwrap_or(usize::MAX);
        if Instant::now() >= self.until + transfer_time(received) {
            return Err(MediaConfig::failed(
                &self.url,
                &format!(
                    "is too slow: it sent only {received} bytes in over {} s",
                    TOTAL_TIMEOUT.as_secs()
                ),
            ));
        }
        if self.unread.is_empty() {
            let Some(chunk) = self.download.next_chunk().await? else {
                return Ok(ImportImageRequest {
                    finished: true,
                    bytes: self.hasher.count(),
                    blake3: self.hasher.finalize().to_string(),
                    ..ImportImageRequest::default()
                });
            };
            self.unread = chunk;
        }
        let data = self
            .unread
            .split_to(self.unread.len().min(Api::IMAGE_PIECE_BYTES_MAX));
        self.hasher.update(&data);
        self.check_size()?;
        Ok(ImportImageRequest {
            data: data.into(),
            ..ImportImageRequest::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use drover_forward_proxy::ForwardProxy;
    use drover_pki::WebCertificate;
    use drover_proto::download::DOWNGRADE;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio_rustls::TlsAcceptor;
    use tokio_rustls::server::TlsStream;

    use super::*;

    /// Downloads from an HTTPS server that sends `response`, with ADDR replaced by its address. HTTP is allowed too.
    async fn open(response: &str) -> (Result<impl Pieces, ApiError>, TlsStream<TcpStream>) {
        let folder = tempfile::tempdir().unwrap();
        let certificate = WebCertificate::self_signed(folder.path(), vec!["127.0.0.1".into()]).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let config = MediaConfig {
            url_prefixes: ["http", "https"]
                .map(|scheme| format!("{scheme}://{addr}").try_into().unwrap())
                .into(),
            ca: Some(certificate.path().to_owned()),
            ..MediaConfig::default()
        };
        let server = async {
            let (stream, _) = listener.accept().await.unwrap();
            let mut stream = TlsAcceptor::from(certificate.server())
                .accept(stream)
                .await
                .unwrap();
            stream.read_u8().await.unwrap();
            stream
                .write_all(response.replace("ADDR", &addr).as_bytes())
                .await
                .unwrap();
            stream
        };
        let (fetcher, url) = (Fetcher::new(config).unwrap(), format!("https://{addr}/a"));
        tokio::join!(
            fetcher.open(url.parse().unwrap(), ImportImageRequest::default()),
            server
        )
    }

    #[tokio::test]
    async fn a_redirect_from_https_to_an_allowed_http_url_is_refused() {
        let (opened, _server) = open("HTTP/1.1 302 Found\r\nLocation: http://ADDR/a\r\n\r\n").await;
        assert!(opened.err().unwrap().message.contains(DOWNGRADE));
    }

    #[tokio::test]
    async fn a_proxy_is_asked_only_for_allowed_urls() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = ForwardProxy::start(listener.local_addr().unwrap());
        let redirect = || async { axum::response::Redirect::temporary("http://other.invalid/a") };
        let routes = axum::Router::new()
            .route("/a", axum::routing::get(|| async { "ab" }))
            .fallback(redirect);
        tokio::spawn(async { axum::serve(listener, routes).await });
        let config = serde_json::from_str(r#"{"url_prefixes": ["http://mirror.invalid"]}"#).unwrap();
        let mut fetcher = Fetcher::new(config).unwrap();
        fetcher.client.proxies =
            Proxies::from_variables(|name| (name == "http_proxy").then(|| proxy.addr.to_string()));
        let open = |url: &str| fetcher.open(url.parse().unwrap(), ImportImageRequest::default());

        let pieces = open("http://mirror.invalid/a").await.unwrap().map(Result::unwrap);
        let mut last = pieces.filter(|piece| std::future::ready(piece.finished));
        assert_eq!(last.next().await.unwrap().bytes, 2);
        let message = open("http://mirror.invalid/b").await.err().unwrap().message;
        assert!(
            message.contains("http://other.invalid/a is not allowed"),
            "{message}"
        );
        let requests = proxy.requests();
        let urls: Vec<_> = requests
            .iter()
            .filter_map(|head| head.split(' ').nth(1))
            .collect();
        assert_eq!(urls, ["http://mirror.invalid/a", "http://mirror.invalid/b"]);
    }

    #[tokio::test]
    async fn the_import_is_kept_alive_while_the_server_pauses() {
        let (opened, mut server) = open("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n").await;
        let mut pieces = opened.unwrap().skip(1).map(Result::unwrap);
        assert_eq!(pieces.next().await, Some(ImportImageRequest::default()));
        server.write_all(b"ab").await.unwrap();
        let mut last = pieces.filter(|piece| std::future::ready(piece.finished));
        assert_eq!(last.next().await.unwrap().bytes, 2);
    }
}
