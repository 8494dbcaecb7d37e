//! Backups of real files, with the disk's content at the instant as the model.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use drover_backup_protocol::stream::{Extent, Frame, StreamReader};
use drover_proto::backups::AUDIT_STRIPE_BYTES;
use drover_proto::v1::{AuditSlice, BackupConsistency, BeginBackupRequest};
use drover_proto::{ApiError, Code};
use tempfile::NamedTempFile;

use super::disk_instant::DiskInstant;
use super::scratch::{QUEUE_BYTES_MAX, Scratch};
use super::{Stop, Task, interrupted};
use crate::block::SECTOR;
use crate::block::disk::Disk;
use crate::run::gate::IoGate;

const BLOCK: u64 = 64 << 10;
const MIB: u64 = 1 << 20;
const SLOT: u32 = 3;

/// A VM with one disk.
struct Rig {
    file: NamedTempFile,
    disk: Arc<Disk>,
    gate: Arc<IoGate>,
}

/// A backup whose instant is captured. Its scratch file is not written yet.
struct Backup {
    task: Task,
    instants: Vec<Arc<DiskInstant>>,
    worker: UnixStream,
}

fn request(instant: &str, base: &str) -> BeginBackupRequest {
    BeginBackupRequest {
        instant: instant.into(),
        base: base.into(),
        no_base: "this is the first backup".into(),
        store: "far".into(),
        slots: vec![SLOT],
        scratch_bytes: 64 * MIB,
        ..BeginBackupRequest::default()
    }
}

fn descriptors() -> (UnixStream, Vec<OwnedFd>) {
    let (worker, socket) = UnixStream::pair().unwrap();
    (worker, vec![socket.into(), tempfile::tempfile().unwrap().into()])
}

impl Rig {
    fn new(bytes: u64) -> Self {
        let file = NamedTempFile::new().unwrap();
        file.as_file().set_len(bytes).unwrap();
        let gate = Arc::new(IoGate::default());
        gate.open(u64::MAX).unwrap();
        let disk = Arc::new(Disk::open(file.path(), false, "").unwrap());
        Self { file, disk, gate }
    }

    fn fill(&self, at: u64, len: u64, byte: u8) {
        self.disk.write_at(&vec![byte; len as usize], at).unwrap();
    }

    fn content(&self) -> Vec<u8> {
        std::fs::read(self.file.path()).unwrap()
    }

    fn task(&self, request: BeginBackupRequest, passed: Vec<OwnedFd>) -> Result<Task, ApiError> {
        let disks = BTreeMap::from([(SLOT, self.disk.clone())]);
        Task::new(request, disks, self.gate.clone(), passed)
    }

    fn begin(&self, request: BeginBackupRequest) -> Backup {
        let (worker, passed) = descriptors();
        let task = self.task(request, passed).unwrap();
        Backup {
            instants: task.capture(),
            task,
            worker,
        }
    }

    /// Makes random writes, discards and zeroes, of which a few are longer than a read of the backup.
    fn change_randomly(&self, seed: u64) {
        let mut numbers = blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof();
        let mut below = |end: u64| {
            let mut bytes = [0; 8];
            numbers.fill(&mut bytes);
            u64::from_le_bytes(bytes) % end
        };
        for _ in 0..8 {
            let sector = below(self.disk.sectors());
            let longest = if below(12) == 0 { 4096 } else { 200 };
            let sectors = (1 + below(longest)).min(self.disk.sectors() - sector);
            let (at, len) = (sector * SECTOR, sectors * SECTOR);
            match below(5) {
                0 => self.disk.discard(at, len).unwrap(),
                1 => self.disk.write_zeroes(at, len, below(2) == 0).unwrap(),
                _ => self.fill(at, len, below(256) as u8),
            }
        }
    }
}

impl Backup {
    /// Sends the backup and ends it. The worker calls `stall` after the first byte, before it reads on.
    fn finish(self, stall: impl FnOnce(&Stop) + Send) -> Result<Vec<u8>, ApiError> {
        let Self {
            task,
            instants,
            mut worker,
        } = self;
        let stop = task.stop().clone();
        std::thread::scope(|scope| {
            let reader = scope.spawn(move || {
                let mut stream = Vec::new();
                (&worker).take(1).read_to_end(&mut stream).unwrap();
                stall(&stop);
                worker.read_to_end(&mut stream).unwrap();
                let end = Frame::End(BackupConsistency::default());
                end.write_to(&mut stream).unwrap();
                stream
            });
            let sent = task.send(&instants);
            task.stop().set(interrupted("the test has ended it"));
            task.disks.iter().for_each(|(_, disk)| disk.set_observer(None));
            drop(task);
            sent.map(|()| reader.join().unwrap())
        })
    }
}

/// A piece's offset, length and mark, and its data unless it is zero.
type Piece = (u64, u64, bool, Option<Vec<u8>>);

fn parse(stream: &[u8]) -> (Extent, Vec<Piece>) {
    let mut reader = StreamReader::new(stream);
    let Frame::Disk(header) = reader.next_frame().unwrap() else {
        panic!("the stream does not begin with a disk");
    };
    assert_eq!(header.slot, SLOT);
    assert_eq!(
        header.full_read.is_empty(),
        matches!(header.extent, Extent::Changes | Extent::SliceAudit)
    );
    let mut pieces = Vec::new();
    loop {
        pieces.push(match reader.next_frame().unwrap() {
            Frame::Data { offset, data, marked } => (offset, data.len() as u64, marked, Some(data.to_vec())),
            Frame::Zeros {
                offset,
                length,
                marked,
            } => (offset, length, marked, None),
            Frame::Disk(_) => panic!("the stream has a second disk"),
            Frame::End(_) => return (header.extent, pieces),
        });
    }
}

fn apply<'a>(mut image: Vec<u8>, pieces: impl IntoIterator<Item = &'a Piece>) -> Vec<u8> {
    for (offset, length, _, data) in pieces {
        let place = &mut image[*offset as usize..(offset + length) as usize];
        match data {
            Some(data) => place.copy_from_slice(data),
            None => place.fill(0),
        }
    }
    image
}

fn assert_interrupted(result: Result<Vec<u8>, ApiError>, cause: &str) {
    let fault = result.map(drop).unwrap_err();
    assert_eq!(fault.code, Code::BackupInterrupted, "{fault}");
    assert!(fault.message.contains(cause), "{fault}");
}

#[test]
fn the_stream_has_the_disk_of_the_instant_despite_concurrent_writers() {
    // Not a whole number of blocks.
    const BYTES: u64 = 3 * MIB + 3 * SECTOR;
    for seed in 0..8 {
        let rig = &Rig::new(BYTES);
        let mut base = Vec::new();
        for (round, wanted) in [Extent::Whole, Extent::Changes, Extent::Audit]
            .into_iter()
            .enumerate()
        {
            let first_seed = seed * 100 + round as u64 * 10;
            rig.change_randomly(first_seed);
            let then = rig.content();
            let names = ["", "i1", "i2", "i3"];
            let backup = rig.begin(BeginBackupRequest {
                audit: wanted == Extent::Audit,
                ..request(names[round + 1], names[round])
            });
            backup.task.start_scratch_writer().unwrap();
            rig.change_randomly(first_seed + 1);
            let stream = std::thread::scope(|scope| {
                for writer in 2..5 {
                    scope.spawn(move || rig.change_randomly(first_seed + writer));
                }
                backup.finish(|_| {}).unwrap()
            });
            let (extent, pieces) = parse(&stream);
            assert_eq!(extent, wanted, "seed {seed}");
            if extent != Extent::Changes {
                let image = apply(vec![0; BYTES as usize], &pieces);
                assert!(image == then, "seed {seed}, {extent:?}");
            }
            if extent != Extent::Whole {
                let image = apply(base, pieces.iter().filter(|piece| piece.2));
                assert!(image == then, "seed {seed}, marked pieces of {extent:?}");
            }
            base = then;
        }
    }
}

#[test]
fn an_increment_sends_and_preserves_only_changed_blocks() {
    let rig = Rig::new(2 * MIB);
    rig.fill(0, 2 * MIB, 1);
    rig.begin(request("i1", "")).finish(|_| {}).unwrap();
    rig.fill(3 * BLOCK + SECTOR, SECTOR, 2);
    rig.disk.write_zeroes(9 * BLOCK, 2 * BLOCK, true).unwrap();
    let backup = rig.begin(BeginBackupRequest {
        scratch_bytes: BLOCK,
        ..request("i2", "i1")
    });
    rig.fill(0, 2 * MIB, 3);
    let (_, pieces) = parse(&backup.finish(|_| {}).unwrap());
    let places: Vec<_> = (pieces.iter().map(|piece| (piece.0, piece.1, piece.3.is_some()))).collect();
    assert_eq!(places, [(3 * BLOCK, BLOCK, true), (9 * BLOCK, 2 * BLOCK, false)]);
    let unknown_base = rig.begin(request("i3", "other")).finish(|_| {}).unwrap();
    assert_eq!(parse(&unknown_base).0, Extent::Whole);
}

#[test]
fn a_slice_audit_adds_the_data_and_zeros_that_its_slice_had_at_the_instant() {
    const STRIPE: u64 = AUDIT_STRIPE_BYTES;
    let rig = Rig::new(2 * STRIPE + MIB);
    for at in [0, STRIPE, 2 * STRIPE] {
        rig.fill(at, 2 * BLOCK, 1);
    }
    rig.begin(request("i1", "")).finish(|_| {}).unwrap();
    rig.fill(0, SECTOR, 2);
    let mut expected = rig.content();
    let backup = rig.begin(BeginBackupRequest {
        audit_slice: Some(AuditSlice {
            first: 1,
            count: 1,
            parts: 2,
        }),
        scratch_bytes: 3 * BLOCK,
        ..request("i2", "i1")
    });
    for at in [0, STRIPE, 2 * STRIPE] {
        rig.fill(at, 3 * BLOCK, 3);
    }
    let (extent, pieces) = parse(&backup.finish(|_| {}).unwrap());
    assert_eq!(extent, Extent::SliceAudit);
    assert!(pieces.iter().all(|piece| piece.2 == (piece.0 == 0)));
    expected[BLOCK as usize..STRIPE as usize].fill(0xee);
    expected[2 * STRIPE as usize..].fill(0xee);
    assert!(apply(vec![0xee; expected.len()], &pieces) == expected);
}

#[test]
fn holes_of_a_thin_disk_are_neither_read_nor_sent() {
    const TIB: u64 = 1 << 40;
    let rig = Rig::new(TIB);
    for at in [0, TIB / 2, TIB - SECTOR] {
        rig.fill(at, SECTOR, 1);
    }
    let backup = rig.begin(BeginBackupRequest {
        scratch_bytes: BLOCK,
        ..request("i1", "")
    });
    rig.fill(TIB / 4, SECTOR, 2);
    rig.disk.discard(TIB / 2 - (8 << 30), 16 << 30).unwrap();
    let (_, pieces) = parse(&backup.finish(|_| {}).unwrap());
    let places: Vec<_> = pieces.iter().map(|piece| (piece.0, piece.1)).collect();
    assert_eq!(places, [0, TIB / 2, TIB - BLOCK].map(|at| (at, BLOCK)));
}

#[test]
fn a_stalled_worker_delays_no_write() {
    const BYTES: u64 = QUEUE_BYTES_MAX as u64 + 3 * MIB;
    let rig = Rig::new(BYTES);
    for mib in 0..BYTES / MIB {
        rig.fill(mib * MIB, MIB, 1 + mib as u8);
    }
    let (then, backup) = (rig.content(), rig.begin(request("i1", "")));
    backup.task.start_scratch_writer().unwrap();
    let stream = backup.finish(|_| rig.fill(0, BYTES, 0xff)).unwrap();
    assert!(apply(vec![0; BYTES as usize], &parse(&stream).1) == then);
}

#[test]
fn a_stop_ends_a_sender_whose_socket_is_full() {
    let rig = Rig::new(2 * MIB);
    rig.fill(0, 2 * MIB, 1);
    let mut backup = rig.begin(request("i1", ""));
    std::thread::scope(|scope| {
        let sender = scope.spawn(|| backup.task.send(&backup.instants));
        backup.worker.read_exact(&mut [0; 4096]).unwrap();
        backup.task.stop().set(interrupted("other work"));
        assert_interrupted(sender.join().unwrap().map(|()| Vec::new()), "other work");
    });
}

#[test]
fn a_full_scratch_file_fails_the_backup_and_not_the_write() {
    let rig = Rig::new(MIB);
    rig.fill(0, MIB, 1);
    let backup = rig.begin(BeginBackupRequest {
        scratch_bytes: 2 * BLOCK,
        ..request("i1", "")
    });
    rig.fill(0, 2 * BLOCK, 2);
    backup.task.stop().check().unwrap();
    rig.fill(0, MIB, 3);
    assert_interrupted(backup.finish(|_| {}), "is full");
    assert!(rig.content() == vec![3; MIB as usize]);
}

#[test]
fn a_stalled_scratch_file_fails_the_backup_and_not_the_write() {
    const BYTES: u64 = QUEUE_BYTES_MAX as u64 + BLOCK;
    let rig = Rig::new(BYTES);
    rig.fill(0, BYTES, 1);
    let backup = rig.begin(request("i1", ""));
    rig.fill(0, BYTES, 2);
    assert_interrupted(backup.finish(|_| {}), "too slow");
    assert!(rig.content() == vec![2; BYTES as usize]);
}

#[test]
fn nothing_is_read_after_the_lease() {
    let rig = Rig::new(MIB);
    let backup = rig.begin(request("i1", ""));
    rig.gate.open(1).unwrap();
    assert_interrupted(backup.finish(|_| {}), "lease");
}

#[test]
fn the_space_of_a_sent_block_is_used_again() {
    let scratch = Scratch::new(tempfile::tempfile().unwrap(), 512, Arc::default());
    for byte in 1..4 {
        let offset = scratch.put(vec![byte; 512].into()).unwrap();
        let mut taken = [0; 512];
        scratch.take(offset, &mut taken).unwrap();
        assert_eq!((offset, taken), (0, [byte; 512]));
    }
}

#[test]
fn bad_requests_and_descriptors_are_refused() {
    let rig = Rig::new(MIB);
    let refused = |request, passed| rig.task(request, passed).map(drop).unwrap_err();
    assert_eq!(refused(request("", ""), descriptors().1).field, "instant");
    for slots in [vec![SLOT + 1], vec![SLOT, SLOT]] {
        let wrong = BeginBackupRequest {
            slots,
            ..request("i1", "")
        };
        assert_eq!(refused(wrong, descriptors().1).field, "slots");
    }
    assert_eq!(refused(request("i1", ""), Vec::new()).code, Code::Denied);
    let (mut swapped, mut used) = (descriptors().1, descriptors().1);
    swapped.reverse();
    used[1] = File::open(rig.file.path()).unwrap().into();
    for passed in [swapped, used] {
        assert_eq!(refused(request("i1", ""), passed).code, Code::InvalidArgument);
    }
}
