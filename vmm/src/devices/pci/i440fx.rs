//! The functions of Intel's 440FX chipset that OVMF and SeaBIOS look for, placed so that they take no slot.

use super::config::{ConfigSpace, Ident};

const COMMAND: usize = 0x04;
const HEADER_TYPE: usize = 0x0e;
const MULTI_FUNCTION: u8 = 0x80;

fn intel(device: u16, class: [u8; 3]) -> ConfigSpace {
    ConfigSpace::new(Ident {
        id: (0x8086, device),
        class,
        revision: 2,
        // By this SeaBIOS knows that it runs in a VM.
        subsystem: (0x1af4, 0x1100),
    })
}

/// The host bridge. Its registers that map the memory below 1 MiB say that the BIOS is there already, and change nothing.
pub(super) fn host_bridge() -> ConfigSpace {
    const SHADOW_REGISTERS: std::ops::Range<usize> = 0x59..0x60;
    let mut bridge = intel(0x1237, [6, 0, 0]);
    bridge.set(HEADER_TYPE, &[MULTI_FUNCTION]);
    bridge.set(
        SHADOW_REGISTERS.start,
        &[0x30, 0x33, 0x33, 0x33, 0x33, 0x33, 0x33],
    );
    bridge.set_writable(SHADOW_REGISTERS);
    bridge
}

/// The function with this number in a slot, for numbers above 0. It ignores writes.
pub(super) fn function(slot: usize, function: usize) -> Option<ConfigSpace> {
    match (slot, function) {
        // The ISA bridge, always enabled, behind which OVMF expects the serial port and the keyboard.
        (0, 1) => {
            let mut bridge = intel(0x7000, [6, 1, 0]);
            bridge.set(COMMAND, &[7]);
            Some(bridge)
        }
        // Power management, whose address OVMF knows: its ports are at 0x600, and enabled. No scan finds it, because the
        // device in slot 1 has only one function.
        (1, 3) => {
            let mut power = intel(0x7113, [6, 0x80, 0]);
            power.set(0x40, &(crate::devices::acpi::PM1A_EVENT | 1).to_le_bytes());
            power.set(0x80, &[1]);
            Some(power)
        }
        _ => None,
    }
}
