//! Submitters against a server on a real socket.
#![allow(unsafe_code, reason = "a transfer names its memory by address")]

use std::collections::BTreeMap;
use std::io::ErrorKind::{self, WouldBlock};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::nbd::{Export, TAIL_BYTES};
use drover_proto::v1::BeginBackupRequest;
use drover_vmm_config::served::{Endpoint, ServedDisk};
use vm_memory::MmapRegion;
use vmm_sys_util::eventfd::EventFd;

use self::servers::Server;
use super::connection::LONE_BATCHES_MIN;
use super::submitter::IN_FLIGHT_BYTES_MAX;
use super::wire::Command;
use super::{DiskOnExport, NbdDisk};
use crate::backup::{Task, interrupted};
use crate::block::backend::Backend;
use crate::block::disk::Disk;
use crate::block::fence::FencingToken;
use crate::block::submit::Direction::{self, Read, Write};
use crate::block::submit::{Buffers, IN_FLIGHT_MAX, Submitter, Transfer};

#[path = "../../../tests/common/nbd.rs"]
mod servers;

const PAGE: usize = 4096;
const MIB: usize = 1 << 20;
const DISK_BYTES: usize = 16 * MIB;
const TIMEOUT: Duration = Duration::from_secs(30);

fn opened() -> (Server, NbdDisk) {
    let server = Server::start(DISK_BYTES + TAIL_BYTES as usize);
    let part = DiskOnExport {
        bytes: Some(DISK_BYTES as u64),
        read_only: false,
        token: Some(FencingToken { writers: 1, epoch: 1 }),
    };
    let disk = NbdDisk::open(server.uri().parse::<Export>().unwrap(), part).unwrap();
    (server, disk)
}

fn acquired() -> (Server, NbdDisk) {
    let (server, disk) = opened();
    disk.probe().unwrap();
    disk.acquire().unwrap();
    (server, disk)
}

/// A disk whose fencing token is synced.
fn writable() -> (Server, NbdDisk) {
    let (server, disk) = acquired();
    disk.write_at(&[0; PAGE], 0).unwrap();
    (server, disk)
}

fn await_that(condition: impl Fn() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TIMEOUT);
        std::thread::sleep(Duration::from_millis(2));
    }
}

fn pattern(bytes: usize, seed: u8) -> Vec<u8> {
    (0..bytes).map(|at| (at % 251) as u8 ^ seed).collect()
}

/// A submitter whose transfers have the same offset in memory and on the disk.
struct Queue {
    submitter: Box<dyn Submitter>,
    memory: MmapRegion,
    wake_event: EventFd,
}

impl Queue {
    fn new(disk: &NbdDisk, content: &[u8]) -> Self {
        let queue = Self {
            submitter: disk.submitter().unwrap(),
            memory: MmapRegion::new(DISK_BYTES).unwrap(),
            wake_event: EventFd::new(0).unwrap(),
        };
        queue.buffers(0, content.len()).fill(content);
        queue
    }

    fn buffers(&self, at: usize, len: usize) -> Buffers {
        assert!(at + len <= DISK_BYTES);
        let mut buffers = Buffers::default();
        // SAFETY: the range is within the mapping, which outlives the submitter.
        unsafe { buffers.push(self.memory.as_ptr().add(at), len) };
        buffers
    }

    fn submit(&mut self, direction: Direction, blocks: Range<usize>, len: usize) {
        let transfer = |tag| Transfer {
            tag,
            direction,
            at: (tag * len) as u64,
            buffers: self.buffers(tag * len, len),
        };
        let mut transfers = blocks.map(transfer).collect();
        self.submitter.submit(&mut transfers);
    }

    fn completion(&mut self) -> (usize, Result<(), ErrorKind>) {
        let began = Instant::now();
        loop {
            if let Some((tag, result)) = self.submitter.next_completion() {
                return (tag, result.map_err(|error| error.kind()));
            }
            self.submitter.wait(&self.wake_event, Some(TIMEOUT)).unwrap();
            assert!(began.elapsed() < TIMEOUT, "the queue was not woken");
        }
    }

    #[track_caller]
    fn expect(&mut self, tags: impl Iterator<Item = usize>, result: Result<(), ErrorKind>) {
        for tag in tags {
            assert_eq!(self.completion(), (tag, result));
        }
    }

    #[track_caller]
    fn run(&mut self, direction: Direction, blocks: Range<usize>, len: usize, result: Result<(), ErrorKind>) {
        self.submit(direction, blocks.clone(), len);
        self.expect(blocks, result);
    }

    fn become_reader(&mut self) {
        (0..LONE_BATCHES_MIN).for_each(|_| self.run(Read, 255..256, PAGE, Ok(())));
    }
}

#[test]
fn a_full_queue_is_in_flight_at_once_and_completes_out_of_order() {
    for (count, len) in [(IN_FLIGHT_MAX, PAGE), (4, MIB)] {
        let ((server, disk), data) = (writable(), pattern(count * len, 0));
        for (direction, content) in [(Write, &data[..]), (Read, &[])] {
            let mut queue = Queue::new(&disk, content);
            server.reverse_replies(count);
            queue.submit(direction, 0..count, len);
            queue.expect((0..count).rev(), Ok(()));
            assert!(queue.buffers(0, data.len()).to_vec() == data);
            assert!(server.seen().starts_with(&data));
        }
    }
}

#[test]
fn a_lost_connection_returns_unanswered_writes_and_replays_answered_ones_in_order() {
    let ((server, disk), data) = (writable(), pattern(32 * PAGE, 1));
    Queue::new(&disk, &pattern(8 * PAGE, 2)).run(Write, 0..8, PAGE, Ok(()));
    let mut queue = Queue::new(&disk, &data);
    queue.become_reader();
    queue.run(Write, 0..8, PAGE, Ok(()));
    server.reverse_replies(24);
    server.crash_in(12);
    queue.run(Write, 8..32, PAGE, Err(WouldBlock));
    disk.flush().unwrap();
    assert!(server.seen().starts_with(&data[..8 * PAGE]));
    queue.run(Write, 8..32, PAGE, Ok(()));
    disk.flush().unwrap();
    assert!(server.seen().starts_with(&data));
    assert!(disk.session().unwrap().ownership.unflushed().is_empty());
}

#[test]
fn nothing_is_written_before_the_token_is_synced_while_paused_or_after_the_release() {
    let (server, disk) = acquired();
    let mut queue = Queue::new(&disk, &[7; PAGE]);
    queue.run(Write, 0..1, PAGE, Err(WouldBlock));
    disk.write_at(&[1; PAGE], 0).unwrap();
    disk.set_paused(true);
    queue.run(Write, 0..1, PAGE, Err(WouldBlock));
    queue.run(Read, 0..1, PAGE, Err(WouldBlock));
    disk.release();
    queue.run(Write, 0..1, PAGE, Err(WouldBlock));
    queue.run(Read, 0..1, PAGE, Ok(()));
    assert!(server.seen().starts_with(&[1; PAGE]));
}

#[test]
fn a_pause_returns_unsent_writes_at_once_and_closes_a_blocked_connection() {
    let (server, disk) = opened();
    // Without flushes, no limit on unflushed writes applies.
    server.set_flags(1);
    disk.probe().unwrap();
    disk.acquire().unwrap();
    disk.write_at(&[0; PAGE], 0).unwrap();
    server.hang(true);
    // Far more than two sockets hold.
    let mut queues = [(); 12].map(|()| Queue::new(&disk, &[]));
    queues.iter_mut().for_each(|queue| queue.submit(Write, 0..4, MIB));
    let mut last = Queue::new(&disk, &[7; PAGE]);
    last.submit(Write, 0..1, PAGE);
    assert!(last.submitter.next_completion().is_none());
    await_that(|| server.takes_no_more());
    disk.set_paused(true);
    let (_, result) = last.submitter.next_completion().unwrap();
    assert_eq!(result.unwrap_err().kind(), WouldBlock);
    (0..4).for_each(|_| assert_eq!(queues[0].completion().1, Err(WouldBlock)));
    await_that(|| disk.connection_status().error.contains("the VM is paused"));
    server.hang(false);
    server.await_end();
    assert_eq!(server.seen()[0], 0);
}

#[test]
fn data_in_flight_and_unflushed_data_are_bounded() {
    let (_server, disk) = writable();
    let (mut queue, most) = (Queue::new(&disk, &[]), IN_FLIGHT_BYTES_MAX as usize / MIB);
    queue.run(Read, 0..1, MIB + PAGE, Err(WouldBlock));
    queue.submit(Read, 0..most + 1, MIB);
    assert_eq!(queue.completion(), (most, Err(WouldBlock)));
    queue.expect(0..most, Ok(()));
    (0..8).for_each(|_| queue.run(Write, 0..1, MIB, Ok(())));
    queue.run(Write, 0..1, PAGE, Err(WouldBlock));
    disk.write_at(&[0; PAGE], 0).unwrap();
    queue.run(Write, 0..1, PAGE, Ok(()));
}

#[test]
fn a_busy_queue_does_not_delay_the_replies_of_others() {
    let (_server, disk) = writable();
    let [mut busy, mut other] = [(); 2].map(|()| Queue::new(&disk, &[]));
    let began = Instant::now();
    // A reply that nobody reads would wait for a second.
    for round in 0..100 {
        busy.become_reader();
        busy.submit(Read, 0..1, PAGE);
        match round % 2 {
            0 => other.run(Read, 0..1, PAGE, Ok(())),
            _ => disk.read_at(&mut [0; PAGE], 0).unwrap(),
        }
        busy.expect(0..1, Ok(()));
        assert!(began.elapsed() < TIMEOUT);
    }
}

#[test]
fn a_servers_error_is_passed_on() {
    let (server, disk) = writable();
    server.limit_requests(512);
    Queue::new(&disk, &[]).run(Read, 0..2, PAGE, Err(ErrorKind::InvalidInput));
}

#[test]
fn the_event_the_timeout_and_closing_end_a_wait_for_a_hung_server() {
    let (server, disk) = writable();
    let mut queue = Queue::new(&disk, &[]);
    queue.become_reader();
    server.hang(true);
    queue.submit(Read, 0..4, PAGE);
    queue.wake_event.write(1).unwrap();
    assert!(queue.submitter.wait(&queue.wake_event, None).unwrap());
    let timeout = Some(Duration::from_millis(1));
    assert!(!queue.submitter.wait(&queue.wake_event, timeout).unwrap());
    std::thread::scope(|scope| {
        scope.spawn(|| disk.close());
        queue.expect(0..4, Err(WouldBlock));
    });
    queue.run(Read, 0..1, PAGE, Err(WouldBlock));
    assert!(disk.read_at(&mut [0; PAGE], 0).is_err());
}

fn served() -> (Server, NbdDisk) {
    let (server, mut disk) = opened();
    disk.disk_on_export.token = None;
    disk.export = Endpoint::Served(ServedDisk {
        folder: Default::default(),
        name: "pool/volume/1.rw".parse().unwrap(),
    });
    disk.probe().unwrap();
    disk.acquire().unwrap();
    (server, disk)
}

/// Makes the server hang, and leaves a snapshot request unanswered.
fn stall(server: &Server, disk: &NbdDisk) {
    server.hang(true);
    let command = Command::Snapshot {
        number: 7,
        replaces: false,
    };
    let client = &disk.session().unwrap().client;
    let error = client.call(command, None, Some(Instant::now())).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
}

#[test]
fn a_backup_awaits_its_own_stalled_disks_until_it_is_stopped() {
    let [(server, stalled), (_other_server, healthy)] = [served(), served()];
    stall(&server, &stalled);
    let stalled_at = Instant::now();
    let shared = |disk| Arc::new(Disk::on_nbd(disk, Path::new("disk"), false, ""));
    let disks = BTreeMap::from([(1, shared(stalled)), (2, shared(healthy))]);
    let backup_of = |slots: &[u32]| {
        let request = BeginBackupRequest {
            instant: "first".into(),
            slots: slots.to_vec(),
            ..BeginBackupRequest::default()
        };
        let (_worker, socket) = UnixStream::pair().unwrap();
        let passed: Vec<OwnedFd> = vec![socket.into(), tempfile::tempfile().unwrap().into()];
        Task::new(request, disks.clone(), Arc::default(), passed).unwrap()
    };
    backup_of(&[2]).await_storage().unwrap();

    let (stopped, cause) = (backup_of(&[1, 2]), interrupted("the test has ended it"));
    stopped.stop().set(cause.clone());
    assert_eq!(stopped.await_storage().unwrap_err().message, cause.message);

    server.hang(false);
    backup_of(&[1, 2]).await_storage().unwrap();
    assert!(!disks[&1].awaits_storage_since(stalled_at));
}

#[test]
fn a_served_disk_awaits_its_storage_until_a_timed_out_snapshot_is_answered() {
    let (server, disk) = served();
    let before = Instant::now() - Duration::from_millis(1);
    stall(&server, &disk);
    let failed = Instant::now();
    assert!(disk.awaits_storage_since(failed));
    assert!(!disk.awaits_storage_since(before), "later requests do not count");
    server.hang(false);
    await_that(|| !disk.awaits_storage_since(failed));
}

#[test]
fn a_served_disk_grows_before_a_write_and_reports_a_stall() {
    let (server, disk) = served();
    let mut queue = Queue::new(&disk, &[]);
    queue.run(Write, 0..1, PAGE, Err(WouldBlock));
    disk.write_at(&[0; PAGE], 0).unwrap();
    queue.become_reader();
    server.hang(true);
    queue.submit(Write, 0..2, PAGE);
    await_that(|| disk.connection_status().error.contains("does not answer"));
    server.hang(false);
    queue.expect(0..2, Ok(()));
    assert_eq!(disk.connection_status().error, "");
}
