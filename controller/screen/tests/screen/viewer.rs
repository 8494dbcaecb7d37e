//! Test helpers: a viewer that decodes RFC 6143 updates, and a builder of VMM responses.

use drover_proto::v1::input_event::Kind;
use drover_proto::v1::{KeyboardLayout, ReadScreenResponse};
use drover_screen::{InputQueue, Painter, Picture, Session, Size, ViewerError};
use flate2::{Decompress, FlushDecompress};

pub const RAW: i32 = 0;
pub const ZRLE: i32 = 16;
pub const DESKTOP_SIZE: i32 = -223;
pub const EXTENDED_KEYS: i32 = -258;

/// A VMM's response with all tiles of a screen. `colour(x, y)` returns each pixel as 0x00RRGGBB.
pub fn screen(
    frame: u64,
    width: usize,
    height: usize,
    colour: impl Fn(usize, usize) -> u32,
) -> ReadScreenResponse {
    let (mut pixels, mut count) = (Vec::new(), 0);
    for top in (0..height).step_by(64) {
        for left in (0..width).step_by(64) {
            count += 1;
            for y in top..height.min(top + 64) {
                for x in left..width.min(left + 64) {
                    // Vary the padding byte with each frame, because the server must ignore that byte.
                    pixels.extend((colour(x, y) | ((frame as u32) << 24)).to_le_bytes());
                }
            }
        }
    }
    ReadScreenResponse {
        frame,
        version: 1,
        width: width as u32,
        height: height as u32,
        tiles: (0..count).collect(),
        pixels: lz4_flex::block::compress(&pixels),
        more: false,
    }
}

/// A true-colour format, and the byte range of a ZRLE pixel within a full pixel.
#[derive(Clone, Copy, Debug)]
pub struct Format {
    pub bits: u8,
    pub depth: u8,
    pub is_big_endian: bool,
    pub max: [u16; 3],
    pub shift: [u8; 3],
    pub compressed: (usize, usize),
}

impl Format {
    pub const NATIVE: Self = Self {
        bits: 32,
        depth: 24,
        is_big_endian: false,
        max: [255; 3],
        shift: [16, 8, 0],
        compressed: (0, 3),
    };

    /// The message `SetPixelFormat`.
    pub fn message(self) -> Vec<u8> {
        let head = [0, 0, 0, 0, self.bits, self.depth, self.is_big_endian.into(), 1];
        [
            &head[..],
            &self.max.map(u16::to_be_bytes).concat(),
            &self.shift,
            &[0; 3],
        ]
        .concat()
    }

    /// Reads a pixel of which the bytes from `start` to `end` are sent. Returns red, green and blue.
    fn read(self, bytes: &mut &[u8], (start, end): (usize, usize)) -> [u32; 3] {
        let mut whole = [0; 4];
        let whole = &mut whole[..usize::from(self.bits / 8)];
        whole[start..end].copy_from_slice(take(bytes, end - start));
        if !self.is_big_endian {
            whole.reverse();
        }
        let value = number(whole) as u32;
        [0, 1, 2].map(|at| (value >> self.shift[at]) & u32::from(self.max[at]))
    }
}

fn take<'a>(bytes: &mut &'a [u8], count: usize) -> &'a [u8] {
    bytes.split_off(..count).unwrap()
}

fn number(big_endian: &[u8]) -> usize {
    big_endian
        .iter()
        .fold(0, |value, byte| (value << 8) | usize::from(*byte))
}

/// Left, top, width, height and encoding.
pub type Rectangle = (usize, usize, usize, usize, i32);

/// Both ends of a connection after its handshake.
pub struct Viewer {
    pub session: Session,
    pub painter: Painter,
    pub input: InputQueue,
    pub format: Format,
    pub size: Size,
    pub pixels: Vec<[u32; 3]>,
    zlib: Decompress,
}

impl Viewer {
    pub fn new(layout: KeyboardLayout, encodings: &[i32]) -> Self {
        let painter = Painter::new(Picture::default());
        let size = painter.viewer_size();
        let mut viewer = Self {
            session: Session::new("vm", size, layout.into()),
            painter,
            input: InputQueue::new(7),
            format: Format::NATIVE,
            size,
            pixels: vec![[0; 3]; size.width * size.height],
            zlib: Decompress::new(true),
        };
        let list: Vec<u8> = encodings.iter().flat_map(|number| number.to_be_bytes()).collect();
        let head = [2, 0, 0, encodings.len() as u8];
        viewer
            .send(&[&b"RFB 003.008\n\x01\x01"[..], &head, &list].concat())
            .unwrap();
        viewer
    }

    pub fn send(&mut self, bytes: &[u8]) -> Result<(), ViewerError> {
        self.session.receive(bytes, &mut self.input)?;
        self.painter.want(self.session.take_wanted());
        Ok(())
    }

    /// Accepts and returns all queued events, as a VMM would.
    pub fn events(&mut self) -> Vec<Kind> {
        let mut events = Vec::new();
        while !self.input.is_empty() {
            let offered = self.input.offer().events;
            self.input.accept(offered.len());
            events.extend(offered.into_iter().filter_map(|event| event.kind));
        }
        events
    }

    /// Asks for the changes of the whole screen.
    pub fn changes(&mut self) -> Option<Vec<Rectangle>> {
        self.send(&[3, 1, 0, 0, 0, 0, 255, 255, 255, 255]).unwrap();
        self.update()
    }

    /// Draws the next update, if there is one.
    pub fn update(&mut self) -> Option<Vec<Rectangle>> {
        let update = self.painter.update()?;
        let bytes = &mut update.as_slice();
        assert_eq!(take(bytes, 2), [0, 0]);
        let rectangles = (0..number(take(bytes, 2))).map(|_| self.draw(bytes)).collect();
        assert!(bytes.is_empty());
        Some(rectangles)
    }

    fn draw(&mut self, bytes: &mut &[u8]) -> Rectangle {
        let [left, top, width, height] = [(); 4].map(|()| number(take(bytes, 2)));
        let encoding = i32::from_be_bytes(take(bytes, 4).try_into().unwrap());
        match encoding {
            RAW => {
                let whole = (0, usize::from(self.format.bits / 8));
                let pixels = (0..width * height)
                    .map(|_| self.format.read(bytes, whole))
                    .collect();
                self.put(left, top, width, pixels);
            }
            ZRLE => {
                let length = number(take(bytes, 4));
                let mut tiles = Vec::with_capacity(width * height * 4 + 4096);
                (self
                    .zlib
                    .decompress_vec(take(bytes, length), &mut tiles, FlushDecompress::Sync))
                .unwrap();
                let tiles = &mut tiles.as_slice();
                for y in (0..height).step_by(64) {
                    for x in (0..width).step_by(64) {
                        let pixels = self.tile(tiles, 64.min(width - x), 64.min(height - y));
                        self.put(left + x, top + y, 64.min(width - x), pixels);
                    }
                }
                assert!(tiles.is_empty());
            }
            DESKTOP_SIZE => {
                (self.size, self.pixels) = (Size::new(width, height), vec![[9; 3]; width * height])
            }
            _ => assert_eq!(encoding, EXTENDED_KEYS),
        }
        (left, top, width, height, encoding)
    }

    fn tile(&self, bytes: &mut &[u8], width: usize, height: usize) -> Vec<[u32; 3]> {
        let subencoding = number(take(bytes, 1));
        let count = if subencoding == 0 {
            width * height
        } else {
            subencoding
        };
        let colours: Vec<_> = (0..count)
            .map(|_| self.format.read(bytes, self.format.compressed))
            .collect();
        let bits = match subencoding {
            0 => return colours,
            1 => return vec![colours[0]; width * height],
            2 => 1,
            3..=4 => 2,
            5..=16 => 4,
            _ => panic!("subencoding {subencoding}"),
        };
        let rows = take(bytes, (width * bits).div_ceil(8) * height).chunks((width * bits).div_ceil(8));
        let index = |row: &[u8], x: usize| {
            (usize::from(row[x * bits / 8]) >> (8 - bits - x * bits % 8)) % (1 << bits)
        };
        rows.flat_map(|row| (0..width).map(move |x| index(row, x)))
            .map(|index| colours[index])
            .collect()
    }

    fn put(&mut self, left: usize, top: usize, width: usize, pixels: Vec<[u32; 3]>) {
        assert!(left + width <= self.size.width);
        for (y, row) in pixels.chunks(width).enumerate() {
            self.pixels[(top + y) * self.size.width + left..][..width].copy_from_slice(row);
        }
    }

    pub fn pixel(&self, x: usize, y: usize) -> [u32; 3] {
        self.pixels[y * self.size.width + x]
    }
}
