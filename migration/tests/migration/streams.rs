//! Tests of multiple page streams: with and without TLS, with unknown peers, and with streams that break or stall.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, OnceLock, Weak, mpsc};
use std::thread;
use std::time::Duration;

use drover_migration::Control;
use drover_migration::codec::{self, Frame, Join, Message};
use drover_migration::source::{self, ConnectionKind, Outcome};
use drover_migration::target::{self, Received, StreamAuth};
use drover_migration::transport::{FramedStream, HostStream, IDLE_TIMEOUT, connect, connect_plain};
use drover_pki::host_dns;
use drover_proto::v1::{Compression, MigrationPhase, Progress};
use drover_proto::{ApiError, Code};
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};

use crate::common::cluster::{
    Cluster, PAGES, assert_moved, filled_vm, filled_vm_of, quiet, source_params, target_params, with_guest,
};
use crate::common::{FakeVm, Flaw, Rng, first_only, in_turn};

/// A short idle timeout. The effective timeout is twelve times as long, because the peer's host responds.
const SHORT: Duration = Duration::from_millis(60);

#[test]
fn a_busy_guest_is_migrated_over_several_streams_encrypted_or_not() {
    let cluster = Cluster::new();
    for (streams, plaintext) in [(3, false), (3, true), (1, true), (32, false)] {
        let (source_vm, target_vm) = (filled_vm(), FakeVm::new(PAGES));
        let (outcome, received) = cluster.migrate(
            (&source_vm, &target_vm),
            &source_params(streams, plaintext),
            &target_params(plaintext),
            |_| {},
        );
        assert_eq!(outcome, Outcome::AwaitOutcome, "{streams} streams");
        assert_moved(&source_vm, &target_vm);
        let receipt = received.unwrap().receipt;
        assert_eq!((receipt.streams, receipt.plaintext), (streams, plaintext));
        assert!(receipt.pages + receipt.zero_pages >= PAGES && receipt.zero_pages >= PAGES / 4 - 25);
        assert!(receipt.bytes > receipt.pages * 4096);
    }
}

/// A guest without zero pages, whose pages therefore travel as page lists.
fn dense_vm() -> FakeVm {
    let vm = filled_vm();
    for page in 0..usize::try_from(PAGES).unwrap() {
        vm.guest_writes(page, u8::try_from(page % 255 + 1).unwrap());
    }
    vm
}

fn uncompressed(streams: u32, plaintext: bool) -> source::Params {
    let mut params = source_params(streams, plaintext);
    params.options.set_compression(Compression::Off);
    params
}

#[test]
fn contiguous_pages_are_read_directly_into_guest_memory_if_supported() {
    let cluster = Cluster::new();
    for (plaintext, in_place) in [(false, true), (true, true), (false, false), (true, false)] {
        let (source_vm, target_vm) = (dense_vm(), FakeVm::new(PAGES));
        target_vm.lock().filled_pages = in_place.then_some(0);
        let (outcome, received) = cluster.migrate(
            (&source_vm, &target_vm),
            &uncompressed(3, plaintext),
            &target_params(plaintext),
            |_| {},
        );
        assert_eq!(outcome, Outcome::AwaitOutcome);
        assert_moved(&source_vm, &target_vm);
        let filled = target_vm.lock().filled_pages;
        assert!(filled.is_none_or(|pages| pages > PAGES / 2), "{filled:?}");
        let receipt = received.unwrap().receipt;
        assert!(receipt.bytes > receipt.pages * 4096, "{receipt:?}");
        assert_eq!(receipt.encoding.unwrap().content_bytes, receipt.pages * 4096);
    }
}

#[test]
fn damaged_or_missing_content_of_a_page_list_ends_the_attempt() {
    for trouble in [Trouble::CorruptAt(IN_BATCH), Trouble::CutAfter(IN_BATCH)] {
        for in_place in [true, false] {
            let (source_vm, target_vm) = (dense_vm(), FakeVm::new(PAGES));
            target_vm.lock().filled_pages = in_place.then_some(0);
            let vms = (&source_vm, &target_vm);
            let (outcome, received) =
                migrate_with_trouble(vms, Some(trouble), &quiet(), &uncompressed(3, true));
            assert!(
                matches!(outcome, Outcome::FailedRunning(_)),
                "{trouble:?}: {outcome:?}"
            );
            let fault = received.unwrap_err();
            match trouble {
                Trouble::CorruptAt(_) => assert!(fault.message.contains("content of a PageList"), "{fault}"),
                _ => assert!([Code::BadFrame, Code::LinkLost].contains(&fault.code), "{fault}"),
            }
        }
    }
}

#[test]
fn a_damaged_tls_record_in_guest_memory_ends_the_attempt() {
    let corrupting = |way, target| {
        if way == ConnectionKind::Control {
            return target;
        }
        let relay = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = relay.local_addr().unwrap();
        thread::spawn(move || {
            let (near, far) = (relay.accept().unwrap().0, TcpStream::connect(target).unwrap());
            thread::scope(|scope| {
                scope.spawn(|| std::io::copy(&mut &far, &mut &near));
                carry(&near, &far, Trouble::CorruptAt(IN_BATCH), &mpsc::channel().1);
                let _ = far.shutdown(Shutdown::Both);
            });
        });
        addr
    };
    let (source_vm, target_vm) = (dense_vm(), FakeVm::new(PAGES));
    target_vm.lock().filled_pages = Some(0);
    let (vms, params) = ((&source_vm, &target_vm), uncompressed(2, false));
    let (outcome, received) =
        Cluster::new().migrate_by(vms, &params, &target_params(false), &quiet(), corrupting);
    assert!(matches!(outcome, Outcome::FailedRunning(_)), "{outcome:?}");
    let fault = received.unwrap_err();
    assert!(fault.message.contains("cannot decrypt"), "{fault}");
    assert_eq!(target_vm.lock().restored, None);
}

#[test]
fn sparse_guest_memory_migrates_intact_with_little_traffic() {
    let cluster = Cluster::new();
    for (streams, plaintext) in [(2, false), (2, true), (0, false)] {
        let (source_vm, target_vm) = (FakeVm::new(PAGES), FakeVm::new(PAGES));
        source_vm.lock().sparse = true;
        // Force writes at the pause, because the guest's thread may never run during this short migration.
        source_vm.lock().writes_at_pause = 2000..2010;
        let (outcome, received) = cluster.migrate(
            (&source_vm, &target_vm),
            &source_params(streams, plaintext),
            &target_params(plaintext),
            |_| {},
        );
        assert_eq!(outcome, Outcome::AwaitOutcome, "{streams} streams");
        assert_moved(&source_vm, &target_vm);
        let receipt = received.unwrap().receipt;
        assert!(
            receipt.pages > 0 && receipt.pages + receipt.zero_pages >= PAGES,
            "{receipt:?}"
        );
    }
    // Without guest writes, the merged holes need only a few frames instead of 64 (one per 64 pages).
    let (source_vm, target_vm) = (FakeVm::new(PAGES), FakeVm::new(PAGES));
    (source_vm.lock().sparse, source_vm.lock().paused) = (true, true);
    source_vm.lock().state_bytes = 0;
    let (_, received) = cluster.migrate(
        (&source_vm, &target_vm),
        &source_params(2, false),
        &target_params(false),
        |_| {},
    );
    let receipt = received.unwrap().receipt;
    assert_eq!((receipt.pages, receipt.zero_pages), (0, PAGES));
    assert!(receipt.bytes < 1500, "{receipt:?}");
}

#[test]
fn a_target_refuses_pages_without_tls_unless_configured() {
    let (source_vm, target_vm) = (filled_vm(), FakeVm::new(PAGES));
    let (outcome, received) = Cluster::new().migrate(
        (&source_vm, &target_vm),
        &source_params(2, true),
        &target_params(false),
        |_| {},
    );
    let Outcome::FailedRunning(fault) = outcome else {
        panic!("{outcome:?}")
    };
    assert_eq!(
        (fault.code, received.unwrap_err().code),
        (Code::Denied, Code::Denied)
    );
    assert!(!source_vm.lock().paused);
}

fn join(token: Vec<u8>, stream: u32) -> Vec<u8> {
    let mut frame = Vec::new();
    codec::encode(&Message::Join(Join { token, stream }), 0, &mut frame).unwrap();
    frame
}

#[test]
fn target_accepts_page_streams_only_from_its_source() {
    let cluster = Cluster::new();
    for plaintext in [true, false] {
        let (source_vm, target_vm) = (filled_vm(), FakeVm::new(PAGES));
        let strangers = |addr: SocketAddr| {
            for words in [
                join(vec![0; 32], 0),
                join(Vec::new(), 0),
                join(vec![0; 9000], u32::MAX),
                b"GET / HTTP/1.1\r\nHost: example\r\n\r\n".to_vec(),
                Vec::new(),
            ] {
                let mut stream: HostStream = if plaintext {
                    connect_plain(addr).unwrap()
                } else {
                    let tls = cluster.host1.rustls_client();
                    connect(addr, &host_dns("host2"), tls, &quiet()).unwrap()
                };
                // The target may reject the connection before the write completes.
                let _ = stream.write_all(&words).and_then(|()| stream.flush());
            }
            drop(TcpStream::connect(addr).unwrap());
        };
        let (outcome, received) = cluster.migrate(
            (&source_vm, &target_vm),
            &source_params(3, plaintext),
            &target_params(plaintext),
            strangers,
        );
        assert_eq!(outcome, Outcome::AwaitOutcome);
        assert_eq!(received.unwrap().receipt.streams, 3);
        assert_moved(&source_vm, &target_vm);
    }
}

/// An offset in the first batch of pages of a stream, which has about 192 KiB or more. A stream may get no second batch.
const IN_BATCH: usize = 120 << 10;

/// A fault injected into a page stream.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Trouble {
    /// The connection is closed after this many bytes. The first frame always passes.
    CutAfter(usize),
    /// The stream stalls after this many bytes.
    StallAfter(usize),
    /// The stream stalls after its `Join` frame.
    StallAfterJoin,
    /// A bit flips at this byte offset.
    CorruptAt(usize),
}

/// Forwards bytes from `from` to `to` and injects `trouble`. A stall keeps both sockets open until `end` is signalled.
fn carry(mut from: impl Read, mut to: impl Write, trouble: Trouble, end: &mpsc::Receiver<()>) {
    if trouble == Trouble::StallAfterJoin {
        let mut header = [0; 24];
        from.read_exact(&mut header).unwrap();
        to.write_all(&header).unwrap();
        let length = u32::from_le_bytes(header[16..20].try_into().unwrap());
        std::io::copy(&mut from.by_ref().take(length.into()), &mut to).unwrap();
        let _ = end.recv();
        return;
    }
    let (mut carried, mut buffer) = (0, [0; 4096]);
    loop {
        if matches!(trouble, Trouble::StallAfter(at) if carried >= at) {
            let _ = end.recv();
            return;
        }
        let Ok(count @ 1..) = from.read(&mut buffer) else {
            return;
        };
        match trouble {
            Trouble::CutAfter(at) if carried >= at => return,
            Trouble::CorruptAt(at) if (carried..carried + count).contains(&at) => buffer[at - carried] ^= 4,
            _ => {}
        }
        if to.write_all(&buffer[..count]).is_err() {
            return;
        }
        carried += count;
    }
}

/// Migrates over three page streams on socket pairs, and injects `trouble` into one of them.
fn migrate_with_trouble(
    vms: (&FakeVm, &FakeVm),
    trouble: Option<Trouble>,
    control: &Control,
    params: &source::Params,
) -> (Outcome, Result<Received, ApiError>) {
    migrate_naming_troubled(vms, trouble, control, params, &OnceLock::new())
}

/// Also sets `troubled` to the number of that stream. The streams are dialled in any order.
fn migrate_naming_troubled(
    vms: (&FakeVm, &FakeVm),
    trouble: Option<Trouble>,
    control: &Control,
    params: &source::Params,
    troubled: &OnceLock<u32>,
) -> (Outcome, Result<Received, ApiError>) {
    let (give, take) = mpsc::channel();
    let (end, ended) = mpsc::channel();
    let (link, far_link) = UnixStream::pair().unwrap();
    let mut link = Some(link);
    let mut opened = 0;
    thread::scope(|scope| {
        let admit = move |auth: &StreamAuth| {
            let streams: Vec<UnixStream> = take.iter().take(auth.streams as usize).collect();
            for (index, stream) in streams.iter().enumerate() {
                // Consume the `Join` frame before passing the stream on, as the listener does.
                let control = quiet();
                let mut joins =
                    FramedStream::new(stream.try_clone().unwrap(), IDLE_TIMEOUT, &control).unwrap();
                let mut buffer = Vec::new();
                let (Frame::Message(Message::Join(join)), _) = joins.receive(&mut buffer).unwrap() else {
                    panic!("a stream begins with another frame than Join");
                };
                if index == 1 {
                    troubled.set(join.stream).unwrap();
                }
            }
            // Any free stream takes the next batch, so block the others until the faulty stream has taken one.
            if let Some(
                Trouble::CutAfter(IN_BATCH) | Trouble::StallAfter(IN_BATCH) | Trouble::CorruptAt(IN_BATCH),
            ) = trouble
            {
                while recv(streams[1].as_raw_fd(), &mut [0], MsgFlags::MSG_PEEK) == Err(Errno::EAGAIN) {}
            }
            Ok(streams)
        };
        let target_params = target::Params {
            idle_timeout: params.idle_timeout,
            ..target_params(true)
        };
        let target =
            scope.spawn(move || target::run(vms.1, far_link, first_only(admit), &target_params, &quiet()));
        let mut ended = Some(ended);
        let dial = |way| {
            if way == ConnectionKind::Control {
                return Ok(link.take().unwrap());
            }
            opened += 1;
            let (near, far) = UnixStream::pair().unwrap();
            let (Some(trouble), 2) = (trouble, opened) else {
                give.send(far).unwrap();
                return Ok(near);
            };
            let (mid, out) = UnixStream::pair().unwrap();
            let ended = ended.take().unwrap();
            scope.spawn(move || carry(far, out, trouble, &ended));
            give.send(mid).unwrap();
            Ok(near)
        };
        let outcome = with_guest(vms.0, || source::run(vms.0, in_turn(dial), params, control));
        let received = target.join().unwrap();
        drop(end);
        (outcome, received)
    })
}

#[test]
fn broken_page_stream_fails_the_migration_with_the_guest_running() {
    for (trouble, codes) in [
        // The chunk with the first byte may also contain the start of the next frame.
        (Trouble::CutAfter(1), &[Code::LinkLost, Code::BadFrame][..]),
        (Trouble::CutAfter(IN_BATCH), &[Code::LinkLost, Code::BadFrame]),
        (Trouble::StallAfterJoin, &[Code::LinkLost]),
        (Trouble::StallAfter(IN_BATCH), &[Code::LinkLost]),
        (Trouble::CorruptAt(IN_BATCH), &[Code::BadFrame]),
        (Trouble::CorruptAt(70), &[Code::BadFrame]),
    ] {
        let (source_vm, target_vm) = (filled_vm(), FakeVm::new(PAGES));
        let mut params = source_params(3, true);
        if matches!(trouble, Trouble::StallAfter(_) | Trouble::StallAfterJoin) {
            params.idle_timeout = SHORT;
        }
        let (outcome, received) =
            migrate_with_trouble((&source_vm, &target_vm), Some(trouble), &quiet(), &params);
        let Outcome::FailedRunning(fault) = outcome else {
            panic!("{trouble:?}: {outcome:?}")
        };
        let theirs = received.unwrap_err();
        assert!(codes.contains(&theirs.code), "{trouble:?}: {theirs}");
        assert!(
            fault.code == theirs.code || fault.code == Code::LinkLost,
            "{trouble:?}: {fault}"
        );
        assert!(!source_vm.lock().paused && source_vm.lock().dirty.is_none());
    }
}

#[test]
fn a_target_write_error_reaches_the_source_despite_closed_streams() {
    let (source_vm, target_vm) = (filled_vm(), FakeVm::new(PAGES));
    target_vm.lock().flaw = Some(Flaw::Write);
    let (outcome, received) =
        migrate_with_trouble((&source_vm, &target_vm), None, &quiet(), &source_params(3, true));
    let Outcome::FailedRunning(fault) = outcome else {
        panic!("{outcome:?}")
    };
    assert_eq!(
        (fault.code, received.unwrap_err().code),
        (Code::BadState, Code::BadState)
    );
    assert!(
        fault.message.contains("the target reports: Write fails"),
        "{fault}"
    );
}

#[test]
fn a_cancel_with_streams_open_reaches_the_target_as_a_cancel() {
    let (source_vm, target_vm) = (filled_vm(), FakeVm::new(PAGES));
    let (control, _) = reports_until(|progress| progress.round > 0);
    let (outcome, received) =
        migrate_with_trouble((&source_vm, &target_vm), None, &control, &source_params(3, true));
    let Outcome::FailedRunning(fault) = outcome else {
        panic!("{outcome:?}")
    };
    assert_eq!(
        (fault.code, received.unwrap_err().code),
        (Code::Cancelled, Code::Cancelled)
    );
    assert!(!source_vm.lock().paused);
}

/// A `Control` that records all progress reports, and cancels once `enough` returns true for a report.
fn reports_until(
    enough: impl Fn(&Progress) -> bool + Send + Sync + 'static,
) -> (Arc<Control>, Arc<Mutex<Vec<Progress>>>) {
    let reports = Arc::new(Mutex::new(Vec::new()));
    let kept = reports.clone();
    let control = Arc::new_cyclic(|weak: &Weak<Control>| {
        let weak = weak.clone();
        Control::new(move |progress| {
            if let Some(control) = weak.upgrade().filter(|_| enough(&progress)) {
                control.cancel();
            }
            kept.lock().unwrap().push(progress);
        })
    });
    (control, reports)
}

#[test]
fn stream_progress_is_reported_only_during_pre_copy() {
    let (source_vm, target_vm) = (filled_vm(), FakeVm::new(PAGES));
    let (control, reports) = reports_until(|_| false);
    let mut params = source_params(3, true);
    // Limit the bandwidth, so that progress is reported in the middle of a round.
    params.options.bandwidth_mib_s = 40;
    let (outcome, received) = migrate_with_trouble((&source_vm, &target_vm), None, &control, &params);
    assert_eq!(outcome, Outcome::AwaitOutcome);
    let (reports, receipt) = (reports.lock().unwrap(), received.unwrap().receipt);
    let mut before = [0; 3];
    for report in reports.iter() {
        if report.phase() != MigrationPhase::PreCopy {
            assert_eq!(report.by_stream, [], "{report:?}");
            continue;
        }
        let numbers: Vec<_> = report.by_stream.iter().map(|stream| stream.number).collect();
        assert_eq!(numbers, [0, 1, 2]);
        let bytes: Vec<_> = report.by_stream.iter().map(|stream| stream.bytes).collect();
        assert!(
            bytes.iter().zip(&before).all(|(now, before)| now >= before),
            "{report:?}"
        );
        assert!(report.bytes_sent >= bytes.iter().sum() && report.bytes_sent <= receipt.bytes);
        before.copy_from_slice(&bytes);
    }
    let (sent, all) = (before.iter().sum::<u64>(), 3 * PAGES / 4 * 4096);
    assert!(sent > all / 4, "{before:?}");
}

#[test]
fn a_stream_that_stalls_is_reported_while_the_engine_waits_for_it() {
    assert_stall_is_reported(PAGES);
}

/// The whole round fits into the kernel's buffers.
#[test]
fn a_stream_that_stalls_is_reported_while_the_engine_waits_for_the_target() {
    assert_stall_is_reported(48);
}

fn assert_stall_is_reported(pages: u64) {
    let (source_vm, target_vm) = (filled_vm_of(pages), FakeVm::new(pages));
    let troubled = Arc::new(OnceLock::new());
    let number = troubled.clone();
    // On a busy machine the other streams may stall for a while too, but they recover.
    let only_stall_ms = move |progress: &Progress| {
        let mut stalled = progress.by_stream.iter().filter(|stream| stream.stalled_ms > 0);
        let only = stalled.next().filter(|_| stalled.next().is_none())?;
        (number.get() == Some(&only.number)).then_some(only.stalled_ms)
    };
    let is_reported = only_stall_ms.clone();
    let (control, reports) = reports_until(move |progress| is_reported(progress).is_some());
    // Even if the stream gets no pages, it stalls on the end of the round.
    let (outcome, _) = migrate_naming_troubled(
        (&source_vm, &target_vm),
        Some(Trouble::StallAfterJoin),
        &control,
        &source_params(3, true),
        &troubled,
    );
    let Outcome::FailedRunning(fault) = outcome else {
        panic!("{outcome:?}")
    };
    assert_eq!(
        fault.code,
        Code::Cancelled,
        "the stall was reported before the link counted as lost"
    );
    let stalled_ms = reports.lock().unwrap().iter().find_map(only_stall_ms);
    assert!(stalled_ms >= Some(1_000), "{stalled_ms:?}");
}

#[test]
fn pages_arrive_compressed_and_as_deltas_if_requested() {
    let cluster = Cluster::new();
    for (compression, streams) in [
        (Compression::Lz4, 2),
        (Compression::Zstd, 3),
        (Compression::Lz4, 1),
    ] {
        let (source_vm, target_vm) = (filled_vm(), FakeVm::new(PAGES));
        let mut params = source_params(streams, false);
        params.options.compression = compression.into();
        let (outcome, received) =
            cluster.migrate((&source_vm, &target_vm), &params, &target_params(false), |_| {});
        assert_eq!(outcome, Outcome::AwaitOutcome, "{compression:?}");
        assert_moved(&source_vm, &target_vm);
        let receipt = received.unwrap().receipt;
        let encoding = receipt.encoding.unwrap();
        let packed = match compression {
            Compression::Lz4 => encoding.lz4_pages,
            _ => encoding.zstd_pages,
        };
        assert!(packed > PAGES / 2, "{encoding:?}");
        assert_eq!(encoding.content_bytes, receipt.pages * 4096);
        assert!(encoding.sent_bytes < encoding.content_bytes / 10, "{encoding:?}");
    }
}

/// Pages of which a [`noisy`] guest changes one byte in every round.
const POKED: usize = 200;

/// A VM of incompressible noise, and parameters for its migration, which has at least three rounds on any machine: the
/// second fills the cache, and the third sends deltas.
fn noisy() -> (FakeVm, source::Params) {
    let (vm, mut rng) = (filled_vm(), Rng(5));
    for word in vm.lock().memory.chunks_exact_mut(8) {
        word.copy_from_slice(&rng.next().to_le_bytes());
    }
    vm.lock().pokes_at_fetch = 0..POKED;
    vm.lock().has_disk = true;
    (vm, source_params(2, false))
}

#[test]
fn small_changes_are_sent_as_deltas_and_incompressible_pages_uncompressed() {
    const FILLED: usize = 100;
    // Slow the connection itself, because `Auto` uses deltas only for slow writes and a cap never delays a slow machine.
    let cluster = Cluster {
        bytes_per_s: Some(10 << 20),
        ..Cluster::new()
    };
    for compression in [Compression::Zstd, Compression::Auto] {
        let ((source_vm, mut params), target_vm) = (noisy(), FakeVm::new(PAGES));
        source_vm.lock().writes_at_pause = 1000..1000 + FILLED;
        params.options.compression = compression.into();
        let (outcome, received) =
            cluster.migrate((&source_vm, &target_vm), &params, &target_params(false), |_| {});
        assert_eq!(outcome, Outcome::AwaitOutcome);
        assert_moved(&source_vm, &target_vm);
        let encoding = received.unwrap().receipt.encoding.unwrap();
        assert!(encoding.delta_pages >= POKED as u64, "{encoding:?}");
        // The pages that the guest fills with one byte are the only ones that shrink.
        assert!(
            encoding.lz4_pages + encoding.zstd_pages <= FILLED as u64,
            "{encoding:?}"
        );
    }
}

#[test]
fn delta_against_a_corrupted_base_page_fails_the_migration() {
    let cluster = Cluster::new();
    let ((source_vm, mut params), target_vm) = (noisy(), FakeVm::new(PAGES));
    // The target flips a bit in every write to its memory.
    target_vm.lock().flaw = Some(Flaw::WriteWrong);
    params.options.compression = Compression::Zstd.into();
    let (outcome, received) =
        cluster.migrate((&source_vm, &target_vm), &params, &target_params(false), |_| {});
    let fault = received.unwrap_err();
    assert_eq!(fault.code, Code::DigestMismatch, "{fault}");
    assert!(!matches!(outcome, Outcome::AwaitOutcome), "{outcome:?}");
}
