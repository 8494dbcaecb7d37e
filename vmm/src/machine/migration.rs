//! The machine's part in a migration, as source and as target, called by the engines.
//!
//! An engine runs on a thread of its own, and may outlive its migration: it names the migration in each call, and
//! gets `CANCELLED` if that is no longer the current one.

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_migration::Control;
use drover_migration::target::Received;
use drover_proto::v1::{
    GrantRequest, MigrationPhase, Progress, Receipt, SetBandwidthRequest, StartOutgoingRequest, VmmInfo,
};
use drover_proto::{ApiError, Code};
use tracing::{info, warn};

use super::opened::IncomingResources;
use super::{Core, Machine, incoming, outgoing, spawn, watch_loop};
use crate::devices::device_manager::DeviceSpec;
use crate::save::{self, description};
use crate::sys::time::boottime_ns;
use crate::vm::{Shape, Vm};

/// A migration of this VMM, as source or target.
pub(super) struct Migration {
    pub(super) id: String,
    pub(super) outgoing: bool,
    /// For a source: the target does not share this host's page cache of all disks, so the pause flushes them.
    pub(super) flushes: bool,
    pub(super) control: Arc<Control>,
    pub(super) progress: Option<Progress>,
    pub(super) failure: Option<ApiError>,
    pub(super) receipt: Option<Receipt>,
    /// For a target: it starts, or runs, before it has received all pages.
    pub(super) post_copy: bool,
    /// For a source: the target still fetches pages from it.
    pub(super) serving: bool,
    /// For a source: its bandwidth limit in MiB/s, or 0.
    pub(super) bandwidth_mib_s: Option<u64>,
}

impl Migration {
    fn new(id: &str, outgoing: bool, control: Arc<Control>) -> Self {
        Self {
            id: id.to_owned(),
            outgoing,
            flushes: false,
            control,
            progress: None,
            failure: None,
            receipt: None,
            post_copy: false,
            serving: false,
            bandwidth_mib_s: None,
        }
    }
}

/// The number in a migration's id, `m` and a number: a later migration has a higher one.
pub(super) fn migration_number(id: &str) -> Option<u64> {
    id.strip_prefix('m')?.parse().ok()
}

/// The outgoing migration `id`.
fn source_of<'a>(core: &'a mut Core, id: &str) -> Result<&'a mut Migration, ApiError> {
    let current = core.migration.as_mut().filter(|m| m.outgoing && m.id == id);
    current.ok_or_else(|| {
        let message = format!("this VMM is not the source of migration {id:?}");
        ApiError::new(Code::MigrationNotFound, message).field("migration")
    })
}

impl Machine {
    /// Switches the outgoing migration `id` to post-copy, if that is allowed and supported, and before its pause; a
    /// repeated call changes nothing.
    pub fn switch_to_post_copy(&self, id: &str) -> Result<VmmInfo, ApiError> {
        {
            let mut core = self.core();
            let migration = source_of(&mut core, id)?;
            info!(migration = id, "switching to post-copy");
            migration.control.switch_to_post_copy();
        }
        Ok(self.info())
    }

    /// Replaces the bandwidth limit of an outgoing migration.
    pub fn set_bandwidth(&self, request: &SetBandwidthRequest) -> Result<VmmInfo, ApiError> {
        {
            let (id, mib_s) = (request.migration.as_str(), request.bandwidth_mib_s);
            let mut core = self.core();
            let migration = source_of(&mut core, id)?;
            info!(migration = id, mib_s, "changing the bandwidth limit");
            let rate = (mib_s > 0).then(|| mib_s.saturating_mul(1 << 20));
            migration.control.set_bandwidth(rate);
            migration.bandwidth_mib_s = Some(mib_s);
            self.publish(&core);
        }
        Ok(self.info())
    }

    /// Starts sending the VM away. A repeated call for the same migration changes nothing.
    pub fn start_outgoing(self: &Arc<Self>, request: StartOutgoingRequest) -> Result<VmmInfo, ApiError> {
        {
            let mut core = self.core();
            if core
                .migration
                .as_ref()
                .is_some_and(|m| m.outgoing && m.id == request.migration)
            {
                drop(core);
                return Ok(self.info());
            }
            let number = migration_number(&request.migration);
            if number.is_some() && number <= core.aborted_up_to {
                let message = format!(
                    "migration {} was aborted before it started here",
                    request.migration
                );
                return Err(ApiError::new(Code::MigrationEnded, message).field("migration"));
            }
            let in_progress = core
                .migration
                .as_ref()
                .filter(|m| m.outgoing)
                .map(|m| m.id.clone());
            if core.engine_busy || in_progress.is_some() {
                let id = in_progress.unwrap_or_else(|| "an aborted one that is still ending".to_owned());
                return Err(ApiError::new(
                    Code::MigrationActive,
                    format!("a migration is in progress: {id}"),
                ));
            }
            core.snapshots.newest.refuse_if_active()?;
            if core.reboots.is_active() {
                return Err(ApiError::new(
                    Code::VmState,
                    "cannot migrate a VM that is rebooting",
                ));
            }
            if self.vm().is_none() || !core.permission.is_live() {
                let state = self.info().state().as_str_name();
                return Err(ApiError::new(
                    Code::VmState,
                    format!("cannot migrate a VM in {state}"),
                ));
            }
            self.interrupt_backup(&mut core, "the VM is being migrated, or its VMM upgraded");
            let control = self.control(&request.migration);
            core.engine_busy = true;
            core.migration = Some(Migration {
                flushes: outgoing::must_flush(&request),
                bandwidth_mib_s: Some(request.options.unwrap_or_default().bandwidth_mib_s),
                ..Migration::new(&request.migration, true, control.clone())
            });
            let machine = self.clone();
            let thread = std::thread::Builder::new().name("outgoing".to_owned());
            if let Err(error) = thread.spawn(move || outgoing::run(&machine, &request, &control)) {
                core.engine_busy = false;
                core.migration = None;
                return Err(ApiError::new(
                    Code::Internal,
                    format!("cannot start the migration's thread: {error}"),
                ));
            }
            self.publish(&core);
        }
        Ok(self.info())
    }

    pub(super) fn start_incoming(
        self: &Arc<Self>,
        resources: Result<IncomingResources, ApiError>,
    ) -> Result<(), ApiError> {
        let Some(incoming) = self.config.incoming.clone() else {
            return Ok(());
        };
        let control = self.control(&incoming.migration);
        {
            let mut core = self.core();
            core.engine_busy = true;
            core.migration = Some(Migration::new(&incoming.migration, false, control.clone()));
            self.publish(&core);
        }
        let machine = self.clone();
        std::thread::Builder::new()
            .name("incoming".to_owned())
            .spawn(move || incoming::run(&machine, &incoming, resources, &control))
            .map(drop)
            .map_err(|error| {
                ApiError::new(
                    Code::VmmStartFailed,
                    format!("cannot start the thread of the incoming migration: {error}"),
                )
            })
    }

    fn control(self: &Arc<Self>, id: &str) -> Arc<Control> {
        let (machine, id) = (Arc::downgrade(self), id.to_owned());
        Arc::new(Control::new(move |progress| {
            let Some(machine) = machine.upgrade() else { return };
            // Without the lock: its holder may be waiting for a vCPU that waits for a page, which the caller is about
            // to place.
            if progress.phase() == MigrationPhase::PostCopy {
                if let Ok(mut core) = machine.core.try_lock() {
                    machine.change_migration(&mut core, &id, |migration| migration.progress = Some(progress));
                }
            } else {
                machine.with_migration(&id, |migration| {
                    // Only the first pass reports the disks.
                    let before = migration.progress.as_ref().and_then(|before| before.disks);
                    let disks = progress.disks.or(before);
                    migration.progress = Some(Progress { disks, ..progress });
                });
            }
        }))
    }

    /// Changes the migration `id`, if it is still the current one.
    fn with_migration(&self, id: &str, change: impl FnOnce(&mut Migration)) {
        self.change_migration(&mut self.core(), id, change);
    }

    fn change_migration(&self, core: &mut Core, id: &str, change: impl FnOnce(&mut Migration)) {
        if let Some(migration) = core.migration.as_mut().filter(|migration| migration.id == id) {
            change(migration);
            self.publish(core);
        }
    }

    /// Pauses the VM for the switchover of migration `id`: on return no vCPU executes, no device writes to memory,
    /// and all flushed writes of the guest are visible to the next host that opens its disks. Returns how long the
    /// disks took.
    pub(crate) fn hand_over(&self, id: &str) -> Result<Duration, ApiError> {
        let flushes = self.stop_to_hand_over(id)?;
        let stopped = Instant::now();
        // Without the core's lock: an abort must not wait for a disk. After an abort the VM runs again, and this
        // fails.
        self.built().drain_io(flushes)?;
        Ok(stopped.elapsed())
    }

    /// Pauses the VM; returns whether migration `id` must flush the disks.
    fn stop_to_hand_over(&self, id: &str) -> Result<bool, ApiError> {
        let mut core = self.core();
        Self::check_current(&core, id)?;
        if core.reboots.is_active() {
            return Err(ApiError::new(
                Code::SourceFailed,
                "the guest rebooted during its migration",
            ));
        }
        core.permission.hand_over()?;
        self.apply_run_permission(&mut core);
        if let Some(end) = self.built().end() {
            Self::note_end(&mut core, end);
            self.apply_run_permission(&mut core);
            return Err(ApiError::new(
                Code::SourceFailed,
                "the VM stopped while it was being paused for the switchover",
            ));
        }
        Ok(core.migration.as_ref().is_some_and(|migration| migration.flushes))
    }

    /// Throttles the vCPUs for the pre-copy of migration `id`, or releases them. For a migration that is over, only
    /// the latter.
    pub(crate) fn throttle(&self, id: &str, percent: u32) {
        let core = self.core();
        if percent == 0 || Self::check_current(&core, id).is_ok() {
            info!(migration = id, percent, "throttle");
            self.built().throttle(percent);
        }
    }

    /// The encoded state of the VM that was handed over for migration `id`. `is_described`: whether the target has the
    /// description of its CPU.
    ///
    /// Under the lock, so that an abort cannot resume the VM in the middle of it.
    pub(crate) fn save_handed_over(&self, id: &str, is_described: bool) -> Result<Vec<u8>, ApiError> {
        let core = self.core();
        Self::check_current(&core, id)?;
        if !core.permission.is_handed_over() {
            return Err(ApiError::new(Code::Cancelled, "the migration was aborted"));
        }
        Ok(match is_described {
            true => description::encode_state(&self.built().save_undescribed()?),
            false => save::encode(&self.built().save()?),
        })
    }

    fn check_current(core: &Core, id: &str) -> Result<(), ApiError> {
        match &core.migration {
            Some(migration) if migration.id == id => Ok(()),
            _ => Err(ApiError::new(Code::Cancelled, "the migration was aborted")),
        }
    }

    /// The engine of migration `id` has failed. An incoming VM will never run.
    pub(crate) fn migration_failed(&self, id: &str, fault: ApiError) {
        warn!(migration = id, %fault, "the migration failed");
        let mut core = self.core();
        let Some(migration) = core.migration.as_mut().filter(|migration| migration.id == id) else {
            return;
        };
        let outgoing = migration.outgoing;
        migration.failure.get_or_insert_with(|| fault.clone());
        if !outgoing {
            core.permission.failed();
            core.reason.get_or_insert(fault);
        }
        self.apply_run_permission(&mut core);
    }

    /// The thread of an incoming engine is ending. It never had the dirty log, which a dry run may be using.
    pub(crate) fn incoming_engine_ended(&self) {
        self.core().engine_busy = false;
    }

    /// The thread of an outgoing engine is ending.
    pub(crate) fn outgoing_engine_ended(&self) {
        let mut core = self.core();
        core.engine_busy = false;
        self.stop_dirty_log_if_live(&core);
        // Still under the lock: the next engine must not claim the log before it is released for this one.
        self.dirty_log.release();
    }

    /// Stops the dirty log after an attempt, unless the VM is paused: then the log is stopped when the VM is resumed.
    /// The stop is requested under the core's lock, so that the log cannot be claimed before, and is done without
    /// that lock. If a cancelled engine reads the log once more, it gets an error.
    pub(super) fn stop_dirty_log_if_live(&self, core: &Core) {
        if core.permission.is_live() {
            self.built().stop_dirty_log_in_background();
        }
    }

    /// Builds the VM on the memory passed by the previous VMM.
    pub(crate) fn adopt(self: &Arc<Self>, memory: &File) -> Result<(), ApiError> {
        let resources = self
            .resources
            .lock()
            .expect("no holder of this lock panics")
            .take();
        let resources =
            resources.ok_or_else(|| ApiError::new(Code::Internal, "memory was handed over twice"))?;
        let vm = Vm::build_on_with(
            Shape::of(&self.config),
            &resources.kvm,
            memory,
            self.console.clone(),
        )?;
        for (_, spec) in &resources.device_specs {
            if let DeviceSpec::Nic(nic) = spec {
                nic.tap.open_if_free()?;
            }
        }
        vm.add_devices(resources.device_specs)?;
        if self.vm.set(vm).is_err() {
            return Err(ApiError::new(Code::Internal, "memory was handed over twice"));
        }
        spawn("watch", Arc::downgrade(self), watch_loop)
    }

    /// An incoming VMM is listening at `addr`.
    pub(crate) fn listening(&self, addr: String) {
        let mut core = self.core();
        core.listen_addr = addr;
        self.publish(&core);
    }

    /// The target of migration `id` fetches pages from this VM, also after the hand-over was committed.
    pub(crate) fn post_copy_started(&self, id: &str) {
        self.with_migration(id, |migration| migration.serving = true);
    }

    /// The engine of the outgoing migration `id` has ended. Returns whether the hand-over is committed: then this VM
    /// is over.
    pub(crate) fn post_copy_source_ended(&self, id: &str) -> bool {
        let mut core = self.core();
        if let Some(migration) = core.migration.as_mut().filter(|migration| migration.id == id) {
            migration.serving = false;
        }
        if core.permission.is_post_copy_source() {
            info!(migration = id, "the target has all pages");
            core.permission.destroy();
            self.apply_run_permission(&mut core);
        }
        core.permission.is_destroyed()
    }

    /// Everything except some pages was received and verified; they follow while the VM runs.
    pub(crate) fn received_by_post_copy(&self, received: Received) -> Result<(), ApiError> {
        if let Some(migration) = &mut self.core().migration {
            migration.post_copy = true;
        }
        self.received(received)
    }

    /// The last missing page was received.
    pub(crate) fn post_copy_complete(&self, received: Received) {
        let mut core = self.core();
        let running_since = core.running_since;
        if let Some(migration) = &mut core.migration {
            migration.post_copy = false;
            if let Some((granted_at, running_at)) = running_since {
                let receipt = received.finish(granted_at, running_at);
                info!(?receipt, "all pages have arrived");
                migration.receipt = Some(receipt);
            } else {
                core.received = Some(received);
            }
        }
        self.publish(&core);
    }

    /// Ends the blackout of a received VM if its last vCPU has started. The grant waits for that only briefly, because it
    /// delays lease renewals, so the receipt may follow later.
    pub(super) fn end_blackout(&self, core: &mut Core) {
        let Some(granted_at) = core.starting_since else {
            return;
        };
        let Some(running_at) = self.built().first_running_at() else {
            return;
        };
        core.starting_since = None;
        core.running_since = Some((granted_at, running_at));
        let incoming = core.migration.as_mut().filter(|migration| !migration.outgoing);
        if let (Some(migration), Some(received)) = (incoming, core.received.take()) {
            if migration.post_copy {
                info!("the VM runs here while post-copy fetches its missing pages");
            } else {
                let receipt = received.finish(granted_at, running_at);
                info!(?receipt, "the VM was received and is running");
                migration.receipt = Some(receipt);
            }
        }
        self.publish(core);
    }

    /// Everything was received and verified.
    pub(crate) fn received(&self, received: Received) -> Result<(), ApiError> {
        let mut core = self.core();
        core.permission.received()?;
        core.received = Some(received);
        if let Some(progress) = core.migration.as_mut().and_then(|m| m.progress.as_mut()) {
            progress.set_phase(MigrationPhase::Ready);
        }
        if drover_failpoints::seeded_bug("resume-before-commit") {
            let hour = Duration::from_secs(3600).as_nanos();
            let deadline = boottime_ns() + u64::try_from(hour).expect("an hour fits");
            core.permission.grant(&GrantRequest {
                epoch: self.config.epoch,
                deadline_boottime_ns: deadline,
                ..GrantRequest::default()
            })?;
        }
        self.apply_run_permission(&mut core);
        Ok(())
    }

    /// The seeded bug `resume-on-lost-reply`: the source treats a lost connection as an abort.
    pub(crate) fn resume_on_lost_reply(&self) {
        if drover_failpoints::seeded_bug("resume-on-lost-reply") {
            let mut core = self.core();
            core.permission.aborted();
            self.apply_run_permission(&mut core);
        }
    }
}
