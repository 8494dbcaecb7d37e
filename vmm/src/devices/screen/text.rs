//! The text screen of a PC: 80 by 25 characters at 0xb8000.
//!
//! The video BIOS draws text into the framebuffer, but Linux and memtest86+ bypass it: they write characters to that memory,
//! and the cursor to the registers of a VGA's CRT controller. So the characters are shown instead of the framebuffer once the
//! guest has written any, as long as the BIOS is in its text mode. The font is the video BIOS's.

use drover_proto::v1::TextSave;
use vm_memory::{Bytes, GuestAddress};

use super::PIXEL_BYTES;
use crate::devices::saved::narrow;
use crate::memory::Mapped;

/// Selects a register.
pub const INDEX: u16 = 0x3d4;
/// The selected register.
pub const DATA: u16 = 0x3d5;

const COLUMNS: usize = 80;
const ROWS: usize = 25;
const GLYPH_WIDTH: usize = 8;
const GLYPH_HEIGHT: usize = 16;
/// Width and height of the screen, pixels.
pub(super) const SIZE: (usize, usize) = (COLUMNS * GLYPH_WIDTH, ROWS * GLYPH_HEIGHT);
/// The first row of a glyph that the cursor covers.
const CURSOR_TOP: usize = 14;

/// The characters, each followed by its colours.
const CELLS: u64 = 0xb_8000;
const CELLS_BYTES: usize = 0x8000;
/// In the BIOS's data: the video mode, and the vector of interrupt 0x43, which points to the font.
const VIDEO_MODE: u64 = 0x449;
const FONT_VECTOR: u64 = 0x43 * 4;
const TEXT_MODES: [u8; 2] = [2, 3];

const CURSOR_SHAPE: usize = 0x0a;
const CURSOR_OFF: u8 = 0x20;
/// Pairs of registers with the number of a cell, the upper byte first.
const FIRST_CELL: usize = 0x0c;
const CURSOR_CELL: usize = 0x0e;

/// The registers of the CRT controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TextRegisters {
    values: [u8; 32],
    index: u8,
}

impl Default for TextRegisters {
    fn default() -> Self {
        let mut values = [0; 32];
        values[CURSOR_SHAPE] = CURSOR_OFF;
        Self { values, index: 0 }
    }
}

/// The text screen at one instant.
pub struct TextScreen {
    cells: Vec<u8>,
    font: Vec<u8>,
    first_cell: usize,
    cursor_cell: Option<usize>,
}

impl TextRegisters {
    /// The guest writes one of the ports, or both at once.
    pub fn write(&mut self, port: u16, data: &[u8]) {
        for (port, &byte) in (port..=DATA).zip(data) {
            if port == INDEX {
                self.index = byte;
            } else if let Some(value) = self.values.get_mut(usize::from(self.index)) {
                *value = byte;
            }
        }
    }

    /// The guest reads the selected register.
    pub fn read(&self) -> u8 {
        self.values.get(usize::from(self.index)).copied().unwrap_or(0xff)
    }

    /// The text screen, if the guest uses it.
    pub fn screen(&self, memory: &Mapped) -> Option<TextScreen> {
        if !TEXT_MODES.contains(&memory.read_obj(GuestAddress(VIDEO_MODE)).ok()?) {
            return None;
        }
        let [offset, segment]: [u16; 2] = memory.read_obj(GuestAddress(FONT_VECTOR)).ok()?;
        let read = |gpa: u64, bytes: usize| {
            let mut content = vec![0; bytes];
            memory
                .read_slice(&mut content, GuestAddress(gpa))
                .ok()
                .map(|()| content)
        };
        let cell = |at: usize| usize::from(u16::from_be_bytes([self.values[at], self.values[at + 1]]));
        Some(TextScreen {
            cells: read(CELLS, CELLS_BYTES).filter(|cells| cells[..] != [0; CELLS_BYTES])?,
            font: read(u64::from(segment) * 16 + u64::from(offset), 256 * GLYPH_HEIGHT)?,
            first_cell: cell(FIRST_CELL),
            cursor_cell: (self.values[CURSOR_SHAPE] & CURSOR_OFF == 0).then(|| cell(CURSOR_CELL)),
        })
    }

    /// Their state.
    pub fn save(&self) -> TextSave {
        TextSave {
            registers: self.values.to_vec(),
            index: self.index.into(),
        }
    }

    /// Saved registers, if they are valid.
    pub fn saved(saved: &TextSave) -> Result<Self, String> {
        let wrong = |_| format!("text.registers has {} bytes, must have 32", saved.registers.len());
        Ok(Self {
            values: saved.registers.as_slice().try_into().map_err(wrong)?,
            index: narrow("text.index", saved.index)?,
        })
    }
}

/// One of the 16 colours, whose bits are blue, green, red and bright.
fn pixel(colour: u8) -> [u8; PIXEL_BYTES] {
    const BROWN: u8 = 6;
    let part = |bit: u8| ((colour >> bit) & 1) * 0xaa + (colour >> 3) * 0x55;
    [part(0), if colour == BROWN { 0x55 } else { part(1) }, part(2), 0]
}

impl TextScreen {
    /// Draws the row `y` of pixels. Nothing blinks.
    pub(super) fn draw_row(&self, y: usize, pixels: &mut [u8]) {
        let (first, line) = (self.first_cell + y / GLYPH_HEIGHT * COLUMNS, y % GLYPH_HEIGHT);
        for (cell, pixels) in (first..).zip(pixels.chunks_exact_mut(GLYPH_WIDTH * PIXEL_BYTES)) {
            let at = 2 * cell % CELLS_BYTES;
            let (character, colours) = (usize::from(self.cells[at]), self.cells[at + 1]);
            let bits = match self.cursor_cell == Some(cell) && line >= CURSOR_TOP {
                true => 0xff,
                false => self.font[character * GLYPH_HEIGHT + line],
            };
            let colours = [pixel((colours >> 4) & 7), pixel(colours & 0xf)];
            for (x, to) in pixels.chunks_exact_mut(PIXEL_BYTES).enumerate() {
                to.copy_from_slice(&colours[usize::from((bits >> (7 - x)) & 1)]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Memory;

    #[test]
    fn text_is_shown_once_the_guest_has_written_some_and_until_the_bios_leaves_text_mode() {
        let memory = Memory::new(1 << 20, false).unwrap();
        let put = |gpa: u64, bytes: &[u8]| memory.mapped().write_slice(bytes, GuestAddress(gpa)).unwrap();
        put(VIDEO_MODE, &[3]);
        put(FONT_VECTOR, &[0x10, 0, 0, 0xc0]);
        put(0xc_0010 + u64::from(b'A') * 16 + 1, &[0x80]);
        let mut registers = TextRegisters::default();
        assert!(registers.screen(memory.mapped()).is_none());
        // Yellow on blue, in the second row, which scrolling makes the first.
        put(CELLS + 160, &[b'A', 0x1e]);
        registers.write(INDEX, &[0x0d, 80]);
        let registers = TextRegisters::saved(&registers.save()).unwrap();
        let mut row = vec![0; SIZE.0 * PIXEL_BYTES];
        registers.screen(memory.mapped()).unwrap().draw_row(1, &mut row);
        assert_eq!(row[..8], [0x55, 0xff, 0xff, 0, 0xaa, 0, 0, 0]);
        put(VIDEO_MODE, &[0xff]);
        assert!(registers.screen(memory.mapped()).is_none());
    }
}
