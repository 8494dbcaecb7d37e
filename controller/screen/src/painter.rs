//! The updates of one viewer (RFC 6143, 7.6.1).
//!
//! The painter marks the tiles that the viewer lacks, and sends their current pixels when the viewer asks. So a slow viewer
//! skips pictures, and nothing is queued for it. An update has all marked tiles, also those outside of the requested area:
//! some viewers keep asking for their first size.

use drover_proto::v1::ReadScreenResponse;

use crate::picture::{Area, InvalidPicture, Picture, Size, TILE};
use crate::pixel_format::PixelFormat;
use crate::zrle::Zrle;

const RAW: i32 = 0;
const ZRLE: i32 = 16;
const DESKTOP_SIZE: i32 = -223;
const EXTENDED_KEYS: i32 = -258;
/// Minimum initial screen size: the largest video mode of OVMF.
const FIRST_SIZE_MIN: Size = Size::new(1024, 768);

/// The encodings that both the viewer and the server support.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Encodings {
    prefers_zrle: bool,
    desktop_size: bool,
    extended_keys: bool,
}

impl Encodings {
    /// Parses the list of `SetEncodings`, which is in order of preference.
    pub(crate) fn new(listed: &[i32]) -> Self {
        Self {
            prefers_zrle: listed.iter().find(|number| [RAW, ZRLE].contains(number)) == Some(&ZRLE),
            desktop_size: listed.contains(&DESKTOP_SIZE),
            extended_keys: listed.contains(&EXTENDED_KEYS),
        }
    }
}

/// A viewer's settings and update requests, passed from its session to its painter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    pub(crate) format: PixelFormat,
    pub(crate) encodings: Encodings,
    /// Whether the viewer has asked for an update.
    pub(crate) update: bool,
    /// The area that the update must have even if it has not changed.
    pub(crate) refresh: Option<Area>,
}

impl Wanted {
    pub(crate) fn add_request(&mut self, refresh: Option<Area>) {
        self.update = true;
        self.refresh = self.refresh.into_iter().chain(refresh).reduce(Area::union);
    }
}

/// The picture of a VM, and the state of one viewer's copy of it.
pub struct Painter {
    picture: Picture,
    wanted: Wanted,
    viewer_size: Size,
    /// For each tile, whether the viewer's copy is outdated.
    stale: Vec<bool>,
    has_confirmed_keys: bool,
    zrle: Zrle,
}

impl Painter {
    /// A painter for a new viewer of `picture`.
    pub fn new(picture: Picture) -> Self {
        // The handshake announces a size before it is known whether the viewer can resize. A viewer that cannot gets a
        // cropped or padded picture, so start large enough for later graphics modes.
        let Size { width, height } = picture.size();
        let viewer_size = Size::new(width.max(FIRST_SIZE_MIN.width), height.max(FIRST_SIZE_MIN.height));
        Self {
            picture,
            wanted: Wanted::default(),
            viewer_size,
            stale: vec![true; viewer_size.tiles()],
            has_confirmed_keys: false,
            zrle: Zrle::new(),
        }
    }

    /// The VM's picture.
    pub fn picture(&self) -> &Picture {
        &self.picture
    }

    /// The size of the viewer's screen.
    pub fn viewer_size(&self) -> Size {
        self.viewer_size
    }

    /// Updates the picture.
    ///
    /// # Errors
    /// See [`Picture::apply`].
    pub fn apply(&mut self, response: &ReadScreenResponse) -> Result<(), InvalidPicture> {
        for area in self.picture.changes(response)? {
            self.mark(area);
        }
        Ok(())
    }

    fn mark(&mut self, area: Area) {
        let size = self.viewer_size;
        for row in area.top / TILE..area.bottom.min(size.height).div_ceil(TILE) {
            for column in area.left / TILE..area.right.min(size.width).div_ceil(TILE) {
                self.stale[row * size.columns() + column] = true;
            }
        }
    }

    /// Takes the viewer's current settings and its new requests.
    pub fn want(&mut self, wanted: Wanted) {
        let open = std::mem::replace(&mut self.wanted, wanted);
        if open.update {
            self.wanted.add_request(open.refresh);
        }
    }

    /// Whether the viewer waits for an update.
    pub fn is_asked(&self) -> bool {
        self.wanted.update
    }

    /// Whether [`Painter::update`] has an update to send now.
    pub fn has_update(&self) -> bool {
        let has_pixels = self.wanted.refresh.is_some() || self.stale.contains(&true);
        self.is_asked() && (has_pixels || self.must_resize() || self.must_confirm_keys())
    }

    /// Whether the viewer needs a resize. An empty picture causes none and is drawn black at the previous size.
    fn must_resize(&self) -> bool {
        let size = self.picture.size();
        self.wanted.encodings.desktop_size && !size.is_empty() && size != self.viewer_size
    }

    fn must_confirm_keys(&self) -> bool {
        self.wanted.encodings.extended_keys && !self.has_confirmed_keys
    }

    /// The next `FramebufferUpdate`, if the viewer has asked for one and its copy is outdated.
    pub fn update(&mut self) -> Option<Vec<u8>> {
        if !self.has_update() {
            return None;
        }
        self.wanted.update = false;
        if let Some(area) = self.wanted.refresh.take() {
            self.mark(area);
        }
        let mut rectangles = Vec::new();
        if self.must_confirm_keys() {
            self.has_confirmed_keys = true;
            rectangles.push((Area::default(), EXTENDED_KEYS));
        }
        if self.must_resize() {
            // A resize must be last in its update (RFC 6143, 7.8.2), so send the pixels in the next update.
            let size = self.picture.size();
            (self.viewer_size, self.stale) = (size, vec![true; size.tiles()]);
            rectangles.push((Area::new(0, 0, size.width, size.height), DESKTOP_SIZE));
        } else {
            let encoding = if self.wanted.encodings.prefers_zrle {
                ZRLE
            } else {
                RAW
            };
            rectangles.extend(self.take_stale().into_iter().map(|area| (area, encoding)));
        }
        Some(self.encode(&rectangles))
    }

    /// Returns the outdated tiles and clears their marks. Adjacent tiles in a row are merged into one area.
    fn take_stale(&mut self) -> Vec<Area> {
        let mut areas: Vec<Area> = Vec::new();
        for number in (0..self.stale.len()).filter(|number| self.stale[*number]) {
            let tile = self.viewer_size.tile(number);
            match areas.last_mut() {
                Some(last) if (last.top, last.right) == (tile.top, tile.left) => last.right = tile.right,
                _ => areas.push(tile),
            }
        }
        self.stale.fill(false);
        areas
    }

    fn encode(&mut self, rectangles: &[(Area, i32)]) -> Vec<u8> {
        let format = self.wanted.format;
        // Message type and padding.
        let mut out = vec![0, 0];
        out.extend((rectangles.len() as u16).to_be_bytes());
        for &(area, encoding) in rectangles {
            for number in [area.left, area.top, area.width(), area.height()] {
                out.extend((number as u16).to_be_bytes());
            }
            out.extend(encoding.to_be_bytes());
            match encoding {
                RAW => {
                    for colour in self.picture.read(area) {
                        out.extend_from_slice(&format.encode(colour)[format.pixel()]);
                    }
                }
                ZRLE => self.zrle.encode(&self.picture, area, &format, &mut out),
                _ => {}
            }
        }
        out
    }
}
