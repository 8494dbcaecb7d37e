//! A VM as a unit: built, resumed, paused, saved, restored. It knows nothing of leases and epochs.
//!
//! ```text
//!   build ──► paused ◄──resume / pause──► running
//!                │
//!                ├── save: the VmSave of this instant; memory is read in pages
//!                └── restore: before the first resume, into a VM built without a kernel
//! ```
//!
//! A VM can be built on the memory of another VMM, to take it over. Until that is committed it only reads the memory:
//! the mapping is read-only, so that neither this process nor KVM on its behalf can write, whatever the restored
//! state contains.

use std::fs::File;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use drover_migration::convergence::{Costs, Flush};
use drover_migration::source::processors;
use drover_migration::vm::{Layout, PageSet};
use drover_proto::cpu::{can_go_on, tsc_rates_match};
use drover_proto::{ApiError, Code};
use kvm_bindings::{kvm_msi, kvm_msr_entry};
use kvm_ioctls::{Kvm, VmFd};
use tracing::{debug, error};
use vmm_sys_util::eventfd::EventFd;

use crate::block::disk::Disk;
use crate::boot::start::{self, Entry};
use crate::config::{Config, CpuProfile, DEVICE_MODEL_FIRST};
use crate::cpu::clock::Away;
use crate::cpu::host::HostCpu;
use crate::cpu::irqchip;
use crate::cpu::transfer::{Extent, Vcpus};
use crate::cpu::vcpu::{self, Context, Gate, VcpuCell};
use crate::cpu::{features, kvmclock, msrs, reset, state, topology};
use crate::devices::Devices;
use crate::devices::acpi::{Acpi, Line, SCI_IRQ};
use crate::devices::chipset::{Chipset, keyboard, rtc};
use crate::devices::console::Console;
use crate::devices::device_manager::{DeviceManager, DeviceSpecs};
use crate::devices::serial::{IRQ, SerialPort};
use crate::devices::vcpu_hotplug::VcpuHotplug;
use crate::memory::backing;
use crate::memory::dirty::shared_tracker::SharedTracker;
use crate::memory::dirty::{Bitmap, DirtyTracker};
use crate::memory::slots::set_slots;
use crate::memory::{self, KVM_PAGES, Memory};
use crate::run::gate::IoGate;
use crate::run::guest_end::GuestEnd;
use crate::save::description::CpuDescription;
use crate::save::{self, Saved, SavedClock, SavedIrqchip, SavedVcpu, bad};
use crate::sys::caps::{self, Caps};

/// The fixed cost of transferring a state: two hosts wake each other up.
const VCPU_WAKE_TIME: Duration = Duration::from_micros(500);

/// Time limit of a hand-over for disk requests in progress. A request moves at most 16 MiB, so a disk that takes
/// longer hangs, and the VM is better off where it is.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The same for a snapshot, which does not justify a longer pause.
const SNAPSHOT_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The size and the CPU of a VM.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Number of vCPUs, including those that can be added.
    pub vcpus: u32,
    /// Guest memory, bytes, whole MiB.
    pub memory_bytes: u64,
    /// Whether to use huge pages, if the host allows it.
    pub huge_pages: bool,
    /// The CPU profile of the guest.
    pub profile: CpuProfile,
    /// The device model if the VM boots. [`Vm::restore`] replaces it with the saved one.
    pub device_model: u32,
    /// Whether it has a firmware, with its region of memory and its chipset.
    pub has_firmware: bool,
}

impl Shape {
    /// The shape of the VM of `config`.
    pub fn of(config: &Config) -> Self {
        Self {
            vcpus: config.possible_vcpus(),
            memory_bytes: config.memory_bytes(),
            huge_pages: config.huge_pages,
            profile: config.cpu_profile,
            device_model: config.offered_device_model(),
            has_firmware: config.firmware.is_some(),
        }
    }

    /// The regions of its memory.
    pub fn layout(self) -> Layout {
        match self.has_firmware {
            true => memory::layout_with_firmware(self.memory_bytes),
            false => memory::layout(self.memory_bytes),
        }
    }

    /// The size of the file with all regions, bytes.
    pub fn file_bytes(self) -> u64 {
        memory::total_bytes(&self.layout())
    }
}

/// A VM.
pub struct Vm {
    fd: Arc<VmFd>,
    caps: Caps,
    msr_indices: Vec<u32>,
    host_cpu: HostCpu,
    /// The rate of this host's TSC, kHz; 0 if KVM does not report it.
    host_tsc_khz: u32,
    profile: CpuProfile,
    memory: Arc<Memory>,
    devices: Arc<Devices>,
    /// When the devices may work.
    io: Arc<IoGate>,
    console: Arc<Console>,
    cells: Vec<Arc<VcpuCell>>,
    gate: Arc<Gate>,
    ended: EventFd,
    tracker: Arc<SharedTracker>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// While the memory is read-only: the MSRs to set on each vCPU once it may be written.
    adopted_msrs: Mutex<Option<Vec<Vec<kvm_msr_entry>>>>,
    /// The vCPUs and the interrupt controllers as KVM has created them, for [`Vm::reset`].
    created: (reset::CreatedVcpus, SavedIrqchip),
    /// Number of processors that this process may use.
    processors: usize,
    /// See [`Vm::prepare_cpu`].
    prepared: OnceLock<CpuDescription>,
}

fn start_failed(what: &str, error: impl std::fmt::Display) -> ApiError {
    ApiError::new(Code::VmmStartFailed, format!("{what}: {error}"))
}

impl Vm {
    /// Builds a paused VM without a kernel; then call [`Vm::boot`] or [`Vm::restore`].
    pub fn build(shape: Shape) -> Result<Self, ApiError> {
        let memory = backing::create(shape.file_bytes(), shape.huge_pages)?;
        Self::build_with(shape, &caps::kvm()?, &memory)
    }

    /// [`Vm::build`] with an open KVM device and memory, a file of zeroes of the right length.
    pub fn build_with(shape: Shape, kvm: &Kvm, memory: &File) -> Result<Self, ApiError> {
        let memory = || Memory::map_file(memory, shape.layout(), shape.huge_pages);
        Self::assemble(shape, kvm, memory, Arc::default())
    }

    /// Builds a paused VM on the memory of another VMM, which may still be running; then call [`Vm::restore`]. It
    /// does not write to the memory until [`Vm::open_memory`].
    pub fn build_on(shape: Shape, memory: &File, console: Arc<Console>) -> Result<Self, ApiError> {
        Self::build_on_with(shape, &caps::kvm()?, memory, console)
    }

    /// [`Vm::build_on`] with KVM already opened.
    pub fn build_on_with(
        shape: Shape,
        kvm: &Kvm,
        memory: &File,
        console: Arc<Console>,
    ) -> Result<Self, ApiError> {
        let vm = Self::assemble(
            shape,
            kvm,
            || Memory::adopt(memory, shape.layout(), shape.huge_pages),
            console,
        )?;
        *vm.adopted_msrs() = Some(Vec::new());
        Ok(vm)
    }

    fn assemble(
        shape: Shape,
        kvm: &Kvm,
        memory: impl FnOnce() -> Result<Memory, ApiError>,
        console: Arc<Console>,
    ) -> Result<Self, ApiError> {
        let mut caps = Caps::query(kvm)?;
        let fd = kvm
            .create_vm()
            .map_err(|error| start_failed("KVM cannot create the VM", error))?;
        caps.enable(&fd);
        debug!(?caps, "KVM");
        fd.set_tss_address((KVM_PAGES.start + backing::PAGE) as usize)
            .map_err(|error| start_failed("cannot set the task-state address", error))?;
        if caps.identity_map {
            fd.set_identity_map_address(KVM_PAGES.start)
                .map_err(|error| start_failed("cannot set the identity map address", error))?;
        }
        // Before the interrupt controllers: after their creation KVM waits for a grace period (Linux 6.18), which
        // would delay that of the memory.
        let memory = Arc::new(memory()?);
        set_slots(&fd, &memory, false)?;
        irqchip::create(&fd)?;
        let host_cpu = HostCpu::query(kvm)?;
        // Firmware and the systems that it boots may count ticks. Intel's APICv works with re-injection.
        if !shape.has_firmware && can_go_on(&features::vendor(&host_cpu.cpuid), "AuthenticAMD") {
            irqchip::stop_reinjection(&fd);
        }
        let eventfd = || EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC);
        let line = eventfd().map_err(|error| start_failed("eventfd", error))?;
        fd.register_irqfd(&line, IRQ)
            .map_err(|error| start_failed("cannot register the serial port's interrupt", error))?;
        let ended = eventfd().map_err(|error| start_failed("eventfd", error))?;
        let clone = || ended.try_clone().map_err(|error| start_failed("eventfd", error));
        let (announce, gone) = (clone()?, clone()?);
        let (fd, io) = (Arc::new(fd), Arc::<IoGate>::default());
        let (cells, gate) = (cells(&fd, shape.vcpus)?, Arc::new(Gate::new(announce)));
        let host_tsc_khz = cells
            .first()
            .and_then(|cell| cell.fd().get_tsc_khz().ok())
            .unwrap_or(0);
        let lost = {
            let (cells, gate) = (cells.clone(), gate.clone());
            // The watch thread pauses the vCPUs when it notices the guest's end.
            move |fault| {
                let _ = gate.fail(fault, &cells, Duration::ZERO);
            }
        };
        let irq_line = |irq| Box::new(IrqLine(fd.clone(), irq));
        let chipset = || Chipset::new(&memory, &io, irq_line(keyboard::IRQ), irq_line(rtc::IRQ));
        let mut msr_indices = msrs::msr_indices(kvm)?;
        if shape.has_firmware {
            msr_indices.extend(msrs::mtrr_indices());
        }
        let devices = Arc::new(Devices::new(
            SerialPort::new(line, console.clone())?,
            Acpi::new(irq_line(SCI_IRQ)),
            DeviceManager::new(&fd, &memory, &io, &console, gone, Arc::new(lost)),
            shape.has_firmware.then(chipset).transpose()?,
        ));
        devices.manager.set_device_model(shape.device_model);
        let mut created_vcpus = reset::CreatedVcpus::default();
        for cell in &cells {
            created_vcpus.add(&cell.fd(), &caps, &msr_indices)?;
        }
        let vm = Self {
            created: (created_vcpus, irqchip::save(&fd)?),
            io,
            msr_indices,
            host_cpu,
            host_tsc_khz,
            profile: shape.profile,
            cells,
            tracker: SharedTracker::new(fd.clone(), memory.clone(), Box::new(Bitmap::new(&caps))),
            gate,
            threads: Mutex::default(),
            adopted_msrs: Mutex::default(),
            processors: processors() as usize,
            prepared: OnceLock::new(),
            fd,
            caps,
            memory,
            devices,
            console,
            ended,
        };
        vm.start_threads()?;
        Ok(vm)
    }

    /// Adds the devices to the VM's bus. Called once, before it is booted or restored. Returns the disk with its UEFI
    /// variables, if it has one.
    pub fn add_devices(&self, device_specs: DeviceSpecs) -> Result<Option<Arc<Disk>>, ApiError> {
        if !device_specs.is_empty() {
            self.can_route()?;
        }
        let variables = self.devices.manager.add_devices(device_specs)?;
        if let (Some(chipset), Some(disk)) = (&self.devices.chipset, &variables) {
            chipset.store_variables_on(disk.clone())?;
        }
        Ok(variables)
    }

    /// Whether devices on the bus could interrupt.
    pub fn can_route(&self) -> Result<(), ApiError> {
        if self.caps.irq_routing {
            return Ok(());
        }
        let message = "this host's KVM lacks IRQ_ROUTING, without which a VM has neither disks nor NICs";
        Err(ApiError::new(Code::KvmUnusable, message))
    }

    /// The devices.
    pub fn devices(&self) -> &Devices {
        &self.devices
    }

    /// Prepares the vCPUs for the kernel that was loaded at `entry`; without one they start at the firmware's reset vector.
    /// `optional_features`: names of what the guest may see beyond its CPU profile, if this host has it, and its TSC.
    pub fn boot(
        &self,
        optional_features: &[String],
        entry: impl Into<Option<Entry>>,
    ) -> Result<(), ApiError> {
        let entry = entry.into();
        let count = u32::try_from(self.cells.len()).expect("a VM has few vCPUs");
        let guest = self.host_cpu.for_guest(self.profile, optional_features, count)?;
        for cell in &self.cells {
            let fd = cell.fd();
            let cpuid = topology::for_vcpu(&guest.cpuid, cell.id);
            state::init(&fd, &cpuid, guest.arch_capabilities)?;
            state::init_tsc(&fd, &self.caps, optional_features)?;
            *cell.cpuid() = cpuid;
        }
        entry.map_or(Ok(()), |entry| self.enter(entry))
    }

    /// Makes the first vCPU, which is as after a reset, start at a kernel's `entry`.
    pub(crate) fn enter(&self, entry: Entry) -> Result<(), ApiError> {
        let fd = self.cells[0].fd();
        let reset = fd
            .get_sregs()
            .map_err(|error| start_failed("cannot read the system registers", error))?;
        fd.set_sregs(&start::sregs(entry, reset))
            .map_err(|error| start_failed("cannot set the system registers", error))?;
        fd.set_regs(&start::regs(entry))
            .map_err(|error| start_failed("registers", error))
    }

    /// Lets a paused VM run again although its guest has reset it.
    pub(crate) fn forget_reset(&self) {
        self.gate.forget_reset();
    }

    /// Whether nothing uses the devices and the memory of a paused VM, and no write to a disk was lost.
    pub(crate) fn can_reset(&self) -> bool {
        self.io.await_drained(Duration::ZERO).is_ok() && self.memory.begin_discard().is_some()
    }

    /// Resets the vCPUs and devices of a VM that [can be reset](Self::can_reset), and clears its RAM. Firmware, UEFI variables,
    /// clocks and the generation ID stay.
    pub(crate) fn reset(&self) -> Result<(), ApiError> {
        let (vcpus, irqchip) = &self.created;
        for (index, cell) in self.cells.iter().enumerate() {
            vcpus.reset(index, &cell.fd())?;
        }
        self.devices.reset(&self.memory)?;
        self.park_absent_vcpus();
        // Last: the devices have lowered their lines.
        irqchip::restore(&self.fd, irqchip)
    }

    /// Gives a guest that is about to boot only the first `vcpus` of the VM's vCPUs, and the registers by which it gets more.
    pub fn begin_with_vcpus(&self, vcpus: u32) {
        self.devices
            .acpi
            .change(|registers| *registers = registers.with_vcpus(vcpus));
        self.park_absent_vcpus();
    }

    fn park_absent_vcpus(&self) {
        self.gate.set_absent(&self.cells[self.accepted_vcpus()..]);
    }

    /// The number of vCPUs that may run. The others are absent.
    fn accepted_vcpus(&self) -> usize {
        let accepted = self
            .devices
            .acpi
            .registers()
            .vcpus()
            .map_or(u32::MAX, VcpuHotplug::accepted);
        self.cells.partition_point(|cell| cell.id < accepted)
    }

    /// The number of the guest's vCPUs, if it can get more.
    pub fn present_vcpus(&self) -> Option<u32> {
        self.devices.acpi.registers().vcpus().map(VcpuHotplug::present)
    }

    /// Whether the guest's CPU has 1 GiB pages. Valid after [`Vm::boot`].
    pub(crate) fn has_gib_pages(&self) -> bool {
        self.cells
            .first()
            .is_some_and(|cell| features::has(&cell.cpuid(), "pdpe1gb"))
    }

    fn start_threads(&self) -> Result<(), ApiError> {
        let mut threads = self
            .threads
            .lock()
            .expect("no holder of the threads' lock panics");
        for cell in &self.cells {
            let context = Context {
                cell: cell.clone(),
                gate: self.gate.clone(),
                devices: self.devices.clone(),
                memory: self.memory.clone(),
            };
            let thread = std::thread::Builder::new()
                .name(format!("vcpu{}", cell.id))
                .spawn(move || vcpu::run(&context))
                .map_err(|error| start_failed("cannot start a vCPU thread", error))?;
            threads.push(thread);
        }
        Ok(())
    }

    /// Lets the vCPUs run until the `CLOCK_BOOTTIME` `deadline_ns`, at the latest.
    pub fn resume(&self, deadline_ns: u64) {
        self.gate.open(deadline_ns, &self.cells);
    }

    /// Lets the devices on the bus work until the `CLOCK_BOOTTIME` `deadline_ns`, at the latest. Fails if a disk
    /// cannot be locked for this VM; then nothing of it may run.
    pub fn open_devices(&self, deadline_ns: u64) -> Result<(), ApiError> {
        self.io.open(deadline_ns)
    }

    /// Makes the devices check their queues again, after requests were postponed.
    pub fn wake_devices(&self) {
        self.io.wake();
    }

    /// Announces the VM's new location to the network, from a short-lived thread: it has just started to run here.
    pub fn announce_nics(&self) {
        self.devices.manager.announce();
    }

    /// Waits, for a limited time, until all present vCPUs execute after [`Vm::resume`].
    pub fn await_running(&self) {
        self.gate.await_running();
    }

    /// See [`Gate::first_running_at`].
    pub(crate) fn first_running_at(&self) -> Option<Instant> {
        self.gate.first_running_at()
    }

    /// Tells the guest that it was paused, so that its watchdogs do not report a hang. vCPUs must be parked.
    pub fn announce_pause(&self) {
        if !self.caps.kvmclock_ctrl {
            return;
        }
        for cell in &self.cells[..self.accepted_vcpus()] {
            // Fails if the guest does not use kvmclock: then it needs no notification.
            let _ = cell.fd().kvmclock_ctrl();
        }
    }

    /// Stops the vCPUs; on return none executes, and none has an incomplete instruction. Devices begin no further
    /// request; those in progress may end later, and disks are unlocked when the last one has.
    pub fn pause(&self) {
        self.gate.stop(&self.cells);
        self.io.close(false);
    }

    /// [`Vm::pause`], but disks stay locked until [`Vm::drain_io`].
    pub fn pause_to_hand_over(&self) {
        self.gate.stop(&self.cells);
        self.io.close(true);
    }

    /// Waits until the devices of a paused VM have completed their requests, for at most five seconds; with `sync`
    /// their writes are flushed then, as always for an NBD export, because only this VMM could replay them. The disks
    /// are unlocked. After it no device writes to memory, so the final dirty log can be fetched.
    pub fn drain_io(&self, sync: bool) -> Result<(), ApiError> {
        let sync = sync || self.devices.manager.has_exports();
        self.io.drain_io(DRAIN_TIMEOUT, sync)
    }

    /// Waits until the devices of a VM that was paused by [`Vm::pause_to_hand_over`] have completed their requests,
    /// for at most two seconds. The disks stay locked, and nothing is flushed: the VM continues here.
    pub fn await_drained(&self) -> Result<(), ApiError> {
        self.io.await_drained(SNAPSHOT_DRAIN_TIMEOUT)
    }

    /// Throttles each vCPU by `percent` of its time, 0 to 99; 0 ends the throttle immediately.
    pub fn throttle(&self, percent: u32) {
        self.gate.throttle(percent, &self.cells);
    }

    /// How much of its time each vCPU is kept out of the guest, percent.
    pub fn throttled(&self) -> u32 {
        self.gate.throttled()
    }

    /// Sends a non-maskable interrupt to the first vCPU. As a message to its local APIC, it needs no pause.
    pub fn inject_nmi(&self) -> Result<(), ApiError> {
        // APIC ID 0 and the delivery mode NMI (Intel SDM volume 3, 11.11).
        let message = kvm_msi {
            address_lo: 0xfee0_0000,
            data: 4 << 8,
            ..kvm_msi::default()
        };
        let sent = self.fd.signal_msi(message).map(drop);
        sent.map_err(|error| ApiError::new(Code::Internal, format!("KVM cannot send an NMI: {error}")))
    }

    /// Estimates the blackout of a switchover without the last pages. The devices and the interrupt controllers are
    /// saved three times as a test, which the guest does not notice. The shortest time counts, since this thread may
    /// be preempted during one. It counts four times, for save, transfer, checks and restore, on processors that may
    /// be busier then. vCPUs cannot be saved while they run, so they count with fixed values, for a target that gets
    /// a [description](Vm::describe_cpu) first. Waking up the two hosts counts as 0.5 ms. If saving fails here, a slow VM
    /// is assumed; the migration will report the error.
    pub fn switchover_costs(&self) -> Costs {
        self.costs_of(Extent::Accepted(self.accepted_vcpus()))
    }

    /// [`Vm::switchover_costs`] for a target that needs the whole state in the blackout.
    pub(crate) fn switchover_costs_of_whole_state(&self) -> Costs {
        self.costs_of(Extent::Whole)
    }

    fn costs_of(&self, extent: Extent) -> Costs {
        let (vcpus_time, vcpus_bytes) = extent.costs(self.cells.len(), self.processors);
        let flush = if self.devices.manager.has_disks_to_flush() {
            Flush::Unknown
        } else {
            Flush::Never
        };
        let timed_save = |_| {
            let began = Instant::now();
            let saved = state::save_clock(&self.fd).and_then(|clock| self.save_rest(Vec::new(), clock));
            let bytes = save::encode(&saved.ok()?).len();
            Some((began.elapsed(), bytes))
        };
        let Some((took, bytes)) = (0..3).filter_map(timed_save).min() else {
            return Costs {
                flush,
                ..Costs::default()
            };
        };
        Costs {
            pause: Duration::from_millis(1),
            flush,
            state: took * 4 + VCPU_WAKE_TIME + vcpus_time,
            state_bytes: u64::try_from(bytes).unwrap_or(u64::MAX) + vcpus_bytes,
            ..Costs::default()
        }
    }

    /// Ends the guest and its devices for an external reason: see [`Gate::fail`]. Returns whether nothing accesses
    /// its memory any more.
    pub fn fail(&self, fault: ApiError, wait: Duration) -> bool {
        self.io.quit();
        self.gate.fail(fault, &self.cells, wait) && self.io.finish_within(wait)
    }

    /// How the guest ended, if it has.
    pub fn end(&self) -> Option<GuestEnd> {
        self.gate.end()
    }

    /// Becomes readable when the guest has ended.
    pub fn ended(&self) -> &EventFd {
        &self.ended
    }

    /// When its devices may work.
    pub fn io_gate(&self) -> Arc<IoGate> {
        self.io.clone()
    }

    /// The guest's memory.
    pub fn memory(&self) -> &Memory {
        &self.memory
    }

    /// The guest's console.
    pub fn console(&self) -> &Arc<Console> {
        &self.console
    }

    /// Writes console input, to its virtio device if that has a driver that accepts any; returns how many bytes
    /// fitted.
    pub fn write_input(&self, bytes: &[u8]) -> usize {
        let by_virtio = self.devices.manager.write_input(bytes);
        by_virtio.unwrap_or_else(|| self.devices.serial().write_input(bytes))
    }

    /// The device model with which the guest booted, here or in an earlier VMM. The guest sees nothing of a later model,
    /// and a VMM needs this one to take the VM over. In a VM that is received or restored, it is valid only from the
    /// beginning of [`Vm::restore`].
    pub fn device_model(&self) -> u32 {
        self.devices.manager.device_model()
    }

    /// The vendor of the guest's CPU.
    pub fn cpu_vendor(&self) -> String {
        let guests = self.cells.first().map(|cell| features::vendor(&cell.cpuid()));
        let guests = guests.filter(|vendor| !vendor.is_empty());
        guests.unwrap_or_else(|| features::vendor(&self.host_cpu.cpuid))
    }

    fn vcpus(&self) -> Vcpus<'_> {
        Vcpus {
            cells: &self.cells,
            caps: &self.caps,
            msr_indices: &self.msr_indices,
            host_cpu: &self.host_cpu,
            profile: self.profile,
            processors: self.processors,
        }
    }

    /// Encodes the part of the vCPUs' state that does not change while the guest runs, for [`Vm::prepare_cpu`].
    pub fn describe_cpu(&self) -> Result<Vec<u8>, ApiError> {
        Ok(self.vcpus().describe(&self.gate)?.encode())
    }

    /// Applies another VM's [description](Vm::describe_cpu) to a VM without a kernel, and writes nothing to memory. Then
    /// call [`Vm::restore_encoded`] with that VM's [`Vm::save_undescribed`].
    pub fn prepare_cpu(&self, description: &[u8]) -> Result<(), ApiError> {
        let cpu = CpuDescription::decode(description)?;
        self.vcpus().prepare(&cpu)?;
        self.gate.set_absent(&self.cells[cpu.first_absent()..]);
        let kept = self.prepared.set(cpu);
        kept.map_err(|_| ApiError::new(Code::Internal, "the guest's CPU was described twice"))
    }

    /// The state of a paused and drained VM.
    pub fn save(&self) -> Result<Saved, ApiError> {
        self.save_extent(Extent::Whole)
    }

    /// [`Vm::save`] without CPUID and absent vCPUs, which are in an earlier [description](Vm::describe_cpu).
    pub fn save_undescribed(&self) -> Result<Saved, ApiError> {
        self.save_extent(Extent::Accepted(self.accepted_vcpus()))
    }

    fn save_extent(&self, extent: Extent) -> Result<Saved, ApiError> {
        if !self.io.is_drained() {
            let message = "a device request is still in progress";
            return Err(ApiError::new(Code::Internal, message));
        }
        // All clocks are read first and together: the TSC offsets belong to this instant.
        let mut clock = state::save_clock(&self.fd)?;
        let vcpus = self.vcpus().save(extent)?;
        let is_scaled = |vcpu: &&SavedVcpu| !tsc_rates_match(vcpu.tsc_khz, self.host_tsc_khz);
        if let Some(guest_ns) = vcpus
            .iter()
            .filter(is_scaled)
            .find_map(|vcpu| kvmclock::guest_time_ns(vcpu, &self.memory))
        {
            clock.kvmclock_ns = kvmclock::bounded_ns(clock.kvmclock_ns, guest_ns);
        }
        self.save_rest(vcpus, clock)
    }

    /// Everything except the vCPUs, which were saved already.
    fn save_rest(&self, vcpus: Vec<SavedVcpu>, clock: SavedClock) -> Result<Saved, ApiError> {
        Ok(Saved {
            device_model: self.device_model(),
            vcpus,
            irqchip: irqchip::save(&self.fd)?,
            clock,
            serial: self.devices.serial().save(),
            memory_bytes: self.memory.bytes(),
            pci: Some(self.devices.manager.save()),
            acpi: self.devices.acpi.registers(),
            chipset: self.devices.chipset.as_ref().map(Chipset::save),
            crash: self.devices.crash().as_deref().copied(),
        })
    }

    /// Restores a saved VM; its memory was written before. After an error the VM must not be used any more.
    pub fn restore(&self, saved: &Saved, away: Away) -> Result<(), ApiError> {
        self.restore_with(saved, None, away)
    }

    /// `prepared`: the description that the vCPUs have got, and against which `saved` was checked.
    fn restore_with(
        &self,
        saved: &Saved,
        prepared: Option<&CpuDescription>,
        away: Away,
    ) -> Result<(), ApiError> {
        let vcpus = prepared.map_or(saved.vcpus.len(), |cpu| cpu.cpuids.len());
        if vcpus != self.cells.len() || saved.memory_bytes != self.memory.bytes() {
            return Err(bad(format!(
                "the saved VM has {vcpus} vCPUs and {} bytes of memory, this one was built with {} and {}",
                saved.memory_bytes,
                self.cells.len(),
                self.memory.bytes()
            )));
        }
        // The first released VMMs save lower numbers, although their guests have seen the first model.
        let device_model = saved.device_model.max(DEVICE_MODEL_FIRST);
        self.devices.manager.set_device_model(device_model);
        let plan = state::restore_clock(&self.fd, &self.caps, &saved.clock, away)?;
        irqchip::restore(&self.fd, &saved.irqchip)?;
        self.vcpus().restore(&saved.vcpus, prepared, &plan)?;
        if let Some(adopted_msrs) = self.adopted_msrs().as_mut() {
            *adopted_msrs = saved
                .vcpus
                .iter()
                .map(|vcpu| state::written_through(&vcpu.msrs))
                .collect();
        }
        // Last: they may raise interrupts, which the controllers restored above must not lose.
        self.devices.serial().restore(&saved.serial)?;
        match &saved.pci {
            Some(pci) => self.devices.manager.restore(pci).map_err(bad)?,
            None => self.devices.manager.clear(),
        }
        self.devices.acpi.restore(saved.acpi);
        self.park_absent_vcpus();
        if let Some(mut crash) = self.devices.crash() {
            *crash = saved.crash.unwrap_or_default();
            crash.on_arrival();
        }
        match (&self.devices.chipset, &saved.chipset) {
            (Some(chipset), Some(saved)) => chipset.restore(saved, plan.elapsed_ns()).map_err(bad)?,
            (None, None) => {}
            _ => {
                return Err(bad(
                    "the saved VM and this VM differ in whether they boot with firmware",
                ));
            }
        }
        Ok(())
    }

    /// Lets this VM, built on another VMM's memory, write to it: the other one never runs again. Has no effect on any
    /// other VM, or if called twice.
    pub fn open_memory(&self) -> Result<(), ApiError> {
        let mut adopted_msrs = self.adopted_msrs();
        let Some(msrs) = adopted_msrs.as_ref() else {
            return Ok(());
        };
        self.memory.open()?;
        for (cell, msrs) in self.cells.iter().zip(msrs) {
            state::restore_written_through(&cell.fd(), msrs)?;
        }
        *adopted_msrs = None;
        Ok(())
    }

    fn adopted_msrs(&self) -> MutexGuard<'_, Option<Vec<Vec<kvm_msr_entry>>>> {
        self.adopted_msrs.lock().expect("no holder of this lock panics")
    }

    /// [`Vm::restore`] of an encoded state.
    pub fn restore_encoded(&self, bytes: &[u8], away: Away) -> Result<(), ApiError> {
        match self.prepared.get() {
            Some(cpu) => self.restore_with(&cpu.decode_state(bytes)?, Some(cpu), away),
            None => self.restore(&save::decode(bytes)?, away),
        }
    }

    fn tracker(&self) -> MutexGuard<'_, Box<dyn DirtyTracker>> {
        self.tracker.lock()
    }

    /// Tracks dirty pages with `tracker` from now on. The dirty log must be off.
    pub fn set_dirty_tracker(&self, tracker: Box<dyn DirtyTracker>) {
        *self.tracker() = tracker;
    }

    /// How dirty pages are tracked, for receipts.
    pub fn tracker_name(&self) -> &'static str {
        self.tracker().name()
    }

    /// Whether the dirty log is on.
    pub fn logs_writes(&self) -> bool {
        self.tracker().is_on()
    }

    /// Starts the dirty log.
    pub fn start_dirty_log(&self) -> Result<(), ApiError> {
        self.tracker().start(&self.fd, &self.memory)
    }

    /// Starts the dirty log, but only for the pages that [`Vm::arm_dirty_log`] names.
    pub fn start_dirty_log_lazily(&self) -> Result<(), ApiError> {
        self.tracker().start_lazily(&self.fd, &self.memory)
    }

    /// From the return on, the dirty log finds every write to a page below `end`.
    pub fn arm_dirty_log(&self, end: u64) {
        self.tracker().arm(&self.fd, &self.memory, end);
    }

    /// Ends the dirty log. For a large guest this takes seconds.
    pub fn stop_dirty_log(&self) -> Result<(), ApiError> {
        self.tracker().stop(&self.fd, &self.memory)
    }

    /// Ends the dirty log without waiting. The next use of the log waits until it is off.
    pub(crate) fn stop_dirty_log_in_background(&self) {
        self.tracker.stop_in_background();
    }

    /// Adds to `into` the pages written since the last call, by the guest and by the VMM.
    pub fn fetch_dirty(&self, into: &mut PageSet) -> Result<(), ApiError> {
        self.tracker().fetch(&self.fd, &self.memory, into)
    }

    /// The last [`Vm::fetch_dirty`], for a VM that was paused for a hand-over: it does not prepare for another one.
    pub fn fetch_final_dirty(&self, into: &mut PageSet) -> Result<(), ApiError> {
        self.tracker().fetch_final(&self.fd, &self.memory, into)
    }

    /// Adds to `into` pages that the guest wrote since the last [`Self::fetch_dirty`], which may or may not report
    /// them again.
    pub fn peek_dirty(&self, into: &mut PageSet) -> Result<(), ApiError> {
        self.tracker().peek(&self.fd, &self.memory, into)
    }
}

impl Drop for Vm {
    fn drop(&mut self) {
        self.gate.quit(&self.cells);
        let mut threads = self
            .threads
            .lock()
            .expect("no holder of the threads' lock panics");
        for thread in threads.drain(..) {
            // A panic in it was logged by the panic hook; there is nothing to add here.
            let _ = thread.join();
        }
    }
}

/// An interrupt line, by its number.
struct IrqLine(Arc<VmFd>, u8);

impl Line for IrqLine {
    fn set(&self, up: bool) {
        if let Err(error) = self.0.set_irq_line(u32::from(self.1), up) {
            error!(%error, irq = self.1, up, "KVM cannot set an interrupt line");
        }
    }
}

fn cells(fd: &VmFd, count: u32) -> Result<Vec<Arc<VcpuCell>>, ApiError> {
    (0..count)
        .map(|id| {
            let vcpu = fd
                .create_vcpu(u64::from(id))
                .map_err(|error| start_failed(&format!("KVM cannot create vCPU {id}"), error))?;
            Ok(Arc::new(VcpuCell::new(id, vcpu)))
        })
        .collect()
}
