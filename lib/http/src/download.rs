//! Downloads a file: follows redirects, and resumes as [`drover_proto::download`] allows. It reads only when the caller asks
//! for more, and limits how long the server may be silent, not the total time.

use drover_proto::download::{DOWNGRADE, Interruption, Progress, STALL_TIMEOUT};
use http_body_util::BodyExt;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ACCEPT, LOCATION};
use hyper::{Request, Response};
use tokio::time::{sleep, timeout};
use url::Url;

use crate::client::Client;
use crate::error::HttpError;

/// What the caller decides about a download.
pub trait DownloadPolicy {
    /// The caller's error.
    type Error;
    /// The number of consecutive redirects that are followed.
    const REDIRECTS_MAX: usize;
    /// The setting that names the certificates to trust, for messages.
    const TRUST_SETTING: &'static str;

    /// The URL of a redirect from `from`. It is checked here before the server or a proxy is asked for it.
    ///
    /// # Errors
    /// The redirect must not be followed.
    fn redirect(&self, from: &Url, location: &str) -> Result<Url, Self::Error>;

    /// The error for `problem`, which completes the sentence "the server …".
    fn failed(url: &Url, problem: &str) -> Self::Error;
}

/// A download that has begun.
pub struct Download<P> {
    client: Client,
    policy: P,
    url: Url,
    /// The last target of its redirects. It is tried first, because another mirror would have another ETag.
    mirror: Option<Url>,
    progress: Progress,
    body: Option<Incoming>,
}

type Attempt = Result<Response<Incoming>, Interruption>;

impl<P: DownloadPolicy> Download<P> {
    /// Requests the file at `url`.
    ///
    /// # Errors
    /// The server does not offer it.
    pub async fn open(client: Client, policy: P, url: Url) -> Result<Self, P::Error> {
        let mut download = Self {
            client,
            policy,
            url,
            mirror: None,
            progress: Progress::default(),
            body: None,
        };
        download.connect().await?;
        Ok(download)
    }

    /// The size of the file in bytes, if the server has announced it.
    pub fn total(&self) -> Option<u64> {
        self.progress.total()
    }

    /// The next bytes; `None` at the end of the file.
    ///
    /// # Errors
    /// The download is broken and cannot be resumed.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, P::Error> {
        loop {
            let Some(body) = &mut self.body else {
                self.connect().await?;
                continue;
            };
            let interruption = match timeout(STALL_TIMEOUT, body.frame()).await {
                Ok(Some(Ok(frame))) => {
                    let Ok(chunk) = frame.into_data() else { continue };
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
        }
    }

    /// Requests the missing bytes.
    async fn connect(&mut self) -> Result<(), P::Error> {
        loop {
            let tried = self.mirror.take();
            let mut target = tried.clone().unwrap_or_else(|| self.url.clone());
            let attempt = self.follow(&mut target).await?;
            let accepted = attempt.and_then(|response| {
                self.progress.on_response(response.status(), response.headers())?;
                Ok(response.into_body())
            });
            match accepted {
                Ok(body) => {
                    self.body = Some(body);
                    self.mirror = (target != self.url).then_some(target);
                    return Ok(());
                }
                // Its URL may have expired.
                Err(_) if tried.is_some() => {}
                Err(interruption) => self.pause_after(interruption).await?,
            }
        }
    }

    async fn pause_after(&mut self, interruption: Interruption) -> Result<(), P::Error> {
        // Closes a stalled connection.
        self.body = None;
        let pause = self.progress.on_interruption(interruption);
        let pause = pause.map_err(|problem| P::failed(&self.url, &problem))?;
        sleep(pause).await;
        Ok(())
    }

    /// The response after all redirects, which change `url`. The outer error is a redirect that must not be followed.
    async fn follow(&self, url: &mut Url) -> Result<Attempt, P::Error> {
        for _ in 0..=P::REDIRECTS_MAX {
            let attempt = self.get(url).await;
            let redirect = attempt
                .as_ref()
                .ok()
                .filter(|response| response.status().is_redirection());
            let Some(location) = redirect.and_then(|response| response.headers().get(LOCATION)) else {
                return Ok(attempt);
            };
            let mut target = self
                .policy
                .redirect(url, &String::from_utf8_lossy(location.as_bytes()))?;
            if url.scheme() == "https" && target.scheme() != "https" {
                return Err(P::failed(url, DOWNGRADE));
            }
            // Credentials go only to the server for which they were given. Setting them fails only without a host.
            if target.origin() == self.url.origin() && target.username().is_empty() {
                let _ = target.set_username(self.url.username());
                let _ = target.set_password(self.url.password());
            }
            *url = target;
        }
        Err(P::failed(
            url,
            &format!("redirected more than {} times", P::REDIRECTS_MAX),
        ))
    }

    async fn get(&self, url: &Url) -> Attempt {
        let mut request = Request::builder().header(ACCEPT, "*/*");
        for (name, value) in self.progress.request_headers() {
            request = request.header(name, value);
        }
        let request = request.body(Bytes::new());
        let request =
            request.map_err(|error| Interruption::Permanent(format!("cannot be asked: {error}")))?;
        let sent = timeout(STALL_TIMEOUT, self.client.send(url, request)).await;
        sent.map_err(|_| Interruption::stalled())?.map_err(|error| {
            Interruption::Transient(match error {
                HttpError::Tls(_) => format!("{error}; {} names the certificates to trust", P::TRUST_SETTING),
                _ => error.to_string(),
            })
        })
    }
}
