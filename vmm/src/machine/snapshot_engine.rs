//! Takes a snapshot, step by step, on a thread of its own: see [`crate::snapshot`].

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use drover_proto::space::allocated_bytes;
use drover_proto::{ApiError, Code};
use tracing::{info, warn};

use super::Machine;
use super::flusher::Flusher;
use crate::block::disk::ChangeObserver;
use crate::run::gate::LimitHolder;
use crate::sandbox::{self, Thread};
use crate::save::{self, Saved};
use crate::snapshot::copy_before_write::CopyBeforeWrite;
use crate::snapshot::format::{self, DiskEntry, FORMAT, MEMORY, Manifest, STATE};
use crate::snapshot::memory_copy::{self, WriteProtection};
use crate::snapshot::snapshot_file::SnapshotFile;
use crate::snapshot::stage::Completed;
use crate::snapshot::storage_snapshots::FrozenDisks;
use crate::snapshot::task::{SnapshotDisk, Task};
use crate::snapshot::write_queue::WriteQueue;
use crate::vm::Vm;

/// Interval of progress reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which the engine checks whether the lease is valid again.
const SEAL_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How often the engine waits up to a second for a flush of the disks, before it pauses the VM anyway.
const FLUSH_ATTEMPTS_MAX: u32 = 30;
/// The file of memory; those of disks follow.
const MEMORY_FILE_INDEX: usize = 0;

/// Takes the snapshot; the main function of the engine's thread.
pub fn run(machine: &Machine, task: &Task) {
    sandbox::apply_seccomp(Thread::Snapshot);
    let began = Instant::now();
    info!(snapshot = task.id, folder = %task.folder.path().display(), "taking a snapshot");
    let result = take(machine, task);
    match &result {
        Ok(_) => info!(
            snapshot = task.id,
            ms = began.elapsed().as_millis(),
            stored = task.queue.progress().stored,
            "the snapshot is complete"
        ),
        Err(fault) => {
            warn!(snapshot = task.id, %fault, "the snapshot failed");
            task.folder
                .clear(task.disks.iter().map(|disk| disk.name.as_str()));
        }
    }
    machine.snapshot_ended(result);
}

/// Creates the files that are written while the VM runs, memory's first, and the copiers of the disks.
fn prepare(vm: &Vm, task: &Task) -> Result<(Vec<SnapshotFile>, Vec<Arc<CopyBeforeWrite>>), ApiError> {
    let memory_bytes = vm.memory().bytes();
    let mut files = vec![task.folder.create_file(MEMORY, memory_bytes)?];
    let mut disk_copies = Vec::with_capacity(task.disks.len());
    task.queue.expect(memory_bytes);
    for disk_entry in &task.disks {
        let disk_copy = CopyBeforeWrite::new(
            disk_entry.disk.clone(),
            files.len(),
            task.queue.clone(),
            vm.io_gate(),
        );
        files.push(task.folder.create_file(&disk_entry.name, disk_copy.bytes())?);
        task.queue.expect(disk_copy.bytes());
        disk_copies.push(Arc::new(disk_copy));
    }
    // The size of the memory's file and of disks on Ceph is known only once they are copied.
    let disk_files = task
        .disks
        .iter()
        .filter_map(|entry| entry.disk.file_to_read().ok()?);
    files[MEMORY_FILE_INDEX].check_space(disk_files.map(allocated_bytes).sum())?;
    Ok((files, disk_copies))
}

/// Reports the progress until the thread that holds the other end of `ended` has ended.
fn report_until(ended: &Receiver<()>, machine: &Machine, queue: &WriteQueue) {
    loop {
        machine.snapshot_at(queue.progress());
        if ended.recv_timeout(REPORT_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return machine.snapshot_at(queue.progress());
        }
    }
}

fn take(machine: &Machine, task: &Task) -> Result<Completed, ApiError> {
    let queue = &task.queue;
    let (mut files, disk_copies) = prepare(machine.built(), task)?;
    let (alive, writer_ended) = channel();
    let saved = std::thread::scope(|scope| {
        let writer = std::thread::Builder::new().name("snap-writer".to_owned());
        let files = &mut files;
        writer
            .spawn_scoped(scope, move || {
                sandbox::apply_seccomp(Thread::SnapshotWriter);
                queue.write(files);
                drop(alive);
            })
            .map_err(|error| thread_failed(&error))?;
        let saved = copy(machine, task, &disk_copies);
        match &saved {
            Ok(_) => queue.close(),
            Err(fault) => queue.fail(fault.clone()),
        }
        report_until(&writer_ended, machine, queue);
        saved
    })?;
    queue.check()?;
    complete(machine, task, files, &saved)
}

/// Syncs all files, and publishes the snapshot.
fn complete(
    machine: &Machine,
    task: &Task,
    files: Vec<SnapshotFile>,
    saved: &Saved,
) -> Result<Completed, ApiError> {
    let mut contents = files.into_iter().map(SnapshotFile::finish);
    let memory = contents.next().expect("memory has a file")?;
    let disk = |(disk_entry, content): (&SnapshotDisk, Result<_, ApiError>)| {
        let (slot, content) = (disk_entry.slot, content?);
        Ok(DiskEntry { slot, content })
    };
    let disks = task
        .disks
        .iter()
        .zip(contents)
        .map(disk)
        .collect::<Result<_, ApiError>>()?;
    let encoded = format::encode_state(&save::encode(saved));
    let mut state = task.folder.create_file(STATE, encoded.len() as u64)?;
    state.write_all_blocks(&encoded)?;
    let config = machine.config();
    let manifest = Manifest {
        format: FORMAT,
        id: task.id.clone(),
        vm: config.vm.clone(),
        epoch: config.epoch,
        realtime_ns: saved.clock.realtime_ns,
        vcpus: config.vcpus,
        cpu_profile: config.cpu_profile.name().to_owned(),
        device_model: saved.device_model,
        memory,
        state: state.finish()?,
        disks,
        digest: String::new(),
    };
    drover_failpoints::pause_point("snapshot.written");
    while !machine.seal_snapshot()? {
        task.queue.wait_or_failed(SEAL_RETRY_INTERVAL);
        task.queue.check()?;
    }
    task.folder.publish(&manifest.encode())
}

fn thread_failed(error: &std::io::Error) -> ApiError {
    ApiError::new(
        Code::SnapshotFailed,
        format!("cannot start a thread for the snapshot: {error}"),
    )
}

/// Observes changes of the disks until it is dropped.
struct ObservedDisks<'a>(&'a [Arc<CopyBeforeWrite>]);

impl<'a> ObservedDisks<'a> {
    fn new(disk_copies: &'a [Arc<CopyBeforeWrite>]) -> Self {
        for disk_copy in disk_copies {
            disk_copy
                .disk()
                .set_observer(Some(disk_copy.clone() as Arc<dyn ChangeObserver>));
        }
        Self(disk_copies)
    }
}

impl Drop for ObservedDisks<'_> {
    fn drop(&mut self) {
        self.0
            .iter()
            .for_each(|disk_copy| disk_copy.disk().set_observer(None));
    }
}

/// Captures the instant: saves the state, and from then on no byte of disks and memory changes before it was copied.
/// The VM is paused for it, and runs again while the disks' storage takes its snapshots.
fn capture<'a>(
    machine: &Machine,
    task: &Task,
    disk_copies: &'a [Arc<CopyBeforeWrite>],
    copier: &memory_copy::EngineChannel,
) -> Result<(Saved, ObservedDisks<'a>), ApiError> {
    let (vm, queue) = (machine.built(), &*task.queue);
    copier.await_protected(queue)?;
    // The pause waits for requests in progress, and a write may first sync all that its disk has not flushed.
    let flusher = Flusher::begin(vm.io_gate(), LimitHolder::Snapshot);
    for _ in 0..FLUSH_ATTEMPTS_MAX {
        queue.check()?;
        if flusher.flush_until_short().is_some() {
            break;
        }
    }
    flusher.end();
    let began = Instant::now();
    machine.hold_for_snapshot()?;
    // A closure, so that the VM is resumed after every error.
    let capture_state = || -> Result<_, ApiError> {
        vm.await_drained()?;
        let saved = vm.save()?;
        let observed = ObservedDisks::new(disk_copies);
        let frozen = FrozenDisks::new(&task.storage_snapshots);
        copier.capture(queue)?;
        drover_failpoints::pause_point("snapshot.paused");
        Ok((saved, observed, frozen))
    };
    let captured = capture_state();
    let released = machine.release_after_snapshot(began);
    let (saved, observed, frozen) = captured?;
    released?;
    frozen.take_snapshots(queue)?;
    Ok((saved, observed))
}

/// Captures the instant, and copies memory and disks while the VM runs. On return nothing is protected or observed
/// any more, and all blocks are in the queue.
fn copy(machine: &Machine, task: &Task, disk_copies: &[Arc<CopyBeforeWrite>]) -> Result<Saved, ApiError> {
    let queue = &task.queue;
    let vm = machine.built();
    let protection = WriteProtection::prepare(vm.memory(), &task.uffd).inspect_err(|_| vm.wake_devices())?;
    let captured = std::thread::scope(|scope| {
        let ((engine, copier), (alive, ended)) = (memory_copy::channels(), channel());
        let thread = std::thread::Builder::new().name("snap-memory".to_owned());
        // However this thread ends, memory is unprotected.
        thread
            .spawn_scoped(scope, move || {
                sandbox::apply_seccomp(Thread::SnapshotMemory);
                let copied = protection.run(MEMORY_FILE_INDEX, queue, &copier);
                drop(protection);
                drop(alive);
                copied
            })
            .map_err(|error| thread_failed(&error))?;
        let captured = capture(machine, task, disk_copies, &engine);
        if let Err(fault) = &captured {
            queue.fail(fault.clone());
        }
        report_until(&ended, machine, queue);
        captured
    });
    // Requests of a balloon were postponed until memory was unprotected.
    vm.wake_devices();
    let (saved, observed) = captured?;
    queue.check()?;
    let mut reported = Instant::now();
    for disk_copy in disk_copies {
        disk_copy.copy_all(|| {
            if reported.elapsed() >= REPORT_INTERVAL {
                machine.snapshot_at(queue.progress());
                reported = Instant::now();
            }
        })?;
    }
    drop(observed);
    queue.check()?;
    Ok(saved)
}
