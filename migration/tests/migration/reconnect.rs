//! The whole engine over TLS, with a post-copy whose connections are cut while its guest runs at the target.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use drover_migration::Control;
use drover_migration::codec::{Join, Message};
use drover_migration::handshake::TOKEN_BYTES;
use drover_migration::source::{self, ConnectionKind, Outcome};
use drover_migration::target::{self, Received, StreamAuth};
use drover_migration::transport::{
    FramedStream, HostStream, IDLE_TIMEOUT, Listener, SpareSocket, Stream, connect, connect_on,
};
use drover_migration::vm::PAGE_SIZE;
use drover_pki::host_dns;
use drover_proto::{ApiError, Code};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

use crate::common::cluster::{Cluster, PAGES, filled_vm, quiet, source_params, target_params};
use crate::common::{FakeVm, in_turn};
use crate::post_copy::roam;

/// A connection that fails after `bytes_left` more bytes are written.
struct Fragile {
    stream: HostStream,
    bytes_left: usize,
}

impl Read for Fragile {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.stream.read(out)
    }
}

impl Write for Fragile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.bytes_left == 0 {
            self.stream.hang_up();
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let count = self.stream.write(&bytes[..bytes.len().min(self.bytes_left)])?;
        self.bytes_left -= count;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

impl Stream for Fragile {
    fn set_poll_interval(&self, slice: Duration) -> io::Result<()> {
        self.stream.set_poll_interval(slice)
    }

    fn has_integrity(&self) -> bool {
        self.stream.has_integrity()
    }

    fn unanswered_for(&self) -> Option<Duration> {
        self.stream.unanswered_for()
    }

    fn hang_up(&self) {
        self.stream.hang_up();
    }
}

struct Ends {
    source: Outcome,
    target: Result<Received, ApiError>,
    /// Accesses of the guest that failed.
    lost_pages: usize,
}

/// Moves a VM by post-copy, and cuts all connections once it may run. When the target has reported that it waits,
/// `while_waiting` gets its control. After that `reconnect` is called before each attempt of the source, and returns
/// the bytes that the new connection carries; `None`: the target is unreachable.
fn migrate(
    cluster: &Cluster,
    while_waiting: impl Fn(&Control) + Sync,
    mut reconnect: impl FnMut(SocketAddr) -> Option<usize> + Send,
) -> Ends {
    let (source_vm, target_vm) = (filled_vm(), FakeVm::new(PAGES));
    let listener = Listener::bind(IpAddr::V4(Ipv4Addr::LOCALHOST)).unwrap();
    let (addr, tls) = (listener.addr().unwrap(), cluster.host2.rustls_server());
    let mut params = source_params(2, false);
    // At this bandwidth the background transfer would take many seconds.
    (params.options.allow_postcopy, params.options.bandwidth_mib_s) = (true, 1);
    let (source_control, waits) = (quiet(), Arc::new(AtomicBool::new(false)));
    source_control.switch_to_post_copy();
    let target_control = Control::new({
        let waits = waits.clone();
        move |progress| {
            waits.fetch_or(progress.link_lost_ms > 0, Ordering::SeqCst);
        }
    });
    let (wires, spare) = (Mutex::new(Vec::<TcpStream>::new()), SpareSocket::default());
    let (may_reconnect, has_ended) = (AtomicBool::new(false), AtomicBool::new(false));
    let wait_until = |condition: &dyn Fn() -> bool| {
        while !condition() {
            assert!(!has_ended.load(Ordering::SeqCst), "the target has ended early");
            thread::yield_now();
        }
    };
    // Reuse the spare socket for reconnects, as a sandboxed VMM does.
    let dial = |kind: ConnectionKind| -> Result<Fragile, ApiError> {
        let (fd, bytes_left) = if kind == ConnectionKind::Reconnect {
            wait_until(&|| may_reconnect.load(Ordering::SeqCst));
            let bytes = reconnect(addr).ok_or_else(|| ApiError::new(Code::LinkLost, "unreachable"))?;
            (spare.reuse()?.unwrap(), bytes)
        } else {
            let fd = socket(
                AddressFamily::Inet,
                SockType::Stream,
                SockFlag::SOCK_CLOEXEC,
                None,
            )
            .unwrap();
            wires.lock().unwrap().push(fd.try_clone().unwrap().into());
            (fd, usize::MAX)
        };
        if kind == ConnectionKind::Control {
            spare.keep(&fd)?;
        }
        let name = host_dns("host2");
        let tls = Some((name.as_str(), cluster.host1.rustls_client()));
        let stream = connect_on(fd, addr, tls, &source_control)?;
        Ok(Fragile { stream, bytes_left })
    };
    thread::scope(|scope| {
        let guest = scope.spawn(|| {
            wait_until(&|| target_vm.lock().stood.is_some());
            let expected: Vec<u8> = source_vm
                .lock()
                .memory
                .iter()
                .step_by(PAGE_SIZE)
                .copied()
                .collect();
            for wire in wires.lock().unwrap().iter() {
                let _ = wire.shutdown(Shutdown::Both);
            }
            wait_until(&|| waits.load(Ordering::SeqCst));
            // Trigger a page fault during the outage.
            assert_eq!(target_vm.touch(expected.len() - 2, 0), None);
            may_reconnect.store(true, Ordering::SeqCst);
            while_waiting(&target_control);
            roam(&target_vm, expected)
        });
        let target = scope.spawn(|| {
            let admit = |auth: &StreamAuth, control: &Control| {
                listener.accept_streams(&tls, |_| Ok(()), auth, control)
            };
            let stream = listener.accept(&tls, |_| Ok(()), &target_control).unwrap();
            let received = target::run(&target_vm, stream, admit, &target_params(false), &target_control);
            if received.is_err() {
                // Cancel the source, as its agent would.
                source_control.cancel();
            }
            has_ended.store(true, Ordering::SeqCst);
            received
        });
        Ends {
            source: source::run(&source_vm, in_turn(dial), &params, &source_control),
            target: target.join().unwrap(),
            lost_pages: guest.join().unwrap(),
        }
    })
}

fn assert_complete(ends: Ends) {
    assert_eq!((ends.source, ends.lost_pages), (Outcome::AwaitOutcome, 0));
    assert!(ends.target.unwrap().receipt.post_copy.is_some());
}

#[test]
fn a_post_copy_completes_although_new_connections_break_at_every_step() {
    // The attempts fail: on connect; during `Join`; in the first reply; in later replies.
    let mut attempts = [None, Some(10), Some(100), Some(300_000), Some(1_500_000)].into_iter();
    let ends = migrate(
        &Cluster::new(),
        |_| {},
        |_| attempts.next().unwrap_or(Some(usize::MAX)),
    );
    assert_complete(ends);
    assert_eq!(attempts.next(), None, "it completed over a broken connection");
}

#[test]
fn a_host_with_a_wrong_token_cannot_continue_a_post_copy() {
    let cluster = Cluster::new();
    let with_wrong_token = |addr: SocketAddr| {
        let control = quiet();
        let stream = connect(addr, &host_dns("host2"), cluster.host1.rustls_client(), &control).unwrap();
        let mut stream = FramedStream::new(stream, IDLE_TIMEOUT, &control).unwrap();
        let token = vec![7; TOKEN_BYTES];
        stream.send(&Message::Join(Join { token, stream: 0 })).unwrap();
        assert!(stream.receive(&mut Vec::new()).is_err(), "it was answered");
        Some(usize::MAX)
    };
    assert_complete(migrate(&cluster, |_| {}, with_wrong_token));
}

#[test]
fn source_exit_or_cancel_ends_the_reconnect_wait() {
    let cluster = Cluster::new();
    let endings: [fn(&Control); 2] = [Control::source_ended, Control::cancel];
    for (end, code) in endings.into_iter().zip([Code::PostCopyLost, Code::Cancelled]) {
        let ends = migrate(&cluster, end, |_| None);
        assert_eq!(ends.target.unwrap_err().code, code);
        assert!(
            matches!(ends.source, Outcome::FailedPaused(_)),
            "{:?}",
            ends.source
        );
        assert!(ends.lost_pages > 0, "there was nothing to lose");
    }
}
