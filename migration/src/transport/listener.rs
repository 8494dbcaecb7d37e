//! Accepts the source's control channel, and then its page streams.
//!
//! A peer is untrusted until its handshake is done and its certificate or token was checked. Several handshakes run
//! at the same time, each in a thread; the first one that succeeds is the source. Failed ones are logged, and the
//! listener keeps waiting.
//!
//! A handshake has no time limit of its own, because either host may be slow. Only if all handshake slots are taken and
//! another connection waits, the oldest handshake is cancelled, so that idle unknown peers cannot lock out the source.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;

use super::framed_stream::{FramedStream, IoMonitor, StreamError};
use super::tls::{HostStream, accept_plain, accept_tls};
use super::{IDLE_TIMEOUT, POLL_INTERVAL, SLOW_PEER_FACTOR, failure, is_timeout};
use crate::codec::{Frame, Message, Refusal};
use crate::control::Control;
use crate::handshake::STREAMS_MAX;
use crate::stream_auth::StreamAuth;

/// Minimum time before a pending handshake can be evicted for a waiting connection.
const HANDSHAKE_SLOT_MIN: Duration = Duration::from_secs(2);
/// Maximum number of concurrent handshakes; further connections wait. The source waits for at least [`IDLE_TIMEOUT`],
/// so locking it out takes about sixty earlier connections that all stall their handshakes. All streams of a source fit, so
/// none evicts another.
const HANDSHAKES_MAX: usize = STREAMS_MAX as usize;
/// Timeout for the next page stream to connect. A source may open its streams sequentially.
const NEXT_STREAM_TIMEOUT: Duration = IDLE_TIMEOUT.saturating_mul(SLOW_PEER_FACTOR);
/// Interval at which running handshakes are polled.
const HANDSHAKE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The TCP listener on which a target VMM waits for its source.
#[derive(Debug)]
pub struct Listener {
    socket: TcpListener,
}

impl Listener {
    /// Listens on a free port of `ip`.
    pub fn bind(ip: IpAddr) -> Result<Self, ApiError> {
        let bound = TcpListener::bind((ip, 0)).and_then(|socket| {
            socket.set_nonblocking(true)?;
            Ok(Self { socket })
        });
        bound.map_err(|error| ApiError::new(Code::VmmStartFailed, format!("cannot listen on {ip}: {error}")))
    }

    /// The address with the port that the kernel chose.
    pub fn addr(&self) -> Result<SocketAddr, ApiError> {
        let addr = self.socket.local_addr();
        addr.map_err(|error| {
            ApiError::new(
                Code::Internal,
                format!("cannot read the address of the migration listener: {error}"),
            )
        })
    }

    /// Waits for the source. Peers that fail the TLS handshake or `verify` (which gets the peer's certificate chain,
    /// its own certificate first) are refused. Ends with `cancelled` when `control` is cancelled; the controller
    /// decides how long a target waits.
    ///
    /// `verify` is called from several threads; the first peer that passes is accepted.
    pub fn accept(
        &self,
        tls: &Arc<ServerConfig>,
        verify: impl Fn(&[CertificateDer<'_>]) -> Result<(), ApiError> + Sync,
        control: &Control,
    ) -> Result<HostStream, ApiError> {
        let mut source = None;
        self.accept_until_done(
            control,
            None,
            |tcp, is_cancelled| encrypted(tcp, tls, &verify, is_cancelled),
            |stream| {
                source = Some(stream);
                Ok(true)
            },
        )?;
        source.ok_or_else(|| {
            ApiError::new(
                Code::Internal,
                "the migration listener ended without accepting a connection",
            )
        })
    }

    /// Waits for the negotiated page streams, each of which presents the token and its number; returns them in that
    /// order. With TLS each peer is verified as in [`Listener::accept`]. Each must arrive soon after the one before.
    pub fn accept_streams(
        &self,
        tls: &Arc<ServerConfig>,
        verify: impl Fn(&[CertificateDer<'_>]) -> Result<(), ApiError> + Sync,
        auth: &StreamAuth,
        control: &Control,
    ) -> Result<Vec<HostStream>, ApiError> {
        let mut streams: Vec<Option<HostStream>> = (0..auth.streams).map(|_| None).collect();
        let accepted = self.accept_until_done(
            control,
            Some(NEXT_STREAM_TIMEOUT),
            |tcp, is_cancelled| {
                let stream = if auth.plaintext {
                    accept_plain(tcp)?
                } else {
                    encrypted(tcp, tls, &verify, is_cancelled)?
                };
                authenticate_stream(stream, auth, is_cancelled)
            },
            |(index, stream)| {
                let slot = streams
                    .get_mut(index)
                    .filter(|slot| slot.is_none())
                    .ok_or_else(|| {
                        ApiError::new(Code::Denied, format!("stream {index} is already connected"))
                    })?;
                *slot = Some(stream);
                Ok(streams.iter().all(Option::is_some))
            },
        );
        let came = streams.iter().flatten().count();
        accepted.map_err(|fault| match fault.code {
            Code::LinkLost => ApiError::new(
                Code::LinkLost,
                format!(
                    "only {came} of {} streams connected: {}",
                    auth.streams, fault.message
                ),
            ),
            _ => fault,
        })?;
        Ok(streams.into_iter().flatten().collect())
    }

    /// Accepts connections until `on_accepted`, called for each that passed `authenticate`, returns true, or until
    /// none has passed for `timeout`.
    fn accept_until_done<T: Send>(
        &self,
        control: &Control,
        timeout: Option<Duration>,
        authenticate: impl Fn(TcpStream, &(dyn Fn() -> bool + Sync)) -> Result<T, ApiError> + Sync,
        mut on_accepted: impl FnMut(T) -> Result<bool, ApiError>,
    ) -> Result<(), ApiError> {
        // Set on return, to cancel the handshakes that are still running.
        let finished = AtomicBool::new(false);
        let last = Mutex::new(None);
        let log_refusal = |from: SocketAddr, fault: &ApiError| {
            tracing::warn!(%from, %fault, "refused a connection for a migration");
            *last.lock().unwrap_or_else(PoisonError::into_inner) = Some(format!(
                "the connection from {from} was refused: {}",
                fault.message
            ));
        };
        let authenticate = |tcp, from, evicted: &AtomicBool| {
            let is_finished = || finished.load(Ordering::Acquire) || control.is_cancelled();
            let began = Instant::now();
            let authenticated = authenticate(tcp, &|| is_finished() || evicted.load(Ordering::Acquire));
            match &authenticated {
                Err(_) if is_finished() => {}
                Err(_) if evicted.load(Ordering::Acquire) => {
                    let took = began.elapsed().as_millis();
                    let message = format!(
                        "the handshake did not finish within {took} ms while other connections were waiting"
                    );
                    log_refusal(from, &ApiError::new(Code::LinkLost, message));
                }
                Err(fault) => log_refusal(from, fault),
                Ok(_) => {}
            }
            authenticated.ok()
        };
        let on_accepted = |from, passed| match on_accepted(passed) {
            Ok(enough) => Some(enough),
            Err(fault) => {
                log_refusal(from, &fault);
                None
            }
        };
        let accepted = thread::scope(|scope| {
            let accepted = self.run_handshakes(scope, control, timeout, &authenticate, on_accepted);
            finished.store(true, Ordering::Release);
            accepted
        });
        // Add the last rejection to the error, because the rejected peer may have been the real source.
        let last = last.into_inner().unwrap_or_else(PoisonError::into_inner);
        accepted.map_err(|fault| match last {
            Some(last) => ApiError {
                message: format!("{}; {last}", fault.message),
                ..fault
            },
            None => fault,
        })
    }

    fn run_handshakes<'scope, T: Send + 'scope>(
        &self,
        scope: &'scope thread::Scope<'scope, '_>,
        control: &Control,
        timeout: Option<Duration>,
        authenticate: &'scope (impl Fn(TcpStream, SocketAddr, &AtomicBool) -> Option<T> + Sync),
        mut on_accepted: impl FnMut(SocketAddr, T) -> Option<bool>,
    ) -> Result<(), ApiError> {
        let mut handshakes: Vec<PendingHandshake<'scope, T>> = Vec::new();
        let mut last = Instant::now();
        while !control.is_cancelled() {
            while let Some(at) = handshakes
                .iter()
                .position(|handshake| handshake.authenticated.is_finished())
            {
                let PendingHandshake {
                    from, authenticated, ..
                } = handshakes.remove(at);
                match authenticated.join() {
                    Ok(Some(passed)) => match on_accepted(from, passed) {
                        Some(true) => return Ok(()),
                        Some(false) => last = Instant::now(),
                        None => {}
                    },
                    Ok(None) => {}
                    Err(panic) => std::panic::resume_unwind(panic),
                }
            }
            if timeout.is_some_and(|timeout| last.elapsed() >= timeout) {
                let message = format!(
                    "no connection was accepted for {} ms; check the network and the firewalls between the hosts",
                    last.elapsed().as_millis()
                );
                return Err(ApiError::new(Code::LinkLost, message));
            }
            if handshakes.len() == HANDSHAKES_MAX {
                if self.has_connection(Duration::ZERO) && handshakes[0].since.elapsed() >= HANDSHAKE_SLOT_MIN
                {
                    handshakes[0].evict.store(true, Ordering::Release);
                }
                thread::sleep(HANDSHAKE_POLL_INTERVAL);
                continue;
            }
            let wait = if handshakes.is_empty() {
                POLL_INTERVAL
            } else {
                HANDSHAKE_POLL_INTERVAL
            };
            let Some((tcp, from)) = self.next_connection(wait)? else {
                continue;
            };
            let evict = Arc::new(AtomicBool::new(false));
            let evicted = evict.clone();
            let thread = thread::Builder::new().name("caller".to_owned());
            match thread.spawn_scoped(scope, move || authenticate(tcp, from, &evicted)) {
                Ok(authenticated) => handshakes.push(PendingHandshake {
                    from,
                    since: Instant::now(),
                    evict,
                    authenticated,
                }),
                Err(error) => {
                    tracing::warn!(%from, %error, "cannot start a thread for a migration's connection")
                }
            }
        }
        Err(ApiError::new(
            Code::Cancelled,
            "the wait for the source was cancelled",
        ))
    }

    /// Whether a connection arrives within `timeout`.
    fn has_connection(&self, timeout: Duration) -> bool {
        let slice = PollTimeout::try_from(timeout).expect("a slice is short");
        let called = poll(&mut [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)], slice);
        called.is_ok_and(|ready| ready > 0)
    }

    /// Accepts the next connection, if one arrives within `timeout`.
    fn next_connection(&self, timeout: Duration) -> Result<Option<(TcpStream, SocketAddr)>, ApiError> {
        self.has_connection(timeout);
        match self.socket.accept() {
            Ok(handshake) => Ok(Some(handshake)),
            // A peer that disconnects before it is accepted is no error of the listener.
            Err(error) if is_timeout(&error) || error.kind() == io::ErrorKind::ConnectionAborted => Ok(None),
            Err(error) => Err(failure("cannot accept the source's connection", &error)),
        }
    }
}

/// A handshake in progress. The listener keeps these oldest first.
struct PendingHandshake<'scope, T> {
    from: SocketAddr,
    since: Instant,
    /// Set if another connection needs the slot.
    evict: Arc<AtomicBool>,
    authenticated: thread::ScopedJoinHandle<'scope, Option<T>>,
}

/// Interrupts a handshake thread's IO when the handshake is cancelled.
struct HandshakeMonitor<'a>(&'a (dyn Fn() -> bool + Sync));

impl IoMonitor for HandshakeMonitor<'_> {
    fn stop_reason(&self) -> Option<StreamError> {
        (self.0)().then_some(StreamError::Cancelled)
    }
}

fn encrypted(
    tcp: TcpStream,
    tls: &Arc<ServerConfig>,
    verify: &(impl Fn(&[CertificateDer<'_>]) -> Result<(), ApiError> + Sync),
    is_cancelled: &(dyn Fn() -> bool + Sync),
) -> Result<HostStream, ApiError> {
    let stream = accept_tls(tcp, tls, is_cancelled)?;
    if let Err(fault) = verify(stream.peer_certificates()) {
        let monitor = HandshakeMonitor(is_cancelled);
        let mut framed = FramedStream::new(stream, IDLE_TIMEOUT, &monitor)?;
        framed.send_final(&Message::Refusal(Refusal::from(&fault)));
        framed.discard_input();
        return Err(fault);
    }
    Ok(stream)
}

/// Reads a stream's first frame; returns the number of the page stream.
fn authenticate_stream(
    stream: HostStream,
    auth: &StreamAuth,
    is_cancelled: &(dyn Fn() -> bool + Sync),
) -> Result<(usize, HostStream), ApiError> {
    let monitor = HandshakeMonitor(is_cancelled);
    let mut framed = FramedStream::new(stream, IDLE_TIMEOUT, &monitor)?;
    let mut buffer = Vec::new();
    let join = match framed.receive(&mut buffer) {
        Ok((Frame::Message(Message::Join(join)), _)) => join,
        Ok((frame, _)) => {
            let message = format!("a stream began with {:?}, not with its token", frame.kind());
            return Err(ApiError::new(Code::BadFrame, message));
        }
        Err(StreamError::Failed(fault)) => return Err(fault),
        Err(StreamError::Cancelled) => {
            return Err(ApiError::new(Code::Cancelled, "a stream sent no token"));
        }
    };
    if !auth.accepts(&join) {
        return Err(ApiError::new(
            Code::Denied,
            format!(
                "stream {} was not negotiated, or its token is not this migration's",
                join.stream
            ),
        ));
    }
    Ok((join.stream as usize, framed.into_stream()))
}
