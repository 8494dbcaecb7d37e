//! The steps of a cluster shutdown.
//!
//! ```text
//!   shutdown ──> STOPPING ── low, normal, then high priority ──> STOPPED ── hosts have rebooted ──> the VMs start again
//!                   ^                                               │       (or `StartCluster`, at any time)
//!                   └────────── a lost host returns with VMs ───────┘
//! ```
//!
//! The VMs keep `desired_running`, and wait as pending. So no list of them is needed, and a VM that a user stops in the
//! meantime stays stopped. The leader asks [`step_at`] whether to propose an entry, and `apply` asks again.

use drover_proto::v1::{ClusterShutdown, ShutdownPhase, Vm, VmState};
use drover_proto::{ApiError, Code};

use crate::state::{State, host_of, occupies, spec_of};
use crate::vms::checks::priority_rank;

/// Maximum number of guests that one log entry shuts down, so that it does not delay later entries.
pub(crate) const VMS_AT_ONCE_MAX: usize = 1_024;

/// A step of a cluster shutdown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Shut these VMs down.
    ShutDown(Vec<String>),
    /// Record this phase.
    Enter(ShutdownPhase),
    /// End the shutdown, and start the VMs again.
    Start,
}

/// The step that is due at `now_ms`, if any. `has_waited`: [`most_hosts_rebooted`] has been true for long enough.
pub fn step_at(state: &State, has_waited: bool, now_ms: u64) -> Option<Step> {
    let shutdown = state.shutdown()?;
    if most_hosts_rebooted(state) && (has_waited || rebooted_hosts(state) == state.host_count()) {
        return Some(Step::Start);
    }
    let running: Vec<&Vm> = state
        .vms()
        .filter(|vm| occupies(vm) && can_shut_down(state, vm))
        .collect();
    // Operations get as much time as a guest, because the machines may be running on a battery.
    let awaits_operations = shutdown.phase() == ShutdownPhase::Stopping
        && now_ms < shutdown.started_ms.saturating_add(shutdown.force_after_ms)
        && !state.copying_operations().is_empty();
    let phase = if running.is_empty() && !awaits_operations {
        ShutdownPhase::Stopped
    } else {
        ShutdownPhase::Stopping
    };
    if phase != shutdown.phase() {
        return Some(Step::Enter(phase));
    }
    // Skip stopping VMs: a VMM that is slow to exit must not delay the shutdown of higher-priority VMs.
    let guests = running.into_iter().filter(|vm| vm.state() != VmState::Stopping);
    let lowest = guests.clone().map(priority_rank).max()?;
    let is_asked = |vm: &Vm| vm.shutdown != 0 && (1..=shutdown.force_after_ms).contains(&vm.force_after_ms);
    let due: Vec<String> = guests
        .filter(|vm| priority_rank(vm) == lowest && !is_asked(vm))
        .take(VMS_AT_ONCE_MAX)
        .map(|vm| spec_of(vm).name.clone())
        .collect();
    (!due.is_empty()).then_some(Step::ShutDown(due))
}

/// Whether an agent can shut the VM down now. The cluster shutdown waits only for such VMs.
fn can_shut_down(state: &State, vm: &Vm) -> bool {
    state.host_is_reachable(host_of(vm)) && state.agent_has_run(vm)
}

/// Whether more than half of the hosts that are up have rebooted since the shutdown began.
pub fn most_hosts_rebooted(state: &State) -> bool {
    let rebooted = rebooted_hosts(state);
    rebooted > 0 && rebooted * 2 > state.hosts().filter(|host| host.is_reachable()).count()
}

fn rebooted_hosts(state: &State) -> usize {
    let rebooted = state
        .shutdown()
        .into_iter()
        .flat_map(|shutdown| &shutdown.rebooted_hosts);
    rebooted.filter(|host| state.host_is_reachable(host)).count()
}

/// The cluster shutdown with its counts of running and unreachable VMs and its operations, for display.
pub fn progress(state: &State) -> Option<ClusterShutdown> {
    let mut shutdown = state.shutdown()?.clone();
    shutdown.operations = state.copying_operations();
    for vm in state.vms().filter(|vm| occupies(vm)) {
        match can_shut_down(state, vm) {
            true => shutdown.vms_running += 1,
            false => shutdown.vms_unreachable += 1,
        }
    }
    Some(shutdown)
}

/// Returns an error during a cluster shutdown.
pub(crate) fn check_not_shut_down(state: &State) -> Result<(), ApiError> {
    let message = "the cluster is shut down until its hosts have rebooted; end the shutdown now with `ctl cluster start`";
    state
        .shutdown()
        .map_or(Ok(()), |_| Err(ApiError::new(Code::ClusterShutdown, message)))
}
