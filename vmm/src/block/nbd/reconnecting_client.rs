//! A client of an NBD export that reconnects after an outage.
//!
//! ```text
//!   callers ── request ──► ┌──────────────┐ ──────────► server
//!      ▲                   │  connection  │
//!      └── reply by cookie └──────────────┘ ◄────────── server
//!                            one thread: reads replies; makes the next connection when this one is lost
//! ```
//!
//! A caller sends its own request on the current [connection](super::connection), and sleeps until the reply has arrived.
//! A queue submits a batch, and finds the replies in its inbox. The thread sends whatever the socket did not accept at once.
//!
//! When the connection is lost, callers without a reply send their requests again on the next one: reads and writes
//! can be repeated. So an outage of the storage is a slow disk to the guest, however long it lasts; only callers with
//! a deadline give up.
//!
//! A connection is closed when TCP reports that it is lost, never because a reply takes long: otherwise the server
//! might still have a request in progress, get it again on another connection, and execute the old one after a newer
//! one.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};
use drover_vmm_config::served::Endpoint;
use nix::poll::{PollFd, PollFlags};
use tracing::{info, warn};
use vmm_sys_util::eventfd::EventFd;

use super::connection::{Connection, Inbox, Recipient};
use super::handshake::ExportInfo;
use super::pending::{Reply, failed};
use super::stream::{Requester, Stream, SyncClient, wait_for};
use super::wire::{Command, Payload};
use crate::block::backend::ConnectionStatus;
use crate::run::guest_log::log_guest_error;
use crate::sandbox::{self, Thread};
use crate::sys::fd;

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
/// Interval at which the thread looks for stalled requests.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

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
    /// Always `None` once the client is closed.
    connection: Option<Connection>,
    /// Incremented whenever a connection is made or lost.
    generation: u64,
    /// The events of the socket for which the thread waits; `None`: it is awake.
    thread_events: Option<PollFlags>,
    /// Counts the requests for a new check; see [`ReconnectingClient::require_check`].
    checks_required: u64,
    status: ConnectionStatus,
    closed: bool,
    /// The VM is paused: nothing is sent.
    paused: bool,
    changed_event: Option<EventFd>,
}

impl State {
    /// The connection, if requests may be sent.
    fn usable_connection(&mut self) -> Option<&mut Connection> {
        self.connection.as_mut().filter(|_| !self.paused)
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

fn readable(event: &EventFd) -> PollFd<'_> {
    PollFd::new(fd::borrow(event), PollFlags::POLLIN)
}

fn is_ready(fd: &PollFd<'_>) -> bool {
    // `None` stands for an event that nix has no name for, such as `POLLRDHUP`.
    fd.any().unwrap_or(true)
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
        let state = State {
            connection: Some(Connection::new(first)),
            ..State::default()
        };
        let shared = Arc::new(Shared {
            export: export.clone(),
            connect_check,
            state: Mutex::new(state),
            changed: Condvar::new(),
            wake_event,
        });
        let shared_for_thread = shared.clone();
        std::thread::Builder::new()
            .name("export".to_owned())
            .spawn(move || shared_for_thread.run())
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

    /// Whether this is a served disk without a connection, or with an unanswered request that began by `time`.
    pub fn awaits_storage_since(&self, time: Instant) -> bool {
        let state = self.0.state();
        let waits = |connection: &Connection| connection.is_stalled_at(time + STALL_TIMEOUT);
        self.0.export.is_served() && !state.closed && state.connection.as_ref().is_none_or(waits)
    }

    /// Ends all waits.
    pub fn close(&self) {
        let mut state = self.0.state();
        state.closed = true;
        // Within another request, the server would take it for data.
        if let Some(connection) = &state.connection
            && connection.partly_sent().is_none()
        {
            // A courtesy: closing the connection without it also works.
            let _ = connection
                .stream
                .send(&Command::Disconnect.encode(0), &[], || Err(closed_error()));
        }
        self.0.on_disconnect(&mut state, &closed_error().to_string());
        self.0.wake();
    }

    /// While the VM is paused no request is sent. One in flight has a moment to reach the server; otherwise the
    /// connection is closed, so that the kernel does not send the rest later.
    pub fn set_paused(&self, paused: bool) {
        let mut state = self.0.state();
        if std::mem::replace(&mut state.paused, paused) != paused {
            if paused && let Some(connection) = &mut state.connection {
                connection.withdraw(|_| true);
                connection.choose_reader(None);
            }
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
        self.0.on_disconnect(&mut state, why);
    }

    /// Sends a request and waits for its reply, without a time limit if `until` is `None`.
    ///
    /// # Errors
    /// The server's; `TimedOut`, after which the request may still be executed; the client was closed.
    pub fn call(
        &self,
        command: Command,
        data: Option<Payload>,
        until: Option<Instant>,
    ) -> io::Result<Vec<u8>> {
        loop {
            if let Some(reply) = self.0.attempt(command, data.clone(), until)? {
                return reply.map_err(failed);
            }
        }
    }

    /// Sends tagged requests once, without waiting. `inbox` gets one entry for each.
    pub fn submit(&self, inbox: &Arc<Inbox>, batch: Vec<(usize, Command, Option<Payload>)>) {
        let mut state = self.0.state();
        let Some(connection) = state.usable_connection() else {
            return inbox.replies().extend(batch.iter().map(|(tag, ..)| (*tag, None)));
        };
        let stalls_at = self.0.stalls_at();
        connection.choose_reader(Some(inbox));
        for (tag, command, data) in batch {
            connection.push(command, data, Recipient::Inbox(inbox.clone(), tag), stalls_at);
        }
        self.0.advance(&mut state, Connection::send);
    }

    /// Waits for an entry in `inbox`, for `wake_event` or for the timeout; may return earlier. Returns whether it has read
    /// the event.
    pub fn await_replies(
        &self,
        inbox: &Arc<Inbox>,
        wake_event: &EventFd,
        timeout: Option<Duration>,
    ) -> io::Result<bool> {
        if !inbox.replies().is_empty() {
            return Ok(false);
        }
        let stream = match &self.0.state().connection {
            Some(connection) if connection.is_read_by(inbox) => Some(connection.stream.clone()),
            _ => None,
        };
        let socket = stream.as_ref().map(|stream| stream.poll_fd(PollFlags::POLLIN));
        let mut fds: Vec<_> = [wake_event, &inbox.event]
            .map(readable)
            .into_iter()
            .chain(socket)
            .collect();
        wait_for(&mut fds, timeout)?;
        if is_ready(&fds[1]) {
            inbox.event.read()?;
        }
        if fds.get(2).is_some_and(is_ready) {
            self.0
                .advance(&mut self.0.state(), |connection| connection.receive(Some(inbox)));
        }
        if is_ready(&fds[0]) {
            return wake_event.read().map(|_| true);
        }
        Ok(false)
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
        self.call(command, Some(data.to_vec().into()), None)
    }
}

impl Requester for WithDeadline<'_> {
    fn request(&self, command: Command, data: &[u8]) -> io::Result<Vec<u8>> {
        self.0.call(command, Some(data.to_vec().into()), Some(self.1))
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

    /// The time at which a request that begins now is reported as stalled.
    fn stalls_at(&self) -> Option<Instant> {
        self.export.is_served().then(|| Instant::now() + STALL_TIMEOUT)
    }

    /// Wakes all waiting threads.
    fn wake(&self) {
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

    /// Sends or receives on the connection, if there is one. Then updates the status and what the thread waits for.
    fn advance(&self, state: &mut State, step: impl FnOnce(&mut Connection) -> io::Result<()>) {
        let Some(connection) = &mut state.connection else {
            return;
        };
        if let Err(error) = step(connection) {
            return self.on_disconnect(state, &error.to_string());
        }
        let events = connection.thread_events();
        if state
            .thread_events
            .take_if(|awaited| *awaited != events)
            .is_some()
        {
            self.wake();
        }
        let error = match connection.is_stalled_at(Instant::now()) {
            true => "is on storage that does not answer".to_owned(),
            false => String::new(),
        };
        state.set_status(ConnectionStatus { fd_request: 0, error });
    }

    /// The connection is lost; callers waiting for it send their requests again on the next one.
    fn on_disconnect(&self, state: &mut State, why: &str) {
        if state.connection.take().is_none() {
            return;
        }
        state.generation += 1;
        if !state.closed {
            log_guest_error(|| format!("{}: the connection is lost: {why}", self.export));
        }
        let error = why.to_owned();
        state.set_status(ConnectionStatus { fd_request: 0, error });
        self.wake();
    }

    /// Sends the request once. `None`: the connection was lost before the reply, or the VM was paused before it was sent.
    fn attempt(
        &self,
        command: Command,
        data: Option<Payload>,
        until: Option<Instant>,
    ) -> io::Result<Option<Reply>> {
        let (caller, reply) = sync_channel(1);
        let mut state = self.state();
        let cookie = loop {
            if let Some(connection) = state.usable_connection() {
                // The guest's writes wait for a snapshot, even after its caller has given up.
                let delays_guest = until.is_none() || matches!(command, Command::Snapshot { .. });
                let stalls_at = self.stalls_at().filter(|_| delays_guest);
                connection.choose_reader(None);
                break connection.push(command, data, Recipient::Caller(caller), stalls_at);
            }
            state = Self::wait(&self.changed, state, until)?;
        };
        let generation = state.generation;
        self.advance(&mut state, Connection::send);
        drop(state);
        let Some(until) = until else {
            return reply.recv().map_err(io::Error::other);
        };
        if let Ok(reply) = reply.recv_timeout(until.saturating_duration_since(Instant::now())) {
            return Ok(reply);
        }
        // Nothing more of it is sent, but its reply may still arrive.
        let mut state = self.state();
        if state.generation == generation
            && let Some(connection) = &mut state.connection
        {
            connection.withdraw(|unsent| unsent == cookie);
            if connection.partly_sent() == Some(cookie) {
                self.on_disconnect(&mut state, &timed_out().to_string());
            }
        }
        Err(timed_out())
    }

    /// The main loop of the thread.
    fn run(&self) {
        sandbox::apply_seccomp(Thread::Export);
        let mut backoff = RECONNECT_BACKOFF.0;
        loop {
            let began = Instant::now();
            if let Err(error) = self.serve_connection() {
                self.on_disconnect(&mut self.state(), &error.to_string());
            }
            if began.elapsed() > RECONNECT_BACKOFF.1 {
                backoff = RECONNECT_BACKOFF.0;
            }
            if !self.connect(&mut backoff) {
                return;
            }
        }
    }

    /// Sends and receives until the connection is lost. An error is the reason to close it.
    fn serve_connection(&self) -> io::Result<()> {
        let (mut state, mut draining_since) = (self.state(), None);
        while let Some(connection) = &state.connection {
            let (stream, events) = (connection.stream.clone(), connection.thread_events());
            let drains = state.paused && (connection.partly_sent().is_some() || stream.unacknowledged() > 0);
            draining_since = drains.then(|| draining_since.unwrap_or_else(Instant::now));
            if draining_since.is_some_and(|since| since.elapsed() >= SEND_DRAIN_TIMEOUT) {
                return Err(io::Error::other(
                    "the VM is paused, and the NBD server does not accept the pending requests",
                ));
            }
            state.thread_events = Some(events);
            drop(state);
            let mut fds = [stream.poll_fd(events), readable(&self.wake_event)];
            let timeout = if drains {
                SEND_DRAIN_INTERVAL
            } else {
                STALL_CHECK_INTERVAL
            };
            let is_woken = wait_for(&mut fds, Some(timeout))?;
            if is_ready(&fds[1]) {
                self.wake_event.read()?;
            }
            state = self.state();
            state.thread_events = None;
            self.advance(&mut state, |connection| {
                if !is_woken {
                    // The queue that reads may be held up, and its unread replies would look like a stall.
                    connection.choose_reader(None);
                }
                connection.receive(None)?;
                connection.send()
            });
        }
        Ok(())
    }

    /// Makes the next connection as soon as possible; false when the client is closed. If connections are lost
    /// immediately, the interval grows.
    fn connect(&self, backoff: &mut Duration) -> bool {
        loop {
            let state = self.state();
            let waited = self
                .changed
                .wait_timeout_while(state, *backoff, |state| !state.closed);
            let mut state = waited.expect("no holder of this lock panics").0;
            if state.closed {
                return false;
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
                Ok(()) => {
                    info!(export = %self.export, "reconnected to the NBD server");
                    return true;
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

    fn open_checked(&self) -> Result<(), String> {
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
                state.connection = (!state.closed).then(|| Connection::new(stream));
                state.generation += 1;
                state.set_status(ConnectionStatus::default());
                self.changed.notify_all();
                return Ok(());
            }
        }
    }
}
