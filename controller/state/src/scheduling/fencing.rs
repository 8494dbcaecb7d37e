//! Decides whether the VMs of a lost host require a power cut through its BMC, and how soon.
//!
//! | VM | after the host is declared down | waits for the BMC |
//! | --- | --- | --- |
//! | with a lease, writes only to Ceph or to nothing | is frozen; its next run blocklists the old writer | no |
//! | with a lease, writes to a folder or to NBD | is frozen, but the host may still complete a write | yes |
//! | without a lease | may be healthy: perhaps only the agent is silent | yes |
//!
//! A power cut ends all guests of the host. So it is immediate only if a VM of row 2 benefits and the host has no VM of
//! row 3. All guests of an unreachable host belong to row 3, because their leases may be valid.

use drover_proto::v1::{Host, HostState, RunId, Vm, VmState};
use drover_proto::{ApiError, Code};

use crate::levels::SELECTIVE_FENCING;
use crate::scheduling::affinity::are_together;
use crate::scheduling::placement::select_host;
use crate::scheduling::start_queue::fit_together;
use crate::state::{State, epoch_of, host_of, is_committed, occupies, spec_of};
use crate::storage::snapshots::start_purpose;
use crate::vms::checks::{has_reason, is_highly_available, priority_rank};
use crate::vms::lost_runs::{awaits_power_cut, relies_on_bmc};

/// How long a lost host has to return before a [`PowerCut::Delayed`], in ms. Enough for a slow restart of its agent.
pub const POWER_CUT_DELAY_MS: u64 = 60_000;

/// When a lost host must be switched off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerCut {
    /// Switch the host off immediately.
    Prompt,
    /// Switch the host off after [`POWER_CUT_DELAY_MS`].
    Delayed,
}

/// Decides whether the power cut of host `name`, scheduled at `since_ms`, is immediate or delayed.
///
/// # Errors
/// - `host_up`: the switch-off is no longer scheduled.
/// - `host_down`: the switch-off waits for the end of a grace period or of a cluster shutdown.
/// - `cancelled`: no VM needs the switch-off any more.
/// - `bmc_failed`: most hosts are down or unreachable, so the controllers are probably the ones that are cut off.
pub fn power_cut(state: &State, name: &str, since_ms: u64) -> Result<PowerCut, ApiError> {
    let refused = |code, message: String| Err(ApiError::new(code, message).field("host"));
    let host = state.host(name).filter(|host| is_lost(host));
    let bmc = host.and_then(|host| host.bmc.as_ref());
    let Some(bmc) = bmc.filter(|bmc| since_ms > 0 && bmc.switching_off_ms == since_ms) else {
        return refused(Code::HostUp, format!("{name} need not be switched off any more"));
    };
    if bmc.ordered {
        return Ok(PowerCut::Prompt);
    }
    if state.grace_period().is_some() {
        let message = format!("most hosts were lost together: {name} may return during the grace period");
        return refused(Code::HostDown, message);
    }
    if state.shutdown().is_some() {
        return refused(
            Code::HostDown,
            format!("{name} is not switched off during a cluster shutdown"),
        );
    }
    if !is_needed(state, name) {
        return refused(Code::Cancelled, format!("no VM needs {name} to be switched off"));
    }
    let unreachable = state.hosts().filter(|host| host.unreachable.is_some()).count();
    let (lost, all) = (state.hosts_down() + unreachable, state.hosts.len());
    if lost * 2 > all {
        let message = format!(
            "{lost} of {all} hosts are lost: this may be a network failure, and their VMs may still be running"
        );
        return refused(Code::BmcFailed, message);
    }
    // A stopped VM also benefits from a prompt power cut, because its user is waiting for the power state "off".
    let gains = |vm: &Vm| {
        !occupies(vm)
            || is_highly_available(vm) && select_host(state, spec_of(vm), start_purpose(state, vm)).is_ok()
    };
    let is_prompt = !may_run_guests(state, name)
        && state
            .vms_on(name)
            .any(|vm| awaits_power_cut(state, vm) && gains(vm));
    Ok(if is_prompt {
        PowerCut::Prompt
    } else {
        PowerCut::Delayed
    })
}

/// Whether a BMC may switch the host off: it is down, or its state is unknown for lack of witnesses.
pub(crate) fn is_lost(host: &Host) -> bool {
    host.state() == HostState::Down || host.lacks_witnesses()
}

/// Whether a VM still needs the power cut. Includes VMs that fit no other host: a hung host may need the restart.
pub(crate) fn is_needed(state: &State, host: &str) -> bool {
    state.feature_level < SELECTIVE_FENCING
        || state
            .vms_on(host)
            .any(|vm| occupies(vm) || awaits_power_cut(state, vm))
}

fn may_run_guests(state: &State, host: &str) -> bool {
    let is_unreachable = state.host(host).is_some_and(|host| host.unreachable.is_some());
    is_unreachable || state.vms_on(host).any(|vm| occupies(vm) && vm.without_lease)
}

/// The status message for a lost VM with a lease, if the VM is waiting for the BMC.
pub(crate) fn explain_wait(state: &State, vm: &Vm) -> Option<String> {
    if state.feature_level < SELECTIVE_FENCING || !is_highly_available(vm) || !awaits_power_cut(state, vm) {
        return None;
    }
    let host = host_of(vm);
    let delay = match may_run_guests(state, host) {
        true => format!(
            ", which waits {} s because guests without a lease may still run there",
            POWER_CUT_DELAY_MS / 1_000
        ),
        false => String::new(),
    };
    Some(format!(
        "{host} is down, and could still write to the VM's disks: the VM waits for its BMC to switch it off{delay}"
    ))
}

/// Which of the `expired` runs on an unreachable host end now: all that are stopping, and one VM or required affinity group.
/// A run that no other host can replace stays, because its guest continues with its memory when the agent returns.
pub fn runs_to_end(state: &State, host: &str, expired: &[RunId]) -> Vec<RunId> {
    if state.check_not_unreachable(host).is_ok() || state.grace_period().is_some() {
        return Vec::new();
    }
    let run_of = |vm: &Vm| RunId {
        vm: spec_of(vm).name.clone(),
        epoch: epoch_of(vm),
    };
    let (mut ending, others): (Vec<&Vm>, Vec<&Vm>) = state
        .vms_on(host)
        .filter(|vm| expired.contains(&run_of(vm)) && is_fenced_by_expiry(state, vm))
        .partition(|vm| vm.state() == VmState::Stopping || !vm.desired_running);
    // One group at a time: the room for an earlier one looks free until it is placed.
    let awaits_placement = |vm: &Vm| vm.state() == VmState::Pending && has_reason(vm, Code::HostDown);
    if !state.vms_on(host).any(awaits_placement) {
        ending.extend(first_group_that_fits(state, others));
    }
    ending.into_iter().map(run_of).collect()
}

/// Whether the expiry of its lease is enough to end the VM's run. A run that is still starting may have written already.
fn is_fenced_by_expiry(state: &State, vm: &Vm) -> bool {
    let may_be_handed_over = state
        .migration(&vm.migration)
        .is_some_and(|migration| !is_committed(migration));
    occupies(vm) && !(vm.without_lease || may_be_handed_over || relies_on_bmc(state, vm))
}

/// The highly available VM of the highest priority that fits another host, with those of `vms` that must share its host.
fn first_group_that_fits<'a>(state: &State, mut vms: Vec<&'a Vm>) -> Vec<&'a Vm> {
    vms.retain(|vm| is_highly_available(vm));
    vms.sort_by_key(|vm| priority_rank(vm));
    while !vms.is_empty() {
        let mut group = vec![vms.remove(0)];
        while let Some(at) = vms
            .iter()
            .position(|vm| group.iter().any(|member| are_together(member, vm)))
        {
            group.push(vms.remove(at));
        }
        if fit_together(state, group[0], &group[1..]) {
            return group;
        }
    }
    Vec::new()
}
