//! What holds a drain up besides its stuck VMs, and what has become of the guests that it has shut down. Both are derived
//! for each read, so they are named as soon as they are true.

use drover_proto::text::Text;
use drover_proto::v1::{Drain, DrainPhase, DrainedVm, Host, Reason, Vm, VmState};
use drover_proto::{Code, text};

use crate::conflicts::{Intent, check_free};
use crate::hosts::host_name;
use crate::scheduling::cordons::is_rebooting;
use crate::scheduling::drain_attempts::Attempts;
use crate::state::{State, occupies, spec_of};
use crate::vms::checks::{has_reason, may_restart, stays_running};

/// Maximum number of reasons in `Drain.waits`.
const WAITS_MAX: usize = 16;
/// Number of automatic restarts after which a VM that has failed again counts as not running.
const RESTARTS_AWAITED: u32 = 2;

/// The host's drain with the fields that are filled in on reads.
pub fn shown_drain(state: &State, host: &Host) -> Option<Drain> {
    let (name, mut drain) = (host_name(host), host.drain.clone()?);
    if drain.phase() == DrainPhase::Moving {
        drain.waits = waits(state, name, &drain);
    }
    for entry in drain.vms.iter_mut().filter(|entry| is_restarting(entry)) {
        entry.reason = state.vm(&entry.vm).and_then(|vm| why_off(state, vm));
    }
    Some(drain)
}

/// Why the VMs of the host that are not stuck have not begun to migrate.
pub(crate) fn waits(state: &State, host: &str, drain: &Drain) -> Vec<Reason> {
    let attempts = Attempts::new(state, host, drain.started_ms);
    let is_stuck = |vm: &Vm| {
        let mut entries = drain.vms.iter();
        entries.any(|entry| entry.vm == spec_of(vm).name && entry.reason.is_some() && !entry.stopped)
    };
    let waiting = (state.vms_on(host))
        .filter(|vm| occupies(vm) || is_rebooting(state, vm, host))
        .filter(|vm| vm.migration.is_empty() && !is_stuck(vm));
    let waits = waiting.filter_map(|vm| wait_of(state, vm, &attempts));
    waits.take(WAITS_MAX).collect()
}

/// Whether the drain has started the guest again that it shut down, and the VM does not run yet.
pub(crate) fn is_restarting(entry: &DrainedVm) -> bool {
    entry.was_stopped && entry.to.is_empty()
}

/// Why a VM that should run will not do so soon.
pub(crate) fn why_off(state: &State, vm: &Vm) -> Option<Reason> {
    let is_off = match vm.state() {
        VmState::Pending => has_reason(vm, Code::NoHostFits) || has_reason(vm, Code::Held),
        VmState::Failed => !may_restart(state, vm) || vm.restarts >= RESTARTS_AWAITED,
        _ => false,
    };
    vm.reason.clone().filter(|_| is_off)
}

fn wait_of(state: &State, vm: &Vm, attempts: &Attempts<'_>) -> Option<Reason> {
    let name = spec_of(vm).name.as_str();
    let cause = (vm.reason.as_ref()).map_or_else(Text::default, |why| text![" (", why, ")"]);
    let stop = format!("`ctl vm stop {name}` ends it now");
    let message = match vm.state() {
        VmState::Running if stays_running(state, vm) => {
            if let Err(fault) = check_free(Intent::Migrate, "", vm) {
                return Some(fault.into());
            }
            let last = *attempts.of(name).first()?;
            let why = last.reason.as_ref()?;
            let failure = format!("migration {} of {name} to {} has failed", last.id, last.to);
            return Some(text![failure, ", and the drain tries again: ", why].into_reason(&why.code));
        }
        VmState::Running if vm.force_after_ms == 0 => {
            text![
                name,
                " has not obeyed its shutdown yet; `ctl vm start ",
                name,
                "` lets it migrate, and ",
                stop
            ]
        }
        VmState::Running => {
            let limit_s = vm.force_after_ms.div_ceil(1_000);
            format!("{name} is shutting down, and is forced off after {limit_s} s; {stop}").into()
        }
        VmState::Paused => text![
            name,
            " is paused",
            cause,
            ", and migrates once it runs again; ",
            stop
        ],
        VmState::Stopping | VmState::Unknown => {
            text![
                name,
                " waits for a report of its host",
                cause,
                "; see `ctl vm show ",
                name,
                "`"
            ]
        }
        _ => text![name, " is starting", cause, ", and migrates once it runs; ", stop],
    };
    Some(message.into_reason(Code::VmState.as_str()))
}
