//! Disks with their worker threads and many requests in flight, by io_uring and by threads.

use std::fs::{File, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Barrier, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use drover_capabilities::{Capability, require};
use drover_migration::control::Control;
use drover_migration::disks::{DiskReceiver, DiskSender, Mirror, SourceDisk, TargetDisk};
use drover_migration::source::Params;
use drover_migration::vm::PageSet;
use drover_vmm::block::direct_io::IoMode;
use drover_vmm::block::disk::{ChangeObserver, Disk};
use drover_vmm::devices::throttle::Limits;
use drover_vmm::devices::virtio::blk::Blk;
use drover_vmm::devices::virtio::pipeline::{Completion, Request};
use drover_vmm::devices::virtio::queue::{Buffer, Chain};
use drover_vmm::devices::virtio::{Device, worker};
use drover_vmm::memory::uffd::Uffd;
use drover_vmm::run::gate::LeasedResource;
use proptest::prelude::*;

use crate::driver::{DATA, INDIRECT, NEXT, Rig, SIZE, USED, WRITE};
use crate::flaky::{Flaky, Held};

const IN: u32 = 0;
const OUT: u32 = 1;
const FLUSH: u32 = 4;
const WRITE_ZEROES: u32 = 13;
const OK: u8 = 0;
const IO_ERROR: u8 = 1;
const DOORBELL: u64 = 0x3000;
const BYTES: usize = 4 << 20;
const QUEUES: usize = 4;
const PATIENCE: Duration = Duration::from_secs(60);
const MODES: [IoMode; 2] = [IoMode::IoUring, IoMode::Threads];

fn await_that(what: &str, mut is_so: impl FnMut() -> bool) {
    let began = Instant::now();
    while !is_so() {
        assert!(began.elapsed() < PATIENCE, "{what}");
        std::thread::yield_now();
    }
}

fn open(path: &Path, mode: IoMode) -> Arc<Disk> {
    let disk = Disk::open(path, false, "").unwrap();
    disk.choose_io_path(mode, QUEUES);
    assert_eq!(
        disk.io_path() == "io_uring",
        mode != IoMode::Threads,
        "{}",
        disk.io_path()
    );
    Arc::new(disk)
}

fn header(kind: u32, sector: u64) -> Vec<u8> {
    [u64::from(kind).to_le_bytes(), sector.to_le_bytes()].concat()
}

/// The aligned data buffer of a slot. The page before it has the request's header, status and descriptors.
fn buffer(slot: u16) -> u64 {
    DATA + (u64::from(slot) << 20) + 0x1000
}

/// A driver with a slot for each entry of the disk's first queue.
struct Guest {
    rig: Rig,
    disk: Arc<Disk>,
    workers: Vec<JoinHandle<()>>,
    /// Last, so that the disk is closed first.
    storage: Option<Arc<Flaky>>,
}

impl Guest {
    fn new(disk: Arc<Disk>) -> Self {
        let mut rig = Rig::new(Arc::new(Blk::new(disk.clone(), QUEUES)));
        disk.acquire().unwrap();
        rig.gate.add_acquired(disk.clone()).unwrap();
        rig.start();
        let workers = worker::start(&rig.device, 1).unwrap();
        Self {
            rig,
            disk,
            workers,
            storage: None,
        }
    }

    /// On storage that can hold back its replies. `None` if the test is skipped.
    fn on_flaky(mode: IoMode) -> Option<(Arc<Flaky>, Self)> {
        let storage = Arc::new(require(&[Capability::IoUring]).then(|| Flaky::mount(BYTES))??);
        let mut guest = Self::new(open(&storage.file(), mode));
        guest.storage = Some(storage.clone());
        // The first write measures the free space.
        guest.disk.write_at(&[7; 4096], 0).unwrap();
        Some((storage, guest))
    }

    /// `data` has the offsets in the slot's buffer and the lengths.
    fn offer(&mut self, slot: u16, kind: u32, sector: u64, data: &[(u64, u32)]) {
        let (rig, page) = (&mut self.rig, buffer(slot) - 0x1000);
        rig.write(page, &[header(kind, sector), vec![0xee]].concat());
        let flags = if kind == IN { NEXT | WRITE } else { NEXT };
        let mut parts = vec![(page, 16, NEXT)];
        parts.extend(data.iter().map(|(at, len)| (buffer(slot) + at, *len, flags)));
        parts.push((page + 16, 1, WRITE));
        for (index, (gpa, len, flags)) in (0u16..).zip(&parts) {
            rig.descriptor_at(page + 32 + 16 * u64::from(index), *gpa, *len, *flags, index + 1);
        }
        rig.descriptor(slot, page + 32, 16 * parts.len() as u32, INDIRECT, 0);
        rig.offer(slot);
        rig.set(DOORBELL, &[0, 0]);
    }

    fn write(&mut self, slot: u16, sector: u64, data: &[u8]) {
        self.rig.write(buffer(slot), data);
        self.offer(slot, OUT, sector, &[(0, data.len() as u32)]);
    }

    /// Waits until exactly these slots are answered, each with `status`.
    fn expect(&mut self, slots: std::ops::Range<u16>, status: u8) {
        let mut found = Vec::new();
        await_that("requests are not answered", || {
            found.extend(self.rig.used().iter().map(|(head, _)| *head as u16));
            found.len() >= slots.len()
        });
        found.sort_unstable();
        assert_eq!(found, slots.collect::<Vec<_>>());
        for slot in found {
            assert_eq!(self.rig.read(buffer(slot) - 0x1000 + 16, 1), [status]);
        }
    }

    /// Makes the first page of slot 0's buffer missing, as in a post-copy. Also returns the page's number.
    fn make_first_buffer_missing(&self) -> (Uffd, u64) {
        let (uffd, page) = (Uffd::open().unwrap(), buffer(0) / 4096);
        // Fills all other holes.
        self.rig.write(0, &self.rig.read(0, buffer(1) as usize));
        self.rig.memory.zero_pages(page, 1).unwrap();
        self.rig.memory.catch_missing(&uffd).unwrap();
        (uffd, page)
    }

    fn stored(&self, at: u64, len: usize) -> Vec<u8> {
        let mut data = vec![0; len];
        self.disk.read_at(&mut data, at).unwrap();
        data
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.storage.iter().for_each(|storage| storage.release());
        self.rig.gate.quit();
        self.workers.drain(..).for_each(|worker| worker.join().unwrap());
    }
}

#[test]
fn a_whole_queue_is_in_flight_and_its_pages_become_dirty_after_the_completion() {
    let Some((storage, mut guest)) = Guest::on_flaky(IoMode::IoUring) else {
        return;
    };
    storage.hold(Held::Reads);
    (0..SIZE).for_each(|slot| guest.offer(slot, IN, 0, &[(0, 4096), (8192, 4096)]));
    await_that("reads wait for each other", || {
        storage.held() >= usize::from(SIZE)
    });
    // A migration sends these pages with their old content.
    guest.rig.memory.forget_written();
    storage.release();
    guest.expect(0..SIZE, OK);
    let mut dirty = PageSet::empty(guest.rig.memory.pages());
    guest.rig.memory.fetch_written(&mut dirty);
    for slot in 0..SIZE {
        assert_eq!(guest.rig.read(buffer(slot), 4096), [7; 4096]);
        assert_eq!(
            [0, 1, 2].map(|page| dirty.contains(buffer(slot) / 4096 + page)),
            [true, false, true]
        );
    }
}

#[test]
fn a_snapshots_instant_and_the_release_of_the_lock_wait_for_a_read_in_flight() {
    for mode in MODES {
        let Some((storage, mut guest)) = Guest::on_flaky(mode) else {
            return;
        };
        // Opening it later would wait for the held read.
        let other = File::open(storage.file()).unwrap();
        storage.hold(Held::Reads);
        guest.offer(0, IN, 4096, &[(0, 4096)]);
        await_that("the read does not start", || storage.held() > 0);
        guest.rig.gate.close(false);
        guest
            .rig
            .gate
            .await_drained(Duration::from_millis(200))
            .unwrap_err();
        assert!(matches!(other.try_lock(), Err(TryLockError::WouldBlock)));
        storage.release();
        guest.rig.gate.await_drained(PATIENCE).unwrap();
        assert_eq!(guest.rig.used(), [(0, 4097)]);
        other.try_lock().unwrap();
    }
}

#[test]
fn a_reset_waits_for_a_read_in_flight() {
    let Some((storage, mut guest)) = Guest::on_flaky(IoMode::IoUring) else {
        return;
    };
    storage.hold(Held::Reads);
    guest.offer(0, IN, 0, &[(0, 4096)]);
    await_that("the read does not start", || storage.held() > 0);
    guest.rig.set(20, &[0]);
    assert_ne!(guest.rig.status(), 0);
    storage.release();
    await_that("the reset does not end", || guest.rig.status() == 0);
}

#[test]
fn a_prepared_write_does_not_start_after_the_lease_has_ended() {
    let Some((storage, guest)) = Guest::on_flaky(IoMode::IoUring) else {
        return;
    };
    let (rig, blk) = (&guest.rig, Blk::new(open(&storage.file(), IoMode::IoUring), 1));
    let mut pipeline = blk.pipeline(rig.memory.mapped(), &rig.gate).unwrap();
    let part = |gpa, len| Buffer { gpa, len };
    let chain = Chain {
        heads: vec![(0, 1)],
        readable: vec![part(DATA, 16), part(buffer(0), 4096)],
        writable: vec![part(DATA + 16, 1)],
    };
    let (permit, features) = (rig.gate.begin().unwrap(), blk.features());
    rig.write(DATA, &header(OUT, 8));
    blk.serve(0, &chain, rig.memory.mapped(), features, &permit)
        .unwrap();

    rig.write(DATA, &header(OUT, 0));
    pipeline
        .add(Request {
            queue: 0,
            features,
            chain,
        })
        .unwrap();
    rig.gate.open(1).unwrap();
    pipeline.submit(&permit);
    assert!(matches!(
        pipeline.next_completion(),
        Some((_, Completion::NeedsThread))
    ));
    assert_eq!(guest.stored(0, 4096), [7; 4096]);
}

#[test]
fn a_write_that_waits_for_a_page_does_not_start_after_the_lease_has_ended() {
    [IoMode::Auto, IoMode::Threads]
        .into_iter()
        .for_each(end_the_lease_during_a_page_fault);
}

fn end_the_lease_during_a_page_fault(mode: IoMode) {
    let guest = require(&[Capability::Userfaultfd]).then(|| on_loop_device("512", mode));
    let Some(mut guest) = guest.flatten() else {
        return;
    };
    guest.disk.write_at(&[7; 4096], 0).unwrap();
    let ((uffd, page), memory) = (guest.make_first_buffer_missing(), guest.rig.memory.clone());
    guest.offer(0, OUT, 0, &[(0, 4096)]);
    let mut faults = Vec::new();
    uffd.faults(PATIENCE, &mut faults).unwrap();
    assert_eq!(memory.page_at(faults[0]), Some(page));
    guest.rig.gate.open(1).unwrap();
    memory.place(&uffd, page, None, 1).unwrap();
    guest.rig.gate.close(true);
    guest.rig.gate.await_drained(PATIENCE).unwrap();
    assert_eq!(guest.stored(0, 4096), [7; 4096]);
    guest.rig.gate.open(u64::MAX).unwrap();
    guest.expect(0..1, OK);
    assert_eq!(guest.stored(0, 4096), [0; 4096]);
}

/// A request for the first 4 KiB of the disk, with the buffer of `slot`.
fn first_block(rig: &Rig, slot: u16, kind: u32) -> Chain {
    let (at, part) = (DATA + 32 * u64::from(slot), |gpa, len| Buffer { gpa, len });
    rig.write(at, &header(kind, 0));
    let mut readable = vec![part(at, 16), part(buffer(slot), 4096), part(at + 16, 1)];
    let writable = readable.split_off(if kind == IN { 1 } else { 2 });
    Chain {
        heads: vec![(slot, 1)],
        readable,
        writable,
    }
}

#[test]
fn pages_are_touched_only_in_a_post_copy_or_in_a_batch_with_a_write() {
    for (kinds, is_post_copy, pages) in [([IN, IN], false, 0), ([IN, IN], true, 2), ([IN, OUT], false, 2)] {
        let Some((storage, guest)) = Guest::on_flaky(IoMode::IoUring) else {
            return;
        };
        let (rig, disk) = (&guest.rig, open(&storage.file(), IoMode::IoUring));
        disk.write_at(&[7; 4096], 0).unwrap();
        let blk = Blk::new(disk, 1);
        let mut pipeline = blk.pipeline(rig.memory.mapped(), &rig.gate).unwrap();
        for (slot, kind) in (0..).zip(kinds) {
            let (features, chain) = (blk.features(), first_block(rig, slot, kind));
            pipeline
                .add(Request {
                    queue: 0,
                    features,
                    chain,
                })
                .unwrap();
        }
        let allocated = || rig.memory.file().metadata().unwrap().blocks() / 8;
        let (before, permit) = (allocated(), rig.gate.begin().unwrap());
        // Without a lease nothing reaches the kernel, so only the pipeline can allocate the pages.
        rig.gate.open(1).unwrap();
        pipeline.set_post_copy(is_post_copy);
        pipeline.submit(&permit);
        assert_eq!(allocated() - before, pages, "{kinds:?}, {is_post_copy}");
    }
}

#[test]
fn a_worker_does_not_sync_if_the_dirty_limit_is_reached_during_its_request() {
    if !require(&[Capability::Userfaultfd]) {
        return;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(BYTES as u64).unwrap();
    let guest = Guest::new(open(file.path(), IoMode::Threads));
    guest.disk.write_at(&vec![7; BYTES], 0).unwrap();
    let (rig, blk) = (&guest.rig, Blk::new(guest.disk.clone(), 1));
    let chain = first_block(rig, 0, OUT);
    let (uffd, page) = guest.make_first_buffer_missing();
    std::thread::scope(|scope| {
        let is_postponed = scope.spawn(|| {
            let permit = rig.gate.begin().unwrap();
            permit.set_leads(true);
            blk.serve(0, &chain, rig.memory.mapped(), blk.features(), &permit)
                .unwrap();
            permit.take_postponed()
        });
        uffd.faults(PATIENCE, &mut Vec::new()).unwrap();
        // They reduce the first disk's share of 64 MiB to less than it has written.
        let _other_disks = [(); 16].map(|()| open(file.path(), IoMode::Threads));
        rig.memory.place(&uffd, page, None, 1).unwrap();
        assert!(is_postponed.join().unwrap());
    });
    assert_eq!(guest.stored(0, 4096), [7; 4096]);
}

/// Holds each change until it is told to go on, as a snapshot's copy does on slow storage.
struct SlowObserver(Barrier);

impl ChangeObserver for SlowObserver {
    fn before_change(&self, _: u64, _: u64) {
        self.0.wait();
        self.0.wait();
    }
}

#[test]
fn a_write_that_waits_for_a_snapshot_does_not_start_after_the_lease_has_ended() {
    for mode in MODES {
        let Some((_storage, mut guest)) = Guest::on_flaky(mode) else {
            return;
        };
        let observer = Arc::new(SlowObserver(Barrier::new(2)));
        guest.disk.set_observer(Some(observer.clone()));
        guest.write(0, 0, &[9; 4096]);
        observer.0.wait();
        guest.rig.gate.open(1).unwrap();
        observer.0.wait();
        guest.rig.gate.close(true);
        guest.rig.gate.await_drained(PATIENCE).unwrap();
        assert_eq!(guest.stored(0, 4096), [7; 4096]);
        guest.disk.set_observer(None);
        guest.rig.gate.open(u64::MAX).unwrap();
        guest.expect(0..1, OK);
        assert_eq!(guest.stored(0, 4096), [9; 4096]);
    }
}

#[test]
fn a_disk_is_ready_for_a_pause_only_with_few_requests_in_flight() {
    let Some((storage, guest)) = Guest::on_flaky(IoMode::IoUring) else {
        return;
    };
    let part = |gpa, len| Buffer { gpa, len };
    let request = || Request {
        queue: 0,
        features: 0,
        chain: Chain {
            heads: vec![(0, 1)],
            readable: vec![part(DATA, 16)],
            writable: vec![part(buffer(0), 4096), part(DATA + 16, 1)],
        },
    };
    guest.rig.write(DATA, &header(IN, 0));
    let (gate, disk) = (&guest.rig.gate, open(&storage.file(), IoMode::IoUring));
    gate.add_acquired(disk.clone()).unwrap();
    let blk = Blk::new(disk, 1);
    let mut pipeline = blk.pipeline(guest.rig.memory.mapped(), gate).unwrap();
    (0..32).for_each(|_| pipeline.add(request()).unwrap());
    assert!(pipeline.has_room());
    gate.announce_pause(true);
    pipeline.submit(&gate.begin().unwrap());
    for left in (0..32).rev() {
        await_that("a read does not end", || pipeline.next_completion().is_some());
        assert_eq!(
            [gate.is_ready_for_pause(), pipeline.has_room()],
            [left <= 16, left < 16]
        );
    }
}

#[test]
fn a_worker_leaves_a_write_that_must_first_sync_to_a_thread() {
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(BYTES as u64).unwrap();
    let guest = Guest::new(open(file.path(), IoMode::Threads));
    let (blk, part) = (Blk::new(guest.disk.clone(), 1), |gpa, len| Buffer { gpa, len });
    let chain = Chain {
        heads: vec![(0, 1)],
        readable: vec![part(DATA, 16), part(buffer(0), 512 << 10)],
        writable: vec![part(DATA + 16, 1)],
    };
    guest.rig.write(DATA, &header(OUT, 0));
    let permit = guest.rig.gate.begin().unwrap();
    permit.set_leads(true);
    let is_postponed = || {
        let memory = guest.rig.memory.mapped();
        blk.serve(0, &chain, memory, blk.features(), &permit).unwrap();
        permit.take_postponed()
    };
    assert!(!is_postponed());
    // A VM's disks may have 64 MiB in the page cache.
    assert!((0..128).any(|_| is_postponed()));
    guest.disk.flush().unwrap();
    assert!(!is_postponed());
}

#[test]
fn a_write_in_flight_when_a_move_begins_reaches_the_copy() {
    let Some((storage, mut guest)) = Guest::on_flaky(IoMode::IoUring) else {
        return;
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(BYTES as u64).unwrap();
    let copy = Disk::open(file.path(), false, "").unwrap();
    // The pass must find the old content, and must not wait for the held write.
    let before = tempfile::NamedTempFile::new().unwrap();
    before.as_file().set_len(BYTES as u64).unwrap();
    let read = Disk::open(before.path(), false, "").unwrap();
    storage.hold(Held::Writes);
    guest.write(0, 0, &[9; 4096]);
    await_that("the write does not start", || storage.held() > 0);

    let (mirror, (near, far)) = (Arc::<Mirror>::default(), UnixStream::pair().unwrap());
    guest.disk.set_mirror(Some((mirror.clone(), 1)));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let (disks, control) = ([(1, &copy as &dyn TargetDisk)], Control::new(drop));
            let receiver = DiskReceiver::copy(far, &disks, "m1", PATIENCE, &control);
            receiver.unwrap().follow(drop).unwrap();
        });
        let (disks, control) = ([(1, &read as &dyn SourceDisk)], Control::new(drop));
        let sender = DiskSender::copy(
            near,
            &disks,
            (&mirror, &control),
            &move_params(),
            Default::default(),
        )
        .unwrap();
        read.write_at(&[9; 4096], 0).unwrap();
        storage.release();
        guest.expect(0..1, OK);
        std::thread::scope(|scope| {
            scope.spawn(|| mirror.finish().unwrap());
            sender.follow().unwrap();
        });
    });
    assert_eq!(std::fs::read(file.path()).unwrap()[..4096], [9; 4096]);
}

fn move_params() -> Params {
    Params {
        migration: "m1".into(),
        vm: "vm1".into(),
        from_host: "host1".into(),
        source_epoch: 1,
        target_epoch: 2,
        options: Default::default(),
        device_model: 0,
        cpu_profile: String::new(),
        cpu_vendor: String::new(),
        tracker: "none",
        local: true,
        idle_timeout: PATIENCE,
    }
}

#[test]
fn a_flush_does_not_block_reads() {
    for mode in MODES {
        let Some((storage, mut guest)) = Guest::on_flaky(mode) else {
            return;
        };
        storage.hold(Held::Syncs);
        guest.offer(0, FLUSH, 0, &[]);
        await_that("the flush does not start", || storage.held() > 0);
        guest.offer(1, IN, 4096, &[(0, 4096)]);
        guest.expect(1..2, OK);
        storage.release();
        guest.expect(0..1, OK);
    }
}

#[test]
fn a_write_of_a_ring_waits_for_a_thaw_and_for_space_and_is_tracked() {
    let Some((storage, mut guest)) = Guest::on_flaky(IoMode::IoUring) else {
        return;
    };
    guest
        .disk
        .begin_backup_instant("store", "", "first", 1)
        .unwrap_err();
    guest.write(0, 256, &[1; 4096]);
    guest.expect(0..1, OK);
    let changed = guest
        .disk
        .begin_backup_instant("store", "first", "second", 1)
        .unwrap();
    assert_eq!(
        [1, 2, 3].map(|block| changed.contains(block)),
        [false, true, false]
    );

    guest.disk.set_frozen(true);
    guest.write(0, 0, &[9; 4096]);
    guest.offer(1, IN, 0, &[(0, 4096)]);
    guest.expect(1..2, OK);
    assert_eq!(guest.stored(0, 4096), [7; 4096]);
    guest.disk.set_frozen(false);
    guest.expect(0..1, OK);

    storage.set_full(true);
    guest.write(0, 0, &[5; 4096]);
    await_that("the write is not held", || {
        guest.disk.connection_status().error.contains("full")
    });
    storage.set_full(false);
    guest.expect(0..1, OK);
    guest.offer(0, FLUSH, 0, &[]);
    guest.expect(0..1, OK);
    assert_eq!(guest.stored(0, 4096), [5; 4096]);
}

#[test]
fn shared_storage_that_refuses_a_request_of_a_ring_ends_the_run() {
    let Some((storage, mut guest)) = Guest::on_flaky(IoMode::IoUring) else {
        return;
    };
    let (tell, lost) = mpsc::channel();
    guest
        .disk
        .set_lost_handler(Arc::new(move |fault| tell.send(fault).unwrap()));
    storage.fail_all();
    guest.write(0, 0, &[9; 4096]);
    guest.expect(0..1, IO_ERROR);
    assert!(lost.try_recv().unwrap().message.contains("lock"));
}

#[test]
fn throttled_requests_stay_in_their_queue_during_a_pause_and_follow_new_limits() {
    for mode in MODES {
        let Some((_, mut guest)) = Guest::on_flaky(mode) else {
            return;
        };
        let limit = |bytes_per_s| Limits {
            bytes_per_s,
            ..Limits::default()
        };
        guest.rig.device.set_limits(limit(1));
        (0..SIZE).for_each(|slot| guest.offer(slot, IN, 0, &[(0, 4096)]));
        guest.expect(0..1, OK);
        await_that("the worker does not sleep", || guest.rig.read(USED, 2) == [0, 0]);
        guest.rig.gate.close(true);
        guest.rig.gate.drain_io(PATIENCE, true).unwrap();
        assert_eq!(guest.rig.used(), []);
        guest.rig.gate.open(u64::MAX).unwrap();
        // Only the worker's timer can end the last waits.
        guest.rig.device.set_limits(limit(100_000));
        guest.expect(1..SIZE, OK);
    }
}

/// A guest on a loop device with sectors of this size. `None` if the test is skipped.
fn on_loop_device(sector_bytes: &str, mode: IoMode) -> Option<Guest> {
    if !require(&[Capability::IoUring, Capability::LoopDevice]) {
        return None;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(BYTES as u64).unwrap();
    let mut losetup = Command::new("losetup");
    let made = losetup
        .args(["--find", "--show", "--sector-size", sector_bytes])
        .arg(file.path())
        .output()
        .unwrap();
    assert!(made.status.success(), "{made:?}");
    let device = String::from_utf8(made.stdout).unwrap();
    // A device that is in use is detached when it is closed, however the test ends.
    let _in_use = File::open(device.trim()).unwrap();
    assert!(
        Command::new("losetup")
            .args(["--detach", device.trim()])
            .status()
            .unwrap()
            .success()
    );
    Some(Guest::new(open(Path::new(device.trim()), mode)))
}

#[test]
fn parallel_writes_to_the_sectors_of_one_4_kib_block_all_arrive() {
    let Some(mut guest) = on_loop_device("4096", IoMode::Auto) else {
        return;
    };
    for round in 1..=200 {
        (0..SIZE).for_each(|slot| guest.write(slot, slot.into(), &[round; 512]));
        guest.expect(0..SIZE, OK);
        assert!(guest.stored(0, 4096) == [round; 4096], "round {round}");
        // The first sector may have either content.
        guest.write(0, 8, &[0; 512]);
        guest.write(1, 8, &[round; 4096]);
        guest.expect(0..2, OK);
        assert!(guest.stored(4608, 3584) == [round; 3584], "round {round}");
    }
}

/// Checks a request against `model`. Its data begins at `skew` in the buffer, and has a gap after `cut` bytes.
fn check_request(
    guest: &mut Guest,
    model: &mut [u8],
    (kind, sector, sectors, skew, cut): (u32, u64, u32, u64, u32),
) {
    let (len, cut) = (512 * sectors, cut % (512 * sectors));
    let expected = &mut model[512 * sector as usize..][..len as usize];
    let mut parts = vec![(skew, cut), (skew + u64::from(cut) + 4096, len - cut)];
    parts.retain(|(_, len)| *len > 0);
    let content = |rig: &Rig| -> Vec<u8> {
        parts
            .iter()
            .flat_map(|(at, len)| rig.read(buffer(0) + at, *len as usize))
            .collect()
    };
    let noise: Vec<u8> = (sector..sector + u64::from(len) + 8192)
        .map(|at| (at % 251) as u8)
        .collect();
    guest.rig.write(buffer(0), &noise);
    if kind == WRITE_ZEROES {
        guest.rig.write(
            buffer(0),
            &[sector.to_le_bytes(), u64::from(sectors).to_le_bytes()].concat(),
        );
        guest.offer(0, kind, 0, &[(0, 16)]);
    } else {
        guest.offer(0, kind, sector, &parts);
    }
    guest.expect(0..1, OK);
    match kind {
        IN => assert!(content(&guest.rig) == expected),
        OUT => expected.copy_from_slice(&content(&guest.rig)),
        _ => expected.fill(0),
    }
}

#[test]
fn requests_of_any_alignment_work_on_sectors_of_any_size() {
    for (sector_bytes, mode) in [
        ("512", IoMode::Auto),
        ("4096", IoMode::Auto),
        ("4096", IoMode::Threads),
    ] {
        let Some(guest) = on_loop_device(sector_bytes, mode) else {
            return;
        };
        let kinds = || prop::sample::select(&[IN, OUT, WRITE_ZEROES]);
        let requests = prop_oneof![
            (
                kinds(),
                0..64u64,
                1..600u32,
                prop::sample::select(&[0u64, 1, 512]),
                prop::sample::select(&[0u32, 7, 512])
            ),
            (kinds(), 0..8u64, 1..8u32, 0..2u32).prop_map(|(kind, block, blocks, cut)| (
                kind,
                8 * block,
                8 * blocks,
                0,
                4096 * cut
            )),
        ];
        let state = std::cell::RefCell::new((guest, vec![0; BYTES]));
        proptest!(ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::default() }, |(request in requests)| {
            let (guest, model) = &mut *state.borrow_mut();
            check_request(guest, model, request);
        });
        let (guest, model) = state.into_inner();
        assert!(guest.stored(1, BYTES - 1) == model[1..]);
    }
}
