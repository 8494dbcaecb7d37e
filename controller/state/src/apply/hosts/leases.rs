//! VMs without a lease: those that are never restarted, or only on their own host. They keep running without the controllers.
//!
//! ```text
//!   host lost ── with a lease: the VM has stopped ─────────────────────────> the next run may begin
//!            └── without a lease: may still run ── host answers ───────────> continues, or its agent reports the end
//!                                               ├─ host rebooted ──────────> the run is over
//!                                               └─ confirmed off by a user ─> the next run may begin
//! ```
//!
//! Only the agent installation that started a run can report about it. A reinstalled agent, or another machine, knows
//! nothing of it.

use drover_proto::v1::{ConfirmHostOffRequest, RestartPolicy, Vm, VmState};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx, reason};
use crate::event_kind;
use crate::levels::{CONFIRMED_OFF, FAILOVER, LOST_SHUTDOWNS, OWN_HOST_RESTARTS, RESTORED_LEASES};
use crate::state::{State, host_of, occupies, spec_of};

impl Tx<'_> {
    /// Decides whether the run that was just placed needs a lease.
    pub(crate) fn update_lease(&mut self, name: &str) {
        let vm = self.vm_mut(name);
        let (host, left_alone) = (host_of(vm).to_owned(), vm.left_alone);
        // Agents that report no installation always need a lease.
        let installation = Some(self.state.installation_of(&host)).filter(|id| left_alone && !id.is_empty());
        let installation = installation.map(str::to_owned);
        let vm = self.vm_mut(name);
        vm.without_lease = installation.is_some();
        if let Some(placement) = vm.placement.as_mut() {
            placement.installation = installation.unwrap_or_default();
        }
    }

    /// Treats an adopted run as having no lease, regardless of the policy, until its VMM reports a lease.
    pub(crate) fn assume_without_lease(&mut self, name: &str) {
        // A VMM ignores lease revisions below the highest it has seen, which may be newer than the backup. So each
        // cluster restore starts from a higher base, leaving about a million revisions for policy changes.
        let floor = match self.state.feature_level >= RESTORED_LEASES {
            true => u64::from(self.state.lineage().restores) << 20,
            false => 0,
        };
        let vm = self.vm_mut(name);
        vm.lease_revision = floor.max(vm.lease_revision + 1);
        let host = host_of(vm).to_owned();
        let installation = self.state.installation_of(&host).to_owned();
        let vm = self.vm_mut(name);
        vm.without_lease = !installation.is_empty();
        if let Some(placement) = vm.placement.as_mut() {
            placement.installation = installation;
        }
    }

    /// Lets the host's eligible VMs run without a lease, once its agent reports an installation id.
    pub(super) fn on_installation_reported(&mut self, host: &str) {
        for name in self.vms_on(host) {
            let vm = self.vm_mut(&name);
            if vm.left_alone && runs(vm) {
                self.update_lease(&name);
            }
        }
    }

    /// Sets whether the VM should run without a lease. A VM without a lease stays marked so until its VMM reports a lease.
    pub(crate) fn leave_alone(&mut self, name: &str, left_alone: bool) {
        let vm = self.vm_mut(name);
        if vm.left_alone == left_alone {
            return;
        }
        vm.left_alone = left_alone;
        vm.lease_revision += 1;
        if left_alone && runs(vm) {
            self.update_lease(name);
        }
    }

    /// Handles a VMM's confirmation that it enforces a lease. `revision` must match `Vm.lease_revision`.
    pub(crate) fn on_lease_report(&mut self, name: &str, revision: u64) {
        let vm = self.vm_mut(name);
        if revision == 0 || revision != vm.lease_revision || vm.left_alone || !vm.without_lease {
            return;
        }
        vm.without_lease = false;
        if let Some(placement) = vm.placement.as_mut() {
            placement.installation.clear();
        }
        self.vm_event(
            event_kind!("vm.leased"),
            name,
            format!("{name} now has a lease: it starts on another host if its own is lost"),
        );
    }

    pub(crate) fn confirm_host_off(&mut self, confirm: &ConfirmHostOffRequest) -> Applied {
        let host = &confirm.name;
        let known = self.known_host("name", host)?;
        if known.is_heard_by_witnesses() {
            let message = format!(
                "{host} is not off, because witnesses hear it; `ctl host fence {host}` makes it go down safely"
            );
            return Err(ApiError::new(Code::HeardByWitnesses, message).field("name"));
        }
        let is_up = known.is_reachable();
        if is_up && self.unreachable_vms_on(host).is_empty() {
            let message = format!("{host} is up: only a host that is down can be confirmed off");
            return Err(ApiError::new(Code::HostUp, message).field("name"));
        }
        let caller = self.caller;
        self.set_down_if_unreachable(host);
        self.on_host_off(host, caller);
        for name in self.unreachable_vms_on(host) {
            self.release_lost_run(&name, host, caller);
        }
        Ok(self.host_response(host))
    }

    /// The host's VMs whose agent is unreachable.
    pub(crate) fn unreachable_vms_on(&self, host: &str) -> Vec<String> {
        let is_lost = |name: &String| {
            let vm = self.state.vm(name);
            vm.is_some_and(|vm| occupies(vm) && !self.state.agent_is_reachable(vm))
        };
        let mut vms = self.vms_on(host);
        vms.retain(is_lost);
        vms
    }

    /// Handles the confirmation by `who` that the host is powered off and runs no VMs.
    pub(crate) fn on_host_off(&mut self, host: &str, who: &str) {
        let message = format!("{who} confirmed that {host} is off: nothing runs there");
        self.host_event(event_kind!("host.confirmed_off"), host, message);
        let is_recorded = self.state.feature_level >= CONFIRMED_OFF && !self.state.host_is_up(host);
        if is_recorded && let Some(known) = self.state.hosts.get_mut(host) {
            known.confirmed_off = true;
        }
        self.end_post_copy_sources(host);
        self.stop_awaiting_host(host);
        self.end_stray_runs(host, |_| true);
        self.release_repositories(host);
    }

    /// Ends a run that was lost with its host, which is off according to `who`.
    pub(crate) fn release_lost_run(&mut self, name: &str, host: &str, who: &str) {
        if self.end_lost_run(name, format!("{host} is off, confirmed by {who}")) {
            let message = format!("{name} was interrupted: {host} is off");
            self.vm_event(event_kind!("vm.interrupted"), name, message);
            let message = format!("{name} may start on another host: {host} is off");
            self.vm_event(event_kind!("vm.pending"), name, message);
        }
    }

    /// Ends a run without its agent's report. Returns whether the VM fails over, and false if it was stopping anyway.
    pub(super) fn end_lost_run(&mut self, name: &str, because: String) -> bool {
        let ends_shutdowns = self.state.feature_level >= LOST_SHUTDOWNS;
        let vm = self.vm_mut(name);
        if vm.state() == VmState::Stopping || (ends_shutdowns && !vm.desired_running) {
            self.finish_run(name, &because);
            return false;
        }
        let why = reason(Code::HostDown, format!("{name} is restarted: {because}"));
        self.end_run_tasks(name, because, &why);
        self.set_vm_state(name, VmState::Pending, Some(why));
        true
    }
}

fn runs(vm: &Vm) -> bool {
    matches!(vm.state(), VmState::Starting | VmState::Running | VmState::Paused)
}

/// Whether this policy alone makes a new VM run without a lease. `own_host` adds the other reasons.
pub(crate) fn is_left_alone(state: &State, restart: RestartPolicy) -> bool {
    state.feature_level >= FAILOVER && !restart.restarts()
}

/// Whether the VM's policy has ruled out a failover. A VM that restarts only on its own host may have had a lease earlier.
pub(crate) fn never_fails_over(vm: &Vm) -> bool {
    vm.left_alone && !spec_of(vm).restart().restarts()
}

/// Refuses to restore a VM in place while it may still be running on a lost host, and names the way out.
pub(crate) fn check_run_not_lost(state: &State, vm: &Vm) -> Result<(), ApiError> {
    let is_lost = occupies(vm) && vm.without_lease && !state.agent_is_reachable(vm);
    if state.feature_level < OWN_HOST_RESTARTS || !is_lost {
        return Ok(());
    }
    let (name, host) = (&spec_of(vm).name, host_of(vm));
    let message = format!(
        "{name} has no lease, and may still be running on {host}, which is lost. To restore it in place, run `ctl vm stop {name} --no-wait`, make sure that {host} is off, and run `ctl host confirm-off {host}`; or restore it as a new VM with `--as NAME`"
    );
    Err(ApiError::new(Code::VmState, message).field("vm"))
}

/// Explains why the VM waits for its lost host.
pub(crate) fn host_lost_message(vm: &Vm) -> String {
    let (name, host) = (&spec_of(vm).name, host_of(vm));
    format!(
        "{host} is lost, and {name} may still be running there, because it has no lease. It waits until {host} is back or you confirm that it is off: ctl host confirm-off {host}"
    )
}
