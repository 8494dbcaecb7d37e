//! Faulty links and targets over real sockets. A slow link survives, and a stalled link times out. After any fault the
//! attempt ends with an error code and a retry succeeds. No invalid reply makes the source report success.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Scope};
use std::time::Duration;

use drover_migration::Control;
use drover_migration::codec::{Frame, HelloAck, Message, Ready, RoundAck};
use drover_migration::handshake::TOKEN_BYTES;
use drover_migration::handshake::feature;
use drover_migration::source::{self, Outcome};
use drover_migration::target;
use drover_migration::transport::{FramedStream, IDLE_TIMEOUT, StreamError};
use drover_proto::Code;
use drover_proto::v1::{MigrationPhase, StreamProgress};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{RcvBuf, TcpMaxSeg};

use crate::common::cluster::{
    Cluster, PAGES, assert_moved, filled_vm, filled_vm_of, quiet, source_params, target_params,
};
use crate::common::{FakeVm, Rng, once};

/// A short idle timeout. The effective timeout is twelve times as long, because the peer's host responds.
const SHORT: Duration = Duration::from_millis(60);
/// Interval at which waiting threads check whether the test has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How the proxy forwards the source's bytes on one connection.
#[derive(Clone, Copy, Debug, Default)]
struct Conduct {
    /// Number of initial bytes that are forwarded one at a time, each after a [`POLL_INTERVAL`].
    hesitant: u64,
    /// Rate limit in bytes per second, if any.
    rate: Option<u64>,
    /// Further pauses after each piece, each as long as the one for `rate`. A busy machine lengthens every pause alike, so
    /// the ratio between two connections stays.
    extra_pauses: u32,
    trouble: Option<(Trouble, u64)>,
}

/// A fault that the proxy injects after a given number of bytes from the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    /// The connection is closed.
    Cut,
    /// The connection stalls in both directions.
    Stall,
    /// A bit flips.
    Flip,
}

/// Starts a proxy to `to` that applies `conduct` to one connection until `over` is set. Returns its address.
fn through<'scope>(
    scope: &'scope Scope<'scope, '_>,
    to: SocketAddr,
    conduct: Conduct,
    over: &'scope AtomicBool,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    if conduct.rate.is_some() {
        // Imitate a real link: small packets, and few of them in flight.
        setsockopt(&listener, TcpMaxSeg, &1448).unwrap();
        setsockopt(&listener, RcvBuf, &(4 << 10)).unwrap();
    }
    listener.set_nonblocking(true).unwrap();
    let addr = listener.local_addr().unwrap();
    scope.spawn(move || {
        let near = loop {
            match listener.accept() {
                Ok((near, _)) => break near,
                Err(_) if over.load(Ordering::Relaxed) => return,
                Err(_) => thread::sleep(POLL_INTERVAL),
            }
        };
        let far = TcpStream::connect(to).unwrap();
        near.set_nonblocking(false).unwrap();
        for stream in [&near, &far] {
            stream.set_nodelay(true).unwrap();
            stream.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
        }
        let stalled = AtomicBool::new(false);
        let (back_from, back_to) = (far.try_clone().unwrap(), near.try_clone().unwrap());
        thread::scope(|scope| {
            scope.spawn(|| carry(back_from, back_to, Conduct::default(), &stalled, over));
            carry(near, far, conduct, &stalled, over);
        });
    });
    addr
}

/// Forwards bytes until either end closes, a fault ends the connection, or `over` is set.
fn carry(mut from: TcpStream, mut to: TcpStream, conduct: Conduct, stalled: &AtomicBool, over: &AtomicBool) {
    let (mut carried, mut buffer) = (0, [0; 4096]);
    while !over.load(Ordering::Relaxed) {
        if stalled.load(Ordering::Relaxed) {
            thread::sleep(POLL_INTERVAL);
            continue;
        }
        let hesitates = carried < conduct.hesitant;
        let room = if hesitates { 1 } else { buffer.len() };
        let count = match from.read(&mut buffer[..room]) {
            Ok(0) => break,
            Ok(count) => count,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => continue,
            Err(_) => break,
        };
        let next = carried + count as u64;
        if let Some((trouble, at)) = conduct.trouble.filter(|(_, at)| (carried..next).contains(at)) {
            match trouble {
                Trouble::Cut => break,
                Trouble::Stall => {
                    stalled.store(true, Ordering::Relaxed);
                    continue;
                }
                Trouble::Flip => buffer[usize::try_from(at - carried).unwrap()] ^= 4,
            }
        }
        if to.write_all(&buffer[..count]).is_err() {
            break;
        }
        carried = next;
        if hesitates {
            thread::sleep(POLL_INTERVAL);
        }
        if let Some(rate) = conduct.rate {
            for _ in 0..=conduct.extra_pauses {
                thread::sleep(Duration::from_micros(count as u64 * 1_000_000 / rate));
            }
        }
    }
    let _ = to.shutdown(Shutdown::Both);
    let _ = from.shutdown(Shutdown::Both);
}

/// Both sides' parameters for `streams` streams and links that are lost after `timeout`.
fn impatient(streams: u32, plaintext: bool, timeout: Duration) -> (source::Params, target::Params) {
    let (mut source, mut target) = (source_params(streams, plaintext), target_params(plaintext));
    (source.idle_timeout, target.idle_timeout) = (timeout, timeout);
    (source, target)
}

#[test]
fn a_slowly_draining_send_buffer_does_not_time_out() {
    // Longer than the drain time of the proxy's hidden buffers, but shorter than that of the source's send buffer.
    const TIMEOUT: Duration = Duration::from_secs(2);
    let cluster = Cluster::new();
    for plaintext in [false, true] {
        let (source_vm, target_vm) = (filled_vm_of(256), FakeVm::new(256));
        let (params, target_params) = impatient(4, plaintext, TIMEOUT);
        let over = AtomicBool::new(false);
        let (outcome, received) = thread::scope(|scope| {
            let slow = Conduct {
                rate: Some(48 << 10),
                ..Conduct::default()
            };
            let route = |_, to| through(scope, to, slow, &over);
            let moved =
                cluster.migrate_by((&source_vm, &target_vm), &params, &target_params, &quiet(), route);
            over.store(true, Ordering::Relaxed);
            moved
        });
        assert_eq!(outcome, Outcome::AwaitOutcome);
        received.unwrap();
        assert_moved(&source_vm, &target_vm);
    }
}

#[test]
fn a_handshake_that_takes_seconds_succeeds() {
    // Each handshake takes three seconds, nine in total.
    let hesitant = Conduct {
        hesitant: 300,
        ..Conduct::default()
    };
    let cluster = Cluster::new();
    let (source_vm, target_vm) = (filled_vm_of(256), FakeVm::new(256));
    let (params, target_params) = (source_params(2, false), target_params(false));
    let over = AtomicBool::new(false);
    let (outcome, received) = thread::scope(|scope| {
        let route = |_, to| through(scope, to, hesitant, &over);
        let moved = cluster.migrate_by((&source_vm, &target_vm), &params, &target_params, &quiet(), route);
        over.store(true, Ordering::Relaxed);
        moved
    });
    assert_eq!(outcome, Outcome::AwaitOutcome);
    received.unwrap();
    assert_moved(&source_vm, &target_vm);
}

/// A `Control` that stores the stream statistics of the last pre-copy report.
fn watched() -> (Control, std::sync::Arc<Mutex<Vec<StreamProgress>>>) {
    let last = std::sync::Arc::new(Mutex::new(Vec::new()));
    let kept = last.clone();
    let control = Control::new(move |progress| {
        if progress.phase() == MigrationPhase::PreCopy {
            *kept.lock().unwrap() = progress.by_stream;
        }
    });
    (control, last)
}

#[test]
fn slow_stream_carries_less_data_than_fast_streams() {
    const FAST: u64 = 8 << 20;
    let cluster = Cluster::new();
    for plaintext in [false, true] {
        let (source_vm, target_vm) = (filled_vm(), FakeVm::new(PAGES));
        let params = source_params(4, plaintext);
        let (control, last) = watched();
        let over = AtomicBool::new(false);
        let mut opened = 0;
        let (outcome, received) = thread::scope(|scope| {
            let route = |_, to| {
                opened += 1;
                // The first connection is the control channel. The streams are dialled in any order.
                let conduct = Conduct {
                    rate: (opened != 1).then_some(FAST),
                    extra_pauses: if opened == 3 { 49 } else { 0 },
                    ..Conduct::default()
                };
                through(scope, to, conduct, &over)
            };
            let moved = cluster.migrate_by(
                (&source_vm, &target_vm),
                &params,
                &target_params(plaintext),
                &control,
                route,
            );
            over.store(true, Ordering::Relaxed);
            moved
        });
        assert_eq!(outcome, Outcome::AwaitOutcome);
        assert_moved(&source_vm, &target_vm);
        let receipt = received.unwrap().receipt;
        assert!(receipt.pages >= 3 * PAGES / 4 - 100, "{receipt:?}");
        let streams = last.lock().unwrap();
        let mut by_stream: Vec<u64> = streams.iter().map(|stream| stream.bytes).collect();
        by_stream.sort_unstable();
        let all: u64 = by_stream.iter().sum();
        assert!(by_stream[0] > 0 && by_stream[0] < all / 10, "{by_stream:?}");
        assert!(
            by_stream.len() == 4 && by_stream[1] > 2 * by_stream[0],
            "{by_stream:?}"
        );
    }
}

#[test]
fn a_network_fault_fails_the_attempt_and_a_retry_succeeds() {
    const CASES: u64 = 40;
    const SMALL: u64 = 1024;
    /// Upper bound for the bytes on a connection before its first page frame.
    const HANDSHAKES: u64 = 6 << 10;
    let cluster = Cluster::new();
    for seed in 0..CASES {
        let mut rng = Rng(seed);
        let plaintext = rng.below(2) == 0;
        let streams = 1 + rng.below(4);
        let troubled = rng.below(streams + 1);
        let trouble = [Trouble::Cut, Trouble::Stall, Trouble::Flip][rng.below(3)];
        // Each stream carries roughly an equal share of the guest's memory.
        let share = usize::try_from(SMALL * 4096 / streams as u64).unwrap();
        let at = HANDSHAKES
            + if troubled == 0 {
                rng.below(400)
            } else {
                rng.below(share)
            } as u64;
        let case = format!(
            "seed {seed}: {streams} streams, plaintext {plaintext}, {trouble:?} of connection {troubled} after {at}"
        );
        let (source_vm, target_vm) = (filled_vm_of(SMALL), FakeVm::new(SMALL));
        let asked = u32::try_from(streams).unwrap();
        let (params, target_params) = impatient(asked, plaintext, SHORT);
        let over = AtomicBool::new(false);
        let mut opened = 0;
        let (outcome, received) = thread::scope(|scope| {
            let route = |_, to| {
                let conduct = Conduct {
                    trouble: (opened == troubled).then_some((trouble, at)),
                    ..Conduct::default()
                };
                opened += 1;
                through(scope, to, conduct, &over)
            };
            let moved =
                cluster.migrate_by((&source_vm, &target_vm), &params, &target_params, &quiet(), route);
            over.store(true, Ordering::Relaxed);
            moved
        });
        let fault = match outcome {
            Outcome::AwaitOutcome => {
                received.unwrap_or_else(|fault| panic!("{case}: {fault}"));
                assert_moved(&source_vm, &target_vm);
                continue;
            }
            Outcome::FailedRunning(fault) => {
                assert!(!source_vm.lock().paused, "{case}: {fault}");
                assert!(source_vm.lock().dirty.is_none(), "{case}: the log is still on");
                fault
            }
            Outcome::FailedPaused(fault) => {
                assert!(source_vm.lock().paused, "{case}: {fault}");
                fault
            }
        };
        let codes = match trouble {
            Trouble::Cut | Trouble::Stall => &[Code::LinkLost, Code::BadFrame][..],
            // TLS detects the flipped bit before the engine does, which results in `LinkLost`.
            Trouble::Flip => &[Code::BadFrame, Code::LinkLost],
        };
        assert!(codes.contains(&fault.code), "{case}: {fault}");
        if let Err(theirs) = received {
            assert!(codes.contains(&theirs.code), "{case}: {theirs}");
        }
        // Resume the paused source, as an abort in the log would.
        source_vm.lock().paused = false;
        source_vm.lock().pauses = 0;
        let second = FakeVm::new(SMALL);
        let (params, target_params) = impatient(asked, plaintext, IDLE_TIMEOUT);
        let (outcome, received) = cluster.migrate((&source_vm, &second), &params, &target_params, |_| {});
        assert_eq!(outcome, Outcome::AwaitOutcome, "{case}");
        received.unwrap();
        assert_moved(&source_vm, &second);
    }
}

/// Returns a faulty target's replies to a message.
type Lie = fn(&Message) -> Vec<Message>;

fn agrees(streams: u32) -> Message {
    Message::HelloAck(HelloAck {
        version: 2,
        streams,
        token: vec![7; TOKEN_BYTES],
        features: feature::REQUIRED,
        ..HelloAck::default()
    })
}

fn ack(round: u32) -> Message {
    Message::RoundAck(RoundAck { round })
}

/// A correct target's replies to every message except `State`.
fn honest(message: &Message) -> Vec<Message> {
    match message {
        Message::Hello(_) => vec![agrees(0)],
        Message::RoundEnd(end) if !end.last => vec![ack(end.round)],
        _ => Vec::new(),
    }
}

/// A correct target's replies, except that `lie` modifies the `Ready` reply to `State`.
fn to_the_state(message: &Message, lie: impl FnOnce(&mut Ready)) -> Vec<Message> {
    let Message::State(state) = message else {
        return honest(message);
    };
    let mut ready = Ready {
        digest: state.digest.clone(),
        pages: state.pages,
        zero_pages: state.zero_pages,
    };
    lie(&mut ready);
    vec![Message::Ready(ready)]
}

/// Runs the source against a target whose replies come from `lie`.
fn migrate_to_liar(vm: &FakeVm, lie: Lie, idle_timeout: Duration) -> Outcome {
    let (near, far) = UnixStream::pair().unwrap();
    thread::scope(|scope| {
        scope.spawn(move || {
            let control = quiet();
            let mut link = FramedStream::new(far, Duration::from_secs(5), &control).unwrap();
            let mut buffer = Vec::new();
            loop {
                let said = match link.receive(&mut buffer) {
                    Ok((Frame::Message(message), _)) => lie(&message),
                    Ok(_) => Vec::new(),
                    Err(StreamError::Cancelled | StreamError::Failed(_)) => return,
                };
                for message in &said {
                    let _ = link.send(message);
                }
            }
        });
        let mut params = source_params(1, false);
        params.idle_timeout = idle_timeout;
        source::run(vm, once(near), &params, &quiet())
    })
}

#[test]
fn a_correct_target_is_accepted() {
    let vm = filled_vm_of(64);
    let outcome = migrate_to_liar(&vm, |message| to_the_state(message, |_| {}), IDLE_TIMEOUT);
    assert_eq!(outcome, Outcome::AwaitOutcome);
}

#[test]
fn each_invalid_target_reply_fails_with_the_expected_code() {
    let everything_at_once: Lie = |message| match message {
        Message::Hello(_) => {
            let ready = Message::Ready(Ready::default());
            vec![agrees(0), ack(1), ready]
        }
        _ => Vec::new(),
    };
    let cases: [(&str, Lie, Code, bool); 11] = [
        (
            "acknowledges rounds before they were sent, and is ready",
            everything_at_once,
            Code::DigestMismatch,
            true,
        ),
        (
            "acknowledges twice",
            |message| match message {
                Message::RoundEnd(end) => vec![ack(end.round), ack(end.round)],
                other => honest(other),
            },
            Code::BadFrame,
            true,
        ),
        (
            "acknowledges the next round",
            |message| match message {
                Message::RoundEnd(end) => vec![ack(end.round + 1)],
                other => honest(other),
            },
            Code::BadFrame,
            false,
        ),
        (
            "is ready instead of acknowledging",
            |message| match message {
                Message::RoundEnd(_) => vec![Message::Ready(Ready::default())],
                other => honest(other),
            },
            Code::BadFrame,
            false,
        ),
        (
            "acknowledges instead of being ready",
            |message| match message {
                Message::State(_) => vec![ack(2)],
                other => honest(other),
            },
            Code::BadFrame,
            true,
        ),
        (
            "is ready with another state",
            |message| to_the_state(message, |ready| ready.digest[31] ^= 1),
            Code::DigestMismatch,
            true,
        ),
        (
            "is ready without a digest",
            |message| to_the_state(message, |ready| ready.digest.clear()),
            Code::DigestMismatch,
            true,
        ),
        (
            "is ready with fewer pages",
            |message| to_the_state(message, |ready| ready.pages -= 1),
            Code::DigestMismatch,
            true,
        ),
        (
            "is ready with more zero pages",
            |message| to_the_state(message, |ready| ready.zero_pages += 1),
            Code::DigestMismatch,
            true,
        ),
        (
            "grants itself streams",
            |message| match message {
                Message::Hello(_) => vec![agrees(2)],
                other => honest(other),
            },
            Code::BadFrame,
            false,
        ),
        (
            "says nothing to the state",
            |message| honest(message),
            Code::LinkLost,
            true,
        ),
    ];
    for (what, lie, code, paused) in cases {
        let vm = filled_vm_of(64);
        // Only the silent target needs a short timeout, which must still allow for its earlier replies.
        let timeout = if code == Code::LinkLost {
            5 * SHORT
        } else {
            IDLE_TIMEOUT
        };
        let outcome = migrate_to_liar(&vm, lie, timeout);
        let expected = match &outcome {
            Outcome::FailedRunning(fault) => (fault.code, false),
            Outcome::FailedPaused(fault) => (fault.code, true),
            Outcome::AwaitOutcome => panic!("a target that {what} was believed"),
        };
        assert_eq!(expected, (code, paused), "a target that {what}: {outcome:?}");
        assert_eq!(vm.lock().paused, paused, "a target that {what}");
    }
}
