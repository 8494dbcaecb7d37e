//! Restarts that users request. The restart policy is in `availability`.
//!
//! ```text
//!   RUNNING ── power button ──> RUNNING, restarting ── guest off, rebooted or crashed ──┐
//!      │                             │ force, or the time is over                       v
//!      └────── force ──────────> STOPPING, restarting ── VMM has ended ──> STARTING on its host, else PENDING
//! ```
//!
//! The VM stays desired to run and its run ends like any other, so the next one begins under the usual conditions, whichever
//! controller leads then. `Vm.restarting` lasts until the run ends or a user stops the VM. A migration carries it along.
//!
//! A withdrawn shutdown is no restart: the VM just runs. But its guest may have got the request, and boots again if it obeys.

use drover_proto::v1::{RestartVmRequest, StartVm, Vm, VmState};
use drover_proto::{ApiError, Code, text};

use crate::apply::{Applied, Tx, reason};
use crate::conflicts::{Intent, check_free};
use crate::event_kind;
use crate::fields::invalid;
use crate::levels::WITHDRAWN_SHUTDOWNS;
use crate::limits::WITHDRAWN_SHUTDOWN_MS;
use crate::reasons::stored;
use crate::scheduling::placement::check_next_run;
use crate::state::{State, host_of, occupies, spec_of};

impl Tx<'_> {
    pub(crate) fn restart_vm(&mut self, asked: &RestartVmRequest) -> Applied {
        let name = &asked.name;
        if asked.force && asked.force_after_ms != 0 {
            let message = format!(
                "force_after_ms is {}, but a forced restart does not wait for the guest: omit one of the two",
                asked.force_after_ms
            );
            return Err(invalid("force_after_ms", message));
        }
        let vm = self.known_vm("name", name)?;
        check_restartable(self.state, vm)?;
        match vm.state() {
            VmState::Starting | VmState::Running | VmState::Paused => {}
            // Starts a failed VM. VMs in the other states are already waiting for their next run.
            _ => return self.start_vm(&StartVm { name: name.clone() }),
        }
        check_next_run(self.state, spec_of(vm), host_of(vm)).map_err(|fault| {
            let message = text![name, " keeps running, because it could not start again: ", &fault];
            ApiError::typed(fault.code, message).field("name")
        })?;
        // A second request without a timeout keeps the timeout of the first request.
        let force_after_ms = match asked.force_after_ms {
            0 if vm.restarting => vm.force_after_ms,
            given => given,
        };
        if self.state.feature_level >= WITHDRAWN_SHUTDOWNS && (asked.force_after_ms != 0 || !vm.restarting) {
            self.vm_mut(name).restart_force_after_ms = Some(asked.force_after_ms);
        }
        let kind = if asked.force { "forced restart" } else { "restart" };
        let message = format!("{} requested a {kind} of {name}", self.caller);
        self.vm_event(event_kind!("vm.restarting"), name, message);
        self.vm_mut(name).restarting = true;
        if asked.force {
            self.force_restart(name);
        } else {
            self.press_power_button(name, force_after_ms);
        }
        Ok(self.vm_response(name, true))
    }

    /// Ends the run of a restarting VM without waiting for its guest.
    pub(crate) fn force_restart(&mut self, name: &str) {
        self.vm_mut(name).shutdown = 0;
        self.end_run(name);
    }

    /// Whether a power-off of the guest would count as its answer to a withdrawn shutdown.
    pub(super) fn may_obey_withdrawn_shutdown(&self, name: &str) -> bool {
        let may_obey = |vm: &Vm| {
            vm.desired_running
                && vm.shutdown == 0
                && vm.shutdown_withdrawn_ms != 0
                && self.now_ms.saturating_sub(vm.shutdown_withdrawn_ms) < WITHDRAWN_SHUTDOWN_MS
        };
        // During a cluster shutdown, the VM waits for its end anyway.
        self.state.shutdown().is_none() && self.state.vm(name).is_some_and(may_obey)
    }
}

/// Withdraws the VM's pending shutdown, if it has one. Only from [`WITHDRAWN_SHUTDOWNS`] on.
pub(crate) fn withdraw_shutdown(vm: &mut Vm, now_ms: u64) {
    if vm.shutdown != 0 {
        // The request of an adopted run has not been counted.
        vm.shutdowns = vm.shutdowns.max(vm.shutdown);
        (vm.shutdown, vm.force_after_ms, vm.changed_ms) = (0, 0, now_ms);
        vm.shutdown_withdrawn_ms = now_ms;
    }
}

/// Rejects the restart of a stopped or held VM, which needs `StartVm`. Restarts therefore need no admission control.
pub(super) fn check_restartable(state: &State, vm: &Vm) -> Result<(), ApiError> {
    check_free(Intent::Restart, "name", vm)?;
    let name = &spec_of(vm).name;
    let (code, message) = if !vm.desired_running {
        let host = host_of(vm);
        let drain = state.host(host).and_then(|host| host.drain.as_ref());
        let mut entries = drain.into_iter().flat_map(|drain| &drain.vms);
        let is_drained = entries.any(|entry| entry.vm == *name && entry.stopped);
        let message = match occupies(vm) {
            // The drain would repeat a shutdown that a start withdraws.
            true if is_drained => format!(
                "{name} is shutting down for the drain of {host}, and starts again afterwards; to keep it running, abort the drain of {host}"
            ),
            true => format!(
                "{name} is shutting down; `ctl vm stop {name}` ends it now, `ctl vm start {name}` starts it"
            ),
            false => format!("{name} is stopped; start it with `ctl vm start {name}`"),
        };
        (Code::VmState, message)
    } else if vm.state() == VmState::Unknown {
        let message = format!(
            "{name} cannot be restarted while its host {} is lost; `ctl vm show {name}` says what it waits for",
            host_of(vm)
        );
        (Code::HostDown, message)
    } else if let Some(held) = vm.reason.as_ref().filter(|why| why.code == Code::Held.as_str()) {
        return Err(ApiError::typed(Code::Held, held).field("name"));
    } else {
        return Ok(());
    };
    Err(ApiError::new(code, message).field("name"))
}

/// Sets the VM's reason to describe its pending restart, if any. Any other reason takes precedence.
pub(crate) fn explain_restart(feature_level: u32, vm: &mut Vm) {
    let code = vm.reason.as_ref().map(|why| why.code.as_str());
    if code.is_some_and(|code| code != Code::Restarting.as_str()) {
        return;
    }
    vm.reason = vm.restarting.then(|| {
        let otherwise = match vm.force_after_ms {
            0 => format!("use `ctl vm restart {} --force`", spec_of(vm).name),
            ms => format!("the restart is forced after {} s", ms.div_ceil(1_000)),
        };
        let message =
            format!("waiting for the guest to shut down; if it ignores the power button, {otherwise}");
        stored(feature_level, reason(Code::Restarting, message))
    });
}
