//! Sends the disks of an instant as a disk stream, without its end.

use std::io::{self, Write};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use drover_backup_protocol::stream::{Extent, Frame};
use drover_proto::ApiError;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{MsgFlags, send};

use super::disk_instant::DiskInstant;
use super::stop::{Stop, interrupted};
use crate::snapshot::format::is_zero;

/// Interval at which a sender whose socket is full checks whether the backup has ended, ms.
const POLL_INTERVAL_MS: u16 = 50;

/// The stream's socket. The agent shares it, so its flags are not changed and it is not shut down.
pub(super) struct Output<'a> {
    pub socket: &'a OwnedFd,
    pub stop: &'a Stop,
}

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        loop {
            self.stop
                .check()
                .map_err(|fault| io::Error::other(fault.message))?;
            match send(self.socket.as_raw_fd(), bytes, flags) {
                Err(Errno::EAGAIN) => {}
                sent => return sent.map_err(io::Error::from),
            }
            let mut fds = [PollFd::new(self.socket.as_fd(), PollFlags::POLLOUT)];
            poll(&mut fds, PollTimeout::from(POLL_INTERVAL_MS))?;
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends the header and the pieces of one disk.
pub(super) fn send_disk(disk: &DiskInstant, output: &mut impl Write) -> Result<(), ApiError> {
    let mut sender = Sender {
        disk,
        output,
        may_be_in_hole: true,
    };
    sender.write(&Frame::Disk(disk.header.clone()))?;
    let mut buffer = Vec::new();
    for (blocks, marked) in disk.marked.runs_with(disk.unmarked_part) {
        sender.send_blocks(blocks, marked, &mut buffer)?;
    }
    Ok(())
}

struct Sender<'a, W> {
    disk: &'a DiskInstant,
    output: &'a mut W,
    /// The last block was zero. Holes are searched only then, because each search on Ceph is a request.
    may_be_in_hole: bool,
}

impl<W: Write> Sender<'_, W> {
    fn write(&mut self, frame: &Frame<'_>) -> Result<(), ApiError> {
        frame
            .write_to(&mut *self.output)
            .map_err(|error| interrupted(&format!("its worker takes no more data: {error}")))
    }

    fn send_blocks(
        &mut self,
        mut blocks: Range<u64>,
        marked: bool,
        buffer: &mut Vec<u8>,
    ) -> Result<(), ApiError> {
        while !blocks.is_empty() {
            if self.may_be_in_hole {
                let hole = self.disk.take_hole(&blocks)?;
                if !hole.is_empty() {
                    let (offset, length) = self.disk.place(&hole);
                    self.send_zeros(offset, length, marked)?;
                    blocks.start = hole.end;
                    continue;
                }
            }
            let chunk = blocks.start..blocks.end.min(blocks.start + self.disk.chunk_blocks());
            self.disk.take_data(&chunk, buffer)?;
            self.send_chunk(self.disk.place(&chunk).0, buffer, marked)?;
            blocks.start = chunk.end;
        }
        Ok(())
    }

    /// Sends a frame for each run of zero blocks or of other blocks.
    fn send_chunk(&mut self, mut offset: u64, mut chunk: &[u8], marked: bool) -> Result<(), ApiError> {
        let block_bytes = self.disk.block_bytes() as usize;
        let zero_blocks: Vec<bool> = chunk.chunks(block_bytes).map(is_zero).collect();
        for run in zero_blocks.chunk_by(|one, next| one == next) {
            let (data, rest) = chunk.split_at(chunk.len().min(run.len() * block_bytes));
            if run[0] {
                self.send_zeros(offset, data.len() as u64, marked)?;
            } else {
                self.write(&Frame::Data { offset, data, marked })?;
            }
            self.may_be_in_hole = run[0];
            offset += data.len() as u64;
            chunk = rest;
        }
        Ok(())
    }

    /// Unmarked zeros need no frame where the stream has all blocks.
    fn send_zeros(&mut self, offset: u64, length: u64, marked: bool) -> Result<(), ApiError> {
        if !marked && self.disk.header.extent != Extent::SliceAudit {
            return Ok(());
        }
        self.write(&Frame::Zeros {
            offset,
            length,
            marked,
        })
    }
}
