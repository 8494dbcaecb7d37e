//! Reads a range of a disk, and separates its data from its zeros.

use drover_proto::{ApiError, Code};

use super::buffer::AlignedBuffer;
use super::{BLOCK, Range, SourceDisk};
use crate::codec::Extent;
use crate::zero::is_zero;

/// Why a range is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The range is part of the initial pass. The target has only zeros there.
    Pass,
    /// The range was marked in the bitmap.
    Deferred,
    /// The range was in the backlog.
    Backlog,
}

/// A range that is ready to be sent.
pub(super) struct Piece {
    pub origin: Origin,
    pub extents: Vec<Extent>,
    /// Has the data of the extents in its first `filled` bytes.
    pub buffer: AlignedBuffer,
    pub filled: usize,
}

impl Piece {
    /// Reads `range` into `buffer`, which has its length, or is empty for a hole.
    pub fn read(
        disk: &dyn SourceDisk,
        range: Range,
        origin: Origin,
        buffer: AlignedBuffer,
    ) -> Result<Self, ApiError> {
        let (Range { slot, at, end }, len, block) = (range, buffer.len(), BLOCK as usize);
        let mut piece = Self {
            origin,
            extents: Vec::new(),
            buffer,
            filled: 0,
        };
        if len == 0 {
            piece.push(slot, at, end - at, true);
            return Ok(piece);
        }
        disk.read_at(&mut piece.buffer, at).map_err(|error| {
            let message = format!("the disk in slot {slot} cannot be read at byte {at}: {error}");
            ApiError::new(Code::DiskUnusable, message)
        })?;
        for offset in (0..len).step_by(block) {
            let part = offset..len.min(offset + block);
            let zero = is_zero(&piece.buffer[part.clone()]);
            piece.push(slot, at + offset as u64, part.len() as u64, zero);
            if !zero {
                if part.start != piece.filled {
                    piece.buffer.copy_within(part.clone(), piece.filled);
                }
                piece.filled += part.len();
            }
        }
        Ok(piece)
    }

    fn push(&mut self, slot: u32, at: u64, len: u64, zero: bool) {
        match self.extents.last_mut() {
            _ if zero && self.origin == Origin::Pass => {}
            Some(last) if (last.at + last.len, last.zero) == (at, zero) => last.len += len,
            _ => self.extents.push(Extent {
                slot,
                at,
                len,
                zero,
                ..Extent::default()
            }),
        }
    }
}
