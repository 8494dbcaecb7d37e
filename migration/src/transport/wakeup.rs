//! Lets one thread wait for a socket and for other threads at the same time.

use std::io;
use std::os::fd::{AsFd, FromRawFd, OwnedFd};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::{libc, unistd};

use super::{POLL_INTERVAL, Stream};

/// An eventfd that ends another thread's wait for input.
#[derive(Debug)]
pub(crate) struct Wakeup(OwnedFd);

impl Wakeup {
    #[allow(unsafe_code, reason = "nix is built without its eventfd wrapper")]
    pub fn new() -> io::Result<Self> {
        // SAFETY: the call takes no pointer.
        let fd = Errno::result(unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) })?;
        // SAFETY: the descriptor is new, so it has no other owner.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(fd) }))
    }

    /// Ends the current wait, or else the next one.
    pub fn wake(&self) {
        // This fails only if the counter is full, which ends the wait too.
        let _ = unistd::write(&self.0, &1_u64.to_ne_bytes());
    }

    /// Reads available input. If there is none, waits until some arrives, [`Self::wake`] is called or the poll interval
    /// has passed, and returns `WouldBlock`. A stream without a socket is read as usual.
    pub(super) fn read(&self, stream: &mut impl Stream, out: &mut [u8]) -> io::Result<usize> {
        // Read first, because the socket does not show input that the stream has buffered.
        set_nonblocking(stream, true)?;
        let read = stream.read(out);
        set_nonblocking(stream, false)?;
        if let (Err(error), Some(socket)) = (&read, stream.socket())
            && error.kind() == io::ErrorKind::WouldBlock
        {
            let mut fds = [socket.as_fd(), self.0.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            poll(
                &mut fds,
                PollTimeout::try_from(POLL_INTERVAL).unwrap_or(PollTimeout::ZERO),
            )?;
            if fds[1].any() == Some(true) {
                unistd::read(&self.0, &mut [0; size_of::<u64>()])?;
            }
        }
        read
    }
}

fn set_nonblocking(stream: &impl Stream, nonblocking: bool) -> io::Result<()> {
    stream
        .socket()
        .map_or(Ok(()), |socket| socket.set_nonblocking(nonblocking))
}

/// Whether the stream has a socket with room in its send buffer. Linux reports that while a third of it is free.
pub(super) fn is_writable(stream: &impl Stream) -> bool {
    stream.socket().is_some_and(|socket| {
        poll(
            &mut [PollFd::new(socket.as_fd(), PollFlags::POLLOUT)],
            PollTimeout::ZERO,
        ) == Ok(1)
    })
}
