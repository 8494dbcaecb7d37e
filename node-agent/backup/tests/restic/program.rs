//! Tests the termination and memory use of `drover-backup`, run as agents run it.

use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use drover_backup::testing::{SLOT, sample, whole_stream};
use drover_backup_protocol::stream::{DiskHeader, Extent, Frame, StreamReader};
use drover_backup_protocol::worker::{read_message, write_message};
use drover_capabilities::{Capability, require};
use drover_proto::v1::worker_event::Event;
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{BackupConsistency, VmBackup, WorkerEvent};

use crate::common::{BLOCK, Fixture, SEGMENT, data};

const PROGRAM: &str = env!("CARGO_BIN_EXE_drover-backup");

struct Worker {
    child: Child,
    socket: UnixStream,
}

impl Worker {
    fn start(fixture: &Fixture, work: Work) -> Self {
        let (mut socket, theirs) = UnixStream::pair().unwrap();
        let child = Command::new(PROGRAM)
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        write_message(&mut socket, &fixture.vm.request(work)).unwrap();
        Self { child, socket }
    }

    fn ready_for_backup(fixture: &Fixture) -> Self {
        let mut worker = Self::start(fixture, Work::Backup(fixture.vm.backup_work("", 1)));
        assert!(matches!(worker.next_step(), Event::Ready(_)));
        worker
    }

    fn next_step(&mut self) -> Event {
        loop {
            match read_message::<WorkerEvent>(self.child.stdout.as_mut().unwrap())
                .unwrap()
                .event
                .unwrap()
            {
                Event::Progress(_) => {}
                event => return event,
            }
        }
    }

    fn backup(&mut self) -> VmBackup {
        match self.next_step() {
            Event::Result(result) => result.job.unwrap().backup.unwrap(),
            other => panic!("{other:?}"),
        }
    }

    /// Asserts that the process's peak memory is within the documented limit.
    fn assert_memory_is_bounded(&self) {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let peak = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:"))
            .unwrap();
        let peak_kib: u64 = peak.trim_end_matches("kB").trim().parse().unwrap();
        println!("peak memory: {} MiB", peak_kib >> 10);
        assert!(peak_kib <= 256 << 10);
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn the_program_prints_its_version_and_help() {
    for (flag, code, text) in [
        ("--version", 0, "drover-backup 0."),
        ("--help", 0, "Usage"),
        ("--wrong", 2, "Usage"),
    ] {
        let output = Command::new(PROGRAM).arg(flag).output().unwrap();
        assert_eq!(output.status.code(), Some(code));
        assert!(
            String::from_utf8([output.stdout, output.stderr].concat())
                .unwrap()
                .contains(text)
        );
    }
}

#[test]
fn a_worker_ends_when_nobody_reads_its_events() {
    let fixture = Fixture::new();
    let mut worker = Worker::ready_for_backup(&fixture);
    drop(worker.child.stdout.take());
    assert_eq!(worker.child.wait().unwrap().code(), Some(1));
}

#[test]
fn repository_stays_usable_after_a_worker_is_killed() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let (fixture, old, disk) = (Fixture::new(), sample(1, BLOCK), sample(2, 4 * SEGMENT));
    let earlier = fixture.vm.write_backup(&old, "", 1).unwrap();
    let (mut worker, stream) = (Worker::ready_for_backup(&fixture), whole_stream(&disk));
    worker.socket.write_all(&stream[..stream.len() - 1]).unwrap();
    while fixture.files("data").len() < 3 {
        std::thread::sleep(Duration::from_millis(10));
    }
    drop(worker);
    assert_eq!(fixture.files("locks").len(), 1);
    assert_eq!(fixture.vm.list().unwrap().backups, std::slice::from_ref(&earlier));

    let mut retry = Worker::ready_for_backup(&fixture);
    retry.socket.write_all(&stream).unwrap();
    let backup = retry.backup();
    fixture.run_restic("prune");
    fixture.run_restic("check --read-data");
    fixture.assert_restores(&earlier, &old);
    fixture.assert_restores(&backup, &disk);
}

#[test]
fn a_sparse_tebibyte_is_backed_up_and_restored_in_256_mib() {
    // 512 MiB of data, in 4,096 segments.
    let (size_bytes, pieces, stride) = (1 << 40, 4096, 1 << 28);
    let content = |piece: usize| sample(piece as u64 + 1, 2 * BLOCK);
    let (fixture, mut backups) = (Fixture::new(), Vec::new());
    for (extent, every) in [(Extent::Whole, 1), (Extent::Changes, 2)] {
        let mut worker = Worker::ready_for_backup(&fixture);
        let header = DiskHeader {
            slot: SLOT,
            size_bytes,
            extent,
            full_read: String::new(),
        };
        Frame::Disk(header).write_to(&mut worker.socket).unwrap();
        for piece in (0..pieces).step_by(every) {
            data(piece * stride, &content(piece), true)
                .write_to(&mut worker.socket)
                .unwrap();
        }
        worker.assert_memory_is_bounded();
        Frame::End(BackupConsistency::Stopped)
            .write_to(&mut worker.socket)
            .unwrap();
        backups.push(worker.backup());
    }
    assert!(backups[1].bytes_stored < BLOCK as u64, "{backups:?}");

    let worker = Worker::start(&fixture, Work::Restore(fixture.vm.restore_work(&backups[1])));
    let mut stream = StreamReader::new(&worker.socket);
    assert!(matches!(stream.next_frame().unwrap(), Frame::Disk(disk) if disk.size_bytes == size_bytes));
    let mut blocks = 0;
    while let Frame::Data { offset, data, .. } = stream.next_frame().unwrap() {
        let (piece, start) = (offset as usize / stride, offset as usize % stride);
        assert!(*data == content(piece)[start..start + data.len()]);
        blocks += data.len() / BLOCK;
        if piece == pieces - 200 {
            worker.assert_memory_is_bounded();
        }
    }
    assert_eq!(blocks, 2 * pieces);
}
