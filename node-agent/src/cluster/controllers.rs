//! Calls to the controllers. Every controller accepts every call.
//!
//! A call goes to the controller that answered last. Each heartbeat's answer names the leader, and later calls go there
//! directly, which saves a hop, most of all for the commit during a blackout. A leader that has recently failed to answer is
//! not preferred, because this host may not reach it. Calls are idempotent, so they can be repeated on another controller. If
//! all refuse, the caller decides whether to try again.
//!
//! The first addresses come from the configuration, later ones from the controllers themselves ([`Controllers::learn`]),
//! because members change. Learned addresses are stored in the agent's folder.
//!
//! **A call to a slow controller is not cancelled.** After a while the agent also calls the next one; the first answer wins.
//! Skipping a dead controller takes no longer, and a slow one, perhaps the only one left on an overloaded host, is still
//! heard. If the last answer took long, the agent waits longer before it calls the next controller. Heartbeats keep their
//! pace: the later a heartbeat was sent, the longer the lease lasts.
//!
//! ```text
//!  c1 ──────────────────────────────▶ answer       called at once
//!  c2      ─────────────────────                   called after `attempt`
//!  c3           ────────────────                   called after another `attempt`, then c1 again, and so on
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use drover_pki::{
    Credentials, Link, PING_TIMEOUT, PkiError, TwoLinks, controller_dns, dial_watched, link_report, tls_fault,
};
use drover_proto::v1::fleet_client::FleetClient;
use drover_proto::v1::{HeartbeatResponse, LinkReport, Revocations};
use drover_proto::{ApiError, Code};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{KeepAlive, TcpKeepIdle, TcpKeepInterval};
use parking_lot::{Mutex, RwLock};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tonic::Status;
use tonic::transport::Endpoint;

use super::lineage::{self, Registration};
use super::lineage_link::LineageLink;
use super::revocations;
use super::second_link::SecondLink;
use crate::host::background::BackgroundFile;

/// Time limit of one attempt to send a report that controllers write to their log.
pub const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum response size. A desired state contains the VMs' cloud-init data, which a cluster limits to 64 MiB.
const DESIRED_BYTES_MAX: usize = 128 << 20;
/// TCP timeout for a controller's machine. Its kernel acknowledges packets, so a busy controller does not time out.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// HTTP/2 stream window. It limits the data queued ahead of a heartbeat's answer to half a second at 1 Mbit/s.
const ANSWER_WINDOW_BYTES: u32 = 64 << 10;
/// Time between TCP keepalive probes on an idle connection, seconds.
const TCP_KEEPALIVE_INTERVAL_S: u32 = 1;
/// Interval of HTTP/2 pings, which detect a controller whose process hangs.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// How long a controller is not preferred after it failed to answer.
const AVOID_FAILED: Duration = Duration::from_secs(10);
/// Pause before a controller that refused is called again, while others have not answered yet.
const REFUSED_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum concurrent attempts of one call; a further attempt replaces the oldest.
const ATTEMPTS_MAX: usize = 6;
/// Time limit of a whole call, as a multiple of `attempt`.
const ROUNDS_MAX: u32 = 6;

/// File in the data folder with the learned controller addresses.
const LEARNED_FILE: &str = "controllers.json";
/// Maximum number of learned controller addresses.
const LEARNED_MAX: usize = 16;

/// Why the connections cannot be prepared.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The certificate or key cannot be used.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The transport rejected its settings.
    #[error("transport")]
    Transport(#[from] tonic::transport::Error),
}

/// Connections to all controllers.
pub struct Controllers {
    /// All known controllers. A removed member is only marked as `gone`, so that indexes stay valid.
    all: RwLock<Vec<Arc<Controller>>>,
    credentials: Arc<Credentials>,
    /// The file for learned addresses; `None` if they are not persisted.
    learned_file: Option<BackgroundFile>,
    /// The file for certificate revocations; `None` if they are not persisted.
    revocations_file: Option<BackgroundFile>,
    /// The second network link; `None` if this host has only one address.
    second_link: Option<SecondLink>,
    current: watch::Sender<usize>,
    /// The cluster with which the host has registered; answers from other clusters are ignored.
    registration: Mutex<Registration>,
    /// Latency of the last answer, by call name.
    last_duration: Mutex<BTreeMap<&'static str, Duration>>,
}

struct Controller {
    addr: SocketAddr,
    links: Arc<TwoLinks>,
    /// When the controller last failed to answer.
    failed: Mutex<Option<Instant>>,
    /// Whether the controller has left the cluster.
    gone: AtomicBool,
}

/// A periodic call. A late answer to an earlier attempt is still accepted.
pub struct RepeatedCall<'a, F, A> {
    controllers: &'a Controllers,
    what: &'static str,
    call: F,
    attempts: Vec<Attempt<A>>,
}

struct Attempt<A> {
    index: usize,
    since: Instant,
    registration: Registration,
    answer: Pin<Box<A>>,
}

async fn connect(addr: String) -> io::Result<TcpStream> {
    let stream = dial_watched(addr, SILENCE_MAX).await?;
    setsockopt(&stream, TcpKeepIdle, &TCP_KEEPALIVE_INTERVAL_S)?;
    setsockopt(&stream, TcpKeepInterval, &TCP_KEEPALIVE_INTERVAL_S)?;
    setsockopt(&stream, KeepAlive, &true)?;
    Ok(stream)
}

fn keep(file: &BackgroundFile, addrs: &[SocketAddr]) -> io::Result<()> {
    file.replace(serde_json::to_vec(addrs)?)
}

impl Controller {
    fn new(addr: SocketAddr, credentials: &Arc<Credentials>) -> Result<Self, ConnectError> {
        let caller = credentials.clone();
        let to = move |addr: &str| -> Result<Link, ConnectError> {
            let endpoint = Endpoint::from_shared(format!("http://{addr}"))?
                .initial_stream_window_size(ANSWER_WINDOW_BYTES)
                .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
                .keep_alive_timeout(PING_TIMEOUT)
                .keep_alive_while_idle(true);
            let addr = addr.to_owned();
            Ok(caller.link(&endpoint, &controller_dns(None), move || connect(addr.clone()))?)
        };
        Ok(Self {
            addr,
            links: TwoLinks::new(&addr.to_string(), credentials.second_ips(), |_| true, to)?,
            failed: Mutex::default(),
            gone: AtomicBool::new(false),
        })
    }
}

/// The error of a call that no controller answered in time. The text stays the same, so that it is logged only once.
fn no_answer(refused: BTreeMap<usize, ApiError>) -> ApiError {
    let mut message = "no controller answers in time: slow or cut off".to_owned();
    if let Some(fault) = refused.into_values().next() {
        message = format!("{message}; {}", fault.message);
    }
    ApiError::new(Code::HostUnreachable, message)
}

impl Controllers {
    /// Connects on the first call. Must be called inside a tokio runtime.
    pub fn new(addrs: &[SocketAddr], credentials: &Arc<Credentials>) -> Result<Self, ConnectError> {
        let all: Result<Vec<_>, _> = addrs
            .iter()
            .map(|addr| Controller::new(*addr, credentials).map(Arc::new))
            .collect();
        Ok(Self {
            all: RwLock::new(all?),
            credentials: credentials.clone(),
            learned_file: None,
            revocations_file: None,
            second_link: None,
            current: watch::Sender::new(0),
            registration: Mutex::default(),
            last_duration: Mutex::default(),
        })
    }

    /// Uses the configured addresses and those learned earlier, and stores new ones in `folder`.
    pub fn with_learned(
        folder: &Path,
        configured: &[SocketAddr],
        credentials: &Arc<Credentials>,
    ) -> Result<Self, ConnectError> {
        revocations::load(folder, credentials);
        let learned = std::fs::read(folder.join(LEARNED_FILE)).unwrap_or_default();
        // Ignore a file that cannot be read.
        let mut addrs: Vec<SocketAddr> = serde_json::from_slice(&learned).unwrap_or_default();
        addrs.truncate(LEARNED_MAX);
        let others: Vec<_> = configured
            .iter()
            .filter(|addr| !addrs.contains(addr))
            .copied()
            .collect();
        addrs.extend(others);
        Ok(Self {
            learned_file: Some(BackgroundFile::new(folder.join(LEARNED_FILE))),
            revocations_file: Some(BackgroundFile::new(folder.join(revocations::FILE))),
            registration: Mutex::new(lineage::load(folder)),
            ..Self::new(&addrs, credentials)?
        })
    }

    /// Also uses the controllers' second addresses if this host has one, and stores them in `folder`.
    #[must_use]
    pub fn with_second_ip(mut self, ip: Option<IpAddr>, folder: &Path) -> Self {
        self.second_link = ip.map(|ip| SecondLink::load(ip, folder, self.credentials.second_ips().clone()));
        self
    }

    /// Which links to the controllers work; `None` if this host has one address. Keeps all of them connected.
    pub(crate) fn link_report(&self) -> Option<LinkReport> {
        let ip = self.second_link.as_ref()?.ip;
        let states = self.members().into_iter().filter_map(|index| {
            let controller = self.at(index);
            Some((controller.addr.to_string(), controller.links.state()?))
        });
        Some(link_report(Some(ip), states))
    }

    /// Takes the controllers' second addresses from a heartbeat's answer.
    pub(crate) fn learn_second_ips(&self, answer: &HeartbeatResponse) {
        if let Some(second_link) = &self.second_link {
            second_link.learn(answer);
        }
    }

    /// The revision of the revocations that this host applies.
    pub(crate) fn known_revocations(&self) -> u64 {
        self.credentials.revocations().daemon_revision
    }

    /// Stores and applies the revocations: calls to and from revoked controllers fail from now on.
    pub(crate) fn learn_revocations(&self, reported: Revocations) {
        if let Some(file) = &self.revocations_file {
            revocations::store(file, &reported);
        }
        self.credentials.set_revocations(reported);
    }

    fn at(&self, index: usize) -> Arc<Controller> {
        self.all.read()[index].clone()
    }

    /// The indexes of the current members.
    fn members(&self) -> Vec<usize> {
        let all = self.all.read();
        let is_there = |(index, controller): (usize, &Arc<Controller>)| {
            (!controller.gone.load(Ordering::Relaxed)).then_some(index)
        };
        all.iter().enumerate().filter_map(is_there).collect()
    }

    /// Replaces the list of controllers with the one that the cluster reports.
    pub fn learn(&self, reported: &[String]) {
        // Deduplicate, because a member and its replacement may have the same address.
        let addrs: BTreeSet<SocketAddr> = reported.iter().filter_map(|addr| addr.parse().ok()).collect();
        let addrs: Vec<SocketAddr> = addrs.into_iter().take(LEARNED_MAX).collect();
        let members: Vec<_> = self
            .members()
            .into_iter()
            .map(|index| self.at(index).addr)
            .collect();
        // The reported addresses may be valid only behind NAT: ignore the list if it contains no known member.
        let is_elsewhere = !addrs.iter().any(|addr| members.contains(addr));
        if is_elsewhere || (addrs.len() == members.len() && addrs.iter().all(|addr| members.contains(addr))) {
            return;
        }
        {
            let mut all = self.all.write();
            for addr in &addrs {
                if all.iter().any(|controller| controller.addr == *addr) {
                    continue;
                }
                match Controller::new(*addr, &self.credentials) {
                    Ok(controller) => all.push(Arc::new(controller)),
                    Err(error) => tracing::error!(%addr, %error, "cannot connect to a controller"),
                }
            }
            for controller in all.iter() {
                controller
                    .gone
                    .store(!addrs.contains(&controller.addr), Ordering::Relaxed);
            }
        }
        tracing::info!(controllers = ?addrs, "the cluster's controllers have changed");
        if let Some(file) = &self.learned_file
            && let Err(error) = keep(file, &addrs)
        {
            tracing::error!(%error, "cannot store the controllers' addresses");
        }
    }

    /// The cluster with which the host has registered.
    pub(crate) fn registration(&self) -> Registration {
        *self.registration.lock()
    }

    /// From now on accepts answers only from the cluster in `registration`, even for calls in progress.
    pub fn set_registration(&self, registration: Registration) {
        *self.registration.lock() = registration;
    }

    /// Subscribes to the index of the preferred controller.
    pub fn current(&self) -> watch::Receiver<usize> {
        self.current.subscribe()
    }

    /// Makes one call; after each `attempt` without an answer, the next controller is called as well.
    ///
    /// # Errors
    /// The error that a controller returned, or why none answered.
    pub async fn call<T, F, A>(&self, what: &'static str, attempt: Duration, call: F) -> Result<T, ApiError>
    where
        F: Fn(FleetClient<LineageLink>) -> A,
        A: Future<Output = Result<T, Status>>,
    {
        let attempt = self.attempt_timeout(what, attempt);
        self.repeated_call(what, call).answer(attempt).await
    }

    /// Prepares a periodic call, see [`RepeatedCall::answer`].
    pub fn repeated_call<F, A>(&self, what: &'static str, call: F) -> RepeatedCall<'_, F, A>
    where
        F: Fn(FleetClient<LineageLink>) -> A,
    {
        RepeatedCall {
            controllers: self,
            what,
            call,
            attempts: Vec::new(),
        }
    }

    /// How long to wait before the next controller is called as well: `attempt`, or up to twice as long if the last answer
    /// took long.
    fn attempt_timeout(&self, what: &str, attempt: Duration) -> Duration {
        let last_duration = self.last_duration.lock().get(what).copied().unwrap_or_default();
        (last_duration + last_duration / 2).clamp(attempt, attempt * 2)
    }

    fn note_duration(&self, what: &'static str, long: Duration) {
        self.last_duration.lock().insert(what, long);
    }

    fn answered(&self, what: &'static str, index: usize, since: Instant) {
        self.note_duration(what, since.elapsed());
        *self.at(index).failed.lock() = None;
        self.set_current(index);
    }

    /// Prefers the leader at `leader` (`ip:port`), unless it recently failed to answer. Unknown addresses are ignored.
    pub fn prefer(&self, leader: &str) {
        let Ok(leader) = leader.parse::<SocketAddr>() else {
            return;
        };
        let leads_and_answers = |index: &usize| {
            let controller = self.at(*index);
            let failed = *controller.failed.lock();
            controller.addr == leader && failed.is_none_or(|at| at.elapsed() >= AVOID_FAILED)
        };
        if let Some(index) = self.members().into_iter().find(leads_and_answers) {
            self.set_current(index);
        }
    }

    /// Records that a controller failed to answer and adds its address to the error.
    fn mark_failed(&self, what: &str, index: usize, fault: ApiError) -> ApiError {
        let controller = self.at(index);
        let addr = controller.addr;
        tracing::debug!(%addr, what, %fault, "no answer from a controller");
        *controller.failed.lock() = Some(Instant::now());
        ApiError {
            message: format!("{addr}: {}", fault.message),
            ..fault
        }
    }

    fn set_current(&self, index: usize) {
        self.current
            .send_if_modified(|current| std::mem::replace(current, index) != index);
    }
}

impl<T, F, A> RepeatedCall<'_, F, A>
where
    F: Fn(FleetClient<LineageLink>) -> A,
    A: Future<Output = Result<T, Status>>,
{
    /// Makes the call and returns the first answer. Pending attempts of an earlier call can supply that answer if they
    /// were sent after the last successful attempt.
    ///
    /// # Errors
    /// The error that a controller returned; or why none answered, after all refused or several `attempt`s have passed.
    pub async fn answer(&mut self, attempt: Duration) -> Result<T, ApiError> {
        let controllers = self.controllers;
        let began = Instant::now();
        let mut refused: BTreeMap<usize, ApiError> = BTreeMap::new();
        let (mut next, mut next_at) = (*controllers.current.borrow(), began);
        loop {
            tokio::select! {
                biased;
                (Attempt { index, since, registration, .. }, answer) = self.next_answer() => {
                    if registration != controllers.registration() {
                        // Discard the answer and retry, because the answer may be from the host's previous cluster.
                        (next, next_at) = (*controllers.current.borrow(), Instant::now());
                        self.attempts.retain(|attempt| attempt.registration != registration);
                        continue;
                    }
                    let fault = match answer {
                        Ok(answer) => {
                            controllers.answered(self.what, index, since);
                            self.attempts.retain(|attempt| attempt.since > since);
                            return Ok(answer);
                        }
                        Err(status) => tls_fault(&status).unwrap_or_else(|| ApiError::from(&status)),
                    };
                    let elsewhere = matches!(
                        fault.code,
                        Code::NoLeader | Code::HostUnreachable | Code::Internal | Code::Denied
                    );
                    if !elsewhere {
                        controllers.answered(self.what, index, since);
                        return Err(fault);
                    }
                    let fault = controllers.mark_failed(self.what, index, fault);
                    refused.insert(index, fault.clone());
                    if controllers.members().iter().all(|member| refused.contains_key(member)) {
                        return Err(fault);
                    }
                    next = self.next_after(index);
                    let pause = if refused.contains_key(&next) { REFUSED_RETRY_INTERVAL } else { Duration::ZERO };
                    next_at = next_at.min(Instant::now() + pause);
                }
                () = sleep_until(next_at) => {
                    if began.elapsed() >= attempt * ROUNDS_MAX {
                        controllers.note_duration(self.what, began.elapsed());
                        return Err(no_answer(refused));
                    }
                    refused.remove(&next);
                    self.ask(next);
                    next = self.next_after(next);
                    next_at = Instant::now() + attempt;
                }
            }
        }
    }

    /// The controller to call after `index`: preferably one without an attempt in progress.
    fn next_after(&self, index: usize) -> usize {
        let mut others = self.controllers.members();
        let behind = others.iter().filter(|other| **other <= index).count();
        others.rotate_left(behind);
        let is_idle = |index: &&usize| self.attempts.iter().all(|attempt| attempt.index != **index);
        let next = others.iter().find(is_idle).or(others.first());
        next.copied().unwrap_or(index)
    }

    fn ask(&mut self, index: usize) {
        if let Some(slow) = self.attempts.last() {
            let waited = slow.since.elapsed().as_millis();
            let message = format!("slow or cut off: no answer yet after {waited} ms");
            let fault = ApiError::new(Code::HostUnreachable, message);
            self.controllers.mark_failed(self.what, slow.index, fault);
        }
        if self.attempts.len() >= ATTEMPTS_MAX {
            self.attempts.remove(0);
        }
        let registration = self.controllers.registration();
        let link = self.controllers.at(index).links.link();
        let client = FleetClient::new(LineageLink { link, registration });
        self.attempts.push(Attempt {
            registration,
            index,
            since: Instant::now(),
            answer: Box::pin((self.call)(client.max_decoding_message_size(DESIRED_BYTES_MAX))),
        });
    }

    /// Waits for the next attempt to finish; forever if there is none.
    async fn next_answer(&mut self) -> (Attempt<A>, Result<T, Status>) {
        poll_fn(|context| {
            for at in 0..self.attempts.len() {
                if let Poll::Ready(answer) = self.attempts[at].answer.as_mut().poll(context) {
                    return Poll::Ready((self.attempts.remove(at), answer));
                }
            }
            Poll::Pending
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use drover_pki::{ClusterCa, IdentityKind};
    use tokio::sync::oneshot;
    use tokio::time::timeout;

    use super::*;

    const ATTEMPT: Duration = Duration::from_millis(200);

    type Answer = oneshot::Sender<Result<usize, Status>>;

    /// Three controllers without connections. The test answers their calls, which are numbered in order.
    struct Fleet {
        controllers: Controllers,
        calls: Mutex<Vec<Option<Answer>>>,
    }

    impl Fleet {
        fn new() -> Self {
            drover_pki::install_provider();
            let (dir, ca) = (tempfile::tempdir().unwrap(), ClusterCa::create("test").unwrap());
            let files = ca.issue_to(dir.path(), IdentityKind::Host, "host1").unwrap();
            let addrs = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
            Self {
                controllers: Controllers::new(&addrs, &Arc::new(Credentials::load(&files, "test").unwrap()))
                    .unwrap(),
                calls: Mutex::default(),
            }
        }

        fn called(&self) -> impl Future<Output = Result<usize, Status>> + use<> {
            let (answer, answered) = oneshot::channel();
            self.calls.lock().push(Some(answer));
            async move { answered.await.unwrap() }
        }

        async fn until_called(&self, times: usize) {
            let called = async {
                while self.calls.lock().len() < times {
                    tokio::time::sleep(ATTEMPT / 100).await;
                }
            };
            timeout(ATTEMPT * 50, called).await.expect("a call is not made");
        }

        /// Answers a call; returns whether the caller still waited for it.
        fn answer(&self, call: usize, with: Result<usize, Code>) -> bool {
            let with = with.map_err(|code| Status::from(ApiError::new(code, "so it is")));
            let answer = self.calls.lock()[call].take();
            answer.unwrap().send(with).is_ok()
        }
    }

    #[tokio::test]
    async fn slow_answer_is_accepted_after_other_controllers_were_called() {
        let fleet = Fleet::new();
        let answer = fleet.controllers.call("test", ATTEMPT, |_| fleet.called());
        let slow = async {
            fleet.until_called(3).await;
            assert!(fleet.answer(0, Ok(7)), "nobody waits for the first any more");
        };
        assert_eq!(tokio::join!(answer, slow).0, Ok(7));
        assert_eq!(*fleet.controllers.current().borrow(), 0, "it is stuck to");
    }

    #[tokio::test]
    async fn call_skips_a_dead_controller_and_retries_leaderless_ones() {
        let fleet = Fleet::new();
        let answer = fleet.controllers.call("test", ATTEMPT, |_| fleet.called());
        let others = async {
            for call in 1..=4 {
                fleet.until_called(call + 1).await;
                fleet.answer(call, if call < 4 { Err(Code::NoLeader) } else { Ok(call) });
            }
        };
        let (answer, ()) = tokio::join!(answer, others);
        assert_eq!(answer, Ok(4));
    }

    #[tokio::test]
    async fn learned_controller_addresses_survive_a_restart() {
        let mut fleet = Fleet::new();
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(LEARNED_FILE);
        fleet.controllers.learned_file = Some(BackgroundFile::new(path.clone()));
        let told = ["127.0.0.1:2", "127.0.0.1:3", "127.0.0.1:4", "127.0.0.1:3"].map(str::to_owned);
        fleet.controllers.learn(&told);
        assert_eq!(fleet.controllers.members(), [1, 2, 3]);
        fleet.controllers.learn(&[]);
        fleet.controllers.learn(&["nowhere".to_owned()]);
        assert_eq!(fleet.controllers.members(), [1, 2, 3], "an old one says nothing");
        fleet.controllers.learn(&["10.0.2.2:7001".to_owned()]);
        assert_eq!(
            fleet.controllers.members(),
            [1, 2, 3],
            "none of those who answer is among them"
        );
        fleet.controllers.prefer("127.0.0.1:1");
        assert_eq!(*fleet.controllers.current().borrow(), 0, "it is a member no more");
        fleet.controllers.prefer("127.0.0.1:4");
        assert_eq!(*fleet.controllers.current().borrow(), 3);

        let (dir, ca) = (tempfile::tempdir().unwrap(), ClusterCa::create("test").unwrap());
        let files = ca.issue_to(dir.path(), IdentityKind::Host, "host1").unwrap();
        let credentials = Arc::new(Credentials::load(&files, "test").unwrap());
        let configured = [SocketAddr::from(([127, 0, 0, 1], 1))];
        while !path.exists() {
            tokio::task::yield_now().await;
        }
        let again = Controllers::with_learned(folder.path(), &configured, &credentials).unwrap();
        let addrs: Vec<String> = (0..4).map(|index| again.at(index).addr.to_string()).collect();
        assert_eq!(
            addrs,
            ["127.0.0.1:2", "127.0.0.1:3", "127.0.0.1:4", "127.0.0.1:1"]
        );
    }

    #[tokio::test]
    async fn error_distinguishes_refusal_from_timeout() {
        let fleet = Fleet::new();
        let answer = fleet
            .controllers
            .call("test", Duration::from_secs(60), |_| fleet.called());
        let refuse = async {
            for call in 0..3 {
                fleet.until_called(call + 1).await;
                fleet.answer(call, Err(Code::NoLeader));
            }
        };
        let (answer, ()) = tokio::join!(answer, refuse);
        assert_eq!(answer.unwrap_err().code, Code::NoLeader);
        let silent = fleet.controllers.call("test", ATTEMPT, |_| fleet.called()).await;
        let fault = silent.unwrap_err();
        assert_eq!(fault.code, Code::HostUnreachable);
        assert!(fault.message.contains("slow or cut off"), "{fault}");
    }

    #[tokio::test]
    async fn repeated_call_cancels_older_attempts_after_an_answer() {
        let fleet = Fleet::new();
        let mut asking = fleet.controllers.repeated_call("test", |_| fleet.called());
        let (first, ()) = tokio::join!(asking.answer(ATTEMPT), async {
            fleet.until_called(3).await;
            fleet.answer(1, Ok(1));
        });
        assert_eq!(first, Ok(1));
        assert!(!fleet.answer(0, Ok(0)), "it was asked before the answered one");
        assert!(fleet.answer(2, Ok(2)));
        assert_eq!(asking.answer(Duration::from_secs(60)).await, Ok(2));
    }
}
