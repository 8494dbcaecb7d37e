//! Information about a connection that only the kernel has: how much written data it has not sent yet, which on a
//! slow network may be megabytes long after the last call; and whether the peer's host answers, even if the peer's
//! process is busy.
//!
//! `TCP_NOTSENT_LOWAT` is not used, because a limit of 256 KiB made no migration faster and made loopback migrations
//! slower.

use std::io;
use std::mem::{size_of, zeroed};
use std::net::TcpStream;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use nix::libc;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{KeepAlive, TcpKeepCount, TcpKeepIdle, TcpKeepInterval};

use crate::encode::budget::SendQueue;

/// Interval of keepalive probes on an idle connection, in seconds.
const KEEPALIVE_INTERVAL_S: u32 = 1;
/// Unanswered probes before the kernel closes the connection: the maximum, since the transport decides that itself.
const KEEPALIVE_PROBES_MAX: u32 = 127;

/// Enables TCP keepalive, which [`unanswered_for`] needs to detect a dead host on an idle connection.
pub(super) fn enable_keepalive(tcp: &TcpStream) -> io::Result<()> {
    setsockopt(tcp, TcpKeepIdle, &KEEPALIVE_INTERVAL_S)?;
    setsockopt(tcp, TcpKeepInterval, &KEEPALIVE_INTERVAL_S)?;
    setsockopt(tcp, TcpKeepCount, &KEEPALIVE_PROBES_MAX)?;
    setsockopt(tcp, KeepAlive, &true)?;
    Ok(())
}

/// For how long the peer's host has not answered data or a keepalive probe. Zero: no answer is outstanding. None if
/// the kernel does not report it (`TCP_INFO`, tcp(7)).
pub(super) fn unanswered_for(socket: BorrowedFd<'_>) -> Option<Duration> {
    let info = tcp_info(socket)?;
    // Zero-window probes back off, and no reply is outstanding between them. A single unanswered probe does not count
    // either: it may have just been sent, long after the last reply.
    let owes = info.tcpi_probes > 1 || info.tcpi_retransmits > 0;
    let since = if owes { info.tcpi_last_ack_recv } else { 0 };
    Some(Duration::from_millis(since.into()))
}

/// The shortest round trip that the kernel has measured, if any.
pub(super) fn round_trip(socket: BorrowedFd<'_>) -> Option<Duration> {
    let micros = tcp_info(socket)?.tcpi_min_rtt;
    (micros != u32::MAX).then(|| Duration::from_micros(micros.into()))
}

/// The state of the socket's send queue. Before Linux 5.4 its window is 0.
pub(super) fn send_queue(socket: BorrowedFd<'_>) -> Option<SendQueue> {
    tcp_info(socket).map(|info| SendQueue {
        unsent: info.tcpi_notsent_bytes.into(),
        acknowledged: info.tcpi_bytes_acked,
        window: info.tcpi_snd_wnd.into(),
    })
}

#[allow(unsafe_code, reason = "a socket option that no crate wraps")]
fn tcp_info(socket: BorrowedFd<'_>) -> Option<libc::tcp_info> {
    // SAFETY: the struct contains only integers, for which all-zero bytes are valid.
    let mut info: libc::tcp_info = unsafe { zeroed() };
    let mut size = libc::socklen_t::try_from(size_of::<libc::tcp_info>()).ok()?;
    // SAFETY: the descriptor is open as long as the borrow, and the kernel writes at most `size` bytes to `info`.
    let done = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut size,
        )
    };
    (done == 0).then_some(info)
}

/// Bytes written to `socket` that the peer's host has not acknowledged (`SIOCOUTQ`, tcp(7) and unix(7); for a Unix
/// socket the memory that they occupy). None if the kernel does not report it.
#[allow(unsafe_code, reason = "an ioctl that no crate wraps")]
pub fn unacknowledged(socket: BorrowedFd<'_>) -> Option<u64> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the descriptor is open as long as the borrow, and the request writes one int, to `bytes`.
    let done = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    u64::try_from(bytes).ok().filter(|_| done == 0)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use drover_capabilities::{Capability, require};

    use super::*;

    #[test]
    fn only_unacknowledged_bytes_are_counted() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut far, _) = listener.accept().unwrap();
        assert_eq!(unacknowledged(near.as_fd()), Some(0));
        near.set_nonblocking(true).unwrap();
        let mut written = 0;
        while let Ok(count) = near.write(&[7; 64 << 10]) {
            written += count;
        }
        let full = unacknowledged(near.as_fd()).unwrap();
        assert!(full > 0 && full <= written as u64, "{full} of {written}");
        far.read_exact(&mut vec![0; written]).unwrap();
        while unacknowledged(near.as_fd()) != Some(0) {
            std::thread::yield_now();
        }
    }

    #[test]
    fn unix_sockets_report_unacknowledged_bytes_and_files_do_not() {
        let (mut near, mut far) = UnixStream::pair().unwrap();
        near.write_all(&[7; 1000]).unwrap();
        assert!(unacknowledged(near.as_fd()).unwrap() >= 1000);
        far.read_exact(&mut [0; 1000]).unwrap();
        assert_eq!(unacknowledged(near.as_fd()), Some(0));
        let file = tempfile::tempfile().unwrap();
        assert_eq!(unacknowledged(file.as_fd()), None);
    }

    fn ip(arguments: &str) {
        let done = std::process::Command::new("ip")
            .args(arguments.split(' '))
            .status();
        assert!(done.unwrap().success(), "ip {arguments}");
    }

    #[test]
    fn keepalive_distinguishes_an_unreachable_host_from_an_idle_process() {
        if !require(&[Capability::Namespaces, Capability::Ip]) {
            return;
        }
        // Give this thread its own network namespace, so that the test can cut the network.
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        ip("link set lo up");
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let idle = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut full = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        for tcp in [&idle, &full] {
            enable_keepalive(tcp).unwrap();
        }
        full.set_nonblocking(true).unwrap();
        while full.write(&[7; 64 << 10]).is_ok() {}
        let busy_for = Duration::from_secs(3);
        let began = std::time::Instant::now();
        while began.elapsed() < busy_for {
            for tcp in [&idle, &full] {
                assert!(unanswered_for(tcp.as_fd()).unwrap() < busy_for / 2);
            }
            std::thread::yield_now();
        }
        ip("link set lo down");
        while unanswered_for(idle.as_fd()).unwrap() < busy_for {
            assert!(
                began.elapsed() < busy_for * 10,
                "it is not seen that the host is gone"
            );
            std::thread::yield_now();
        }
    }
}
