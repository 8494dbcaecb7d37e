//! Hot-plug and hot-unplug of devices, added vCPUs, and the power button.
//!
//! ```text
//!   AttachDisk, AttachNic ─► open, acquire ─► plug, fill the slot ─► the guest finds it
//!   DetachDisk, DetachNic ─► ask ───────────────► the guest releases the slot ─► off the bus ─► closed, released: no longer listed
//!                             └── CancelDetach ─► the device stays, and the guest scans the slot
//! ```
//!
//! A disk is opened and locked, and a tap opened, before the machine's lock is taken, since storage may hang and
//! grants must not wait for it; whether the VM may still get it is checked again under the lock, under which a
//! migration begins too. So an attach is done completely or not at all, and a migrating VM gets no device. A pending
//! request to release a device migrates with the VM.

use std::path::PathBuf;

use drover_proto::v1::{
    AddVcpusRequest, AttachDiskRequest, AttachNicRequest, CancelDetachRequest, DetachDiskRequest,
    DetachNicRequest, PowerButtonRequest, ResizeDiskRequest, VmmDevice, VmmDeviceState, VmmDevices, VmmInfo,
};
use drover_proto::{ApiError, Code};
use drover_vmm_config::served::Endpoint;
use tracing::info;

use super::{Core, Machine, io_limits, nic_links};
use crate::block::SECTOR;
use crate::config::{self, DiskConfig, FenceConfig, NicConfig, mac_text, parse_mac};
use crate::devices::acpi::Registers;
use crate::devices::device_manager::{DeviceSpec, Nic, PreparedDevice};
use crate::devices::guest_agent::GuestAgent;
use crate::devices::pci::SLOTS;
use crate::devices::virtio::net::tap::{EarlyOpen, Tap};
use crate::sys::time::boottime_ns;
use crate::vm::Vm;

/// The latest requests.
#[derive(Default)]
pub(super) struct HotplugState {
    revision: u64,
    pressed: u64,
}

fn slot_of(slot: u32) -> Result<usize, ApiError> {
    let found = usize::try_from(slot)
        .ok()
        .filter(|slot| (1..SLOTS).contains(slot));
    found.ok_or_else(|| {
        let message = format!("slot is {slot}, must be 1..={}", SLOTS - 1);
        ApiError::new(Code::InvalidArgument, message).field("slot")
    })
}

/// Whether `device` is the disk at `path`.
fn is_disk(device: &VmmDevice, path: &str) -> bool {
    device.kind == "disk" && device.path == path
}

fn is_leaving(device: &VmmDevice) -> bool {
    device.state() == VmmDeviceState::Leaving
}

impl Machine {
    /// The report about the slots. Whether the guest has drivers for them is filled in on request: the guest may
    /// change it at any rate.
    pub(super) fn device_report(&self, core: &Core, vm: &Vm) -> VmmDevices {
        let registers = vm.devices().acpi.registers();
        let mut devices = vm.devices().manager.list();
        for device in &mut devices {
            let slot = usize::try_from(device.slot).expect("few slots");
            if !is_leaving(device) && registers.is_release_requested(slot) {
                device.set_state(VmmDeviceState::Ejecting);
            }
        }
        VmmDevices {
            devices,
            revision: core.hotplug.revision,
            power_button_seq: core.hotplug.pressed,
            supports_unnumbered_press: true,
            hotplug_ready: false,
            power_button_ready: false,
            device_model: vm.device_model(),
            memory: self.balloon_report(core, vm),
            cd_revision: vm.devices().manager.cd_drive().map(|drive| drive.revision()),
            supports_nic_hotplug: true,
            supports_nbd: true,
            supports_disk_moves: true,
            io_limits: Some(core.io_limits.clone()),
            nic_links: Some(core.nic_links.clone()),
            nmi_seq: vm.devices().crash().map_or(0, |crash| crash.nmi_seq),
            vcpus: vm.present_vcpus().unwrap_or(0),
            nic_queues: u32::try_from(config::nic_pairs(&self.config)).expect("a NIC has few queues"),
        }
    }

    /// Fills in which hot-plug events the guest has drivers for.
    pub(super) fn fill_guest_readiness(&self, info: &mut VmmInfo) {
        if let (Some(vm), Some(devices)) = (self.vm(), &mut info.devices) {
            let registers = vm.devices().acpi.registers();
            devices.hotplug_ready = registers.has_slot_driver();
            let port = self.agent_port();
            let has_agent = port.is_some_and(|port| port.with_agent(|agent| agent.is_connected()));
            devices.power_button_ready = registers.has_button_driver() || has_agent;
            if let Some(memory) = &mut devices.memory {
                memory.driver = vm.devices().manager.balloon_has_driver();
            }
        }
    }

    /// The VM, if its devices can be changed, or a snapshot taken: it runs, and is neither being migrated nor
    /// snapshotted. It may be paused for a backup, which the caller interrupts.
    pub(super) fn check_changeable(&self, core: &Core) -> Result<&Vm, ApiError> {
        let moving = core.migration.as_ref().filter(|migration| migration.outgoing);
        if moving.is_some() || core.engine_busy {
            let id = moving.map_or("an aborted one that is still ending", |migration| &migration.id);
            let message = format!("a migration of this VM is in progress: {id}");
            return Err(ApiError::new(Code::MigrationActive, message));
        }
        core.snapshots.newest.refuse_if_active()?;
        match self.vm() {
            Some(vm) if core.takes_input() => Ok(vm),
            _ => {
                let state = core.permission.state(boottime_ns()).as_str_name();
                let message = format!("cannot change or snapshot a VM in {state}");
                Err(ApiError::new(Code::VmState, message))
            }
        }
    }

    fn check_revision(core: &Core, revision: u64) -> Result<(), ApiError> {
        if revision >= core.hotplug.revision {
            return Ok(());
        }
        let message = format!(
            "the request is outdated: it has revision {revision}, but revision {} was already applied",
            core.hotplug.revision
        );
        Err(ApiError::new(Code::DeviceBusy, message).field("revision"))
    }

    /// Whether the slot already contains the requested device.
    fn is_plugged(vm: &Vm, slot: usize, matches: impl Fn(&VmmDevice) -> bool) -> Result<bool, ApiError> {
        let Some(at) = vm.devices().manager.at(slot) else {
            return Ok(false);
        };
        let stays = !is_leaving(&at) && !vm.devices().acpi.registers().is_release_requested(slot);
        if stays && matches(&at) {
            return Ok(true);
        }
        let message = format!(
            "slot {slot} still has the {} {}{}, which has not been released",
            at.kind, at.path, at.mac
        );
        Err(ApiError::new(Code::DeviceBusy, message).field("slot"))
    }

    /// Attaches the device that `open` returns, unless the slot contains it already. On return it is on the bus, and
    /// the guest was notified.
    fn attach(
        &self,
        slot: usize,
        revision: u64,
        matches: impl Fn(&VmmDevice) -> bool,
        open: impl FnOnce() -> Result<DeviceSpec, ApiError>,
    ) -> Result<VmmInfo, ApiError> {
        let _one = self.attach_lock.lock().expect("no holder of this lock panics");
        {
            let mut core = self.core();
            let vm = self.check_changeable(&core)?;
            Self::check_revision(&core, revision)?;
            vm.can_route()?;
            if Self::is_plugged(vm, slot, matches)? {
                core.hotplug.revision = revision;
                self.publish(&core);
                drop(core);
                return Ok(self.info());
            }
        }
        let mut prepared = PreparedDevice::new(open()?, self.console())?;
        prepared.acquire().map_err(|mut fault| {
            // Not retried while another process holds the lock: the error is reported like any other problem with the
            // disk.
            if fault.code == Code::DiskLocked {
                fault.code = Code::DiskUnusable;
            }
            fault
        })?;
        {
            let mut core = self.core();
            let vm = self.check_changeable(&core)?;
            Self::check_revision(&core, revision)?;
            self.interrupt_backup(&mut core, "a device is being attached");
            vm.devices().manager.plug(slot, prepared)?;
            io_limits::apply(&core.io_limits, vm);
            nic_links::apply(&core.nic_links, vm);
            vm.devices()
                .acpi
                .change(|registers| registers.report_device(slot));
            core.hotplug.revision = revision;
            info!(slot, "the device was attached");
            self.publish(&core);
        }
        Ok(self.info())
    }

    /// Asks the guest to release the device in the slot, if it is the right one.
    fn detach(
        &self,
        slot: usize,
        revision: u64,
        matches: impl Fn(&VmmDevice) -> bool,
    ) -> Result<VmmInfo, ApiError> {
        {
            let mut core = self.core();
            let vm = self.check_changeable(&core)?;
            Self::check_revision(&core, revision)?;
            let at = vm.devices().manager.at(slot);
            if at.is_some_and(|at| matches(&at) && !is_leaving(&at)) {
                let reminds = revision > core.hotplug.revision;
                if reminds || !vm.devices().acpi.registers().is_release_requested(slot) {
                    self.interrupt_backup(&mut core, "a device is being detached");
                    vm.devices()
                        .acpi
                        .change(|registers| registers.request_release(slot));
                    info!(slot, "the guest is asked to release its device");
                }
            }
            core.hotplug.revision = revision;
            self.publish(&core);
        }
        Ok(self.info())
    }

    /// Withdraws the request to release a device, unless the guest has released it already.
    pub fn cancel_detach(&self, request: &CancelDetachRequest) -> Result<VmmInfo, ApiError> {
        let slot = slot_of(request.slot)?;
        {
            let mut core = self.core();
            let vm = self.check_changeable(&core)?;
            Self::check_revision(&core, request.revision)?;
            // One change of the registers, because the guest can release the slot at any time.
            vm.devices().acpi.change(|registers| {
                if registers.is_release_requested(slot) {
                    registers.cancel_release(slot);
                    info!(slot, "the guest is no longer asked to release its device");
                }
            });
            core.hotplug.revision = request.revision;
            self.publish(&core);
        }
        Ok(self.info())
    }

    /// Attaches a disk to the running VM. On return it is on the bus, and the guest was notified.
    pub fn attach_disk(&self, request: &AttachDiskRequest) -> Result<VmmInfo, ApiError> {
        let slot = slot_of(request.slot)?;
        // The token of an export is stored inside it.
        let fenced = !request.fence.is_empty()
            || (Endpoint::is_meant_by(&request.path) && request.writer_generation > 0);
        let disk = DiskConfig {
            path: PathBuf::from(&request.path),
            read_only: request.read_only,
            serial: request.serial.clone(),
            slot: Some(request.slot),
            size_bytes: (request.size_bytes > 0).then_some(request.size_bytes),
            fence: fenced.then(|| FenceConfig {
                path: (!request.fence.is_empty()).then(|| PathBuf::from(&request.fence)),
                writers: request.writer_generation,
            }),
            uefi_variables: false,
            mirror_path: None,
        };
        disk.check()?;
        let matches = |at: &VmmDevice| is_disk(at, &request.path);
        self.attach(slot, request.revision, matches, || {
            let disk = config::open_disk(&disk, self.config.epoch)?;
            disk.probe()?;
            Ok(DeviceSpec::Disk(disk, config::disk_queues(&self.config)))
        })
    }

    /// Asks the guest to release a disk, if it has it.
    pub fn detach_disk(&self, request: &DetachDiskRequest) -> Result<VmmInfo, ApiError> {
        let slot = slot_of(request.slot)?;
        self.detach(slot, request.revision, |at| is_disk(at, &request.path))
    }

    /// Attaches a NIC on an existing tap to the running VM. On return it is on the bus, and the guest was notified.
    pub fn attach_nic(&self, request: &AttachNicRequest) -> Result<VmmInfo, ApiError> {
        let slot = slot_of(request.slot)?;
        let mtu = u16::try_from(request.mtu).map_err(|_| {
            let message = format!("mtu is {}, must be at most {}", request.mtu, u16::MAX);
            ApiError::new(Code::InvalidArgument, message).field("mtu")
        })?;
        let nic = NicConfig {
            tap: request.tap.clone(),
            mac: request.mac.clone(),
            mtu,
            slot: Some(request.slot),
        };
        let mac = nic.check()?;
        let text = mac_text(mac);
        let matches = |at: &VmmDevice| at.mac == text && at.tap == request.tap;
        self.attach(slot, request.revision, matches, || {
            self.check_unique(&text, &nic.tap)?;
            let tap = Tap::find(&nic.tap, EarlyOpen::No, config::nic_pairs(&self.config))?;
            Ok(DeviceSpec::Nic(Nic { tap, mac, mtu }))
        })
    }

    /// Checks that no other NIC of the VM has this address or tap.
    fn check_unique(&self, mac: &str, tap: &str) -> Result<(), ApiError> {
        let here = self.vm().map(|vm| vm.devices().manager.list());
        for at in here.into_iter().flatten() {
            let (field, value) = match (at.mac == mac, at.tap == tap) {
                (true, _) => ("mac", mac),
                (_, true) => ("tap", tap),
                _ => continue,
            };
            let message = format!("the NIC in slot {} already has the {field} {value}", at.slot);
            return Err(ApiError::new(Code::DeviceBusy, message).field(field));
        }
        Ok(())
    }

    /// Asks the guest to release a NIC, if it has it.
    pub fn detach_nic(&self, request: &DetachNicRequest) -> Result<VmmInfo, ApiError> {
        let slot = slot_of(request.slot)?;
        let mac = parse_mac(&request.mac).map(mac_text);
        let matches = |at: &VmmDevice| mac.as_ref() == Some(&at.mac);
        self.detach(slot, request.revision, matches)
    }

    /// Notifies the guest that a disk has grown, after its file has.
    pub fn resize_disk(&self, request: &ResizeDiskRequest) -> Result<VmmInfo, ApiError> {
        let slot = slot_of(request.slot)?;
        {
            let mut core = self.core();
            let vm = self.check_changeable(&core)?;
            let at = vm.devices().manager.at(slot);
            if !at.is_some_and(|at| is_disk(&at, &request.path) && !is_leaving(&at)) {
                let message = format!("slot {slot} does not have {}", request.path);
                return Err(ApiError::new(Code::DeviceBusy, message).field("slot"));
            }
            let disk = vm.devices().manager.disk(slot);
            if disk.is_some_and(|disk| disk.sectors() * SECTOR < request.size_bytes) {
                self.interrupt_backup(&mut core, "a disk is being resized");
            }
            vm.devices().manager.grow(slot, request.size_bytes)?;
            self.publish(&core);
        }
        Ok(self.info())
    }

    /// Raises the number of vCPUs, and notifies the guest.
    pub fn add_vcpus(&self, request: &AddVcpusRequest) -> Result<VmmInfo, ApiError> {
        {
            let mut core = self.core();
            let vm = self.check_changeable(&core)?;
            let (vcpus, maximum) = (request.vcpus, self.config.possible_vcpus());
            let Some(present) = vm.present_vcpus() else {
                let message = "the VM booted without max_vcpus, so no vCPUs can be added";
                return Err(ApiError::new(Code::DeviceMissing, message));
            };
            if vcpus > maximum {
                let message = format!("vcpus is {vcpus}, but the VM booted with a maximum of {maximum}");
                return Err(ApiError::new(Code::InvalidArgument, message).field("vcpus"));
            }
            if vcpus > present {
                self.interrupt_backup(&mut core, "vCPUs are being added");
                vm.devices().acpi.change(|registers| registers.add_vcpus(vcpus));
                info!(vcpus, "vCPUs were added");
                self.publish(&core);
            }
        }
        Ok(self.info())
    }

    /// Presses the power button, once for each request. The request 0 is not the cluster's, and uses up none of its
    /// numbers. Also possible during a migration: an event that the guest has not seen migrates with the VM.
    ///
    /// A connected guest agent is asked first, and the button follows a few seconds later.
    pub fn power_button(&self, request: &PowerButtonRequest) -> Result<VmmInfo, ApiError> {
        {
            let mut core = self.core();
            let is_up = core.takes_input() || core.reboots.is_waiting();
            let Some(vm) = self.vm().filter(|_| is_up) else {
                let state = core.permission.state(boottime_ns()).as_str_name();
                let message = format!("cannot press the power button of a VM in {state}");
                return Err(ApiError::new(Code::VmState, message));
            };
            if request.request == 0 || request.request > core.hotplug.pressed {
                let port = self.agent_port();
                let by_agent = port.is_some_and(|port| port.with_agent(GuestAgent::shut_down));
                if !by_agent {
                    vm.devices().acpi.change(Registers::press_button);
                }
                core.reboots.on_power_button(boottime_ns(), request.request != 0);
                core.hotplug.pressed = core.hotplug.pressed.max(request.request);
                info!(request = request.request, by_agent, "the power button is pressed");
                self.publish(&core);
            }
        }
        Ok(self.info())
    }
}
