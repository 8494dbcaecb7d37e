//! Builds the trees of one disk from its first byte to its last.
//!
//! A range without new data is covered with the largest parts that fit, so its cost does not depend on its length. A blob is
//! left out only if the base, the checkpoint or this job has it. Other blobs that the index lists may have lost their
//! children to a prune.

use std::mem;

use drover_backup_protocol::stream::Extent;
use drover_proto::ApiError;

use super::earlier::EarlierDisk;
use crate::format::damaged;
use crate::format::id::Id;
use crate::format::pack::BlobKind;
use crate::layout::{self, Geometry, Level, Zeros};
use crate::writer::Writer;

/// Whether the ranges that the stream leaves out are those of the base.
pub fn is_increment(extent: Extent) -> bool {
    matches!(extent, Extent::Changes | Extent::SliceAudit)
}

pub struct TreeBuilder {
    pub geometry: Geometry,
    pub extent: Extent,
    pub base: EarlierDisk,
    pub checkpoint: EarlierDisk,
    /// Number of blocks that differ from the base but were not marked as changed. Counted only in an audit.
    pub untracked_blocks: u64,
    /// Offset of the first byte that the trees do not cover yet.
    pub offset: u64,
    zeros: Zeros,
    /// The finished parts of the current segment, of the current group, and of the disk, by [`Level`].
    parts: [Vec<Id>; 3],
}

/// How to fill a range for which the stream carries no data.
#[derive(Clone, Copy)]
enum Filling {
    Base,
    Zeros { marked: bool },
}

impl TreeBuilder {
    /// `base` and `checkpoint` must have this disk's block size, and `checkpoint` also its total size.
    pub fn new(geometry: Geometry, extent: Extent, base: EarlierDisk, checkpoint: EarlierDisk) -> Self {
        Self {
            geometry,
            extent,
            base,
            checkpoint,
            untracked_blocks: 0,
            offset: 0,
            zeros: Zeros::new(geometry),
            parts: Default::default(),
        }
    }

    /// Appends a block that is already in the repository.
    pub fn add_block(&mut self, writer: &mut Writer, id: Id, marked: bool) -> Result<(), ApiError> {
        if self.is_untracked(Level::Block, id, marked)? {
            self.untracked_blocks += 1;
        }
        self.append(writer, Level::Block, id)
    }

    /// Appends zeros up to `end`.
    pub fn add_zeros(&mut self, writer: &mut Writer, end: u64, marked: bool) -> Result<(), ApiError> {
        self.fill(writer, end, Filling::Zeros { marked })
    }

    /// Appends the range up to `end`, which the stream has left out.
    pub fn skip_to(&mut self, writer: &mut Writer, end: u64) -> Result<(), ApiError> {
        match self.extent {
            Extent::Changes | Extent::SliceAudit => self.fill(writer, end, Filling::Base),
            Extent::Whole | Extent::Audit => self.add_zeros(writer, end, false),
        }
    }

    fn is_untracked(&mut self, level: Level, id: Id, marked: bool) -> Result<bool, ApiError> {
        Ok(matches!(self.extent, Extent::Audit | Extent::SliceAudit)
            && !marked
            && self.base.id(level, self.offset)?.is_some_and(|old| old != id))
    }

    fn fill(&mut self, writer: &mut Writer, end: u64, filling: Filling) -> Result<(), ApiError> {
        'parts: while self.offset < end {
            for level in [Level::Group, Level::Segment, Level::Block] {
                let fits = self.geometry.start(level, self.offset) == self.offset
                    && self.offset + self.geometry.length(level, self.offset) <= end;
                if fits && let Some(id) = self.whole_part(writer, level, filling)? {
                    self.append(writer, level, id)?;
                    continue 'parts;
                }
            }
            return Err(damaged(format!(
                "the disk's size has changed, but its block at offset {} was not sent",
                self.offset
            )));
        }
        Ok(())
    }

    /// The blob ID of the next whole block, segment or group. `None`: it must be built from smaller parts.
    fn whole_part(
        &mut self,
        writer: &mut Writer,
        level: Level,
        filling: Filling,
    ) -> Result<Option<Id>, ApiError> {
        let offset = self.offset;
        let marked = match filling {
            Filling::Base if offset < self.base.geometry.0 => {
                if self.base.geometry.length(level, offset) != self.geometry.length(level, offset) {
                    return Ok(None);
                }
                return self
                    .base
                    .id(level, offset)?
                    .ok_or_else(|| layout::missing(offset))
                    .map(Some);
            }
            Filling::Base => true,
            Filling::Zeros { marked } => marked,
        };
        let id = self
            .zeros
            .id(level, offset, &mut |kind, content| writer.add(kind, content))?;
        if self.is_untracked(level, id, marked)? {
            if level != Level::Block {
                return Ok(None);
            }
            self.untracked_blocks += 1;
        }
        Ok(Some(id))
    }

    /// Appends a part, and then the segment and group that it completes.
    fn append(&mut self, writer: &mut Writer, level: Level, id: Id) -> Result<(), ApiError> {
        let (geometry, start) = (self.geometry, self.offset);
        self.parts[level as usize].push(id);
        self.offset += geometry.length(level, start);
        for (child, parent) in [(Level::Block, Level::Segment), (Level::Segment, Level::Group)] {
            let first = geometry.start(parent, start);
            let length = geometry.length(parent, first);
            if self.offset == first + length && !self.parts[child as usize].is_empty() {
                let children = mem::take(&mut self.parts[child as usize]);
                let tree = match child {
                    Level::Block => layout::segment_tree(length, children),
                    _ => layout::folder_tree(child, children.into_iter().map(Some)),
                };
                let id = Id::of(&tree);
                if self.base.id(parent, first)? != Some(id) && self.checkpoint.id(parent, first)? != Some(id)
                {
                    writer.add(BlobKind::Tree, &tree)?;
                }
                self.parts[parent as usize].push(id);
                self.base.forget_before(self.offset);
                self.checkpoint.forget_before(self.offset);
            }
        }
        Ok(())
    }

    /// Stores the disk's tree. For an unfinished disk, the finished segments are followed by the checkpoint's, so
    /// that a retry which fails early loses nothing.
    pub fn store(&mut self, writer: &mut Writer) -> Result<Id, ApiError> {
        let geometry = self.geometry;
        let mut groups: Vec<_> = self.parts[Level::Group as usize]
            .iter()
            .copied()
            .map(Some)
            .collect();
        let mut segments: Vec<_> = self.parts[Level::Segment as usize]
            .iter()
            .copied()
            .map(Some)
            .collect();
        if !segments.is_empty() {
            let group = geometry.start(Level::Group, self.offset);
            let end = group + geometry.length(Level::Group, group);
            for offset in (group..end)
                .step_by(geometry.span(Level::Segment) as usize)
                .skip(segments.len())
            {
                segments.push(self.checkpoint.id(Level::Segment, offset)?);
            }
            groups.push(Some(
                writer.add(BlobKind::Tree, &layout::folder_tree(Level::Segment, segments))?,
            ));
        }
        for offset in (0..geometry.0)
            .step_by(geometry.span(Level::Group) as usize)
            .skip(groups.len())
        {
            groups.push(self.checkpoint.id(Level::Group, offset)?);
        }
        writer.add(BlobKind::Tree, &layout::folder_tree(Level::Group, groups))
    }
}
