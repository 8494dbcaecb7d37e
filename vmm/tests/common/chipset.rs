//! A chipset without a guest: its memory, its gate and its interrupt lines.

#![allow(dead_code, reason = "each test binary uses its part")]

use std::sync::{Arc, Mutex};

use drover_vmm::devices::acpi::Line;
use drover_vmm::devices::chipset::Chipset;
use drover_vmm::devices::chipset::fw_cfg::FwCfg;
use drover_vmm::devices::screen::{FRAMEBUFFER_FILE, SETTINGS_BYTES};
use drover_vmm::memory::backing;
use drover_vmm::memory::{self, FIRMWARE, Memory};
use drover_vmm::run::gate::IoGate;

/// The variables are the two blocks from this address on.
pub const VARIABLES: u64 = FIRMWARE.start + 0x1000;

/// Remembers the levels that it was set to.
#[derive(Clone, Default)]
pub struct Wire(pub Arc<Mutex<Vec<bool>>>);

impl Line for Wire {
    fn set(&self, up: bool) {
        self.0.lock().unwrap().push(up);
    }
}

pub struct Board {
    pub chipset: Chipset,
    pub memory: Arc<Memory>,
    pub gate: Arc<IoGate>,
    pub keyboard_line: Wire,
    pub rtc_line: Wire,
}

impl Board {
    /// A chipset whose gate is closed.
    pub fn new() -> Self {
        let layout = memory::layout_with_firmware(2 << 20);
        let file = backing::create(memory::total_bytes(&layout), false).unwrap();
        Self::on(Arc::new(Memory::map_file(&file, layout, false).unwrap()))
    }

    /// The same on the memory of another one.
    pub fn on(memory: Arc<Memory>) -> Self {
        let (gate, keyboard_line, rtc_line) = (Arc::default(), Wire::default(), Wire::default());
        let lines = (Box::new(keyboard_line.clone()), Box::new(rtc_line.clone()));
        let chipset = Chipset::new(&memory, &gate, lines.0, lines.1).unwrap();
        let files = [(FRAMEBUFFER_FILE.to_owned(), vec![0; SETTINGS_BYTES])];
        chipset.configure(FwCfg::new(1, files.into()).unwrap());
        chipset.flash().set_variables(0x1000, 0x2000).unwrap();
        Self {
            chipset,
            memory,
            gate,
            keyboard_line,
            rtc_line,
        }
    }

    /// Reads one byte.
    pub fn read(&self, port: u16) -> u8 {
        let mut byte = [0];
        assert!(self.chipset.port_read(port, &mut byte));
        byte[0]
    }

    /// Writes each of `bytes` to this address of the flash.
    pub fn flash(&self, gpa: u64, bytes: &[u8]) {
        bytes
            .iter()
            .for_each(|byte| self.chipset.flash().write(gpa, &[*byte]));
    }
}
