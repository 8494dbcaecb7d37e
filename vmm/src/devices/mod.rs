//! The devices emulated by this process: those at I/O ports and at addresses outside the memory.
//!
//! | ports | device |
//! | --- | --- |
//! | 0x3f8..=0x3ff | serial port, IRQ 4: the console |
//! | 0x600..=0x603, 0x620..=0x623, 0x640..=0x64b | ACPI events: power button, hot-plug: see [`acpi`] |
//! | 0x604 | ACPI's PM1a control, at QEMU's address: sleep type 0 with the enable bit (0x2000) powers off |
//! | 0x505, 0x660..=0x666 | pvpanic and the watchdog, from device model 12: see [`crash`] |
//! | 0x650, 0x651 | added vCPUs, in a VM with a maximum: see [`vcpu_hotplug`] |
//! | 0x64 | keyboard controller, only its reset line: writing 0xfe resets |
//! | 0xcf8..=0xcff | PCI configuration: see [`pci`] |
//!
//! A VM with firmware also has a [`chipset`], which comes first, and a [`screen`].
//!
//! Other addresses read as all ones, like an empty bus, and ignore writes. A reset ends the guest with a reason;
//! the machine decides who starts the next one.

pub mod acpi;
pub mod chipset;
pub mod console;
pub mod crash;
pub mod device_manager;
pub mod event_fds;
pub mod generation;
pub mod guest_agent;
pub mod pci;
pub mod saved;
pub mod screen;
pub mod serial;
pub mod throttle;
pub mod traffic;
pub mod vcpu_hotplug;
pub mod virtio;

use std::sync::Mutex;

use drover_proto::{ApiError, Code};
use drover_vmm_config::{Config, DEVICE_MODEL_GUESTS};

use self::acpi::Acpi;
use self::chipset::Chipset;
use self::crash::{CrashDevices, pvpanic, watchdog};
use self::device_manager::DeviceManager;
use self::generation::Generation;
use self::serial::SerialPort;
use crate::memory::{FIRMWARE, Memory, reclaim};
use crate::run::guest_end::GuestEnd;

const PM1_LAST: u16 = acpi::PM1A_EVENT + acpi::PM1A_EVENT_BYTES as u16 - 1;
const GPE0_LAST: u16 = acpi::GPE0 + acpi::GPE0_BYTES as u16 - 1;
const SLOT_REGISTERS_LAST: u16 = acpi::SLOT_REGISTERS + acpi::SLOT_REGISTER_BYTES as u16 - 1;
/// PM1a control: SLP_EN with sleep type 0 (S5, as in QEMU and the probe guest), and the mask of these bits.
const POWER_OFF: u16 = 0x2000;
const POWER_OFF_BITS: u16 = 0x3c00;
/// PM1a control when read: SCI_EN, the machine is in ACPI mode.
const POWER_STATE: u16 = 1;
const KEYBOARD_RESET: u8 = 0xfe;

fn powers_off(data: &[u8]) -> bool {
    let value = data
        .iter()
        .rev()
        .fold(0u32, |value, byte| value << 8 | u32::from(*byte));
    data.len() <= 4 && value & u32::from(POWER_OFF_BITS) == u32::from(POWER_OFF)
}

fn guest_reset() -> GuestEnd {
    GuestEnd::Failed(ApiError::new(Code::GuestReset, "the guest restarted itself"))
}

/// The devices of one VM.
pub struct Devices {
    serial: Mutex<SerialPort>,
    crash: Mutex<CrashDevices>,
    /// ACPI's events.
    pub acpi: Acpi,
    /// The bus and what is on it.
    pub manager: DeviceManager,
    /// What a firmware needs, if the VM has one. Dropped after the manager, which ends all waits for disks.
    pub chipset: Option<Chipset>,
}

impl Devices {
    /// The devices of a VM.
    pub fn new(serial: SerialPort, acpi: Acpi, manager: DeviceManager, chipset: Option<Chipset>) -> Self {
        Self {
            serial: Mutex::new(serial),
            crash: Mutex::default(),
            acpi,
            manager,
            chipset,
        }
    }

    /// The serial port.
    pub fn serial(&self) -> std::sync::MutexGuard<'_, SerialPort> {
        self.serial
            .lock()
            .expect("no holder of the serial port's lock panics")
    }

    /// The devices for crashes, if the VM's device model has them.
    pub fn crash(&self) -> Option<std::sync::MutexGuard<'_, CrashDevices>> {
        let exists = self.manager.device_model() >= DEVICE_MODEL_GUESTS;
        exists.then(|| self.crash.lock().expect("no holder of this lock panics"))
    }

    /// Gives a booting guest its generation ID at `gpa`, if its device model has one.
    pub(crate) fn add_generation(&self, memory: &Memory, gpa: u64, config: &Config) -> Result<(), ApiError> {
        if self.manager.device_model() >= DEVICE_MODEL_GUESTS {
            generation::write_id(memory, gpa, config)?;
            let generation = Generation {
                gpa,
                enabled: false,
                raised: false,
            };
            self.acpi
                .change(|registers| registers.generation = Some(generation));
        }
        Ok(())
    }

    /// Begins a new run of a guest that was restored from a snapshot: announces a new generation ID, and forgets the NMI
    /// requests of the old run.
    pub(crate) fn renew_generation(&self, memory: &Memory, config: &Config) -> Result<(), ApiError> {
        if let Some(mut crash) = self.crash() {
            crash.nmi_seq = 0;
        }
        if let Some(old) = self.acpi.registers().generation {
            generation::write_id(memory, old.gpa, config)?;
            self.acpi
                .change(|registers| registers.generation = Some(Generation { raised: true, ..old }));
        }
        Ok(())
    }

    /// Resets all devices, none of which has a request in progress, and clears the RAM. A device that the guest was asked to
    /// release is removed.
    pub(crate) fn reset(&self, memory: &Memory) -> Result<(), ApiError> {
        let failed = |what: String| ApiError::new(Code::Internal, format!("cannot reset the VM: {what}"));
        self.manager.reset().map_err(failed)?;
        let leaving = self.acpi.change(acpi::Registers::reset);
        acpi::slots_of(leaving).for_each(|slot| self.manager.unplug(slot));
        self.serial().reset()?;
        if let Some(mut crash) = self.crash() {
            crash.reset();
        }
        if let Some(chipset) = &self.chipset {
            chipset.reset();
        }
        let id_at = self.acpi.registers().generation.map(|generation| generation.gpa);
        generation::keep_id(memory, id_at, || reclaim::clear_ram(memory))
            .map_err(|error| failed(error.to_string()))
    }

    /// The guest writes `data` to `port`. Returns the VM's end, if the guest requested it.
    pub fn port_write(&self, port: u16, data: &[u8]) -> Option<GuestEnd> {
        if let Some(end) = self
            .chipset
            .as_ref()
            .and_then(|chipset| chipset.port_write(port, data))
        {
            return end;
        }
        match port {
            serial::BASE..=serial::LAST => self.serial().write(port, data),
            acpi::PM1A_CONTROL if powers_off(data) => return Some(GuestEnd::Exited),
            chipset::keyboard::COMMAND if data.first() == Some(&KEYBOARD_RESET) => return Some(guest_reset()),
            acpi::PM1A_EVENT..=PM1_LAST
            | acpi::GPE0..=GPE0_LAST
            | acpi::SLOT_REGISTERS..=SLOT_REGISTERS_LAST
            | vcpu_hotplug::PRESENT..=vcpu_hotplug::ACCEPTED => {
                let (given_up, is_new_kernel) = self.acpi.change(|registers| {
                    let before = *registers;
                    (
                        registers.write(port, data),
                        registers.is_initialized_anew(&before),
                    )
                });
                if is_new_kernel && let Some(mut crash) = self.crash() {
                    crash.on_new_kernel();
                }
                acpi::slots_of(given_up).for_each(|slot| self.manager.unplug(slot));
            }
            pvpanic::PORT | watchdog::CONTROL..=watchdog::STATUS => {
                if let Some(mut crash) = self.crash() {
                    crash.write(port, data);
                }
            }
            pci::ADDRESS_PORT..=pci::DATA_PORT_LAST => self.manager.bus.port_write(port, data),
            _ => {}
        }
        None
    }

    /// The guest reads from `port`.
    pub fn port_read(&self, port: u16, data: &mut [u8]) {
        if self
            .chipset
            .as_ref()
            .is_some_and(|chipset| chipset.port_read(port, data))
        {
            return;
        }
        match port {
            serial::BASE..=serial::LAST => self.serial().read(port, data),
            chipset::keyboard::COMMAND => data.fill(0),
            acpi::PM1A_EVENT..=PM1_LAST
            | acpi::GPE0..=GPE0_LAST
            | acpi::SLOT_REGISTERS..=SLOT_REGISTERS_LAST
            | vcpu_hotplug::PRESENT..=vcpu_hotplug::ACCEPTED => self.acpi.registers().read(port, data),
            acpi::PM1A_CONTROL => {
                data.fill(0);
                data.iter_mut()
                    .zip(POWER_STATE.to_le_bytes())
                    .for_each(|(byte, value)| *byte = value);
            }
            pvpanic::PORT | watchdog::CONTROL..=watchdog::STATUS => match self.crash() {
                Some(crash) => crash.read(port, data),
                None => data.fill(0xff),
            },
            pci::ADDRESS_PORT..=pci::DATA_PORT_LAST => self.manager.bus.port_read(port, data),
            _ => data.fill(0xff),
        }
    }

    /// The guest reads an address that is not memory.
    pub fn mmio_read(&self, gpa: u64, data: &mut [u8]) {
        self.manager.bus.mmio_read(gpa, data);
    }

    /// The guest writes an address that is not memory.
    pub fn mmio_write(&self, gpa: u64, data: &[u8]) {
        match &self.chipset {
            Some(chipset) if FIRMWARE.contains(&gpa) => chipset.flash().write(gpa, data),
            _ => self.manager.bus.mmio_write(gpa, data),
        }
    }

    /// Whether UEFI variables are on their way to their volume.
    pub fn is_saving_variables(&self) -> bool {
        self.chipset
            .as_ref()
            .is_some_and(|chipset| chipset.flash().is_saving())
    }

    /// The guest has ended: waits a short time for its UEFI variables, so that no pause comes before they are saved.
    pub fn finish(&self) {
        if let Some(chipset) = &self.chipset {
            chipset.flash().await_saved();
        }
    }
}
