//! A VM with its run permission, its migration, and its reported state: one owner, one lock.
//!
//! Every input (a grant, an outcome, the deadline's timer, the guest's end, the engine) changes the core under the
//! lock and then applies the run permission: vCPUs run or are paused as [`RunPermission::may_run`] says, and changes
//! are published. vCPUs are stopped under the lock, so "paused" is never reported before it is true.
//!
//! vCPU threads never take this lock. They leave the guest at its deadline by timers of their own (see
//! [`crate::cpu::vcpu`]), even if the holder of the lock is blocked, or a log line waits for a slow disk; the watch thread
//! only updates the reported state. A panic under the lock ends the process, see `main.rs`.

mod backups;
mod balloon;
mod connect;
mod crashes;
mod dirty_log_owner;
mod disk_snapshot_engine;
mod flusher;
pub mod forecast;
mod guest_agent;
mod hotplug;
mod incoming;
mod input;
mod io_limits;
mod migration;
mod moving_disks;
mod near_pause;
mod nic_links;
pub mod opened;
mod outgoing;
mod reboot;
mod screen;
mod snapshot_engine;
mod snapshots;
mod tracking;
pub mod version;

use std::fs::File;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Instant;

use drover_migration::reboot::Reboots;
use drover_migration::run_permission::RunPermission;
use drover_migration::target::Received;
use drover_proto::v1::{
    GrantRequest, NicLinks, OutcomeRequest, Reason, SlotLimits, VmmInfo, VmmMigration, VmmState,
};
use drover_proto::{ApiError, Code};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::sync::watch;
use tracing::{error, info};

use self::dirty_log_owner::DirtyLogOwner;
use self::migration::{Migration, migration_number};
pub(crate) use self::moving_disks::disks_in;
use self::opened::{OpenedResources, VmResources};
use crate::config::Config;
use crate::devices::console::Console;
use crate::devices::generation;
use crate::devices::virtio::vsock::streams::CloseReason;
use crate::run::gate::LimitHolder;
use crate::run::guest_end::GuestEnd;
use crate::sandbox::{self, Thread};
use crate::sys::fd;
use crate::sys::time::{NS_PER_S, boottime_ns};
use crate::vm::{Shape, Vm};
use crate::{boot, snapshot};

/// Longest sleep of the watch thread, ms, after which it advances the guest's watchdog, and notices viewers that have
/// gone, or that its machine has.
const WATCH_PERIOD_MS: u16 = 1000;

struct Core {
    permission: RunPermission,
    running: bool,
    has_run: bool,
    reason: Option<ApiError>,
    listen_addr: String,
    migration: Option<Migration>,
    /// The highest number of a migration that was aborted. No migration up to it may start: the call to start one can
    /// arrive late.
    aborted_up_to: Option<u64>,
    /// An engine's thread is running, perhaps for a migration that was aborted in the meantime.
    engine_busy: bool,
    received: Option<Received>,
    /// For a received VM whose vCPUs do not all run yet: the time of its grant.
    starting_since: Option<Instant>,
    /// For a received VM: the times of its grant, and of the start of its vCPUs.
    running_since: Option<(Instant, Instant)>,
    hotplug: hotplug::HotplugState,
    io_limits: SlotLimits,
    nic_links: NicLinks,
    snapshots: snapshots::SnapshotState,
    backups: backups::BackupState,
    balloon_report: balloon::BalloonReport,
    crashes: crashes::CrashState,
    /// When the guest agent's clock was last advanced, on `CLOCK_BOOTTIME`.
    agent_advanced_ns: u64,
    reboots: Reboots,
    recent_input: input::RecentInput,
    /// The run has ended, and the changed blocks of its disks were written or given up.
    is_tracking_saved: bool,
}

impl Core {
    /// Whether the guest runs, or is paused only for the instant of a backup. That saves no state of a device, so the guest
    /// may be given input, which it sees when it continues.
    fn takes_input(&self) -> bool {
        self.running || self.backups.is_paused()
    }
}

/// One VM of this process.
pub struct Machine {
    config: Config,
    /// Set from the start, or once the memory was passed on which it is built.
    vm: OnceLock<Vm>,
    /// The resources to build it from then.
    resources: Mutex<Option<VmResources>>,
    /// What a VM without firmware boots, for a reboot.
    images: Option<boot::Images>,
    console: Arc<Console>,
    core: Mutex<Core>,
    /// Serializes attaching devices. Locked before the core.
    attach_lock: Mutex<()>,
    /// Gets the changed blocks of the disks at the end of the run. Locked before the core.
    tracking_file: Mutex<Option<File>>,
    dirty_log: DirtyLogOwner,
    timer: TimerFd,
    info: watch::Sender<VmmInfo>,
    exit: watch::Sender<bool>,
}

/// Loads a kernel, and the tables that describe the VM to it.
fn load_kernel(vm: &Vm, config: &Config, bootable: &boot::Bootable) -> Result<boot::start::Entry, ApiError> {
    let entry = boot::load(vm.memory(), bootable, config.vcpus)?;
    boot::describe_device_model(vm.memory(), config)?;
    Ok(entry)
}

/// Builds the VM, or returns its resources if it will be built on passed memory.
fn build(
    config: &Config,
    resources: VmResources,
    images: Option<&boot::Images>,
) -> Result<(Option<Vm>, Option<VmResources>), ApiError> {
    let Some(memory) = &resources.memory else {
        return Ok((None, Some(resources)));
    };
    let vm = Vm::build_with(Shape::of(config), &resources.kvm, memory)?;
    let read = |images: &boot::Images| images.read(config, &resources.device_specs);
    let boots = config.incoming.is_none() && config.restore.is_none();
    let bootable = images.filter(|_| boots).map(read).transpose()?;
    let variables = vm.add_devices(resources.device_specs)?;
    if config.max_vcpus.is_some() {
        // A saved state replaces this.
        vm.begin_with_vcpus(config.vcpus);
    }
    if let Some(files) = &resources.snapshot {
        snapshot::load::restore(&vm, config, files)?;
    } else if let Some(bootable) = bootable {
        let entry = load_kernel(&vm, config, &bootable)?;
        vm.devices()
            .add_generation(vm.memory(), generation::GPA, config)?;
        vm.boot(&config.optional_cpu_features, entry)?;
        vm.memory().forget_written();
    } else if let (Some(firmware), Some(chipset)) = (&resources.firmware, &vm.devices().chipset) {
        firmware.load(config, vm.memory(), chipset, variables.as_deref())?;
        vm.devices()
            .add_generation(vm.memory(), firmware.generation_gpa(), config)?;
        vm.boot(&config.optional_cpu_features, None)?;
        if firmware.is_uefi() && !vm.has_gib_pages() {
            drover_proto::boot::check_uefi_addresses("memory_mib", config.memory_mib)?;
        }
        vm.memory().forget_written();
    }
    Ok((Some(vm), None))
}

impl Machine {
    /// Builds the VM of `config` and starts its watch thread. A VM that cannot be built becomes a machine in the
    /// state FAILED, so that its agent learns the reason. Only a failure to start the thread is an error.
    pub fn start(config: Config) -> Result<Arc<Self>, ApiError> {
        let opened = OpenedResources::open(&config);
        Self::start_with(config, opened)
    }

    /// [`Machine::start`] with everything already opened for `config`.
    pub fn start_with(config: Config, opened: OpenedResources) -> Result<Arc<Self>, ApiError> {
        let mut probed = opened.resources.and_then(VmResources::probe_disks);
        let images = probed.as_mut().ok().and_then(|resources| resources.images.take());
        let built = probed.and_then(|resources| build(&config, resources, images.as_ref()));
        let mut permission = match &config.incoming {
            Some(_) => RunPermission::new_incoming(config.epoch),
            None => RunPermission::new_cold_start(config.epoch),
        };
        let (vm, resources, reason) = match built {
            Ok((vm, resources)) => (vm, resources, None),
            Err(fault) => {
                error!(%fault, "the VM cannot be built");
                permission.failed();
                (None, None, Some(fault))
            }
        };
        let internal = |error| {
            ApiError::new(
                Code::VmmStartFailed,
                format!("cannot create the lease's timer: {error}"),
            )
        };
        let flags = TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK;
        let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, flags).map_err(internal)?;
        let machine = Arc::new(Self {
            console: vm.as_ref().map_or_else(Arc::default, |vm| vm.console().clone()),
            vm: vm.map_or_else(OnceLock::new, OnceLock::from),
            resources: Mutex::new(resources),
            images,
            core: Mutex::new(Core {
                permission,
                running: false,
                has_run: false,
                reason,
                listen_addr: String::new(),
                migration: None,
                aborted_up_to: None,
                engine_busy: false,
                received: None,
                starting_since: None,
                running_since: None,
                hotplug: hotplug::HotplugState::default(),
                io_limits: config.slot_limits(),
                nic_links: config.links(),
                snapshots: snapshots::SnapshotState::default(),
                backups: backups::BackupState::default(),
                balloon_report: balloon::BalloonReport::default(),
                crashes: crashes::CrashState::default(),
                agent_advanced_ns: 0,
                reboots: Reboots::default(),
                recent_input: input::RecentInput::default(),
                is_tracking_saved: false,
            }),
            attach_lock: Mutex::default(),
            tracking_file: Mutex::default(),
            dirty_log: DirtyLogOwner::default(),
            timer,
            info: watch::Sender::new(VmmInfo::default()),
            exit: watch::Sender::new(false),
            config,
        });
        machine.apply_run_permission(&mut machine.core());
        if machine.vm().is_some() {
            spawn("watch", Arc::downgrade(&machine), watch_loop)?;
        }
        let failed = machine.core().reason.is_some();
        if let Some(resources) = opened.incoming.filter(|_| !failed) {
            machine.start_incoming(resources)?;
        }
        Ok(machine)
    }

    fn core(&self) -> MutexGuard<'_, Core> {
        self.core.lock().expect("no holder of the machine's lock panics")
    }

    /// The configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The VM, unless it could not be built.
    pub fn vm(&self) -> Option<&Vm> {
        self.vm.get()
    }

    /// The VM, for an engine: one is only started for a VM that was built.
    pub(crate) fn built(&self) -> &Vm {
        self.vm
            .get()
            .expect("an engine is only started for a VM that was built")
    }

    /// The vendor of the guest's CPU; empty while there is no VM yet.
    pub(crate) fn cpu_vendor(&self) -> String {
        self.vm().map(Vm::cpu_vendor).unwrap_or_default()
    }

    /// The guest's console.
    pub fn console(&self) -> &Arc<Console> {
        &self.console
    }

    /// The current state, for the agent.
    pub fn info(&self) -> VmmInfo {
        let mut info = self.info.borrow().clone();
        // The stored state may be outdated: a process that was stopped and continued may be queried before its
        // threads have checked the time.
        if info.state() == VmmState::Running && info.deadline_boottime_ns <= boottime_ns() {
            info.set_state(VmmState::Frozen);
        }
        info.console_next = self.console.next();
        self.fill_guest_readiness(&mut info);
        info
    }

    /// Notified of every change of [`Self::info`], except for the console's.
    pub fn subscribe(&self) -> watch::Receiver<VmmInfo> {
        self.info.subscribe()
    }

    /// Becomes true when the process should end.
    pub fn exit(&self) -> watch::Receiver<bool> {
        self.exit.subscribe()
    }

    /// Runs or pauses the vCPUs as the run permission says, sets the deadline's timer, and publishes changes.
    fn apply_run_permission(&self, core: &mut Core) {
        let leased = core.permission.may_run(boottime_ns());
        core.backups.end_if_failed(leased);
        // A VM that is paused for an instant or a reboot keeps its disks and taps, as long as its lease is valid.
        let is_at_instant = core.snapshots.newest.is_paused() || core.backups.is_paused();
        let keeps = leased && (is_at_instant || core.reboots.is_active());
        let mut may_run = leased && !keeps;
        if let Some(vm) = self.vm() {
            if may_run && let Err(fault) = Self::open(core, vm) {
                error!(%fault, "the VM may run, but cannot be resumed");
                Self::note_end(core, GuestEnd::Failed(fault));
                may_run = false;
            }
            if may_run {
                self.set_deadline_timer(core.permission.deadline_ns());
                if !core.running && (core.has_run || self.has_run_before()) {
                    vm.announce_pause();
                }
                if !core.running {
                    core.crashes.period_began_ns = boottime_ns();
                    nic_links::apply(&core.nic_links, vm);
                }
                vm.resume(core.permission.deadline_ns());
                if !std::mem::replace(&mut core.has_run, true) {
                    vm.announce_nics();
                }
            } else if keeps && core.reboots.is_waiting() {
                // Requests in progress need the renewed lease, and after an expired one the disks.
                match vm.open_devices(core.permission.deadline_ns()) {
                    Ok(()) => vm.pause_to_hand_over(),
                    Err(fault) => {
                        Self::note_end(core, GuestEnd::Failed(fault));
                        vm.pause();
                    }
                }
            } else if core.running && (keeps || core.permission.is_handed_over()) {
                vm.pause_to_hand_over();
            } else if core.running || (core.snapshots.keeps && !keeps) {
                vm.pause();
            }
            if core.permission.is_handed_over() {
                let deadline_ns = core.permission.deadline_ns();
                let has_ended = boottime_ns() >= deadline_ns;
                vm.io_gate().withhold_hand_over(has_ended);
                if !has_ended {
                    self.set_deadline_timer(deadline_ns);
                }
            }
            core.running = may_run;
            core.snapshots.keeps = keeps;
        }
        self.schedule_tracking_save(core);
        if core.permission.is_destroyed() {
            self.exit.send_replace(true);
        }
        self.publish(core);
    }

    /// Whether the guest has run before, in another VMM.
    fn has_run_before(&self) -> bool {
        self.config.incoming.is_some() || self.config.restore.is_some()
    }

    /// Prepares a VM to run: makes adopted memory writable, limits the devices, and locks the disks.
    fn open(core: &Core, vm: &Vm) -> Result<(), ApiError> {
        if !core.has_run {
            vm.open_memory()?;
            io_limits::apply(&core.io_limits, vm);
        }
        vm.open_devices(core.permission.deadline_ns())
    }

    fn set_deadline_timer(&self, deadline_ns: u64) {
        let part = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        let at = TimeSpec::new(part(deadline_ns / NS_PER_S), part(deadline_ns % NS_PER_S));
        let set = self
            .timer
            .set(Expiration::OneShot(at), TimerSetTimeFlags::TFD_TIMER_ABSTIME);
        if let Err(error) = set {
            // The vCPUs have their own timers.
            error!(%error, "the lease's timer cannot be set");
        }
    }

    fn publish(&self, core: &Core) {
        let migration = core.migration.as_ref().map(|migration| VmmMigration {
            id: migration.id.clone(),
            outgoing: migration.outgoing,
            progress: migration.progress.clone(),
            failure: migration.failure.clone().map(Reason::from),
            receipt: migration.receipt.clone(),
            post_copy: migration.post_copy,
            bandwidth_mib_s: migration.bandwidth_mib_s,
        });
        let mut next = VmmInfo {
            seq: 0,
            vm: self.config.vm.clone(),
            epoch: core.permission.epoch(),
            state: core.permission.state(boottime_ns()).into(),
            reason: core.reason.clone().map(Reason::from),
            listen_addr: core.listen_addr.clone(),
            migration,
            console_next: 0,
            pid: std::process::id(),
            deadline_boottime_ns: core.permission.deadline_ns(),
            without_lease: core.permission.without_lease(),
            build: Some(version::own().clone()),
            devices: self.vm().map(|vm| self.device_report(core, vm)),
            supports_disk_snapshots: true,
            snapshot_files_handed: sandbox::entered(),
            snapshot: core.snapshots.newest.report(),
            traffic: None,
            io_times: None,
            memory_bytes: None,
            crash: core.crashes.report.clone(),
            rebooting: core.reboots.is_active(),
            tracking: self.tracking_report(core).into(),
            supports_backups: true,
            backup: core.backups.report.clone(),
        };
        let mut state_change = None;
        self.info.send_if_modified(|info| {
            next.seq = info.seq;
            // A renewed lease is not published as a change: otherwise every heartbeat would wake all watchers.
            info.deadline_boottime_ns = next.deadline_boottime_ns;
            if *info == next {
                return false;
            }
            next.seq += 1;
            if info.state != next.state {
                state_change = Some((next.state(), next.reason.clone()));
            }
            *info = next;
            true
        });
        // After the watchers were woken: the log may wait for a slow disk.
        if let Some((state, reason)) = state_change {
            info!(state = state.as_str_name(), ?reason, "state");
        }
    }

    /// The deadline's timer or the guest's end woke the watch thread.
    fn on_wake(self: &Arc<Self>) {
        let mut core = self.core();
        // An installer reboots right after it has written its boot entry. Like any write, that waits for slow storage.
        let is_due = |vm: &&Vm| !vm.devices().is_saving_variables() || vm.io_gate().quits();
        if let Some(end) = self.vm().filter(is_due).and_then(Vm::end) {
            let end = self.explain_end(&mut core, end);
            self.on_guest_end(&mut core, end);
        }
        self.check_crashes(&mut core);
        self.advance_agent(&mut core);
        self.advance_reboot(&mut core);
        if let Some(level) = self.vm().and_then(|vm| vm.devices().manager.balloon_level()) {
            core.balloon_report.update(Instant::now(), level);
        }
        self.expire_viewers(&core);
        self.end_blackout(&mut core);
        self.apply_run_permission(&mut core);
    }

    fn note_end(core: &mut Core, end: GuestEnd) {
        if core.reason.is_some() {
            return;
        }
        core.reboots.done();
        Self::interrupt_tasks(core);
        match end {
            GuestEnd::Exited => core.permission.exited(),
            GuestEnd::Failed(fault) => {
                core.permission.failed();
                core.reason = Some(fault);
            }
        }
    }

    /// Ends the snapshot, the backup and the migration of a guest that has ended.
    fn interrupt_tasks(core: &mut Core) {
        core.backups.interrupt("the guest has stopped or rebooted");
        core.snapshots.vm_ended();
        if let Some(migration) = &mut core.migration
            && migration.outgoing
        {
            migration.control.cancel();
            let message = "the guest stopped or rebooted during its migration";
            migration
                .failure
                .get_or_insert_with(|| ApiError::new(Code::SourceFailed, message));
        }
    }

    /// A lease. The first one of an incoming VM that is ready starts it.
    pub fn grant(&self, request: &GrantRequest) -> Result<VmmInfo, ApiError> {
        let granted_at = Instant::now();
        let starts_received = self.core().permission.is_ready() && request.epoch == self.config.epoch;
        if starts_received {
            drover_failpoints::pause_point("target.granted");
        }
        {
            let mut core = self.core();
            core.permission.grant(request)?;
            core.reboots.on_grant(request);
            Self::end_run_if_decided(&mut core);
            self.apply_run_permission(&mut core);
            if core.running && core.received.is_some() && core.starting_since.is_none() {
                core.starting_since = Some(granted_at);
                self.built().await_running();
            }
            self.end_blackout(&mut core);
        }
        if starts_received {
            drover_failpoints::pause_point("target.running");
        }
        Ok(self.info())
    }

    /// The outcome of a migration from the log.
    pub fn outcome(&self, request: &OutcomeRequest) -> Result<VmmInfo, ApiError> {
        let mut core = self.core();
        if !request.committed {
            core.aborted_up_to = core.aborted_up_to.max(migration_number(&request.migration));
            let incoming = core
                .migration
                .as_ref()
                .filter(|m| !m.outgoing && m.id == request.migration);
            if let Some(migration) = incoming {
                migration.control.source_ended();
            }
        }
        let current = core
            .migration
            .as_ref()
            .filter(|m| m.outgoing && m.id == request.migration);
        let Some(migration) = current else {
            if request.committed {
                let message = format!("this VMM is not the source of migration {:?}", request.migration);
                return Err(ApiError::new(Code::MigrationNotFound, message).field("migration"));
            }
            // A repeated abort, or one of a migration that never reached this VMM.
            drop(core);
            return Ok(self.info());
        };
        if request.committed {
            if core.permission.is_post_copy_source() {
                drop(core);
                return Ok(self.info());
            }
            let serves = migration.serving;
            if serves {
                core.permission.serve_post_copy()?;
            } else {
                core.permission.committed()?;
            }
            self.end_connections_as(CloseReason::Moved);
            info!(
                migration = request.migration,
                serves, "committed: the VM runs on its target"
            );
        } else {
            migration.control.cancel();
            core.migration = None;
            // The engine does the same, and stops the log, but it may still be waiting for its connection. A paused
            // VM is resumed first.
            self.built().throttle(0);
            self.built()
                .io_gate()
                .limit_unflushed(LimitHolder::Migration, false);
            if core.permission.is_handed_over() {
                core.permission.aborted();
                self.apply_run_permission(&mut core);
            }
            self.stop_dirty_log_if_live(&core);
            info!(migration = request.migration, "aborted: the VM continues here");
        }
        self.apply_run_permission(&mut core);
        drop(core);
        Ok(self.info())
    }

    /// Ends the VM and, after the response, the process.
    pub fn destroy(&self, reason: Option<&Reason>) -> VmmInfo {
        let mut core = self.core();
        info!(?reason, "the VM was destroyed");
        if let Some(migration) = &core.migration {
            migration.control.cancel();
        }
        core.snapshots.vm_ended();
        core.backups.interrupt("the VM was stopped");
        self.end_connections(&core);
        core.permission.destroy();
        self.apply_run_permission(&mut core);
        drop(core);
        self.info()
    }

    /// The owner of the dirty log.
    pub(crate) fn dirty_log_owner(&self) -> &DirtyLogOwner {
        &self.dirty_log
    }

    /// The VM, if it runs and is not being migrated, so that its writes can be sampled.
    pub(crate) fn check_sampling_allowed(&self) -> Result<&Vm, ApiError> {
        let core = self.core();
        let moving = core.migration.as_ref().filter(|migration| migration.outgoing);
        if let Some(migration) = moving {
            let message = format!("migration {} of this VM is in progress", migration.id);
            return Err(ApiError::new(Code::MigrationActive, message).field("vm"));
        }
        match self.vm() {
            Some(vm) if core.takes_input() => Ok(vm),
            _ => {
                let state = core.permission.state(boottime_ns()).as_str_name();
                let message = format!("cannot measure the writes of a VM in {state}");
                Err(ApiError::new(Code::VmState, message).field("vm"))
            }
        }
    }
}

fn spawn(name: &str, machine: Weak<Machine>, body: fn(&Weak<Machine>)) -> Result<(), ApiError> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || body(&machine))
        .map(drop)
        .map_err(|error| {
            ApiError::new(
                Code::VmmStartFailed,
                format!("cannot start the {name} thread: {error}"),
            )
        })
}

/// Waits for the deadline and for the guest's end, and updates the machine.
fn watch_loop(machine: &Weak<Machine>) {
    sandbox::apply_seccomp(Thread::Watch);
    while let Some(machine) = machine.upgrade() {
        let vm = machine.built();
        let ended = vm.ended();
        let mut fds = [
            PollFd::new(machine.timer.as_fd(), PollFlags::POLLIN),
            PollFd::new(fd::borrow(ended), PollFlags::POLLIN),
        ];
        match poll(&mut fds, PollTimeout::from(WATCH_PERIOD_MS)) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(error) => error!(%error, "the watch thread cannot wait for events"),
        }
        // Both events only wake the thread: the clock and the gate tell what happened.
        let _ = machine.timer.wait();
        let _ = ended.read();
        machine.on_wake();
        machine.save_tracking();
    }
}
