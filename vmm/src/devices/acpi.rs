//! ACPI's fixed registers and the hot-plug registers of the slots, by which the host asks a guest to shut down, to
//! scan a slot, or to release one.
//!
//! | ports | register | |
//! | --- | --- | --- |
//! | 0x600, 0x602 | PM1a status, enable (ACPI 6.4, 4.8.3.1) | only the power button event occurs |
//! | 0x620, 0x622 | GPE0 status, enable (4.8.4.1) | event 1: read 0x640 and 0x644; event 2: a new [generation ID](super::generation); event 3: [added vCPUs](super::vcpu_hotplug) |
//! | 0x640 | slots with a new device, a bit a slot | writing 1 acknowledges |
//! | 0x644 | slots that the guest should release | writing 1 acknowledges; the request stays |
//! | 0x648 | | writing 1 releases the slot, if that was requested; reads as 0 |
//!
//! ```text
//!   press, fill, ask ──► status & enable ──► IRQ 9 (level) ──► the guest's ACPI interpreter ──► its drivers
//! ```
//!
//! Event 1 has no status of its own: it is set as long as anything at 0x640 or 0x644 is not acknowledged, so that
//! none is lost in whichever order a guest reads, acknowledges and enables. A slot is released only after a request
//! of the host: the guest cannot remove devices by itself. Pure; [`Acpi`] adds the lock and the interrupt line.
//!
//! The global lock event can be enabled but never occurs, because no firmware holds the lock. ACPICA
//! enables it at boot, reads the bit back, and logs two errors if it is not set (`AcpiEnableEvent`). The same holds for the
//! event of the real-time clock, whose bit is not saved: Linux clears it again at once.

use std::sync::{Mutex, MutexGuard};

use super::generation::Generation;
use super::pci::SLOTS;
use super::vcpu_hotplug::{self, VcpuHotplug};

/// PM1a event registers, at the address of QEMU's q35: status, enable.
pub const PM1A_EVENT: u16 = 0x600;
/// Bytes of them.
pub const PM1A_EVENT_BYTES: u8 = 4;
/// PM1a control register, at QEMU's address.
pub const PM1A_CONTROL: u16 = 0x604;
/// General-purpose events 0: status, enable.
pub const GPE0: u16 = 0x620;
/// Bytes of them: 16 events.
pub const GPE0_BYTES: u8 = 4;
/// The hot-plug event.
pub const GPE_SLOTS: u8 = 1;
/// The event for a new VM generation ID.
pub const GPE_GENERATION: u8 = 2;
/// The event for added vCPUs.
pub const GPE_VCPUS: u8 = 3;
/// The hot-plug registers of the slots.
pub const SLOT_REGISTERS: u16 = 0x640;
/// Bytes of them.
pub const SLOT_REGISTER_BYTES: u8 = 12;
/// Interrupt of ACPI events: level, active high.
pub const SCI_IRQ: u8 = 9;

const PM1_LAST: u16 = PM1A_EVENT + PM1A_EVENT_BYTES as u16 - 1;
const GPE0_LAST: u16 = GPE0 + GPE0_BYTES as u16 - 1;
const SLOTS_LAST: u16 = SLOT_REGISTERS + SLOT_REGISTER_BYTES as u16 - 1;

/// `GBL_EN` in the PM1 enable register.
pub(super) const GLOBAL_LOCK: u16 = 1 << 5;
const POWER_BUTTON: u16 = 1 << 8;
/// `RTC_EN`.
pub(super) const CLOCK_ALARM: u16 = 1 << 10;
/// The PM1 events that a guest can enable.
const PM1_EVENTS: u16 = GLOBAL_LOCK | POWER_BUTTON | CLOCK_ALARM;
const SLOTS_EVENT: u16 = 1 << GPE_SLOTS;
const GENERATION_EVENT: u16 = 1 << GPE_GENERATION;
const VCPUS_EVENT: u16 = 1 << GPE_VCPUS;
/// Slot 0 belongs to the host bridge.
const SLOT_BITS: u32 = !1;

fn bit(slot: usize) -> u32 {
    assert!((1..SLOTS).contains(&slot), "a slot of the bus");
    1 << slot
}

/// The registers, all of which are saved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Registers {
    pub(super) pm1_status: u16,
    pub(super) pm1_enable: u16,
    pub(super) gpe_enable: u16,
    /// Slots with a new device that the guest has not acknowledged.
    pub(super) filled: u32,
    /// Release requests that the guest has not acknowledged.
    pub(super) asked: u32,
    /// Slots that the guest should release.
    pub(super) leaving: u32,
    /// Absent before device model 12. Its event is not part of `gpe_enable`.
    pub(super) generation: Option<Generation>,
    /// Absent without a maximum of vCPUs. Its event is not part of `gpe_enable`.
    pub(super) vcpus: Option<VcpuHotplug>,
}

impl Registers {
    /// Restores saved registers, if they are valid.
    pub fn saved(
        pm1_status: u32,
        pm1_enable: u32,
        gpe_enable: u32,
        [filled, asked, leaving]: [u32; 3],
    ) -> Result<Self, String> {
        let known = |what: &str, value: u32, bits: u16| match value & !u32::from(bits) {
            0 => Ok(value as u16),
            _ => Err(format!(
                "acpi {what} is {value:#x}, but only the bits {bits:#x} are valid"
            )),
        };
        if (filled | leaving) & !SLOT_BITS != 0 || asked & !leaving != 0 {
            return Err(format!(
                "acpi slot masks are inconsistent: filled {filled:#x}, requested {asked:#x}, leaving {leaving:#x}"
            ));
        }
        Ok(Self {
            pm1_status: known("pm1_status", pm1_status, POWER_BUTTON)?,
            pm1_enable: known("pm1_enable", pm1_enable, PM1_EVENTS)?,
            gpe_enable: known("gpe_enable", gpe_enable, SLOTS_EVENT)?,
            filled,
            asked,
            leaving,
            generation: None,
            vcpus: None,
        })
    }

    fn gpe_status(&self) -> u16 {
        let slots = if self.filled | self.asked == 0 {
            0
        } else {
            SLOTS_EVENT
        };
        slots | self.generation_bit(|generation| generation.raised) | self.vcpus_bit(VcpuHotplug::is_raised)
    }

    fn gpe_enabled(&self) -> u16 {
        self.gpe_enable
            | self.generation_bit(|generation| generation.enabled)
            | self.vcpus_bit(|vcpus| vcpus.enabled)
    }

    fn vcpus_bit(&self, is_set: fn(VcpuHotplug) -> bool) -> u16 {
        if self.vcpus.is_some_and(is_set) {
            VCPUS_EVENT
        } else {
            0
        }
    }

    fn generation_bit(&self, is_set: fn(Generation) -> bool) -> u16 {
        if self.generation.is_some_and(is_set) {
            GENERATION_EVENT
        } else {
            0
        }
    }

    /// Whether a kernel has begun to initialize ACPI since `before`, although another one had done so. ACPICA first disables
    /// all fixed events (`acpi_ev_fixed_event_initialize`). It then enables that of the global lock, and leaves it enabled.
    pub(super) fn is_initialized_anew(&self, before: &Self) -> bool {
        before.pm1_enable & !self.pm1_enable & GLOBAL_LOCK != 0
    }

    /// Whether the interrupt line is raised.
    pub fn interrupts(&self) -> bool {
        self.pm1_status & self.pm1_enable != 0 || self.gpe_status() & self.gpe_enabled() != 0
    }

    /// Whether the guest has a driver for the power button.
    pub fn has_button_driver(&self) -> bool {
        self.pm1_enable & POWER_BUTTON != 0
    }

    /// Whether the guest has a driver for its slots.
    pub fn has_slot_driver(&self) -> bool {
        self.gpe_enable & SLOTS_EVENT != 0
    }

    /// Whether it holds state that a VMM without these registers would lose. That the guest has drivers for them does
    /// not count: without the registers it behaves like a kernel without these drivers.
    pub fn is_in_use(&self) -> bool {
        self.filled | self.asked | self.leaving != 0
    }

    /// The same registers for a guest that boots with `vcpus`, and can get more.
    #[must_use]
    pub fn with_vcpus(self, vcpus: u32) -> Self {
        Self {
            vcpus: Some(VcpuHotplug::new(vcpus)),
            ..self
        }
    }

    /// The registers for adding vCPUs, if the VM has them.
    pub fn vcpus(&self) -> Option<VcpuHotplug> {
        self.vcpus
    }

    /// Raises the number of vCPUs to `vcpus`, which the VM must be built with.
    pub fn add_vcpus(&mut self, vcpus: u32) {
        if let Some(hotplug) = &mut self.vcpus {
            hotplug.add(vcpus);
        }
    }

    /// Resets the registers. The next guest boots with all present vCPUs. Returns the slots that the guest was asked to release.
    pub(super) fn reset(&mut self) -> u32 {
        let generation = self.generation.map(|generation| Generation {
            enabled: false,
            raised: false,
            ..generation
        });
        let fresh = Self {
            generation,
            vcpus: self.vcpus.map(|vcpus| VcpuHotplug::new(vcpus.present())),
            ..Self::default()
        };
        std::mem::replace(self, fresh).leaving
    }

    /// Presses the power button.
    pub fn press_button(&mut self) {
        self.pm1_status |= POWER_BUTTON;
    }

    /// Reports a new device in `slot`.
    pub fn report_device(&mut self, slot: usize) {
        self.filled |= bit(slot);
    }

    /// Asks the guest to release the device in `slot`; asking again reminds it.
    pub fn request_release(&mut self, slot: usize) {
        self.asked |= bit(slot);
        self.leaving |= bit(slot);
    }

    /// Withdraws the request to release the device in `slot`. The guest may have removed its driver by now, so it is also
    /// asked to scan the slot.
    pub fn cancel_release(&mut self, slot: usize) {
        self.clear_slot(slot);
        self.report_device(slot);
    }

    /// Whether the guest was asked to release the device in `slot`.
    pub fn is_release_requested(&self, slot: usize) -> bool {
        self.leaving & bit(slot) != 0
    }

    /// Clears all state of `slot`, which is empty.
    pub fn clear_slot(&mut self, slot: usize) {
        for slots in [&mut self.filled, &mut self.asked, &mut self.leaving] {
            *slots &= !bit(slot);
        }
    }

    fn byte(&self, port: u16) -> u8 {
        let of = |value: u32, at: u16| value.to_le_bytes()[usize::from(at % 4)];
        match port {
            PM1A_EVENT..=PM1_LAST => of(
                u32::from(self.pm1_status) | u32::from(self.pm1_enable) << 16,
                port - PM1A_EVENT,
            ),
            GPE0..=GPE0_LAST => of(
                u32::from(self.gpe_status()) | u32::from(self.gpe_enabled()) << 16,
                port - GPE0,
            ),
            SLOT_REGISTERS..=SLOTS_LAST => match (port - SLOT_REGISTERS) / 4 {
                0 => of(self.filled, port - SLOT_REGISTERS),
                1 => of(self.asked, port - SLOT_REGISTERS),
                _ => 0,
            },
            vcpu_hotplug::PRESENT | vcpu_hotplug::ACCEPTED => {
                self.vcpus.map_or(0xff, |vcpus| vcpus.read(port))
            }
            _ => 0xff,
        }
    }

    /// The guest reads from `port` on.
    pub fn read(&self, port: u16, data: &mut [u8]) {
        for (offset, byte) in (0..).zip(data) {
            *byte = self.byte(port.wrapping_add(offset));
        }
    }

    /// The guest writes from `port` on. Returns the slots that it releases after a request; the request is cleared.
    pub fn write(&mut self, port: u16, data: &[u8]) -> u32 {
        // Only a write that begins at this port counts, because only such a one lets the vCPUs run.
        if let (vcpu_hotplug::ACCEPTED, Some(vcpus), Some(byte)) = (port, &mut self.vcpus, data.first()) {
            vcpus.accept(*byte);
        }
        let mut given_up = 0;
        for (offset, &byte) in (0..).zip(data) {
            let port = port.wrapping_add(offset);
            let at = |block: u16| u32::from(byte) << (8 * (u32::from(port - block) % 4));
            match port {
                PM1A_EVENT..=PM1_LAST => {
                    let (clear, enable) = halves(at(PM1A_EVENT));
                    self.pm1_status &= !clear;
                    let which = halves(0xff << (8 * u32::from(port - PM1A_EVENT))).1;
                    self.pm1_enable = (self.pm1_enable & !which | enable) & PM1_EVENTS;
                }
                GPE0..=GPE0_LAST => {
                    let which = halves(0xff << (8 * u32::from(port - GPE0))).1;
                    let (clear, enable) = halves(at(GPE0));
                    let enabled = self.gpe_enabled() & !which | enable;
                    self.gpe_enable = enabled & SLOTS_EVENT;
                    if let Some(generation) = &mut self.generation {
                        generation.enabled = enabled & GENERATION_EVENT != 0;
                        generation.raised &= clear & GENERATION_EVENT == 0;
                    }
                    if let Some(vcpus) = &mut self.vcpus {
                        vcpus.enabled = enabled & VCPUS_EVENT != 0;
                    }
                }
                SLOT_REGISTERS..=SLOTS_LAST => match (port - SLOT_REGISTERS) / 4 {
                    0 => self.filled &= !at(SLOT_REGISTERS),
                    1 => self.asked &= !at(SLOT_REGISTERS),
                    _ => given_up |= at(SLOT_REGISTERS) & self.leaving,
                },
                _ => {}
            }
        }
        for slots in [&mut self.filled, &mut self.asked, &mut self.leaving] {
            *slots &= !given_up;
        }
        given_up
    }
}

/// The lower and the upper 16 bits.
fn halves(value: u32) -> (u16, u16) {
    let [a, b, c, d] = value.to_le_bytes();
    (u16::from_le_bytes([a, b]), u16::from_le_bytes([c, d]))
}

/// The slots of a mask.
pub fn slots_of(mask: u32) -> impl Iterator<Item = usize> {
    (1..SLOTS).filter(move |&slot| mask & bit(slot) != 0)
}

/// An interrupt line.
pub trait Line: Send + Sync {
    /// Raises or lowers it.
    fn set(&self, up: bool);
}

/// The registers of a VM, with the interrupt line.
pub struct Acpi {
    registers: Mutex<Registers>,
    line: Box<dyn Line>,
}

impl Acpi {
    /// Registers as after a reset.
    pub fn new(line: Box<dyn Line>) -> Self {
        Self {
            registers: Mutex::default(),
            line,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Registers> {
        self.registers
            .lock()
            .expect("no holder of the ACPI registers' lock panics")
    }

    /// The registers as they are now.
    pub fn registers(&self) -> Registers {
        *self.lock()
    }

    /// Changes the registers, and updates the interrupt line.
    pub fn change<T>(&self, change: impl FnOnce(&mut Registers) -> T) -> T {
        let mut registers = self.lock();
        let was = registers.interrupts();
        let result = change(&mut registers);
        let is = registers.interrupts();
        if was != is {
            self.line.set(is);
        }
        result
    }

    /// Takes over saved registers. The interrupt controllers, restored before, do not store the state of the line.
    pub fn restore(&self, saved: Registers) {
        let mut registers = self.lock();
        *registers = saved;
        self.line.set(saved.interrupts());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use proptest::prelude::*;

    use super::*;
    use crate::devices::saved::{decode_board, encode_acpi};

    fn word(registers: &Registers, port: u16) -> u32 {
        let mut bytes = [0; 4];
        registers.read(port, &mut bytes);
        u32::from_le_bytes(bytes)
    }

    #[test]
    fn the_power_button_interrupts_an_enabled_guest_until_it_acknowledges() {
        let mut registers = Registers::default();
        registers.press_button();
        assert!(!registers.interrupts() && !registers.has_button_driver());
        registers.write(PM1A_EVENT + 2, &0xffffu16.to_le_bytes());
        assert_eq!(
            word(&registers, PM1A_EVENT),
            0x0520_0100,
            "only this event, the global lock's and the clock's can be enabled"
        );
        assert!(registers.interrupts() && registers.has_button_driver());
        registers.write(PM1A_EVENT, &[0xff]);
        assert!(registers.interrupts(), "another byte's bits");
        registers.write(PM1A_EVENT, &0x100u16.to_le_bytes());
        assert!(!registers.interrupts() && registers.has_button_driver());
        registers.write(PM1A_EVENT + 3, &[0]);
        assert!(!registers.has_button_driver());
    }

    #[test]
    fn the_global_lock_event_can_be_enabled_and_never_occurs() {
        let mut registers = Registers::default();
        registers.write(PM1A_EVENT + 2, &GLOBAL_LOCK.to_le_bytes());
        assert_eq!(word(&registers, PM1A_EVENT), 0x0020_0000);
        assert!(!registers.interrupts() && !registers.has_button_driver() && !registers.is_in_use());
        registers.write(PM1A_EVENT + 2, &[0, 0]);
        assert_eq!(registers, Registers::default());
    }

    #[test]
    fn the_global_lock_bit_is_saved_where_the_first_release_ignores_it() {
        let mut registers = Registers::default();
        registers.write(PM1A_EVENT + 2, &[0xff, 0xff]);
        let mut save = encode_acpi(&registers);
        assert_eq!(save.pm1_enable, 0x100, "the first release rejects other bits");
        registers.pm1_enable &= !CLOCK_ALARM;
        assert_eq!(decode_board(None, Some(save.clone())).unwrap().1, registers);
        // As the first release saves it.
        save.global_lock_enable = false;
        let (_, restored) = decode_board(None, Some(save)).unwrap();
        assert_eq!(word(&restored, PM1A_EVENT), 0x0100_0000);
    }

    #[test]
    fn a_new_device_is_reported_until_it_is_acknowledged() {
        let mut registers = Registers::default();
        registers.report_device(3);
        registers.write(GPE0, &[0xff, 0xff]);
        registers.write(GPE0 + 2, &[0xff, 0xff]);
        assert!(
            registers.interrupts(),
            "filled before the guest looked, and not acknowledged by the event's own bit"
        );
        assert_eq!(
            (word(&registers, GPE0), word(&registers, SLOT_REGISTERS)),
            (0x2_0002, 8)
        );
        registers.write(SLOT_REGISTERS, &8u32.to_le_bytes());
        assert!(!registers.interrupts() && !registers.is_in_use());
    }

    #[test]
    fn only_a_requested_slot_is_released_and_a_repeated_request_interrupts_again() {
        let mut registers = Registers::default();
        registers.write(GPE0 + 2, &[2, 0]);
        let eject = SLOT_REGISTERS + 8;
        assert_eq!(registers.write(eject, &u32::MAX.to_le_bytes()), 0);
        registers.request_release(31);
        registers.write(SLOT_REGISTERS + 4, &u32::MAX.to_le_bytes());
        assert!(!registers.interrupts() && registers.is_release_requested(31) && registers.is_in_use());
        registers.request_release(31);
        assert!(registers.interrupts());
        assert_eq!(registers.write(eject, &u32::MAX.to_le_bytes()), 1 << 31);
        assert!(!registers.interrupts() && !registers.is_in_use());
        assert_eq!(slots_of(1 << 31 | 2).collect::<Vec<_>>(), [1, 31]);
    }

    #[test]
    fn a_guest_that_releases_a_slot_after_the_cancellation_is_told_to_scan_it() {
        let mut registers = Registers::default();
        registers.write(GPE0 + 2, &[2, 0]);
        registers.request_release(3);
        registers.write(SLOT_REGISTERS + 4, &u32::MAX.to_le_bytes());
        registers.cancel_release(3);
        assert_eq!(registers.write(SLOT_REGISTERS + 8, &u32::MAX.to_le_bytes()), 0);
        assert!(registers.interrupts());
        assert_eq!(word(&registers, SLOT_REGISTERS), 1 << 3);
    }

    #[test]
    fn added_vcpus_interrupt_an_enabled_guest_until_it_accepts_all() {
        let mut registers = Registers::default().with_vcpus(2);
        registers.write(vcpu_hotplug::ACCEPTED, &[9]);
        assert_eq!(word(&registers, vcpu_hotplug::PRESENT), 0xffff_0202);
        registers.add_vcpus(5);
        registers.add_vcpus(3);
        assert!(!registers.interrupts());
        registers.write(GPE0, &[0xff, 0xff, 8, 0]);
        assert_eq!((word(&registers, GPE0), registers.interrupts()), (0x8_0008, true));
        assert_eq!(
            decode_board(None, Some(encode_acpi(&registers))).unwrap().1,
            registers
        );
        for (written, accepted) in [(3, 3), (1, 3), (200, 5)] {
            registers.write(vcpu_hotplug::ACCEPTED, &[written]);
            assert_eq!(registers.vcpus().unwrap().accepted(), accepted);
            assert_eq!(registers.interrupts(), accepted < 5);
        }
    }

    #[test]
    fn a_new_generation_interrupts_an_enabled_guest_until_it_acknowledges() {
        let mut registers = Registers {
            generation: Some(Generation {
                gpa: crate::devices::generation::GPA,
                enabled: false,
                raised: true,
            }),
            ..Registers::default()
        };
        assert!(!registers.interrupts());
        registers.write(GPE0 + 2, &[4]);
        assert!(registers.interrupts() && !registers.has_slot_driver());
        assert_eq!(word(&registers, GPE0), 0x4_0004);
        assert_eq!(
            decode_board(None, Some(encode_acpi(&registers))).unwrap().1,
            registers
        );
        registers.write(GPE0, &[4]);
        assert_eq!(
            (registers.interrupts(), word(&registers, GPE0)),
            (false, 0x4_0000)
        );
    }

    #[test]
    fn impossible_saved_registers_are_refused() {
        for (pm1, gpe, slots) in [
            (1, 0, [0; 3]),
            (0, 1, [0; 3]),
            (0, 0, [1, 0, 0]),
            (0, 0, [0, 2, 0]),
        ] {
            assert!(Registers::saved(pm1, 0, gpe, slots).is_err());
        }
    }

    struct Wire(Arc<AtomicBool>);

    impl Line for Wire {
        fn set(&self, up: bool) {
            self.0.store(up, Ordering::SeqCst);
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Read(u16, usize),
        Write(u16, Vec<u8>),
        Press,
        Fill(usize),
        Ask(usize),
        Forget(usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        let port = || prop_oneof![0x5f0..0x660u16, any::<u16>()];
        prop_oneof![
            (port(), 0usize..9).prop_map(|(port, len)| Step::Read(port, len)),
            (port(), proptest::collection::vec(any::<u8>(), 0..9))
                .prop_map(|(port, data)| Step::Write(port, data)),
            Just(Step::Press),
            (1usize..32).prop_map(Step::Fill),
            (1usize..32).prop_map(Step::Ask),
            (1usize..32).prop_map(Step::Forget),
        ]
    }

    proptest! {
        #[test]
        fn the_interrupt_line_follows_the_registers_and_every_state_can_be_saved(steps in proptest::collection::vec(step(), 1..80)) {
            let up = Arc::new(AtomicBool::new(false));
            let acpi = Acpi::new(Box::new(Wire(up.clone())));
            let mut asked = 0u32;
            for step in steps {
                match step {
                    Step::Read(port, len) => acpi.registers().read(port, &mut vec![0; len]),
                    Step::Write(port, data) => {
                        let given_up = acpi.change(|registers| registers.write(port, &data));
                        prop_assert_eq!(given_up & !asked, 0, "given up unasked");
                        asked &= !given_up;
                    }
                    Step::Press => acpi.change(Registers::press_button),
                    Step::Fill(slot) => acpi.change(|registers| registers.report_device(slot)),
                    Step::Ask(slot) => {
                        asked |= 1 << slot;
                        acpi.change(|registers| registers.request_release(slot));
                    }
                    Step::Forget(slot) => {
                        asked &= !(1 << slot);
                        acpi.change(|registers| registers.clear_slot(slot));
                    }
                }
                let now = acpi.registers();
                prop_assert_eq!(up.load(Ordering::SeqCst), now.interrupts());
                prop_assert_eq!(now.leaving, asked);
                let (status, enable, events) = (now.pm1_status.into(), now.pm1_enable.into(), now.gpe_enable.into());
                prop_assert_eq!(Registers::saved(status, enable, events, [now.filled, now.asked, now.leaving]), Ok(now));
            }
        }
    }
}
