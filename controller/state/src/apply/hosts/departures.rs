//! Guests that are shut down because machines leave and the controllers' quorum ends. Their VMs start again afterwards.
//!
//! | guest | shut down by | starts again |
//! | --- | --- | --- |
//! | needs a lease, and its host loses its witnesses | `StopLeasedVms`, while a quorum is left | when the leaving host is declared down or unreachable, or reopened |
//! | any other | its own host, without the controllers | when that host reports it |
//!
//! An entry that declares the leaving host down or unreachable proves that there is a quorum again. It precedes every new boot.

use drover_proto::v1::{
    DrainPhase, Host, KeeperTerms, RestartPolicy, StopLeasedVms, Vm, VmState, VmmBuild, WitnessRef,
};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx};
use crate::event_kind;
use crate::hosts::cluster_shutdown::VMS_AT_ONCE_MAX;
use crate::hosts::drain_phase;
use crate::levels::DEPARTURES;
use crate::state::{State, host_of, occupies, spec_of};

impl State {
    /// The VMs whose guests would freeze without a quorum, and can be shut down in advance. Scans all VMs.
    pub fn vms_needing_quorum(&self) -> impl Iterator<Item = &Vm> {
        let needs_quorum = move |host: &Host| host.is_reachable() && !self.keeps_witnesses(host);
        self.vms().filter(move |vm| {
            occupies(vm) && can_freeze(vm) && self.host(host_of(vm)).is_some_and(needs_quorum)
        })
    }

    /// Whether a majority of the host's witnesses stays when the controllers and all drained hosts are switched off.
    fn keeps_witnesses(&self, host: &Host) -> bool {
        let stays = |witness: &&WitnessRef| {
            let host = self.host(&witness.name).filter(|_| !witness.is_controller);
            host.is_some_and(|host| host.is_reachable() && host.drain.is_none())
        };
        let has_majority =
            |terms: &KeeperTerms| terms.witnesses.iter().filter(stays).count() * 2 > terms.witnesses.len();
        !host.terms.is_empty() && host.terms.iter().all(has_majority)
    }
}

/// Whether the guest pauses without grants. VMMs before version 0.4.0 keep the lease of every VM with `on-failure`.
fn can_freeze(vm: &Vm) -> bool {
    let is_old = |vmm: &VmmBuild| {
        ["0.1.", "0.2.", "0.3."]
            .iter()
            .any(|old| vmm.version.starts_with(old))
    };
    let is_own_host = vm.left_alone && spec_of(vm).restart() == RestartPolicy::OnFailure;
    !vm.without_lease || is_own_host && vm.vmm.as_ref().is_some_and(is_old)
}

fn has_drain_ended(host: &Host) -> bool {
    matches!(drain_phase(host), DrainPhase::Empty | DrainPhase::Failed)
}

impl Tx<'_> {
    pub(crate) fn stop_leased_vms(&mut self, StopLeasedVms { host }: &StopLeasedVms) -> Applied {
        if !has_drain_ended(self.known_host("host", host)?) || !self.state.host_is_up(host) {
            let message = format!("{host} is not about to shut down: it must be up and drained");
            return Err(ApiError::new(Code::VmState, message).field("host"));
        }
        let running = self.state.vms_needing_quorum().filter(|vm| vm.desired_running);
        // Limit the shutdowns per command. The host repeats the command until all guests are shut down.
        let running = running.take(VMS_AT_ONCE_MAX);
        let names: Vec<String> = running.map(|vm| spec_of(vm).name.clone()).collect();
        if !names.is_empty() {
            let message = format!(
                "{host} is being switched off, which ends the controllers' quorum: highly available VMs are shut down until it is back"
            );
            self.host_event(event_kind!("host.ends_quorum"), host, message);
        }
        for name in names {
            // Ignore the error: the shutdown is rejected only for a VM that is being deleted.
            let _ = self.shut_down_for_drain(host, &name);
        }
        Ok(self.host_response(host))
    }

    /// Starts the VMs again that `StopLeasedVms` has shut down for this host.
    pub(super) fn end_departure(&mut self, host: &str) {
        if self.state.feature_level >= DEPARTURES && self.state.host(host).is_some_and(has_drain_ended) {
            self.restart_stopped_vms(host);
        }
    }

    /// Handles the end of a run whose guest was shut down by its host, as part of the host's own shutdown.
    pub(crate) fn on_host_left(&mut self, name: &str) -> Applied {
        let vm = self.known_vm("vm", name)?;
        // The host's new boot id usually arrives before this report, and has failed the run.
        let failed_by_reboot = vm.state() == VmState::Failed
            && (vm.reason.as_ref()).is_some_and(|why| why.code == Code::VmmDied.as_str());
        if occupies(vm) || failed_by_reboot {
            self.forget_host_losses(name);
            self.finish_run(name, "the guest was shut down with its host");
            if let Some(vm) = self.state.vms.get_mut(name) {
                vm.ordered_start = vm.state() == VmState::Pending;
            }
        }
        Ok(self.vm_response(name, true))
    }
}
