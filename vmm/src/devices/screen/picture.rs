//! The VMM's copy of the screen, in tiles, by which it finds what has changed.
//!
//! All viewers share the copy. Each change of a tile gets the next version number, so a viewer needs no state here: it names
//! the version that it has seen, and a slow one skips what has changed again since.

use std::time::{Duration, Instant};

use drover_proto::v1::{ReadScreenRequest, ReadScreenResponse};

use super::{PIXEL_BYTES, Source};
use crate::memory::Mapped;
use crate::sys::time::realtime_ns;

/// Width and height of a tile, pixels.
const TILE: usize = 64;
/// Most tiles of a response: 3 MiB, a screen of 1024 by 768 pixels. gRPC messages end at 4 MiB.
const TILES_MAX: usize = 192;
/// Shortest time between two comparisons.
const SCAN_INTERVAL: Duration = Duration::from_millis(40);
/// The time between two comparisons is at least this many times the duration of one: viewers cost a tenth of a processor.
const SCAN_SHARE: u32 = 9;
/// The longest such time: a comparison that waited for a page or a processor says nothing about the next one.
const SCAN_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The copy is freed when nobody has asked for this long.
const KEPT: Duration = Duration::from_secs(10);

#[derive(Clone, Default)]
struct Tile {
    version: u64,
    pixels: Vec<u8>,
}

/// The copy.
#[derive(Default)]
pub struct Picture {
    /// 0: there is none.
    frame: u64,
    size: (usize, usize),
    tiles: Vec<Tile>,
    version: u64,
    next_scan: Option<Instant>,
}

/// The answer to a viewer.
pub enum Reading {
    /// The screen differs from what it has seen.
    Changed(ReadScreenResponse),
    /// It does not; the screen is compared again at this time.
    Unchanged(ReadScreenResponse, Instant),
}

impl Picture {
    fn scan(&mut self, source: Option<&Source>, memory: &Mapped) {
        let (width, height) = source.map_or((0, 0), Source::size);
        if self.frame == 0 || self.size != (width, height) {
            *self = Self {
                // Differs from the numbers of other VMMs too.
                frame: realtime_ns().max(self.frame + 1),
                size: (width, height),
                tiles: vec![Tile::default(); width.div_ceil(TILE) * height.div_ceil(TILE)],
                ..Self::default()
            };
        }
        let Some(source) = source else { return };
        let mut row = vec![0; width * PIXEL_BYTES];
        let bands = self.tiles.chunks_mut(width.div_ceil(TILE));
        for (top, tiles) in (0..height).step_by(TILE).zip(bands) {
            let version_before = self.version;
            for line in 0..TILE.min(height - top) {
                source.read_row(top + line, &mut row, memory);
                for (tile, pixels) in tiles.iter_mut().zip(row.chunks(TILE * PIXEL_BYTES)) {
                    match tile
                        .pixels
                        .get_mut(line * pixels.len()..(line + 1) * pixels.len())
                    {
                        Some(old) if old == pixels => continue,
                        Some(old) => old.copy_from_slice(pixels),
                        None => tile.pixels.extend_from_slice(pixels),
                    }
                    if tile.version <= version_before {
                        self.version += 1;
                        tile.version = self.version;
                    }
                }
            }
        }
    }

    /// Compares the copy with `source`, if that is due, and returns the oldest changes that `request` has not seen.
    pub fn read(&mut self, source: Option<&Source>, memory: &Mapped, request: &ReadScreenRequest) -> Reading {
        let began = Instant::now();
        // A new viewer, such as a screenshot, gets the screen as it is now.
        if request.seen_frame == 0 || self.next_scan.is_none_or(|at| at <= began) {
            self.scan(source, memory);
            let pause = (began.elapsed() * SCAN_SHARE).clamp(SCAN_INTERVAL, SCAN_INTERVAL_MAX);
            self.next_scan = Some(Instant::now() + pause);
        }
        let is_same_frame = request.seen_frame == self.frame;
        let seen = if is_same_frame { request.seen_version } else { 0 };
        let mut changed: Vec<_> = (0u32..)
            .zip(&self.tiles)
            .filter(|(_, tile)| tile.version > seen)
            .collect();
        changed.sort_unstable_by_key(|(_, tile)| tile.version);
        let more = changed.len() > TILES_MAX;
        changed.truncate(TILES_MAX);
        let pixels: Vec<&[u8]> = changed.iter().map(|(_, tile)| tile.pixels.as_slice()).collect();
        let response = ReadScreenResponse {
            frame: self.frame,
            version: changed.last().map_or(self.version, |(_, tile)| tile.version),
            width: self.size.0 as u32,
            height: self.size.1 as u32,
            tiles: changed.iter().map(|(number, _)| *number).collect(),
            pixels: lz4_flex::block::compress(&pixels.concat()),
            more,
        };
        match self.next_scan {
            Some(at) if is_same_frame && changed.is_empty() => Reading::Unchanged(response, at),
            _ => Reading::Changed(response),
        }
    }

    /// Frees the copy if nobody watches any more.
    pub fn expire(&mut self, now: Instant) {
        if self.next_scan.is_some_and(|at| at + KEPT < now) {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use vm_memory::{Bytes, GuestAddress};

    use super::*;
    use crate::memory::Memory;

    const GPA: u64 = 0x1000;

    fn settings(gpa: u64, format: &[u8; 4], width: u32, height: u32, stride: u32) -> Vec<u8> {
        let words = [u32::from_le_bytes(*format), 0, width, height, stride].map(u32::to_be_bytes);
        [&gpa.to_be_bytes()[..], &words.concat()].concat()
    }

    /// Reads after `seen`, without waiting for the next comparison. `None`: nothing has changed.
    fn read(
        picture: &mut Picture,
        settings: &[u8],
        memory: &Memory,
        seen: &ReadScreenResponse,
    ) -> Option<ReadScreenResponse> {
        let request = ReadScreenRequest {
            seen_frame: seen.frame,
            seen_version: seen.version,
            ..ReadScreenRequest::default()
        };
        picture.next_scan = Some(Instant::now());
        let source = Source::framebuffer(settings, memory.mapped());
        match picture.read(source.as_ref(), memory.mapped(), &request) {
            Reading::Changed(response) => Some(response),
            Reading::Unchanged(..) => None,
        }
    }

    #[test]
    fn each_viewer_gets_the_tiles_that_changed_since_it_looked() {
        let (mut picture, memory) = (Picture::default(), Memory::new(1 << 20, false).unwrap());
        let settings = settings(GPA, b"XR24", 70, 65, 512);
        let draw = |x: u64, y: u64| {
            memory
                .mapped()
                .write_obj(7u32, GuestAddress(GPA + y * 512 + x * 4))
        };
        let first = read(&mut picture, &settings, &memory, &ReadScreenResponse::default()).unwrap();
        assert_eq!(
            (first.width, first.height, &first.tiles[..]),
            (70, 65, &[0, 1, 2, 3][..])
        );
        draw(70, 0).unwrap();
        assert_eq!(
            read(&mut picture, &settings, &memory, &first),
            None,
            "beyond the row"
        );
        draw(69, 64).unwrap();
        let second = read(&mut picture, &settings, &memory, &first).unwrap();
        assert_eq!(second.tiles, [3]);
        let pixels = lz4_flex::block::decompress(&second.pixels, 100).unwrap();
        assert_eq!(pixels, [&[0; 20][..], &[7, 0, 0, 0]].concat());
        draw(0, 63).unwrap();
        assert_eq!(
            read(&mut picture, &settings, &memory, &second).unwrap().tiles,
            [0]
        );
        assert_eq!(
            read(&mut picture, &settings, &memory, &first).unwrap().tiles,
            [3, 0]
        );
        picture.expire(Instant::now() + 2 * KEPT);
        assert!(picture.tiles.is_empty());
        assert_eq!(
            read(&mut picture, &settings, &memory, &second)
                .unwrap()
                .tiles
                .len(),
            4
        );
    }

    #[test]
    fn a_large_screen_comes_in_parts() {
        let (mut picture, memory) = (Picture::default(), Memory::new(16 << 20, false).unwrap());
        let settings = settings(GPA, b"XR24", 1280, 1024, 0);
        let first = read(&mut picture, &settings, &memory, &ReadScreenResponse::default()).unwrap();
        let second = read(&mut picture, &settings, &memory, &first).unwrap();
        assert_eq!((first.more, second.more), (true, false));
        assert_eq!([first.tiles, second.tiles].concat(), (0..320).collect::<Vec<_>>());
    }

    #[test]
    fn invalid_settings_show_nothing() {
        let memory = Memory::new(32 << 20, false).unwrap();
        for settings in [
            settings(GPA, b"RG16", 64, 64, 0),
            settings(GPA, b"XR24", 0, 64, 0),
            settings(GPA, b"XR24", 2561, 64, 0),
            settings(GPA, b"XR24", 64, 64, 255),
            settings(GPA, b"XR24", 64, 64, u32::MAX),
            settings((32 << 20) - 4, b"XR24", 2, 1, 0),
            settings(u64::MAX, b"XR24", 64, 64, 0),
            vec![0; 27],
        ] {
            let seen = read(
                &mut Picture::default(),
                &settings,
                &memory,
                &ReadScreenResponse::default(),
            );
            assert_eq!(seen.map(|seen| (seen.width, seen.tiles.len())), Some((0, 0)));
        }
    }
}
