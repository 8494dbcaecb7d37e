//! Takes a snapshot, step by step, on a thread of its own: see [`crate::snapshot`].

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use drover_proto::space::allocated_bytes;
use drover_proto::{ApiError, Code};
use tracing::{info, warn};

use super::Machine;
use super::flusher::flush_before_pause;
use super::near_pause::NearPause;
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
/// The file of memory; those of disks follow.
const MEMORY_FILE_INDEX: usize = 0;

/// The steps of one kind of snapshot.
pub(super) type Steps = fn(&Machine, &Task) -> Result<Completed, ApiError>;

/// Takes the snapshot; the main function of the engine's thread.
pub(super) fn run(machine: &Machine, task: &Task, steps: Steps) {
    sandbox::apply_seccomp(Thread::Snapshot);
    let began = Instant::now();
    info!(snapshot = task.id, folder = %task.folder.path().display(), "taking a snapshot");
    let result = steps(machine, task).map_err(|fault| match machine.is_due_to_stall(&fault) {
        true => ApiError::new(Code::PoolStalled, fault.message),
        false => fault,
    });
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

/// Appends a file for each disk that is copied, and returns the copiers of these disks.
pub(super) fn prepare_disks(
    vm: &Vm,
    task: &Task,
    files: &mut Vec<SnapshotFile>,
) -> Result<Vec<Arc<CopyBeforeWrite>>, ApiError> {
    let mut disk_copies = Vec::with_capacity(task.disks.len());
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
    Ok(disk_copies)
}

/// The space that these copies need. That of disks on Ceph is known only once they are copied.
pub(super) fn needed_bytes(disk_copies: &[Arc<CopyBeforeWrite>]) -> u64 {
    let files = disk_copies
        .iter()
        .filter_map(|copy| copy.disk().file_to_read().ok()?);
    files.map(allocated_bytes).sum()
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

/// The steps of a snapshot with memory.
pub(super) fn take(machine: &Machine, task: &Task) -> Result<Completed, ApiError> {
    let vm = machine.built();
    let mut files = vec![task.folder.create_file(MEMORY, vm.memory().bytes())?];
    task.queue.expect(vm.memory().bytes());
    let disk_copies = prepare_disks(vm, task, &mut files)?;
    // The size of the memory's file is known only once it is copied.
    files[MEMORY_FILE_INDEX].check_space(needed_bytes(&disk_copies))?;
    let saved = with_writer(machine, &task.queue, &mut files, || {
        copy(machine, task, &disk_copies)
    })?;
    complete(machine, task, files, &saved)
}

/// Runs `fill`, while another thread writes the blocks that it queues to `files`.
pub(super) fn with_writer<T>(
    machine: &Machine,
    queue: &WriteQueue,
    files: &mut [SnapshotFile],
    fill: impl FnOnce() -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    let (alive, writer_ended) = channel();
    let saved = std::thread::scope(|scope| {
        let writer = std::thread::Builder::new().name("snap-writer".to_owned());
        writer
            .spawn_scoped(scope, move || {
                sandbox::apply_seccomp(Thread::SnapshotWriter);
                queue.write(files);
                drop(alive);
            })
            .map_err(|error| thread_failed(&error))?;
        let saved = fill();
        match &saved {
            Ok(_) => queue.close(),
            Err(fault) => queue.fail(fault.clone()),
        }
        report_until(&writer_ended, machine, queue);
        saved
    })?;
    queue.check()?;
    Ok(saved)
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
        vcpus: config.possible_vcpus(),
        cpu_profile: config.cpu_profile.name().to_owned(),
        device_model: saved.device_model,
        memory,
        state: state.finish()?,
        disks,
        digest: String::new(),
    };
    publish(machine, task, &manifest.encode())
}

/// Completes the snapshot, as soon as the VM has a valid lease.
pub(super) fn publish(machine: &Machine, task: &Task, manifest: &[u8]) -> Result<Completed, ApiError> {
    drover_failpoints::pause_point("snapshot.written");
    while !machine.seal_snapshot()? {
        task.queue.wait_or_failed(SEAL_RETRY_INTERVAL);
        task.queue.check()?;
    }
    task.folder.publish(manifest)
}

fn thread_failed(error: &std::io::Error) -> ApiError {
    ApiError::new(
        Code::SnapshotFailed,
        format!("cannot start a thread for the snapshot: {error}"),
    )
}

/// Observes changes of the disks until it is dropped.
pub(super) struct ObservedDisks<'a>(&'a [Arc<CopyBeforeWrite>]);

impl<'a> ObservedDisks<'a> {
    pub(super) fn new(disk_copies: &'a [Arc<CopyBeforeWrite>]) -> Self {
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

/// See [`flush_before_pause`].
pub(super) fn flush_disks(vm: &Vm, queue: &WriteQueue) -> Result<NearPause, ApiError> {
    flush_before_pause(vm.io_gate(), LimitHolder::Snapshot, || queue.check())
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
    let near_pause = flush_disks(vm, queue)?;
    let began = Instant::now();
    machine.hold_for_snapshot()?;
    drop(near_pause);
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
    frozen.take_snapshots(queue, task.is_retake)?;
    Ok((saved, observed))
}

/// Captures the instant, and copies memory and disks while the VM runs. On return nothing is protected or observed
/// any more, and all blocks are in the queue.
fn copy(machine: &Machine, task: &Task, disk_copies: &[Arc<CopyBeforeWrite>]) -> Result<Saved, ApiError> {
    let queue = &task.queue;
    let vm = machine.built();
    let uffd = task
        .uffd
        .as_ref()
        .expect("a snapshot with memory has a userfaultfd");
    let protection = WriteProtection::prepare(vm.memory(), uffd).inspect_err(|_| vm.wake_devices())?;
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
    copy_disks(machine, queue, disk_copies)?;
    drop(observed);
    queue.check()?;
    Ok(saved)
}

/// Queues all blocks of the disks that were not copied before a change.
pub(super) fn copy_disks(
    machine: &Machine,
    queue: &WriteQueue,
    disk_copies: &[Arc<CopyBeforeWrite>],
) -> Result<(), ApiError> {
    let mut reported = Instant::now();
    for disk_copy in disk_copies {
        disk_copy.copy_all(|| {
            if reported.elapsed() >= REPORT_INTERVAL {
                machine.snapshot_at(queue.progress());
                reported = Instant::now();
            }
        })?;
    }
    Ok(())
}
