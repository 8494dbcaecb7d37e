//! Lets the kernel copy a large frame between the tap and the guest's memory, without a buffer in between.
//!
//! The header always passes through the VMM's own memory, so the guest cannot change it after it was checked.
#![allow(unsafe_code, reason = "the kernel is told addresses of guest memory")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use drover_migration::vm::PAGE_SIZE;
use vm_memory::bitmap::Bitmap;

use super::backend::FRAME_BYTES_MAX;
use super::header::HEADER_BYTES;
use crate::devices::virtio::buffers::{Cursor, Piece};
use crate::devices::virtio::queue::Buffer;
use crate::memory::Mapped;

/// For a smaller frame, a list of buffers costs as much as the copy that it saves.
pub const LARGE_FRAME_BYTES: usize = 16 << 10;
/// The largest frame needs 43 of Linux's smallest receive buffers. Smaller pieces are faster to copy.
const PIECES_MAX: usize = 64;

/// The guest's memory for one frame, without its header.
pub struct Body<'a>(Vec<Piece<'a>>);

fn vector(start: *const u8, iov_len: usize) -> libc::iovec {
    let iov_base = start.cast_mut().cast();
    libc::iovec { iov_base, iov_len }
}

fn count(vectors: &[libc::iovec]) -> libc::c_int {
    libc::c_int::try_from(vectors.len()).expect("a body has few pieces")
}

fn transferred(result: isize) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

impl<'a> Body<'a> {
    /// The part of `buffers` after the header, up to the largest frame. None: the buffers are too small or too many.
    pub fn of(memory: &'a Mapped, buffers: &'a [Buffer]) -> Option<Self> {
        let mut cursor = Cursor::new(memory, buffers);
        if cursor.left() < LARGE_FRAME_BYTES as u64 || buffers.len() > PIECES_MAX {
            return None;
        }
        cursor.skip(HEADER_BYTES as u64);
        let (mut pieces, mut left) = (Vec::with_capacity(buffers.len()), FRAME_BYTES_MAX - HEADER_BYTES);
        while let Some(piece) = cursor.take_piece(left as u64).ok()? {
            left -= piece.len();
            pieces.push(piece);
        }
        Some(Self(pieces))
    }

    fn vectors(&self) -> impl Iterator<Item = libc::iovec> {
        (self.0.iter()).map(|piece| vector(piece.ptr_guard_mut().as_ptr(), piece.len()))
    }

    /// Waits for the pages that a post-copy has yet to fetch, so that [`Self::send`] will not. They stay, because the
    /// balloon discards no page during a post-copy.
    pub fn await_pages(&self) {
        for piece in &self.0 {
            for at in (0..piece.len()).step_by(PAGE_SIZE).chain([piece.len() - 1]) {
                // SAFETY: the byte is in the piece, which is mapped and not empty.
                unsafe { piece.ptr_guard().as_ptr().add(at).read_volatile() };
            }
        }
    }

    /// Sends `header` and the body as one frame.
    pub fn send(&self, tap: &File, header: &[u8]) -> io::Result<()> {
        let header = vector(header.as_ptr(), header.len());
        let vectors: Vec<_> = [header].into_iter().chain(self.vectors()).collect();
        // SAFETY: only reads the header and the pieces, which are borrowed.
        transferred(unsafe { libc::writev(tap.as_raw_fd(), vectors.as_ptr(), count(&vectors)) }).map(drop)
    }

    /// Receives a frame, and returns its length with the header. The header goes to `frame`. If the rest is larger than
    /// the body, `frame` gets all of it.
    pub fn receive(&self, tap: &File, frame: &mut [u8; FRAME_BYTES_MAX]) -> io::Result<usize> {
        let room = self.0.iter().map(Piece::len).sum();
        let (header, rest) = frame.split_at_mut(HEADER_BYTES);
        let (copy, excess) = rest.split_at_mut(room);
        let [header, excess] = [header, excess].map(|part| vector(part.as_mut_ptr(), part.len()));
        let vectors: Vec<_> = [header]
            .into_iter()
            .chain(self.vectors())
            .chain([excess])
            .collect();
        // SAFETY: writes to two parts of `frame`, which is borrowed exclusively, and to the pieces: mapped guest memory,
        // which may change at any time.
        let read = transferred(unsafe { libc::readv(tap.as_raw_fd(), vectors.as_ptr(), count(&vectors)) });
        let written = match &read {
            Ok(bytes) => bytes.saturating_sub(HEADER_BYTES),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return read,
            Err(_) => room,
        };
        let mut at = 0;
        for piece in &self.0 {
            // Only now: a migration that fetched an earlier mark could copy the page before the write.
            piece
                .bitmap()
                .mark_dirty(0, piece.len().min(written.saturating_sub(at)));
            if written > room {
                piece.copy_to(&mut copy[at..]);
            }
            at += piece.len();
        }
        read
    }
}
