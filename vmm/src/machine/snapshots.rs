//! The machine's part in a snapshot: what it excludes, and when the VM is paused for it.
//!
//! The engine ([`crate::snapshot`]) asks here before each of its steps, under the machine's lock; whether the VM is
//! paused is decided with the run permission, so a grant, the end of a lease or a destroy in the middle of it need no
//! code of their own. The thread that copies memory never comes here: the holder of the lock may be waiting for a
//! vCPU that waits for that thread.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::{TakeSnapshotRequest, VmmInfo};
use drover_proto::{ApiError, Code};
use tracing::info;

use super::{Core, Machine, disk_snapshot_engine, snapshot_engine};
use crate::sandbox;
use crate::snapshot::stage::{Began, Completed, CopyProgress, Snapshots};
use crate::snapshot::task::Task;
use crate::snapshot::write_queue::WriteQueue;
use crate::sys::time::boottime_ns;

/// A failure is attributed to a stall if a request has waited this long. Less than the time for which a pause waits for requests.
const STALL_MIN: Duration = Duration::from_secs(1);

/// The machine's state for snapshots.
#[derive(Default)]
pub(super) struct SnapshotState {
    /// The latest snapshot.
    pub(super) newest: Snapshots,
    /// The queue of the snapshot in progress: failing it wakes all its threads.
    queue: Option<Arc<WriteQueue>>,
    /// When the last attempt at a snapshot ended.
    ended_at: Option<Instant>,
    /// The VM is paused for it and keeps its resources.
    pub(super) keeps: bool,
}

impl SnapshotState {
    fn stop(&self, code: Code, message: &str) {
        if let Some(queue) = &self.queue {
            queue.fail(ApiError::new(code, message));
        }
    }

    /// The VM has ended, or is about to end: stops a snapshot in progress.
    pub(super) fn vm_ended(&mut self) {
        if self.newest.on_vm_ended() {
            self.stop(Code::VmStopped, "the VM stopped");
        }
    }
}

impl Machine {
    /// Starts a snapshot of the running VM. A repeated call for the latest one changes nothing, unless that has stalled.
    pub fn take_snapshot(self: &Arc<Self>, request: &TakeSnapshotRequest) -> Result<VmmInfo, ApiError> {
        // Taken even if the request is refused: the agent passes them again for the next request, and an unused open
        // file would occupy space after its removal.
        let handed = sandbox::take_passed_for_snapshot(Path::new(&request.folder));
        let vm = {
            let core = self.core();
            if core.snapshots.newest.is_known(&request.id) {
                drop(core);
                return Ok(self.info());
            }
            // Refuses while a migration or another snapshot is in progress, or the VM does not run.
            self.check_changeable(&core)?
        };
        // Without the lock: storage may hang, and grants must not wait for it.
        let task = Task::new(vm, request, handed)?;
        self.begin_snapshot(&mut self.core(), request, task)?;
        Ok(self.info())
    }

    fn begin_snapshot(
        self: &Arc<Self>,
        core: &mut Core,
        request: &TakeSnapshotRequest,
        mut task: Task,
    ) -> Result<(), ApiError> {
        if core.snapshots.newest.is_known(&request.id) {
            return Ok(());
        }
        task.check(self.check_changeable(core)?)?;
        task.is_retake = core.snapshots.newest.awaits_retake(&request.id);
        // The agent's own requests may be answered while a disk still stalls, and each attempt pauses the guest.
        if task.is_retake
            && let Some(ended_at) = core.snapshots.ended_at
            && self.awaits_storage_since(ended_at)
        {
            let message = format!("snapshot {} waits until Ceph answers the VM's disks", request.id);
            return Err(ApiError::new(Code::PoolStalled, message));
        }
        if core.snapshots.newest.begin(&request.id)? == Began::AlreadyKnown {
            return Ok(());
        }
        self.interrupt_backup(core, "a snapshot is being taken");
        core.snapshots.queue = Some(task.queue.clone());
        let steps: snapshot_engine::Steps = match request.disks_only {
            true => disk_snapshot_engine::take,
            false => snapshot_engine::take,
        };
        let machine = self.clone();
        let thread = std::thread::Builder::new().name("snapshot".to_owned());
        if let Err(error) = thread.spawn(move || snapshot_engine::run(&machine, &task, steps)) {
            let message = format!("cannot start a thread for the snapshot: {error}");
            let fault = ApiError::new(Code::SnapshotFailed, message);
            core.snapshots.newest.ended(Err(fault.clone()));
            core.snapshots.queue = None;
            return Err(fault);
        }
        self.publish(core);
        Ok(())
    }

    /// Cancels the snapshot `id`, if it is in progress and not complete yet.
    pub fn cancel_snapshot(&self, id: &str) -> VmmInfo {
        {
            let mut core = self.core();
            if core.snapshots.newest.cancel(id) {
                info!(snapshot = id, "cancelled");
                core.snapshots.stop(Code::Cancelled, "the snapshot was cancelled");
            }
        }
        self.info()
    }

    /// Whether one of the VM's disks has waited for Ceph since `time`.
    fn awaits_storage_since(&self, time: Instant) -> bool {
        let disks = self.built().devices().manager.disks();
        disks.values().any(|disk| disk.awaits_storage_since(time))
    }

    /// Whether a stall of Ceph may have caused this failure, for example by delaying the guest's freeze or its pause.
    pub(super) fn is_due_to_stall(&self, fault: &ApiError) -> bool {
        fault.code == Code::SnapshotFailed && self.awaits_storage_since(Instant::now() - STALL_MIN)
    }

    // Called by the engine.

    /// Pauses the VM to capture the snapshot's instant: on return no vCPU executes, and no device begins a request.
    pub(crate) fn hold_for_snapshot(&self) -> Result<(), ApiError> {
        let mut core = self.core();
        core.snapshots.newest.pause()?;
        self.apply_run_permission(&mut core);
        if let Some(end) = self.built().end() {
            self.on_guest_end(&mut core, end);
            self.apply_run_permission(&mut core);
            return Err(ApiError::new(
                Code::VmStopped,
                "the VM stopped while it was being paused for its snapshot",
            ));
        }
        Ok(())
    }

    /// The instant is captured: the VM runs again if its lease allows it. An error means that the snapshot was
    /// stopped in the meantime.
    pub(crate) fn release_after_snapshot(&self, began: Instant) -> Result<(), ApiError> {
        let mut core = self.core();
        let taken = core.snapshots.newest.resume();
        self.apply_run_permission(&mut core);
        if core.running {
            self.built().await_running();
        }
        let paused_us = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
        info!(paused_us, "the VM runs again after the snapshot's pause");
        core.snapshots.newest.set_paused_for(paused_us);
        self.publish(&core);
        taken
    }

    /// The guest's file systems were frozen at the snapshot's instant.
    pub(crate) fn snapshot_quiesced(&self) {
        self.core().snapshots.newest.set_quiesced();
    }

    /// Sets the progress of the snapshot.
    pub(crate) fn snapshot_at(&self, progress: CopyProgress) {
        let mut core = self.core();
        core.snapshots.newest.set_progress(progress);
        self.publish(&core);
    }

    /// Everything is written. Returns whether the snapshot may be completed now: see [`crate::snapshot::stage`].
    pub(crate) fn seal_snapshot(&self) -> Result<bool, ApiError> {
        let mut core = self.core();
        let leased = core.permission.may_run(boottime_ns());
        core.snapshots.newest.seal(leased)
    }

    /// The engine has ended. A VM that was paused for it runs again.
    pub(crate) fn snapshot_ended(&self, result: Result<Completed, ApiError>) {
        let mut core = self.core();
        core.snapshots.newest.ended(result);
        core.snapshots.ended_at = Some(Instant::now());
        core.snapshots.queue = None;
        self.apply_run_permission(&mut core);
    }
}
