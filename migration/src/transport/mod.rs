//! The connections between the two VMMs: [`FramedStream`] sends frames over any [`Stream`], [`connect`] and
//! [`Listener`] create streams of TCP with mutual TLS.
//!
//! Pre-copy is half-duplex: the source writes a round and then reads one acknowledgement, the target reads and
//! answers. So one thread per stream suffices on each side, with blocking calls. Every call blocks for a short interval
//! only, after which the clock and the monitor (at least the cancel flag) are checked: a connection without progress
//! for [`IDLE_TIMEOUT`] is lost, and a cancel takes effect within an interval. Progress is not only what a call reads
//! or writes: on a slow network the kernel is still sending data written earlier ([`Stream::unacknowledged`]).
//!
//! A peer whose host still answers is not lost: its process may be slow because the host is overloaded, swaps, or is
//! emulated itself. Its timeout is [`SLOW_PEER_FACTOR`] times as long. The user sees in the progress that the
//! migration stalls, and may cancel it earlier.

mod framed_stream;
mod listener;
mod local;
mod socket_info;
mod spare_socket;
mod tls;
mod tls_handshake;
mod tls_key;
mod tls_records;
mod tls_stream;
mod wakeup;

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use drover_proto::{ApiError, Code};

use crate::encode::budget::SendQueue;

pub use framed_stream::{FramedStream, IoMonitor, StreamError};
pub use listener::Listener;
pub use local::{LocalListener, connect_local, pass_memory, receive_descriptors};
pub use socket_info::unacknowledged;
pub use spare_socket::SpareSocket;
pub use tls::{HostStream, Socket, connect, connect_on, connect_plain};
pub(crate) use wakeup::Wakeup;

/// A connection without any traffic for this long counts as lost.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Factor for the idle timeout of a peer whose host still answers keepalives.
pub const SLOW_PEER_FACTOR: u32 = 12;
/// Minimum time before a host counts as unresponsive, given one keepalive per second.
const HOST_TIMEOUT_MIN: Duration = Duration::from_secs(3);
/// How long one call to the stream blocks.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// A blocking byte stream whose calls return `WouldBlock` or `TimedOut` after an interval, so that the caller can
/// check a clock and a cancel flag.
pub trait Stream: Read + Write + Send {
    /// Bounds how long one `read` or `write` blocks.
    fn set_poll_interval(&self, slice: Duration) -> io::Result<()>;
    /// Whether the stream itself detects every changed byte, so that pages need no checksum of their own.
    fn has_integrity(&self) -> bool {
        false
    }
    /// Written bytes that the peer's host has not acknowledged, if known. Any change counts as progress.
    fn unacknowledged(&self) -> Option<u64> {
        None
    }
    /// The shortest round trip to the peer's host so far, if known.
    fn round_trip(&self) -> Option<Duration> {
        None
    }
    /// For how long the peer's host has not answered, if known. Zero: no answer is outstanding.
    fn unanswered_for(&self) -> Option<Duration> {
        None
    }
    /// The state of the kernel's queue, if the stream is a TCP connection.
    fn send_queue(&self) -> Option<SendQueue> {
        socket_info::send_queue(self.socket()?.as_fd())
    }
    /// Ends the connection before the stream is dropped, if possible, so that the peer need not wait for its timeout.
    fn hang_up(&self) {}
    /// The underlying socket, to wait for its readiness. Without it a post-copy has only one request in flight.
    fn socket(&self) -> Option<&TcpStream> {
        None
    }
}

impl Stream for TcpStream {
    fn set_poll_interval(&self, slice: Duration) -> io::Result<()> {
        self.set_read_timeout(Some(slice))?;
        self.set_write_timeout(Some(slice))
    }

    fn unacknowledged(&self) -> Option<u64> {
        socket_info::unacknowledged(self.as_fd())
    }

    fn unanswered_for(&self) -> Option<Duration> {
        socket_info::unanswered_for(self.as_fd())
    }

    fn round_trip(&self) -> Option<Duration> {
        socket_info::round_trip(self.as_fd())
    }

    fn socket(&self) -> Option<&TcpStream> {
        Some(self)
    }

    fn hang_up(&self) {
        // Ignore the error, which means that the connection is already closed.
        let _ = self.shutdown(Shutdown::Both);
    }
}

impl Stream for UnixStream {
    fn set_poll_interval(&self, slice: Duration) -> io::Result<()> {
        self.set_read_timeout(Some(slice))?;
        self.set_write_timeout(Some(slice))
    }

    fn unacknowledged(&self) -> Option<u64> {
        socket_info::unacknowledged(self.as_fd())
    }

    /// The host always counts as responsive: the peer is local, and its socket closes when it dies.
    fn unanswered_for(&self) -> Option<Duration> {
        Some(Duration::ZERO)
    }
}

/// How long a peer may be silent before it is lost.
#[derive(Clone, Copy, Debug)]
struct PeerTimeout {
    /// Timeout if the peer's host does not respond either.
    host: Duration,
    /// Timeout while the peer's host still responds.
    process: Duration,
}

impl PeerTimeout {
    /// Uses `timeout` for an unresponsive host, and [`SLOW_PEER_FACTOR`] times as long while the host responds.
    fn new(timeout: Duration) -> Self {
        Self {
            host: timeout,
            process: timeout * SLOW_PEER_FACTOR,
        }
    }

    /// Whether a peer has timed out after being idle for `silent`. `unanswered_for`: see [`Stream::unanswered_for`].
    fn has_expired(self, silent: Duration, unanswered_for: impl FnOnce() -> Option<Duration>) -> bool {
        let host_lives = || unanswered_for().is_some_and(|since| since < self.host.max(HOST_TIMEOUT_MIN));
        silent >= self.host && (silent >= self.process || !host_lives())
    }
}

/// Whether a call only timed out or was interrupted, and can be retried.
fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut | io::ErrorKind::Interrupted
    )
}

/// Converts an IO error: `denied` when a certificate was refused by either side, else `link_lost`.
fn failure(context: &str, error: &io::Error) -> ApiError {
    use rustls::{AlertDescription as Alert, Error};
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    let denied = match tls {
        Some(Error::InvalidCertificate(_) | Error::NoCertificatesPresented) => true,
        Some(Error::AlertReceived(alert)) => matches!(
            alert,
            Alert::BadCertificate
                | Alert::UnsupportedCertificate
                | Alert::CertificateRevoked
                | Alert::CertificateExpired
                | Alert::CertificateUnknown
                | Alert::UnknownCA
                | Alert::AccessDenied
                | Alert::CertificateRequired
                | Alert::DecryptError
        ),
        _ => false,
    };
    let code = if denied { Code::Denied } else { Code::LinkLost };
    let advice = if denied {
        " (is it a host of this cluster?)"
    } else {
        ""
    };
    // Replace the message for an unexpected EOF, to which rustls appends a link to its manual.
    let what = match error.kind() {
        io::ErrorKind::UnexpectedEof => "the peer closed the connection unexpectedly".to_owned(),
        _ => error.to_string(),
    };
    ApiError::new(code, format!("{context}: {what}{advice}"))
}
