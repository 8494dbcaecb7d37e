//! Adopts data that a host found in a pool as a volume. Only records change: replaced content stays in its pool.

use drover_proto::v1::{AdoptVolume, VmDisk, Volume};

use crate::apply::recovery::pool_reports::CREATION_IDS_MIN;
use crate::apply::{Applied, Tx};
use crate::event_kind;
use crate::limits::RESTORE_GAP;
use crate::storage::pool_scan::check_adoption;
use crate::vms::slots::assign_slots;
use crate::vms::uuid;

impl Tx<'_> {
    pub(crate) fn adopt_volume(&mut self, adopt: &AdoptVolume) -> Applied {
        let file = check_adoption(self.state, adopt)?;
        let asked = adopt.asked.clone().unwrap_or_default();
        let (found, name) = (adopt.found.clone().unwrap_or_default(), adopt.name.as_str());
        let identity = file.identity.clone().unwrap_or_default();
        let known = self.state.volume(name).cloned();
        let is_unused =
            |uuid: &str| uuid::is_valid(uuid) && self.state.volumes.values().all(|other| other.uuid != uuid);
        let uuid = match &known {
            Some(known) => uuid::of_volume(self.state, known),
            None if is_unused(&identity.uuid) => identity.uuid,
            None => self.new_volume_uuid(name),
        };
        let known = known.unwrap_or_else(|| Volume {
            created_ms: self.now_ms,
            ..Volume::default()
        });
        // The new writer generation must exceed the fencing token and that of any run that a host may still report.
        let generation = self
            .next_writer_generation(&known)
            .max(self.first_writer_generation());
        let mut volume = Volume {
            uuid,
            pool: asked.pool.clone(),
            size_bytes: file.size_bytes,
            created_ms: known.created_ms,
            initialized: true,
            content_id: file.content_id,
            writer_generation: generation.max(found.writer_generation + 1),
            kept_for: if asked.team.is_empty() {
                known.kept_for
            } else {
                vec![asked.team]
            },
            ..Volume::default()
        };
        volume.set_names(name, &found.name);
        // Skip the ids of the existing files, so that a later restore does not mistake one of them for its own copy.
        for file in &found.files {
            if (self.state.next_snapshot..CREATION_IDS_MIN).contains(&file.content_id) {
                self.state.next_snapshot = file.content_id + RESTORE_GAP;
            }
        }
        let mut message = format!(
            "{} adopted {} in pool {} as {name}",
            self.caller, asked.data, asked.pool
        );
        if !asked.variables_of.is_empty() {
            self.give_variables(&asked.variables_of, name);
            message = format!("{message}, for the UEFI variables of {}", asked.variables_of);
        }
        Ok(self.record_volume(event_kind!("volume.adopted"), volume, message))
    }

    /// Makes `volume` the VM's UEFI variables volume. The previous variables volume remains as an ordinary volume.
    fn give_variables(&mut self, vm: &str, volume: &str) {
        let spec = self.vm_mut(vm).spec.get_or_insert_default();
        let slot = assign_slots(spec).unwrap_or_default();
        match spec.disks.iter_mut().find(|disk| disk.uefi_variables) {
            Some(disk) => volume.clone_into(&mut disk.volume),
            None => spec.disks.push(VmDisk {
                volume: volume.to_owned(),
                slot,
                uefi_variables: true,
                ..VmDisk::default()
            }),
        }
        self.vm_event(
            event_kind!("vm.attached"),
            vm,
            format!("{vm} has the UEFI variables in volume {volume} now"),
        );
    }
}
