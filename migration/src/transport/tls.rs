//! TCP with mutual TLS, or without it if both sides are configured so. The caller provides the settings; this module
//! checks the peer's name and limits the time.
//!
//! Before its handshake is done a peer is untrusted and might send a byte now and then for ever. So the clock and the
//! cancel flag are checked before every read of the socket ([`HandshakeSocket`]).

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
use rustls::server::UnbufferedServerConnection;
use rustls::{ClientConfig, ClientConnection, ServerConfig, StreamOwned};

use super::tls_receiver::TlsReceiver;
use super::{IDLE_TIMEOUT, POLL_INTERVAL, PeerTimeout, Stream, failure, is_timeout, socket_info};
use crate::control::Control;

/// Bytes read from the socket at once: the TLS library asks for a few KiB at a time.
const READ_BUFFER: usize = 256 << 10;
/// Read buffer size without TLS, in bytes. Small, so that pages are read directly into their destination.
const READ_BUFFER_PLAIN: usize = 4 << 10;
/// Size of the TLS send buffer, in bytes. Fits a job's 256 KiB of pages with their frame, so one write sends them.
const WRITE_BUFFER: usize = 272 << 10;

/// A TCP socket that is read through a buffer.
#[derive(Debug)]
pub struct Socket(BufReader<TcpStream>);

impl Socket {
    fn new(tcp: TcpStream, buffer: usize) -> io::Result<Self> {
        prepare(&tcp)?;
        Ok(Self(BufReader::with_capacity(buffer, tcp)))
    }
}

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

/// A socket during the handshake: the TLS library calls it repeatedly as long as single bytes arrive.
struct HandshakeSocket<'a> {
    sock: &'a mut Socket,
    began: Instant,
    /// Time limit of the whole handshake: either host may be slow.
    timeout: PeerTimeout,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl HandshakeSocket<'_> {
    fn has_expired(&self) -> bool {
        let unanswered_for = || self.sock.0.get_ref().unanswered_for();
        (self.is_cancelled)() || self.timeout.has_expired(self.began.elapsed(), unanswered_for)
    }

    fn check(&self) -> io::Result<()> {
        if self.has_expired() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}

impl Read for HandshakeSocket<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.check()?;
        self.sock.read(out)
    }
}

impl Write for HandshakeSocket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check()?;
        self.sock.write(bytes)
    }

    fn write_vectored(&mut self, parts: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.check()?;
        self.sock.write_vectored(parts)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// One end of a connection between two hosts.
#[derive(Debug)]
pub enum HostStream {
    /// The source's end, encrypted.
    Client(Box<StreamOwned<ClientConnection, Socket>>),
    /// The target's end, encrypted.
    Server(Box<TlsReceiver>),
    /// Either end, not encrypted.
    Plain(Socket),
}

impl HostStream {
    fn tcp(&self) -> &TcpStream {
        match self {
            Self::Client(stream) => stream.sock.0.get_ref(),
            Self::Server(stream) => stream.tcp(),
            Self::Plain(stream) => stream.0.get_ref(),
        }
    }

    /// The peer's certificates, its own first; none without TLS.
    pub(super) fn peer_certificates(&self) -> &[CertificateDer<'_>] {
        match self {
            Self::Client(stream) => stream.conn.peer_certificates(),
            Self::Server(stream) => stream.peer_certificates(),
            Self::Plain(_) => None,
        }
        .unwrap_or_default()
    }
}

impl Read for HostStream {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Client(stream) => stream.read(out),
            Self::Server(stream) => stream.read(out),
            Self::Plain(stream) => stream.read(out),
        }
    }
}

impl Write for HostStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Client(stream) => stream.write(bytes),
            Self::Server(stream) => stream.write(bytes),
            Self::Plain(stream) => stream.write(bytes),
        }
    }

    fn write_vectored(&mut self, parts: &[io::IoSlice<'_>]) -> io::Result<usize> {
        match self {
            // Bypass `StreamOwned`, which would write only the first buffer.
            Self::Client(stream) => {
                rustls::Stream::new(&mut stream.conn, &mut stream.sock).write_vectored(parts)
            }
            Self::Server(stream) => stream.write_vectored(parts),
            Self::Plain(stream) => stream.write_vectored(parts),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Client(stream) => stream.flush(),
            Self::Server(stream) => stream.flush(),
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
    encrypt(dial(addr, None, READ_BUFFER)?, addr, server_name, tls, control)
}

/// Like [`connect`] ([`connect_plain`] without `tls`) on an unconnected `socket`, for a process that cannot create one.
pub fn connect_on(
    socket: OwnedFd,
    addr: SocketAddr,
    tls: Option<(&str, Arc<ClientConfig>)>,
    control: &Control,
) -> Result<HostStream, ApiError> {
    match tls {
        None => Ok(HostStream::Plain(dial(addr, Some(socket), READ_BUFFER_PLAIN)?)),
        Some((server_name, tls)) => {
            let sock = dial(addr, Some(socket), READ_BUFFER)?;
            encrypt(sock, addr, server_name, tls, control)
        }
    }
}

fn encrypt(
    sock: Socket,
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
    let conn = ClientConnection::new(tls, name).map_err(|error| unusable(&error))?;
    let mut stream = Box::new(StreamOwned::new(conn, sock));
    stream.conn.set_buffer_limit(Some(WRITE_BUFFER));
    let is_cancelled = || control.is_cancelled();
    let StreamOwned { conn, sock } = &mut *stream;
    handshake(
        conn,
        sock,
        PeerTimeout::new(IDLE_TIMEOUT),
        &context,
        &is_cancelled,
    )?;
    Ok(HostStream::Client(stream))
}

/// Connects to a target VMM without TLS: for a page stream, which presents a token from the authenticated control
/// channel.
pub fn connect_plain(addr: SocketAddr) -> Result<HostStream, ApiError> {
    Ok(HostStream::Plain(dial(addr, None, READ_BUFFER_PLAIN)?))
}

fn context(addr: SocketAddr) -> String {
    format!("cannot reach the target VMM at {addr}")
}

fn dial(addr: SocketAddr, socket: Option<OwnedFd>, buffer: usize) -> Result<Socket, ApiError> {
    let tcp = match socket {
        None => TcpStream::connect_timeout(&addr, IDLE_TIMEOUT),
        Some(socket) => connect_socket(socket, addr, IDLE_TIMEOUT),
    };
    tcp.and_then(|tcp| Socket::new(tcp, buffer))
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
    let conn = UnbufferedServerConnection::new(Arc::clone(tls)).map_err(|error| unusable(&error))?;
    let mut receiver = Box::new(TlsReceiver::new(conn, tcp));
    while receiver.is_handshaking() {
        let result = receiver.handshake_step();
        let should_retry = result.as_ref().map_or_else(is_timeout, |()| true);
        match result {
            Err(error) if !should_retry => return Err(failure(context, &error)),
            _ if is_cancelled() => return Err(ApiError::new(Code::Cancelled, "the handshake was abandoned")),
            _ => {}
        }
    }
    Ok(HostStream::Server(receiver))
}

/// The target's end of a connection without TLS.
pub(super) fn accept_plain(tcp: TcpStream) -> Result<HostStream, ApiError> {
    let sock = Socket::new(tcp, READ_BUFFER_PLAIN);
    let sock = sock.map_err(|error| failure("cannot configure the connection", &error))?;
    Ok(HostStream::Plain(sock))
}

fn handshake(
    conn: &mut ClientConnection,
    sock: &mut Socket,
    timeout: PeerTimeout,
    context: &str,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<(), ApiError> {
    let mut handshake_socket = HandshakeSocket {
        sock,
        began: Instant::now(),
        timeout,
        is_cancelled,
    };
    while conn.is_handshaking() || conn.wants_write() {
        match conn.complete_io(&mut handshake_socket) {
            Ok(_) => {}
            Err(error) if !is_timeout(&error) => return Err(failure(context, &error)),
            Err(_) if is_cancelled() => {
                return Err(ApiError::new(Code::Cancelled, "the migration was cancelled"));
            }
            Err(_) if handshake_socket.has_expired() => {
                let message = format!(
                    "{context}: no handshake within {} ms",
                    handshake_socket.began.elapsed().as_millis()
                );
                return Err(ApiError::new(Code::LinkLost, message));
            }
            Err(_) => {}
        }
    }
    Ok(())
}
