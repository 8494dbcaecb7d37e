//! A viewer's format of pixels (RFC 6143, 7.4). Only true colour is supported.

use std::ops::Range;

use crate::viewer_error::ViewerError;

/// The format of `ServerInit`, which is that of the VMM: 32 bits, little-endian, 0x00RRGGBB.
pub(crate) const NATIVE: [u8; 16] = [32, 24, 0, 1, 0, 255, 0, 255, 0, 255, 16, 8, 0, 0, 0, 0];

/// A validated pixel format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PixelFormat {
    bytes: usize,
    depth: u8,
    is_big_endian: bool,
    /// Maximum and shift of red, green and blue.
    channels: [(u32, u32); 3],
}

impl Default for PixelFormat {
    fn default() -> Self {
        Self::parse(NATIVE).expect("the native format is valid")
    }
}

impl PixelFormat {
    pub(crate) fn parse(wire: [u8; 16]) -> Result<Self, ViewerError> {
        let [bits, depth, big_endian, true_colour, ..] = wire;
        if true_colour == 0 {
            return Err(ViewerError::ColourMap);
        }
        let channels = [0, 1, 2].map(|at| {
            let max = u16::from_be_bytes([wire[4 + 2 * at], wire[5 + 2 * at]]);
            (u32::from(max), u32::from(wire[10 + at]))
        });
        let fits =
            |&(max, shift): &(u32, u32)| shift < u32::from(bits) && (u64::from(max) << shift) >> bits == 0;
        if ![8, 16, 32].contains(&bits) || !channels.iter().all(fits) {
            return Err(ViewerError::PixelFormat(bits));
        }
        Ok(Self {
            bytes: usize::from(bits / 8),
            depth,
            is_big_endian: big_endian != 0,
            channels,
        })
    }

    /// The four bytes of `colour`, 0x00RRGGBB, in the viewer's byte order. Smaller formats use a subrange.
    pub(crate) fn encode(&self, colour: u32) -> [u8; 4] {
        let [_, red, green, blue] = colour.to_be_bytes();
        let scaled = ([red, green, blue].into_iter().zip(self.channels))
            .map(|(level, (max, shift))| ((u32::from(level) * max + 127) / 255) << shift);
        self.in_byte_order(scaled.fold(0, |value, channel| value | channel))
    }

    fn in_byte_order(&self, value: u32) -> [u8; 4] {
        match self.is_big_endian {
            true => value.to_be_bytes(),
            false => value.to_le_bytes(),
        }
    }

    /// The range of the four encoded bytes that forms a `PIXEL`.
    pub(crate) fn pixel(&self) -> Range<usize> {
        match self.is_big_endian {
            true => 4 - self.bytes..4,
            false => 0..self.bytes,
        }
    }

    /// The byte range of a `CPIXEL` of ZRLE, which omits an unused first or last byte of 32 bits (7.7.5).
    pub(crate) fn compressed_pixel(&self) -> Range<usize> {
        let used = (self.channels.iter()).fold(0, |bits, (max, shift)| bits | (max << shift));
        match self.in_byte_order(used) {
            _ if self.bytes < 4 || self.depth > 24 => self.pixel(),
            [.., 0] => 0..3,
            [0, ..] => 1..4,
            _ => self.pixel(),
        }
    }
}
