//! Moves several volumes of a VM that does not run, with one commit.
//!
//! ```text
//!   each volume: moving ── FILLED ──► copied ── the last one is copied ──► all copies are used, and the VM's pin follows
//!                   └─────────┬─────────┘
//!                 one fails or is cancelled, or the VM is placed ────────► all old files stay in use
//! ```
//!
//! So no outcome leaves some of the volumes on one host and the others on another.

use drover_proto::Code;
use drover_proto::v1::{CommandResponse, Host, MoveGroup};

use super::volumes::answer;
use crate::apply::{Applied, Tx, reason};
use crate::event_kind;
use crate::levels::NEXT_HOSTS;
use crate::state::{State, occupies, spec_of};
use crate::storage::local_pools::local_pool;
use crate::storage::pool_choice::is_open;
use crate::storage::volume_moves::group_of;
use crate::vms::uuid::uuid_of;

/// The host's name, boot id and installation id, as stored in `MoveGroup.copied_by`.
fn copier(host: &Host) -> Option<String> {
    let spec = host.spec.as_ref()?;
    Some(format!("{}/{}/{}", spec.name, spec.boot_id, spec.installation))
}

/// Whether the copying host was not removed, rebooted or reinstalled since. Otherwise the copy job is repeated.
fn is_still_copied(state: &State, copied_by: &str) -> bool {
    let host = copied_by.split_once('/').and_then(|(name, _)| state.host(name));
    host.and_then(copier).is_some_and(|now| now == copied_by)
}

impl Tx<'_> {
    /// Starts validated moves as one group. The response contains the first volume.
    pub(crate) fn begin_group(&mut self, moves: &[(&str, &str)], mut group: MoveGroup) -> CommandResponse {
        group.volumes = moves.iter().map(|(name, _)| (*name).to_owned()).collect();
        for (name, pool) in moves {
            self.begin_move(name, pool, "");
            let volume = self.state.volumes.get_mut(*name);
            if let Some(moving) = volume.and_then(|volume| volume.moving.as_mut()) {
                moving.group = Some(group.clone());
            }
        }
        let first = group.volumes.first().and_then(|name| self.state.volume(name));
        first.cloned().map(answer).unwrap_or_default()
    }

    /// The volumes in the same move group as `name`, including `name`.
    pub(super) fn members_of_group(&self, name: &str) -> Vec<String> {
        let Some(group) = self.group(name) else {
            return Vec::new();
        };
        let is_member = |name: &&String| self.group(name).is_some_and(|own| own.volumes == group.volumes);
        group.volumes.iter().filter(is_member).cloned().collect()
    }

    fn group(&self, name: &str) -> Option<&MoveGroup> {
        group_of(self.state.volume(name)?)
    }

    fn set_copied_by(&mut self, name: &str, copied_by: String) {
        let volume = self.state.volumes.get_mut(name);
        if let Some(group) = volume.and_then(|volume| volume.moving.as_mut()?.group.as_mut()) {
            group.copied_by = copied_by;
        }
    }

    /// Records that a host has copied one volume of a group. Commits the group after the last volume.
    pub(super) fn note_copied(&mut self, name: &str, host: &str) -> Applied {
        let group = self.group(name).cloned().unwrap_or_default();
        if self.members_of_group(name) != group.volumes {
            let why = reason(Code::VolumeNotFound, "a volume that was to move with it is gone");
            return Ok(self.abort_move(name, why));
        }
        let copied_by = self.state.host(host).and_then(copier);
        self.set_copied_by(name, copied_by.unwrap_or_default());
        let mut is_complete = true;
        for member in &group.volumes {
            if !(self.group(member)).is_some_and(|own| is_still_copied(self.state, &own.copied_by)) {
                self.set_copied_by(member, String::new());
                is_complete = false;
            }
        }
        if is_complete {
            self.commit_group(&group, name, host);
        }
        Ok(answer(self.known_volume(name)?.clone()))
    }

    /// Commits all moves of the group. `last` is the volume that `host` has just copied.
    fn commit_group(&mut self, group: &MoveGroup, last: &str, host: &str) {
        for member in &group.volumes {
            self.commit_move(member, host);
        }
        // Keep a host pin that a user set during the move.
        let vm = (self.state.vms_with_volume(last))
            .find(|vm| uuid_of(vm) == group.vm_uuid && spec_of(vm).host == group.old_pin)
            .map(|vm| spec_of(vm).name.clone());
        if let Some(vm) = vm {
            self.arrive(&vm, &group.host);
        }
        self.note_moved_volume(last);
    }

    /// Moves the VM's host pin and its unplaced volumes, which need no copy, to `host`. Its next start prefers that host.
    pub(super) fn arrive(&mut self, name: &str, host: &str) {
        let takes_volumes =
            (self.state.host(host)).is_some_and(|host| is_open(host) && local_pool(host).is_some());
        let spec = self.state.vm(name).map(|vm| spec_of(vm).clone());
        if let Some(spec) = spec.filter(|_| takes_volumes) {
            self.assign_pools(&spec, host);
            for disk in &spec.disks {
                self.recheck_size(&disk.volume);
            }
        }
        self.move_pin(name, host);
        if self.state.feature_level >= NEXT_HOSTS && self.state.vm(name).is_some_and(|vm| !occupies(vm)) {
            host.clone_into(&mut self.vm_mut(name).next_host);
        }
    }

    /// Pins the VM to `host` if it is pinned to another one.
    fn move_pin(&mut self, name: &str, host: &str) {
        let pin = self.state.vm(name).map_or("", |vm| spec_of(vm).host.as_str());
        if pin.is_empty() || pin == host || self.state.host(host).is_none() {
            return;
        }
        let message = format!("{name} has moved, and is pinned to {host} instead of {pin}");
        let now_ms = self.now_ms;
        let vm = self.vm_mut(name);
        host.clone_into(&mut vm.spec.get_or_insert_default().host);
        vm.changed_ms = now_ms;
        self.vm_event(event_kind!("vm.changed"), name, message);
    }
}
