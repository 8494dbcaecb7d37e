//! Plans hot-plug: compares the VM's specification with its VMM's devices and returns the next step. Does no I/O.
//!
//! ```text
//!   in the specification, not in the VMM ─────────► attach        the volume has grown ──► resize
//!   marked for detach, or not in the specification ► detach  ──► (the guest releases it)
//!   asked to leave, but no longer marked ────────► cancel the detach
//!   new memory target ───────────────────────────► set memory
//!   more vCPUs ──────────────────────────────────► add vCPUs
//!   new revision of the CD ──────────────────────► set the CD
//!   TAP without a NIC in specification and VMM ───► remove the TAP
//!   the VMM's devices have changed ──────────────► report
//! ```
//!
//! A volume is identified by its folder's name, not by its whole path: the pool may be mounted elsewhere by now, and the
//! guest must not lose its disk because of that. A NIC is identified by its MAC, and its TAP by name. The VMM refuses
//! hot-plug during a migration, so nothing is requested then.
//!
//! A TAP outlives its NIC. It is removed only when the VMM reports that the NIC is gone and has received the detach request:
//! then a late attach request can no longer use the TAP.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use drover_proto::Code;
use drover_proto::v1::{
    CancelDetachRequest, DetachDiskRequest, DetachNicRequest, MigrationPhase, MovedDisk, Network, Reason,
    SetMemoryRequest, VmDesired, VmDevice, VmDeviceState, VmDevices, VmDisk, VmNic, VmSpec, VmmDevice,
    VmmDeviceState, VmmDevices, VmmState, Volume,
};

use super::action::{Action, Detach, HotplugDevice, cd_change_name, reason};
use super::observed::{Observed, ObservedVmm, VmmStatus};
use crate::vmm::seed::{SEED_FILE, SEED_SLOT};

const SLOTS_MAX: u32 = 31;
const DISK: &str = "disk";
const NIC: &str = "nic";

/// The specification with a slot for each disk and NIC. Missing slots are assigned in order, as the VMM does.
pub fn with_slots(spec: &VmSpec) -> VmSpec {
    let mut spec = spec.clone();
    let disks = spec.disks.iter_mut().map(|disk| &mut disk.slot);
    let slots: Vec<&mut u32> = disks
        .chain(spec.nics.iter_mut().map(|nic| &mut nic.slot))
        .collect();
    let assigned: BTreeSet<u32> = slots.iter().map(|slot| **slot).collect();
    let mut free = (1..=SLOTS_MAX).filter(|slot| !assigned.contains(slot));
    for slot in slots.into_iter().filter(|slot| **slot == 0) {
        *slot = free.next().unwrap_or(0);
    }
    spec
}

struct DesiredDevice<'a> {
    slot: u32,
    detach_revision: u64,
    spec: DeviceSpec<'a>,
}

#[derive(Clone, Copy)]
enum DeviceSpec<'a> {
    Disk(&'a VmDisk, Option<&'a Volume>),
    Nic(&'a VmNic, Option<&'a Network>),
}

impl<'a> DesiredDevice<'a> {
    fn disk(disk: &'a VmDisk, volumes: &'a [Volume]) -> Self {
        let volume = volumes.iter().find(|volume| volume.name == disk.volume);
        Self {
            slot: disk.slot,
            detach_revision: disk.detach_revision,
            spec: DeviceSpec::Disk(disk, volume),
        }
    }

    fn nic(nic: &'a VmNic, networks: &'a [Network]) -> Self {
        let network = networks.iter().find(|network| network.name == nic.network);
        Self {
            slot: nic.slot,
            detach_revision: nic.detach_revision,
            spec: DeviceSpec::Nic(nic, network),
        }
    }

    fn name(&self) -> &'a str {
        match self.spec {
            DeviceSpec::Disk(disk, _) => &disk.volume,
            DeviceSpec::Nic(nic, _) => &nic.mac,
        }
    }

    fn kind(&self) -> &'static str {
        match self.spec {
            DeviceSpec::Disk(..) => DISK,
            DeviceSpec::Nic(..) => NIC,
        }
    }

    fn is(&self, device: &VmmDevice) -> bool {
        let named = match self.spec {
            DeviceSpec::Disk(_, Some(volume)) if volume.is_on_export() => device.path == volume.export,
            _ => name_of(device, &[]) == self.name(),
        };
        device.slot == self.slot && device.kind == self.kind() && named
    }

    /// The device with its backend; `None` if the controllers did not send the backend.
    fn hotplug_device(&self) -> Option<HotplugDevice> {
        Some(match self.spec {
            DeviceSpec::Disk(disk, volume) => HotplugDevice::Disk(disk.clone(), volume?.clone()),
            DeviceSpec::Nic(nic, network) => HotplugDevice::Nic(nic.clone(), network?.clone()),
        })
    }

    /// The device as the VMM would report it, for requests about a device that the VMM does not have.
    fn as_absent(&self) -> VmmDevice {
        VmmDevice {
            slot: self.slot,
            kind: self.kind().to_owned(),
            mac: match self.spec {
                DeviceSpec::Disk(..) => String::new(),
                DeviceSpec::Nic(nic, _) => nic.mac.clone(),
            },
            ..VmmDevice::default()
        }
    }
}

/// The volume's name or the NIC's MAC.
fn name_of<'a>(device: &'a VmmDevice, volumes: &'a [Volume]) -> &'a str {
    if device.kind == NIC {
        return &device.mac;
    }
    let is_its = |volume: &&Volume| volume.is_on_export() && volume.export == device.path;
    if let Some(volume) = volumes.iter().find(is_its) {
        return &volume.name;
    }
    let folder = Path::new(&device.path).parent().and_then(Path::file_name);
    folder.and_then(|name| name.to_str()).unwrap_or_default()
}

/// The volume's name and the size in bytes of each disk, by slot. The seed disk is left out.
pub(crate) fn disks_of<'a>(devices: &'a [VmmDevice], volumes: &'a [Volume]) -> BTreeMap<u32, (&'a str, u64)> {
    let disks = devices
        .iter()
        .filter(|device| device.kind == DISK && !is_seed(device));
    disks
        .map(|disk| (disk.slot, (name_of(disk, volumes), disk.size_bytes)))
        .collect()
}

/// Why the device is missing, or why the guest's I/O waits for it.
fn device_error(vmm: &ObservedVmm, device: &VmmDevice, name: &str) -> Option<Reason> {
    let failed = vmm.hotplug.failed.get(name).cloned();
    let waits = || {
        let message = format!("{} {}", device.path, device.connection_error);
        (!device.connection_error.is_empty()).then(|| reason(Code::DiskUnusable, &message))
    };
    failed.or_else(waits)
}

fn report(
    vmm: &ObservedVmm,
    current: &VmmDevices,
    desired: &[DesiredDevice<'_>],
    volumes: &[Volume],
) -> VmDevices {
    let hotplugged = current.devices.iter().filter(|device| is_hotpluggable(device));
    let mut devices: Vec<VmDevice> = hotplugged
        .map(|device| VmDevice {
            slot: device.slot,
            volume: if device.kind == DISK {
                name_of(device, volumes)
            } else {
                ""
            }
            .to_owned(),
            mac: device.mac.clone(),
            state: match device.state() {
                VmmDeviceState::Attached => VmDeviceState::Attached,
                _ => VmDeviceState::Ejecting,
            }
            .into(),
            size_bytes: device.size_bytes,
            io_path: device.io_path.clone(),
            reason: device_error(vmm, device, name_of(device, volumes)),
            addresses: vmm.addresses.get(&device.mac).cloned().unwrap_or_default(),
        })
        .collect();
    let is_missing =
        |desired: &&DesiredDevice<'_>| !current.devices.iter().any(|device| device.slot == desired.slot);
    for desired in desired.iter().filter(is_missing) {
        if let Some(reason) = vmm.hotplug.failed.get(desired.name()).cloned() {
            let absent = desired.as_absent();
            devices.push(VmDevice {
                slot: desired.slot,
                volume: if desired.kind() == DISK {
                    desired.name()
                } else {
                    ""
                }
                .to_owned(),
                mac: absent.mac,
                state: VmDeviceState::Failed.into(),
                size_bytes: 0,
                io_path: String::new(),
                reason: Some(reason),
                addresses: Vec::new(),
            });
        }
    }
    devices.sort_by_key(|device| device.slot);
    VmDevices {
        devices,
        revision: current.revision,
        hotplug_ready: current.hotplug_ready,
        power_button_ready: current.power_button_ready,
        device_model: current.device_model,
        power_button_seq: current.power_button_seq,
        memory: current.memory,
        reports_nics: true,
        cdrom_revision: current.cd_revision.unwrap_or_default(),
        cdrom_problem: None,
        vcpus: current.vcpus,
        enforces_io_limits: current.io_limits.is_some(),
    }
}

/// A request for a new memory target. The VMM keeps the newest revision, also across migrations.
fn memory_request(current: &VmmDevices, spec: &VmSpec) -> Option<SetMemoryRequest> {
    let current = current.memory?.revision;
    (current < spec.memory_revision).then(|| SetMemoryRequest {
        revision: spec.memory_revision,
        target_mib: target_mib(spec),
    })
}

/// The guest's memory target, MiB.
pub fn target_mib(spec: &VmSpec) -> u64 {
    match spec.memory_target_mib {
        0 => spec.memory_mib,
        target => target.min(spec.memory_mib),
    }
}

fn detach(vmm: &ObservedVmm, revision: u64, name: &str, device: &VmmDevice) -> Action {
    let slot = device.slot;
    Action::Detach {
        id: vmm.id.clone(),
        name: name.to_owned(),
        request: if device.kind == NIC {
            let mac = device.mac.clone();
            Detach::Nic(DetachNicRequest { revision, slot, mac })
        } else {
            let path = device.path.clone();
            Detach::Disk(DetachDiskRequest { revision, slot, path })
        },
    }
}

/// Whether the device is the cloud-init seed disk, which belongs to the VMM and is not hot-plugged.
fn is_seed(device: &VmmDevice) -> bool {
    device.slot == SEED_SLOT
        && Path::new(&device.path)
            .file_name()
            .is_some_and(|name| name == SEED_FILE)
}

/// Whether the device is a disk or NIC that a VM specification can list.
fn is_hotpluggable(device: &VmmDevice) -> bool {
    [DISK, NIC].contains(&device.kind.as_str()) && !is_seed(device)
}

/// Returns the next step for the VM's devices.
pub fn next(
    observed: &Observed,
    vmm: &ObservedVmm,
    status: &VmmStatus,
    desired_vm: &VmDesired,
) -> Option<Action> {
    let current = status.devices.as_ref()?;
    let spec = with_slots(desired_vm.spec.as_ref()?);
    if status.state != VmmState::Running || !vmm.epoch_confirmed {
        return None;
    }
    let id = vmm.id.clone();
    if desired_vm.nmi > current.nmi_seq && current.device_model >= drover_vmm_config::DEVICE_MODEL_GUESTS {
        let request = desired_vm.nmi;
        return Some(Action::InjectNmi { id, request });
    }
    if desired_vm.shutdown > current.power_button_seq {
        let request = desired_vm.shutdown;
        return Some(Action::PressPowerButton { id, request });
    }
    if let Some(request) = memory_request(current, &spec) {
        return Some(Action::SetMemory { id, request });
    }
    let disks = spec
        .disks
        .iter()
        .map(|disk| DesiredDevice::disk(disk, &desired_vm.volumes));
    let nics = spec
        .nics
        .iter()
        .map(|nic| DesiredDevice::nic(nic, &desired_vm.networks));
    let all: Vec<DesiredDevice<'_>> = disks.chain(nics).collect();
    let lacks_cd = current
        .cd_revision
        .is_some_and(|taken| taken < spec.cdrom_revision);
    let cd_change = lacks_cd.then(|| cd_change_name(spec.cdrom_revision));
    let devices = VmDevices {
        cdrom_problem: cd_change
            .as_ref()
            .and_then(|name| vmm.hotplug.failed.get(name).cloned()),
        ..report(vmm, current, &all, &desired_vm.volumes)
    };
    if vmm.hotplug.reported.as_ref() != Some(&devices) {
        return Some(Action::ReportDevices { id, devices });
    }
    let is_migrating = desired_vm.migration.as_ref().is_some_and(|migration| {
        let ended = matches!(migration.phase(), MigrationPhase::Aborted | MigrationPhase::Done);
        migration.from == observed.host && migration.epoch == desired_vm.epoch + 1 && !ended
    });
    if is_migrating || status.outgoing.is_some() {
        return None;
    }
    // Exclude 0, which a VM without `max_vcpus` reports because it cannot hot-plug vCPUs.
    if (1..spec.vcpus).contains(&current.vcpus) {
        let vcpus = spec.vcpus;
        return Some(Action::AddVcpus { id, vcpus });
    }
    // Change the CD before a pending snapshot starts: the snapshot's specification already has the new CD.
    if cd_change.is_some_and(|name| !vmm.hotplug.backing_off.contains(&name)) {
        let (revision, image) = (spec.cdrom_revision, spec.cdrom.clone());
        return Some(Action::SetCd { id, revision, image });
    }
    let revision = spec.devices_revision;
    // First free each slot whose device differs from the specification.
    let leftover = current.devices.iter().find(|device| {
        let known = all.iter().any(|desired| desired.is(device));
        is_attached(device) && !known && is_hotpluggable(device)
    });
    if let Some(leftover) = leftover {
        return Some(detach(
            vmm,
            revision,
            name_of(leftover, &desired_vm.volumes),
            leftover,
        ));
    }
    if let Some(release) = unused_tap(vmm, current, &spec) {
        return Some(release);
    }
    // Try failed devices last, so that they do not block the others.
    let mut ordered: Vec<&DesiredDevice<'_>> = all.iter().collect();
    ordered.sort_by_key(|desired| {
        let failed = vmm.hotplug.failed.contains_key(desired.name());
        (desired.detach_revision == 0, failed)
    });
    ordered
        .into_iter()
        .find_map(|desired| step_for_device(vmm, current, revision, desired))
}

/// Why the VMM cannot mirror the disks in `moved`, if it cannot. Mirroring goes by slot, and a slot may hold another volume.
pub fn obstacle_to_moves(status: &VmmStatus, desired_vm: &VmDesired, moved: &[MovedDisk]) -> Option<Reason> {
    let vm = &desired_vm.vm;
    let devices = status.devices.iter().flat_map(|current| &current.devices);
    let spec = with_slots(desired_vm.spec.as_ref()?);
    let has = |moved: &MovedDisk| {
        let mut disks = spec.disks.iter();
        let disk = disks.find(|disk| (&disk.volume, disk.slot) == (&moved.volume, moved.slot));
        disk.is_some_and(|disk| {
            let desired = DesiredDevice::disk(disk, &desired_vm.volumes);
            // Accept ejecting disks: the guest might never release them, and the eject request migrates with the VM.
            let is_on_bus =
                |device: &VmmDevice| is_attached(device) || device.state() == VmmDeviceState::Ejecting;
            // The UEFI variables disk is not on the bus, and is never hot-plugged.
            disk.uefi_variables
                || devices
                    .clone()
                    .any(|device| desired.is(device) && is_on_bus(device))
        })
    };
    let missing = &moved.iter().find(|moved| !has(moved))?.volume;
    let message = format!("volume {missing} is not attached to {vm} at the moment; see `ctl vm show {vm}`");
    Some(reason(Code::DeviceBusy, message))
}

fn is_attached(device: &VmmDevice) -> bool {
    device.state() == VmmDeviceState::Attached
}

/// The next step for a desired device whose slot is free or already contains that device.
fn step_for_device(
    vmm: &ObservedVmm,
    current: &VmmDevices,
    revision: u64,
    desired: &DesiredDevice<'_>,
) -> Option<Action> {
    let in_slot = current.devices.iter().find(|device| device.slot == desired.slot);
    let id = vmm.id.clone();
    if desired.detach_revision > 0 {
        let received = current.revision >= desired.detach_revision;
        let attached = in_slot.is_some_and(is_attached);
        let absent = desired.as_absent();
        // Send the detach even if the VMM lacks the device: its revision makes the VMM reject a late attach request.
        return (!received || attached)
            .then(|| detach(vmm, revision, desired.name(), in_slot.unwrap_or(&absent)));
    }
    if vmm.hotplug.backing_off.contains(desired.name()) {
        return None;
    }
    match (in_slot, desired.spec) {
        (None, _) => Some(Action::Attach {
            id,
            revision,
            device: desired.hotplug_device()?,
        }),
        (Some(device), _) if device.state() == VmmDeviceState::Ejecting && desired.is(device) => {
            let slot = desired.slot;
            Some(Action::CancelDetach {
                id,
                name: desired.name().to_owned(),
                request: CancelDetachRequest { revision, slot },
            })
        }
        (Some(device), DeviceSpec::Disk(_, Some(volume)))
            if is_attached(device) && device.size_bytes < volume.size_bytes =>
        {
            Some(Action::ResizeDisk {
                id,
                slot: desired.slot,
                volume: volume.clone(),
                path: device.path.clone(),
            })
        }
        (Some(_), _) => None,
    }
}

/// Finds a TAP whose NIC is neither in the specification nor in the VMM, and can no longer be attached.
fn unused_tap(vmm: &ObservedVmm, current: &VmmDevices, spec: &VmSpec) -> Option<Action> {
    let id = vmm.id.clone();
    let mut unused = vmm
        .nics
        .iter()
        .filter(|kept| current.devices.iter().all(|device| device.tap != kept.tap));
    unused.find_map(|kept| {
        let mac = kept.mac_text();
        let of_spec = spec
            .nics
            .iter()
            .find(|nic| nic.mac == mac && nic.attach_revision == kept.revision);
        // Send no detach if a new NIC has this MAC: a late request would remove the new NIC. Attaching the new NIC also
        // makes the VMM reject older requests.
        let is_replaced = || {
            let same_mac = |nic: &VmNic| nic.mac == mac && nic.detach_revision == 0;
            current.revision < spec.devices_revision && spec.nics.iter().any(same_mac)
        };
        match of_spec {
            Some(nic) if nic.detach_revision == 0 => None,
            None if is_replaced() => None,
            // `step_for_device` sends the detach request.
            Some(nic) if current.revision < nic.detach_revision => None,
            None if current.revision < spec.devices_revision => {
                let absent = VmmDevice {
                    slot: kept.slot.max(1),
                    kind: NIC.to_owned(),
                    mac: mac.clone(),
                    ..VmmDevice::default()
                };
                Some(detach(vmm, spec.devices_revision, &mac, &absent))
            }
            _ => Some(Action::RemoveTap {
                id: id.clone(),
                tap: kept.tap.clone(),
            }),
        }
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use drover_proto::v1::{Migration, VmMemory};

    use super::*;
    use crate::reconcile::observed::{HotplugStatus, ProcessState};
    use crate::vmm::id::VmmId;

    const MIB: u64 = 1 << 20;

    fn disk(volume: &str, slot: u32) -> VmDisk {
        VmDisk {
            volume: volume.into(),
            slot,
            ..VmDisk::default()
        }
    }

    fn device(volume: &str, slot: u32, state: VmmDeviceState) -> VmmDevice {
        VmmDevice {
            slot,
            kind: "disk".into(),
            path: format!("/pool/{volume}/data.raw"),
            size_bytes: MIB,
            state: state.into(),
            ..VmmDevice::default()
        }
    }

    /// The next step after the current devices were reported.
    fn step(
        disks: &[VmDisk],
        revision: u64,
        has: VmmDevices,
        change: impl Fn(&mut VmDesired),
    ) -> Option<Action> {
        step_after(&[], disks, revision, has, change)
    }

    #[test]
    fn nbd_volume_is_identified_by_its_uri() {
        let uri = "nbd://10.0.0.5:10809/data";
        let has = |path: &str| VmmDevices {
            devices: vec![VmmDevice {
                path: path.into(),
                ..device("any", 1, VmmDeviceState::Attached)
            }],
            ..VmmDevices::default()
        };
        let on_export = |desired_vm: &mut VmDesired| uri.clone_into(&mut desired_vm.volumes[0].export);
        assert_eq!(step(&[disk("data", 1)], 0, has(uri), on_export), None);
        let other = step(
            &[disk("data", 1)],
            0,
            has("nbd://10.0.0.5:10809/other"),
            on_export,
        );
        assert!(matches!(other, Some(Action::Detach { .. })), "{other:?}");
    }

    /// Like `step`, after attaching the volumes in `failed` has failed.
    fn step_after(
        failed: &[&str],
        disks: &[VmDisk],
        revision: u64,
        has: VmmDevices,
        change: impl Fn(&mut VmDesired),
    ) -> Option<Action> {
        step_resting(&[], failed, disks, revision, has, change)
    }

    /// Like `step_after`, while the devices in `backing_off` wait for a retry.
    fn step_resting(
        backing_off: &[&str],
        failed: &[&str],
        disks: &[VmDisk],
        revision: u64,
        has: VmmDevices,
        change: impl Fn(&mut VmDesired),
    ) -> Option<Action> {
        let volume = |disk: &VmDisk| Volume {
            name: disk.volume.clone(),
            size_bytes: MIB,
            ..Volume::default()
        };
        let mut wanted = VmDesired {
            epoch: 3,
            spec: Some(VmSpec {
                disks: disks.to_vec(),
                devices_revision: revision,
                ..VmSpec::default()
            }),
            volumes: disks.iter().map(volume).collect(),
            ..VmDesired::default()
        };
        change(&mut wanted);
        let status = VmmStatus {
            state: VmmState::Running,
            reason: None,
            outgoing: None,
            devices: Some(has.clone()),
            snapshot: None,
        };
        let mut vmm = ObservedVmm {
            id: VmmId::start("vm1", 3),
            process: ProcessState::Responsive(status.clone()),
            epoch_confirmed: true,
            commit_refused: false,
            outgoing_started: None,
            switch_requested: None,
            commit_delivered: false,
            end_reported: false,
            snapshot_started: None,
            snapshot_reported: None,
            hotplug: HotplugStatus {
                failed: failed
                    .iter()
                    .map(|volume| ((*volume).to_owned(), Reason::default()))
                    .collect(),
                backing_off: backing_off.iter().map(|volume| (*volume).to_owned()).collect(),
                ..HotplugStatus::default()
            },
            nics: Vec::new(),
            addresses: BTreeMap::new(),
        };
        let observed = Observed {
            host: "host1".into(),
            ..Observed::default()
        };
        let first = next(&observed, &vmm, &status, &wanted);
        if let Some(Action::ReportDevices { devices, .. }) = &first {
            vmm.hotplug.reported = Some(devices.clone());
            return next(&observed, &vmm, &status, &wanted);
        }
        first
    }

    fn has(revision: u64, devices: &[VmmDevice]) -> VmmDevices {
        VmmDevices {
            devices: devices.to_vec(),
            revision,
            ..VmmDevices::default()
        }
    }

    fn untouched(_: &mut VmDesired) {}

    /// Starts a migration to another host.
    fn moving(desired_vm: &mut VmDesired) {
        let mut migration = Migration {
            from: "host1".into(),
            epoch: 4,
            ..Migration::default()
        };
        migration.set_phase(MigrationPhase::PreCopy);
        desired_vm.migration = Some(migration);
    }

    #[test]
    fn failed_attach_does_not_block_other_devices() {
        let mut disks = [disk("a", 1), disk("b", 2), disk("c", 3)];
        let next =
            |disks: &[VmDisk], failed: &[&str]| match step_after(failed, disks, 9, has(8, &[]), untouched) {
                Some(Action::Attach { device, .. }) => format!("attach {}", device.name()),
                Some(Action::Detach { name, .. }) => format!("detach {name}"),
                other => format!("{other:?}"),
            };
        assert_eq!(next(&disks, &[]), "attach a");
        assert_eq!(next(&disks, &["a"]), "attach b");
        assert_eq!(next(&disks, &["a", "b", "c"]), "attach a");
        disks[1].detach_revision = 9;
        assert_eq!(next(&disks, &["a", "b"]), "detach b");
    }

    #[test]
    fn backoff_delays_attach_and_resize_but_not_detach() {
        use VmmDeviceState::Attached;
        let mut disks = [disk("a", 1)];
        let grown = |desired_vm: &mut VmDesired| desired_vm.volumes[0].size_bytes = 2 * MIB;
        let there = || has(9, &[device("a", 1, Attached)]);
        assert_eq!(
            step_resting(&["a"], &["a"], &disks, 9, has(9, &[]), untouched),
            None
        );
        assert_eq!(step_resting(&["a"], &["a"], &disks, 9, there(), grown), None);
        let again = step_after(&["a"], &disks, 9, there(), grown);
        assert!(matches!(&again, Some(Action::ResizeDisk { .. })), "{again:?}");
        disks[0].detach_revision = 10;
        let back = step_resting(&["a"], &["a"], &disks, 10, there(), untouched);
        assert!(matches!(&back, Some(Action::Detach { .. })), "{back:?}");
    }

    #[test]
    fn only_missing_disks_are_attached() {
        use VmmDeviceState::{Attached, Ejecting};
        let disks = [disk("a", 1), disk("b", 5)];
        let attached = step(&disks, 7, has(0, &[device("a", 1, Attached)]), untouched);
        assert!(
            matches!(&attached, Some(Action::Attach { revision: 7, device: HotplugDevice::Disk(disk, _), .. }) if disk.slot == 5),
            "{attached:?}"
        );
        let both = [device("a", 1, Attached), device("b", 5, Attached)];
        assert_eq!(step(&disks, 7, has(7, &both), untouched), None);
        // A slot is used again only after its device is released, and no specified disk is detached.
        let taken = [device("a", 1, Attached), device("c", 5, Attached)];
        let detached = step(&disks, 7, has(6, &taken), untouched);
        assert!(
            matches!(&detached, Some(Action::Detach { request: Detach::Disk(request), .. }) if request.slot == 5)
        );
        let leaving = [device("a", 1, Attached), device("c", 5, Ejecting)];
        assert_eq!(step(&disks, 7, has(7, &leaving), untouched), None);
        let counted = [disk("a", 0), disk("b", 0)];
        assert_eq!(
            step(
                &counted,
                0,
                has(0, &[device("a", 1, Attached), device("b", 2, Attached)]),
                untouched
            ),
            None
        );
    }

    #[test]
    fn seed_disk_is_not_detached() {
        let mut seed = device("e3-start", SEED_SLOT, VmmDeviceState::Attached);
        seed.path = "/data/vms/vm1/e3-start/seed.img".into();
        let there = has(7, &[device("a", 1, VmmDeviceState::Attached), seed.clone()]);
        assert_eq!(step(&[disk("a", 1)], 7, there.clone(), untouched), None);
        // The seed disk is recognized only in its reserved slot; elsewhere a disk with this file name is ordinary.
        seed.slot = 3;
        let taken = step(&[], 7, has(7, &[seed]), untouched);
        assert!(matches!(&taken, Some(Action::Detach { .. })), "{taken:?}");
    }

    #[test]
    fn withdrawn_detach_is_cancelled_or_the_disk_is_attached_again() {
        use VmmDeviceState::{Ejecting, Leaving};
        let next = |devices: &[VmmDevice]| step(&[disk("a", 1)], 9, has(8, devices), untouched);
        let expected = CancelDetachRequest { revision: 9, slot: 1 };
        let cancelled = next(&[device("a", 1, Ejecting)]);
        assert!(
            matches!(&cancelled, Some(Action::CancelDetach { request, .. }) if *request == expected),
            "{cancelled:?}"
        );
        assert_eq!(next(&[device("a", 1, Leaving)]), None);
        assert!(matches!(next(&[]), Some(Action::Attach { .. })));
    }

    #[test]
    fn detach_is_sent_even_for_an_absent_disk() {
        use VmmDeviceState::{Attached, Ejecting};
        let wish = VmDisk {
            detach_revision: 8,
            ..disk("a", 1)
        };
        let wish = [wish];
        for (has, told) in [
            (has(7, &[]), true),
            (has(8, &[]), false),
            (has(7, &[device("a", 1, Attached)]), true),
            (has(7, &[device("a", 1, Ejecting)]), true),
            (has(8, &[device("a", 1, Ejecting)]), false),
        ] {
            let next = step(&wish, 8, has.clone(), untouched);
            let detaches = matches!(&next, Some(Action::Detach { request: Detach::Disk(request), .. }) if request.revision == 8);
            assert_eq!((detaches, next.is_some()), (told, told), "{has:?}");
        }
    }

    #[test]
    fn migration_blocks_attach_and_power_button_is_pressed_once() {
        assert_eq!(step(&[disk("a", 1)], 1, has(0, &[]), moving), None);
        let asked = |desired_vm: &mut VmDesired| desired_vm.shutdown = 2;
        let pressed = |pressed| VmmDevices {
            power_button_seq: pressed,
            ..VmmDevices::default()
        };
        assert!(matches!(
            step(&[], 0, pressed(1), asked),
            Some(Action::PressPowerButton { request: 2, .. })
        ));
        assert_eq!(step(&[], 0, pressed(2), asked), None);
    }

    #[test]
    fn memory_target_is_sent_once_per_revision_even_during_migration() {
        let told = |revision| VmmDevices {
            memory: Some(VmMemory {
                revision,
                ..VmMemory::default()
            }),
            ..VmmDevices::default()
        };
        let wanted = |target: u64, is_moved: bool| {
            move |desired_vm: &mut VmDesired| {
                let spec = desired_vm.spec.get_or_insert_default();
                (spec.memory_mib, spec.memory_target_mib, spec.memory_revision) = (64, target, 3);
                if is_moved {
                    moving(desired_vm);
                }
            }
        };
        for (target, is_moved, want) in [(32, false, 32), (0, true, 64)] {
            match step(&[], 0, told(2), wanted(target, is_moved)) {
                Some(Action::SetMemory { request, .. }) => {
                    assert_eq!((request.revision, request.target_mib), (3, want));
                }
                other => panic!("{other:?}"),
            }
            assert_eq!(step(&[], 0, told(3), wanted(target, is_moved)), None);
        }
        assert_eq!(
            step(&[], 0, has(0, &[]), wanted(32, false)),
            None,
            "a VMM without a balloon, of a version before it"
        );
    }

    #[test]
    fn missing_vcpus_are_added_unless_the_vm_migrates() {
        let with = |vcpus| VmmDevices {
            vcpus,
            ..VmmDevices::default()
        };
        let four = |desired_vm: &mut VmDesired| desired_vm.spec.get_or_insert_default().vcpus = 4;
        assert!(matches!(
            step(&[], 0, with(2), four),
            Some(Action::AddVcpus { vcpus: 4, .. })
        ));
        for vcpus in [0, 4, 5] {
            assert_eq!(step(&[], 0, with(vcpus), four), None);
        }
        let migrating = |desired_vm: &mut VmDesired| {
            four(desired_vm);
            moving(desired_vm);
        };
        assert_eq!(step(&[], 0, with(2), migrating), None);
    }

    #[test]
    fn new_cd_is_inserted_except_during_migration_or_backoff() {
        let drive = |cd_revision| VmmDevices {
            cd_revision,
            devices: vec![VmmDevice {
                kind: "cdrom".into(),
                ..device("images", 26, VmmDeviceState::Attached)
            }],
            ..VmmDevices::default()
        };
        let second = |desired_vm: &mut VmDesired| desired_vm.spec.get_or_insert_default().cdrom_revision = 2;
        let inserts = |action| matches!(action, Some(Action::SetCd { revision: 2, .. }));
        assert!(inserts(step(&[], 0, drive(Some(1)), second)));
        assert!(inserts(step_resting(
            &["CD 1"],
            &["CD 1"],
            &[],
            0,
            drive(Some(0)),
            second
        )));
        assert_eq!(
            step_resting(&["CD 2"], &["CD 2"], &[], 0, drive(Some(1)), second),
            None
        );
        assert_eq!(step(&[], 0, drive(Some(2)), second), None);
        assert_eq!(step(&[], 0, drive(None), second), None);
        let migrating = |desired_vm: &mut VmDesired| {
            second(desired_vm);
            moving(desired_vm);
        };
        assert_eq!(step(&[], 0, drive(Some(1)), migrating), None);
    }

    #[test]
    fn grown_volume_resizes_its_disk_and_failures_are_reported() {
        let grown = |desired_vm: &mut VmDesired| desired_vm.volumes[0].size_bytes = 2 * MIB;
        let there = has(0, &[device("a", 1, VmmDeviceState::Attached)]);
        assert!(matches!(
            step(&[disk("a", 1)], 0, there, grown),
            Some(Action::ResizeDisk { slot: 1, .. })
        ));
        let mut hotplug = HotplugStatus::default();
        hotplug.failed.insert("a".into(), Reason::default());
        let vmm = ObservedVmm {
            id: VmmId::start("vm1", 3),
            process: ProcessState::Unresponsive,
            epoch_confirmed: true,
            commit_refused: false,
            outgoing_started: None,
            switch_requested: None,
            commit_delivered: false,
            end_reported: false,
            snapshot_started: None,
            snapshot_reported: None,
            hotplug,
            nics: Vec::new(),
            addresses: BTreeMap::new(),
        };
        let lacks = disk("a", 4);
        let reported = report(
            &vmm,
            &VmmDevices::default(),
            &[DesiredDevice::disk(&lacks, &[])],
            &[],
        );
        assert_eq!(
            (reported.devices[0].slot, reported.devices[0].state()),
            (4, VmDeviceState::Failed)
        );
    }
}
