//! Writes one disk to a disk stream, without reading holes or blocks that are unchanged since the base backup.

use std::io::{self, Write};
use std::ops::Range;

use drover_backup_protocol::block_bytes;
use drover_backup_protocol::stream::{DiskHeader, Frame};
use drover_backup_protocol::tracking::ChangedBlocks;
use drover_migration::zero::is_zero;
use drover_proto::v1::{AuditSlice, BackupConsistency, TakeBackup};
use drover_proto::{ApiError, Code};

use super::session::broken;
use crate::storage::content::Content;
use crate::storage::pools::explained;

/// Maximum data per frame in bytes, unless a block is larger.
const PIECE_BYTES: u64 = 1 << 20;

/// How the disks of a VM were sent.
pub(super) struct Sent {
    pub(super) consistency: BackupConsistency,
    /// Whether the job's slice was read.
    pub(super) audited_slice: bool,
    /// Why a guest with an agent was not frozen.
    pub(super) freeze_failure: Option<String>,
}

/// The slice to audit, unless the whole disks are audited.
pub(super) fn slice_of(order: &TakeBackup) -> Option<AuditSlice> {
    order.audit_slice.filter(|_| !order.audit)
}

/// A disk or an image that has no writer.
pub(super) struct Source {
    /// The name used in messages, such as "volume root".
    pub(super) subject: String,
    pub(super) header: DiskHeader,
    /// The data. If it is shorter than the disk, the rest is zero. `None`: the whole disk is zero.
    pub(super) content: Option<Box<dyn Content>>,
    /// The blocks marked as changed. `None`: they are unknown.
    pub(super) changed: Option<ChangedBlocks>,
    /// The slice that the job audits.
    pub(super) slice: Option<AuditSlice>,
}

impl Source {
    /// Writes the disk's header and data frames. Blocks on storage and on the worker.
    pub(super) fn send(mut self, output: &mut impl Write) -> Result<(), ApiError> {
        let (size, unmarked_part) = (
            self.header.size_bytes,
            self.header.extent.unmarked_part(self.slice),
        );
        let (block, changed) = (
            block_bytes(size),
            self.changed.take().unwrap_or_else(|| ChangedBlocks::new(size)),
        );
        let stored = self.content.as_ref().map_or(Ok(0), |content| content.bytes());
        let stored = stored.map_err(|error| self.unreadable(&error))?.min(size);
        (Frame::Disk(self.header.clone()).write_to(output)).map_err(broken)?;
        let mut sender = Sender {
            source: self,
            stored,
            data: 0..0,
            buffer: Vec::new(),
        };
        for (run, marked) in changed.runs_with(unmarked_part) {
            sender.send(run.start * block..(run.end * block).min(size), marked, output)?;
        }
        Ok(())
    }

    fn unreadable(&self, error: &io::Error) -> ApiError {
        let message = format!("{} cannot be read: {}", self.subject, explained(error));
        ApiError::new(Code::DiskUnusable, message)
    }
}

struct Sender {
    source: Source,
    /// The size of the content, in bytes.
    stored: u64,
    /// The most recently found data extent, rounded out to whole blocks.
    data: Range<u64>,
    buffer: Vec<u8>,
}

impl Sender {
    /// Sends whole blocks. Unchanged zero blocks are sent too, to report progress and to detect a stopped stream.
    fn send(&mut self, range: Range<u64>, marked: bool, output: &mut impl Write) -> Result<(), ApiError> {
        let mut offset = range.start;
        while offset < range.end {
            let piece = self.read_piece(offset, range.end);
            let (end, has_data) = piece.map_err(|error| self.source.unreadable(&error))?;
            let frame = match has_data {
                true => Frame::Data {
                    offset,
                    data: &self.buffer,
                    marked,
                },
                false => Frame::Zeros {
                    offset,
                    length: end - offset,
                    marked,
                },
            };
            frame.write_to(output).map_err(broken)?;
            offset = end;
        }
        Ok(())
    }

    /// Returns the end of the piece at offset `at`, and true if its data is in `buffer` or false if it is all zeros.
    fn read_piece(&mut self, at: u64, end_max: u64) -> io::Result<(u64, bool)> {
        let size = self.source.header.size_bytes;
        let (block, stored) = (block_bytes(size), self.stored);
        let Some(content) = &mut self.source.content else {
            return Ok((end_max, false));
        };
        if at >= self.data.end {
            let limit = end_max.min(stored);
            // Treat a short range as data, because searching for holes costs more than reading a few blocks.
            let found = match limit.saturating_sub(at) <= PIECE_BYTES {
                true => Some((at, limit)),
                false => content.next_data(at, limit)?,
            };
            self.data = match found {
                Some((start, end)) if start < limit => start - start % block..end.next_multiple_of(block),
                _ => end_max..end_max,
            };
        }
        if at < self.data.start {
            return Ok((self.data.start.min(end_max), false));
        }
        let end = (at + PIECE_BYTES.max(block)).min(self.data.end).min(end_max);
        let existing = (end.min(stored) - at) as usize;
        self.buffer.resize((end - at) as usize, 0);
        content.read(&mut self.buffer[..existing], at)?;
        self.buffer[existing..].fill(0);
        Ok((end, !self.buffer.chunks(block as usize).all(is_zero)))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use drover_backup_protocol::stream::{Extent, StreamReader};

    use super::*;

    const BLOCK: u64 = 64 << 10;
    const SIZE: u64 = 40 * BLOCK + 512;
    /// The file is shorter than the disk, and ends inside a block.
    const STORED: u64 = 30 * BLOCK + 1000;
    const MARKED: [u64; 4] = [1, 2, 30, 40];
    const UNTOUCHED: u8 = 0xee;

    /// Returns the source disk, the result of applying its stream over [`UNTOUCHED`], and the blocks flagged as changed.
    fn transfer(extent: Extent, slice: Option<AuditSlice>) -> (Vec<u8>, Vec<u8>, Vec<u64>) {
        let (file, mut disk) = (tempfile::tempfile().unwrap(), vec![0; SIZE as usize]);
        for (at, length) in [(BLOCK + 5000, 10), (5 * BLOCK - 1, 20 * BLOCK), (STORED - 3, 3)] {
            let data = &mut disk[at as usize..][..length as usize];
            data.fill(7);
            file.write_all_at(data, at).unwrap();
        }
        let mut changed = ChangedBlocks::new(SIZE);
        for block in MARKED {
            changed.mark(block * BLOCK, 1);
        }
        let source = Source {
            subject: "volume root".into(),
            header: DiskHeader {
                slot: 1,
                size_bytes: SIZE,
                extent,
                full_read: String::new(),
            },
            content: Some(Box::new(file)),
            changed: (extent != Extent::Whole).then_some(changed),
            slice,
        };
        let mut bytes = Vec::new();
        source.send(&mut bytes).unwrap();
        Frame::End(BackupConsistency::Stopped)
            .write_to(&mut bytes)
            .unwrap();
        let mut reader = StreamReader::new(&bytes[..]);
        let (mut copy, mut marks) = (vec![UNTOUCHED; SIZE as usize], Vec::new());
        loop {
            let (offset, data, marked) = match reader.next_frame().unwrap() {
                Frame::Disk(_) => continue,
                Frame::Data { offset, data, marked } => (offset, data.to_vec(), marked),
                Frame::Zeros {
                    offset,
                    length,
                    marked,
                } => (offset, vec![0; length as usize], marked),
                Frame::End(_) => return (disk, copy, marks),
            };
            copy[offset as usize..][..data.len()].copy_from_slice(&data);
            if marked {
                marks.extend(offset / BLOCK..(offset + data.len() as u64).div_ceil(BLOCK));
            }
        }
    }

    #[test]
    fn full_stream_pads_a_short_file_with_zeros() {
        let (disk, copy, marks) = transfer(Extent::Whole, None);
        assert!(copy == disk && marks.is_empty());
    }

    #[test]
    fn audit_stream_sends_all_blocks_and_flags_the_changed_ones() {
        let (disk, copy, marks) = transfer(Extent::Audit, None);
        assert!(copy == disk);
        assert_eq!(marks, MARKED);
    }

    #[test]
    fn incremental_stream_sends_only_changed_blocks_including_holes() {
        let (mut expected, copy, _) = transfer(Extent::Changes, None);
        for (number, block) in (0..).zip(expected.chunks_mut(BLOCK as usize)) {
            if !MARKED.contains(&number) {
                block.fill(UNTOUCHED);
            }
        }
        assert!(copy == expected);
    }

    #[test]
    fn slice_audit_stream_has_unchanged_blocks_only_within_its_slice() {
        // The whole disk is in part 0.
        for (first, same) in [(0, Extent::Audit), (1, Extent::Changes)] {
            let slice = AuditSlice {
                first,
                count: 1,
                parts: 2,
            };
            assert!(transfer(Extent::SliceAudit, Some(slice)) == transfer(same, None));
        }
    }
}
