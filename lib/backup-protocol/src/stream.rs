//! The disk stream, which carries the disks of one instant to the worker or from it.
//!
//! A stream is a list of disks and then [`Frame::End`]; without that frame it is incomplete. A disk is a [`Frame::Disk`] and
//! its pieces in the order of their offsets. A piece consists of whole [blocks](crate::block_bytes); only the disk's last
//! block may be shorter. Each frame has a header of 24 bytes, with little-endian numbers:
//!
//! | bytes | disk | data, zeros | end |
//! | --- | --- | --- | --- |
//! | 0 | 1 | 2, 3 | 4 |
//! | 1 | extent | marked | consistency |
//! | 4 to 7 | slot | | |
//! | 8 to 15 | size | offset | |
//! | 16 to 23 | length of the reason that follows | length; data follows | |
//!
//! A [warning](write_warning) has the kind 5, and the length of the text that follows in bytes 16 to 23.

use std::io::{self, Read, Write};

use drover_proto::backups::WARNINGS_MAX;
use drover_proto::v1::{AuditSlice, BackupConsistency};

use crate::{DISK_BYTES_MAX, block_bytes};

/// The most data in one frame, in bytes. It is the size of the largest block.
pub const DATA_BYTES_MAX: usize = 4 << 20;
/// The longest reason for a full read, in bytes.
const REASON_BYTES_MAX: usize = 512;
const HEADER_BYTES: usize = 24;
const WARNING: u8 = 5;

/// Which blocks of a disk the stream has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// All of them. Blocks without a piece are zero.
    Whole = 1,
    /// Those that may differ from the base. Blocks without a piece are as in the base.
    Changes = 2,
    /// Like `Whole`, and each block that the tracking has marked is in a marked piece.
    Audit = 3,
    /// Like `Changes`, in marked pieces. The other blocks of an `AuditSlice` are in unmarked pieces, also if they are zero.
    SliceAudit = 4,
}

impl Extent {
    /// The part of a disk whose unmarked blocks are read. `requested`: the slice of the backup's job.
    pub fn unmarked_part(self, requested: Option<AuditSlice>) -> AuditSlice {
        match self {
            Self::Whole | Self::Audit => AuditSlice {
                first: 0,
                count: 1,
                parts: 1,
            },
            Self::Changes => AuditSlice::default(),
            Self::SliceAudit => requested.unwrap_or_default(),
        }
    }
}

/// The beginning of a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskHeader {
    /// The disk's slot.
    pub slot: u32,
    /// The disk's size in bytes.
    pub size_bytes: u64,
    /// Which blocks follow.
    pub extent: Extent,
    /// Why all blocks follow. Empty with [`Extent::Changes`] and [`Extent::SliceAudit`], and in a restore.
    pub full_read: String,
}

/// One frame of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame<'a> {
    /// The previous disk is complete, and another begins.
    Disk(DiskHeader),
    /// Data of the current disk.
    Data {
        /// Offset in the disk, in bytes.
        offset: u64,
        /// At most [`DATA_BYTES_MAX`] bytes.
        data: &'a [u8],
        /// See [`Extent::Audit`].
        marked: bool,
    },
    /// Zeros of the current disk.
    Zeros {
        /// Offset in the disk, in bytes.
        offset: u64,
        /// Length in bytes.
        length: u64,
        /// See [`Extent::Audit`].
        marked: bool,
    },
    /// All disks are complete, and belong to one instant.
    End(BackupConsistency),
}

impl Frame<'_> {
    /// Writes the frame. Blocks until the reader has taken it.
    pub fn write_to(&self, output: &mut impl Write) -> io::Result<()> {
        let (kind, flag, slot, offset, length, payload): (u8, u8, u32, u64, Option<u64>, &[u8]) = match self {
            Self::Disk(disk) => {
                let reason = disk.full_read.as_bytes();
                let reason = &reason[..reason.len().min(REASON_BYTES_MAX)];
                (1, disk.extent as u8, disk.slot, disk.size_bytes, None, reason)
            }
            Self::Data { offset, data, marked } => (2, u8::from(*marked), 0, *offset, None, data),
            Self::Zeros {
                offset,
                length,
                marked,
            } => (3, u8::from(*marked), 0, *offset, Some(*length), &[]),
            Self::End(consistency) => (4, *consistency as u8, 0, 0, None, &[]),
        };
        let mut header = [0; HEADER_BYTES];
        (header[0], header[1]) = (kind, flag);
        header[4..8].copy_from_slice(&slot.to_le_bytes());
        header[8..16].copy_from_slice(&offset.to_le_bytes());
        header[16..].copy_from_slice(&length.unwrap_or(payload.len() as u64).to_le_bytes());
        output.write_all(&header)?;
        output.write_all(payload)
    }
}

/// Writes a warning about the backup between two frames. Only a worker with `WorkerReady.knows_options` accepts it.
pub fn write_warning(output: &mut impl Write, text: &str) -> io::Result<()> {
    let text = &text.as_bytes()[..text.len().min(REASON_BYTES_MAX)];
    let mut header = [0; HEADER_BYTES];
    header[0] = WARNING;
    header[16..].copy_from_slice(&(text.len() as u64).to_le_bytes());
    output.write_all(&header)?;
    output.write_all(text)
}

/// Reads a stream, and checks the order, alignment and size of its pieces.
pub struct StreamReader<R> {
    input: R,
    payload: Vec<u8>,
    /// The size of the current disk, and the end of its last piece.
    disk: Option<(u64, u64)>,
    warnings: Vec<String>,
}

impl<R: Read> StreamReader<R> {
    /// A reader at the beginning of a stream.
    pub fn new(input: R) -> Self {
        Self {
            input,
            payload: Vec::new(),
            disk: None,
            warnings: Vec::new(),
        }
    }

    /// The warnings so far, at most [`WARNINGS_MAX`].
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Reads the next frame.
    ///
    /// # Errors
    /// `UnexpectedEof` if the stream is incomplete, and `InvalidData` if it is malformed.
    pub fn next_frame(&mut self) -> io::Result<Frame<'_>> {
        let mut header = [0; HEADER_BYTES];
        self.input.read_exact(&mut header)?;
        let number = |bytes: &[u8]| {
            bytes
                .iter()
                .rev()
                .fold(0, |sum, byte| sum << 8 | u64::from(*byte))
        };
        while header[0] == WARNING {
            let text = self.read_payload(number(&header[16..]), REASON_BYTES_MAX)?;
            let text = String::from_utf8_lossy(text).into_owned();
            self.warnings.push(text);
            self.warnings.truncate(WARNINGS_MAX);
            self.input.read_exact(&mut header)?;
        }
        let (flag, offset, length) = (header[1], number(&header[8..16]), number(&header[16..]));
        let marked = flag != 0;
        match header[0] {
            1 => {
                let extents = [Extent::Whole, Extent::Changes, Extent::Audit, Extent::SliceAudit];
                let extent = extents.into_iter().find(|extent| *extent as u8 == flag);
                let extent = extent.ok_or_else(|| malformed(format!("the unknown extent {flag}")))?;
                if offset > DISK_BYTES_MAX {
                    return Err(malformed(format!("a disk of {offset} bytes")));
                }
                self.disk = Some((offset, 0));
                let reason = self.read_payload(length, REASON_BYTES_MAX)?;
                Ok(Frame::Disk(DiskHeader {
                    slot: u32::from_le_bytes([header[4], header[5], header[6], header[7]]),
                    size_bytes: offset,
                    extent,
                    full_read: String::from_utf8_lossy(reason).into_owned(),
                }))
            }
            2 => {
                self.advance(offset, length)?;
                let data = self.read_payload(length, DATA_BYTES_MAX)?;
                Ok(Frame::Data { offset, data, marked })
            }
            3 => {
                self.advance(offset, length)?;
                Ok(Frame::Zeros {
                    offset,
                    length,
                    marked,
                })
            }
            4 => {
                let consistency = BackupConsistency::try_from(i32::from(flag));
                Ok(Frame::End(consistency.unwrap_or_default()))
            }
            kind => Err(malformed(format!("a frame of the unknown kind {kind}"))),
        }
    }

    fn advance(&mut self, offset: u64, length: u64) -> io::Result<()> {
        let Some((size, next)) = &mut self.disk else {
            return Err(malformed("a piece before the first disk".into()));
        };
        let (block, end) = (block_bytes(*size), offset.saturating_add(length));
        let is_aligned = offset.is_multiple_of(block) && (end.is_multiple_of(block) || end == *size);
        if length == 0 || offset < *next || end > *size || !is_aligned {
            return Err(malformed(format!(
                "{length} bytes at offset {offset} after offset {next}, in a disk of {size} bytes"
            )));
        }
        *next = end;
        Ok(())
    }

    fn read_payload(&mut self, length: u64, length_max: usize) -> io::Result<&[u8]> {
        let fitting = usize::try_from(length)
            .ok()
            .filter(|length| *length <= length_max);
        let length = fitting.ok_or_else(|| malformed(format!("a frame of {length} bytes")))?;
        if self.payload.len() < length {
            self.payload.resize(length, 0);
        }
        self.input.read_exact(&mut self.payload[..length])?;
        Ok(&self.payload[..length])
    }
}

fn malformed(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the disk stream has {what}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const BLOCK: u64 = 64 << 10;

    fn disk() -> Frame<'static> {
        Frame::Disk(DiskHeader {
            slot: 3,
            size_bytes: 3 * BLOCK + 512,
            extent: Extent::Audit,
            full_read: "an audit was due".into(),
        })
    }

    fn zeros(offset: u64, length: u64) -> Frame<'static> {
        Frame::Zeros {
            offset,
            length,
            marked: true,
        }
    }

    fn sample() -> [Frame<'static>; 4] {
        let data = Frame::Data {
            offset: 3 * BLOCK,
            data: &[7; 512],
            marked: false,
        };
        [
            disk(),
            zeros(BLOCK, BLOCK),
            data,
            Frame::End(BackupConsistency::Quiesced),
        ]
    }

    fn encoded(frames: &[Frame]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for frame in frames {
            frame.write_to(&mut bytes).unwrap();
        }
        bytes
    }

    fn read_to_end(bytes: &[u8]) -> io::Result<()> {
        let mut reader = StreamReader::new(bytes);
        while !matches!(reader.next_frame()?, Frame::End(_)) {}
        Ok(())
    }

    #[test]
    fn frames_are_read_as_they_were_written() {
        let bytes = encoded(&sample());
        let mut reader = StreamReader::new(&bytes[..]);
        for frame in sample() {
            assert_eq!(reader.next_frame().unwrap(), frame);
        }
    }

    #[test]
    fn warnings_between_frames_are_collected_and_bounded() {
        let mut bytes = Vec::new();
        write_warning(&mut bytes, &"x".repeat(REASON_BYTES_MAX + 1)).unwrap();
        for (number, frame) in sample().iter().enumerate() {
            write_warning(&mut bytes, &number.to_string()).unwrap();
            frame.write_to(&mut bytes).unwrap();
        }
        let mut reader = StreamReader::new(&bytes[..]);
        for frame in sample() {
            assert_eq!(reader.next_frame().unwrap(), frame);
        }
        assert_eq!(reader.warnings()[0].len(), REASON_BYTES_MAX);
        assert_eq!(reader.warnings()[1..], ["0", "1", "2"]);
    }

    #[test]
    fn no_beginning_of_a_stream_is_complete() {
        let bytes = encoded(&sample());
        for length in 0..bytes.len() {
            assert_eq!(
                read_to_end(&bytes[..length]).unwrap_err().kind(),
                io::ErrorKind::UnexpectedEof
            );
        }
    }

    #[test]
    fn pieces_must_be_ordered_aligned_and_inside_the_disk() {
        for frames in [
            vec![zeros(0, BLOCK)],
            vec![disk(), zeros(BLOCK, BLOCK), zeros(0, BLOCK)],
            vec![disk(), zeros(512, BLOCK - 512)],
            vec![disk(), zeros(0, 512)],
            vec![disk(), zeros(0, 4 * BLOCK)],
            vec![disk(), zeros(BLOCK, u64::MAX)],
        ] {
            let error = read_to_end(&encoded(&frames)).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{frames:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_damaged_stream_yields_no_piece_outside_its_disk(index: prop::sample::Index, byte: u8) {
            let mut bytes = encoded(&sample());
            bytes[index.index(100)] = byte;
            let (mut reader, mut size) = (StreamReader::new(&bytes[..]), 0);
            while let Ok(frame) = reader.next_frame() {
                match frame {
                    Frame::Disk(disk) => size = disk.size_bytes,
                    Frame::Data { offset, data, .. } => prop_assert!(offset + data.len() as u64 <= size),
                    Frame::Zeros { offset, length, .. } => prop_assert!(offset + length <= size),
                    Frame::End(_) => {}
                }
            }
        }
    }
}
