//! Sends calls and probes over two connections, as [`Health`] decides.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::body::Body;
use tonic::codegen::http::header::CONTENT_TYPE;
use tonic::codegen::http::{HeaderValue, Method, Request, Response, Uri, Version};
use tonic::{Status, TimeoutExpired};
use tower::ServiceExt;

use super::health::{Health, LinkState};
use crate::{Link, PING_TIMEOUT};

/// No server has this method. Its refusal is an answer, costs little, and comes from every version.
const PROBE_PATH: &str = "/drover.v1.Link/Probe";
/// How long a call that is sent only once waits for a link to answer. It is sent anyway then, for the error.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a call that has failed on one link waits for any sign of life on the other.
const SILENCE_MAX: Duration = Duration::from_millis(300);

type Answer = Result<Response<Body>, Status>;

/// Whether the call's own time limit has passed. The code does not tell: a closed connection also gives `Cancelled`.
fn is_timeout(status: &Status) -> bool {
    status.message() == TimeoutExpired(()).to_string()
}

/// The connections to both addresses of a peer.
pub(super) struct Pair {
    links: [Link; 2],
    health: Mutex<Health>,
    /// [`Health::current`], for the calls that wait.
    current: watch::Sender<usize>,
    /// Wakes [`Pair::keep_probing`].
    changed: Notify,
    /// Announces that [`Pair::keep_probing`] has seen the latest events.
    ticked: watch::Sender<()>,
}

impl Pair {
    pub(super) fn new(links: [Link; 2]) -> Self {
        Self {
            links,
            health: Mutex::new(Health::new()),
            current: watch::Sender::new(0),
            changed: Notify::new(),
            ticked: watch::Sender::new(()),
        }
    }

    fn with_health<T>(&self, work: impl FnOnce(&mut Health, Instant) -> T) -> T {
        let mut health = self.health.lock().unwrap_or_else(PoisonError::into_inner);
        work(&mut health, Instant::now())
    }

    pub(super) fn state(&self) -> Option<LinkState> {
        self.with_health(|health, now| health.state(now))
    }

    /// Never returns. A link has at most one open probe, so a busy peer gets fewer. None is sent unless `is_wanted`.
    pub(super) async fn keep_probing(self: Arc<Self>, is_wanted: impl Fn() -> bool) {
        let (mut probes, mut is_open) = (JoinSet::new(), [false; 2]);
        loop {
            let (is_due, current, next) =
                self.with_health(|health, now| (health.tick(now), health.current, health.next_tick(now)));
            self.current
                .send_if_modified(|known| std::mem::replace(known, current) != current);
            self.ticked.send_replace(());
            if is_due && is_wanted() {
                for (link, is_open) in is_open.iter_mut().enumerate() {
                    if !std::mem::replace(is_open, true) {
                        probes.spawn(self.clone().probe(link));
                    }
                }
            }
            tokio::select! {
                biased;
                Some(Ok(link)) = probes.join_next() => is_open[link] = false,
                () = self.changed.notified() => {}
                () = sleep_until(next) => {}
            }
        }
    }

    async fn probe(self: Arc<Self>, link: usize) -> usize {
        let mut request = Request::new(Body::empty());
        *request.method_mut() = Method::POST;
        *request.version_mut() = Version::HTTP_2;
        *request.uri_mut() = Uri::from_static(PROBE_PATH);
        let grpc = HeaderValue::from_static("application/grpc");
        request.headers_mut().insert(CONTENT_TYPE, grpc);
        let sent = Instant::now();
        let answer = timeout(PING_TIMEOUT, self.links[link].clone().oneshot(request)).await;
        if matches!(answer, Ok(Ok(_))) {
            self.with_health(|health, now| health.on_probe_answered(link, sent, now));
        }
        link
    }

    async fn send(&self, link: usize, request: Request<Body>) -> Answer {
        let number = self.with_health(Health::on_call);
        self.changed.notify_one();
        let answer = self.links[link].clone().oneshot(request).await?;
        self.with_health(|health, now| health.on_call_answered(link, number, now));
        self.changed.notify_one();
        Ok(answer)
    }

    /// Probes both links now. Returns the time.
    fn probe_now(&self) -> Instant {
        let now = self.with_health(|health, now| {
            health.ask_for_probes();
            now
        });
        self.changed.notify_one();
        now
    }

    /// Sends a call over a link that has just answered. If that link dies meanwhile, the call fails with its connection.
    pub(super) async fn call_once(&self, request: Request<Body>) -> Answer {
        let mut ticked = self.ticked.subscribe();
        let began = self.probe_now();
        let chosen = async {
            while !self.with_health(|health, _| health.has_answered(health.current, began))
                && ticked.changed().await.is_ok()
            {}
        };
        let _ = timeout(CHOICE_TIMEOUT, chosen).await;
        let link = self.with_health(|health, _| health.current);
        self.send(link, request).await
    }

    /// Sends a call over the current link, and also over the other one if it fails or if calls leave its link. The first
    /// answer counts, so a wrong suspicion costs no time.
    pub(super) async fn call_repeatably(&self, request: Request<Body>) -> Answer {
        let (head, body) = request.into_parts();
        let message = body.collect().await?.to_bytes();
        let copy = || Request::from_parts(head.clone(), Body::new(Full::new(message.clone())));
        let mut current = self.current.subscribe();
        let link = *current.borrow_and_update();
        let mut first = Box::pin(self.send(link, copy()));
        let failure = tokio::select! {
            biased;
            answer = &mut first => match answer {
                Err(status) if !is_timeout(&status) => Some(status),
                answer => return answer,
            },
            _ = current.changed() => None,
        };
        let mut second = Box::pin(self.send(1 - link, copy()));
        if let Some(failure) = failure {
            // The other link may be lost, and the caller must not wait for it to learn that the peer refuses connections.
            let answer = tokio::select! {
                biased;
                answer = &mut second => answer,
                () = self.stays_silent(1 - link) => return Err(failure),
            };
            return answer.map_err(|_| failure);
        }
        tokio::select! {
            biased;
            answer = &mut first => match answer {
                Ok(answer) => Ok(answer),
                Err(_) => second.await,
            },
            answer = &mut second => match answer {
                Ok(answer) => Ok(answer),
                Err(_) => first.await,
            },
        }
    }

    /// Returns if `link` does not answer a probe soon.
    async fn stays_silent(&self, link: usize) {
        let began = self.probe_now();
        sleep_until(began + SILENCE_MAX).await;
        if self.with_health(|health, _| health.has_answered(link, began)) {
            std::future::pending::<()>().await;
        }
    }
}
