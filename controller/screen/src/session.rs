//! The bytes from one viewer: the handshake and its messages (RFC 6143, 7.1, 7.3 and 7.5, and QEMU's extended key event).
//!
//! ```text
//! Version ─ 3.7, 3.8 ─▶ Security ─▶ Init ─▶ Messages ◀─▶ CutText
//!    └───── 3.3 ─────────────────────▲
//! ```
//!
//! The security type is None, because the controller has authenticated the connection that carries these bytes. Every
//! screen is shared, whatever the viewer asks for.

use drover_proto::v1::PointerEvent;

use crate::input::InputQueue;
use crate::keyboard::Keyboard;
use crate::layout::Layout;
use crate::painter::{Encodings, Wanted};
use crate::picture::{Area, Size};
use crate::pixel_format::{NATIVE, PixelFormat};
use crate::viewer_error::{CUT_TEXT_BYTES_MAX, ENCODINGS_MAX, ViewerError};

/// The first bytes that the server sends.
pub const GREETING: &[u8; 12] = b"RFB 003.008\n";

const SECURITY_NONE: u8 = 1;
/// Types of the viewer's messages.
const SET_PIXEL_FORMAT: u8 = 0;
const SET_ENCODINGS: u8 = 2;
const UPDATE_REQUEST: u8 = 3;
const KEY: u8 = 4;
const POINTER: u8 = 5;
const CUT_TEXT: u8 = 6;
const QEMU: u8 = 255;
/// Maximum coordinate in a `PointerEvent`, at the right or bottom edge of the screen.
const POSITION_MAX: usize = 32767;
/// Bit mask of the three mouse buttons and the two wheel directions.
const BUTTONS: u8 = 0x1f;

#[derive(Clone, Copy)]
enum Phase {
    Version,
    Security { has_result: bool },
    Init,
    Messages,
    CutText { bytes_left: usize },
}

/// The receiving half of a viewer's connection. It begins after [`GREETING`] was sent.
pub struct Session {
    phase: Phase,
    /// Buffered bytes of an incomplete message.
    pending: Vec<u8>,
    server_init: Vec<u8>,
    wanted: Wanted,
    keyboard: Keyboard,
    screen_size: Size,
}

impl Session {
    /// Creates a session for a screen of `size` titled `name`. `layout` is the guest's keyboard layout.
    pub fn new(name: &str, size: Size, layout: Layout) -> Self {
        let server_init = [
            &(size.width as u16).to_be_bytes()[..],
            &(size.height as u16).to_be_bytes(),
            &NATIVE,
            &(name.len() as u32).to_be_bytes(),
            name.as_bytes(),
        ];
        Self {
            phase: Phase::Version,
            pending: Vec::new(),
            server_init: server_init.concat(),
            wanted: Wanted::default(),
            keyboard: Keyboard::new(layout),
            screen_size: size,
        }
    }

    /// Sets the size of the guest's screen, to which positions of the pointer refer. An empty size is ignored.
    pub fn set_screen_size(&mut self, size: Size) {
        if !size.is_empty() {
            self.screen_size = size;
        }
    }

    /// The viewer's settings, and its requests since the last call.
    pub fn take_wanted(&mut self) -> Wanted {
        let wanted = self.wanted;
        (self.wanted.update, self.wanted.refresh) = (false, None);
        wanted
    }

    /// Takes bytes from the viewer, in pieces of any size. Returns the server's part of the handshake.
    ///
    /// # Errors
    /// The connection must be closed.
    pub fn receive(&mut self, bytes: &[u8], input: &mut InputQueue) -> Result<Vec<u8>, ViewerError> {
        let mut pending = std::mem::take(&mut self.pending);
        pending.extend_from_slice(bytes);
        let (mut rest, mut reply) = (pending.as_slice(), Vec::new());
        while !rest.is_empty()
            && let Some((message, after)) = rest.split_at_checked(self.length(rest)?)
        {
            self.phase = self.take(message, input, &mut reply)?;
            if input.is_overfull() {
                return Err(ViewerError::InputFull);
            }
            rest = after;
        }
        self.pending = rest.to_vec();
        Ok(reply)
    }

    /// The length of the first message in `bytes`, or a lower bound if its header is incomplete. Never 0.
    fn length(&self, bytes: &[u8]) -> Result<usize, ViewerError> {
        Ok(match (self.phase, bytes[0]) {
            (Phase::Version, _) => GREETING.len(),
            (Phase::Security { .. } | Phase::Init, _) => 1,
            (Phase::CutText { bytes_left }, _) => bytes_left.min(bytes.len()),
            (Phase::Messages, SET_PIXEL_FORMAT) => 20,
            (Phase::Messages, SET_ENCODINGS) if bytes.len() < 4 => 4,
            (Phase::Messages, SET_ENCODINGS) => match short(bytes, 2) {
                count @ ..=ENCODINGS_MAX => 4 + 4 * count,
                count => return Err(ViewerError::Encodings(count)),
            },
            (Phase::Messages, UPDATE_REQUEST) => 10,
            (Phase::Messages, KEY | CUT_TEXT) => 8,
            (Phase::Messages, POINTER) => 6,
            // Subtype 0 of the QEMU message is the extended key event.
            (Phase::Messages, QEMU) if bytes.get(1).is_none_or(|subtype| *subtype == 0) => 12,
            (Phase::Messages, other) => return Err(ViewerError::Message(other)),
        })
    }

    /// Handles a complete message, and returns the next phase.
    fn take(
        &mut self,
        message: &[u8],
        input: &mut InputQueue,
        reply: &mut Vec<u8>,
    ) -> Result<Phase, ViewerError> {
        Ok(match self.phase {
            Phase::Version => match message.strip_prefix(b"RFB 003.") {
                Some(minor @ (b"007\n" | b"008\n")) => {
                    reply.extend([1, SECURITY_NONE]);
                    let has_result = minor == b"008\n";
                    Phase::Security { has_result }
                }
                // Other versions count as 3.3, in which the server chooses the security type.
                Some([digits @ .., b'\n']) if digits.iter().all(u8::is_ascii_digit) => {
                    reply.extend([0, 0, 0, SECURITY_NONE]);
                    Phase::Init
                }
                _ => return Err(ViewerError::Version),
            },
            Phase::Security { .. } if message != [SECURITY_NONE] => {
                return Err(ViewerError::Security(message[0]));
            }
            Phase::Security { has_result } => {
                if has_result {
                    reply.extend([0; 4]);
                }
                Phase::Init
            }
            Phase::Init => {
                reply.append(&mut self.server_init);
                Phase::Messages
            }
            Phase::CutText { bytes_left } => skipping(bytes_left - message.len()),
            Phase::Messages => self.take_message(message, input)?,
        })
    }

    fn take_message(&mut self, message: &[u8], input: &mut InputQueue) -> Result<Phase, ViewerError> {
        match message[0] {
            SET_PIXEL_FORMAT => self.wanted.format = PixelFormat::parse(array(message, 4))?,
            SET_ENCODINGS => {
                let numbers = message[4..].as_chunks().0.iter().copied().map(i32::from_be_bytes);
                self.wanted.encodings = Encodings::new(&numbers.collect::<Vec<_>>());
            }
            UPDATE_REQUEST => {
                let [left, top, width, height] = [2, 4, 6, 8].map(|at| short(message, at));
                let is_incremental = message[1] != 0;
                let area = Area::new(left, top, width, height);
                self.wanted.add_request((!is_incremental).then_some(area));
            }
            KEY => self.keyboard.keysym(long(message, 4), message[1] != 0, input),
            POINTER => input.point(PointerEvent {
                x: position(short(message, 2), self.screen_size.width),
                y: position(short(message, 4), self.screen_size.height),
                buttons: (message[1] & BUTTONS).into(),
            }),
            QEMU => {
                let (down, keysym, code) = (short(message, 2) != 0, long(message, 4), long(message, 8));
                self.keyboard.scan_code(code, keysym, down, input);
            }
            CUT_TEXT => match long(message, 4) {
                bytes @ ..=CUT_TEXT_BYTES_MAX => return Ok(skipping(bytes as usize)),
                bytes => return Err(ViewerError::CutText(bytes)),
            },
            other => return Err(ViewerError::Message(other)),
        }
        Ok(Phase::Messages)
    }
}

fn skipping(bytes_left: usize) -> Phase {
    match bytes_left {
        0 => Phase::Messages,
        _ => Phase::CutText { bytes_left },
    }
}

/// Scales coordinate `pixel` on an axis of `pixels` to a pointer position. Rounds up, because guests round down.
fn position(pixel: usize, pixels: usize) -> u32 {
    let last = pixels.saturating_sub(1).max(1);
    (pixel.min(last) * POSITION_MAX).div_ceil(last) as u32
}

fn array<const N: usize>(message: &[u8], at: usize) -> [u8; N] {
    std::array::from_fn(|index| message[at + index])
}

fn short(message: &[u8], at: usize) -> usize {
    u16::from_be_bytes(array(message, at)).into()
}

fn long(message: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(array(message, at))
}
