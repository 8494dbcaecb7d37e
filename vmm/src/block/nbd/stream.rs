//! A socket to a server, and a synchronous client for the first requests on it.
//!
//! Only reads, writes and `poll(2)` are used: threads of devices have no other system calls for sockets
//! ([`crate::sandbox::syscalls`]). Socket options are set once, when the stream is created.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use drover_migration::transport::unacknowledged;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{
    KeepAlive, Linger, TcpKeepCount, TcpKeepIdle, TcpKeepInterval, TcpNoDelay, TcpUserTimeout,
};
use rustix::fs::{OFlags, fcntl_setfl};
use tracing::debug;

use super::handshake::{ExportInfo, Handshake, Step};
use super::pending::{PendingRequests, ProtocolError, Replies, failed};
use super::wire::Command;

/// Interval at which a waiting thread checks whether it should continue.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Keepalive of a server's host: seconds until the first probe, between two probes, and the number of probes.
const KEEPALIVE: (u32, u32, u32) = (5, 5, 3);
/// Time limit for the acknowledgement of sent data, ms. It is shorter than a lease: data still in flight from a host
/// that was cut off is never sent later, however soon the host is reachable again.
const UNACKNOWLEDGED_MS: u32 = 3_000;

/// A connection to a server.
#[derive(Debug)]
pub struct Stream(File);

/// Sends requests to an export.
pub trait Requester {
    /// Sends a request, with `data` for a write, and returns the data of the reply.
    ///
    /// # Errors
    /// The server's, or `TimedOut`.
    fn request(&self, command: Command, data: &[u8]) -> io::Result<Vec<u8>>;
}

/// Waits for one of `fds`, a signal or the timeout. Returns whether one of `fds` is ready.
pub fn wait_for(fds: &mut [PollFd<'_>], timeout: Option<Duration>) -> io::Result<bool> {
    match ppoll(fds, timeout.map(Into::into), None) {
        Err(nix::errno::Errno::EINTR) => Ok(false),
        ready => Ok(ready? > 0),
    }
}

/// The bytes that a read or write has moved; 0 if the socket was not ready.
fn moved_bytes(result: io::Result<usize>) -> io::Result<usize> {
    match result {
        Ok(0) => Err(io::Error::new(
            ErrorKind::UnexpectedEof,
            "its server closed the connection",
        )),
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(0),
        result => result,
    }
}

impl Stream {
    /// Wraps a connected socket.
    ///
    /// # Errors
    /// The kernel's.
    pub fn new(socket: OwnedFd) -> io::Result<Self> {
        let options = || {
            setsockopt(&socket, TcpNoDelay, &true)?;
            setsockopt(&socket, KeepAlive, &true)?;
            setsockopt(&socket, TcpKeepIdle, &KEEPALIVE.0)?;
            setsockopt(&socket, TcpKeepInterval, &KEEPALIVE.1)?;
            setsockopt(&socket, TcpKeepCount, &KEEPALIVE.2)?;
            setsockopt(&socket, TcpUserTimeout, &UNACKNOWLEDGED_MS)?;
            // Closing discards unsent data.
            let no_linger = libc::linger {
                l_onoff: 1,
                l_linger: 0,
            };
            setsockopt(&socket, Linger, &no_linger)
        };
        if let Err(error) = options() {
            debug!(%error, "the connection to an export is not a TCP connection");
        }
        fcntl_setfl(&socket, OFlags::NONBLOCK)?;
        Ok(Self(socket.into()))
    }

    /// Number of sent bytes that are not acknowledged by the server's host.
    pub fn unacknowledged(&self) -> u64 {
        unacknowledged(self.0.as_fd()).unwrap_or(0)
    }

    /// The socket, for [`wait_for`].
    pub fn poll_fd(&self, events: PollFlags) -> PollFd<'_> {
        PollFd::new(self.0.as_fd(), events)
    }

    /// Sends what the socket accepts at once, and returns the number of bytes.
    pub fn try_send(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        moved_bytes((&self.0).write_vectored(parts))
    }

    /// Reads what has arrived, and returns the number of bytes. `UnexpectedEof`: the server has closed the connection.
    pub fn try_receive(&self, parts: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        moved_bytes((&self.0).read_vectored(parts))
    }

    /// Sends a whole request, as long as `check` succeeds.
    ///
    /// # Errors
    /// The kernel's, or that of `check`. Then the server may have a part of it, and the connection cannot be used any
    /// more.
    pub fn send(&self, head: &[u8], data: &[u8], check: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let mut parts = [IoSlice::new(head), IoSlice::new(data)];
        let mut left = &mut parts[..];
        IoSlice::advance_slices(&mut left, 0);
        while !left.is_empty() {
            let sent = self.try_send(left)?;
            IoSlice::advance_slices(&mut left, sent);
            if sent == 0 {
                check()?;
                wait_for(&mut [self.poll_fd(PollFlags::POLLOUT)], Some(POLL_INTERVAL))?;
            }
        }
        Ok(())
    }

    /// Reads at least one byte, as long as `check` succeeds.
    fn receive(&self, buffer: &mut [u8], check: impl Fn() -> io::Result<()>) -> io::Result<usize> {
        loop {
            let bytes = self.try_receive(&mut [IoSliceMut::new(buffer)])?;
            if bytes > 0 {
                return Ok(bytes);
            }
            check()?;
            wait_for(&mut [self.poll_fd(PollFlags::POLLIN)], Some(POLL_INTERVAL))?;
        }
    }
}

/// Sends requests one after the other, on a connection that is not shared yet.
pub struct SyncClient<'a> {
    stream: &'a Stream,
    timeout: Duration,
    /// The deadline of the current request.
    deadline: Cell<Instant>,
    replies: RefCell<(PendingRequests, Replies)>,
}

impl<'a> SyncClient<'a> {
    /// With `stream`, and this time limit for each reply and for the handshake.
    pub fn with(stream: &'a Stream, timeout: Duration) -> Self {
        Self {
            stream,
            timeout,
            deadline: Cell::new(Instant::now() + timeout),
            replies: RefCell::default(),
        }
    }

    fn check_deadline(&self) -> io::Result<()> {
        if Instant::now() < self.deadline.get() {
            return Ok(());
        }
        Err(io::Error::new(ErrorKind::TimedOut, "its server does not answer"))
    }

    /// Negotiates the export of this name.
    ///
    /// # Errors
    /// What is wrong, as the rest of a sentence that begins with the export's name.
    pub fn handshake(&self, export: &str) -> Result<ExportInfo, String> {
        let failed = |error: io::Error| match error.kind() {
            ErrorKind::TimedOut => {
                "cannot be opened: its server accepts the connection but sends nothing; check that it \
                 serves several clients at once"
                    .to_owned()
            }
            _ => format!("cannot be opened: {error}"),
        };
        let mut handshake = Handshake::new(export);
        loop {
            let mut bytes = vec![0; handshake.needs()];
            let mut got = 0;
            while got < bytes.len() {
                let more = self.stream.receive(&mut bytes[got..], || self.check_deadline());
                got += more.map_err(failed)?;
            }
            match handshake.advance(&bytes)? {
                Step::Send(message) => {
                    let sent = self.stream.send(&message, &[], || self.check_deadline());
                    sent.map_err(failed)?;
                }
                Step::Receive => {}
                Step::Done(info) => return Ok(info),
            }
        }
    }
}

impl Requester for SyncClient<'_> {
    fn request(&self, command: Command, data: &[u8]) -> io::Result<Vec<u8>> {
        self.deadline.set(Instant::now() + self.timeout);
        let (pending, replies) = &mut *self.replies.borrow_mut();
        let cookie = pending.begin(command.reads());
        self.stream
            .send(&command.encode(cookie), data, || self.check_deadline())?;
        loop {
            let bytes = self.stream.receive(replies.buffer(), || self.check_deadline())?;
            let took = replies.received(bytes, pending);
            took.map_err(|ProtocolError(what)| io::Error::other(format!("its server {what}")))?;
            if let Some(answer) = pending.take(cookie) {
                return answer.map_err(failed);
            }
        }
    }
}
