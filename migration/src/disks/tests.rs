use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Barrier, Condvar, Mutex, Once};
use std::thread;
use std::time::{Duration, Instant};

use drover_proto::v1::{Compression, MigrationOptions};
use proptest::prelude::*;

use super::mirror::{BACKLOG_MAX, TIMEOUTS, Timeouts};
use super::window::THREADS_MAX;
use super::*;
use crate::codec::DiskDone;
use crate::codec::{DiskFlush, DiskOffer, Extent, Extents, OfferedDisk};
use crate::control::Control;
use crate::encode::compress::{Compressor, Decompressor, Level, Method};
use crate::source::Params;
use crate::transport::{FramedStream, IDLE_TIMEOUT};
use crate::zero::is_zero;

const SLOT: u32 = 3;
const MIB: usize = 1 << 20;
const SOON: Duration = Duration::from_millis(50);

/// A callback that receives the data after a read or before a write, and may delay the request.
type Hook = Box<dyn Fn(&[u8]) -> io::Result<()> + Sync>;

/// A disk in memory, whose zero blocks are holes.
struct Memory {
    content: Mutex<Vec<u8>>,
    flushed: Mutex<Vec<u8>>,
    written: AtomicU64,
    free: u64,
    is_full: AtomicBool,
    /// A test holds this lock to simulate hanging storage.
    hangs: Mutex<()>,
    hook: Hook,
}

impl Memory {
    fn new(bytes: usize) -> Self {
        Self {
            content: Mutex::new(vec![0; bytes]),
            flushed: Mutex::new(vec![0; bytes]),
            written: AtomicU64::new(0),
            free: u64::MAX,
            is_full: AtomicBool::new(false),
            hangs: Mutex::new(()),
            hook: Box::new(|_| Ok(())),
        }
    }

    fn content(&self) -> Vec<u8> {
        self.content.lock().expect("no panic").clone()
    }

    /// Simulates a guest write of `len` bytes at offset `at`.
    fn fill(&self, mirror: &Mirror, at: usize, len: usize, byte: u8) {
        self.content.lock().expect("no panic")[at..at + len].fill(byte);
        mirror.changed(SLOT, at as u64, len as u64);
    }

    /// Simulates enough guest writes to overflow the backlog and all buffers.
    fn flood(&self, mirror: &Mirror) {
        (0..10 * BACKLOG_MAX / BYTES as u64).for_each(|count| self.fill(mirror, 0, BYTES, count as u8 + 1));
    }
}

/// Lets requests complete only when `count` of them have begun.
fn await_requests(count: usize) -> Hook {
    let (begun, changed) = (Mutex::new(0), Condvar::new());
    Box::new(move |_| {
        let mut begun = begun.lock().expect("no panic");
        *begun += 1;
        changed.notify_all();
        let waited = changed.wait_timeout_while(begun, Duration::from_secs(60), |begun| *begun < count);
        match waited.expect("no panic").1.timed_out() {
            true => Err(io::ErrorKind::TimedOut.into()),
            false => Ok(()),
        }
    })
}

/// Blocks all requests until the returned barrier has been passed twice.
fn hold_requests(disk: &mut Memory) -> Arc<Barrier> {
    let (barrier, first) = (Arc::new(Barrier::new(2)), Once::new());
    let held = barrier.clone();
    disk.hook = Box::new(move |_| {
        first.call_once(|| {
            held.wait();
            held.wait();
        });
        Ok(())
    });
    barrier
}

/// Delays requests whose first data byte is 1, so that later requests overtake them.
fn delay_ones(data: &[u8]) -> io::Result<()> {
    if data[0] == 1 {
        thread::sleep(SOON);
    }
    Ok(())
}

fn index(at: u64) -> usize {
    usize::try_from(at).expect("a small disk")
}

impl SourceDisk for Memory {
    fn bytes(&self) -> u64 {
        self.content.lock().expect("no panic").len() as u64
    }

    fn data_bytes(&self) -> u64 {
        SourceDisk::bytes(self)
    }

    fn hole_length(&self, at: u64) -> u64 {
        let content = self.content.lock().expect("no panic");
        let blocks = content[index(at)..].chunks(index(BLOCK));
        let hole = blocks
            .take_while(|block| is_zero(block))
            .map(<[u8]>::len)
            .sum::<usize>();
        drop(content);
        // Lets the guest write into the hole.
        thread::yield_now();
        hole as u64
    }

    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        out.copy_from_slice(&self.content.lock().expect("no panic")[index(at)..][..out.len()]);
        (self.hook)(out)
    }
}

impl TargetDisk for Memory {
    fn bytes(&self) -> u64 {
        SourceDisk::bytes(self)
    }

    fn free_bytes(&self) -> Option<u64> {
        Some(self.free)
    }

    fn write_at(&self, data: &[u8], at: u64) -> io::Result<()> {
        drop(self.hangs.lock());
        (self.hook)(data)?;
        if self.is_full.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.written.fetch_add(data.len() as u64, Ordering::SeqCst);
        self.content.lock().expect("no panic")[index(at)..][..data.len()].copy_from_slice(data);
        Ok(())
    }

    fn zero(&self, at: u64, len: u64) -> io::Result<()> {
        self.content.lock().expect("no panic")[index(at)..index(at + len)].fill(0);
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        *self.flushed.lock().expect("no panic") = self.content();
        Ok(())
    }
}

fn params() -> Params {
    Params {
        migration: "m1".into(),
        vm: "vm1".into(),
        from_host: "host1".into(),
        source_epoch: 1,
        target_epoch: 2,
        options: MigrationOptions::default(),
        device_model: 0,
        cpu_profile: String::new(),
        cpu_vendor: String::new(),
        tracker: "none",
        local: true,
        idle_timeout: IDLE_TIMEOUT,
    }
}

fn receive(stream: UnixStream, to: &Memory) -> Result<(), ApiError> {
    let (disks, control) = ([(SLOT, to as &dyn TargetDisk)], Control::new(drop));
    DiskReceiver::copy(stream, &disks, "m1", IDLE_TIMEOUT, &control)?.follow(drop)
}

/// Mirrors `from` to `to`, with guest writes from `during_pass` and `after_pass`. Returns the sender's and receiver's results.
fn mirror_with(
    (from, to, mirror): (&Memory, &Memory, &Mirror),
    during_pass: impl FnOnce() + Send,
    after_pass: impl FnOnce(),
) -> [Result<(), ApiError>; 2] {
    let (one, other) = UnixStream::pair().expect("a socket pair");
    let (disks, control) = ([(SLOT, from as &dyn SourceDisk)], Control::new(drop));
    thread::scope(|scope| {
        let received = scope.spawn(|| receive(other, to));
        let guest = scope.spawn(during_pass);
        let sent = DiskSender::copy(one, &disks, (mirror, &control), &params(), Default::default()).and_then(
            |sender| {
                let follows = scope.spawn(|| sender.follow());
                guest.join().expect("no panic");
                after_pass();
                let finished = mirror.finish();
                follows.join().expect("no panic").and(finished)
            },
        );
        [sent, received.join().expect("no panic")]
    })
}

/// Offset, length and byte of a write; a third of them write zeros.
fn writes(bytes: usize) -> impl Strategy<Value = Vec<(usize, usize, u8)>> {
    let write = (0..bytes, prop_oneof![1..9000_usize, 1..2 * MIB], 0..3_u8);
    let write = write.prop_map(move |(at, len, byte)| (at, len.min(bytes - at), byte));
    prop::collection::vec(write, 0..24)
}

/// Disk size, chosen so that the last block is partial.
const BYTES: usize = 3 * MIB + 512;

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: prop::test_runner::RngSeed::Fixed(37), ..ProptestConfig::default() })]

    #[test]
    fn the_flushed_copy_equals_the_disk_for_any_write_timing(before in writes(BYTES), during in writes(BYTES), after in writes(BYTES)) {
        let (from, to, mirror) = (Memory::new(BYTES), Memory::new(BYTES), Mirror::default());
        let write = |writes: &[(usize, usize, u8)]| {
            for &(at, len, byte) in writes {
                from.fill(&mirror, at, len, byte);
                thread::yield_now();
            }
        };
        write(&before);
        let ended = mirror_with((&from, &to, &mirror), || write(&during), || write(&after));
        prop_assert_eq!(ended, [Ok(()), Ok(())]);
        prop_assert!(*to.flushed.lock().unwrap() == from.content());
    }

    #[test]
    fn extents_outside_the_disk_are_rejected(slot in 2..4_u32, at: u64, len in prop_oneof![0..2 * MIB as u64, any::<u64>()], zero: bool, method in 0..4_u32, packed_len in prop_oneof![Just(0), 0..MIB as u64, any::<u64>()]) {
        let (to, control) = (Memory::new(MIB), Control::new(drop));
        let (one, other) = UnixStream::pair().unwrap();
        let mut source = FramedStream::new(one, IDLE_TIMEOUT, &control).unwrap();
        let disks = vec![OfferedDisk { slot: SLOT, bytes: 512, data_bytes: 0 }];
        source.send(&message(DiskBody::Offer(DiskOffer { migration: "m1".into(), disks }))).unwrap();
        let extents = vec![Extent { slot, at, len, zero, method, packed_len }];
        source.send(&message(DiskBody::Extents(Extents { extents }))).unwrap();
        prop_assert_eq!(receive(other, &to).unwrap_err().code, Code::BadFrame);
    }
}

#[test]
fn a_write_that_races_with_hole_detection_is_copied() {
    /// A disk that the guest writes to right after the first hole query.
    struct Racing<'a>(&'a Memory, &'a Mirror, AtomicBool);
    impl SourceDisk for Racing<'_> {
        fn bytes(&self) -> u64 {
            SourceDisk::bytes(self.0)
        }
        fn data_bytes(&self) -> u64 {
            0
        }
        fn hole_length(&self, at: u64) -> u64 {
            let hole = self.0.hole_length(at);
            if !self.2.swap(true, Ordering::SeqCst) {
                self.0.fill(self.1, MIB, 512, 7);
            }
            hole
        }
        fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
            self.0.read_at(out, at)
        }
    }
    let (from, to, mirror) = (Memory::new(BYTES), Memory::new(BYTES), Mirror::default());
    let racing = Racing(&from, &mirror, AtomicBool::new(false));
    let (disks, control) = ([(SLOT, &racing as &dyn SourceDisk)], Control::new(drop));
    let (one, other) = UnixStream::pair().unwrap();
    thread::scope(|scope| {
        scope.spawn(|| receive(other, &to));
        DiskSender::copy(one, &disks, (&mirror, &control), &params(), Default::default()).unwrap();
    });
    assert!(to.content() == from.content());
    assert_eq!(to.written.into_inner(), BLOCK, "zero blocks are not written");
}

#[test]
fn a_flush_covers_the_writes_before_it() {
    let (from, to, mirror) = (Memory::new(MIB), Memory::new(MIB), Mirror::default());
    // Assert only afterwards: a panic in the closure would leave the sender waiting.
    let mut is_covered = false;
    let after_pass = || {
        from.fill(&mirror, 512, 512, 1);
        mirror.flush_with(|| ());
        is_covered = *to.flushed.lock().unwrap() == from.content();
    };
    assert_eq!(
        mirror_with((&from, &to, &mirror), || (), after_pass),
        [Ok(()), Ok(())]
    );
    assert!(is_covered, "the copy lacks a write");
}

#[test]
fn uncap_for_suspends_the_bandwidth_limit_temporarily() {
    let (mirror, hour) = (Mirror::default(), Duration::from_secs(3600));
    let is_delayed = || mirror.delay(Instant::now() + hour);
    mirror.uncap_for(hour);
    assert!(!is_delayed());
    mirror.uncap_for(Duration::ZERO);
    assert!(is_delayed());
    mirror.uncap();
    assert!(!is_delayed());
}

#[test]
fn uncapped_copy_is_not_charged_to_the_rate_limiter() {
    let (from, to, mirror) = (Memory::new(MIB), Memory::new(MIB), Mirror::default());
    from.fill(&mirror, 0, MIB, 1);
    let (one, other) = UnixStream::pair().unwrap();
    let (disks, control) = ([(SLOT, &from as &dyn SourceDisk)], Control::new(drop));
    control.set_bandwidth(Some(1));
    mirror.uncap_for(Duration::from_secs(3600));
    thread::scope(|scope| {
        // The receiver ends when the sender is dropped.
        scope.spawn(|| drop(receive(other, &to)));
        DiskSender::copy(one, &disks, (&mirror, &control), &params(), Default::default()).unwrap();
    });
    assert_eq!(control.rate_limiter(None).charge(0), Duration::ZERO);
}

#[test]
fn a_pool_without_space_is_refused_before_anything_is_copied() {
    let (from, mut to, mirror) = (Memory::new(MIB), Memory::new(MIB), Mirror::default());
    to.free = drover_proto::POOL_RESERVE_BYTES;
    from.fill(&mirror, 0, MIB, 1);
    let [sent, _] = mirror_with((&from, &to, &mirror), || (), || ());
    let fault = sent.unwrap_err();
    assert!(
        fault
            .message
            .contains("has 512 MiB free, but the copy needs 1 MiB"),
        "{fault}"
    );
    assert_eq!(to.written.into_inner(), 0);
}

#[test]
fn full_target_disk_fails_the_mirror_without_blocking_the_guest() {
    let (from, to, mirror) = (Memory::new(BYTES), Memory::new(BYTES), Mirror::default());
    let after_pass = || {
        to.is_full.store(true, Ordering::SeqCst);
        from.flood(&mirror);
    };
    let ended = mirror_with((&from, &to, &mirror), || (), after_pass);
    assert_eq!(
        ended.map(|ended| ended.unwrap_err().code),
        [Code::DiskUnusable; 2]
    );
}

#[test]
fn a_target_stall_neither_blocks_the_guest_nor_fails_the_mirror() {
    let guest = 4 * SOON;
    let mirror = Mirror::with_timeouts(Timeouts {
        defer: Duration::ZERO,
        guest,
        ..TIMEOUTS
    });
    let (from, to) = (Memory::new(BYTES), Memory::new(BYTES));
    let (mut was_behind, mut is_covered) = (false, false);
    let after_pass = || {
        let hangs = to.hangs.lock().unwrap();
        from.flood(&mirror);
        // The stall lasts longer than the `guest` timeout.
        while mirror.await_caught_up(3 * guest) {
            from.flood(&mirror);
        }
        from.flood(&mirror);
        (0..BYTES)
            .step_by(8192)
            .for_each(|at| from.fill(&mirror, at, 512, 0));
        was_behind = mirror.is_behind();
        mirror.flush_with(|| drop(hangs));
        is_covered = *to.flushed.lock().unwrap() == from.content();
        // Skip the final flush, to which the short `guest` timeout would apply.
        mirror.fail(ApiError::new(Code::Cancelled, "the test is over"));
    };
    let [sent, _] = mirror_with((&from, &to, &mirror), || (), after_pass);
    assert_eq!(sent.unwrap_err().code, Code::Cancelled);
    assert!(was_behind);
    assert!(is_covered, "the copy lacks a write");
}

/// Runs `wait` against a hanging target, and asserts that the timeout [`SOON`] ends the wait.
fn assert_stalls(timeouts: Timeouts, wait: impl FnOnce(&Memory, &Mirror)) {
    let (from, to, mirror) = (
        Memory::new(BYTES),
        Memory::new(BYTES),
        Mirror::with_timeouts(timeouts),
    );
    let after_pass = || {
        let _hangs = to.hangs.lock().expect("no panic");
        from.fill(&mirror, 0, 512, 1);
        wait(&from, &mirror);
    };
    let [sent, received] = mirror_with((&from, &to, &mirror), || (), after_pass);
    let fault = sent.expect_err("the mirror fails");
    assert_eq!(fault.code, Code::Stalled);
    assert!(fault.message.contains("for 50 ms"), "{fault}");
    received.expect_err("the copy is incomplete");
}

#[test]
fn a_hanging_target_blocks_the_guest_only_until_the_timeout() {
    assert_stalls(
        Timeouts {
            guest: SOON,
            ..TIMEOUTS
        },
        Memory::flood,
    );
}

#[test]
fn a_stall_that_does_not_end_fails_the_mirror() {
    assert_stalls(
        Timeouts {
            stall: SOON,
            ..TIMEOUTS
        },
        |_, mirror| mirror.flush_with(|| ()),
    );
}

#[test]
fn a_stall_during_the_blackout_uses_the_short_timeout() {
    assert_stalls(
        Timeouts {
            guest: SOON,
            ..TIMEOUTS
        },
        |_, mirror| {
            mirror.uncap();
            mirror.flush_with(|| ());
        },
    );
}

#[test]
fn repeated_target_stalls_eventually_block_guest_writes() {
    let mirror = Mirror::with_timeouts(Timeouts {
        defer: SOON / 4,
        guest: SOON,
        ..TIMEOUTS
    });
    let bytes = 2 * BACKLOG_MAX;
    mirror.begin_pass(&[OfferedDisk {
        slot: SLOT,
        bytes,
        data_bytes: 0,
    }]);
    mirror.advance(SLOT, bytes);
    mirror.end_pass();
    let failures = [(); 3].map(|()| {
        mirror.take();
        mirror.changed(SLOT, 0, bytes);
        mirror.failure().map(|fault| fault.code)
    });
    assert_eq!(failures, [None, None, Some(Code::Stalled)]);
}

#[test]
fn a_flush_waits_for_the_reads_of_all_deferred_writes() {
    let mirror = Mirror::default();
    mirror.begin_pass(&[OfferedDisk {
        slot: SLOT,
        bytes: BLOCK,
        data_bytes: 0,
    }]);
    mirror.advance(SLOT, BLOCK);
    mirror.changed(SLOT, 0, 512);
    mirror.flushed(0);
    let steps = mirror.flush_with(|| {
        let steps = [(); 3].map(|()| (mirror.take().flush, mirror.take_deferred().is_some()));
        mirror.flushed(1);
        steps
    });
    assert_eq!(steps, [(None, true), (None, false), (Some(1), false)]);
}

#[test]
fn the_initial_pass_does_not_block_guest_writes() {
    let mirror = Mirror::with_timeouts(Timeouts {
        defer: TIMEOUTS.guest,
        ..TIMEOUTS
    });
    // The pass cannot end, because the disk exceeds the read and write windows.
    let (from, mut to) = (Memory::new(24 * MIB), Memory::new(24 * MIB));
    from.fill(&mirror, 0, 24 * MIB, 1);
    let barrier = hold_requests(&mut to);
    let during_pass = || {
        barrier.wait();
        from.flood(&mirror);
        barrier.wait();
    };
    assert_eq!(
        mirror_with((&from, &to, &mirror), during_pass, || ()),
        [Ok(()), Ok(())]
    );
    assert!(to.content() == from.content());
    assert!(
        to.written.into_inner() <= 28 << 20,
        "rewritten blocks are sent only once more"
    );
}

#[test]
fn the_copy_converges_while_the_guest_outruns_the_target() {
    const BLOCKS: usize = 8192;
    let mirror = Mirror::default();
    let (from, mut to) = (Memory::new(BLOCKS << 12), Memory::new(BLOCKS << 12));
    from.fill(&mirror, 0, BLOCKS << 12, 1);
    to.hook = Box::new(|_| {
        thread::sleep(Duration::from_millis(5));
        Ok(())
    });
    // There are at most five stalls, and none costs much more than one pass.
    let is_endless = || to.written.load(Ordering::SeqCst) > 16 * BLOCKS as u64 * BLOCK;
    let is_flushed = AtomicBool::new(false);
    thread::scope(|scope| {
        let guest = scope.spawn(|| {
            let mut count = 0;
            while !is_flushed.load(Ordering::SeqCst) && !is_endless() {
                from.fill(&mirror, (count * 2654 % BLOCKS) << 12, 4096, (count % 251) as u8);
                count += 1;
            }
        });
        let after_pass = || {
            mirror.flush_with(|| ());
            is_flushed.store(true, Ordering::SeqCst);
            guest.join().unwrap();
        };
        assert_eq!(
            mirror_with((&from, &to, &mirror), || (), after_pass),
            [Ok(()), Ok(())]
        );
    });
    assert!(!is_endless(), "the copy ended only after the guest");
    assert!(*to.flushed.lock().unwrap() == from.content());
}

#[test]
fn reads_and_writes_are_in_flight_together() {
    let (mut from, mut to, mirror) = (Memory::new(8 * MIB), Memory::new(8 * MIB), Mirror::default());
    (0..8 * MIB)
        .step_by(8 * MIB / THREADS_MAX)
        .for_each(|at| from.fill(&mirror, at, 512, 1));
    (from.hook, to.hook) = (await_requests(8), await_requests(THREADS_MAX));
    assert_eq!(mirror_with((&from, &to, &mirror), || (), || ()), [Ok(()), Ok(())]);
    assert!(to.content() == from.content());
}

#[test]
fn results_keep_the_order_of_their_requests() {
    let range = Range {
        slot: SLOT,
        at: 0,
        end: BLOCK,
    };
    let results = window::with_window(|reads| {
        for byte in [1, 2] {
            reads
                .start(range, 0, move || delay_ones(&[byte]).map(|()| byte).unwrap())
                .unwrap();
        }
        [(); 3].map(|()| reads.take_oldest(true))
    });
    assert_eq!(results, [Some(1), Some(2), None]);
}

#[test]
fn overlapping_extents_are_written_in_order_and_before_the_flush() {
    let (mut to, control, mut expected) = (Memory::new(MIB), Control::new(drop), vec![0; MIB]);
    to.hook = Box::new(delay_ones);
    let (one, other) = UnixStream::pair().unwrap();
    let mut source = FramedStream::new(one, IDLE_TIMEOUT, &control).unwrap();
    let disks = vec![OfferedDisk {
        slot: SLOT,
        bytes: MIB as u64,
        data_bytes: 0,
    }];
    let migration = "m1".into();
    source
        .send(&message(DiskBody::Offer(DiskOffer { migration, disks })))
        .unwrap();
    for (at, byte) in [(0, 1), (512, 2), (8192, 1), (7680, 0), (16384, 1)] {
        let extents = vec![Extent {
            slot: SLOT,
            at,
            len: 1024,
            zero: byte == 0,
            ..Extent::default()
        }];
        source
            .send(&message(DiskBody::Extents(Extents { extents })))
            .unwrap();
        if byte != 0 {
            source.send_content(&[byte; 1024]).unwrap();
        }
        expected[index(at)..][..1024].fill(byte);
    }
    for last in [false, true] {
        source
            .send(&message(DiskBody::Flush(DiskFlush { last })))
            .unwrap();
    }
    receive(other, &to).unwrap();
    assert!(*to.flushed.lock().unwrap() == expected);
}

#[test]
fn target_disks_are_flushed_in_parallel() {
    /// Stands for three disks, whose flushes finish only when all have begun.
    struct Waiting(Hook);
    impl TargetDisk for Waiting {
        fn bytes(&self) -> u64 {
            0
        }
        fn free_bytes(&self) -> Option<u64> {
            None
        }
        fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
            Ok(())
        }
        fn zero(&self, _: u64, _: u64) -> io::Result<()> {
            Ok(())
        }
        fn flush(&self) -> io::Result<()> {
            self.0(&[])
        }
    }
    let waiting = Waiting(await_requests(3));
    let disks = [1, 2, 3].map(|slot| (slot, &waiting as &dyn TargetDisk));
    assert_eq!(receiver::flush_all(&disks), Ok(()));
}

/// Copies a disk of text, noise and zeros over a link of 20 MiB/s to a target that replies with `decompresses`. Returns
/// the copy, which has been built from the frames, the disk, and the bytes of data on the wire.
fn copy_over_slow_link(compression: Compression, decompresses: bool) -> (Vec<u8>, Vec<u8>, usize) {
    let (from, mirror, control) = (Memory::new(24 * MIB), Mirror::default(), Control::new(drop));
    for at in (0..24 * MIB).step_by(MIB) {
        from.fill(&Mirror::default(), at, MIB / 2, 1);
        from.fill(&Mirror::default(), at + MIB / 2 + 8192, 4096, 2);
        from.fill(&Mirror::default(), at + MIB / 4 * 3, MIB / 4, 3);
    }
    let mut params = Params {
        local: false,
        ..params()
    };
    params.options.bandwidth_mib_s = 20;
    params.options.set_compression(compression);
    let (one, other) = UnixStream::pair().unwrap();
    let disks = [(SLOT, &from as &dyn SourceDisk)];
    let (mut copy, mut wire_bytes) = (vec![0; 24 * MIB], 0);
    thread::scope(|scope| {
        scope.spawn(|| {
            DiskSender::copy(one, &disks, (&mirror, &control), &params, Default::default())
                .map(drop)
                .unwrap()
        });
        let mut target = FramedStream::new(other, IDLE_TIMEOUT, &control).unwrap();
        loop {
            let body = body_of(target.receive(&mut Vec::new()).unwrap().0).unwrap();
            let DiskBody::Extents(Extents { extents }) = &body else {
                target
                    .send(&message(DiskBody::Done(DiskDone { decompresses })))
                    .unwrap();
                match body {
                    DiskBody::Flush(_) => break,
                    _ => continue,
                }
            };
            for extent in extents {
                let out = &mut copy[index(extent.at)..][..index(extent.len)];
                let packing = extent.packing().unwrap();
                let mut data = vec![0; packing.map_or(out.len(), |(_, length)| length)];
                target.receive_content(&mut data).unwrap();
                wire_bytes += data.len();
                match packing {
                    Some((method, _)) => Decompressor::default().decompress(method, &data, out).unwrap(),
                    None => out.copy_from_slice(&data),
                }
            }
        }
    });
    (copy, from.content(), wire_bytes)
}

#[test]
fn disk_is_compressed_on_a_slow_link_unless_the_user_or_the_target_refuses() {
    const DATA_BYTES: usize = 24 * (MIB / 4 * 3 + 4096);
    for (compression, decompresses, is_compressed) in [
        (Compression::Auto, true, true),
        (Compression::Lz4, true, true),
        (Compression::Off, true, false),
        (Compression::Zstd, false, false),
    ] {
        let (copy, disk, wire_bytes) = copy_over_slow_link(compression, decompresses);
        assert!(copy == disk, "{compression:?}");
        assert_eq!(
            wire_bytes < DATA_BYTES,
            is_compressed,
            "{compression:?}: {wire_bytes}"
        );
    }
}

#[test]
fn compressed_extent_is_written_only_if_it_has_its_announced_length() {
    let mut packed = vec![0; Compressor::max_output_size(8192)];
    let length = Compressor::default().compress(Level::ZSTD, &[7; 8192], &mut packed);
    packed.truncate(length.unwrap().unwrap());
    for len in [8192, 4096, 16384] {
        let (to, control) = (Memory::new(MIB), Control::new(drop));
        let (one, other) = UnixStream::pair().unwrap();
        let mut source = FramedStream::new(one, IDLE_TIMEOUT, &control).unwrap();
        let disks = vec![OfferedDisk {
            slot: SLOT,
            bytes: MIB as u64,
            data_bytes: 0,
        }];
        source
            .send(&message(DiskBody::Offer(DiskOffer {
                migration: "m1".into(),
                disks,
            })))
            .unwrap();
        let (method, packed_len) = (Method::Zstd as u32, packed.len() as u64);
        let extents = vec![Extent {
            slot: SLOT,
            at: 0,
            len,
            zero: false,
            method,
            packed_len,
        }];
        source
            .send(&message(DiskBody::Extents(Extents { extents })))
            .unwrap();
        source.send_content(&packed).unwrap();
        for last in [false, true] {
            source
                .send(&message(DiskBody::Flush(DiskFlush { last })))
                .unwrap();
        }
        let received = receive(other, &to).map_err(|fault| fault.code);
        let written = to.content().iter().filter(|byte| **byte == 7).count();
        let expected = if len == 8192 {
            (Ok(()), 8192)
        } else {
            (Err(Code::BadFrame), 0)
        };
        assert_eq!((received, written), expected);
    }
}
