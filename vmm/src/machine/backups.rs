//! The machine's part in a [backup](crate::backup): its instant, and its end.
//!
//! ```text
//!   freeze ─► flush ─► [ VM paused, devices drained ─► disks observed ] ─► thaw ─► disks sent ─► valid lease ─► done
//! ```
//!
//! Unlike a snapshot, a backup excludes nothing. Everything by which it affects the VM belongs to the machine's state and not
//! to the engine's thread, so other work ends it under the machine's lock without waiting for that thread, which may hang in a
//! read. The thread notices at its next step.

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::fd_passing::Kind;
use drover_proto::v1::{BeginBackupRequest, SnapshotStage, VmmBackup, VmmInfo};
use drover_proto::{ApiError, Code};
use tracing::{info, warn};

use super::flusher::flush_before_pause;
use super::guest_agent::{FREEZE_POLL_INTERVAL, GuestFreeze};
use super::{Core, Machine};
use crate::backup::{Stop, Task, interrupted};
use crate::block::disk::Disk;
use crate::run::gate::LimitHolder;
use crate::sandbox::{self, Thread};
use crate::sys::time::boottime_ns;

/// Most threads of engines. Those of ended backups remain, with their buffers, while a disk's storage hangs.
const ENGINES_MAX: usize = 4;

/// The backup in progress.
struct Active {
    stop: Arc<Stop>,
    /// Dropping it thaws the guest.
    freeze: Option<GuestFreeze>,
    is_paused: bool,
    /// The disks that it observes.
    observed: Vec<Arc<Disk>>,
}

/// The machine's state for backups.
#[derive(Default)]
pub(super) struct BackupState {
    /// The latest backup.
    pub(super) report: Option<VmmBackup>,
    active: Option<Active>,
    engines: usize,
}

impl BackupState {
    /// Whether the VM has to be paused for the instant.
    pub(super) fn is_paused(&self) -> bool {
        self.active.as_ref().is_some_and(|active| active.is_paused)
    }

    /// Fails the backup in progress, and returns whether there was one. The run permission must be applied afterwards.
    pub(super) fn interrupt(&mut self, cause: &str) -> bool {
        self.end(Err(interrupted(cause)))
    }

    /// Ends a backup that has failed in another thread, or whose VM has no valid lease.
    pub(super) fn end_if_failed(&mut self, leased: bool) {
        let stopped = self.active.as_ref().map(|active| active.stop.check());
        match stopped {
            Some(Err(fault)) => self.end(Err(fault)),
            Some(Ok(())) if !leased => self.interrupt("the VM's lease has expired"),
            _ => false,
        };
    }

    fn is_latest(&self, instant: &str) -> bool {
        self.report
            .as_ref()
            .is_some_and(|report| report.instant == instant)
    }

    /// The backup of an engine, unless that was stopped. Every backup that has ended is stopped.
    fn current(&mut self, task: &Task) -> Result<(&mut Active, &mut VmmBackup), ApiError> {
        task.stop().check()?;
        let current = self.active.as_mut().zip(self.report.as_mut());
        Ok(current.expect("a backup that is not stopped is in progress"))
    }

    /// Ends the backup in progress, and returns whether there was one.
    fn end(&mut self, result: Result<(), ApiError>) -> bool {
        let (Some(active), Some(report)) = (self.active.take(), &mut self.report) else {
            return false;
        };
        let result = active.stop.check().and(result);
        // First, so that the sender does not trust a block that changes unobserved.
        let cause = result.clone().err();
        active
            .stop
            .set(cause.unwrap_or_else(|| interrupted("it is complete")));
        active.observed.iter().for_each(|disk| disk.set_observer(None));
        match result {
            Ok(()) => report.set_stage(SnapshotStage::Done),
            Err(fault) if fault.code == Code::Cancelled => report.set_stage(SnapshotStage::Cancelled),
            Err(fault) => {
                report.set_stage(SnapshotStage::Failed);
                report.reason = Some(fault.into());
            }
        }
        true
    }
}

impl Machine {
    /// Starts a backup of the running VM, and fails the one in progress. A repeated call for the latest one changes nothing.
    pub fn begin_backup(self: &Arc<Self>, request: BeginBackupRequest) -> Result<VmmInfo, ApiError> {
        // Taken even if the request is refused: the worker sees the end of its stream only when the socket is closed.
        let passed = sandbox::backup_fds().take_all(Kind::Backup, &request.instant);
        let vm = {
            let core = self.core();
            if core.backups.is_latest(&request.instant) {
                drop(core);
                return Ok(self.info());
            }
            self.check_changeable(&core)?
        };
        // Without the lock: the scratch file's storage may hang, and grants must not wait for it.
        let task = Task::new(request, vm.devices().manager.disks(), vm.io_gate(), passed)?;
        self.start_backup_engine(&mut self.core(), task)?;
        Ok(self.info())
    }

    fn start_backup_engine(self: &Arc<Self>, core: &mut Core, task: Task) -> Result<(), ApiError> {
        if core.backups.is_latest(&task.request.instant) {
            return Ok(());
        }
        self.check_changeable(core)?;
        self.check_backup_disks(&task)?;
        if core.backups.engines >= ENGINES_MAX {
            return Err(interrupted("earlier backups still wait for the VM's storage"));
        }
        self.interrupt_backup(core, "another backup has begun");
        core.backups.report = Some(VmmBackup {
            instant: task.request.instant.clone(),
            stage: SnapshotStage::Running.into(),
            audits_slice: task.request.audit_slice.is_some(),
            ..VmmBackup::default()
        });
        core.backups.active = Some(Active {
            stop: task.stop().clone(),
            freeze: None,
            is_paused: false,
            observed: Vec::new(),
        });
        let machine = self.clone();
        let thread = std::thread::Builder::new().name("backup".to_owned());
        match thread.spawn(move || machine.run_backup(task)) {
            Ok(_) => core.backups.engines += 1,
            Err(error) => {
                let cause = format!("its thread cannot be started: {error}");
                core.backups.interrupt(&cause);
            }
        }
        self.publish(core);
        Ok(())
    }

    /// Cancels the backup of `instant`, if it is in progress.
    pub fn cancel_backup(&self, instant: &str) -> VmmInfo {
        // A `BeginBackup` that arrives late is then refused.
        drop(sandbox::backup_fds().take_all(Kind::Backup, instant));
        {
            let mut core = self.core();
            let cancelled = ApiError::new(Code::Cancelled, "the backup was cancelled");
            if core.backups.is_latest(instant) && core.backups.end(Err(cancelled)) {
                self.apply_run_permission(&mut core);
            }
        }
        self.info()
    }

    /// Makes way for other work: fails the backup in progress, thaws the guest, and resumes a VM that was paused for it.
    pub(super) fn interrupt_backup(&self, core: &mut Core, cause: &str) {
        if core.backups.interrupt(cause) {
            self.apply_run_permission(core);
        }
    }

    /// Checks that the VM still has the task's disks. The guest can release one at any time after it was asked to.
    fn check_backup_disks(&self, task: &Task) -> Result<(), ApiError> {
        let devices = self.built().devices();
        for (slot, disk) in &task.disks {
            let present = devices.manager.disk(*slot as usize);
            if !present.is_some_and(|present| Arc::ptr_eq(&present, disk)) {
                let message = format!("the guest has released the disk in slot {slot}");
                return Err(ApiError::new(Code::DeviceBusy, message).field("slots"));
            }
        }
        Ok(())
    }

    /// The main function of the engine's thread.
    fn run_backup(&self, task: Task) {
        sandbox::apply_seccomp(Thread::Backup);
        let (began, instant) = (Instant::now(), task.request.instant.clone());
        info!(instant, base = task.request.base, "taking a backup");
        let sent = self.take_backup(&task);
        let sent = sent.map_err(|fault| match self.is_due_to_stall(&fault) {
            true => interrupted(&fault.message),
            false => fault,
        });
        let result = self.backup_ended(&task, sent);
        drop(task);
        self.core().backups.engines -= 1;
        match result {
            Ok(()) => info!(instant, ms = began.elapsed().as_millis(), "the backup is sent"),
            Err(fault) => warn!(instant, %fault, "the backup has failed"),
        }
    }

    /// The steps of a backup. After an error the VM may be paused and frozen until the backup is ended.
    fn take_backup(&self, task: &Task) -> Result<(), ApiError> {
        let vm = self.built();
        task.start_scratch_writer()?;
        // During a stall, each attempt would freeze and pause the guest, and then fail.
        task.await_storage()?;
        self.freeze_for_backup(task)?;
        let near_pause = flush_before_pause(vm.io_gate(), LimitHolder::Backup, || task.stop().check())?;
        drover_failpoints::pause_point("backup.before_pause");

        let began = Instant::now();
        let mut core = self.core();
        core.backups.current(task)?.0.is_paused = true;
        self.apply_run_permission(&mut core);
        drop((core, near_pause));
        vm.await_drained().map_err(|fault| match fault.code {
            Code::SnapshotFailed => interrupted(&fault.message),
            _ => fault,
        })?;
        drover_failpoints::pause_point("backup.paused");

        // Under the lock, so that nothing resumes the VM between two disks.
        let mut core = self.core();
        let (active, report) = core.backups.current(task)?;
        report.quiesced = active.freeze.as_ref().map_or(Ok(false), GuestFreeze::check)?;
        let unfrozen = active.freeze.as_ref().filter(|_| !report.quiesced);
        report.freeze_failure = unfrozen.and_then(GuestFreeze::failure);
        let instants = task.capture();
        active.observed = task.disks.iter().map(|(_, disk)| disk.clone()).collect();
        (active.freeze, active.is_paused) = (None, false);
        self.apply_run_permission(&mut core);
        if core.running {
            vm.await_running();
        }
        core.backups.current(task)?.1.paused_us = micros(began.elapsed());
        self.publish(&core);
        drop(core);

        drover_failpoints::pause_point("backup.before_send");
        task.send(&instants)?;
        drover_failpoints::pause_point("backup.sent");
        Ok(())
    }

    /// Asks the guest agent as the task's policy says, and waits for its answer or its time limit.
    fn freeze_for_backup(&self, task: &Task) -> Result<(), ApiError> {
        let policy = task.request.freeze();
        GuestFreeze::await_thaw(self, policy, || task.stop().check())?;
        loop {
            let mut core = self.core();
            let (active, _) = core.backups.current(task)?;
            let freeze = (active.freeze).get_or_insert_with(|| GuestFreeze::ask(self, policy, "backup"));
            if freeze.has_answer()? {
                return Ok(());
            }
            drop(core);
            std::thread::sleep(FREEZE_POLL_INTERVAL);
        }
    }

    /// Ends the engine's backup, unless it has ended already, and returns its result.
    fn backup_ended(&self, task: &Task, sent: Result<(), ApiError>) -> Result<(), ApiError> {
        let mut core = self.core();
        let leased = core.permission.may_run(boottime_ns());
        core.backups.end_if_failed(leased);
        let disks = self.check_backup_disks(task);
        let result = task.stop().check().and(sent);
        let result = result.and(disks.map_err(|fault| interrupted(&fault.message)));
        let active = core.backups.active.as_ref();
        if active.is_some_and(|active| Arc::ptr_eq(&active.stop, task.stop())) {
            core.backups.end(result.clone());
        }
        self.apply_run_permission(&mut core);
        result
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
