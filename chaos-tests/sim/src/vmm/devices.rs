//! A VM's slots, balloon and power button, and the state that a migration or a snapshot saves.

use std::collections::BTreeMap;
use std::path::PathBuf;

use drover_proto::nbd::Export;
use drover_proto::v1::{
    AttachDiskRequest, AttachNicRequest, NicLinks, ResizeDiskRequest, SetCdRequest, SetMemoryRequest,
    SlotLimits, VmMemory, VmmDevice, VmmDeviceState, VmmDevices,
};
use drover_proto::{ApiError, Code, slots};
use drover_vmm_config::{Config, DiskConfig, FenceConfig, balloon_pages};
use serde::{Deserialize, Serialize};

use super::guest::Guest;
use super::instance::Core;
use super::note_change;
use crate::storage::Disk;

struct Device {
    listed: VmmDevice,
    /// `None` for the seed disk, and for what is no disk.
    disk: Option<Disk>,
    /// When the guest gives it up, by the guest's clock.
    eject_at_ns: Option<u64>,
}

impl Device {
    fn plain(kind: &str) -> Self {
        Self {
            listed: VmmDevice {
                kind: kind.to_owned(),
                ..VmmDevice::default()
            },
            disk: None,
            eject_at_ns: None,
        }
    }

    fn nic(mac: &str, tap: &str) -> Self {
        let mut device = Self::plain("nic");
        (device.listed.mac, device.listed.tap) = (mac.to_owned(), tap.to_owned());
        device
    }

    fn disk(config: &DiskConfig, vmm: u32, epoch: u64) -> Result<Self, ApiError> {
        let mut device = Self::plain("disk");
        device.listed.path = config.path.display().to_string();
        device.listed.read_only = config.read_only;
        let is_seed = config.slot == Some(slots::SEED) && config.read_only;
        if !is_seed {
            let disk = Disk::open(config, vmm, epoch)?;
            device.listed.size_bytes = config.size_bytes.unwrap_or(disk.bytes()?);
            device.disk = Some(disk);
        }
        Ok(device)
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Balloon {
    target_mib: u64,
    revision: u64,
    actual_mib: u64,
    /// When the guest reaches the target, by its clock.
    reached_at_ns: Option<u64>,
}

/// The devices of a VM.
#[derive(Default)]
pub struct Devices {
    slots: BTreeMap<u32, Device>,
    balloon: Option<Balloon>,
    /// Whether the disks are locked.
    acquired: bool,
    /// The highest revision of the calls that attach and detach.
    revision: u64,
    /// The highest request for the power button.
    pressed: u64,
    /// The revision of the CD, if the VM has a drive.
    pub cd_revision: Option<u64>,
    /// The rate limits, which are only reported.
    pub io_limits: SlotLimits,
    /// Likewise.
    pub nic_links: NicLinks,
}

impl Devices {
    /// Opens the devices of `config` for the VMM with this number.
    pub fn open(config: &Config, vmm: u32) -> Result<Self, ApiError> {
        let mut all = Vec::new();
        for disk in &config.disks {
            all.push((disk.slot, Device::disk(disk, vmm, config.epoch)?));
        }
        for nic in &config.nics {
            all.push((nic.slot, Device::nic(&nic.mac, &nic.tap)));
        }
        let plain = [
            ("rng", config.rng),
            ("console", config.console),
            ("vsock", config.vsock),
        ];
        for (kind, device) in plain.into_iter().filter(|(_, device)| !device.is_absent()) {
            all.push((device.slot(), Device::plain(kind)));
        }
        all.extend(
            config
                .balloon
                .map(|balloon| (balloon.slot, Device::plain("balloon"))),
        );
        if config.guest_agent && config.console.is_absent() {
            all.push((Some(slots::CONSOLE), Device::plain("console")));
        }
        if config.cd_drive.is_some() {
            all.push((Some(slots::CD_DRIVE), Device::plain("cdrom")));
        }
        if config.firmware.is_some() {
            all.push((Some(slots::TABLET), Device::plain("tablet")));
        }
        // Those without a slot come last, and get the lowest free ones.
        all.sort_by_key(|(slot, _)| slot.is_none());
        let mut slots = BTreeMap::new();
        for (slot, device) in all {
            let slot = slot.or_else(|| (1..=slots::LAST).find(|slot| !slots.contains_key(slot)));
            let slot = slot.ok_or_else(|| ApiError::new(Code::InvalidArgument, "too many devices"))?;
            slots.insert(slot, device);
        }
        let balloon = config.balloon.map(|balloon| Balloon {
            target_mib: balloon.target_mib.unwrap_or(config.memory_mib),
            revision: balloon.revision,
            actual_mib: config.memory_mib,
            reached_at_ns: Some(0),
        });
        Ok(Self {
            slots,
            balloon,
            cd_revision: config.cd_drive.as_ref().map(|drive| drive.revision),
            ..Self::default()
        })
    }

    fn disks(&self) -> impl Iterator<Item = &Disk> {
        self.slots.values().filter_map(|device| device.disk.as_ref())
    }

    /// The contents and exports that the VM may write to.
    pub fn written(&self) -> Vec<String> {
        self.disks()
            .filter_map(Disk::written)
            .map(str::to_owned)
            .collect()
    }

    /// Whether another guest than `guest` was the last to write to one of them.
    pub fn is_overwritten(&self, guest: u64) -> bool {
        self.disks().any(|disk| disk.is_overwritten(guest))
    }

    /// A writable content whose file a move has removed.
    pub fn moved_away(&self) -> Option<&str> {
        self.disks().find_map(Disk::moved_away)
    }

    /// Locks the disks, unless they are locked. After an error some may be locked.
    pub fn acquire(&mut self, guest: u64) -> Result<(), ApiError> {
        if std::mem::replace(&mut self.acquired, true) {
            return Ok(());
        }
        self.disks().try_for_each(|disk| disk.acquire(guest))
    }

    /// Whether the disks could be locked now.
    pub fn check_available(&self) -> Result<(), ApiError> {
        self.disks().try_for_each(Disk::check_available)
    }

    /// Unlocks the disks.
    pub fn release(&mut self) {
        if std::mem::take(&mut self.acquired) {
            self.disks().for_each(Disk::release);
        }
    }

    /// The size of the disk in `slot`, if it can be in a snapshot.
    pub fn snapshot_bytes(&self, slot: u32) -> Result<u64, ApiError> {
        let is_writable = |device: &&Device| device.disk.as_ref().and_then(Disk::written).is_some();
        match self.slots.get(&slot).filter(is_writable) {
            Some(device) if device.eject_at_ns.is_none() => Ok(device.listed.size_bytes),
            Some(_) => Err(busy(format!("slot {slot} is being given up"))),
            None => {
                let message = format!("slot {slot} has no writable disk");
                Err(ApiError::new(Code::InvalidArgument, message).field("disks"))
            }
        }
    }

    /// When the guest will react to the requests that it has got, by its clock.
    pub fn reactions_ns(&self) -> impl Iterator<Item = u64> {
        let ejects = self.slots.values().filter_map(|device| device.eject_at_ns);
        ejects.chain(self.balloon.and_then(|balloon| balloon.reached_at_ns))
    }

    /// Applies the reactions that are due.
    pub fn follow(&mut self, guest: &Guest) {
        self.slots
            .retain(|_, device| !guest.has_reached(device.eject_at_ns));
        if let Some(balloon) = &mut self.balloon
            && guest.has_reached(balloon.reached_at_ns)
        {
            (balloon.actual_mib, balloon.reached_at_ns) = (balloon.target_mib, None);
        }
    }

    /// The report for the agent.
    pub fn report(&self, guest: &Guest) -> VmmDevices {
        let has_booted = guest.resumes > 0;
        let listed = |(slot, device): (&u32, &Device)| VmmDevice {
            slot: *slot,
            state: match device.eject_at_ns {
                None => VmmDeviceState::Attached,
                Some(_) => VmmDeviceState::Ejecting,
            }
            .into(),
            ..device.listed.clone()
        };
        VmmDevices {
            devices: self.slots.iter().map(listed).collect(),
            revision: self.revision,
            power_button_seq: self.pressed,
            supports_unnumbered_press: false,
            hotplug_ready: has_booted,
            power_button_ready: has_booted && (guest.has_button_driver || guest.has_agent),
            device_model: guest.device_model,
            nmi_seq: guest.nmi_seq,
            vcpus: guest.vcpus.unwrap_or(0),
            supports_nic_hotplug: true,
            supports_nbd: true,
            supports_disk_moves: true,
            io_limits: Some(self.io_limits.clone()),
            nic_links: Some(self.nic_links.clone()),
            nic_queues: 1,
            cd_revision: self.cd_revision,
            memory: self.balloon.map(|balloon| VmMemory {
                target_mib: balloon.target_mib,
                revision: balloon.revision,
                actual_mib: balloon.actual_mib,
                driver: has_booted,
            }),
        }
    }
}

/// The state of a paused VM, without its memory.
#[derive(Serialize, Deserialize)]
struct Saved {
    guest: Guest,
    memory_mib: u64,
    vcpus: u32,
    slots: BTreeMap<u32, SavedDevice>,
    balloon: Option<Balloon>,
}

#[derive(Serialize, Deserialize)]
struct SavedDevice {
    kind: String,
    size_bytes: u64,
    /// See [`Disk::version`].
    version: Option<(String, u64)>,
    eject_at_ns: Option<u64>,
}

fn busy(message: String) -> ApiError {
    ApiError::new(Code::DeviceBusy, message)
}

fn bad_state(message: String) -> ApiError {
    ApiError::new(Code::BadState, message)
}

impl Core {
    /// The encoded [`Saved`].
    pub fn save(&self) -> Vec<u8> {
        let saved_device = |(slot, device): (&u32, &Device)| {
            let saved = SavedDevice {
                kind: device.listed.kind.clone(),
                size_bytes: device.listed.size_bytes,
                version: device.disk.as_ref().map(Disk::version),
                eject_at_ns: device.eject_at_ns,
            };
            (*slot, saved)
        };
        let saved = Saved {
            guest: self.guest.clone().expect("a VM that was live has a guest"),
            memory_mib: self.config.memory_mib,
            vcpus: self.config.possible_vcpus(),
            slots: self.devices.slots.iter().map(saved_device).collect(),
            balloon: self.devices.balloon,
        };
        serde_json::to_vec(&saved).expect("it has only numbers and text")
    }

    /// Restores the devices from an encoded [`Saved`], and returns its guest. Devices that the saved VM does not have
    /// are removed.
    pub fn restore(&mut self, state: &[u8]) -> Result<Guest, ApiError> {
        let saved: Saved = serde_json::from_slice(state).map_err(|error| bad_state(error.to_string()))?;
        if (saved.memory_mib, saved.vcpus) != (self.config.memory_mib, self.config.possible_vcpus()) {
            let (mib, vcpus) = (saved.memory_mib, saved.vcpus);
            return Err(bad_state(format!("the saved VM has {mib} MiB and {vcpus} vCPUs")));
        }
        for (slot, was) in &saved.slots {
            let fits = |device: &&mut Device| {
                device.listed.kind == was.kind && device.listed.size_bytes >= was.size_bytes
            };
            let Some(device) = self.devices.slots.get_mut(slot).filter(fits) else {
                let kind = &was.kind;
                return Err(bad_state(format!(
                    "pci slot {slot}: the saved VM has a {kind} there, this one has none or a smaller one"
                )));
            };
            (device.listed.size_bytes, device.eject_at_ns) = (was.size_bytes, was.eject_at_ns);
            if let Some((disk, version)) = device.disk.as_ref().zip(was.version.clone()) {
                disk.note_mirrored(version);
            }
        }
        self.devices
            .slots
            .retain(|slot, _| saved.slots.contains_key(slot));
        self.devices.balloon = saved.balloon;
        Ok(saved.guest)
    }

    /// The guest, if its devices can be changed or a snapshot can be taken.
    pub fn changeable_guest(&mut self) -> Result<&mut Guest, ApiError> {
        self.migrations.refuse_if_active()?;
        self.snapshots.refuse_if_active()?;
        self.running_guest()
    }

    fn check_revision(&self, revision: u64) -> Result<(), ApiError> {
        if revision < self.devices.revision {
            return Err(busy(format!("the call of revision {revision} comes too late")));
        }
        Ok(())
    }

    fn attach(
        &mut self,
        slot: u32,
        revision: u64,
        matches: impl Fn(&VmmDevice) -> bool,
        open: impl FnOnce(&Self, u64) -> Result<Device, ApiError>,
    ) -> Result<(), ApiError> {
        let guest = self.changeable_guest()?.id;
        self.check_revision(revision)?;
        match self.devices.slots.get(&slot) {
            Some(device) if device.eject_at_ns.is_none() && matches(&device.listed) => {}
            Some(_) => return Err(busy(format!("the device in slot {slot} was not given up yet"))),
            None => {
                let device = open(self, guest)?;
                self.devices.slots.insert(slot, device);
                note_change();
            }
        }
        self.devices.revision = revision;
        Ok(())
    }

    /// Attaches a disk to the running VM.
    pub fn attach_disk(&mut self, request: &AttachDiskRequest) -> Result<(), ApiError> {
        let fenced = !request.fence.is_empty()
            || (Export::is_meant_by(&request.path) && request.writer_generation > 0);
        let config = DiskConfig {
            mirror_path: None,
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
        };
        config.check()?;
        let matches = |device: &VmmDevice| device.path == request.path;
        self.attach(request.slot, request.revision, matches, |core, guest| {
            let device = Device::disk(&config, core.number, core.config.epoch)?;
            match device.disk.iter().try_for_each(|disk| disk.acquire(guest)) {
                Ok(()) => Ok(device),
                Err(fault) if fault.code == Code::DiskLocked => {
                    Err(ApiError::new(Code::DiskUnusable, fault.message))
                }
                Err(fault) => Err(fault),
            }
        })
    }

    /// Attaches a NIC to the running VM.
    pub fn attach_nic(&mut self, request: &AttachNicRequest) -> Result<(), ApiError> {
        let (mac, tap) = (&request.mac, &request.tap);
        let matches = |device: &VmmDevice| device.mac == *mac && device.tap == *tap;
        self.attach(request.slot, request.revision, matches, |core, _| {
            let mut others = core.devices.slots.values().map(|device| &device.listed);
            if others.any(|other| other.mac == *mac || other.tap == *tap) {
                return Err(busy(format!(
                    "another NIC has the address {mac} or the tap {tap}"
                )));
            }
            Ok(Device::nic(mac, tap))
        })
    }

    /// Asks the guest to give up the device in `slot`, if it is the right one.
    pub fn detach(
        &mut self,
        slot: u32,
        revision: u64,
        matches: impl Fn(&VmmDevice) -> bool,
    ) -> Result<(), ApiError> {
        let at_ns = self.changeable_guest()?.reaction_time_ns();
        self.check_revision(revision)?;
        if let Some(device) = self.devices.slots.get_mut(&slot)
            && matches(&device.listed)
        {
            device.eject_at_ns.get_or_insert(at_ns);
        }
        self.devices.revision = revision;
        Ok(())
    }

    /// Withdraws the request to give up the device in `slot`.
    pub fn cancel_detach(&mut self, slot: u32, revision: u64) -> Result<(), ApiError> {
        self.changeable_guest()?;
        self.check_revision(revision)?;
        if let Some(device) = self.devices.slots.get_mut(&slot) {
            device.eject_at_ns = None;
        }
        self.devices.revision = revision;
        Ok(())
    }

    /// Tells the guest that a disk has grown.
    pub fn resize_disk(&mut self, request: &ResizeDiskRequest) -> Result<(), ApiError> {
        self.changeable_guest()?;
        let (slot, bytes) = (request.slot, request.size_bytes);
        let device = self.devices.slots.get_mut(&slot);
        let Some(Device {
            listed,
            disk: Some(disk),
            ..
        }) = device.filter(|device| device.listed.path == request.path)
        else {
            return Err(busy(format!("slot {slot} does not have this disk")));
        };
        if disk.bytes()? < bytes {
            let message = format!("the disk in slot {slot} has fewer than {bytes} bytes");
            return Err(ApiError::new(Code::DiskUnusable, message));
        }
        listed.size_bytes = listed.size_bytes.max(bytes);
        Ok(())
    }

    /// Changes the CD, unless the drive has a later one.
    pub fn set_cd(&mut self, request: &SetCdRequest) -> Result<(), ApiError> {
        self.changeable_guest()?;
        let Some(revision) = &mut self.devices.cd_revision else {
            return Err(ApiError::new(Code::DeviceMissing, "the VM has no CD-ROM drive"));
        };
        *revision = request.revision.max(*revision);
        Ok(())
    }

    /// Presses the power button, once for each request.
    pub fn press_power_button(&mut self, request: u64) -> Result<(), ApiError> {
        let is_new = request > self.devices.pressed;
        let guest = self.running_guest()?;
        if is_new {
            guest.press_button();
            self.devices.pressed = request;
            self.reboots.on_power_button(self.machine.boottime_ns(), true);
        }
        Ok(())
    }

    /// Sends an NMI, once for each request.
    pub fn inject_nmi(&mut self, request: u64) -> Result<(), ApiError> {
        let guest = self.running_guest()?;
        guest.nmi_seq = guest.nmi_seq.max(request);
        Ok(())
    }

    /// Raises the number of the guest's vCPUs.
    pub fn add_vcpus(&mut self, vcpus: u32) -> Result<(), ApiError> {
        let possible = self.config.possible_vcpus();
        match &mut self.changeable_guest()?.vcpus {
            Some(present) if vcpus <= possible => *present = vcpus.max(*present),
            Some(_) => {
                return Err(ApiError::new(
                    Code::InvalidArgument,
                    "more vCPUs than the maximum",
                ));
            }
            None => {
                return Err(ApiError::new(
                    Code::DeviceMissing,
                    "the VM has no maximum of vCPUs",
                ));
            }
        }
        Ok(())
    }

    /// Sets the guest's memory target.
    pub fn set_memory(&mut self, request: &SetMemoryRequest) -> Result<(), ApiError> {
        balloon_pages(self.config.memory_mib, request.target_mib)?;
        let at_ns = self.running_guest()?.reaction_time_ns();
        let Some(balloon) = &mut self.devices.balloon else {
            return Err(ApiError::new(Code::VmState, "the VM has no balloon"));
        };
        if request.revision < balloon.revision {
            return Err(busy(format!(
                "the call of revision {} comes too late",
                request.revision
            )));
        }
        (balloon.target_mib, balloon.revision) = (request.target_mib, request.revision);
        balloon.reached_at_ns = Some(at_ns);
        Ok(())
    }
}
