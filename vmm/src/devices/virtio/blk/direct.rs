//! Copies a request's data directly between the disk's file and the guest's memory.
//!
//! The kernel copies, so `vm-memory` does not see the writes to guest memory: pages are marked dirty here, and only
//! after they were written. If the marks are fetched in between, the page is found again the next time; with a mark
//! made before, the write after it could be lost.
#![allow(unsafe_code, reason = "the kernel is told addresses of guest memory")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use vm_memory::bitmap::Bitmap;

use super::status::Failure;
use crate::devices::virtio::buffers::{Cursor, Piece};

/// Most ranges of memory in one system call.
const PIECES: usize = 16;

/// Direction of the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the file to the guest.
    Read,
    /// From the guest to the file.
    Write,
}

/// Copies `bytes` bytes between `file`, from offset `at` on, and the buffers at `cursor`, which advances.
pub fn copy(
    file: &File,
    mut at: u64,
    cursor: &mut Cursor<'_>,
    bytes: u64,
    direction: Direction,
) -> Result<(), Failure> {
    let mut left = bytes;
    while left > 0 {
        let mut pieces: [Option<Piece<'_>>; PIECES] = [const { None }; PIECES];
        let mut vectors = [libc::iovec {
            iov_base: std::ptr::null_mut(),
            iov_len: 0,
        }; PIECES];
        let (mut ahead, mut room, mut count) = (cursor.clone(), left, 0);
        while count < PIECES
            && let Some(piece) = ahead.take_piece(room)?
        {
            vectors[count] = libc::iovec {
                iov_base: piece.ptr_guard_mut().as_ptr().cast(),
                iov_len: piece.len(),
            };
            room -= piece.len() as u64;
            pieces[count] = Some(piece);
            count += 1;
        }
        let done = transfer(file, at, &vectors[..count], direction)?;
        if done == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        if direction == Direction::Read {
            let mut written = done;
            for piece in pieces.iter().flatten() {
                let here = piece.len().min(written);
                piece.bitmap().mark_dirty(0, here);
                written -= here;
            }
        }
        cursor.skip(done as u64);
        at += done as u64;
        left -= done as u64;
    }
    Ok(())
}

fn transfer(file: &File, at: u64, vectors: &[libc::iovec], direction: Direction) -> io::Result<usize> {
    let at = libc::off_t::try_from(at).map_err(io::Error::other)?;
    let count = libc::c_int::try_from(vectors.len()).map_err(io::Error::other)?;
    let fd = file.as_raw_fd();
    loop {
        // SAFETY: each vector is a range of guest memory that stays mapped as long as the cursor's memory is
        // borrowed. No Rust reference to guest memory exists: it is accessed through raw pointers, volatile, or by
        // the kernel, as here.
        let done = unsafe {
            match (direction, vectors) {
                // Most small requests; the kernel then has no list to fetch and check.
                (Direction::Read, [one]) => libc::pread(fd, one.iov_base, one.iov_len, at),
                (Direction::Write, [one]) => libc::pwrite(fd, one.iov_base, one.iov_len, at),
                (Direction::Read, _) => libc::preadv(fd, vectors.as_ptr(), count, at),
                (Direction::Write, _) => libc::pwritev(fd, vectors.as_ptr(), count, at),
            }
        };
        match usize::try_from(done) {
            Ok(done) => return Ok(done),
            Err(_) => {
                let error = io::Error::last_os_error();
                if error.kind() != io::ErrorKind::Interrupted {
                    return Err(error);
                }
            }
        }
    }
}
