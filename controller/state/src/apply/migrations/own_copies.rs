//! A VM's private copy of a shared volume, created by a migration.
//!
//! ```text
//!   plan ─► the new volume is moving ─┬─ commit ─► the VM and its snapshots read it instead of the original
//!                                     └─ abort ──► it is deleted
//! ```
//!
//! Its record exists from the plan on, which reserves the name. The move keeps everybody else from using it.

use drover_proto::v1::{MovedDisk, Volume, VolumeMove};

use crate::apply::Tx;
use crate::event_kind;
use crate::migrations::own_copies::use_copy;
use crate::state::{snapshot_number, spec_of};
use crate::storage::snapshots::{is_unchanged, snapshot_spec};

/// Whether the volume is a copy whose migration has not been committed.
pub(crate) fn is_unfinished(volume: &Volume) -> bool {
    (volume.moving.as_ref()).is_some_and(|moving| !moving.copy_of.is_empty())
}

impl Tx<'_> {
    pub(super) fn begin_own_copy(&mut self, vm: &str, disk: &MovedDisk, migration: &str) {
        // The copy counts towards the team's quota only if the team itself requested the migration.
        let team = self.state.vm(vm).filter(|_| self.is_called_by_team());
        let mut copy = self.new_volume(Volume {
            name: disk.copy.clone(),
            pool: disk.to_pool.clone(),
            size_bytes: disk.size_bytes,
            initialized: true,
            kept_for: team.map(|vm| spec_of(vm).labels.clone()).unwrap_or_default(),
            ..Volume::default()
        });
        copy.moving = Some(VolumeMove {
            pool: copy.pool.clone(),
            content_id: copy.content_id,
            migration: migration.to_owned(),
            writer_generation: copy.writer_generation,
            group: None,
            copy_of: disk.volume.clone(),
        });
        let message = format!(
            "{migration} creates {} as a copy of {}, which other VMs need in pool {}",
            disk.copy, disk.volume, disk.from_pool
        );
        self.record_volume(event_kind!("volume.created"), copy, message);
    }

    pub(super) fn commit_own_copy(&mut self, vm: &str, disk: &MovedDisk) {
        let Some(copy) = self.state.volume(&disk.copy).and_then(Volume::move_target) else {
            return;
        };
        for (number, at) in self.snapshots_reading(vm, &disk.volume) {
            let snapshot = self.snapshot_mut(number);
            use_copy(&mut snapshot.spec.get_or_insert_default().disks, disk);
            snapshot.volumes[at].clone_from(&copy);
        }
        use_copy(&mut self.vm_mut(vm).spec.get_or_insert_default().disks, disk);
        self.state.volumes.insert(disk.copy.clone(), copy);
        let message = format!(
            "{vm} reads its own copy {} instead of volume {}",
            disk.copy, disk.volume
        );
        self.vm_event(event_kind!("vm.changed"), vm, message);
    }

    /// The number and disk index of each snapshot of the VM that reads the volume's current content.
    fn snapshots_reading(&self, vm: &str, name: &str) -> Vec<(u64, usize)> {
        let Some(volume) = self.state.volume(name) else {
            return Vec::new();
        };
        let readers = self.state.snapshots_of(vm).filter_map(|snapshot| {
            let mut disks = snapshot_spec(snapshot).disks.iter().zip(&snapshot.volumes);
            let at = disks
                .position(|(disk, then)| disk.read_only && then.name == name && is_unchanged(volume, then))?;
            Some((snapshot_number(&snapshot.id)?, at))
        });
        readers.collect()
    }

    pub(crate) fn delete_own_copy(&mut self, name: &str) {
        let message = format!("{name} was deleted, because the migration that was to fill it was aborted");
        self.event(event_kind!("volume.deleted"), format!("volume/{name}"), message);
        self.state.volumes.remove(name);
    }
}
