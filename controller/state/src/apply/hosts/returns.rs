//! The VMs that return to a host after its maintenance.
//!
//! A drain lists each VM that it has moved away. Several drains can list one VM, if its new host is drained too. The entries'
//! epochs then order the hosts, and the earliest one is the VM's home. From [`LATER_DECISIONS`] on:
//!
//! | when the VM | it no longer returns to |
//! | --- | --- |
//! | runs on a host that lists it | that host, and the hosts that it has left later |
//! | is moved by a user, unless that helps a drain of its host | any host |
//! | is pinned | any other host |

use drover_proto::Code;
use drover_proto::v1::{DrainPhase, DrainedVm, Migration};

use crate::apply::{Tx, reason};
use crate::event_kind;
use crate::hosts::{drain_phase, host_name};
use crate::levels::{DRAINS_YIELD, LATER_DECISIONS};
use crate::scheduling::drain_waits::is_restarting;
use crate::state::{State, epoch_of, host_of};
use crate::storage::local_pools::pool_owner;

impl State {
    /// The hosts whose drains have an entry for the VM that `is_wanted`, given the host's name and the entry.
    pub(super) fn drains_listing(
        &self,
        vm: &str,
        is_wanted: impl Fn(&str, &DrainedVm) -> bool,
    ) -> Vec<String> {
        let lists = |name: &&str| {
            self.drained_vm(name, vm)
                .is_some_and(|entry| is_wanted(name, entry))
        };
        let hosts = self.hosts_with_drains().map(host_name);
        hosts.filter(lists).map(str::to_owned).collect()
    }

    fn drained_vm(&self, host: &str, vm: &str) -> Option<&DrainedVm> {
        let drain = self.host(host)?.drain.as_ref()?;
        drain.vms.iter().find(|entry| entry.vm == vm)
    }

    fn drain_phase_of(&self, host: &str) -> DrainPhase {
        self.host(host).map_or(DrainPhase::Unspecified, drain_phase)
    }
}

/// Whether the entry is that of a VM that has left its host, or has been started again to do so.
fn has_left(entry: &DrainedVm) -> bool {
    !entry.to.is_empty() || entry.was_stopped
}

impl Tx<'_> {
    /// Updates the drains after the migration's hand-over.
    pub(crate) fn on_hand_over(&mut self, migration: &Migration) {
        let Migration { vm, from, to, .. } = migration;
        let orders_returns = self.state.feature_level >= LATER_DECISIONS;
        let is_by_user = orders_returns && migration.requested_by.starts_with("user/");
        if from == to {
            let mut disks = migration.disks.iter();
            if is_by_user && disks.any(|disk| pool_owner(self.state, &disk.to_pool).is_some()) {
                self.cancel_returns(vm, "");
            }
            return;
        }
        let is_draining = matches!(
            self.state.drain_phase_of(from),
            DrainPhase::Moving | DrainPhase::Aborted | DrainPhase::Failed
        );
        if is_by_user && !(is_draining && migration.source_cordoned) {
            self.cancel_returns(vm, "");
            return self.remove_drained_vm(from, vm);
        }
        if is_draining {
            let entry = self.drained_vm_mut(from, vm);
            (entry.reason, entry.since_ms) = (None, 0);
            to.clone_into(&mut entry.to);
            entry.epoch = if orders_returns { migration.epoch } else { 0 };
        }
        self.on_arrival(vm, to);
        if self.state.drain_phase_of(to) == DrainPhase::Returning {
            self.remove_drained_vm(to, vm);
        }
    }

    /// Updates the drains after a new run of the VM has begun to execute on its host.
    pub(crate) fn on_new_run(&mut self, name: &str) {
        let Some(vm) = self.state.vm(name) else { return };
        let (host, epoch) = (host_of(vm).to_owned(), epoch_of(vm));
        for drained in self.state.drains_listing(name, |_, entry| is_restarting(entry)) {
            let entry = self.drained_vm_mut(&drained, name);
            (entry.to, entry.epoch) = (host.clone(), epoch);
        }
        self.on_arrival(name, &host);
    }

    /// Ends the VM's return to `host`, on which it runs, and to the hosts that it has left later.
    fn on_arrival(&mut self, vm: &str, host: &str) {
        let own = self
            .state
            .drained_vm(host, vm)
            .filter(|own| has_left(own) && !own.stopped);
        let Some(epoch) = own.map(|own| own.epoch) else {
            return;
        };
        if self.state.feature_level < LATER_DECISIONS {
            return;
        }
        let is_over = |name: &str, entry: &DrainedVm| name == host || (entry.epoch > epoch && !entry.stopped);
        for name in self.state.drains_listing(vm, is_over) {
            self.remove_drained_vm(&name, vm);
        }
    }

    /// Lets the VM return to no host except `kept`, because a user has decided where it belongs.
    pub(crate) fn cancel_returns(&mut self, vm: &str, kept: &str) {
        if self.state.feature_level < LATER_DECISIONS {
            return;
        }
        self.forget_displaced_vm(vm);
        let is_cancelled = |name: &str, entry: &DrainedVm| name != kept && has_left(entry) && !entry.stopped;
        for name in self.state.drains_listing(vm, is_cancelled) {
            let active = self
                .state
                .vm(vm)
                .and_then(|vm| self.state.migration(&vm.migration));
            if active.is_some_and(|active| active.to == name && active.requested_by == "leader") {
                let message = format!("{vm} no longer returns to {name}");
                self.abort_uncommitted(vm, reason(Code::Cancelled, message));
            }
            self.remove_drained_vm(&name, vm);
        }
    }

    /// Removes a deleted VM from all drains, so that they leave a new VM of this name alone.
    pub(crate) fn forget_in_drains(&mut self, vm: &str) {
        if self.state.feature_level < DRAINS_YIELD {
            return;
        }
        for name in self.state.drains_listing(vm, |_, _| true) {
            self.remove_drained_vm(&name, vm);
        }
        self.forget_maintained_vm(vm);
    }

    /// Removes the VM from the host's drain. The return of a host's VMs ends with the last one.
    pub(super) fn remove_drained_vm(&mut self, name: &str, vm: &str) {
        let Some(host) = self.state.hosts.get_mut(name) else {
            return;
        };
        let Some(drain) = &mut host.drain else { return };
        drain.vms.retain(|entry| entry.vm != vm);
        if drain.vms.is_empty() && drain.phase() == DrainPhase::Returning {
            host.drain = None;
            let message = format!("all VMs that return to {name} are back");
            self.host_event(event_kind!("host.returned"), name, message);
        }
    }
}
