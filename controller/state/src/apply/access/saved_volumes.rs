//! Leaves the volumes of a VM's former owner out of a team's restores. `crate::access::saved_volumes` says who owns what.

use std::collections::BTreeSet;

use drover_proto::v1::{BackupSource, Reason, Role, Snapshot, VmSpec, Volume};
use drover_proto::{ApiError, Code};

use crate::access::{SavedDisks, not_handed_over, team_labels};
use crate::apply::Tx;
use crate::backups::saved::Saved;
use crate::levels::SAVED_VOLUME_OWNERS;
use crate::state::backups::staged;
use crate::vms::copy_notes::note;

impl Tx<'_> {
    /// The names of the saved volumes that the caller may not read.
    fn withheld(&self, disks: SavedDisks<'_>) -> Vec<String> {
        match &self.principal {
            Some(principal) if self.state.feature_level >= SAVED_VOLUME_OWNERS => disks
                .foreign(self.state, |labels| {
                    principal.permissions.may(Role::Operator, Some(labels))
                }),
            _ => Vec::new(),
        }
    }

    /// Reduces a copy of a snapshot's record to what the caller may restore. Returns the notes for the operation.
    pub(crate) fn keep_own_disks(&self, snapshot: &mut Snapshot) -> Result<Vec<Reason>, ApiError> {
        let withheld = self.withheld(SavedDisks::of_snapshot(snapshot));
        let spec = snapshot.spec.get_or_insert_default();
        let mut notes = Vec::from_iter(leave_out("snapshot", spec, &mut snapshot.volumes, &withheld)?);
        if !withheld.is_empty() && !snapshot.disks_only {
            snapshot.disks_only = true;
            let message = "the memory is left out too, because it may contain their data; the VM is stopped, and boots from its disks";
            notes.push(ApiError::new(Code::SettingOmitted, message).to_reason());
        }
        Ok(notes)
    }

    /// The part of a backup that the caller may read, and a note if that is not all of it. `asked` are the requested volumes.
    /// `task` is the number of the task that has read them, or 0.
    pub(crate) fn own_part_of_backup(
        &self,
        source: Option<&BackupSource>,
        asked: &[String],
        task: u64,
    ) -> Result<(Saved, Option<Reason>), ApiError> {
        let mut saved = Saved::of(self.state.feature_level, source)?;
        let withheld = self.withheld(SavedDisks::of_backup(&saved.spec, &saved.vm.volumes));
        // A volume can change its owner while its data is being read.
        let read = self
            .state
            .backups
            .tasks
            .get(&task)
            .map(staged)
            .unwrap_or_default();
        for disk in saved
            .spec
            .disks
            .iter()
            .filter(|disk| withheld.contains(&disk.volume))
        {
            if asked.contains(&disk.volume) || read.iter().any(|(slot, _)| *slot == disk.slot) {
                return Err(not_handed_over("volumes", &disk.volume));
            }
        }
        let note = leave_out("backup", &mut saved.spec, &mut saved.vm.volumes, &withheld)?;
        Ok((saved, note.filter(|_| asked.is_empty())))
    }

    /// Tells a cluster-wide operator which saved volumes a VM with `labels` opens to a team that does not own them. `asked`
    /// are the restored volumes; empty means all.
    pub(crate) fn note_foreign_disks(
        &self,
        disks: SavedDisks<'_>,
        asked: &[String],
        labels: &[String],
    ) -> Option<Reason> {
        if self.state.feature_level < SAVED_VOLUME_OWNERS || labels.is_empty() || self.is_called_by_team() {
            return None;
        }
        let teams = team_labels(self.state);
        let foreign: BTreeSet<String> = (labels.iter().filter(|label| teams.contains(*label)))
            .flat_map(|team| disks.foreign(self.state, |owner| owner.contains(team)))
            .filter(|name| asked.is_empty() || asked.contains(name))
            .collect();
        let title = "the VM's team gets the data of these volumes of a former owner; detach the copies to prevent that";
        note(Code::SettingChanged, title, &Vec::from_iter(foreign))
    }
}

/// Removes the disks of the `withheld` volumes, and returns the note about them. Refuses to remove all disks.
fn leave_out(
    field: &str,
    spec: &mut VmSpec,
    volumes: &mut Vec<Volume>,
    withheld: &[String],
) -> Result<Option<Reason>, ApiError> {
    spec.disks.retain(|disk| !withheld.contains(&disk.volume));
    volumes.retain(|then| !withheld.contains(&then.name));
    if let Some(first) = withheld.first().filter(|_| spec.guest_disks().next().is_none()) {
        return Err(not_handed_over(field, first));
    }
    let title = "left out, because they belong to a former owner of the VM; an operator of the whole cluster can restore them";
    Ok(note(Code::SettingOmitted, title, withheld))
}
