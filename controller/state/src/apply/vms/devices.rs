//! Hot-plug and hot-unplug of disks and NICs, and the power button.
//!
//! ```text
//!   attach ─► in the specification ─► plugged in (reported)
//!   detach ─► marked as detached ───► unplugged (reported) ─► removed from the specification
//!               │ └── VM does not run ──────────────────────────┘
//!               └── the disk is attached again ─► no longer marked
//! ```
//!
//! The specification holds what a VM should have, so that starts, migrations and restarts agree. A detached disk or NIC
//! stays in it, with its volume or addresses, until no VMM can use it any more. That needs a report that was made after
//! the VMM had received the request: each change has a revision, the VMM refuses older ones, and its report names the
//! newest it has seen. The end of a run also completes all detaches.

use std::net::IpAddr;

use drover_proto::v1::{
    AttachDisk, AttachNic, CommandResponse, DetachDisk, DetachNic, ForceOffVm, IoLimitsChange, Reason,
    ShutdownVm, Vm, VmDevice, VmDeviceState, VmDevices, VmDisk, VmNic, VmSpec, VmState,
};
use drover_proto::{ApiError, Code, text};

use super::boot::check_detachable;
use super::restarts::{check_restartable, explain_restart};
use crate::apply::{Applied, Tx, bounded, reason};
use crate::conflicts::{Intent, check_free};
use crate::event_kind;
use crate::fields::{quoted, truncate};
use crate::levels::{
    ALL_CONFLICTS, FAILOVER, HOST_DATA, LOST_SHUTDOWNS, PENDING_DETACHES, WITHDRAWN_SHUTDOWNS,
};
use crate::limits::{
    IO_PATH_BYTES_MAX, MAC_CHARS, NAME_BYTES_MAX, NIC_ADDRESSES_MAX, SLOTS_MAX, assignable_slots,
};
use crate::networks::{self, addresses};
use crate::reasons::stored;
use crate::requests::validate;
use crate::scheduling::placement;
use crate::state::{epoch_of, host_of, is_committed, occupies, spec_of};
use crate::storage::volumes;
use crate::vms::checks::{has_disk_problem, shuts_down_with_cluster};
use crate::vms::purpose::Purpose;
use crate::vms::slots::assign_slots;
use crate::vms::{disk_order, io_limits, serials};

/// The revision and the slot for a new device.
fn next_revision_and_slot(spec: &mut VmSpec) -> Result<(u64, u32), ApiError> {
    spec.devices_revision += 1;
    let Some(slot) = assign_slots(spec) else {
        let message = format!(
            "{} has no free slot: all {} slots for disks and NICs are in use; detach one first",
            spec.name,
            assignable_slots(spec)
        );
        return Err(ApiError::new(Code::InvalidArgument, message).field("vm"));
    };
    Ok((spec.devices_revision, slot))
}

/// Explains in a message that the device is still being detached.
fn detach_pending(detach_revision: u64) -> &'static str {
    if detach_revision > 0 {
        "; it is still being detached"
    } else {
        ""
    }
}

/// Refuses to withdraw the detach of the disk `has` with other settings, because the guest may still use the disk.
fn check_same_settings(vm: &str, has: &VmDisk, asked: &VmDisk) -> Result<(), ApiError> {
    let (field, setting) = if asked.read_only != has.read_only {
        let access = if has.read_only { "read-only" } else { "writable" };
        ("disk.read_only", format!("as a {access} disk"))
    } else if !asked.serial.is_empty() && asked.serial != has.serial {
        ("disk.serial", "with another serial number".to_owned())
    } else if asked.limits.is_some() && asked.limits != has.limits {
        ("disk.limits", "with other limits".to_owned())
    } else {
        return Ok(());
    };
    let message = format!(
        "{vm} still has volume {} {setting}; attach it unchanged to withdraw its detach, or wait until the guest has released it",
        has.volume
    );
    Err(ApiError::new(Code::VolumeInUse, message).field(field))
}

/// Finds a NIC by its MAC, or by its network if the VM has only one there.
fn find_nic<'a>(spec: &'a VmSpec, asked: &str) -> Result<&'a VmNic, ApiError> {
    let lacks = |what: String| {
        let message = format!("NIC {} not found: {} has none {what}", quoted(asked), spec.name);
        ApiError::new(Code::NicNotFound, message).field("nic")
    };
    if asked.contains(':') {
        let mac = addresses::normalize_mac("nic", asked)?;
        let found = spec.nics.iter().find(|nic| nic.mac == mac);
        return found.ok_or_else(|| lacks("with this MAC".to_owned()));
    }
    let mut found = spec.nics.iter().filter(|nic| nic.network == asked);
    match (found.next(), found.next()) {
        (Some(nic), None) => Ok(nic),
        (None, _) => Err(lacks("in a network of this name".to_owned())),
        (Some(one), Some(other)) => {
            let message = format!(
                "nic is {asked}, but {} has several NICs in this network, such as {} and {}: specify the MAC",
                spec.name, one.mac, other.mac
            );
            Err(ApiError::new(Code::InvalidArgument, message).field("nic"))
        }
    }
}

/// Like [`find_nic`], but a lookup by network skips the unplugged NICs that a clone inherited.
pub(crate) fn find_own_nic<'a>(spec: &'a VmSpec, asked: &str) -> Result<&'a VmNic, ApiError> {
    let mut own = spec
        .nics
        .iter()
        .filter(|nic| nic.network == asked && !nic.unplugged);
    match (own.next(), own.next()) {
        (Some(only), None) => Ok(only),
        _ => find_nic(spec, asked),
    }
}

/// Changes the I/O limits of the VM, or of the device named in `change`.
pub(super) fn change_io_limits(spec: &mut VmSpec, change: &IoLimitsChange) -> Result<(), ApiError> {
    const FIELD: &str = "io_limits.device";
    let limits = match (change.nic, change.device.as_str()) {
        (false, "") => &mut spec.disk_limits,
        (true, "") => &mut spec.nic_limits,
        (false, volume) => {
            let is_named = |disk: &&mut VmDisk| disk.volume == volume && !disk.uefi_variables;
            let Some(disk) = spec.disks.iter_mut().find(is_named) else {
                let message = format!(
                    "{0} has no disk {1}; see `ctl vm show {0}`",
                    spec.name,
                    quoted(volume)
                );
                return Err(ApiError::new(Code::VolumeNotFound, message).field(FIELD));
            };
            &mut disk.limits
        }
        (true, nic) => {
            let mac = find_own_nic(spec, nic)
                .map_err(|fault| fault.field(FIELD))?
                .mac
                .clone();
            let nic = spec.nics.iter_mut().find(|nic| nic.mac == mac);
            &mut nic.expect("it was just found").limits
        }
    };
    let changed = io_limits::changed("io_limits", *limits, change)?;
    if changed != limits.unwrap_or_default() {
        *limits = Some(changed);
    }
    Ok(())
}

impl Tx<'_> {
    pub(crate) fn spec_mut(&mut self, name: &str) -> &mut VmSpec {
        let now_ms = self.now_ms;
        let vm = self.vm_mut(name);
        vm.changed_ms = now_ms;
        vm.spec.get_or_insert_default()
    }

    pub(crate) fn attach_disk(&mut self, attach: &AttachDisk) -> Applied {
        let name = &attach.vm;
        let vm = self.known_vm("vm", name)?;
        check_free(Intent::ChangeDevices, "vm", vm)?;
        let asked = attach.disk.clone().unwrap_or_default();
        let old = spec_of(vm);
        if let Some(has) = old.disks.iter().find(|disk| disk.volume == asked.volume) {
            if has.detach_revision > 0 && self.state.feature_level >= PENDING_DETACHES {
                check_same_settings(name, has, &asked)?;
                return Ok(self.withdraw_detach(name, &asked.volume));
            }
            let still = detach_pending(has.detach_revision);
            let message = format!("{name} already has volume {}{still}", has.volume);
            return Err(ApiError::new(Code::VolumeInUse, message).field("disk.volume"));
        }
        let mut spec = old.clone();
        let (revision, slot) = next_revision_and_slot(&mut spec)?;
        spec.disks.push(VmDisk {
            volume: asked.volume,
            read_only: asked.read_only,
            serial: asked.serial,
            limits: asked.limits,
            slot,
            attach_revision: revision,
            ..VmDisk::default()
        });
        let newest = spec.disks.len() - 1;
        serials::make_distinct(self.state.feature_level(), &mut spec, newest);
        validate::disks(&spec)?;
        io_limits::check(&spec)?;
        let only = VmSpec {
            name: name.clone(),
            disks: spec.disks.last().cloned().into_iter().collect(),
            ..VmSpec::default()
        };
        volumes::check_disks(self.state, &only)?;
        let volume = only.disks[0].volume.clone();
        // Move the volume only once: if the VM has migrated meanwhile, the operation fails.
        let was_fetched = self.was_fetched(&volume);
        if !was_fetched && let Some(moved) = self.move_before_attachment(vm, &only)? {
            return Ok(self.fetch_volume(name, &moved));
        }
        self.check_host_has(vm, &only, &spec, "disk.volume")?;
        if let Some(host) = occupies(vm).then(|| host_of(vm).to_owned()) {
            self.place_volumes(&only, &host);
        }
        self.raise_writer_generation(&only);
        // Insert the new disk among the guest's disks, so that the UEFI variables stay last.
        spec.disks.sort_by_key(|disk| disk.uefi_variables);
        let last = spec.guest_disks().count() - 1;
        let place = disk_order::take_place(self.vm_mut(name), &volume);
        spec.disks[place..=last].rotate_right(1);
        *self.spec_mut(name) = spec;
        self.keep_volumes(name, |disk| disk.volume == volume);
        self.settle_lost_volume(name, &volume);
        let caller = self.caller;
        self.vm_event(
            event_kind!("vm.attach"),
            name,
            format!("{caller} attached volume {volume} to {name}"),
        );
        if was_fetched {
            self.note_local_disks(name);
        }
        Ok(self.vm_response(name, true))
    }

    /// Keeps a disk whose detach is pending. If the guest has just released the disk, its agent plugs it in again.
    fn withdraw_detach(&mut self, name: &str, volume: &str) -> CommandResponse {
        let spec = self.spec_mut(name);
        spec.devices_revision += 1;
        for disk in spec.disks.iter_mut().filter(|disk| disk.volume == volume) {
            (disk.attach_revision, disk.detach_revision) = (spec.devices_revision, 0);
        }
        disk_order::withdraw_detach(self.vm_mut(name), volume);
        self.keep_volumes(name, |disk| disk.volume == volume);
        let message = format!(
            "{} withdrew the detach of volume {volume} from {name}",
            self.caller
        );
        self.vm_event(event_kind!("vm.attach"), name, message);
        self.vm_response(name, true)
    }

    pub(crate) fn attach_nic(&mut self, attach: &AttachNic) -> Applied {
        let name = &attach.vm;
        let vm = self.known_vm("vm", name)?;
        check_free(Intent::ChangeDevices, "vm", vm)?;
        let asked = attach.nic.clone().unwrap_or_default();
        let mut spec = spec_of(vm).clone();
        let (revision, slot) = next_revision_and_slot(&mut spec)?;
        let mut only = VmSpec {
            name: name.clone(),
            nics: vec![VmNic {
                network: asked.network,
                mac: asked.mac,
                ip: asked.ip,
                link_down: asked.link_down,
                addresses: asked.addresses,
                macs: asked.macs,
                vlans: asked.vlans,
                limits: asked.limits,
                slot,
                attach_revision: revision,
                ..VmNic::default()
            }],
            ..VmSpec::default()
        };
        addresses::check_nics(self.state.feature_level, &mut only)?;
        io_limits::check(&only)?;
        spec.nics.append(&mut only.nics);
        // Pass all NICs, so that the VM's own addresses count as taken.
        addresses::assign_addresses(self.state, &mut spec, self.is_called_by_team())?;
        addresses::check_nics(self.state.feature_level, &mut spec)?;
        only.nics.extend(spec.nics.last().cloned());
        self.check_host_has(vm, &only, &spec, "nic.network")?;
        self.check_firewall_support("nic", vm, &spec)?;
        *self.spec_mut(name) = spec;
        let VmNic { network, mac, .. } = &only.nics[0];
        let message = format!("{} attached the NIC {mac} in {network} to {name}", self.caller);
        self.vm_event(event_kind!("vm.attach"), name, message);
        Ok(self.vm_response(name, true))
    }

    /// Checks that the VM's host supports the new devices in `only`. If the VM is not running, checks that some host
    /// supports all of `spec`.
    pub(crate) fn check_host_has(
        &self,
        vm: &Vm,
        only: &VmSpec,
        spec: &VmSpec,
        field: &str,
    ) -> Result<(), ApiError> {
        let Some(host) = self.state.host(host_of(vm)).filter(|_| occupies(vm)) else {
            return placement::check_feasible(self.state, spec, Purpose::Start, |_| Ok(()));
        };
        let has_pools = volumes::check_pools(self.state, only, host);
        let is_usable = has_pools.and_then(|()| networks::check_networks(self.state, only, host));
        is_usable.map_err(|fault| {
            let message = text![&spec.name, " runs on ", host_of(vm), ": ", &fault];
            ApiError::typed(fault.code, message).field(field)
        })
    }

    pub(crate) fn detach_nic(&mut self, detach: &DetachNic) -> Applied {
        let name = &detach.vm;
        let vm = self.known_vm("vm", name)?;
        check_free(Intent::ChangeDevices, "vm", vm)?;
        let VmNic { mac, network, .. } = find_nic(spec_of(vm), &detach.nic)?.clone();
        self.request_detach(name, &format!("the NIC {mac} in {network}"), |spec, revision| {
            let nic = spec.nics.iter_mut().find(|nic| nic.mac == mac);
            nic.expect("it was just found").detach_revision = revision;
        });
        Ok(self.vm_response(name, true))
    }

    /// Requests a detach: `mark` marks the device with the revision. The guest is asked to release it; without a run it
    /// is removed at once.
    fn request_detach(&mut self, name: &str, what: &str, mark: impl Fn(&mut VmSpec, u64)) {
        let runs = occupies(self.vm_mut(name));
        let spec = self.spec_mut(name);
        assign_slots(spec);
        spec.devices_revision += 1;
        let revision = spec.devices_revision;
        mark(spec, revision);
        let message = format!("{} requested to detach {what} from {name}", self.caller);
        self.vm_event(event_kind!("vm.detach"), name, message);
        if !runs {
            self.remove_detached(name, |_, _| true);
        }
    }

    pub(crate) fn detach_disk(&mut self, detach: &DetachDisk) -> Applied {
        let (name, volume) = (&detach.vm, &detach.volume);
        let vm = self.known_vm("vm", name)?;
        check_free(Intent::ChangeDevices, "vm", vm)?;
        if vm.lost_volumes.contains(volume) {
            self.settle_lost_volume(name, volume);
            let message = format!("{} gave up the lost volume {volume} of {name}", self.caller);
            self.vm_event(event_kind!("vm.detached"), name, message);
            return Ok(self.vm_response(name, true));
        }
        check_detachable(vm, volume)?;
        if !spec_of(vm).disks.iter().any(|disk| disk.volume == *volume) {
            let message = format!("{name} does not have volume {}", quoted(volume));
            return Err(ApiError::new(Code::VolumeNotFound, message).field("volume"));
        }
        if let Some(volume) = self.state.volume(volume) {
            check_free(Intent::ReleaseVolume, "volume", volume)?;
        }
        self.keep_detached_volume(name, volume);
        disk_order::note_detach(self.state.feature_level, self.vm_mut(name), volume);
        self.request_detach(name, &format!("volume {volume}"), |spec, revision| {
            let disk = spec.disks.iter_mut().find(|disk| disk.volume == *volume);
            disk.expect("it was just found").detach_revision = revision;
        });
        Ok(self.vm_response(name, true))
    }

    /// Removes detached devices from the specification, if `gone` confirms them by slot and revision.
    pub(crate) fn remove_detached(&mut self, name: &str, gone: impl Fn(u32, u64) -> bool) {
        let detached = |slot, revision| revision > 0 && gone(slot, revision);
        let is_removed = |disk: &VmDisk| detached(disk.slot, disk.detach_revision);
        disk_order::keep_places(self.state.feature_level, self.vm_mut(name), is_removed);
        let spec = self.vm_mut(name).spec.get_or_insert_default();
        let disks = spec.disks.extract_if(.., |disk| is_removed(disk));
        let disks = disks.map(|disk| format!("volume {}", disk.volume));
        let nics = spec
            .nics
            .extract_if(.., |nic| detached(nic.slot, nic.detach_revision));
        let nics = nics.map(|nic| format!("the NIC {} in {}", nic.mac, nic.network));
        let dropped: Vec<String> = disks.chain(nics).collect();
        for what in dropped {
            self.vm_event(
                event_kind!("vm.detached"),
                name,
                format!("{what} was detached from {name}"),
            );
        }
    }

    /// Clears the device status of a run that has ended or migrated, because it does not apply to the next VMM.
    pub(super) fn clear_devices(&mut self, name: &str) {
        let vm = self.vm_mut(name);
        (vm.devices, vm.handed_over_device_model) = (None, 0);
    }

    /// Applies the agent's report of the VMM's devices.
    pub(super) fn on_devices_report(&mut self, name: &str, reported: &VmDevices) {
        let mut reported = bounded_devices(self.state.feature_level, reported);
        for device in &mut reported.devices {
            if let Some(volume) = self.state.stored_volume(&device.volume) {
                device.volume.clone_from(&volume.name);
            }
        }
        self.keep_known_addresses(name, &mut reported);
        let has = |slot: u32| {
            let mut here = reported.devices.iter().filter(|device| device.slot == slot);
            here.any(|device| device.state() != VmDeviceState::Failed)
        };
        self.remove_detached(name, |slot, revision| reported.revision >= revision && !has(slot));
        if self.state.feature_level >= HOST_DATA {
            self.abort_migration_of_released_disk(name);
        }
        let is_there = |device: &&VmDevice| device.state() == VmDeviceState::Attached;
        for device in reported.devices.iter().filter(is_there) {
            let has = |disk: &&VmDisk| disk.volume == device.volume;
            if spec_of(self.vm_mut(name)).disks.iter().any(|disk| has(&disk))
                && let Some(volume) = self.state.volumes.get_mut(&device.volume)
            {
                volume.initialized = true;
            }
        }
        let before = self
            .vm_mut(name)
            .devices
            .replace(reported.clone())
            .unwrap_or_default();
        self.settle_addresses(name);
        if self.state.feature_level >= FAILOVER {
            self.report_disk_problems(name, &before, &reported);
        }
    }

    /// Aborts a migration that copies a disk which the guest has released meanwhile: the target would not open it any more.
    fn abort_migration_of_released_disk(&mut self, name: &str) {
        let Some(vm) = self.state.vm(name) else { return };
        let migration = self.state.migration(&vm.migration);
        let Some(migration) = migration.filter(|migration| !is_committed(migration)) else {
            return;
        };
        let has = |volume: &str| spec_of(vm).disks.iter().any(|disk| disk.volume == volume);
        let Some(released) = migration.disks.iter().find(|moved| !has(&moved.volume)) else {
            return;
        };
        let message = format!(
            "the guest has released volume {} while it was being copied; migrate again",
            released.volume
        );
        let id = migration.id.clone();
        self.end_aborted(&id, reason(Code::DeviceBusy, message), None);
    }

    /// Keeps the guest's known addresses after a migration, because the new host learns them only when the guest sends
    /// traffic.
    fn keep_known_addresses(&mut self, name: &str, reported: &mut VmDevices) {
        let before = self.vm_mut(name).devices.clone().unwrap_or_default();
        let silent = reported.devices.iter_mut();
        for device in silent.filter(|device| !device.mac.is_empty() && device.addresses.is_empty()) {
            let known = before.devices.iter().find(|known| known.mac == device.mac);
            device.addresses = known.map_or_else(Vec::new, |known| known.addresses.clone());
        }
    }

    /// Emits an event for each new disk problem.
    fn report_disk_problems(&mut self, name: &str, before: &VmDevices, now: &VmDevices) {
        let words = |device: &VmDevice| device.reason.clone().map(|why| (why.code, why.message));
        let is_known = |device: &VmDevice| {
            let mut known = before.devices.iter().filter(|known| known.slot == device.slot);
            known.any(|known| words(known) == words(device))
        };
        let troubled = now
            .devices
            .iter()
            .filter(|device| has_disk_problem(device) && !is_known(device));
        for device in troubled {
            let why = device.reason.clone().unwrap_or_default();
            let message = text![name, ": volume ", &device.volume, ": ", &why];
            self.vm_event(event_kind!("vm.disk_trouble"), name, message);
        }
    }

    /// Applies a user's shutdown, which also cancels the restart of a VM that a drain has stopped.
    pub(crate) fn shutdown_vm(&mut self, asked: &ShutdownVm) -> Applied {
        self.shut_down(asked, true)
            .inspect(|_| self.cancel_restart_after_drain(&asked.name))
    }

    /// A drain's shutdown is not final: its withdrawal resumes a pending restart.
    pub(crate) fn shut_down(&mut self, asked: &ShutdownVm, is_final: bool) -> Applied {
        let name = asked.name.as_str();
        let vm = self.known_vm("name", name)?;
        check_free(Intent::Change, "name", vm)?;
        let is_ending = vm.state() == VmState::Stopping && self.state.feature_level >= LOST_SHUTDOWNS;
        // A shutdown cancels a pending restore, whose run must then not replace the volumes. Its guest has not run yet.
        let is_restoring = vm.restore.is_some() && self.state.feature_level >= ALL_CONFLICTS;
        if !occupies(vm) || is_ending || is_restoring {
            return self.stop(name);
        }
        if vm.state() != VmState::Stopping {
            let cancelled = match is_final && vm.restarting && self.state.feature_level >= WITHDRAWN_SHUTDOWNS
            {
                true => ", which cancels its pending restart",
                false => "",
            };
            let vm = self.vm_mut(name);
            (vm.desired_running, vm.restarting) = (false, false);
            self.press_power_button(name, asked.force_after_ms);
            let caller = self.caller;
            self.vm_event(
                event_kind!("vm.shutdown"),
                name,
                format!("{caller} requested a shutdown of {name}{cancelled}"),
            );
        }
        Ok(self.vm_response(name, true))
    }

    /// Asks the guest to shut down, for a shutdown or a restart. Replaces an earlier request and its time limit.
    pub(crate) fn press_power_button(&mut self, name: &str, force_after_ms: u64) {
        let level = self.state.feature_level;
        let vm = self.vm_mut(name);
        // Always assign a new shutdown number, because the VMM presses the power button once per number.
        vm.shutdowns = vm.shutdowns.max(vm.shutdown) + 1;
        (vm.shutdown, vm.force_after_ms) = (vm.shutdowns, force_after_ms);
        explain_restart(level, vm);
    }

    pub(crate) fn force_off_vm(&mut self, force: &ForceOffVm) -> Applied {
        let vm = self.known_vm("vm", &force.vm)?;
        let stands = force.shutdown != 0 && (epoch_of(vm), vm.shutdown) == (force.epoch, force.shutdown);
        if !stands {
            let message = format!("the shutdown of {} is no longer requested", force.vm);
            return Err(ApiError::new(Code::VmState, message).field("vm"));
        }
        let name = &force.vm;
        if !vm.restarting && !shuts_down_with_cluster(self.state, name) {
            return self.stop(name);
        }
        // If the host is lost, failover starts the next run, after waiting for the BMC and the grace period.
        check_restartable(self.state, vm)?;
        let (kind, action) = match self.state.shutdown() {
            Some(_) => (event_kind!("vm.stop"), "stop"),
            None => (event_kind!("vm.restarting"), "restart"),
        };
        let message = format!("the guest of {name} has not shut down in time: its {action} is forced");
        self.vm_event(kind, name, message);
        self.force_restart(name);
        Ok(self.vm_response(name, true))
    }
}

/// Limits the size of an agent's report.
fn bounded_devices(feature_level: u32, reported: &VmDevices) -> VmDevices {
    let kept = |why: &Reason| stored(feature_level, bounded(why));
    let mut reported = reported.clone();
    let most = usize::try_from(SLOTS_MAX).expect("few slots");
    reported.devices.truncate(most);
    reported.cdrom_problem = reported.cdrom_problem.as_ref().map(kept);
    for device in &mut reported.devices {
        if device.volume.len() > NAME_BYTES_MAX {
            device.volume.clear();
        }
        if device.mac.len() > MAC_CHARS {
            device.mac.clear();
        }
        device.reason = device.reason.as_ref().map(kept);
        truncate(&mut device.io_path, IO_PATH_BYTES_MAX);
        device.addresses.retain(|ip| ip.parse::<IpAddr>().is_ok());
        device.addresses.truncate(NIC_ADDRESSES_MAX);
    }
    reported
}
