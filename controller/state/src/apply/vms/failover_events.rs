//! The event `vm.no_failover`, which tells the owner of a highly available VM that it depends on one host.

use drover_proto::text;
use drover_proto::text::Text;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{Command, RestartPolicy};

use crate::apply::{Applied, Effect, Tx};
use crate::event_kind;
use crate::levels::LOCAL_POOLS;
use crate::notifications::EventKind;
use crate::scheduling::failover::{Candidates, local_volumes, obstacle};
use crate::state::spec_of;

const NO_FAILOVER: EventKind = event_kind!("vm.no_failover");

/// The VM whose host requirements the command may change.
fn changed_vm(kind: &Kind) -> Option<&str> {
    match kind {
        Kind::AttachDisk(of) => Some(&of.vm),
        Kind::AttachNic(of) => Some(&of.vm),
        Kind::ChangeVm(of) => Some(&of.vm),
        Kind::UpdateVm(of) => Some(&of.vm),
        Kind::SetVmAvailability(of) => Some(&of.vm),
        Kind::CreateVm(of) => of.spec.as_ref().map(|spec| spec.name.as_str()),
        _ => None,
    }
}

impl Tx<'_> {
    /// Applies the command, and emits `vm.no_failover` if the command makes failover of its VM impossible.
    pub(crate) fn with_failover_event(&mut self, command: &Command) -> Applied {
        let watched = command.kind.as_ref().and_then(changed_vm);
        let watched = watched
            .filter(|name| self.state.feature_level >= LOCAL_POOLS && self.lasting_obstacle(name).is_none());
        let response = self.with_operations(command)?;
        let is_told =
            |effect: &Effect| matches!(effect, Effect::Event(event) if event.kind == NO_FAILOVER.name());
        if let Some(name) = watched
            && !self.effects.iter().any(is_told)
            && let Some(why) = self.lasting_obstacle(name)
        {
            self.vm_event(NO_FAILOVER, name, text![name, " cannot fail over: ", why]);
        }
        Ok(response)
    }

    fn lasting_obstacle(&self, name: &str) -> Option<Text> {
        obstacle(
            self.state,
            self.state.vm(name)?,
            Candidates::Registered,
            &mut Vec::new(),
        )
    }

    /// Emits `vm.no_failover` if the VM has volumes that only one host can access.
    pub(crate) fn note_local_disks(&mut self, name: &str) {
        let spec = self.state.vm(name).map(spec_of);
        let spec = spec.filter(|spec| spec.restart() == RestartPolicy::OnFailure);
        let Some(why) = spec.and_then(|spec| local_volumes(self.state, spec)) else {
            return;
        };
        self.vm_event(NO_FAILOVER, name, text![name, " cannot fail over: ", why]);
    }

    /// Calls [`Self::note_local_disks`] for each VM that uses the moved volume.
    pub(crate) fn note_moved_volume(&mut self, volume: &str) {
        if self.state.feature_level < LOCAL_POOLS {
            return;
        }
        let vms = self.state.vms_with_volume(volume);
        let names: Vec<String> = vms.map(|vm| spec_of(vm).name.clone()).collect();
        for name in names {
            self.note_local_disks(&name);
        }
    }
}
