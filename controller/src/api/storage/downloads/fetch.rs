//! Turns a URL into the messages of an import. It reads only when the hosts can take more.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::body::{Body, BodyDataStream, Bytes, HttpBody};
use axum::http::header::{LOCATION, USER_AGENT};
use axum::http::{Method, StatusCode};
use drover_pki::KnownServers;
use drover_proto::v1::ImportImageRequest;
use drover_proto::{ApiError, Code};
use futures_util::StreamExt;
use futures_util::stream::{once, unfold};
use rustls::{ClientConfig, RootCertStore};
use tokio::time::{Instant, timeout};
use tonic::Status;
use url::Url;

use super::allowed::{MediaConfig, shown};
use crate::api::Api;
use crate::api::storage::images::Pieces;
use crate::http_client::{self, HttpError};

const REDIRECTS_MAX: usize = 5;
/// How long a server may send nothing. Shorter than the import's own limit, so that the message names the server.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a whole download may take.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(3600);

/// Downloads what the configuration allows.
pub(super) struct Fetcher {
    pub(super) config: MediaConfig,
    tls: Arc<ClientConfig>,
}

fn failed(url: &Url, problem: &str) -> ApiError {
    let message = format!("cannot download {}: the server {problem}", shown(url));
    ApiError::new(Code::ImageUnusable, message).field("cdrom")
}

fn stalled(url: &Url) -> ApiError {
    failed(url, &format!("sent nothing for {} s", STALL_TIMEOUT.as_secs()))
}

impl Fetcher {
    pub(super) fn new(config: MediaConfig) -> anyhow::Result<Self> {
        let tls = match &config.ca {
            Some(path) => {
                let about = || format!("media.ca is {}", path.display());
                let pem = std::fs::read_to_string(path).with_context(about)?;
                let known = KnownServers::from_pem(pem.trim_start_matches('\u{feff}').as_bytes());
                known.with_context(about)?.client()
            }
            None => {
                let mut roots = RootCertStore::empty();
                if !config.url_prefixes.is_empty() {
                    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
                }
                ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
                    .with_safe_default_protocol_versions()?
                    .with_root_certificates(roots)
                    .with_no_client_auth()
            }
        };
        Ok(Self {
            config,
            tls: Arc::new(tls),
        })
    }

    /// The messages that import the file at `url`, which is allowed, as `name`.
    pub(super) async fn open(&self, mut url: Url, name: String) -> Result<impl Pieces + use<>, ApiError> {
        for _ in 0..=REDIRECTS_MAX {
            let request = http_client::request(Method::GET, &url).header(USER_AGENT, "drover");
            let request = request.body(Body::empty());
            let request = request.map_err(|error| failed(&url, &format!("cannot be asked: {error}")))?;
            let tls = (url.scheme() == "https").then_some(&self.tls);
            let answer = timeout(STALL_TIMEOUT, http_client::send(&url, tls, request)).await;
            let answer = answer.map_err(|_| stalled(&url))?;
            let answer = answer.map_err(|error| match error {
                HttpError::Tls(_) => failed(
                    &url,
                    &format!("{error}; media.ca names the certificates to trust"),
                ),
                _ => failed(&url, &error.to_string()),
            })?;
            let location = answer
                .headers()
                .get(LOCATION)
                .and_then(|value| value.to_str().ok());
            match (answer.status(), location) {
                (StatusCode::OK, _) => return self.messages(url, name, answer.into_body()),
                (status, Some(to)) if status.is_redirection() => url = self.config.allow(to, Some(&url))?,
                (status, _) => return Err(failed(&url, &format!("returned {status}"))),
            }
        }
        Err(failed(
            &url,
            &format!("redirected more than {REDIRECTS_MAX} times"),
        ))
    }

    fn messages(&self, url: Url, name: String, body: Body) -> Result<impl Pieces + use<>, ApiError> {
        let announced = body.size_hint().lower();
        let download = Download {
            url,
            size_max_mib: self.config.size_max_mib,
            until: Instant::now() + TOTAL_TIMEOUT,
            chunks: body.into_data_stream(),
            unread: Bytes::new(),
            hasher: blake3::Hasher::new(),
        };
        download.check_size(announced)?;
        let first = ImportImageRequest {
            name,
            ..ImportImageRequest::default()
        };
        // The import stops reading at an error, or at the message with `finished`.
        let rest = unfold(download, |mut download| async {
            Some((download.next_message().await.map_err(Status::from), download))
        });
        Ok(Box::pin(once(async { Ok(first) }).chain(rest)))
    }
}

struct Download {
    url: Url,
    size_max_mib: u64,
    until: Instant,
    chunks: BodyDataStream,
    /// The rest of the last chunk.
    unread: Bytes,
    hasher: blake3::Hasher,
}

impl Download {
    fn check_size(&self, bytes: u64) -> Result<(), ApiError> {
        if bytes <= self.size_max_mib.saturating_mul(1 << 20) {
            return Ok(());
        }
        let problem = format!(
            "has a file of more than {} MiB, the limit media.size_max_mib",
            self.size_max_mib
        );
        Err(failed(&self.url, &problem))
    }

    async fn next_message(&mut self) -> Result<ImportImageRequest, ApiError> {
        if Instant::now() >= self.until {
            return Err(failed(
                &self.url,
                &format!("needed more than {} s", TOTAL_TIMEOUT.as_secs()),
            ));
        }
        if self.unread.is_empty() {
            let chunk = timeout(STALL_TIMEOUT, self.chunks.next()).await;
            let Some(chunk) = chunk.map_err(|_| stalled(&self.url))? else {
                return Ok(ImportImageRequest {
                    finished: true,
                    bytes: self.hasher.count(),
                    blake3: self.hasher.finalize().to_string(),
                    ..ImportImageRequest::default()
                });
            };
            self.unread =
                chunk.map_err(|_| failed(&self.url, "closed the connection before the end of the file"))?;
        }
        let data = self
            .unread
            .split_to(self.unread.len().min(Api::IMAGE_PIECE_BYTES_MAX));
        self.hasher.update(&data);
        self.check_size(self.hasher.count())?;
        Ok(ImportImageRequest {
            data: data.into(),
            ..ImportImageRequest::default()
        })
    }
}
