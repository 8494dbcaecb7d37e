//! The encoding ZRLE (RFC 6143, 7.7.6). Tiles are solid, packed with a palette, or raw; zlib finds the runs in raw ones.

use std::io::Write;

use flate2::Compression;
use flate2::write::ZlibEncoder;

use crate::picture::{Area, Picture, TILE};
use crate::pixel_format::PixelFormat;

/// The subencoding of a raw tile. Other tiles use their palette size as the subencoding.
const RAW: u8 = 0;
const PALETTE_MAX: usize = 16;

/// The zlib stream of a viewer, which lasts as long as its connection.
pub(crate) struct Zrle(ZlibEncoder<Vec<u8>>);

impl Zrle {
    pub(crate) fn new() -> Self {
        Self(ZlibEncoder::new(Vec::new(), Compression::fast()))
    }

    /// Appends the pixels of `area`, which is at most one tile high.
    pub(crate) fn encode(&mut self, picture: &Picture, area: Area, format: &PixelFormat, out: &mut Vec<u8>) {
        let mut tiles = Vec::new();
        for left in (area.left..area.right).step_by(TILE) {
            let right = area.right.min(left + TILE);
            let pixels = picture.read(Area { left, right, ..area });
            encode_tile(&pixels, right - left, format, &mut tiles);
        }
        let written = self.0.write_all(&tiles).and_then(|()| self.0.flush());
        written.expect("writing to memory does not fail");
        let compressed = self.0.get_mut();
        out.extend((compressed.len() as u32).to_be_bytes());
        out.append(compressed);
    }
}

fn encode_tile(pixels: &[u32], width: usize, format: &PixelFormat, out: &mut Vec<u8>) {
    let indexed = index(pixels);
    let (subencoding, colours) = match &indexed {
        Some((palette, _)) => (palette.len() as u8, palette.as_slice()),
        None => (RAW, pixels),
    };
    out.push(subencoding);
    let part = format.compressed_pixel();
    for colour in colours {
        out.extend_from_slice(&format.encode(*colour)[part.clone()]);
    }
    let Some((palette, indices)) = indexed else { return };
    let bits = match palette.len() {
        1 => return,
        2 => 1,
        3 | 4 => 2,
        _ => 4,
    };
    // Each row begins a new byte, whose highest bits are its first pixel.
    for byte in indices.chunks(width).flat_map(|row| row.chunks(8 / bits)) {
        let packed = byte.iter().fold(0, |packed, index| (packed << bits) | index);
        out.push(packed << (8 - bits * byte.len()));
    }
}

/// The palette and each pixel's index in it; `None` if there are too many colours.
fn index(pixels: &[u32]) -> Option<(Vec<u32>, Vec<u8>)> {
    let (mut palette, mut indices) = (Vec::new(), Vec::with_capacity(pixels.len()));
    for pixel in pixels {
        let known = palette.iter().position(|colour| colour == pixel);
        indices.push(known.unwrap_or(palette.len()) as u8);
        match known {
            Some(_) => {}
            None if palette.len() == PALETTE_MAX => return None,
            None => palette.push(*pixel),
        }
    }
    Some((palette, indices))
}
