//! A client of an NBD export that reconnects after an outage.
//!
//! ```text
//!   callers ── request ──► ┌──────────────┐ ──────────► server
//!      ▲                   │  connection  │
//!      └── reply by cookie └──────────────┘ ◄────────── server
//!                            one thread: reads replies; makes the next connection when this one is lost
//! ```
//!
//! Each caller sends its own request on the current connection, and sleeps until the thread has received the reply.
//! When the connection is lost, callers without a reply send their requests again on the next one: reads and writes
//! can be repeated. So an outage of the storage is a slow disk to the guest, however long it lasts; only callers with
//! a deadline give up.
//!
//! A connection is closed when TCP reports that it is lost, never because a reply takes long: otherwise the server
//! might still have a request in progress, get it again on another connection, and execute the old one after a newer
//! one.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};
use drover_vmm_config::served::Endpoint;
use tracing::{info, warn};
use vmm_sys_util::eventfd::EventFd;

use super::handshake::ExportInfo;
use super::pending::{PendingRequests, ProtocolError, Replies, Reply, failed};
use super::stream::{Requester, Stream, SyncClient};
use super::wire::Command;
use crate::block::backend::ConnectionStatus;
use crate::run::guest_log::log_guest_error;
use crate::sandbox::{self, Thread};

/// Time limit for the handshake and the check of a new connection.
pub const CONNECT_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// When the VM's lease ends, data in flight reaches the server within this time, or never: far below the margin that
/// the controllers leave between two runs. And the polling interval.
const SEND_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
const SEND_DRAIN_INTERVAL: Duration = Duration::from_millis(10);
/// Shortest and longest interval between two attempts to connect; it doubles each time.
const RECONNECT_BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(2));
/// A served disk stays connected while its storage is away, so a request that takes this long is reported.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// More than the requests in flight, so that a reply usually wakes only its caller.
const REPLY_SIGNALS: usize = 32;

/// Numbers the requests for a connection, for all clients, so that none that is passed late is taken for a later
/// request.
static FD_REQUESTS: AtomicU64 = AtomicU64::new(1);

/// Checks each new connection before it is used.
pub trait ConnectCheck: Send + Sync {
    /// Checks that it is the right export and belongs to this VM. May send requests.
    ///
    /// # Errors
    /// Why not, as the rest of a sentence that begins with the export's name; the client tries again.
    fn check(&self, export_info: &ExportInfo, fresh: &dyn Requester) -> Result<(), String>;
}

#[derive(Default)]
struct State {
    connection: Option<Arc<Stream>>,
    /// Incremented whenever a connection is made or lost.
    generation: u64,
    pending: PendingRequests,
    /// The generation of the connection on which a request is being sent.
    sending: Option<u64>,
    /// Counts the requests for a new check; see [`ReconnectingClient::require_check`].
    checks_required: u64,
    status: ConnectionStatus,
    /// Number of requests on this connection that have waited for [`STALL_TIMEOUT`].
    stalled: usize,
    closed: bool,
    /// The VM is paused: nothing is sent.
    paused: bool,
    changed_event: Option<EventFd>,
}

impl State {
    fn begin_stall(&mut self) {
        self.stalled += 1;
        let error = "is on storage that does not answer".to_owned();
        self.set_status(ConnectionStatus { fd_request: 0, error });
    }

    fn end_stall(&mut self) {
        self.stalled -= 1;
        if self.stalled == 0 {
            self.set_status(ConnectionStatus::default());
        }
    }

    fn set_status(&mut self, status: ConnectionStatus) {
        if self.status == status {
            return;
        }
        self.status = status;
        // The agent queries the status when it attaches the disk.
        if let Some(Err(error)) = self
            .changed_event
            .as_ref()
            .map(|changed_event| changed_event.write(1))
        {
            warn!(%error, "the status of a disk's connection is reported late");
        }
    }
}

struct Shared {
    export: Endpoint,
    connect_check: Arc<dyn ConnectCheck>,
    state: Mutex<State>,
    changed: Condvar,
    /// Callers wait here for their replies, by cookie.
    replied: [Condvar; REPLY_SIGNALS],
    /// Wakes the thread where it reads.
    wake_event: EventFd,
}

/// A client of an NBD export that reconnects after an outage. Dropping it ends its thread.
pub struct ReconnectingClient(Arc<Shared>);

fn closed_error() -> io::Error {
    io::Error::other("the disk was released")
}

fn timed_out() -> io::Error {
    io::Error::new(ErrorKind::TimedOut, "the NBD server has not answered in time")
}

impl ReconnectingClient {
    /// Starts with this connection, which was checked. Call it where threads may be started.
    ///
    /// # Errors
    /// `vmm_start_failed`: the thread cannot be started.
    pub fn new(
        export: Endpoint,
        first: Stream,
        connect_check: Arc<dyn ConnectCheck>,
    ) -> Result<Self, ApiError> {
        let failed = |error: io::Error| {
            ApiError::new(
                Code::VmmStartFailed,
                format!("cannot start a thread for {export}: {error}"),
            )
        };
        let wake_event = EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC).map_err(failed)?;
        let first = Arc::new(first);
        let state = State {
            connection: Some(first.clone()),
            ..State::default()
        };
        let shared = Arc::new(Shared {
            export: export.clone(),
            connect_check,
            state: Mutex::new(state),
            changed: Condvar::new(),
            replied: Default::default(),
            wake_event,
        });
        let shared_for_thread = shared.clone();
        std::thread::Builder::new()
            .name("export".to_owned())
            .spawn(move || shared_for_thread.run(first))
            .map_err(failed)?;
        Ok(Self(shared))
    }

    /// `changed_event` is written when the status changes.
    pub fn set_changed_event(&self, changed_event: EventFd) {
        self.0.state().changed_event = Some(changed_event);
    }

    /// The current status.
    pub fn status(&self) -> ConnectionStatus {
        self.0.state().status.clone()
    }

    /// Ends all waits.
    pub fn close(&self) {
        self.0.state().closed = true;
        self.0.wake();
    }

    /// While the VM is paused no request is sent. One in flight has a moment to reach the server; otherwise the
    /// connection is closed, so that the kernel does not send the rest later.
    pub fn set_paused(&self, paused: bool) {
        let mut state = self.0.state();
        if std::mem::replace(&mut state.paused, paused) != paused {
            drop(state);
            self.0.wake();
        }
    }

    /// The generation of the current connection, if there is one.
    pub fn generation(&self) -> Option<u64> {
        let state = self.0.state();
        state.connection.is_some().then_some(state.generation)
    }

    /// Requires a new check before the next connection is used, even if one is in progress. False: there is a
    /// connection already, which is kept.
    pub fn require_check(&self) -> bool {
        let mut state = self.0.state();
        state.checks_required += 1;
        state.connection.is_none()
    }

    /// Closes the connection, so that the next one is checked again.
    pub fn reconnect(&self, why: &str) {
        let mut state = self.0.state();
        state.checks_required += 1;
        let generation = state.generation;
        self.0.on_disconnect(&mut state, generation, why);
    }

    /// Sends a request and waits for its reply, without a time limit if `until` is `None`.
    ///
    /// # Errors
    /// The server's; `TimedOut`, after which the request may still be executed; the client was closed.
    pub fn call(&self, command: Command, data: &[u8], until: Option<Instant>) -> io::Result<Vec<u8>> {
        loop {
            if let Some(reply) = self.0.attempt(command, data, until)? {
                return reply.map_err(failed);
            }
        }
    }

    /// A requester with the deadline `until`.
    pub fn with_deadline(&self, until: Instant) -> WithDeadline<'_> {
        WithDeadline(self, until)
    }
}

/// See [`ReconnectingClient::with_deadline`].
pub struct WithDeadline<'a>(&'a ReconnectingClient, Instant);

impl Requester for ReconnectingClient {
    fn request(&self, command: Command, data: &[u8]) -> io::Result<Vec<u8>> {
        self.call(command, data, None)
    }
}

impl Requester for WithDeadline<'_> {
    fn request(&self, command: Command, data: &[u8]) -> io::Result<Vec<u8>> {
        self.0.call(command, data, Some(self.1))
    }
}

impl Drop for ReconnectingClient {
    fn drop(&mut self) {
        self.close();
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of this lock panics")
    }

    fn replied(&self, cookie: u64) -> &Condvar {
        &self.replied[cookie as usize % REPLY_SIGNALS]
    }

    /// Wakes all waiting threads.
    fn wake(&self) {
        self.replied.iter().for_each(Condvar::notify_all);
        self.changed.notify_all();
        if let Err(error) = self.wake_event.write(1) {
            warn!(%error, "the NBD client's thread cannot be woken");
        }
    }

    /// Waits for `signal`; fails if the client is closed or the deadline has passed.
    fn wait<'a>(
        signal: &Condvar,
        state: MutexGuard<'a, State>,
        until: Option<Instant>,
    ) -> io::Result<MutexGuard<'a, State>> {
        if state.closed {
            return Err(closed_error());
        }
        let Some(until) = until else {
            return Ok(signal.wait(state).expect("no holder of this lock panics"));
        };
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(timed_out());
        }
        let waited = signal.wait_timeout(state, left);
        Ok(waited.expect("no holder of this lock panics").0)
    }

    /// Checks that the connection of this generation may still be used.
    fn check_usable(&self, generation: u64, until: Option<Instant>) -> io::Result<()> {
        let state = self.state();
        if state.closed {
            return Err(closed_error());
        }
        if state.generation != generation {
            return Err(ErrorKind::ConnectionReset.into());
        }
        match until {
            Some(until) if Instant::now() >= until => Err(timed_out()),
            _ => Ok(()),
        }
    }

    /// The connection of this generation is lost; callers waiting for it send their requests again on the next one.
    fn on_disconnect(&self, state: &mut State, generation: u64, why: &str) {
        if state.generation != generation || state.connection.take().is_none() {
            return;
        }
        state.generation += 1;
        state.pending.clear();
        state.stalled = 0;
        state.sending = None;
        if !state.closed {
            log_guest_error(|| format!("{}: the connection is lost: {why}", self.export));
        }
        let error = why.to_owned();
        state.set_status(ConnectionStatus { fd_request: 0, error });
        self.wake();
    }

    /// Sends the request once. `None`: the connection was lost before the reply.
    fn attempt(&self, command: Command, data: &[u8], until: Option<Instant>) -> io::Result<Option<Reply>> {
        let mut state = self.state();
        let stream = loop {
            match &state.connection {
                Some(stream) if state.sending.is_none() && !state.closed && !state.paused => {
                    break stream.clone();
                }
                _ => state = Self::wait(&self.changed, state, until)?,
            }
        };
        let generation = state.generation;
        let cookie = state.pending.begin(command.reads());
        state.sending = Some(generation);
        drop(state);
        let sent = stream.send(&command.encode(cookie), data, || {
            self.check_usable(generation, until)
        });
        let mut state = self.state();
        if state.sending == Some(generation) {
            state.sending = None;
            self.changed.notify_all();
        }
        if let Err(error) = sent {
            // The server may have received a part of it.
            self.on_disconnect(&mut state, generation, &error.to_string());
        }
        let stalls_at = (self.export.is_served() && until.is_none()).then(|| Instant::now() + STALL_TIMEOUT);
        let mut is_stalled = false;
        loop {
            if state.generation != generation {
                return Ok(None);
            }
            if let Some(reply) = state.pending.take(cookie) {
                if is_stalled {
                    state.end_stall();
                }
                return Ok(Some(reply));
            }
            if let Some(stalls_at) = stalls_at.filter(|_| !is_stalled && !state.closed) {
                let left = stalls_at.saturating_duration_since(Instant::now());
                if !left.is_zero() {
                    let waited = self.replied(cookie).wait_timeout(state, left);
                    state = waited.expect("no holder of this lock panics").0;
                    continue;
                }
                is_stalled = true;
                state.begin_stall();
            }
            // The caller gives up; the reply may still arrive.
            if state.closed || until.is_some_and(|until| Instant::now() >= until) {
                state.pending.abandon(cookie);
            }
            state = Self::wait(self.replied(cookie), state, until)?;
        }
    }

    /// The main loop of the thread.
    fn run(&self, first: Arc<Stream>) {
        sandbox::apply_seccomp(Thread::Export);
        let (mut next, mut backoff) = (Some((first, 0)), RECONNECT_BACKOFF.0);
        while let Some((stream, generation)) = next {
            let began = Instant::now();
            let why = self.read_replies(&stream, generation);
            self.on_disconnect(&mut self.state(), generation, &why);
            if self.state().closed {
                // A courtesy: closing the connection without it also works.
                let _ = stream.send(&Command::Disconnect.encode(0), &[], || Err(closed_error()));
                return;
            }
            drop(stream);
            if began.elapsed() > RECONNECT_BACKOFF.1 {
                backoff = RECONNECT_BACKOFF.0;
            }
            next = self.connect(&mut backoff);
        }
    }

    /// Reads until the connection is unusable; returns the reason.
    fn read_replies(&self, stream: &Stream, generation: u64) -> String {
        let mut replies = Replies::default();
        loop {
            let bytes = match stream.receive(replies.buffer(), Some(&self.wake_event), || {
                self.on_wake(stream, generation)
            }) {
                Ok(bytes) => bytes,
                Err(error) => return error.to_string(),
            };
            let mut state = self.state();
            if state.generation != generation {
                return String::new();
            }
            let completed = replies.received(bytes, &mut state.pending);
            drop(state);
            match completed {
                Ok(Some(cookie)) => self.replied(cookie).notify_all(),
                Ok(None) => {}
                Err(ProtocolError(what)) => return format!("its server {what}"),
            }
        }
    }

    /// The thread was woken, or has read all there is.
    fn on_wake(&self, stream: &Stream, generation: u64) -> io::Result<()> {
        // The reason is checked below, even if there was no event.
        let _ = self.wake_event.read();
        let until = Instant::now() + SEND_DRAIN_TIMEOUT;
        loop {
            self.check_usable(generation, None)?;
            let state = self.state();
            let on_its_way = || state.sending == Some(generation) || stream.unacknowledged() > 0;
            if !state.paused || !on_its_way() {
                return Ok(());
            }
            if Instant::now() >= until {
                return Err(io::Error::other(
                    "the VM is paused, and the NBD server does not accept the pending requests",
                ));
            }
            let waited = self.changed.wait_timeout(state, SEND_DRAIN_INTERVAL);
            drop(waited.expect("no holder of this lock panics"));
        }
    }

    /// Makes the next connection as soon as possible; `None` when the client is closed. If connections are lost
    /// immediately, the interval grows.
    fn connect(&self, backoff: &mut Duration) -> Option<(Arc<Stream>, u64)> {
        loop {
            let state = self.state();
            let waited = self
                .changed
                .wait_timeout_while(state, *backoff, |state| !state.closed);
            let mut state = waited.expect("no holder of this lock panics").0;
            if state.closed {
                return None;
            }
            if state.paused {
                let waited = self
                    .changed
                    .wait_while(state, |state| state.paused && !state.closed);
                drop(waited.expect("no holder of this lock panics"));
                continue;
            }
            *backoff = (*backoff * 2).min(RECONNECT_BACKOFF.1);
            let (fd_request, error) = (
                FD_REQUESTS.fetch_add(1, Ordering::SeqCst),
                state.status.error.clone(),
            );
            state.set_status(ConnectionStatus { fd_request, error });
            drop(state);
            match self.open_checked() {
                Ok(next) => {
                    info!(export = %self.export, "reconnected to the NBD server");
                    return Some(next);
                }
                Err(error) => {
                    let mut state = self.state();
                    if error != state.status.error {
                        log_guest_error(|| format!("{} {error}; retrying", self.export));
                    }
                    state.set_status(ConnectionStatus { fd_request: 0, error });
                }
            }
        }
    }

    fn open_checked(&self) -> Result<(Arc<Stream>, u64), String> {
        let socket = sandbox::nbd_connection(&self.export, || !self.state().closed);
        let stream = socket
            .and_then(Stream::new)
            .map_err(|error| format!("cannot be reached: {error}"))?;
        let sync_client = SyncClient::with(&stream, CONNECT_CHECK_TIMEOUT);
        let export_info = sync_client.handshake(self.export.name())?;
        loop {
            let checks_required = self.state().checks_required;
            self.connect_check.check(&export_info, &sync_client)?;
            let mut state = self.state();
            if state.checks_required == checks_required {
                let stream = Arc::new(stream);
                state.connection = Some(stream.clone());
                state.generation += 1;
                state.set_status(ConnectionStatus::default());
                self.changed.notify_all();
                return Ok((stream, state.generation));
            }
        }
    }
}
