//! VMMs that do not answer their agent.
//!
//! The report changes only the VM's reason. The process may still hold its disks and continue at any time, so the run lasts
//! until the agent reports the exit. The host's desired state repeats the reason, and the agent corrects it if a report was
//! lost or late.

use drover_proto::Code;
use drover_proto::v1::VmState;

use super::restarts::explain_restart;
use crate::apply::{Applied, Tx, reason};
use crate::event_kind;
use crate::levels::OWN_HOST_RESTARTS;
use crate::reasons::stored;
use crate::state::host_of;
use crate::vms::checks::{is_highly_available, is_unresponsive};

impl Tx<'_> {
    /// Applies an agent's report on whether the VM's current VMM responds.
    pub(super) fn on_liveness_report(&mut self, name: &str, unresponsive: bool) -> Applied {
        let level = self.state.feature_level;
        let vm = self.known_vm("vm", name)?;
        let is_active = matches!(vm.state(), VmState::Starting | VmState::Running | VmState::Paused);
        if !is_active || is_unresponsive(vm) == unresponsive {
            return Ok(self.vm_response(name, is_active));
        }
        let vmm = format!("the VMM of {name} on {}", host_of(vm));
        let remedy = match is_highly_available(vm) && !(vm.without_lease && level >= OWN_HOST_RESTARTS) {
            true => {
                "unless it recovers, it is killed, and the VM restarts once the process has exited".to_owned()
            }
            false => format!("check the host's storage, or kill it with `ctl vm restart {name} --force`"),
        };
        let (kind, message) = match unresponsive {
            true => (
                event_kind!("vm.unresponsive"),
                format!("{vmm} does not answer; {remedy}"),
            ),
            false => (event_kind!("vm.responsive"), format!("{vmm} answers again")),
        };
        let vm = self.vm_mut(name);
        vm.reason = unresponsive.then(|| stored(level, reason(Code::VmmUnresponsive, message.clone())));
        explain_restart(level, vm);
        self.vm_event(kind, name, message);
        Ok(self.vm_response(name, true))
    }
}
