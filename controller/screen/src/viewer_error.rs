//! Defines the errors that disconnect a viewer, and the size limits quoted in those errors.

/// Maximum clipboard size, in bytes. Viewers send their clipboard unasked; the server discards it.
pub(crate) const CUT_TEXT_BYTES_MAX: u32 = 16 << 20;
/// Maximum number of encodings in a viewer's list. Real viewers list a few dozen.
pub(crate) const ENCODINGS_MAX: usize = 1024;

/// The reason why a viewer is disconnected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ViewerError {
    /// The first bytes are not a version 3.x of RFB.
    #[error("the client does not speak RFB 3.3, 3.7 or 3.8; connect with a VNC viewer")]
    Version,
    /// The viewer has chosen a security type that was not offered.
    #[error("the viewer has chosen the security type {0}, expected 1 (None)")]
    Security(u8),
    /// The viewer wants indexed colours.
    #[error("the viewer asks for a colour map, which is not supported; set it to full colour")]
    ColourMap,
    /// The pixel format is invalid.
    #[error("invalid pixel format of {0} bits, expected 8, 16 or 32 bits that hold all three colours")]
    PixelFormat(u8),
    /// The message type is unknown, so the message cannot be skipped.
    #[error("the viewer has sent a message of the unsupported type {0}")]
    Message(u8),
    /// The list of encodings is too long.
    #[error("the viewer lists {0} encodings, at most {ENCODINGS_MAX} are allowed")]
    Encodings(usize),
    /// The clipboard is too large.
    #[error("the viewer's clipboard has {0} bytes, at most {CUT_TEXT_BYTES_MAX} are allowed")]
    CutText(u32),
    /// The queue of input is full.
    #[error("the guest does not read its keyboard, so further input would be lost")]
    InputFull,
}
