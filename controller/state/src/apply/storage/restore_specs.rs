//! The specification that a VM gets from a snapshot, in place or as a new VM.

use drover_proto::v1::{CopyOptions, RestoreVm, Snapshot, Vm, VmNic, VmSpec, VmState, Volume};
use drover_proto::{ApiError, Code, text};

use super::copy_options;
use crate::apply::Tx;
use crate::apply::access::templates::give_to_team;
use crate::apply::hosts::leases::check_run_not_lost;
use crate::apply::vms::boot::new_variables_name;
use crate::conflicts::{Intent, check_free};
use crate::event_kind;
use crate::hosts::check_pool;
use crate::levels::{NETWORK_OPTIONS, SAFE_RESTORES, TRANSFERS};
use crate::limits::{SERIAL_BYTES_MAX, VOLUMES_MAX};
use crate::networks::addresses;
use crate::scheduling::affinity::rules_of_clone;
use crate::scheduling::placement;
use crate::state::spec_of;
use crate::storage::clone_names::volume_of_clone;
use crate::storage::disk_snapshots::check_agent;
use crate::storage::restore_advice::with_disks_only_advice;
use crate::storage::snapshots::{self, is_unchanged, snapshot_spec};
use crate::storage::volumes;
use crate::vms::checks::wrong_vm_state;
use crate::vms::cloud;
use crate::vms::copies::{CopyFor, CopyRules, settled_spec};
use crate::vms::purpose::Purpose;
use crate::vms::restore_waits::check_runs_nowhere_else;
use crate::vms::slots::assign_slots;

/// The advice in errors about a snapshot that cannot be restored.
const EXPORT: &str = "export the snapshot's disks with `ctl volume export VOLUME FILE --snapshot VM/NAME`";

impl Tx<'_> {
    /// The VM's specification after a restore in place.
    pub(super) fn spec_for_restore(
        &self,
        name: &str,
        snapshot: &Snapshot,
        new_pools: &[String],
    ) -> Result<VmSpec, ApiError> {
        if self.state.is_orphan(snapshot) {
            let message = format!(
                "snapshot {} is of a deleted VM named {name}: restore it as a new VM with `--as NAME` (REST: `clone`)",
                snapshot.id
            );
            return Err(ApiError::new(Code::VmNotFound, message).field("vm"));
        }
        let vm = self.known_vm("vm", name)?;
        check_run_not_lost(self.state, vm)?;
        if vm.deleting || !matches!(vm.state(), VmState::Stopped | VmState::Failed) {
            return Err(wrong_vm_state(
                name,
                vm,
                "only a stopped VM can be restored in place: stop it first, or restore the snapshot as a new VM",
            ));
        }
        check_runs_nowhere_else("vm", vm)?;
        if vm.restore.as_ref().is_some_and(|restore| restore.clone) {
            check_free(Intent::RestoreClone, "vm", vm)?;
        }
        let now = spec_of(vm);
        let saved = snapshot_spec(snapshot);
        let keeps_cd = (now.cdrom_revision, &now.cdrom) == (saved.cdrom_revision, &saved.cdrom);
        let mut spec = VmSpec {
            cdrom_revision: saved.cdrom_revision.max(now.cdrom_revision) + u64::from(!keeps_cd),
            devices_revision: now.devices_revision + 1,
            // Higher than any revision the guest has seen, so that it gets the current balloon target.
            memory_revision: saved.memory_revision.max(now.memory_revision) + 1,
            ..self.copy_rules(CopyFor::Snapshot).spec(saved, Some(vm))
        };
        let may_have_moved = self.state.feature_level >= TRANSFERS;
        let is_in_place = |volume: &Volume, then: &Volume| may_have_moved || volume.pool == then.pool;
        let mut pools = Vec::new();
        for ((disk, then), new_pool) in spec.disks.iter_mut().zip(&snapshot.volumes).zip(new_pools) {
            if disk.uefi_variables {
                // The UEFI variables are restored into the VM's current variables volume, or into a new volume.
                let own = settled_spec(vm).variables_volume();
                let own = own.and_then(|name| self.state.volume(name));
                let own = own.filter(|volume| is_in_place(volume, then));
                disk.volume = match own {
                    Some(volume) => volume.name.clone(),
                    None => new_variables_name(self.state, "snapshot", name, &[])?,
                };
                pools.push(match own {
                    Some(volume) => volume.pool.clone(),
                    None => new_pool.clone(),
                });
                continue;
            }
            let Some(volume) = self.state.volume(&disk.volume) else {
                let message = format!(
                    "volume {} was deleted: restore the snapshot as a new VM, which gets its own volumes",
                    disk.volume
                );
                return Err(ApiError::new(Code::VolumeNotFound, message).field("snapshot"));
            };
            if disk.read_only {
                check_volume_unchanged(volume, then)?;
            } else if volume.created_ms != then.created_ms || !is_in_place(volume, then) {
                let message = format!(
                    "volume {} was deleted and created again: restoring in place would lose its content; restore the snapshot as a new VM, which gets its own volumes",
                    disk.volume
                );
                return Err(ApiError::new(Code::VolumeChanged, message).field("snapshot"));
            }
        }
        self.check_restorable(&mut spec, snapshot, &pools)?;
        if self.state.feature_level >= SAFE_RESTORES {
            check_still_written(vm, &spec)?;
        }
        Ok(spec)
    }

    pub(crate) fn copy_rules(&self, purpose: CopyFor) -> CopyRules {
        CopyRules {
            purpose,
            level: self.state.feature_level,
            is_team: self.is_called_by_team(),
        }
    }

    /// Applies the options for `spec`, a new VM from the snapshot or backup with the specification `saved`.
    pub(crate) fn apply_copy_options(
        &self,
        options: Option<&CopyOptions>,
        saved: &VmSpec,
        spec: &mut VmSpec,
    ) -> Result<(), ApiError> {
        let team = self.principal.as_ref().filter(|_| self.is_called_by_team());
        let permissions = team.map(|team| &team.permissions);
        copy_options::apply(self.state, options, &saved.labels, permissions, spec)
    }

    /// Reports each NIC of a restored VM whose MAC, network or address differs from `before`.
    pub(crate) fn note_moved_nics(&mut self, name: &str, before: &VmSpec) {
        if self.state.feature_level < NETWORK_OPTIONS {
            return;
        }
        for nic in self.spec_mut(name).nics.clone() {
            let (mac, to) = (&nic.mac, addresses::place_of(&nic));
            let old = before.nics.iter().find(|old| old.mac == *mac);
            let message = match old.map(addresses::place_of) {
                Some(from) if from == to => continue,
                Some(from) => format!("the restore moved the NIC {mac} of {name} from {from} to {to}"),
                None => format!("the restore gave {name} another NIC, {mac}: {to}"),
            };
            self.vm_event(event_kind!("vm.changed"), name, message);
        }
    }

    /// The specification of a clone.
    pub(super) fn spec_for_clone(
        &self,
        asked: &RestoreVm,
        snapshot: &Snapshot,
        new_pools: &[String],
    ) -> Result<VmSpec, ApiError> {
        let name = asked.clone.as_str();
        self.check_new_name("clone", name)?;
        let saved = snapshot_spec(snapshot);
        let original = self.state.vm_of_snapshot(snapshot);
        let source = original.map_or(saved, spec_of);
        let mut spec = VmSpec {
            name: name.to_owned(),
            labels: self.labels_of_clone(snapshot),
            rules: rules_of_clone(self.state, snapshot).to_vec(),
            memory_revision: saved.memory_revision + 1,
            ..self.copy_rules(CopyFor::Clone).spec(saved, original)
        };
        if snapshot.clone_team.is_empty() {
            self.check_selectors_kept("clone", &source.labels, &spec.labels)?;
            self.apply_copy_options(asked.copy_options.as_ref(), saved, &mut spec)?;
        } else {
            give_to_team(
                self.state,
                &mut spec,
                &snapshot.clone_team,
                asked.copy_options.as_ref(),
            )?;
        }
        let (mut pools, mut taken) = (Vec::new(), Vec::new());
        for ((disk, then), new_pool) in spec.disks.iter_mut().zip(&snapshot.volumes).zip(new_pools) {
            if disk.uefi_variables {
                disk.volume = new_variables_name(self.state, "clone", name, &taken)?;
                pools.push(new_pool.clone());
                continue;
            }
            if disk.serial.is_empty() {
                // The guest identifies the disk by its serial number.
                disk.serial = disk.volume.chars().take(SERIAL_BYTES_MAX).collect();
            }
            if disk.read_only {
                let gone = || {
                    let message = format!(
                        "volume {}, which {} reads, was deleted; {EXPORT}",
                        disk.volume, snapshot.vm
                    );
                    ApiError::new(Code::VolumeNotFound, message).field("snapshot")
                };
                check_volume_unchanged(self.state.volume(&disk.volume).ok_or_else(gone)?, then)?;
                continue;
            }
            let volume = volume_of_clone(self.state, name, &disk.volume, &taken)?;
            taken.push(volume.clone());
            disk.volume = volume;
            pools.push(new_pool.clone());
        }
        if self.state.volumes.len() + pools.len() > VOLUMES_MAX {
            let message = format!(
                "the cluster can have at most {VOLUMES_MAX} volumes: {name} cannot be created; delete some first"
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("clone"));
        }
        self.check_team_volumes("clone", &spec.labels, pools.len())?;
        if snapshot.disks_only {
            forget_identity(&mut spec);
        } else if asked.new_addresses {
            replace_nics(&mut spec)?;
        }
        cloud::check_total_bytes(self.state, &spec, "snapshot")?;
        self.check_restorable(&mut spec, snapshot, &pools)?;
        Ok(spec)
    }

    /// Whether the volumes and addresses are available and any host could restore the VM. `pools`: the pools of volumes
    /// that are still to be created.
    fn check_restorable(
        &self,
        spec: &mut VmSpec,
        snapshot: &Snapshot,
        pools: &[String],
    ) -> Result<(), ApiError> {
        let field = |fault: ApiError| fault.field("snapshot");
        let there = VmSpec {
            name: spec.name.clone(),
            disks: spec
                .disks
                .iter()
                .filter(|disk| self.state.volume(&disk.volume).is_some())
                .cloned()
                .collect(),
            ..VmSpec::default()
        };
        volumes::check_disks(self.state, &there).map_err(field)?;
        addresses::assign_addresses_from(self.state, spec, self.is_called_by_team(), true).map_err(
            |fault| {
                let message = match fault.code {
                    Code::AddressInUse => text![&fault, "; a restored guest keeps its addresses"],
                    _ => text![&fault],
                };
                ApiError::typed(fault.code, message).field("snapshot")
            },
        )?;
        let purpose = match snapshot.disks_only {
            true => Purpose::Start,
            false => snapshots::restore_purpose(snapshot),
        };
        placement::check_feasible(self.state, spec, purpose, |host| {
            if snapshot.disks_only {
                check_pool(host, snapshots::final_pool(snapshot))?;
                check_agent(host)?;
            }
            pools.iter().try_for_each(|pool| check_pool(host, pool))
        })
        .map_err(|fault| match snapshot.disks_only {
            true => fault,
            false => ApiError::typed(fault.code, &with_disks_only_advice(self.state, fault.to_reason())),
        })
        .map_err(field)
    }
}

/// Reverts the VM to the specification that it had before its pending restore.
pub(crate) fn undo_restored_spec(rules: CopyRules, vm: &mut Vm) {
    if let Some(before) = vm.spec_before_restore.take() {
        vm.spec = Some(VmSpec {
            cdrom_revision: before.cdrom_revision.max(spec_of(vm).cdrom_revision),
            ..rules.spec(&before, Some(vm))
        });
    }
}

/// Whether the VM still writes to each volume that a restore in place replaces. Another volume may hold another VM's data.
fn check_still_written(vm: &Vm, restored: &VmSpec) -> Result<(), ApiError> {
    let now = settled_spec(vm);
    let writes = |volume: &str| {
        now.disks
            .iter()
            .any(|disk| disk.volume == volume && !disk.read_only)
    };
    let mut replaced = restored.guest_disks().filter(|disk| !disk.read_only);
    let Some(disk) = replaced.find(|disk| !writes(&disk.volume)) else {
        return Ok(());
    };
    let message = format!(
        "{} does not write to volume {} any more: restoring in place would lose its content; restore the snapshot as a new VM with `--as NAME` (REST: `clone`), which gets its own volumes",
        now.name, disk.volume
    );
    Err(ApiError::new(Code::VolumeChanged, message).field("snapshot"))
}

/// Clears the identity that a freshly booted clone must not share with the original. The clone's cloud-init instance ID
/// derives from its name and creation time.
pub(crate) fn forget_identity(spec: &mut VmSpec) {
    spec.nics.retain(|nic| !nic.unplugged);
    for nic in &mut spec.nics {
        nic.mac.clear();
        nic.ip.clear();
        nic.macs.clear();
        nic.addresses.clear();
    }
    spec.protected = false;
    spec.cloud_init_instance = 0;
    cloud::add_omitted_seed(spec);
    if let Some(cloud) = &mut spec.cloud_init {
        cloud.hostname.clear();
        // The network configuration may contain the original's MACs and addresses.
        cloud.network_config.clear();
    }
}

/// Adds a new NIC for each NIC in the snapshot. The old NICs are disconnected, and the guest is asked to release them.
fn replace_nics(spec: &mut VmSpec) -> Result<(), ApiError> {
    if spec.nics.is_empty() {
        return Ok(());
    }
    spec.devices_revision += 1;
    let revision = spec.devices_revision;
    let fresh = |nic: &VmNic| VmNic {
        network: nic.network.clone(),
        limits: nic.limits,
        link_down: nic.link_down,
        vlans: nic.vlans.clone(),
        attach_revision: revision,
        ..VmNic::default()
    };
    let fresh: Vec<VmNic> = spec.nics.iter().map(fresh).collect();
    for nic in &mut spec.nics {
        nic.ip.clear();
        nic.clear_allowances();
        (nic.unplugged, nic.detach_revision) = (true, revision);
    }
    spec.nics.extend(fresh);
    assign_slots(spec);
    if spec.nics.iter().all(|nic| nic.slot > 0) {
        return Ok(());
    }
    let message = format!(
        "{} has no free slots for new NICs; restore it without new addresses, or detach a device from the original and take another snapshot",
        spec.name
    );
    Err(ApiError::new(Code::InvalidArgument, message).field("clone"))
}

/// Checks that a read-only volume, which the snapshot does not contain, is unchanged since the snapshot.
fn check_volume_unchanged(volume: &Volume, then: &Volume) -> Result<(), ApiError> {
    if is_unchanged(volume, then) {
        return Ok(());
    }
    let message = format!(
        "volume {} has changed since the snapshot, which does not contain it because the VM only reads it; {EXPORT}",
        volume.name
    );
    Err(ApiError::new(Code::VolumeChanged, message).field("snapshot"))
}
