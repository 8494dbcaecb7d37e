//! Turns a URL into the messages of an import. It reads only when the hosts can take more, and resumes as
//! [`drover_proto::download`] allows.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream, Bytes};
use axum::http::header::{LOCATION, USER_AGENT};
use axum::http::{Method, Response};
use drover_pki::transfer_time;
use drover_proto::download::{DOWNGRADE, Interruption, KEEP_ALIVE_INTERVAL, Progress, STALL_TIMEOUT};
use drover_proto::v1::ImportImageRequest;
use drover_proto::{ApiError, Code};
use futures_util::StreamExt;
use futures_util::stream::{once, unfold};
use rustls::ClientConfig;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tonic::Status;
use url::Url;

use super::allowed::{MediaConfig, shown};
use crate::api::Api;
use crate::api::storage::images::Pieces;
use crate::http_client::{self, HttpError};

const REDIRECTS_MAX: usize = 5;
/// How long a download may take in addition to the [`transfer_time`] of the bytes received.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(3600);

/// Downloads what the configuration allows.
#[derive(Clone)]
pub(super) struct Fetcher {
    pub(super) config: MediaConfig,
    tls: Arc<ClientConfig>,
}

fn failed(url: &Url, problem: &str) -> ApiError {
    let message = format!("cannot download {}: the server {problem}", shown(url));
    ApiError::new(Code::ImageUnusable, message).field("cdrom")
}

impl Fetcher {
    pub(super) fn new(config: MediaConfig) -> anyhow::Result<Self> {
        let tls = http_client::trusting("media.ca", config.ca.as_deref())?;
        Ok(Self { config, tls })
    }

    /// The messages that import the file at `url`, which is allowed. `first` names the image.
    pub(super) async fn open(
        &self,
        url: Url,
        first: ImportImageRequest,
    ) -> Result<impl Pieces + use<>, ApiError> {
        let mut download = Download {
            fetcher: self.clone(),
            mirror: None,
            url,
            until: Instant::now() + TOTAL_TIMEOUT,
            progress: Progress::default(),
            chunks: Body::empty().into_data_stream(),
            unread: Bytes::new(),
            hasher: blake3::Hasher::new(),
        };
        download.connect().await?;
        // The import stops reading at an error, or at the message with `finished`.
        let rest = unfold(download, |mut download| async {
            Some((download.next_message().await.map_err(Status::from), download))
        });
        let mut silence = interval(KEEP_ALIVE_INTERVAL);
        silence.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let rest = tokio_stream::StreamExt::timeout_repeating(rest, silence)
            .map(|message| message.unwrap_or_else(|_| Ok(ImportImageRequest::default())));
        Ok(Box::pin(once(async { Ok(first) }).chain(rest)))
    }

    /// The response after all redirects, which change `url`. The outer error is a redirect that must not be followed.
    async fn follow(&self, url: &mut Url, progress: &Progress) -> Result<Attempt, ApiError> {
        for _ in 0..=REDIRECTS_MAX {
            let attempt = self.get(url, progress).await;
            let redirect = attempt
                .as_ref()
                .ok()
                .filter(|answer| answer.status().is_redirection());
            let Some(target) = redirect.and_then(|answer| answer.headers().get(LOCATION)?.to_str().ok())
            else {
                return Ok(attempt);
            };
            let target = self.config.allow(target, Some(&*url))?;
            if url.scheme() == "https" && target.scheme() != "https" {
                return Err(failed(url, DOWNGRADE));
            }
            *url = target;
        }
        Err(failed(
            url,
            &format!("redirected more than {REDIRECTS_MAX} times"),
        ))
    }

    async fn get(&self, url: &Url, progress: &Progress) -> Attempt {
        let mut request = http_client::request(Method::GET, url).header(USER_AGENT, "drover");
        for (name, value) in progress.request_headers() {
            request = request.header(name, value);
        }
        let request = request.body(Body::empty());
        let request =
            request.map_err(|error| Interruption::Permanent(format!("cannot be asked: {error}")))?;
        let tls = (url.scheme() == "https").then_some(&self.tls);
        let answer = timeout(STALL_TIMEOUT, http_client::send(url, tls, request)).await;
        answer.map_err(|_| Interruption::stalled())?.map_err(|error| {
            Interruption::Transient(match error {
                HttpError::Tls(_) => format!("{error}; media.ca names the certificates to trust"),
                _ => error.to_string(),
            })
        })
    }
}

type Attempt = Result<Response<Body>, Interruption>;

struct Download {
    fetcher: Fetcher,
    url: Url,
    /// The last target of its redirects. It is tried first, because another mirror would have another ETag.
    mirror: Option<Url>,
    until: Instant,
    progress: Progress,
    chunks: BodyDataStream,
    /// The rest of the last chunk.
    unread: Bytes,
    hasher: blake3::Hasher,
}

impl Download {
    /// Requests the missing bytes.
    async fn connect(&mut self) -> Result<(), ApiError> {
        loop {
            let tried = self.mirror.take();
            let mut target = tried.clone().unwrap_or_else(|| self.url.clone());
            let attempt = self.fetcher.follow(&mut target, &self.progress).await?;
            let accepted = attempt.and_then(|answer| {
                self.progress.on_response(answer.status(), answer.headers())?;
                self.chunks = answer.into_body().into_data_stream();
                Ok(())
            });
            match accepted {
                Ok(()) => {
                    self.mirror = (target != self.url).then_some(target);
                    return self.check_size(self.progress.total().unwrap_or(0));
                }
                // Its URL may have expired.
                Err(_) if tried.is_some() => {}
                Err(interruption) => self.pause_after(interruption).await?,
            }
        }
    }

    async fn pause_after(&mut self, interruption: Interruption) -> Result<(), ApiError> {
        // Closes a stalled connection.
        self.chunks = Body::empty().into_data_stream();
        let pause = self.progress.on_interruption(interruption);
        sleep(pause.map_err(|problem| failed(&self.url, &problem))?).await;
        Ok(())
    }

    /// `None` at the end of the file.
    async fn next_chunk(&mut self) -> Result<Option<Bytes>, ApiError> {
        loop {
            let interruption = match timeout(STALL_TIMEOUT, self.chunks.next()).await {
                Ok(Some(Ok(chunk))) => {
                    self.progress.on_data(chunk.len());
                    return Ok(Some(chunk));
                }
                Ok(None) => match self.progress.on_end() {
                    Ok(()) => return Ok(None),
                    Err(interruption) => interruption,
                },
                Ok(Some(Err(_))) => Interruption::cut_off(),
                Err(_) => Interruption::stalled(),
            };
            self.pause_after(interruption).await?;
            self.connect().await?;
        }
    }

    fn check_size(&self, bytes: u64) -> Result<(), ApiError> {
        if bytes <= self.fetcher.config.size_max_mib.saturating_mul(1 << 20) {
            return Ok(());
        }
        let problem = format!(
            "has a file of more than {} MiB, the limit media.size_max_mib",
            self.fetcher.config.size_max_mib
        );
        Err(failed(&self.url, &problem))
    }

    async fn next_message(&mut self) -> Result<ImportImageRequest, ApiError> {
        let received = usize::try_from(self.hasher.count()).unwrap_or(usize::MAX);
        if Instant::now() >= self.until + transfer_time(received) {
            return Err(failed(
                &self.url,
                &format!(
                    "is too slow: it sent only {received} bytes in over {} s",
                    TOTAL_TIMEOUT.as_secs()
                ),
            ));
        }
        if self.unread.is_empty() {
            let Some(chunk) = self.next_chunk().await? else {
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
        self.check_size(self.hasher.count())?;
        Ok(ImportImageRequest {
            data: data.into(),
            ..ImportImageRequest::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use drover_pki::WebCertificate;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio_rustls::TlsAcceptor;
    use tokio_rustls::server::TlsStream;

    use super::*;

    /// Downloads from an HTTPS server that sends `response`, with its address for ADDR. Its http URLs are allowed, too.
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
    async fn the_import_is_kept_alive_while_the_server_pauses() {
        let (opened, mut server) = open("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n").await;
        let mut pieces = opened.unwrap().skip(1).map(Result::unwrap);
        assert_eq!(pieces.next().await, Some(ImportImageRequest::default()));
        server.write_all(b"ab").await.unwrap();
        let mut last = pieces.filter(|piece| std::future::ready(piece.finished));
        assert_eq!(last.next().await.unwrap().bytes, 2);
    }
}
