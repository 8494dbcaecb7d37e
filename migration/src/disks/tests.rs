use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use drover_proto::v1::MigrationOptions;
use proptest::prelude::*;

use super::mirror::BACKLOG_MAX;
use super::*;
use crate::codec::{DiskOffer, Extent, Extents, OfferedDisk};
use crate::control::Control;
use crate::source::Params;
use crate::transport::{FramedStream, IDLE_TIMEOUT};
use crate::zero::is_zero;

const SLOT: u32 = 3;
const MIB: usize = 1 << 20;

/// A disk in memory, whose zero blocks are holes.
struct Memory {
    content: Mutex<Vec<u8>>,
    flushed: Mutex<Vec<u8>>,
    written: AtomicU64,
    free: u64,
    is_full: AtomicBool,
    /// Held while the storage hangs.
    hangs: Mutex<()>,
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
        }
    }

    fn content(&self) -> Vec<u8> {
        self.content.lock().expect("no panic").clone()
    }

    /// A write of the guest.
    fn fill(&self, mirror: &Mirror, at: usize, len: usize, byte: u8) {
        self.content.lock().expect("no panic")[at..at + len].fill(byte);
        mirror.changed(SLOT, at as u64, len as u64);
    }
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
        Ok(())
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

/// Mirrors `from` to `to` while `during_pass`, and then `after_pass`, write. Returns the results of sender and receiver.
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
        let sent = DiskSender::copy(one, &disks, (mirror, &control), &params(), 0).and_then(|sender| {
            let follows = scope.spawn(|| sender.follow());
            guest.join().expect("no panic");
            after_pass();
            let finished = mirror.finish();
            follows.join().expect("no panic").and(finished)
        });
        [sent, received.join().expect("no panic")]
    })
}

/// Offset, length and byte of a write; a third of them write zeros.
fn writes(bytes: usize) -> impl Strategy<Value = Vec<(usize, usize, u8)>> {
    let write = (0..bytes, prop_oneof![1..9000_usize, 1..2 * MIB], 0..3_u8);
    let write = write.prop_map(move |(at, len, byte)| (at, len.min(bytes - at), byte));
    prop::collection::vec(write, 0..24)
}

/// The last block is incomplete.
const BYTES: usize = 3 * MIB + 512;

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: prop::test_runner::RngSeed::Fixed(37), ..ProptestConfig::default() })]

    #[test]
    fn the_flushed_copy_equals_the_disk_whenever_the_guest_writes(before in writes(BYTES), during in writes(BYTES), after in writes(BYTES)) {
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
    fn no_extent_of_a_source_is_written_outside_the_disk(slot in 2..4_u32, at: u64, len in prop_oneof![0..2 * MIB as u64, any::<u64>()], zero: bool) {
        let (to, control) = (Memory::new(MIB), Control::new(drop));
        let (one, other) = UnixStream::pair().unwrap();
        let mut source = FramedStream::new(one, IDLE_TIMEOUT, &control).unwrap();
        let disks = vec![OfferedDisk { slot: SLOT, bytes: 512, data_bytes: 0 }];
        source.send(&message(DiskBody::Offer(DiskOffer { migration: "m1".into(), disks }))).unwrap();
        let extents = vec![Extent { slot, at, len, zero }];
        source.send(&message(DiskBody::Extents(Extents { extents }))).unwrap();
        prop_assert_eq!(receive(other, &to).unwrap_err().code, Code::BadFrame);
    }
}

#[test]
fn a_write_into_a_hole_that_the_pass_is_about_to_skip_is_copied() {
    /// Its guest writes right after the first look for a hole.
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
        DiskSender::copy(one, &disks, (&mirror, &control), &params(), 0).unwrap();
    });
    assert!(to.content() == from.content());
    assert_eq!(to.written.into_inner(), BLOCK, "zero blocks are not written");
}

#[test]
fn a_flush_covers_the_writes_before_it() {
    let (from, to, mirror) = (Memory::new(MIB), Memory::new(MIB), Mirror::default());
    // A panic in between would leave the sender waiting.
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
fn the_bandwidth_limit_returns_after_a_flush_but_not_after_the_pause() {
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
fn bytes_that_are_exempt_from_the_bandwidth_limit_do_not_delay_later_ones() {
    let (from, to, mirror) = (Memory::new(MIB), Memory::new(MIB), Mirror::default());
    from.fill(&mirror, 0, MIB, 1);
    let (one, other) = UnixStream::pair().unwrap();
    let (disks, control) = ([(SLOT, &from as &dyn SourceDisk)], Control::new(drop));
    control.set_bandwidth(Some(1));
    mirror.uncap_for(Duration::from_secs(3600));
    thread::scope(|scope| {
        // The receiver ends when the sender is dropped.
        scope.spawn(|| drop(receive(other, &to)));
        DiskSender::copy(one, &disks, (&mirror, &control), &params(), 0).unwrap();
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
fn a_target_that_becomes_full_ends_the_mirror_and_lets_the_guest_write() {
    let (from, to, mirror) = (Memory::new(BYTES), Memory::new(BYTES), Mirror::default());
    let after_pass = || {
        to.is_full.store(true, Ordering::SeqCst);
        (0..10 * BACKLOG_MAX / BYTES as u64).for_each(|_| from.fill(&mirror, 0, BYTES, 1));
    };
    let ended = mirror_with((&from, &to, &mirror), || (), after_pass);
    assert_eq!(
        ended.map(|ended| ended.unwrap_err().code),
        [Code::DiskUnusable; 2]
    );
}

#[test]
fn a_guest_waits_for_a_target_that_hangs_only_until_the_mirror_has_stalled() {
    let mirror = Mirror::with_stall_timeout(Duration::from_millis(50));
    let (from, to) = (Memory::new(BYTES), Memory::new(BYTES));
    let after_pass = || {
        let _hangs = to.hangs.lock().unwrap();
        (0..10 * BACKLOG_MAX / BYTES as u64).for_each(|_| from.fill(&mirror, 0, BYTES, 1));
    };
    let [sent, received] = mirror_with((&from, &to, &mirror), || (), after_pass);
    assert_eq!(sent.unwrap_err().code, Code::Stalled);
    received.unwrap_err();
}

#[test]
fn the_copies_are_flushed_in_parallel() {
    /// Stands for three disks, whose flushes finish only when all have begun.
    #[derive(Default)]
    struct Waiting(Mutex<u32>, Condvar);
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
            let mut begun = self.0.lock().unwrap();
            *begun += 1;
            self.1.notify_all();
            let waited = self
                .1
                .wait_timeout_while(begun, Duration::from_secs(60), |begun| *begun < 3);
            match waited.unwrap().1.timed_out() {
                true => Err(io::ErrorKind::TimedOut.into()),
                false => Ok(()),
            }
        }
    }
    let waiting = Waiting::default();
    let disks = [1, 2, 3].map(|slot| (slot, &waiting as &dyn TargetDisk));
    assert_eq!(receiver::flush_all(&disks), Ok(()));
    assert_eq!(*waiting.0.lock().unwrap(), 3);
}
