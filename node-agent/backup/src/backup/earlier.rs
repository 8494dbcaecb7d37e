//! Reads a disk's trees from an earlier snapshot, lazily, as the new backup needs them.

use std::collections::BTreeMap;
use std::rc::Rc;

use drover_proto::ApiError;

use crate::format::id::Id;
use crate::layout::{self, Geometry, Level, TREE_BYTES_MAX};
use crate::reader::Reader;
use crate::tasks::{Pool, Task};

/// Reads and parses trees.
pub struct Trees {
    pub reader: Reader,
    pub computing: Pool,
}

impl Trees {
    /// Checks that the index lists a folder's children, because a backup reuses most of them without reading them.
    fn listed(&self, children: Vec<Option<Id>>) -> Result<Vec<Option<Id>>, ApiError> {
        for child in children.iter().flatten() {
            self.reader.locate(*child, TREE_BYTES_MAX)?;
        }
        Ok(children)
    }
}

/// A disk of the base or of a checkpoint. The default is an empty disk.
#[derive(Default)]
pub struct EarlierDisk {
    pub geometry: Geometry,
    trees: Option<Rc<Trees>>,
    groups: Vec<Option<Id>>,
    /// Cached segment IDs per group and block IDs per segment, keyed by offset.
    segments: BTreeMap<u64, Vec<Option<Id>>>,
    blocks: BTreeMap<u64, Option<Task<Vec<Id>>>>,
}

impl EarlierDisk {
    pub fn open(trees: &Rc<Trees>, tree: Id, geometry: Geometry) -> Result<Self, ApiError> {
        Ok(Self {
            geometry,
            groups: trees.listed(layout::read_disk(&trees.reader, tree, geometry)?)?,
            trees: Some(trees.clone()),
            ..Self::default()
        })
    }

    /// The blob ID of the block, segment or group (see `level`) that contains `offset`, if present.
    pub fn id(&mut self, level: Level, offset: u64) -> Result<Option<Id>, ApiError> {
        let geometry = self.geometry;
        if offset >= geometry.0 {
            return Ok(None);
        }
        let position = |parent| ((offset - geometry.start(parent, offset)) / geometry.span(level)) as usize;
        match level {
            Level::Group => Ok(self.groups[(offset / geometry.span(level)) as usize]),
            Level::Segment => {
                let start = geometry.start(Level::Group, offset);
                if !self.segments.contains_key(&start)
                    && let (Some(group), Some(trees)) = (self.id(Level::Group, offset)?, &self.trees)
                {
                    let segments = layout::read_group(&trees.reader, group, geometry, start)?;
                    self.segments.insert(start, trees.listed(segments)?);
                }
                Ok(self
                    .segments
                    .get(&start)
                    .and_then(|segments| segments[position(Level::Group)]))
            }
            Level::Block => match self.blocks(offset)? {
                Some(blocks) => Ok(Some(blocks.wait()?[position(Level::Segment)])),
                None => Ok(None),
            },
        }
    }

    /// The blocks of the segment that contains `offset`. They are read in the background.
    pub fn blocks(&mut self, offset: u64) -> Result<Option<Task<Vec<Id>>>, ApiError> {
        let (geometry, start) = (self.geometry, self.geometry.start(Level::Segment, offset));
        if let Some(blocks) = self.blocks.get(&start) {
            return Ok(blocks.clone());
        }
        let mut blocks = None;
        if let (Some(segment), Some(trees)) = (self.id(Level::Segment, start)?, &self.trees) {
            let blob = trees.reader.request_one(segment, TREE_BYTES_MAX)?;
            let parse = move |json: Vec<u8>| layout::parse_segment(&json, geometry, start);
            blocks = Some(trees.computing.spawn(move || blob.open(parse)));
        }
        self.blocks.insert(start, blocks.clone());
        Ok(blocks)
    }

    /// Frees the trees that end at or before `offset`.
    pub fn forget_before(&mut self, offset: u64) {
        self.blocks = self
            .blocks
            .split_off(&self.geometry.start(Level::Segment, offset));
        self.segments = self
            .segments
            .split_off(&self.geometry.start(Level::Group, offset));
    }
}
