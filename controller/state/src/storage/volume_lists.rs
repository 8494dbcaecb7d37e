//! Volumes as clients see them: with their VMs, and with the reason why an import or a move waits.

use drover_proto::v1::{StepState, Volume};

use crate::state::{State, is_importing, spec_of};
use crate::storage::local_pools::unavailable_reason;
use crate::storage::volume_moves::group_of;

impl State {
    /// All volumes, sorted by name, with the VMs that use them.
    pub fn volumes_with_users(&self) -> Vec<Volume> {
        self.volumes_after("").collect()
    }

    /// The volumes whose names sort after `name`, with the VMs that use them.
    pub fn volumes_after(&self, name: &str) -> impl Iterator<Item = Volume> + use<'_> {
        self.volumes
            .after(name.to_owned())
            .map(|volume| self.with_users(volume))
    }

    /// A copy of the volume with the VMs that use it, and with the reason why its import or move waits.
    pub fn with_users(&self, volume: &Volume) -> Volume {
        let users = self.vms_with_volume(&volume.name);
        // The operation step of a move group refers to the group's first volume.
        let first = group_of(volume).and_then(|group| self.volume(group.volumes.first()?));
        let moving = first.unwrap_or(volume).moving.as_ref();
        let new_content = moving.map(|moving| moving.content_id);
        let new_content = new_content.or(volume.importing.then_some(volume.content_id));
        let operation = new_content.map(|content| {
            self.operation_with(&format!("volume/{}", volume.name), |step| {
                step.number == content && step.state() == StepState::Running
            })
        });
        Volume {
            operation: operation.unwrap_or_default(),
            vms: users.map(|vm| spec_of(vm).name.clone()).collect(),
            pending_reason: (self.move_pending_reason(volume))
                .or_else(|| self.growth_pending_reason(volume))
                .unwrap_or_else(|| self.import_pending_reason(volume)),
            unavailable_reason: unavailable_reason(self, &volume.pool)
                .filter(|_| !volume.unplaced)
                .unwrap_or_default(),
            ..volume.clone()
        }
    }

    /// Why an import waits for a host; empty if it does not.
    pub(crate) fn import_pending_reason(&self, volume: &Volume) -> String {
        if !is_importing(volume) || self.import_host(volume).is_some() {
            return String::new();
        }
        format!(
            "no host that is up has pool {} and the original image {}",
            volume.pool, volume.image
        )
    }
}
