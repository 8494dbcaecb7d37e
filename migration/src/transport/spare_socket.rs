//! Lets a process that cannot create sockets connect again, any number of times and without another process's help.
//!
//! A TCP socket that is connected to the address family `AF_UNSPEC` drops its connection with all buffered data, and
//! can then be connected anew (connect(2)).

use std::io;
use std::mem::size_of;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Mutex, PoisonError};

use drover_proto::{ApiError, Code};
use nix::libc;

/// A duplicate descriptor of a connection's socket. The connection stays open until the duplicate is dropped too.
#[derive(Debug, Default)]
pub struct SpareSocket(Mutex<Option<OwnedFd>>);

impl SpareSocket {
    /// Keeps `socket` for [`Self::reuse`], in place of an earlier one.
    pub fn keep(&self, socket: &OwnedFd) -> Result<(), ApiError> {
        let copy = socket.try_clone().map_err(failed)?;
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(copy);
        Ok(())
    }

    /// Disconnects and returns the kept socket, if any. Earlier streams on that socket must not be used again.
    pub fn reuse(&self) -> Result<Option<OwnedFd>, ApiError> {
        let kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let reuse = |socket: &OwnedFd| disconnect(socket).and_then(|()| socket.try_clone());
        kept.as_ref().map(reuse).transpose().map_err(failed)
    }
}

fn failed(error: io::Error) -> ApiError {
    ApiError::new(
        Code::Internal,
        format!("cannot reuse the socket of the control channel: {error}"),
    )
}

#[allow(unsafe_code, reason = "nix has no address of the family AF_UNSPEC")]
fn disconnect(socket: &OwnedFd) -> io::Result<()> {
    let nowhere = libc::sockaddr {
        sa_family: libc::sa_family_t::try_from(libc::AF_UNSPEC).expect("it is 0"),
        sa_data: [0; 14],
    };
    let size = libc::socklen_t::try_from(size_of::<libc::sockaddr>()).expect("an address is small");
    // SAFETY: the descriptor is open as long as the borrow, and the kernel reads `size` bytes of `nowhere`.
    match unsafe { libc::connect(socket.as_raw_fd(), &raw const nowhere, size) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::super::{Stream, connect_on};
    use super::*;
    use crate::control::Control;

    #[test]
    fn a_reused_socket_reconnects_without_stale_data() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (addr, control) = (listener.local_addr().unwrap(), Control::new(|_| {}));
        let spare = SpareSocket::default();
        assert!(spare.reuse().unwrap().is_none());
        spare.keep(&TcpStream::connect(addr).unwrap().into()).unwrap();
        let (mut far, _) = listener.accept().unwrap();
        for round in 1..=3 {
            far.write_all(b"unread").unwrap();
            let mut near = connect_on(spare.reuse().unwrap().unwrap(), addr, None, &control).unwrap();
            near.set_poll_interval(std::time::Duration::from_secs(60))
                .unwrap();
            far = listener.accept().unwrap().0;
            far.write_all(&[round]).unwrap();
            let mut read = [0];
            near.read_exact(&mut read).unwrap();
            assert_eq!(read, [round]);
        }
    }
}
