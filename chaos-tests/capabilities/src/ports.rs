//! Ports for tests that run side by side.

use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;

/// A local address that refuses connections until the test itself listens there.
///
/// A port that was merely bound and closed can be given to another test. This one keeps a connection until the process
/// ends, so the kernel gives it only to those who ask for it by number.
///
/// # Panics
/// If there is no loopback network.
#[must_use]
pub fn reserved_addr() -> SocketAddr {
    let reserve = || {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let addr = listener.local_addr()?;
        let _client = TcpStream::connect(addr)?;
        std::mem::forget(listener.accept()?);
        // Closing is not enough: a child that another thread is spawning has a copy of the socket.
        TcpStream::from(OwnedFd::from(listener)).shutdown(Shutdown::Both)?;
        Ok::<_, std::io::Error>(addr)
    };
    reserve().expect("the loopback network has a free port")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chance would choose a port that is free several times among so many.
    const CHOICES: usize = 50_000;

    #[test]
    fn a_reserved_port_refuses_connections_and_is_given_only_by_its_number() {
        let addr = reserved_addr();
        let refused = TcpStream::connect(addr).unwrap_err();
        assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
        for _ in 0..CHOICES {
            assert_ne!(
                TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap(),
                addr
            );
        }
        TcpListener::bind(addr).unwrap();
    }
}
