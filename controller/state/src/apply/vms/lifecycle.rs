//! The life cycle of a VM.
//!
//! ```text
//!              create/start                place: epoch + 1          report running
//!   STOPPED ──────────────────> PENDING ─────────────────> STARTING ────────────────> RUNNING <──> PAUSED
//!      ^                           ^                          │ stop                     │ stop
//!      │ reported gone             │ restart by policy        v                          v
//!      └────── STOPPING <──────────┼──────────────────────────┴──────────────────────────┘
//!                                  │          host down: UNKNOWN, until the host is up again
//!                               FAILED  <──── reported failed, at the placement's epoch, from any of them
//! ```
//!
//! A run (one epoch) ends exactly once: FAILED, STOPPED, a reboot of the guest (which starts the next run), or the
//! hand-over to the next epoch. The same entry ends its migration: aborted if it was not committed, else finished.

use drover_proto::text::Text;
use drover_proto::v1::{
    CommandResponse, CreateVm, DeleteVm, FormerLabels, PlaceVm, Placement, Reason, ReportVmRequest, StartVm,
    StopVm, Vm, VmPending, VmSpec, VmState,
};
use drover_proto::{ApiError, Code, text};

use super::availability::waits_for_locks;
use super::boot::{add_variables, asks_for_firmware, check_feasible};
use super::restarts::{explain_restart, withdraw_shutdown};
use crate::apply::hosts::leases::{host_lost_message, is_left_alone};
use crate::apply::storage::failed_restores::check_no_cancelled_restore;
use crate::apply::storage::lost_volumes::check_no_lost_volumes;
use crate::apply::{Applied, Tx, bounded, reason};
use crate::conflicts::{Intent, check_free, check_not_being_restored};
use crate::event_kind;
use crate::fields::{self, listed, quoted};
use crate::hosts::cluster_shutdown::check_not_shut_down;
use crate::levels::{ADDRESS_CHANGES, SAVED_VOLUME_OWNERS, WITHDRAWN_SHUTDOWNS};
use crate::limits::{MODEL_RNG, RESET_INTERVAL_MS, RETIRED_MAX, VMS_MAX};
use crate::networks::addresses;
use crate::reasons::{stored, with_code};
use crate::requests::validate;
use crate::scheduling::cordons::is_sent_away;
use crate::scheduling::placement;
use crate::state::{epoch_of, host_of, is_committed, occupies, snapshot_number, spec_of};
use crate::storage::disk_snapshots::disk_restore_of;
use crate::storage::snapshots::start_purpose;
use crate::storage::{images, volumes};
use crate::vms::checks::{is_disk_locked, is_permanent, may_restart, stale_epoch, wrong_vm_state};
use crate::vms::left_behind::{left_behind, outliving_snapshots};
use crate::vms::purpose::Purpose;
use crate::vms::restore_waits::check_runs_nowhere_else;
use crate::vms::{boot, cloud, cpu, serials};

impl Tx<'_> {
    pub(crate) fn create_vm(&mut self, create: &CreateVm) -> Applied {
        let level = self.state.feature_level();
        let asked = create.spec.as_ref().map(|spec| boot::new_spec(level, spec));
        let mut spec = validate::vm_spec(level, asked.transpose()?.as_ref())?;
        // Decided here and not by the leader, because the first start changes the answer and a retry must be the same command.
        cloud::omit_seed_of_used_disk(self.state, &mut spec);
        let name = spec.name.clone();
        self.check_new_name("spec.name", &name)?;
        self.check_selectors_kept("spec.labels", &[], &spec.labels)?;
        if !spec.host.is_empty() && self.state.host(&spec.host).is_none() {
            let message = format!("host {} not found", quoted(&spec.host));
            return Err(ApiError::new(Code::HostNotFound, message).field("spec.host"));
        }
        images::check_images_exist(self.state, &spec)?;
        if !spec.cdrom.is_empty() {
            boot::check_insertable(self.state, "spec.cdrom", &spec.cdrom, None)?;
        }
        volumes::check_disks(self.state, &spec)?;
        self.reuse_nics(&mut spec);
        addresses::assign_addresses(self.state, &mut spec, self.is_called_by_team())?;
        cloud::check_total_bytes(self.state, &spec, "spec.cloud_init")?;
        serials::make_distinct(level, &mut spec, 0);
        let variables = add_variables(self.state, &mut spec)?;
        // An RNG device needs hosts with its device model, and uses two slots.
        spec.rng = true;
        spec.rng = self.state.device_model() >= MODEL_RNG && validate::has_free_slots(&spec);
        let could_fit = |spec: &VmSpec| check_feasible(self.state, spec, Purpose::Start, variables.as_ref());
        spec.rng = spec.rng && could_fit(&spec).is_ok();
        could_fit(&spec)?;
        self.create_variables(&name, variables);
        self.insert_vm(spec, self.new_uuid(&name), create.start);
        self.keep_volumes(&name, |_| true);
        Ok(self.vm_response(&name, true))
    }

    /// Whether the name is free and the cluster can take another VM.
    pub(crate) fn check_new_name(&self, field: &str, name: &str) -> Result<(), ApiError> {
        fields::name(field, name)?;
        if self.state.vms.contains_key(name) {
            let message = format!("VM {} already exists", quoted(name));
            return Err(ApiError::new(Code::VmExists, message).field(field));
        }
        if self.state.vms.len() >= VMS_MAX {
            let message = format!(
                "the cluster has {VMS_MAX} VMs, the maximum: {name} cannot be added; delete one first"
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field(field));
        }
        Ok(())
    }

    /// Claims an unused VM name, and returns the highest epoch that a host may have seen under it.
    pub(super) fn claim_name(&mut self, name: &str) -> u64 {
        // After a restore, hosts may have used higher epochs of this name than the backup knows.
        let least = self.state.restored_backup.map_or(0, |_| self.state.epoch_floor);
        let retired = self.state.retired.remove(name);
        retired.map_or(self.state.epoch_floor, |last| last.max(least))
    }

    pub(crate) fn insert_vm(&mut self, spec: VmSpec, uuid: String, start: bool) {
        let name = spec.name.clone();
        let epoch = self.claim_name(&name);
        let mut vm = Vm {
            left_alone: is_left_alone(self.state, spec.restart()),
            spec: Some(VmSpec { uuid, ..spec }),
            placement: Some(Placement {
                epoch,
                ..Placement::default()
            }),
            desired_running: start,
            created_ms: self.now_ms,
            changed_ms: self.now_ms,
            ..Vm::default()
        };
        vm.set_state(if start { VmState::Pending } else { VmState::Stopped });
        self.state.vms.insert(name.clone(), vm);
        let caller = self.caller;
        self.vm_event(
            event_kind!("vm.created"),
            &name,
            format!("{caller} created {name}"),
        );
    }

    pub(crate) fn start_vm(&mut self, StartVm { name }: &StartVm) -> Applied {
        self.start_after(name, None, None)
    }

    /// Starts the VM for the caller, or else because the drain of `drained_host` has shut it down. `restart` is
    /// `DrainedVm.restart_force_after_ms` of the entry that this drain has removed.
    pub(crate) fn start_after(
        &mut self,
        name: &str,
        drained_host: Option<&str>,
        restart: Option<u64>,
    ) -> Applied {
        let vm = self.known_vm("name", name)?;
        check_free(Intent::Change, "name", vm)?;
        check_runs_nowhere_else("name", vm)?;
        check_not_being_restored(self.state, "name", vm)?;
        check_no_cancelled_restore(self.state, vm)?;
        check_no_lost_volumes(vm)?;
        let (state, is_desired) = (vm.state(), vm.desired_running);
        let withdraws = occupies(vm) && vm.shutdown != 0 && state != VmState::Stopping;
        self.replace_lost_variables(name)?;
        // If the run has ended, the next one completes the restart.
        let restart = self.take_replaced_restart(name).or(restart).filter(|_| withdraws);
        if is_desired && state != VmState::Failed {
            // A user's start does not wait for the start delay.
            self.vm_mut(name).ordered_start &= state != VmState::Pending;
            return Ok(self.vm_response(name, true));
        }
        let (level, now_ms) = (self.state.feature_level, self.now_ms);
        let vm = self.vm_mut(name);
        vm.desired_running = true;
        vm.restarts = 0;
        vm.hosts_lost = 0;
        if let Some(force_after_ms) = restart {
            // The drain's request to the guest stands, and serves the restart.
            (vm.restarting, vm.force_after_ms, vm.changed_ms) = (true, force_after_ms, now_ms);
            explain_restart(level, vm);
        } else if level >= WITHDRAWN_SHUTDOWNS {
            // The guest may already be shutting down; then it is started again.
            withdraw_shutdown(vm, now_ms);
        } else {
            vm.shutdown = 0;
        }
        // A VM that is still stopping is placed again after it has stopped.
        if matches!(state, VmState::Stopped | VmState::Failed) {
            self.set_vm_state(name, VmState::Pending, None);
        }
        let caller = self.caller;
        let message = match (drained_host, withdraws) {
            (Some(host), true) => format!("the shutdown of {name} for the drain of {host} is withdrawn"),
            (Some(host), false) => format!("{name} starts again after its shutdown for the drain of {host}"),
            (None, true) => format!("{caller} withdrew the shutdown of {name}"),
            (None, false) => format!("{caller} requested to start {name}"),
        };
        let resumed = restart.map_or("", |_| "; its pending restart continues");
        self.vm_event(event_kind!("vm.start"), name, format!("{message}{resumed}"));
        Ok(self.vm_response(name, true))
    }

    /// Applies a user's stop, which also cancels the restart of a VM that a drain has stopped.
    pub(crate) fn stop_vm(&mut self, StopVm { name }: &StopVm) -> Applied {
        let restore = self.state.vm(name).and_then(disk_restore_of);
        // The VM may be stopped already.
        if restore.is_some_and(|restore| !restore.clone) {
            self.withdraw_restore(name);
        }
        self.stop(name).inspect(|_| self.cancel_restart_after_drain(name))
    }

    pub(crate) fn stop(&mut self, name: &str) -> Applied {
        let vm = self.known_vm("name", name)?;
        if !vm.desired_running && matches!(vm.state(), VmState::Stopped | VmState::Stopping) {
            return Ok(self.vm_response(name, true));
        }
        let caller = self.caller;
        self.vm_event(
            event_kind!("vm.stop"),
            name,
            format!("{caller} requested to stop {name}"),
        );
        self.stop_run(name);
        Ok(self.vm_response(name, true))
    }

    pub(crate) fn delete_vm(&mut self, DeleteVm { name, purge }: &DeleteVm) -> Applied {
        let left = left_behind(self.state, self.known_vm("name", name)?);
        self.keep_volumes_of_deleted(name);
        let entry = self.trash_vm(name, *purge);
        let was_deleting = std::mem::replace(&mut self.vm_mut(name).deleting, true);
        let mut response = self.vm_response(name, true);
        if !was_deleting {
            let caller = self.caller;
            self.vm_event(
                event_kind!("vm.delete"),
                name,
                format!("{caller} requested to delete {name}"),
            );
            if self.state.feature_level >= ADDRESS_CHANGES {
                self.remove_forwards_to(name);
            }
            self.stop_run(name);
        }
        let shown = response.vm.get_or_insert_default();
        if let Some(vm) = self.state.vm(name) {
            **shown = cloud::without_secrets(vm);
        } else {
            shown.desired_running = false;
            shown.set_state(VmState::Stopped);
        }
        shown.left_behind = left;
        shown.trash_entry = entry.unwrap_or_default();
        Ok(response)
    }

    /// Ends the run and leaves the VM stopped.
    fn stop_run(&mut self, name: &str) {
        let vm = self.vm_mut(name);
        (vm.desired_running, vm.restarting) = (false, false);
        self.end_run(name);
    }

    /// Ends the run: at once if nothing can execute it, otherwise the VM is STOPPING until its agent reports.
    pub(crate) fn end_run(&mut self, name: &str) {
        let vm = self.vm_mut(name);
        let (state, host) = (vm.state(), host_of(vm).to_owned());
        let (runs, without_lease) = (occupies(vm), vm.without_lease);
        let answers = self
            .known_vm("name", name)
            .is_ok_and(|vm| self.state.agent_is_reachable(vm));
        if runs && (answers || without_lease) {
            self.abort_uncommitted(name, reason(Code::VmStopped, format!("{name} was stopped")));
            self.stop_snapshot_of(name);
            if state != VmState::Stopping {
                let awaited = match answers {
                    true => format!("waiting for the agent on {host} to report the end of the VMM"),
                    false => host_lost_message(self.vm_mut(name)),
                };
                self.set_vm_state(name, VmState::Stopping, Some(reason(Code::VmStopped, awaited)));
            }
        } else {
            self.finish_run(name, "it was not running");
        }
    }

    /// Fails the snapshot that is being taken of a VM that was stopped or deleted.
    fn stop_snapshot_of(&mut self, name: &str) {
        let is_deleted = self.vm_mut(name).deleting;
        let what = if is_deleted { "deleted" } else { "stopped" };
        self.fail_snapshot_of(name, reason(Code::VmStopped, format!("{name} was {what}")));
    }

    pub(crate) fn place_vm(&mut self, place: &PlaceVm) -> Applied {
        let vm = self.known_vm("vm", &place.vm)?;
        if !drover_failpoints::seeded_bug("no-epoch-check") && epoch_of(vm) != place.expected_epoch {
            return Err(stale_epoch("expected_epoch", place.expected_epoch, vm));
        }
        if !vm.desired_running || vm.deleting || !matches!(vm.state(), VmState::Stopped | VmState::Pending) {
            return Err(wrong_vm_state(
                &place.vm,
                vm,
                "only a VM that waits for a host can be placed",
            ));
        }
        let spec = spec_of(vm).clone();
        self.start_on(&place.vm, &place.host, &spec)
    }

    /// Whether `host` can take the next run of the VM with this specification.
    pub(super) fn check_start_on(&self, name: &str, host: &str, spec: &VmSpec) -> Result<(), ApiError> {
        let vm = self.known_vm("vm", name)?;
        if self.state.host(host).is_some() && !self.state.host_is_up(host) {
            let message = format!("{host} is down");
            return Err(ApiError::new(Code::HostDown, message).field("host"));
        }
        (self.state.check_not_unreachable(host)).map_err(|fault| fault.field("host"))?;
        let purpose = start_purpose(self.state, vm);
        placement::check_host(self.state, spec, purpose, host).map_err(|fault| fault.field("host"))
    }

    /// Places a waiting VM on `host`.
    pub(super) fn start_on(&mut self, name: &str, host: &str, spec: &VmSpec) -> Applied {
        self.check_start_on(name, host, spec)?;
        self.begin_run(name, host, spec)
    }

    fn begin_run(&mut self, name: &str, host: &str, spec: &VmSpec) -> Applied {
        if self.hold_if_unsafe(name) {
            return Ok(self.vm_response(name, true));
        }
        check_runs_nowhere_else("vm", self.known_vm("vm", name)?)?;
        self.abort_moves_of(spec);
        self.place_volumes(spec, host);
        self.note_local_disks(name);
        self.update_own_host(name);
        self.raise_writer_generation(spec);
        let known = self.known_vm("vm", name)?;
        let seed = cloud::build_seed(self.state, known);
        let seen = cpu::for_new_run(self.state, known, host);
        let notes_devices = self.state.feature_level >= crate::levels::STARTED_DEVICES;
        let now_ms = self.now_ms;
        let vm = self.vm_mut(name);
        let epoch = epoch_of(vm).max(std::mem::take(&mut vm.epoch_floor)) + 1;
        vm.seed = seed;
        (vm.cpu_features, vm.optional_cpu_features) = (seen.features, seen.optional);
        vm.run_cpu = seen.run;
        vm.placement = Some(Placement {
            host: host.to_owned(),
            epoch,
            ..Placement::default()
        });
        vm.vmm = None;
        vm.restored = 0;
        vm.run_boot_once = if vm.restore.is_none() { spec.boot_once } else { 0 };
        if vm.restore.is_none() && spec.boots_from_network() {
            // OVMF starts its network drivers only with a source of random numbers. With firmware, the device's slot is free.
            vm.spec.get_or_insert_default().rng = true;
        }
        vm.started_devices_revision = if notes_devices { spec.devices_revision } else { 0 };
        vm.started_ms = now_ms;
        vm.started_because.clear();
        vm.next_host.clear();
        self.update_lease(name);
        self.clear_devices(name);
        self.forget_guest(name);
        self.set_vm_state(name, VmState::Starting, None);
        self.vm_event(
            event_kind!("vm.placed"),
            name,
            format!("{name} starts on {host} in epoch {epoch}"),
        );
        Ok(self.vm_response(name, true))
    }

    pub(crate) fn vm_pending(&mut self, pending: &VmPending) -> Applied {
        let name = &pending.vm;
        let vm = self.known_vm("vm", name)?;
        let restart = vm.state() == VmState::Failed && may_restart(self.state, vm);
        if !vm.desired_running || !(restart || matches!(vm.state(), VmState::Stopped | VmState::Pending)) {
            return Err(wrong_vm_state(
                name,
                vm,
                "only a VM that waits for a host can be pending",
            ));
        }
        let why = pending.reason.as_ref().map(|why| self.proposed(why));
        if vm.state() == VmState::Pending && vm.reason == why {
            return Ok(self.vm_response(name, true));
        }
        if restart && !vm.reason.as_ref().is_some_and(is_disk_locked) {
            self.vm_mut(name).restarts += 1;
        }
        let message = why
            .as_ref()
            .map_or_else(|| text![name, " waits for a host"], Text::from);
        self.set_vm_state(name, VmState::Pending, why);
        self.vm_event(
            if restart {
                event_kind!("vm.restart")
            } else {
                event_kind!("vm.pending")
            },
            name,
            message,
        );
        Ok(self.vm_response(name, true))
    }

    pub(crate) fn report_vm(&mut self, report: &ReportVmRequest) -> Applied {
        self.on_stray_run_report(report);
        let name = &report.vm;
        let Some(vm) = self.state.vm(name) else {
            return Ok(CommandResponse::default());
        };
        let matches_epoch = epoch_of(vm) == report.epoch || drover_failpoints::seeded_bug("no-epoch-check");
        if !matches_epoch || host_of(vm) != report.host {
            return Ok(self.vm_response(name, false));
        }
        if let Some(crash) = &report.crash {
            return self.on_crash_report(name, crash);
        }
        if report.killed {
            let vm = self.vm_mut(name);
            vm.vmm_killed = vm.state() == VmState::Stopping;
            return Ok(self.vm_response(name, true));
        }
        if let Some(unresponsive) = report.unresponsive {
            return self.on_liveness_report(name, unresponsive);
        }
        if report.host_left && matches!(report.state(), VmState::Stopped | VmState::Failed) {
            return self.on_host_left(name);
        }
        let state = vm.state();
        let over = !occupies(vm);
        match report.state() {
            VmState::Running | VmState::Paused | VmState::Failed | VmState::Stopped => {}
            other => {
                let message = format!(
                    "state is {}, expected RUNNING, PAUSED, FAILED or STOPPED",
                    other.as_str_name()
                );
                return Err(ApiError::new(Code::InvalidArgument, message).field("state"));
            }
        }
        if over {
            return Ok(self.vm_response(name, state == report.state()));
        }
        let not_begun = vm.restore.is_some();
        if not_begun && matches!(report.state(), VmState::Running | VmState::Paused) {
            // The restore has not begun, so this run was never granted.
            return Ok(self.vm_response(name, false));
        }
        let code = report.reason.as_ref().map_or("", |why| why.code.as_str());
        let has_run = match report.state() {
            VmState::Failed => code == Code::GuestReset.as_str(),
            // A VMM that was told to stop may have exited before the guest booted.
            VmState::Stopped => state != VmState::Stopping,
            _ => true,
        };
        if has_run {
            self.on_guest_ran(name);
        }
        if state != VmState::Unknown && matches!(report.state(), VmState::Stopped | VmState::Failed) {
            self.forget_host_losses(name);
        }
        let is_forced = code == Code::ForcedOff.as_str();
        match (state, report.state()) {
            (VmState::Stopping, VmState::Stopped | VmState::Failed) => self.on_stop_confirmed(name),
            (VmState::Stopping, _) => {}
            (_, VmState::Failed) => {
                let why = report.reason.as_ref().map_or_else(
                    || reason(Code::Internal, "the host reported a failure without a reason"),
                    bounded,
                );
                if why.code == Code::GuestReset.as_str() {
                    self.on_guest_reset(name, why);
                } else if asks_for_firmware(self.vm_mut(name), &why) {
                    self.choose_firmware(name, &why);
                } else {
                    self.on_failure_reported(name, why);
                }
            }
            (_, VmState::Stopped) if !is_forced && self.may_obey_withdrawn_shutdown(name) => {
                // The run ends as in a restart, which clears this mark again.
                self.vm_mut(name).restarting = true;
                self.finish_run(name, "the guest obeyed a withdrawn shutdown, so it boots again");
            }
            (_, VmState::Stopped) => {
                // During a cluster shutdown, a guest may power off on its own in response to the same UPS signal.
                let in_shutdown = self.state.shutdown().is_some();
                let vm = self.vm_mut(name);
                if !vm.restarting && !in_shutdown && std::mem::take(&mut vm.desired_running) {
                    // The guest powered off on its own.
                    self.cancel_restart_after_drain(name);
                }
                match is_forced {
                    true => self.finish_run(name, "it was forced off on its host"),
                    false => self.finish_run(name, "the guest shut down"),
                }
            }
            (_, reported) => {
                if let Some(build) = &report.vmm {
                    self.vm_mut(name).vmm = Some(validate::vmm_build(build));
                }
                if let Some(devices) = &report.devices {
                    self.on_devices_report(name, devices);
                }
                self.on_lease_report(name, report.lease_revision);
                self.on_running_report(name, reported, report.reason.as_ref());
            }
        }
        Ok(self.vm_response(name, true))
    }

    /// Handles an agent's report that the current run is RUNNING or PAUSED.
    fn on_running_report(&mut self, name: &str, reported: VmState, why: Option<&Reason>) {
        let vm = self.vm_mut(name);
        let state = vm.state();
        vm.seen_epoch = epoch_of(vm);
        self.mark_initialized(name);
        let vm = self.vm_mut(name);
        // While the host is declared down, only its return makes the VM run again, not a late report.
        if state == reported || state == VmState::Unknown {
            return;
        }
        let host = host_of(vm).to_owned();
        self.set_vm_state(
            name,
            reported,
            why.filter(|_| reported == VmState::Paused).map(bounded),
        );
        let (kind, does) = if reported == VmState::Running {
            (event_kind!("vm.running"), "runs")
        } else {
            (event_kind!("vm.paused"), "is paused")
        };
        self.vm_event(kind, name, format!("{name} {does} on {host}"));
        self.on_new_run(name);
    }

    /// Handles a guest's reboot: the VM continues in a new run, regardless of its restart policy.
    fn on_guest_reset(&mut self, name: &str, why: Reason) {
        if !self.vm_mut(name).desired_running {
            // The VM was being shut down.
            return self.finish_run(name, "the guest rebooted");
        }
        self.end_run_tasks(name, format!("{name} rebooted"), &why);
        self.set_vm_state(name, VmState::Pending, Some(why));
        self.vm_event(
            event_kind!("vm.reset"),
            name,
            format!("{name} rebooted and is started again"),
        );
        let vm = self.vm_mut(name);
        let started_ms = vm.started_ms;
        // Pinning and placement rules apply only when the VM moves.
        let spec = VmSpec {
            host: String::new(),
            rules: Vec::new(),
            ..spec_of(vm).clone()
        };
        if self.now_ms.saturating_sub(started_ms) >= RESET_INTERVAL_MS {
            self.start_on_own_host(name, &spec);
        }
    }

    /// Starts a pending VM on its last host, before another VM takes the capacity. If a drain forbids this or the host
    /// does not suit `spec`, the VM waits for normal placement.
    fn start_on_own_host(&mut self, name: &str, spec: &VmSpec) {
        let Some(vm) = self.state.vm(name) else { return };
        let host = host_of(vm).to_owned();
        let is_drained = (self.state.host(&host)).is_some_and(|own| is_sent_away(self.state, spec, own));
        let leaves = is_drained || self.state.shutdown().is_some();
        let purpose = start_purpose(self.state, vm);
        if !leaves && placement::check_current_host(self.state, spec, purpose, &host).is_ok() {
            let _ = self.begin_run(name, &host, spec);
        }
    }

    /// Ends the migration and the snapshot of a run that has ended by itself; `message` is the reason.
    pub(crate) fn end_run_tasks(&mut self, name: &str, message: impl Into<Text>, why: &Reason) {
        let message: Text = message.into();
        self.abort_uncommitted(name, ApiError::typed(Code::SourceFailed, &message).into());
        self.finish_committed(name, why.clone());
        self.fail_snapshot_of(name, ApiError::typed(Code::SnapshotFailed, message).into());
        self.clear_run_state(name);
    }

    /// Fails the VM's run, and ends its migration.
    pub(crate) fn run_failed(&mut self, name: &str, why: Reason) {
        let mut why = self.stored(why);
        let starts_again = self.state.shutdown().is_some() || self.vm_mut(name).restarting;
        if starts_again && !is_permanent(&why) {
            return self.finish_run(name, &why);
        }
        if is_disk_locked(&why) && !waits_for_locks(self.vm_mut(name)) {
            // Without high availability or autostart the VM does not wait for the lock; report an unusable disk.
            Code::DiskUnusable.as_str().clone_into(&mut why.code);
        }
        self.end_run_tasks(name, text![name, " failed: ", &why], &why);
        let message = text![name, " failed: ", with_code(&why)];
        self.set_vm_state(name, VmState::Failed, Some(why.clone()));
        self.plan_restart(name, &why);
        self.vm_event(event_kind!("vm.failed"), name, message);
    }

    /// Handles the end of a run: the VM is stopped, waits for its next start, or is deleted.
    pub(crate) fn finish_run(&mut self, name: &str, why: impl Into<Text>) {
        let message = text![name, " has stopped: ", why];
        let stopped = reason(Code::VmStopped, format!("{name} was stopped"));
        self.abort_uncommitted(name, stopped.clone());
        self.finish_committed(name, stopped);
        self.stop_snapshot_of(name);
        let was_restarting = self.vm_mut(name).restarting;
        self.clear_run_state(name);
        let vm = self.vm_mut(name);
        // Stopping a VM cancels its pending restore. A clone keeps it, because it has no other content.
        let is_clone = vm.restore.as_ref().is_some_and(|restore| restore.clone);
        if vm.deleting || !vm.desired_running && !is_clone {
            self.withdraw_restore(name);
        }
        let vm = self.vm_mut(name);
        if vm.deleting {
            return self.remove_vm(name);
        }
        let next = if vm.desired_running {
            VmState::Pending
        } else {
            VmState::Stopped
        };
        let awaited = check_not_shut_down(self.state)
            .err()
            .filter(|_| next == VmState::Pending);
        self.set_vm_state(name, next, awaited.map(Reason::from));
        self.vm_event(event_kind!("vm.stopped"), name, message);
        if was_restarting {
            let spec = spec_of(self.vm_mut(name)).clone();
            self.start_on_own_host(name, &spec);
        }
    }

    /// Removes the record of a VM that has no run any more.
    fn remove_vm(&mut self, name: &str) {
        let vm = self.vm_mut(name).clone();
        let left = left_behind(self.state, &vm).unwrap_or_default();
        let snapshots = outliving_snapshots(self.state, &vm);
        let numbers: Vec<u64> = snapshots
            .filter_map(|snapshot| snapshot_number(&snapshot.id))
            .collect();
        let keeps_former = self.state.feature_level >= SAVED_VOLUME_OWNERS;
        for number in numbers {
            // Users who lost access to the VM must not regain its snapshots.
            let snapshot = self.snapshot_mut(number);
            let spec = snapshot.spec.get_or_insert_default();
            let labels = std::mem::replace(&mut spec.labels, spec_of(&vm).labels.clone());
            if keeps_former && labels != spec.labels {
                snapshot.former_labels.get_or_insert(FormerLabels { labels });
            }
        }
        let mut message = format!("{name} was deleted");
        for (kind, names) in [("volumes", &left.volumes), ("snapshots", &left.snapshots)] {
            if !names.is_empty() {
                message = format!("{message}; its {kind} remain: {}", listed(names));
            }
        }
        self.vm_event(event_kind!("vm.deleted"), name, message);
        self.keep_labels_in_operations(&vm);
        self.keep_backups_of_deleted(&vm);
        self.remember_nics(spec_of(&vm));
        let is_in_trash = self.complete_trashed_vm(&vm);
        self.state.vms.remove(name);
        self.remove_forwards_to(name);
        self.take_publication("vm", name);
        self.delete_variables(spec_of(&vm), !is_in_trash);
        self.retire(name, epoch_of(&vm).max(vm.epoch_floor));
        self.forget_in_drains(name);
    }

    /// Clears the per-run fields of a VM whose run has ended.
    fn clear_run_state(&mut self, name: &str) {
        // A pending restore keeps the snapshot's devices for every attempt.
        if self.vm_mut(name).restore.is_none() {
            self.remove_detached(name, |_, _| true);
        }
        self.clear_devices(name);
        self.forget_guest(name);
        self.forget_failed_hosts(name);
        let vm = self.vm_mut(name);
        // A VM whose host was lost keeps its position in the start order.
        vm.ordered_start &= vm.desired_running && vm.state() == VmState::Unknown;
        vm.autostart_once = false;
        (vm.shutdown, vm.shutdowns, vm.force_after_ms) = (0, 0, 0);
        vm.handed_over_shutdown = 0;
        vm.shutdown_withdrawn_ms = 0;
        vm.restart_force_after_ms = None;
        vm.restarting = false;
        vm.seed = None;
        vm.run_boot_once = 0;
        vm.started_devices_revision = 0;
        vm.cpu_features.clear();
        vm.optional_cpu_features.clear();
        vm.run_cpu = None;
        vm.without_lease = false;
    }

    /// Remembers the last epoch of a deleted VM, so that a new VM of this name never reuses one.
    pub(super) fn retire(&mut self, name: &str, epoch: u64) {
        if epoch == 0 {
            return;
        }
        let retired = &mut self.state.retired;
        retired.insert(name.to_owned(), epoch);
        if retired.len() > RETIRED_MAX {
            let lowest = retired
                .iter()
                .map(|(name, epoch)| (*epoch, name))
                .min()
                .map(|(epoch, name)| (epoch, name.clone()));
            if let Some((epoch, name)) = lowest {
                retired.remove(&name);
                self.state.epoch_floor = self.state.epoch_floor.max(epoch);
            }
        }
    }

    pub(crate) fn known_vm(&self, field: &str, name: &str) -> Result<&Vm, ApiError> {
        self.state.vm(name).ok_or_else(|| {
            ApiError::new(Code::VmNotFound, format!("VM {} not found", quoted(name))).field(field)
        })
    }

    pub(crate) fn vm_mut(&mut self, name: &str) -> &mut Vm {
        self.state
            .vms
            .get_mut(name)
            .expect("the VM was looked up in this command")
    }

    pub(crate) fn set_vm_state(&mut self, name: &str, state: VmState, why: Option<Reason>) {
        self.forget_host_losses_after_long_run(name);
        let level = self.state.feature_level;
        let now_ms = self.now_ms;
        let vm = self.vm_mut(name);
        vm.set_state(state);
        vm.vmm_killed &= state == VmState::Stopping;
        vm.reason = why.map(|why| stored(level, why));
        explain_restart(level, vm);
        vm.changed_ms = now_ms;
        vm.next_start_ms = 0;
    }

    /// Aborts the VM's migration if it is not committed.
    pub(crate) fn abort_uncommitted(&mut self, name: &str, why: Reason) {
        let id = self.vm_mut(name).migration.clone();
        if self
            .state
            .migration(&id)
            .is_some_and(|migration| !is_committed(migration))
        {
            self.end_aborted(&id, why, None);
        }
    }

    /// Finishes the VM's migration if it is committed.
    pub(crate) fn finish_committed(&mut self, name: &str, why: Reason) {
        let id = self.vm_mut(name).migration.clone();
        if self.state.migration(&id).is_some_and(is_committed) {
            self.finish_with_receipt(&id, None, Some(why));
        }
    }
}
