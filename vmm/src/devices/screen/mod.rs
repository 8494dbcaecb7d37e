//! The screen of a VM with firmware, and the input of its viewers.
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | where the pixels are: QEMU's `ramfb`, a framebuffer in guest memory that the firmware sets up |
//! | `text.rs` | the text screen of a BIOS guest |
//! | `picture.rs` | finds the tiles that have changed |
//! | `viewers.rs` | keys and buttons that viewers hold |
//!
//! Pixels are ordinary guest memory, so they migrate like other pages, and a guest draws without exits. KVM's dirty log
//! is left to migrations: changes are found by comparing, and only while somebody asks for them.

pub mod picture;
pub mod text;
pub mod viewers;

use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};

use self::text::TextScreen;
use crate::memory::Mapped;

/// The file of `fw_cfg` into which the guest writes the framebuffer's settings.
pub const FRAMEBUFFER_FILE: &str = "etc/ramfb";
/// Its size: address (64 bits), format, flags, width, height and stride (32 bits each), big-endian.
pub const SETTINGS_BYTES: usize = 28;
/// Blue, green, red and one byte without meaning.
pub const PIXEL_BYTES: usize = 4;
/// The DRM formats of such pixels, which are all that OVMF and SeaBIOS use.
const FORMATS: [u32; 2] = [u32::from_le_bytes(*b"XR24"), u32::from_le_bytes(*b"AR24")];
/// The largest screen, pixels. It bounds the VMM's copy to 16 MiB.
const WIDTH_MAX: usize = 2560;
const HEIGHT_MAX: usize = 1600;

/// What the screen shows.
pub enum Source {
    /// Pixels in guest memory.
    Framebuffer {
        /// The address of the top left one.
        gpa: u64,
        /// Pixels of a row.
        width: usize,
        /// Rows.
        height: usize,
        /// Bytes from one row to the next.
        stride: usize,
    },
    /// Characters.
    Text(TextScreen),
}

impl Source {
    /// The framebuffer with these settings, if they are valid and it is in `memory`.
    pub fn framebuffer(settings: &[u8], memory: &Mapped) -> Option<Self> {
        let word = |at: usize| Some(u32::from_be_bytes(*settings.get(at..)?.first_chunk()?));
        let gpa = u64::from_be_bytes(*settings.first_chunk()?);
        let (width, height) = (word(16)? as usize, word(20)? as usize);
        let stride = match word(24)? {
            0 => width * PIXEL_BYTES,
            stride => stride as usize,
        };
        let is_valid = FORMATS.contains(&word(8)?)
            && (1..=WIDTH_MAX).contains(&width)
            && (1..=HEIGHT_MAX).contains(&height)
            && stride >= width * PIXEL_BYTES
            && memory.check_range(GuestAddress(gpa), stride * (height - 1) + width * PIXEL_BYTES);
        is_valid.then_some(Self::Framebuffer {
            gpa,
            width,
            height,
            stride,
        })
    }

    /// Width and height, pixels.
    fn size(&self) -> (usize, usize) {
        match self {
            Self::Framebuffer { width, height, .. } => (*width, *height),
            Self::Text(_) => text::SIZE,
        }
    }

    /// Reads the row `y` into `pixels`.
    fn read_row(&self, y: usize, pixels: &mut [u8], memory: &Mapped) {
        match self {
            Self::Framebuffer { gpa, stride, .. } => {
                let read = memory.read_slice(pixels, GuestAddress(gpa + (y * stride) as u64));
                read.expect("the framebuffer was checked");
            }
            Self::Text(screen) => screen.draw_row(y, pixels),
        }
    }
}
