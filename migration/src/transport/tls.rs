//! TCP with mutual TLS, or without it if both sides are configured so. The caller provides the settings; this module
//! checks the peer's name and limits the time.
//!
//! Before its handshake is done a peer is untrusted and might send a byte now and then for ever. So the clock and the
//! cancel flag are checked before every read of the socket.

use std::io::{self, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::SockaddrStorage;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ServerConfig};

use super::tls_handshake::Handshake;
use super::tls_stream::TlsStream;
use super::{IDLE_TIMEOUT, POLL_INTERVAL, PeerTimeout, Stream, failure, is_timeout, socket_info};
use crate::control::Control;

/// Read buffer size without TLS, in bytes. Small, so that pages are read directly into their destination.
const READ_BUFFER_PLAIN: usize = 4 << 10;

/// A TCP socket that is read through a buffer.
#[derive(Debug)]
pub struct Socket(BufReader<TcpStream>);

fn prepare(tcp: &TcpStream) -> io::Result<()> {
    tcp.set_nonblocking(false)?;
    tcp.set_nodelay(true)?;
    socket_info::enable_keepalive(tcp)?;
    tcp.set_poll_interval(POLL_INTERVAL)
}

impl Read for Socket {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.0.read(out)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.get_mut().write(bytes)
    }

    fn write_vectored(&mut self, parts: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.0.get_mut().write_vectored(parts)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// One end of a connection between two hosts.
#[derive(Debug)]
pub enum HostStream {
    /// Encrypted.
    Tls(Box<TlsStream>),
    /// Not encrypted.
    Plain(Socket),
}

impl HostStream {
    fn plain(tcp: TcpStream) -> Self {
        Self::Plain(Socket(BufReader::with_capacity(READ_BUFFER_PLAIN, tcp)))
    }

    fn tcp(&self) -> &TcpStream {
        match self {
            Self::Tls(stream) => stream.tcp(),
            Self::Plain(stream) => stream.0.get_ref(),
        }
    }

    /// The peer's certificates, its own first; none without TLS.
    pub(super) fn peer_certificates(&self) -> &[CertificateDer<'_>] {
        match self {
            Self::Tls(stream) => stream.peer_certificates(),
            Self::Plain(_) => None,
        }
        .unwrap_or_default()
    }
}

impl Read for HostStream {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Tls(stream) => stream.read(out),
            Self::Plain(stream) => stream.read(out),
        }
    }
}

impl Write for HostStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Tls(stream) => stream.write(bytes),
            Self::Plain(stream) => stream.write(bytes),
        }
    }

    fn write_vectored(&mut self, parts: &[io::IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Self::Tls(stream) => stream.write_vectored(parts),
            Self::Plain(stream) => stream.write_vectored(parts),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Tls(stream) => stream.flush(),
            Self::Plain(stream) => stream.flush(),
        }
    }
}

impl Stream for HostStream {
    fn set_poll_interval(&self, slice: Duration) -> io::Result<()> {
        self.tcp().set_poll_interval(slice)
    }

    fn unacknowledged(&self) -> Option<u64> {
        self.tcp().unacknowledged()
    }

    fn unanswered_for(&self) -> Option<Duration> {
        self.tcp().unanswered_for()
    }

    fn socket(&self) -> Option<&TcpStream> {
        Some(self.tcp())
    }

    fn hang_up(&self) {
        self.tcp().hang_up();
    }

    fn round_trip(&self) -> Option<Duration> {
        self.tcp().round_trip()
    }

    fn has_integrity(&self) -> bool {
        !matches!(self, Self::Plain(_))
    }
}

/// Connects to a target VMM and verifies that its certificate carries the DNS name `server_name`
/// (`<host>.host.drover`).
pub fn connect(
    addr: SocketAddr,
    server_name: &str,
    tls: Arc<ClientConfig>,
    control: &Control,
) -> Result<HostStream, ApiError> {
    encrypt(dial(addr, None)?, addr, server_name, tls, control)
}

/// Like [`connect`] ([`connect_plain`] without `tls`) on an unconnected `socket`, for a process that cannot create one.
pub fn connect_on(
    socket: OwnedFd,
    addr: SocketAddr,
    tls: Option<(&str, Arc<ClientConfig>)>,
    control: &Control,
) -> Result<HostStream, ApiError> {
    let tcp = dial(addr, Some(socket))?;
    match tls {
        None => Ok(HostStream::plain(tcp)),
        Some((server_name, tls)) => encrypt(tcp, addr, server_name, tls, control),
    }
}

fn encrypt(
    tcp: TcpStream,
    addr: SocketAddr,
    server_name: &str,
    tls: Arc<ClientConfig>,
    control: &Control,
) -> Result<HostStream, ApiError> {
    let context = context(addr);
    let name = ServerName::try_from(server_name.to_owned()).map_err(|_| {
        ApiError::new(
            Code::InvalidArgument,
            format!("{server_name:?} is not a valid DNS name"),
        )
        .field("target_host")
    })?;
    let began = Instant::now();
    let stop_reason = |tcp: &TcpStream| {
        if control.is_cancelled() {
            return Some(ApiError::new(Code::Cancelled, "the migration was cancelled"));
        }
        // The limit is for the whole handshake, and either host may be slow.
        let elapsed = began.elapsed();
        let has_expired = PeerTimeout::new(IDLE_TIMEOUT).has_expired(elapsed, || tcp.unanswered_for());
        has_expired.then(|| {
            let message = format!("{context}: no handshake within {} ms", elapsed.as_millis());
            ApiError::new(Code::LinkLost, message)
        })
    };
    let handshake = Handshake::client(tls, name).map_err(|error| unusable(&error))?;
    complete(handshake, tcp, &context, &stop_reason).map(HostStream::Tls)
}

/// Connects to a target VMM without TLS: for a page stream, which presents a token from the authenticated control
/// channel.
pub fn connect_plain(addr: SocketAddr) -> Result<HostStream, ApiError> {
    dial(addr, None).map(HostStream::plain)
}

fn context(addr: SocketAddr) -> String {
    format!("cannot reach the target VMM at {addr}")
}

fn dial(addr: SocketAddr, socket: Option<OwnedFd>) -> Result<TcpStream, ApiError> {
    let tcp = match socket {
        None => TcpStream::connect_timeout(&addr, IDLE_TIMEOUT),
        Some(socket) => connect_socket(socket, addr, IDLE_TIMEOUT),
    };
    tcp.and_then(|tcp| prepare(&tcp).map(|()| tcp))
        .map_err(|error| failure(&context(addr), &error))
}

/// Like `TcpStream::connect_timeout`, but on an existing socket.
fn connect_socket(socket: OwnedFd, addr: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let tcp = TcpStream::from(socket);
    tcp.set_nonblocking(true)?;
    match nix::sys::socket::connect(tcp.as_raw_fd(), &SockaddrStorage::from(addr)) {
        Ok(()) => return Ok(tcp),
        Err(Errno::EINPROGRESS | Errno::EINTR) => {}
        Err(error) => return Err(error.into()),
    }
    let until = Instant::now() + timeout;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let left = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
        match poll(&mut [PollFd::new(tcp.as_fd(), PollFlags::POLLOUT)], left) {
            Ok(0) => return Err(io::ErrorKind::TimedOut.into()),
            Ok(_) => break,
            Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    match tcp.take_error()? {
        Some(error) => Err(error),
        None => Ok(tcp),
    }
}

fn unusable(error: &rustls::Error) -> ApiError {
    ApiError::new(Code::Internal, format!("TLS settings cannot be used: {error}"))
}

/// Runs the server-side TLS handshake on an accepted connection until it completes, fails or is cancelled.
pub(super) fn accept_tls(
    tcp: TcpStream,
    tls: &Arc<ServerConfig>,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<HostStream, ApiError> {
    let context = "the handshake failed";
    prepare(&tcp).map_err(|error| failure(context, &error))?;
    let abandoned = || ApiError::new(Code::Cancelled, "the handshake was abandoned");
    let handshake = Handshake::server(tls).map_err(|error| unusable(&error))?;
    complete(handshake, tcp, context, &|_| is_cancelled().then(abandoned)).map(HostStream::Tls)
}

/// The target's end of a connection without TLS.
pub(super) fn accept_plain(tcp: TcpStream) -> Result<HostStream, ApiError> {
    prepare(&tcp).map_err(|error| failure("cannot configure the connection", &error))?;
    Ok(HostStream::plain(tcp))
}

/// Runs a handshake until it completes, fails, or `stop_reason` returns an error.
fn complete(
    handshake: Handshake,
    tcp: TcpStream,
    context: &str,
    stop_reason: &dyn Fn(&TcpStream) -> Option<ApiError>,
) -> Result<Box<TlsStream>, ApiError> {
    let mut stream = Box::new(TlsStream::new(handshake, tcp));
    while stream.is_handshaking() {
        if let Err(error) = stream.handshake_step()
            && !is_timeout(&error)
        {
            return Err(failure(context, &error));
        }
        if let Some(error) = stop_reason(stream.tcp()) {
            return Err(error);
        }
    }
    Ok(stream)
}
