//! The copy of a VMM's picture, which is kept up to date from its responses to `ReadScreen`.

use drover_proto::v1::{ReadScreenRequest, ReadScreenResponse};

/// Width and height of a tile in pixels, in `ReadScreen` and in ZRLE.
pub(crate) const TILE: usize = 64;
/// The largest screen of a VMM. It bounds a copy to 16 MiB.
const SIZE_MAX: Size = Size::new(2560, 1600);
/// Bytes per pixel: blue, green, red and padding.
const PIXEL_BYTES: usize = 4;

/// The size of a screen, in pixels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// Number of pixels per row.
    pub width: usize,
    /// Number of rows.
    pub height: usize,
}

impl Size {
    /// A size of `width` by `height` pixels.
    pub const fn new(width: usize, height: usize) -> Self {
        Self { width, height }
    }

    /// Whether the screen has no pixels.
    pub fn is_empty(self) -> bool {
        self.width == 0 || self.height == 0
    }

    pub(crate) fn columns(self) -> usize {
        self.width.div_ceil(TILE)
    }

    pub(crate) fn tiles(self) -> usize {
        self.columns() * self.height.div_ceil(TILE)
    }

    /// The area of the tile with the index `number`, which must be less than [`Size::tiles`].
    pub(crate) fn tile(self, number: usize) -> Area {
        let (x, y) = (number % self.columns() * TILE, number / self.columns() * TILE);
        Area::new(x, y, TILE.min(self.width - x), TILE.min(self.height - y))
    }
}

/// A rectangle, in pixels. `right` and `bottom` are exclusive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Area {
    pub(crate) left: usize,
    pub(crate) top: usize,
    pub(crate) right: usize,
    pub(crate) bottom: usize,
}

impl Area {
    pub(crate) const fn new(left: usize, top: usize, width: usize, height: usize) -> Self {
        Self {
            left,
            top,
            right: left + width,
            bottom: top + height,
        }
    }

    /// The area that contains every screen.
    pub(crate) const ALL: Self = Self::new(0, 0, SIZE_MAX.width, SIZE_MAX.height);

    pub(crate) fn width(self) -> usize {
        self.right - self.left
    }

    pub(crate) fn height(self) -> usize {
        self.bottom - self.top
    }

    /// The smallest area that contains `self` and `other`.
    pub(crate) fn union(self, other: Self) -> Self {
        Self {
            left: self.left.min(other.left),
            top: self.top.min(other.top),
            right: self.right.max(other.right),
            bottom: self.bottom.max(other.bottom),
        }
    }
}

/// The error for an invalid `ReadScreen` response from a VMM.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPicture {
    /// The screen is too large.
    #[error("its size is {0} by {1} pixels, at most {width} by {height} are allowed", width = SIZE_MAX.width, height = SIZE_MAX.height)]
    Size(u32, u32),
    /// The response has too many tiles, or one that is outside of the screen.
    #[error("its tiles do not fit a screen of {0} tiles")]
    Tiles(usize),
    /// The pixels cannot be decompressed, or their number is wrong.
    #[error("its pixels are not an LZ4 block of {0} bytes")]
    Pixels(usize),
}

/// The controller's copy of a VM's screen. It is empty until the guest has set up its screen.
#[derive(Default)]
pub struct Picture {
    frame: u64,
    version: u64,
    size: Size,
    /// 0x00RRGGBB, row by row.
    pixels: Vec<u32>,
}

impl Picture {
    /// The picture's size.
    pub fn size(&self) -> Size {
        self.size
    }

    /// Builds the request for changes since the last response. The caller must set the VM, epoch and wait time.
    pub fn request(&self) -> ReadScreenRequest {
        ReadScreenRequest {
            seen_frame: self.frame,
            seen_version: self.version,
            ..ReadScreenRequest::default()
        }
    }

    /// Copies the tiles of a response.
    ///
    /// # Errors
    /// The response is invalid; the picture is unchanged.
    pub fn apply(&mut self, response: &ReadScreenResponse) -> Result<(), InvalidPicture> {
        self.changes(response).map(drop)
    }

    /// Like [`Picture::apply`], and returns the areas whose pixels differ. After a migration the new VMM sends all
    /// tiles, but few of them differ.
    pub(crate) fn changes(&mut self, response: &ReadScreenResponse) -> Result<Vec<Area>, InvalidPicture> {
        let (size, tiles, bytes) = unpack(response)?;
        let mut changed = Vec::new();
        if size != self.size {
            (self.size, self.pixels) = (size, vec![0; size.width * size.height]);
            changed.push(Area::ALL);
        }
        let mut pixels = bytes.as_chunks::<PIXEL_BYTES>().0.iter();
        for tile in tiles {
            let mut differs = false;
            for y in tile.top..tile.bottom {
                let row = &mut self.pixels[y * size.width..][tile.left..tile.right];
                for (old, &[blue, green, red, _]) in row.iter_mut().zip(&mut pixels) {
                    let new = u32::from_be_bytes([0, red, green, blue]);
                    differs |= std::mem::replace(old, new) != new;
                }
            }
            changed.extend(differs.then_some(tile));
        }
        (self.frame, self.version) = (response.frame, response.version);
        Ok(changed)
    }

    /// The pixels of `area` as 0x00RRGGBB, row by row. Those outside of the picture are black.
    pub(crate) fn read(&self, area: Area) -> Vec<u32> {
        let Size { width, height } = self.size;
        let mut pixels = Vec::with_capacity(area.width() * area.height());
        for y in area.top..area.bottom {
            let end = pixels.len() + area.width();
            if y < height {
                pixels.extend(&self.pixels[y * width..][area.left.min(width)..area.right.min(width)]);
            }
            pixels.resize(end, 0);
        }
        pixels
    }

    /// The picture as a PNG file; `None` if it is empty.
    pub fn to_png(&self) -> Option<Vec<u8>> {
        let colours = self.pixels.iter().flat_map(|pixel| {
            let [_, red, green, blue] = pixel.to_be_bytes();
            [red, green, blue]
        });
        let mut file = Vec::new();
        let mut encoder = png::Encoder::new(&mut file, self.size.width as u32, self.size.height as u32);
        encoder.set_color(png::ColorType::Rgb);
        // Writing to memory fails only for a size of 0.
        let mut writer = encoder.write_header().ok()?;
        writer.write_image_data(&colours.collect::<Vec<_>>()).ok()?;
        writer.finish().ok()?;
        Some(file)
    }
}

/// The size, the tiles and their decompressed pixels.
fn unpack(response: &ReadScreenResponse) -> Result<(Size, Vec<Area>, Vec<u8>), InvalidPicture> {
    let size = Size::new(response.width as usize, response.height as usize);
    if size.width > SIZE_MAX.width || size.height > SIZE_MAX.height {
        return Err(InvalidPicture::Size(response.width, response.height));
    }
    let numbers = || response.tiles.iter().map(|number| *number as usize);
    if response.tiles.len() > size.tiles() || numbers().any(|number| number >= size.tiles()) {
        return Err(InvalidPicture::Tiles(size.tiles()));
    }
    let tiles: Vec<Area> = numbers().map(|number| size.tile(number)).collect();
    let pixels: usize = tiles.iter().map(|tile| tile.width() * tile.height()).sum();
    let mut bytes = vec![0; pixels * PIXEL_BYTES];
    if pixels > 0 && lz4_flex::block::decompress_into(&response.pixels, &mut bytes).ok() != Some(bytes.len())
    {
        return Err(InvalidPicture::Pixels(bytes.len()));
    }
    Ok((size, tiles, bytes))
}
