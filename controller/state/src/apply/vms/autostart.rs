//! The VMs of a host that has rebooted, for example after a power cut. The new boot proves that their runs are over, so even
//! VMs without a lease can start again. `start_queue` decides when and where.

use drover_proto::text;
use drover_proto::v1::{Reason, VmState};

use crate::apply::Tx;
use crate::event_kind;
use crate::levels::AUTOSTART;
use crate::vms::checks::{
    has_autostart, is_highly_available, is_permanent, may_restart, shuts_down_with_cluster,
};

impl Tx<'_> {
    /// Ends a run that the VM's host no longer reports, with the reason `why`.
    pub(crate) fn on_run_gone(&mut self, name: &str, why: Reason) {
        if self.state.feature_level < AUTOSTART {
            return self.run_failed(name, why);
        }
        self.forget_host_losses_after_long_run(name);
        let vm = self.vm_mut(name);
        if is_highly_available(vm) || !has_autostart(vm) {
            self.run_failed(name, why);
            self.shorten_backoff(name);
        } else if !self.block_if_suspect(name) {
            let why = self.stored(why);
            let with_cluster = shuts_down_with_cluster(self.state, name);
            let vm = self.vm_mut(name);
            if vm.desired_running && !vm.restarting && !with_cluster {
                let message = text![name, " was interrupted: ", &why];
                self.vm_event(event_kind!("vm.interrupted"), name, message);
            }
            self.finish_run(name, &why);
        }
        if let Some(vm) = self.state.vms.get_mut(name) {
            vm.ordered_start = vm.state() == VmState::Pending || vm.next_start_ms != 0;
        }
    }

    /// Whether the VM has failed in [`Self::on_run_gone`] and is waiting for its restart.
    pub(super) fn returns_after_reboot(&self, name: &str) -> bool {
        self.state.vm(name).is_some_and(|vm| {
            vm.state() == VmState::Failed
                && vm.ordered_start
                && may_restart(self.state, vm)
                && !vm.reason.as_ref().is_some_and(is_permanent)
        })
    }

    /// Keeps a VM's pending start after a host reboot if it has autostart but is no longer highly available.
    pub(super) fn keep_autostart(&mut self, name: &str) {
        let vm = self.vm_mut(name);
        if has_autostart(vm) && !is_highly_available(vm) {
            self.set_vm_state(name, VmState::Pending, None);
        }
    }
}
