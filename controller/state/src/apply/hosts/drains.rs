//! Drain and maintenance of hosts.
//!
//! ```text
//!            drain              no VMs left               restore
//!   open ────────────► MOVING ──────────────────► EMPTY ──────────► RETURNING ──► open
//!                        │ deadline, VMs stuck, host lost ──► FAILED ──┤   each VM is back or stays where it is
//!                        └ abort ───────────────────────────► ABORTED ─┘
//! ```
//!
//! A drain also cordons the host. The leader's reconciler decides which VM moves next and proposes ordinary migrations;
//! the record here holds the request and its progress. So a drain survives the client that asked for it and every
//! change of the leader. `drain_data` has the entries of a drain that also moves the host's data, and `ceph::gate`
//! those of a drain that waits for Ceph. `returns` decides which VMs return.

use drover_proto::v1::{
    AbortDrainRequest, Cordon, CordonHostRequest, Drain, DrainHostRequest, DrainPhase, DrainedVm, EndDrain,
    Host, HostState, MaintenanceState, NoteDrain, OnStuck, Reason, RestoreHostRequest, ShutdownVm,
    UncordonHostRequest, Vm, VmState,
};
use drover_proto::{ApiError, Code};

use super::drain_data::forget_data;
use crate::apply::vms::restarts::explain_restart;
use crate::apply::{Applied, Tx, bounded, reason};
use crate::event_kind;
use crate::fields::{self, invalid, listed, quoted};
use crate::hosts::{drain_phase, is_own_drain};
use crate::levels::{ALL_CONFLICTS, DEPARTURES, DRAINS_YIELD, LATER_DECISIONS, WITHDRAWN_SHUTDOWNS};
use crate::limits::{DRAIN_MS_MAX, FAILED_HOSTS_MAX, SHUTDOWN_MS};
use crate::networks::gateway_choice::{drain_warning, unreported_drain_warning};
use crate::scheduling::cordons::drains_data;
use crate::scheduling::drain::{data_limit_ms, default_limit_ms, leave_order};
use crate::scheduling::drain_attempts::Attempts;
use crate::scheduling::drain_end::{check_ceph_agrees, has_vms};
use crate::scheduling::drain_waits::is_restarting;
use crate::state::{State, host_of, is_committed, is_ended, occupies};
use crate::storage::host_data::{bytes_on, describe_data_on, has_files};

/// The error for a command that is invalid in the drain's current phase.
fn wrong_drain_phase(field: &str, name: &str, what: &str) -> ApiError {
    ApiError::new(Code::VmState, format!("{name} {what}")).field(field)
}

fn refuse_while_moving(name: &str, host: &Host) -> Result<(), ApiError> {
    if drain_phase(host) == DrainPhase::Moving {
        let what = format!("is being drained: end the drain first with `ctl host drain {name} --abort`");
        return Err(wrong_drain_phase("name", name, &what));
    }
    Ok(())
}

/// Whether a user has started the VM after the drain's shutdown, so that it has a run that is to continue.
fn is_started_again(state: &State, entry: &DrainedVm) -> bool {
    state.feature_level >= WITHDRAWN_SHUTDOWNS
        && (state.vm(&entry.vm)).is_some_and(|vm| vm.desired_running && occupies(vm))
}

/// Clears the Ceph gate's decisions about an earlier drain. Only the leader returns the permit.
fn reset_ceph_gate(drain: &mut Drain) {
    (drain.ignore_ceph, drain.ceph_cleared, drain.ceph_obstacle) = (false, false, None);
}

impl Tx<'_> {
    pub(crate) fn cordon(&mut self, name: &str, why: &str) {
        let (now_ms, caller) = (self.now_ms, self.caller);
        let Some(host) = self.state.hosts.get_mut(name) else {
            return;
        };
        let is_new = host.cordon.is_none();
        let cordon = host.cordon.get_or_insert_with(|| Cordon {
            requested_by: caller.to_owned(),
            since_ms: now_ms,
            ..Cordon::default()
        });
        // Only the caller who first cordoned the host can change the reason, until the host is uncordoned.
        if !why.is_empty() && cordon.requested_by == caller {
            why.clone_into(&mut cordon.reason);
        }
        if is_new {
            let why = if why.is_empty() {
                String::new()
            } else {
                format!(": {why}")
            };
            self.host_event(
                event_kind!("host.cordoned"),
                name,
                format!("{caller} cordoned {name}{why}"),
            );
        }
    }

    pub(crate) fn cordon_host(&mut self, cordon: &CordonHostRequest) -> Applied {
        fields::text("reason", &cordon.reason)?;
        self.known_host("name", &cordon.name)?;
        self.take_cordon_from_run(&cordon.name);
        self.cordon(&cordon.name, &cordon.reason);
        Ok(self.host_response(&cordon.name))
    }

    pub(crate) fn uncordon_host(&mut self, uncordon: &UncordonHostRequest) -> Applied {
        let name = &uncordon.name;
        self.state.check_may_refill(name, self.now_ms)?;
        let host = self.known_host("name", name)?;
        refuse_while_moving(name, host)?;
        self.end_departure(name);
        let host = self.known_host("name", name)?;
        if drain_phase(host) != DrainPhase::Returning {
            host.drain = None;
        }
        if host.cordon.take().is_some() {
            let caller = self.caller;
            self.host_event(
                event_kind!("host.uncordoned"),
                name,
                format!("{caller} uncordoned {name}"),
            );
        }
        Ok(self.host_response(name))
    }

    pub(crate) fn drain_host(&mut self, asked: &DrainHostRequest) -> Applied {
        let (now_ms, caller, name) = (self.now_ms, self.caller, &asked.name);
        fields::text("reason", &asked.reason)?;
        if asked.within_ms > DRAIN_MS_MAX {
            let message = format!(
                "within_ms is {}, at most {DRAIN_MS_MAX} (a week) is allowed",
                asked.within_ms
            );
            return Err(invalid("within_ms", message));
        }
        let mut default_ms = default_limit_ms(self.state, name, leave_order(self.state, name).into_iter());
        let mut data_bytes = 0;
        if asked.with_data {
            self.check_host_data_enabled("with_data")?;
            default_ms = (default_ms + data_limit_ms(self.state, name)).min(DRAIN_MS_MAX);
            data_bytes = bytes_on(self.state, name);
        }
        let host = self.known_host("name", name)?;
        host.check_not_unreachable()
            .map_err(|fault| fault.field("name"))?;
        if host.state() != HostState::Up {
            let message = format!(
                "{name} is down: highly available VMs fail over automatically, and other VMs cannot be migrated from it; wait for it, or run `ctl host confirm-off {name}` after it is off"
            );
            return Err(ApiError::new(Code::HostDown, message).field("name"));
        }
        self.end_departure(name);
        let level = self.state.feature_level;
        let host = self.known_host("name", name)?;
        let boot_id = host.spec.as_ref().map(|spec| spec.boot_id.clone());
        let is_draining = drain_phase(host) == DrainPhase::Moving;
        let drain = host.drain.get_or_insert_default();
        if !is_draining {
            // Keep the entries of VMs that an earlier drain moved away, so that these VMs can still return.
            drain.vms.retain(|vm| !vm.to.is_empty());
            drain.set_phase(DrainPhase::Moving);
            drain.requested_by = caller.to_owned();
            drain.boot_id = boot_id.unwrap_or_default();
            (drain.started_ms, drain.changed_ms, drain.reason) = (now_ms, now_ms, None);
            drain.gateway_warning.clear();
            forget_data(drain);
            reset_ceph_gate(drain);
        }
        if asked.with_data && !drain.with_data {
            (drain.with_data, drain.data_bytes) = (true, data_bytes);
            drain.deadline_ms = drain.deadline_ms.max(now_ms.saturating_add(default_ms));
        } else if caller == format!("host/{name}") {
            // Skip the data moves, because a host that is shutting down cannot wait for them.
            (drain.with_data, drain.data_obstacle) = (false, None);
            if level >= ALL_CONFLICTS {
                // The host takes over a user's drain, so that the drain stops waiting for operations.
                caller.clone_into(&mut drain.requested_by);
            }
        }
        if !is_draining || asked.within_ms > 0 {
            let within_ms = Some(asked.within_ms).filter(|ms| *ms > 0).unwrap_or(default_ms);
            drain.deadline_ms = now_ms.saturating_add(within_ms);
        }
        match asked.on_stuck() {
            OnStuck::Unspecified if is_draining => {}
            OnStuck::Unspecified => drain.set_on_stuck(OnStuck::Fail),
            on_stuck => drain.set_on_stuck(on_stuck),
        }
        let skips_gate = asked.ignore_ceph && !drain.ignore_ceph;
        // Without a reason, a drain with options or during a pause only helps the run's drain along.
        let has_options =
            asked.on_stuck() != OnStuck::Unspecified || asked.within_ms > 0 || asked.ignore_ceph;
        let is_running =
            (self.state.unfinished_maintenance()).is_some_and(|run| run.state() == MaintenanceState::Running);
        if !asked.reason.is_empty() || (is_running && !has_options) {
            self.take_cordon_from_run(name);
        }
        self.cordon(name, &asked.reason);
        if !is_draining {
            self.host_event(
                event_kind!("host.draining"),
                name,
                format!("{caller} started a drain of {name}"),
            );
        }
        if skips_gate {
            self.skip_ceph_gate(name);
            let message = format!("{caller} lets the drain of {name} end without asking Ceph");
            self.host_event(event_kind!("ceph.gate_ignored"), name, message);
        }
        Ok(self.host_response(name))
    }

    pub(crate) fn abort_drain(&mut self, abort: &AbortDrainRequest) -> Applied {
        let (now_ms, caller, name) = (self.now_ms, self.caller, &abort.name);
        let host = self.known_host("name", name)?;
        match drain_phase(host) {
            DrainPhase::Moving => {}
            DrainPhase::Aborted => return Ok(self.host_response(name)),
            DrainPhase::Returning => {
                return Err(wrong_drain_phase(
                    "name",
                    name,
                    "is not being drained: its VMs are returning",
                ));
            }
            _ => return Err(wrong_drain_phase("name", name, "is not being drained")),
        }
        if let Some(drain) = &mut host.drain {
            drain.set_phase(DrainPhase::Aborted);
            drain.changed_ms = now_ms;
            (drain.ceph_cleared, drain.ceph_obstacle) = (false, None);
        }
        let message = format!(
            "{caller} aborted the drain of {name}: migrated VMs stay where they are, and {name} stays cordoned"
        );
        self.host_event(event_kind!("host.drain_aborted"), name, message);
        let leaving: Vec<String> = self
            .state
            .active_migrations()
            .filter(|migration| migration.from == *name && migration.requested_by == "leader")
            .filter(|migration| !is_committed(migration) && !is_ended(migration))
            .map(|migration| migration.id.clone())
            .collect();
        for id in leaving {
            let why = reason(Code::Cancelled, format!("{caller} aborted the drain of {name}"));
            self.end_aborted(&id, why, None);
        }
        self.abort_data_moves(name);
        self.restart_stopped_vms(name);
        Ok(self.host_response(name))
    }

    pub(crate) fn restore_host(&mut self, restore: &RestoreHostRequest) -> Applied {
        let (now_ms, caller, name) = (self.now_ms, self.caller, &restore.name);
        self.state.check_may_refill(name, self.now_ms)?;
        let is_here = |vm: &&String| self.state.vm(vm).is_some_and(|vm| host_of(vm) == name);
        let here: Vec<&String> = restore.only.iter().filter(is_here).collect();
        let drains = self.state.host(name).into_iter().flat_map(|host| &host.drain);
        let away = drains
            .flat_map(|drain| &drain.vms)
            .filter_map(|left| self.state.vm(&left.vm));
        let limit_ms = default_limit_ms(self.state, name, away);
        let host = self.known_host("name", name)?;
        refuse_while_moving(name, host)?;
        host.check_not_unreachable()
            .map_err(|fault| fault.field("name"))?;
        if host.state() != HostState::Up {
            let message = format!("{name} is down; it takes VMs again after it is up");
            return Err(ApiError::new(Code::HostDown, message).field("name"));
        }
        let has_left = |vm: &str| {
            let mut vms = host.drain.iter().flat_map(|drain| &drain.vms);
            vms.any(|left| left.vm == vm && !left.to.is_empty())
        };
        // A repeated request may name VMs that have already returned.
        let is_back = |vm: &String| host.cordon.is_none() && here.contains(&vm);
        if let Some(other) = restore.only.iter().find(|vm| !has_left(vm) && !is_back(vm)) {
            let message = format!(
                "VM {} is not waiting to return to {name}; `ctl host show {name}` lists those that are, `ctl migrate` moves any other",
                quoted(other)
            );
            return Err(ApiError::new(Code::VmNotFound, message).field("only"));
        }
        let is_chosen = |vm: &DrainedVm| {
            let is_asked_for = restore.only.is_empty() || restore.only.contains(&vm.vm);
            !restore.none && !vm.to.is_empty() && is_asked_for
        };
        self.end_departure(name);
        let host = self.known_host("name", name)?;
        host.cordon = None;
        let mut drain = host.drain.take().unwrap_or_default();
        drain.vms.retain(is_chosen);
        drain.side_effects.clear();
        (drain.moved_forwards, drain.gateway_warning) = Default::default();
        forget_data(&mut drain);
        reset_ceph_gate(&mut drain);
        for vm in &mut drain.vms {
            (vm.reason, vm.since_ms, vm.was_stopped) = (None, 0, false);
        }
        let coming = drain.vms.len();
        if coming > 0 {
            drain.set_phase(DrainPhase::Returning);
            (drain.started_ms, drain.changed_ms) = (now_ms, now_ms);
            drain.deadline_ms = now_ms.saturating_add(limit_ms);
            drain.requested_by = caller.to_owned();
            host.drain = Some(drain);
        }
        let message =
            format!("{caller} ended the maintenance of {name}; {coming} VMs return from other hosts");
        self.host_event(event_kind!("host.restored"), name, message);
        self.recall_gateways(name);
        Ok(self.host_response(name))
    }

    pub(crate) fn note_drain(&mut self, note: &NoteDrain) -> Applied {
        let (now_ms, name) = (self.now_ms, &note.host);
        let host = self.known_host("host", name)?;
        let phase = drain_phase(host);
        if !matches!(phase, DrainPhase::Moving | DrainPhase::Returning) {
            return Err(wrong_drain_phase("host", name, "is not being drained"));
        }
        if note.stays && phase == DrainPhase::Returning {
            if let Some(why) = &note.reason {
                let message = format!("{} does not return to {name}: {}", note.vm, why.message);
                self.host_event(event_kind!("host.vm_stays"), name, message);
                self.note_staying_vm(name, &note.vm);
            }
            self.remove_drained_vm(name, &note.vm);
            return Ok(self.host_response(name));
        }
        // Ignore the command if the VM was deleted after the command was proposed.
        if self.state.feature_level >= DRAINS_YIELD && self.state.vm(&note.vm).is_none() {
            return Ok(self.host_response(name));
        }
        if note.stops {
            // Check again: since the command was proposed, the VM may have migrated or a user may have stopped it.
            let is_due = |vm: &Vm| vm.desired_running && host_of(vm) == name;
            if phase != DrainPhase::Moving || !self.state.vm(&note.vm).is_some_and(is_due) {
                return Ok(self.host_response(name));
            }
            self.shut_down_for_drain(name, &note.vm)?;
        }
        let entry = self.drained_vm_mut(name, &note.vm);
        // Compare only the codes: the message varies with the state of other hosts, even for the same reason.
        let code = |why: &Option<Reason>| why.as_ref().map(|why| why.code.clone());
        if code(&entry.reason) != code(&note.reason) && !note.stops {
            (entry.reason, entry.since_ms) = (note.reason.as_ref().map(bounded), now_ms);
            if let (Some(why), DrainPhase::Moving) = (&note.reason, phase) {
                let message = format!("{} cannot leave {name}: {}", note.vm, why.message);
                self.host_event(event_kind!("host.vm_stuck"), name, message);
            }
        }
        Ok(self.host_response(name))
    }

    /// Asks the guest to shut down, and records in the host's drain that the VM must start again.
    pub(super) fn shut_down_for_drain(&mut self, host: &str, vm: &str) -> Result<(), ApiError> {
        let remembers = self.state.feature_level >= WITHDRAWN_SHUTDOWNS;
        // A repeated shutdown keeps what the first one has remembered.
        let running = self.state.vm(vm).filter(|vm| remembers && vm.desired_running);
        let restart = running.map(|vm| vm.restarting.then_some(vm.force_after_ms));
        let shutdown = ShutdownVm {
            name: vm.to_owned(),
            force_after_ms: SHUTDOWN_MS,
        };
        self.shut_down(&shutdown, false)?;
        let message = format!("{vm} is shut down for the drain of {host}");
        self.abort_uncommitted(vm, reason(Code::VmStopped, message));
        let now_ms = self.now_ms;
        let entry = self.drained_vm_mut(host, vm);
        (entry.stopped, entry.since_ms) = (true, now_ms);
        entry.restart_force_after_ms = restart.unwrap_or(entry.restart_force_after_ms);
        self.note_drain_stop(host, vm);
        Ok(())
    }

    pub(crate) fn end_drain(&mut self, end: &EndDrain) -> Applied {
        let name = &end.host;
        let host = self.known_host("host", name)?;
        if drain_phase(host) != DrainPhase::Moving {
            return Err(wrong_drain_phase("host", name, "is not being drained"));
        }
        let with_data = drains_data(host);
        let (state, why) = (&*self.state, end.reason.as_ref().map(bounded));
        if why.is_none() && has_vms(state, name) {
            return Err(wrong_drain_phase("host", name, "still has VMs"));
        }
        if why.is_none() && with_data && has_files(state, name) {
            return Err(wrong_drain_phase("host", name, "still has data"));
        }
        if why.is_none() {
            check_ceph_agrees(state, name)?;
        }
        self.record_drain_end(name, why);
        self.restart_stopped_vms(name);
        Ok(self.host_response(name))
    }

    /// Marks the host's drain as failed with `why`, or else as empty.
    pub(crate) fn record_drain_end(&mut self, name: &str, why: Option<Reason>) {
        let (now_ms, state) = (self.now_ms, &*self.state);
        let drain = state.host(name).and_then(|host| host.drain.as_ref());
        let verdict = match drain.is_some_and(|drain| drain.ignore_ceph) && state.is_gated_by_ceph(name) {
            true => "Ceph was not asked whether it needs the host",
            false => "it is safe to switch it off or to reboot it",
        };
        let data = describe_data_on(state, name);
        let mut message = match &why {
            None if !data.is_empty() => {
                format!("{name} is drained: {verdict}, but it still has {data}")
            }
            None => format!("{name} is drained: {verdict}"),
            Some(why) => format!("the drain of {name} failed: {}", why.message),
        };
        let (warning, unreported) = match &why {
            None => (
                drain_warning(state, name, &[]),
                unreported_drain_warning(state, name),
            ),
            Some(_) => (String::new(), String::new()),
        };
        let stopped = (drain.iter().flat_map(|drain| &drain.vms))
            .filter(|entry| (entry.stopped && !is_started_again(state, entry)) || is_restarting(entry));
        let stopped: Vec<String> = stopped.map(|entry| entry.vm.clone()).collect();
        if !stopped.is_empty() && state.feature_level >= LATER_DECISIONS {
            message += &format!(
                "; guests that were shut down, and have yet to run again: {}",
                listed(&stopped)
            );
        }
        if !warning.is_empty() {
            message += &format!("; {warning}");
        }
        let (phase, kind) = match &why {
            None => (DrainPhase::Empty, event_kind!("host.empty")),
            Some(_) => (DrainPhase::Failed, event_kind!("host.drain_failed")),
        };
        if let Some(drain) = self.drain_mut(name) {
            drain.set_phase(phase);
            (drain.reason, drain.changed_ms) = (why, now_ms);
            (drain.remaining_data, drain.data_obstacle) = (data, None);
            drain.gateway_warning = unreported;
            drain.ceph_cleared &= phase == DrainPhase::Empty;
            drain.ceph_obstacle = None;
        }
        self.host_event(kind, name, message);
    }

    /// Starts the VMs again that were shut down only for the drain: on another host, or here after the host is
    /// uncordoned.
    pub(crate) fn restart_stopped_vms(&mut self, name: &str) {
        let level = self.state.feature_level;
        let Some(drain) = self.drain_mut(name) else {
            return;
        };
        let stopped = drain.vms.extract_if(.., |vm| vm.stopped);
        let stopped: Vec<DrainedVm> = stopped.collect();
        let is_leaving = is_own_drain(name, drain);
        for entry in stopped {
            // The start fails if the VM is being deleted.
            let started = self.start_after(&entry.vm, Some(name), entry.restart_force_after_ms);
            if started.is_ok() && level >= DEPARTURES {
                let still_runs =
                    |vm: &Vm| occupies(vm) && host_of(vm) == name && vm.state() != VmState::Stopping;
                if level >= WITHDRAWN_SHUTDOWNS && self.state.vm(&entry.vm).is_some_and(still_runs) {
                    self.forget_drain_stop(name, &entry.vm);
                }
                let vm = self.vm_mut(&entry.vm);
                if level < WITHDRAWN_SHUTDOWNS {
                    // Mark the VM as restarting, or a shutdown still in progress would count as the guest's own power-off.
                    vm.restarting |= occupies(vm) && vm.shutdowns != 0;
                    if vm.shutdown == 0 {
                        // Clear the force-off timeout, so that a guest that ignores the withdrawn shutdown keeps running.
                        vm.force_after_ms = 0;
                    }
                    explain_restart(level, vm);
                }
                vm.ordered_start |= is_leaving && !occupies(vm);
                if level >= LATER_DECISIONS {
                    self.follow_restart(name, entry);
                }
            }
        }
    }

    /// Keeps a VM in the host's drain after its restart, if it belongs on that host. It starts on a host that has not refused it.
    fn follow_restart(&mut self, host: &str, entry: DrainedVm) {
        let started_ms = self.drain_mut(host).map_or(0, |drain| drain.started_ms);
        let mut suspects = Attempts::new(self.state, host, started_ms).suspects(&entry.vm);
        let vm = self.vm_mut(&entry.vm);
        let was_stopped = host_of(vm) == host && !occupies(vm);
        if was_stopped && !suspects.is_empty() {
            suspects.truncate(FAILED_HOSTS_MAX);
            vm.failed_hosts = suspects;
        }
        if was_stopped || !entry.to.is_empty() {
            let kept = self.drained_vm_mut(host, &entry.vm);
            (kept.to, kept.epoch, kept.was_stopped) = (entry.to, entry.epoch, was_stopped);
        }
    }

    /// Removes the user's restart that a drain's shutdown has replaced from its entry, and returns its `force_after_ms`.
    pub(crate) fn take_replaced_restart(&mut self, vm: &str) -> Option<u64> {
        let mut restart = None;
        for name in self
            .state
            .drains_listing(vm, |_, entry| entry.restart_force_after_ms.is_some())
        {
            restart = self.drained_vm_mut(&name, vm).restart_force_after_ms.take();
        }
        restart
    }

    /// Keeps the VM stopped after the end of the drain that shut it down.
    pub(crate) fn cancel_restart_after_drain(&mut self, vm: &str) {
        if self.state.feature_level < DRAINS_YIELD {
            return;
        }
        for name in self.state.drains_listing(vm, |_, entry| entry.stopped) {
            let entry = self.drained_vm_mut(&name, vm);
            (entry.stopped, entry.restart_force_after_ms) = (false, None);
        }
        for name in self.state.drains_listing(vm, |_, entry| is_restarting(entry)) {
            self.remove_drained_vm(&name, vm);
        }
    }

    pub(crate) fn drain_mut(&mut self, host: &str) -> Option<&mut Drain> {
        self.state.hosts.get_mut(host)?.drain.as_mut()
    }

    pub(crate) fn drained_vm_mut(&mut self, host: &str, vm: &str) -> &mut DrainedVm {
        let searches_all = self.state.feature_level >= LATER_DECISIONS;
        let host = self.state.hosts.get_mut(host).expect("the caller knows the host");
        let vms = &mut host.drain.get_or_insert_default().vms;
        // A rename can leave the list unsorted.
        let found = vms
            .iter()
            .position(|entry| entry.vm == vm)
            .filter(|_| searches_all);
        let found = found.map_or_else(|| vms.binary_search_by(|entry| entry.vm.as_str().cmp(vm)), Ok);
        let at = found.unwrap_or_else(|at| {
            let entry = DrainedVm {
                vm: vm.to_owned(),
                ..DrainedVm::default()
            };
            vms.insert(at, entry);
            at
        });
        &mut vms[at]
    }
}
