//! Reads the data of one disk.
//!
//! After many increments, neighbouring blocks lie in many packs. So blocks are requested in large windows, within which each
//! pack needs few requests. One window is fetched while the previous one is decoded and written.

use std::collections::VecDeque;
use std::mem;

use drover_proto::ApiError;

use crate::format::id::Id;
use crate::format::{damaged, split_damage};
use crate::layout::{self, Geometry, Level, TREE_BYTES_MAX, Zeros};
use crate::reader::{Blob, Located, Reader};
use crate::tasks::{Pool, Task};

/// Limits on a window's stored bytes and number of blocks.
const WINDOW_BYTES: u64 = 40 << 20;
const WINDOW_BLOCKS_MAX: usize = 16_384;
/// Bytes per frame, unless a block is larger.
const FRAME_BYTES: u64 = 1 << 20;
/// Maximum number of bytes decoded ahead of the stream's reader.
const DECODED_BYTES_MAX: u64 = 16 << 20;

/// A part of a disk that is not zero.
pub enum Piece<'a> {
    /// Blocks, in the order of their offsets. Those that were reported as damaged contain zeros.
    Data { offset: u64, data: &'a [u8] },
    /// An unreadable part, in any order. The reading continues unless the receiver fails.
    Damaged {
        offset: u64,
        length: u64,
        cause: ApiError,
    },
}

type Receiver<'a> = dyn FnMut(Piece<'_>) -> Result<(), ApiError> + 'a;

/// Passes the disk with this tree to `receiver`, without the blocks that end at or before the offset `start`.
pub fn read(
    reader: &Reader,
    computing: &Pool,
    tree: Id,
    geometry: Geometry,
    start: u64,
    receiver: &mut Receiver<'_>,
) -> Result<(), ApiError> {
    let groups = match split_damage(layout::read_disk(reader, tree, geometry))? {
        Ok(groups) => groups,
        Err(cause) => {
            let (offset, length) = (0, geometry.0);
            return receiver(Piece::Damaged {
                offset,
                length,
                cause,
            });
        }
    };
    let mut disk = DiskReader {
        reader,
        computing,
        receiver,
        geometry,
        start,
        zeros: Zeros::new(geometry),
        window: Window::default(),
        fetching: Vec::new(),
        decoding: VecDeque::new(),
        decoding_bytes: 0,
    };
    for (offset, group) in disk.wanted(Level::Group, 0, groups)? {
        disk.want_group(offset, group)?;
    }
    disk.advance()?;
    disk.advance()?;
    disk.write_decoded(0)
}

#[derive(Default)]
struct Window {
    offsets: Vec<u64>,
    blobs: Vec<Located>,
    bytes: u64,
}

/// Consecutive blocks.
struct Decoded {
    data: Vec<u8>,
    /// The unreadable ones, by their offset in `data`.
    damage: Vec<(u64, ApiError)>,
}

struct DiskReader<'a> {
    reader: &'a Reader,
    computing: &'a Pool,
    receiver: &'a mut Receiver<'a>,
    geometry: Geometry,
    start: u64,
    zeros: Zeros,
    /// The blocks in the pipeline, with their offsets: not yet requested, requested, and being joined to frames.
    window: Window,
    fetching: Vec<(u64, Blob)>,
    decoding: VecDeque<(u64, Task<Decoded>)>,
    decoding_bytes: u64,
}

impl DiskReader<'_> {
    /// The offsets and IDs of the parts to read, among consecutive parts that start at `first`.
    fn wanted(
        &mut self,
        level: Level,
        first: u64,
        parts: impl IntoIterator<Item = Option<Id>>,
    ) -> Result<Vec<(u64, Id)>, ApiError> {
        let mut wanted = self.zeros.with_data(level, first, parts)?;
        wanted.retain(|(offset, _)| offset + self.geometry.length(level, *offset) > self.start);
        Ok(wanted)
    }

    fn report(&mut self, level: Level, offset: u64, cause: ApiError) -> Result<(), ApiError> {
        let length = self.geometry.length(level, offset);
        (self.receiver)(Piece::Damaged {
            offset,
            length,
            cause,
        })
    }

    fn want_group(&mut self, first: u64, group: Id) -> Result<(), ApiError> {
        let (reader, geometry) = (self.reader, self.geometry);
        let segments = match split_damage(layout::read_group(reader, group, geometry, first))? {
            Ok(segments) => segments,
            Err(cause) => return self.report(Level::Group, first, cause),
        };
        let (mut offsets, mut trees) = (Vec::new(), Vec::new());
        for (offset, id) in self.wanted(Level::Segment, first, segments)? {
            match split_damage(reader.locate(id, TREE_BYTES_MAX))? {
                Ok(tree) => {
                    offsets.push(offset);
                    trees.push(tree);
                }
                Err(cause) => self.report(Level::Segment, offset, cause)?,
            }
        }
        for (offset, tree) in offsets.into_iter().zip(reader.request(&trees)) {
            match split_damage(tree.open(|json| layout::parse_segment(&json, geometry, offset)))? {
                Ok(blocks) => {
                    for (offset, block) in self.wanted(Level::Block, offset, blocks.into_iter().map(Some))? {
                        self.want_block(offset, block)?;
                    }
                }
                Err(cause) => self.report(Level::Segment, offset, cause)?,
            }
        }
        Ok(())
    }

    fn want_block(&mut self, offset: u64, block: Id) -> Result<(), ApiError> {
        let length = self.geometry.length(Level::Block, offset);
        let blob = match split_damage(self.reader.locate(block, length as usize))? {
            Ok(blob) => blob,
            Err(cause) => return self.report(Level::Block, offset, cause),
        };
        self.window.offsets.push(offset);
        self.window.blobs.push(blob);
        self.window.bytes += u64::from(blob.location.length);
        if self.window.bytes >= WINDOW_BYTES || self.window.blobs.len() == WINDOW_BLOCKS_MAX {
            self.advance()?;
        }
        Ok(())
    }

    /// Starts fetching the current window of blocks, and decodes the previous window.
    fn advance(&mut self) -> Result<(), ApiError> {
        let Window { offsets, blobs, .. } = mem::take(&mut self.window);
        let requested = offsets.into_iter().zip(self.reader.request(&blobs)).collect();
        let mut blocks = mem::replace(&mut self.fetching, requested).into_iter().peekable();
        while let Some(&(start, _)) = blocks.peek() {
            let (mut frame, mut end) = (Vec::new(), start);
            while let Some((_, blob)) =
                blocks.next_if(|(offset, _)| *offset == end && end - start < FRAME_BYTES)
            {
                let length = self.geometry.length(Level::Block, end);
                frame.push((blob, length as usize));
                end += length;
            }
            let decoded = self
                .computing
                .spawn(move || decode(&frame, (end - start) as usize));
            self.decoding.push_back((start, decoded));
            self.decoding_bytes += end - start;
            self.write_decoded(DECODED_BYTES_MAX)?;
        }
        Ok(())
    }

    fn write_decoded(&mut self, bytes_left: u64) -> Result<(), ApiError> {
        while self.decoding_bytes > bytes_left
            && let Some((offset, decoded)) = self.decoding.pop_front()
        {
            let Decoded { data, damage } = decoded.wait()?;
            for (position, cause) in damage {
                self.report(Level::Block, offset + position, cause.clone())?;
            }
            (self.receiver)(Piece::Data { offset, data })?;
            self.decoding_bytes -= data.len() as u64;
        }
        Ok(())
    }
}

/// Joins blocks, each of which must have the given length.
fn decode(blocks: &[(Blob, usize)], bytes: usize) -> Result<Decoded, ApiError> {
    let (mut data, mut damage) = (Vec::with_capacity(bytes), Vec::new());
    for (blob, length) in blocks {
        match split_damage(blob.open(|content| check_length(&content, *length).map(|()| content)))? {
            Ok(content) => data.extend_from_slice(&content),
            Err(cause) => {
                damage.push((data.len() as u64, cause));
                data.resize(data.len() + length, 0);
            }
        }
    }
    Ok(Decoded { data, damage })
}

pub fn check_length(block: &[u8], length: usize) -> Result<(), ApiError> {
    if block.len() != length {
        return Err(damaged(format!(
            "it has {} bytes instead of {length}",
            block.len()
        )));
    }
    Ok(())
}
