//! Maps a disk to the files `diskSLOT/GROUP/SEGMENT/data` of a restic snapshot.
//!
//! A segment is a file of 16 MiB whose blobs are the disk's blocks, and a group has 256 segments. Each segment has a folder
//! of its own, and no tree names its own position. So unchanged or empty segments and groups are shared by their ID. The
//! depth is fixed, so no repository can make a reader descend further.

use std::collections::HashMap;

use drover_backup_protocol::{INITRD_SLOT, KERNEL_SLOT, block_bytes};
use drover_proto::ApiError;

use crate::format::damaged;
use crate::format::id::Id;
use crate::format::pack::BlobKind;
use crate::format::tree::{self, Node};
use crate::reader::Reader;

const SEGMENT_BYTES: u64 = 16 << 20;
const GROUP_BYTES: u64 = 256 * SEGMENT_BYTES;
/// Size limit for the tree of a segment, a group or a backup's root, in bytes. Real trees reach 34 KiB.
pub const TREE_BYTES_MAX: usize = 64 << 10;
/// Size limit for the tree of a disk, in bytes. A 64 TiB disk needs 2 MiB.
pub const DISK_TREE_BYTES_MAX: usize = 4 << 20;
/// The size of the blobs of a single saved file, in bytes.
pub const FILE_BLOB_BYTES: u64 = 1 << 20;
const SEGMENT_FILE: &str = "data";

/// A part of a disk that one blob describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Level {
    Block,
    Segment,
    Group,
}

/// A disk's size in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Geometry(pub u64);

impl Geometry {
    /// The size of a whole part, in bytes.
    pub fn span(self, level: Level) -> u64 {
        match level {
            Level::Block => block_bytes(self.0),
            Level::Segment => SEGMENT_BYTES,
            Level::Group => GROUP_BYTES,
        }
    }

    /// The size of the part that begins at `offset`, in bytes. The disk's end may shorten it.
    pub fn length(self, level: Level, offset: u64) -> u64 {
        self.span(level).min(self.0.saturating_sub(offset))
    }

    /// The beginning of the part that contains `offset`.
    pub fn start(self, level: Level, offset: u64) -> u64 {
        offset - offset % self.span(level)
    }
}

/// Whether the slot is that of the kernel or the initrd.
pub fn is_image(slot: u32) -> bool {
    [KERNEL_SLOT, INITRD_SLOT].contains(&slot)
}

pub fn disk_name(slot: u32) -> String {
    format!("disk{slot}")
}

pub fn segment_tree(bytes: u64, blocks: Vec<Id>) -> Vec<u8> {
    tree::encode(vec![Node::file(SEGMENT_FILE, bytes, blocks)])
}

/// The tree of a group's segments or of a disk's groups. Children may be missing only in a checkpoint.
pub fn folder_tree(level: Level, children: impl IntoIterator<Item = Option<Id>>) -> Vec<u8> {
    let digits = if level == Level::Group { 5 } else { 3 };
    let node =
        |(number, child): (usize, Option<Id>)| Some(Node::folder(format!("{number:0digits$}"), child?));
    tree::encode(children.into_iter().enumerate().filter_map(node).collect())
}

/// The blocks of the segment that begins at `offset`.
pub fn parse_segment(json: &[u8], geometry: Geometry, offset: u64) -> Result<Vec<Id>, ApiError> {
    let bytes = geometry.length(Level::Segment, offset);
    let count = bytes.div_ceil(geometry.span(Level::Block));
    let file = tree::decode(json)?
        .into_iter()
        .find(|node| node.name == SEGMENT_FILE && node.size == Some(bytes));
    let blocks = file
        .and_then(|file| file.content)
        .filter(|blocks| blocks.len() as u64 == count);
    blocks.ok_or_else(|| damaged(format!("it has no file of {bytes} bytes in {count} blocks")))
}

/// The `count` children of a [`folder_tree`].
pub fn parse_folder(json: &[u8], count: u64) -> Result<Vec<Option<Id>>, ApiError> {
    let mut children = vec![None; count as usize];
    for node in tree::decode(json)? {
        let child = node
            .name
            .parse()
            .ok()
            .and_then(|number: usize| children.get_mut(number));
        match child {
            Some(child @ None) if node.subtree.is_some() => *child = node.subtree,
            _ => return Err(damaged("it has an entry that is not a part of the disk")),
        }
    }
    Ok(children)
}

/// Reads a backup's root and returns the tree ID of each disk, by name.
pub fn read_root(reader: &Reader, root: Id) -> Result<HashMap<String, Id>, ApiError> {
    let nodes = reader
        .request_one(root, TREE_BYTES_MAX)?
        .open(|json| tree::decode(&json))?;
    Ok(nodes
        .into_iter()
        .filter_map(|node| Some((node.name, node.subtree?)))
        .collect())
}

/// The tree of a disk in the root of the backup with the ID `backup`.
pub fn disk_tree(root: &HashMap<String, Id>, backup: &str, slot: u32) -> Result<Id, ApiError> {
    let tree = root.get(&disk_name(slot)).copied();
    tree.ok_or_else(|| damaged(format!("backup {backup} lacks its disk {slot}")))
}

/// The groups of a disk.
pub fn read_disk(reader: &Reader, disk: Id, geometry: Geometry) -> Result<Vec<Option<Id>>, ApiError> {
    read_folder(
        reader,
        disk,
        DISK_TREE_BYTES_MAX,
        geometry.0.div_ceil(GROUP_BYTES),
    )
}

/// The segments of the group that begins at `offset`.
pub fn read_group(
    reader: &Reader,
    group: Id,
    geometry: Geometry,
    offset: u64,
) -> Result<Vec<Option<Id>>, ApiError> {
    let count = geometry.length(Level::Group, offset).div_ceil(SEGMENT_BYTES);
    read_folder(reader, group, TREE_BYTES_MAX, count)
}

fn read_folder(reader: &Reader, id: Id, bytes_max: usize, count: u64) -> Result<Vec<Option<Id>>, ApiError> {
    reader
        .request_one(id, bytes_max)?
        .open(|json| parse_folder(&json, count))
}

/// The error for a completed backup that lacks the data at `offset`.
pub fn missing(offset: u64) -> ApiError {
    damaged(format!(
        "the backup's trees lack the part of a disk at offset {offset}"
    ))
}

/// Turns a blob's content into its ID, and may store it.
pub type Sink<'a> = dyn FnMut(BlobKind, &[u8]) -> Result<Id, ApiError> + 'a;

/// The IDs of a disk's parts that contain only zeros.
pub struct Zeros {
    geometry: Geometry,
    ids: HashMap<(Level, u64), Id>,
}

impl Zeros {
    pub fn new(geometry: Geometry) -> Self {
        Self {
            geometry,
            ids: HashMap::new(),
        }
    }

    /// The offsets and IDs of the non-zero parts among consecutive parts that start at `first`.
    pub fn with_data(
        &mut self,
        level: Level,
        first: u64,
        parts: impl IntoIterator<Item = Option<Id>>,
    ) -> Result<Vec<(u64, Id)>, ApiError> {
        let mut with_data = Vec::new();
        for (offset, id) in (first..).step_by(self.geometry.span(level) as usize).zip(parts) {
            let id = id.ok_or_else(|| missing(offset))?;
            if id != self.id(level, offset, &mut |_, content| Ok(Id::of(content)))? {
                with_data.push((offset, id));
            }
        }
        Ok(with_data)
    }

    /// The ID of an all-zero part at `offset`. Each of its blobs is passed to `sink` once.
    pub fn id(&mut self, level: Level, offset: u64, sink: &mut Sink) -> Result<Id, ApiError> {
        let length = self.geometry.length(level, offset);
        if let Some(id) = self.ids.get(&(level, length)) {
            return Ok(*id);
        }
        let mut children = |level| -> Result<Vec<Id>, ApiError> {
            let offsets = (offset..offset + length).step_by(self.geometry.span(level) as usize);
            offsets.map(|offset| self.id(level, offset, sink)).collect()
        };
        let (kind, content) = match level {
            Level::Block => (BlobKind::Data, vec![0; length as usize]),
            Level::Segment => (BlobKind::Tree, segment_tree(length, children(Level::Block)?)),
            Level::Group => (
                BlobKind::Tree,
                folder_tree(Level::Segment, children(Level::Segment)?.into_iter().map(Some)),
            ),
        };
        let id = sink(kind, &content)?;
        self.ids.insert((level, length), id);
        Ok(id)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parse_folder_rejects_duplicate_parts(names in prop::collection::vec("0?[0-9]|\\.\\.|-1|", 0..5), count in 0..12u64) {
            let nodes = names.iter().map(|name| Node::folder(name.clone(), Id::of(name.as_bytes())));
            if let Ok(children) = parse_folder(&tree::encode(nodes.collect()), count) {
                prop_assert_eq!(children.len() as u64, count);
                prop_assert_eq!(children.iter().flatten().count(), names.len());
            }
        }

        #[test]
        fn parse_segment_requires_the_exact_block_count(size in 1..300_000u64, count in 0..6usize, claims_more: bool) {
            let json = segment_tree(size + u64::from(claims_more), vec![Id::of(b""); count]);
            let is_right = !claims_more && count as u64 == size.div_ceil(64 << 10);
            prop_assert_eq!(parse_segment(&json, Geometry(size), 0).is_ok(), is_right);
        }
    }
}
