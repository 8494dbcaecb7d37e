//! The control channel of an upgrade: a Unix socket between two VMMs of one host, over which the guest's memory
//! itself is passed.
//!
//! ```text
//!  source                                              target
//!  connects to the socket in the target's folder ────▶ checks the peer's user
//!  checks the peer's user
//!  "memory" message + the descriptor ────────────────▶ accepts exactly this message with one descriptor
//!  frames, as on every control channel ◀─────────────▶
//! ```
//!
//! The folder has mode 0700, and the kernel reports the user of either end (`SO_PEERCRED`, unix(7)): no other user can
//! connect, so TLS is not needed. Only then is the descriptor sent (`SCM_RIGHTS`), before the first frame and once. The
//! `Hello` states the descriptor's purpose, and the VMM validates the descriptor; nothing is mapped here.
//!
//! A source in a sandbox cannot connect: its agent does, and passes it the connection ([`pass_memory`]). Both VMMs
//! may have changed their user by then. The kernel reports the user at the time of listening and connecting, which is
//! their agent's user.
#![allow(
    unsafe_code,
    reason = "a descriptor that the kernel passed is taken into ownership"
)]

use std::fs::{self, File};
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::sockopt::PeerCredentials;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, getsockopt, recvmsg, sendmsg};

use super::{IDLE_TIMEOUT, POLL_INTERVAL, SLOW_PEER_FACTOR, failure};
use crate::control::Control;

/// Sent with the descriptor: magic, version of the format, and what the descriptor is.
const MEMORY_MESSAGE: [u8; 8] = *b"DRVL\x01mem";
/// Timeout for the memory message. The source sends it right after connecting, but its agent may connect earlier, and a
/// slow host may delay it. If the source dies, its end is closed.
const MEMORY_TIMEOUT: Duration = IDLE_TIMEOUT.saturating_mul(SLOW_PEER_FACTOR);
/// Space for more descriptors than expected, so that additional ones are received and closed instead of truncated.
const DESCRIPTORS_MAX: usize = 4;
/// Longest path that a socket address holds (sockaddr_un's 108 bytes with the closing zero).
const PATH_MAX: usize = 107;

fn peer_error(doing: &str, path: &Path, error: impl std::fmt::Display) -> ApiError {
    ApiError::new(
        Code::LinkLost,
        format!("cannot {doing} the other VMM at {}: {error}", path.display()),
    )
}

/// Calls `with` with a form of `path` that fits a socket address. A long path is resolved via its folder's descriptor.
fn with_short_path<T>(path: &Path, with: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "invalid socket path"));
    };
    if path.as_os_str().len() <= PATH_MAX {
        return with(path);
    }
    let folder = File::open(folder)?;
    with(
        &Path::new("/proc/self/fd")
            .join(folder.as_raw_fd().to_string())
            .join(name),
    )
}

fn own_user() -> u32 {
    nix::unistd::geteuid().as_raw()
}

/// Rejects a peer whose user id is not `expected_user`.
fn check_user(stream: &UnixStream, expected_user: u32) -> Result<(), ApiError> {
    let denied = |what: String| Err(ApiError::new(Code::Denied, what));
    match getsockopt(stream, PeerCredentials) {
        Ok(peer) if peer.uid() == expected_user => Ok(()),
        Ok(peer) => denied(format!(
            "the peer on the upgrade's socket runs as user {}, expected user {expected_user}",
            peer.uid()
        )),
        Err(error) => denied(format!(
            "cannot read the peer's credentials on the upgrade's socket: {error}"
        )),
    }
}

/// Connects to the VMM that listens at `path` and passes it the memory behind `memory`.
///
/// # Errors
/// `link_lost`: no VMM listens there. `denied`: it belongs to another user.
pub fn connect_local(path: &Path, memory: BorrowedFd<'_>) -> Result<UnixStream, ApiError> {
    let stream = with_short_path(path, |path| UnixStream::connect(path))
        .map_err(|error| peer_error("reach", path, error))?;
    pass_memory(stream, own_user(), path, memory)
}

/// Passes the memory behind `memory` to the VMM at the other end of `stream`, which the agent has connected to
/// `path`. That VMM's socket must have been created by `expected_user`: both processes may have changed to other
/// users since.
///
/// # Errors
/// As [`connect_local`].
pub fn pass_memory(
    stream: UnixStream,
    expected_user: u32,
    path: &Path,
    memory: BorrowedFd<'_>,
) -> Result<UnixStream, ApiError> {
    check_user(&stream, expected_user)?;
    let descriptors = [memory.as_raw_fd()];
    let sent = sendmsg::<()>(
        stream.as_raw_fd(),
        &[IoSlice::new(&MEMORY_MESSAGE)],
        &[ControlMessage::ScmRights(&descriptors)],
        MsgFlags::MSG_NOSIGNAL,
        None,
    );
    match sent {
        // A new socket's buffer always accepts a message this short as a whole.
        Ok(bytes) if bytes == MEMORY_MESSAGE.len() => Ok(stream),
        Ok(bytes) => Err(peer_error(
            "offer memory to",
            path,
            format!("only {bytes} bytes were sent"),
        )),
        Err(error) => Err(peer_error("offer memory to", path, error)),
    }
}

/// The listener on which the target of an upgrade waits for its source. Removes the socket file on drop.
#[derive(Debug)]
pub struct LocalListener {
    socket: UnixListener,
    path: PathBuf,
    /// The user that created the socket: the peer must have the same, even if this process has changed its user
    /// since.
    user: u32,
}

impl LocalListener {
    /// Listens at `path`, and replaces an old socket file there.
    pub fn bind(path: &Path) -> Result<Self, ApiError> {
        let bound = with_short_path(path, |path| {
            match fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            let socket = UnixListener::bind(path)?;
            socket.set_nonblocking(true)?;
            Ok(socket)
        });
        let socket = bound.map_err(|error| {
            let message = format!("cannot listen at {}: {error}", path.display());
            ApiError::new(Code::VmmStartFailed, message)
        })?;
        Ok(Self {
            socket,
            path: path.to_owned(),
            user: own_user(),
        })
    }

    /// Waits for the source: the first peer of the right user that passes memory. Others are refused and logged. Ends
    /// with `cancelled` when `control` is cancelled.
    pub fn accept(&self, control: &Control) -> Result<(UnixStream, OwnedFd), ApiError> {
        loop {
            if control.is_cancelled() {
                return Err(ApiError::new(
                    Code::Cancelled,
                    "the target's VMM was asked to exit",
                ));
            }
            wait(self.socket.as_fd(), POLL_INTERVAL)?;
            match self.socket.accept() {
                Ok((stream, _)) => match receive_memory(&stream, self.user, control) {
                    Ok(memory) => return Ok((stream, memory)),
                    Err(_) if control.is_cancelled() => {}
                    Err(fault) => tracing::warn!(%fault, "refused a connection on the upgrade's socket"),
                },
                Err(error) if super::is_timeout(&error) => {}
                Err(error) => {
                    return Err(failure(
                        "cannot accept a connection on the upgrade's socket",
                        &error,
                    ));
                }
            }
        }
    }
}

impl Drop for LocalListener {
    fn drop(&mut self) {
        // Best-effort cleanup: the socket file may already be gone.
        let _ = fs::remove_file(&self.path);
    }
}

fn wait(what: BorrowedFd<'_>, at_most: Duration) -> Result<bool, ApiError> {
    let timeout = PollTimeout::try_from(at_most).unwrap_or(PollTimeout::MAX);
    match poll(&mut [PollFd::new(what, PollFlags::POLLIN)], timeout) {
        Ok(ready) => Ok(ready > 0),
        Err(nix::errno::Errno::EINTR) => Ok(false),
        Err(error) => Err(ApiError::new(Code::Internal, format!("poll: {error}"))),
    }
}

/// Checks the peer's user and receives the memory.
fn receive_memory(stream: &UnixStream, user: u32, control: &Control) -> Result<OwnedFd, ApiError> {
    check_user(stream, user)?;
    let until = Instant::now() + MEMORY_TIMEOUT;
    while !wait(stream.as_fd(), POLL_INTERVAL)? {
        if control.is_cancelled() || Instant::now() >= until {
            return Err(ApiError::new(
                Code::LinkLost,
                "the peer did not offer guest memory in time",
            ));
        }
    }
    let mut bytes = [0; MEMORY_MESSAGE.len()];
    let (count, mut descriptors) =
        receive_descriptors::<DESCRIPTORS_MAX>(stream, &mut bytes).map_err(|error| {
            ApiError::new(
                Code::LinkLost,
                format!("cannot read the peer's offer of guest memory: {error}"),
            )
        })?;
    if count != bytes.len() || bytes != MEMORY_MESSAGE || descriptors.len() != 1 {
        let message = format!(
            "the peer sent {} descriptors and {count} bytes, expected an offer with one descriptor of guest memory",
            descriptors.len()
        );
        return Err(ApiError::new(Code::BadFrame, message));
    }
    stream
        .set_nonblocking(false)
        .map_err(|error| failure("cannot configure the socket", &error))?;
    descriptors
        .pop()
        .ok_or_else(|| ApiError::new(Code::Internal, "the descriptor of guest memory is missing"))
}

/// Receives one message without blocking, and takes ownership of its descriptors, at most `MOST`.
pub fn receive_descriptors<const MOST: usize>(
    stream: &UnixStream,
    bytes: &mut [u8],
) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut space = nix::cmsg_space!([i32; MOST]);
    let mut parts = [IoSliceMut::new(bytes)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC | MsgFlags::MSG_DONTWAIT;
    let message = recvmsg::<()>(stream.as_raw_fd(), &mut parts, Some(&mut space), flags)?;
    let mut descriptors = Vec::new();
    for part in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(passed) = part {
            // SAFETY: the kernel created these descriptors for this process in this call (unix(7), SCM_RIGHTS), so
            // nothing else owns them.
            descriptors.extend(passed.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
        }
    }
    Ok((message.bytes, descriptors))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek, Write};
    use std::thread;

    use super::*;

    fn control() -> Control {
        Control::new(|_| {})
    }

    fn content(mut file: File) -> String {
        let mut text = String::new();
        file.rewind().unwrap();
        file.read_to_string(&mut text).unwrap();
        text
    }

    #[test]
    fn connect_local_passes_the_memory_descriptor_to_the_listener() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("handover.sock");
        let listener = LocalListener::bind(&path).unwrap();
        let mut memory = tempfile::tempfile().unwrap();
        memory.write_all(b"guest").unwrap();
        let mut near = connect_local(&path, memory.as_fd()).unwrap();
        let (mut far, passed) = listener.accept(&control()).unwrap();
        assert_eq!(content(File::from(passed)), "guest");
        near.write_all(b"hello").unwrap();
        let mut bytes = [0; 5];
        far.read_exact(&mut bytes).unwrap();
        far.write_all(&bytes).unwrap();
        near.read_exact(&mut bytes).unwrap();
        assert_eq!(&bytes, b"hello");
        drop(listener);
        assert!(!path.exists());
    }

    #[test]
    fn the_listener_rejects_invalid_memory_messages_and_keeps_waiting() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("handover.sock");
        let listener = LocalListener::bind(&path).unwrap();
        let mut without = UnixStream::connect(&path).unwrap();
        without.write_all(&MEMORY_MESSAGE).unwrap();
        let mut other_words = UnixStream::connect(&path).unwrap();
        other_words.write_all(b"GET / HTTP").unwrap();
        let memory = tempfile::tempfile().unwrap();
        let twice = UnixStream::connect(&path).unwrap();
        let both = [memory.as_raw_fd(), memory.as_raw_fd()];
        sendmsg::<()>(
            twice.as_raw_fd(),
            &[IoSlice::new(&MEMORY_MESSAGE)],
            &[ControlMessage::ScmRights(&both)],
            MsgFlags::empty(),
            None,
        )
        .unwrap();
        drop(UnixStream::connect(&path).unwrap());
        let _near = connect_local(&path, memory.as_fd()).unwrap();
        assert!(listener.accept(&control()).is_ok());
        assert_eq!(without.read(&mut [0]).unwrap(), 0, "it was hung up on");
    }

    #[test]
    fn a_path_too_long_for_a_socket_address_works() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("a".repeat(120));
        fs::create_dir(&folder).unwrap();
        let path = folder.join("handover.sock");
        let listener = LocalListener::bind(&path).unwrap();
        let memory = tempfile::tempfile().unwrap();
        let _near = connect_local(&path, memory.as_fd()).unwrap();
        assert!(listener.accept(&control()).is_ok());
    }

    #[test]
    fn connect_fails_without_a_listener_and_cancel_ends_accept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("handover.sock");
        let memory = tempfile::tempfile().unwrap();
        assert_eq!(
            connect_local(&path, memory.as_fd()).unwrap_err().code,
            Code::LinkLost
        );
        let listener = LocalListener::bind(&path).unwrap();
        let control = control();
        thread::scope(|scope| {
            let waiting = scope.spawn(|| listener.accept(&control));
            control.cancel();
            assert_eq!(waiting.join().unwrap().unwrap_err().code, Code::Cancelled);
        });
    }
}
