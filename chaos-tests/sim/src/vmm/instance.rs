//! One VMM: its state, its run permission, and the task that stands for its process.
//!
//! Every input goes through [`Instance::change`], which first catches up with the time that has passed. So a VM that
//! just runs needs one timer, for the end of its lease.

use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use drover_migration::reboot::{self, Reboots, Step};
use drover_migration::run_permission::RunPermission;
use drover_migration::snapshot_stage::Snapshots;
use drover_proto::v1::{CrashKind, GrantRequest, GuestCrash, Reason, VmmBuild, VmmInfo, VmmState};
use drover_proto::{ApiError, Code};
use drover_vmm_config::Config;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::devices::Devices;
use super::fates::{self, Cause, Ending};
use super::guest::Guest;
use super::migration::Migrations;
use super::{KILLED, Observed, living, note_change, target};
use crate::kernel::{self, MachineId, ProcessId, random};
use crate::timeline::{note, violation};

/// The state of a VMM.
pub struct Core {
    /// Unique in the run; also its pid.
    pub number: u32,
    pub machine: MachineId,
    pub config: Config,
    build: VmmBuild,
    pub permission: RunPermission,
    /// Whether the vCPUs executed at `counted_ns`.
    pub running: bool,
    has_run: bool,
    /// Up to when the guest's clock was advanced, by the machine's boot time.
    counted_ns: u64,
    /// When the main task wakes next, likewise.
    timer_ns: u64,
    /// When its process has started, by the simulator's clock.
    started_at: Duration,
    /// See [`Observed::hangs`].
    hangs: Vec<Range<Duration>>,
    reason: Option<ApiError>,
    /// `None` if the VM could not be built, or was not received yet.
    pub guest: Option<Guest>,
    has_stale_disk: bool,
    is_outdated: bool,
    /// See [`Observed::lease_revision`].
    lease_revision: u64,
    /// See [`Observed::leased_since`].
    leased_since: Duration,
    /// See [`Observed::keeper`].
    pub keeper: Option<ProcessId>,
    pub devices: Devices,
    pub snapshots: Snapshots,
    pub migrations: Migrations,
    pub reboots: Reboots,
    /// When a guest that waits for its reboot gets it from this VMM, by the machine's boot time.
    reset_at_ns: Option<u64>,
}

/// One VMM.
pub struct Instance {
    pub process: ProcessId,
    core: Mutex<Core>,
    pub info: watch::Sender<VmmInfo>,
    exit_status: watch::Sender<Option<&'static str>>,
    /// Wakes the main task before its timer.
    wake: Notify,
    is_hung: watch::Sender<bool>,
}

/// Ends the VMM when its main task is dropped with the process.
struct ExitGuard(Arc<Instance>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.0.exit(KILLED, Cause::Fault);
    }
}

impl Instance {
    /// Builds the VM and starts the VMM's tasks.
    pub fn start(machine: MachineId, process: ProcessId, config: Config, build: VmmBuild) -> Arc<Self> {
        let mut core = Core::new(machine, config, build);
        if let Err(fault) = core.build_vm() {
            core.fail(fault, Cause::Lost);
        }
        let receives = core.config.incoming.is_some() && core.reason.is_none();
        let instance = Arc::new(Self {
            process,
            core: Mutex::new(core),
            info: watch::Sender::new(VmmInfo::default()),
            exit_status: watch::Sender::new(None),
            wake: Notify::new(),
            is_hung: watch::Sender::new(false),
        });
        living().push(instance.clone());
        instance.change(|_| ());
        let guard = ExitGuard(instance.clone());
        instance.spawn(async move {
            let guard = guard;
            guard.0.main().await;
        });
        if receives {
            instance.spawn(target::run(instance.clone()));
        }
        instance
    }

    /// The state as of the last change.
    pub fn core(&self) -> MutexGuard<'_, Core> {
        self.core.lock().expect("a panic ends the run")
    }

    /// Changes the state, applies the run permission and publishes the result.
    pub fn change<T>(&self, change: impl FnOnce(&mut Core) -> T) -> T {
        let mut core = self.core();
        core.catch_up();
        let result = change(&mut core);
        core.apply_run_permission();
        self.publish(&core);
        if core.next_due_ns() < core.timer_ns {
            self.wake.notify_one();
        }
        result
    }

    fn publish(&self, core: &Core) {
        let mut next = core.info();
        self.info.send_if_modified(|info| {
            // A renewed lease is no change.
            info.deadline_boottime_ns = next.deadline_boottime_ns;
            next.seq = info.seq;
            if *info == next {
                return false;
            }
            if info.state != next.state {
                let reason = next.reason.as_ref();
                let reason = reason.map_or_else(String::new, |reason| format!(" ({})", reason.code));
                note!("{} is {:?}{reason}", core.name(), next.state());
            }
            next.seq += 1;
            *info = next;
            true
        });
    }

    /// Runs a task of this VMM until it exits.
    pub fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        let instance = self.clone();
        drop(self.process.spawn(async move {
            instance.unless_exited(task).await;
        }));
    }

    /// The result of `work`, or `None` as soon as the VMM has exited.
    pub async fn unless_exited<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = self.exited() => None,
            result = work => Some(result),
        }
    }

    /// Waits for the exit status.
    pub async fn exited(&self) -> &'static str {
        let mut status = self.exit_status.subscribe();
        let status = status.wait_for(Option::is_some).await.map(|status| *status);
        status.ok().flatten().expect("the instance has the sender")
    }

    /// Ends the process, unless it has ended.
    pub fn exit(&self, status: &'static str, cause: Cause) {
        if self.exit_status.borrow().is_some() {
            return;
        }
        {
            let mut core = self.core();
            if !core.permission.is_destroyed() {
                note!("{} is killed", core.name());
            }
            core.destroy(cause);
            core.running = false;
            core.devices.release();
        }
        living().retain(|other| !std::ptr::eq(Arc::as_ptr(other), self));
        self.exit_status.send_replace(Some(status));
    }

    /// Begins or ends a period in which it does nothing.
    pub fn set_hung(&self, is_hung: bool) {
        let hangs = &mut self.core().hangs;
        if is_hung {
            hangs.push(kernel::now()..Duration::MAX);
        } else if let Some(hang) = hangs.last_mut() {
            hang.end = kernel::now();
        }
        self.is_hung.send_replace(is_hung);
    }

    /// Whether it hangs now.
    pub fn is_hung(&self) -> bool {
        *self.is_hung.borrow()
    }

    /// Waits while it hangs. Every task calls it after it has waited for something.
    pub async fn responsive(&self) {
        let left = self.core().started_at.saturating_sub(kernel::now());
        if !left.is_zero() {
            sleep(left).await;
        }
        if self.is_hung() {
            // This cannot fail: `self` owns the sender.
            let _ = self.is_hung.subscribe().wait_for(|is_hung| !is_hung).await;
        }
    }

    /// Lets `duration` pass in one of its tasks.
    pub async fn work_for(&self, duration: Duration) {
        sleep(duration).await;
        self.responsive().await;
    }

    /// Notices the end of the lease and what the guest does, until the VM is destroyed.
    async fn main(&self) {
        loop {
            self.responsive().await;
            self.change(|core| core.timer_ns = 0);
            let (due_ns, now_ns) = {
                let mut core = self.core();
                core.timer_ns = core.next_due_ns();
                (core.timer_ns, core.counted_ns)
            };
            match due_ns {
                0 => break,
                u64::MAX => self.wake.notified().await,
                _ => {
                    let wait = Duration::from_nanos(due_ns.saturating_sub(now_ns).max(1));
                    let _ = timeout(wait, self.wake.notified()).await;
                }
            }
        }
        self.work_for(random::millis(1, 50)).await;
        self.exit("exit status: 0", Cause::Lost);
    }

    /// What the checks see of it now.
    pub fn observe(&self) -> Observed {
        let core = self.core();
        let runs = core.permission.may_run(core.machine.boottime_ns())
            && !core.snapshots.is_paused()
            && !self.process.is_paused();
        let guest = core.guest.as_ref().map_or(0, |guest| guest.id);
        let expired_ns = core
            .machine
            .boottime_ns()
            .checked_sub(core.permission.deadline_ns());
        Observed {
            machine: core.machine,
            vm: core.config.vm.clone(),
            epoch: core.config.epoch,
            guest,
            runs,
            is_frozen: core.has_run && core.permission.state(core.machine.boottime_ns()) == VmmState::Frozen,
            hangs: core.hangs.clone(),
            writes: if runs { core.devices.written() } else { Vec::new() },
            has_stale_disk: core.has_stale_disk,
            is_outdated: core.is_outdated,
            without_lease: core.permission.without_lease(),
            expired_for: expired_ns.map(Duration::from_nanos),
            leased_since: core.leased_since,
            keeper: core.keeper,
            lease_revision: core.lease_revision,
            cd_revision: core.devices.cd_revision,
            vcpus: core.guest.as_ref().and_then(|guest| guest.vcpus),
        }
    }
}

/// Whether the VM can boot as it is configured. What the disk of a VM that has not chosen its mode needs is random.
fn check_bootable(config: &Config) -> Result<(), ApiError> {
    let has_disk = (config.disks.iter())
        .any(|disk| !disk.uefi_variables && disk.slot != Some(drover_proto::slots::SEED));
    let has_cd = config.cd_drive.as_ref().is_some_and(|drive| drive.path.is_some());
    let code = match &config.firmware {
        Some(firmware) if firmware.files.is_none() => Code::FirmwareUnusable,
        Some(_) => return Ok(()),
        None if config.kernel.is_some() => return Ok(()),
        None if has_disk && (!config.suggest_firmware || random::chance(25)) => return Ok(()),
        None if config.suggest_firmware && (has_disk || has_cd) => {
            random::one_of([Code::UefiNeeded, Code::BiosNeeded, Code::FirmwareNeeded])
        }
        None => Code::BootNotFound,
    };
    Err(ApiError::new(code, "the VM cannot boot this way"))
}

impl Core {
    fn new(machine: MachineId, config: Config, build: VmmBuild) -> Self {
        static STARTED: AtomicU32 = AtomicU32::new(0);
        Self {
            number: STARTED.fetch_add(1, Ordering::Relaxed) + 1,
            machine,
            permission: match config.incoming {
                Some(_) => RunPermission::new_incoming(config.epoch),
                None => RunPermission::new_cold_start(config.epoch),
            },
            config,
            build,
            running: false,
            has_run: false,
            counted_ns: 0,
            timer_ns: 0,
            // Calls wait until it has started.
            started_at: kernel::now() + random::millis(5, 150),
            hangs: Vec::new(),
            reason: None,
            guest: None,
            has_stale_disk: false,
            is_outdated: false,
            lease_revision: 0,
            leased_since: Duration::ZERO,
            keeper: None,
            devices: Devices::default(),
            snapshots: Snapshots::default(),
            migrations: Migrations::default(),
            reboots: Reboots::default(),
            reset_at_ns: None,
        }
    }

    fn build_vm(&mut self) -> Result<(), ApiError> {
        self.config.check()?;
        self.devices = Devices::open(&self.config, self.number)?;
        self.devices.io_limits = self.config.slot_limits();
        self.devices.nic_links = self.config.links();
        if let Some(restore) = self.config.restore.clone() {
            self.restore_snapshot(&restore.folder)?;
        } else if let Some(incoming) = &self.config.incoming {
            self.migrations.begin(&incoming.migration, false);
        } else {
            check_bootable(&self.config)?;
            let mut guest = Guest::boot(self.config.offered_device_model());
            guest.vcpus = self.config.max_vcpus.and(Some(self.config.vcpus));
            guest.has_agent = self.config.guest_agent && random::chance(80);
            guest.obeys_button |= guest.has_agent;
            self.guest = Some(guest);
        }
        Ok(())
    }

    /// Its name in the timeline.
    pub fn name(&self) -> String {
        format!(
            "{}: {} e{}",
            self.machine.name(),
            self.config.vm,
            self.config.epoch
        )
    }

    /// The guest, which must run now.
    pub fn running_guest(&mut self) -> Result<&mut Guest, ApiError> {
        let state = self.permission.state(self.counted_ns).as_str_name();
        let running = self.running;
        let guest = self.guest.as_mut().filter(|_| running);
        guest.ok_or_else(|| ApiError::new(Code::VmState, format!("the VM is in {state}")))
    }

    /// Whether the lease lets the VM run now.
    pub fn is_leased(&self) -> bool {
        self.permission.may_run(self.counted_ns)
    }

    /// Advances the guest's clock up to now or to the end of the lease, and does what the guest did meanwhile.
    fn catch_up(&mut self) {
        let now_ns = self.machine.boottime_ns();
        let since_ns = std::mem::replace(&mut self.counted_ns, now_ns);
        if let (true, Some(guest)) = (self.running, &mut self.guest) {
            let passed_ns = now_ns.min(self.permission.deadline_ns()).saturating_sub(since_ns);
            guest.run_for(passed_ns * self.migrations.speed_percent() / 100);
            self.devices.follow(guest);
            if guest.has_reached(guest.power_off_at_ns) {
                self.power_off();
            }
        }
        self.advance_reboot();
        self.apply_run_permission();
    }

    /// The guest resets its machine. It counts as running while it waits for its reboot, and as the same guest after one
    /// within the run: the checks then notice any second run.
    pub fn reset_guest(&mut self) {
        let cause = ApiError::new(Code::GuestReset, "the guest restarted itself");
        if !self.running || self.reboots.is_active() {
            return;
        }
        if !(self.reboots).on_guest_end(&cause, self.permission.restarts_after_crash(), self.counted_ns) {
            return self.fail(cause, Cause::Guest);
        }
        self.reset_at_ns = Some(self.counted_ns + reboot::WAIT_NS);
        self.snapshots.on_vm_ended();
        self.migrations.on_vm_ended();
    }

    fn advance_reboot(&mut self) {
        let Some(step) = self.reboots.next(self.counted_ns, self.is_leased()) else {
            return;
        };
        self.reset_at_ns = None;
        self.reboots.done();
        match step {
            Step::EndRun(cause) => self.fail(cause, Cause::Guest),
            Step::PowerOff => self.power_off(),
            Step::Reset(_) => note!("{} reboots its guest within the run", self.name()),
        }
    }

    /// When something happens without an input, by the machine's boot time; 0 if the process is to end.
    fn next_due_ns(&self) -> u64 {
        if self.permission.is_destroyed() {
            return 0;
        }
        let (true, Some(guest)) = (self.running, &self.guest) else {
            return u64::MAX;
        };
        let reactions = self.devices.reactions_ns().chain(guest.power_off_at_ns);
        let by_machine =
            |at_ns| self.counted_ns + 1 + guest.time_until_ns(at_ns) * 100 / self.migrations.speed_percent();
        reactions
            .map(by_machine)
            .chain(self.reset_at_ns)
            .fold(self.permission.deadline_ns(), u64::min)
    }

    /// Runs or pauses the guest as the run permission says. Disks stay locked during the pause for a snapshot, and
    /// during that for a hand-over until they are flushed.
    pub fn apply_run_permission(&mut self) {
        if !self.running && self.is_leased() && !self.snapshots.is_paused() {
            self.resume();
        }
        let leased = self.is_leased();
        if self.running && !leased {
            note_change();
        }
        self.running = leased && !self.snapshots.is_paused();
        if !leased && !self.permission.is_handed_over() {
            self.devices.release();
        }
    }

    fn resume(&mut self) {
        let name = self.name();
        let Some(guest) = &mut self.guest else {
            violation("guest-continues", format!("{name} runs without a guest"));
        };
        let is_stale = guest.resumes > 0 && self.devices.is_overwritten(guest.id);
        if let Err(fault) = self.devices.acquire(guest.id) {
            return self.fail(fault, Cause::Lost);
        }
        if let Some(content) = self.devices.moved_away() {
            violation(
                "no-write-lost",
                format!("{name} resumes on the deleted {content}"),
            );
        }
        self.is_outdated |= !fates::resume(guest, self.number);
        self.has_stale_disk |= is_stale;
        self.has_run = true;
        self.leased_since = kernel::now();
        note_change();
    }

    /// A lease. The first one of an incoming VM that is ready starts it.
    pub fn grant(&mut self, request: &GrantRequest) -> Result<(), ApiError> {
        let had_lease = !self.permission.without_lease();
        self.permission.grant(request)?;
        self.reboots.on_grant(request);
        self.advance_reboot();
        self.lease_revision = self.lease_revision.max(request.lease_revision());
        if !had_lease {
            self.leased_since = kernel::now();
        }
        note_change();
        self.apply_run_permission();
        if self.running {
            self.migrations.on_running();
        }
        Ok(())
    }

    /// The guest powers off.
    pub fn power_off(&mut self) {
        self.permission.exited();
        self.on_guest_ended(Cause::Guest);
    }

    /// The guest panics or hangs. That ends the run if the cluster restarts the VM.
    pub fn crash(&mut self, kind: CrashKind) {
        let Ok(guest) = self.running_guest() else { return };
        guest.crash.get_or_insert(kind.into());
        if self.permission.restarts_after_crash() {
            let code = match kind {
                CrashKind::Hang => Code::GuestHung,
                CrashKind::Panic | CrashKind::Unspecified => Code::GuestPanicked,
            };
            self.fail(ApiError::new(code, "the guest has crashed"), Cause::Fault);
        }
    }

    /// The guest cannot start or continue.
    pub fn fail(&mut self, fault: ApiError, cause: Cause) {
        self.permission.failed();
        self.reason.get_or_insert(fault);
        self.on_guest_ended(cause);
    }

    fn on_guest_ended(&mut self, cause: Cause) {
        self.reboots.done();
        self.reset_at_ns = None;
        self.snapshots.on_vm_ended();
        self.migrations.on_vm_ended();
        self.give_up_guest(cause);
    }

    /// Ends the VM, and soon the process.
    pub fn destroy(&mut self, cause: Cause) {
        let is_own = self.has_run && self.permission.is_live();
        self.give_up_guest(match cause {
            Cause::Destroyed(_) if !is_own => Cause::Lost,
            cause => cause,
        });
        self.migrations.cancel();
        self.snapshots.on_vm_ended();
        self.permission.destroy();
    }

    /// This VMM will never run its guest again.
    pub fn give_up_guest(&self, cause: Cause) {
        let Some(guest) = &self.guest else { return };
        let ending = Ending {
            machine: self.machine,
            vm: self.config.vm.clone(),
            guest: guest.id,
            cause,
            hung_for: self
                .hangs
                .last()
                .filter(|hang| hang.contains(&kernel::now()))
                .map(|hang| kernel::now() - hang.start),
        };
        fates::drop_copy(self.number, ending);
    }

    fn info(&self) -> VmmInfo {
        let crash = self.guest.as_ref().and_then(|guest| guest.crash);
        VmmInfo {
            vm: self.config.vm.clone(),
            epoch: self.permission.epoch(),
            state: self.permission.state(self.counted_ns).into(),
            reason: self.reason.clone().map(Reason::from),
            listen_addr: self.migrations.listen_addr.clone(),
            migration: self.migrations.report(),
            pid: self.number,
            deadline_boottime_ns: self.permission.deadline_ns(),
            without_lease: self.permission.without_lease(),
            build: Some(self.build.clone()),
            devices: self.guest.as_ref().map(|guest| self.devices.report(guest)),
            snapshot_files_handed: true,
            supports_disk_snapshots: true,
            snapshot: self.snapshots.report(),
            rebooting: self.reboots.is_active(),
            crash: crash.map(|kind| GuestCrash {
                kind,
                console: b"the guest's last words".to_vec(),
                ..GuestCrash::default()
            }),
            ..VmmInfo::default()
        }
    }
}
