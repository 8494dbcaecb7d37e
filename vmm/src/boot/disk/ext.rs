//! Reads files of ext2, ext3 and ext4 file systems (Linux, Documentation/filesystems/ext4/).
//!
//! This is own code because the guest can write every byte: cyclic trees and wrong sizes or counts must neither block
//! the VMM nor make it allocate, and after a guest was killed the journal must be applied as its own kernel would
//! (`journal.rs`); the crate `ext4-view` 1.0.0 applies outdated blocks of a journal, or panics. Like in other boot
//! loaders, checksums are not verified. Not supported: encrypted files, and small files stored inside their inode.

use std::collections::BTreeMap;
use std::io;

use super::storage::Window;
use crate::block::storage::{damaged, le16, le32};

const SUPERBLOCK_AT: u64 = 1024;
const SUPERBLOCK_BYTES: usize = 1024;
const MAGIC: u16 = 0xef53;
const ROOT: u32 = 2;

const NEEDS_RECOVERY: u32 = 0x4;
const META_BG: u32 = 0x10;
const WIDE: u32 = 0x80;
/// Incompatible features with which files are found all the same: types in folders, recovery, descriptors in their groups, extents, 64 bits,
/// protection from two mounts, groups by several, attributes in inodes, a checksum's seed, large folders, data in inodes, encryption, case folding.
const KNOWN: u32 = 0x2
    | NEEDS_RECOVERY
    | META_BG
    | 0x40
    | WIDE
    | 0x100
    | 0x200
    | 0x400
    | 0x2000
    | 0x4000
    | 0x8000
    | 0x1_0000
    | 0x2_0000;

const EXTENTS: u32 = 0x8_0000;
const INLINE: u32 = 0x1000_0000;
const ENCRYPTED: u32 = 0x800;
const EXTENT_MAGIC: u16 = 0xf30a;
const EXTENT_BYTES: usize = 12;
const EXTENT_DEPTH_MAX: u16 = 5;
/// An extent longer than this is allocated and not written.
const EXTENT_WRITTEN_MAX: u64 = 32768;
/// Offset and length of the block map in an inode.
const MAP_AT: usize = 40;
const MAP_BYTES: usize = 60;
/// Direct blocks of an inode without extents; they are followed by an indirect, a double and a triple indirect block.
const DIRECT: u64 = 12;

const FOLDER_BYTES_MAX: u64 = 16 << 20;
const LINK_BYTES_MAX: u64 = 4096;
/// Most symbolic links followed for one path, as in Linux.
const LINKS_MAX: u32 = 40;

/// A run of a file's blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The first block. `None`: a hole.
    pub at: Option<u64>,
    /// Number of blocks, at least one.
    pub count: u64,
}

/// A file, folder or link.
#[derive(Clone, Debug)]
pub struct Inode {
    mode: u16,
    flags: u32,
    /// Its size in bytes.
    pub bytes: u64,
    map: [u8; MAP_BYTES],
}

impl Inode {
    fn is(&self, kind: u16) -> bool {
        self.mode & 0xf000 == kind
    }

    /// Whether it is a folder.
    pub fn is_folder(&self) -> bool {
        self.is(0x4000)
    }

    fn is_file(&self) -> bool {
        self.is(0x8000)
    }

    fn is_link(&self) -> bool {
        self.is(0xa000)
    }
}

/// Where the newest content of a block is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Copied {
    /// The block of the file system that it is in.
    pub at: u64,
    /// Its first bytes, if they are others there.
    pub first_bytes: Option<[u8; 4]>,
}

/// An opened file system.
pub struct Ext<'a> {
    window: Window<'a>,
    /// Bytes of a block.
    pub block: u64,
    first_block: u64,
    groups: Groups,
    inodes_a_group: u32,
    inode_bytes: u64,
    /// Inode of the journal, if it has newer content than the blocks.
    journal: Option<u32>,
    /// Blocks whose newest content is in the journal.
    copied: BTreeMap<u64, Copied>,
}

/// Location of the group descriptors.
struct Groups {
    descriptor_bytes: u64,
    /// From this descriptor block on each is stored in its own groups.
    first_apart: u64,
    blocks: u64,
    few_superblocks: bool,
}

/// Whether `window` contains such a file system.
pub fn is_one(window: &Window<'_>) -> bool {
    window
        .array::<2>(SUPERBLOCK_AT + 0x38)
        .is_ok_and(|magic| le16(&magic, 0) == MAGIC)
}

impl<'a> Ext<'a> {
    /// Opens the file system in `window`, as far as it was written back.
    ///
    /// # Errors
    /// It is damaged, or has an unknown feature.
    pub fn open(window: Window<'a>) -> io::Result<Self> {
        let superblock = &window.array::<SUPERBLOCK_BYTES>(SUPERBLOCK_AT)?;
        let (incompatible, compatible_to_read) = (le32(superblock, 0x60), le32(superblock, 0x64));
        let unknown = incompatible & !KNOWN;
        if unknown != 0 {
            return Err(damaged(format!(
                "the file system has unsupported features: {unknown:#x}"
            )));
        }
        let shift = le32(superblock, 0x18);
        let block = 1024u64.checked_shl(shift).filter(|_| shift <= 6);
        let block = block.ok_or_else(|| {
            damaged(format!(
                "the file system has an unsupported block size of 2^{shift} KiB"
            ))
        })?;
        let (inodes_a_group, blocks_a_group) = (le32(superblock, 0x28), le32(superblock, 0x20));
        let inode_bytes = if le32(superblock, 0x4c) == 0 {
            128
        } else {
            le16(superblock, 0x58)
        };
        let descriptor_bytes = if incompatible & WIDE == 0 {
            32
        } else {
            le16(superblock, 0xfe)
        };
        if inodes_a_group == 0 || blocks_a_group == 0 || inode_bytes < 128 || descriptor_bytes < 32 {
            return Err(damaged("the superblock has invalid sizes"));
        }
        let first_apart = if incompatible & META_BG == 0 {
            u32::MAX
        } else {
            le32(superblock, 0x104)
        };
        Ok(Self {
            window,
            block,
            first_block: le32(superblock, 0x14).into(),
            groups: Groups {
                descriptor_bytes: descriptor_bytes.into(),
                first_apart: first_apart.into(),
                blocks: blocks_a_group.into(),
                few_superblocks: compatible_to_read & 1 != 0,
            },
            inodes_a_group,
            inode_bytes: inode_bytes.into(),
            journal: (incompatible & NEEDS_RECOVERY != 0).then(|| le32(superblock, 0xe0)),
            copied: BTreeMap::new(),
        })
    }

    /// The file of the journal, if it has newer content than the blocks.
    ///
    /// # Errors
    /// It is damaged.
    pub fn journal(&self) -> io::Result<Option<Inode>> {
        self.journal.map(|number| self.inode(number)).transpose()
    }

    /// From now on these blocks are read from elsewhere.
    pub fn redirect(&mut self, copied: BTreeMap<u64, Copied>) {
        self.copied = copied;
    }

    /// Fills `out` with what is in the blocks from `at` on.
    pub fn read_blocks(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        let place = at
            .checked_mul(self.block)
            .ok_or_else(|| damaged("a block number is beyond the end of the file system"))?;
        self.window.read_at(out, place)?;
        let count = (out.len() as u64).div_ceil(self.block);
        let step = usize::try_from(self.block).expect("a block is at most 64 KiB");
        for (block, copied) in self.copied.range(at..at + count) {
            let from = usize::try_from(block - at).expect("within what is read") * step;
            let end = out.len().min(from + step);
            let part = &mut out[from..end];
            self.window.read_at(part, copied.at.saturating_mul(self.block))?;
            if let (Some(first_bytes), Some(start)) = (copied.first_bytes, part.first_chunk_mut()) {
                *start = first_bytes;
            }
        }
        Ok(())
    }

    /// One whole block.
    pub fn read_block(&self, at: u64) -> io::Result<Vec<u8>> {
        let mut block = vec![0; usize::try_from(self.block).expect("a block is at most 64 KiB")];
        self.read_blocks(&mut block, at)?;
        Ok(block)
    }

    /// `len` bytes at byte `at` of block `block`, which may be in a later one.
    fn read_within(&self, block: u64, at: u64, len: u64) -> io::Result<Vec<u8>> {
        let found = self.read_block(block.saturating_add(at / self.block))?;
        let from = usize::try_from(at % self.block).expect("within a block");
        let bytes = usize::try_from(len)
            .ok()
            .and_then(|len| found.get(from..)?.get(..len));
        bytes
            .map(<[u8]>::to_vec)
            .ok_or_else(|| damaged("a record crosses a block boundary"))
    }

    fn inode(&self, number: u32) -> io::Result<Inode> {
        let index = number
            .checked_sub(1)
            .ok_or_else(|| damaged("invalid inode number 0"))?;
        let group = u64::from(index / self.inodes_a_group);
        let (block, at) = self.groups.descriptor(group, self.block, self.first_block);
        let descriptor = self.read_within(block, at, self.groups.descriptor_bytes)?;
        let table = u64::from(le32(&descriptor, 8)) | u64::from(le32(&descriptor, 0x28)) << 32;
        let at = u64::from(index % self.inodes_a_group) * self.inode_bytes;
        let inode = self.read_within(table, at, self.inode_bytes)?;
        Ok(Inode {
            mode: le16(&inode, 0),
            flags: le32(&inode, 32),
            bytes: u64::from(le32(&inode, 4)) | u64::from(le32(&inode, 108)) << 32,
            map: *inode[MAP_AT..]
                .first_chunk()
                .expect("an inode has 128 bytes at least"),
        })
    }

    /// Returns the location of the data from block `from` of the file on.
    pub fn run(&self, inode: &Inode, from: u64) -> io::Result<Run> {
        if inode.flags & (INLINE | ENCRYPTED) != 0 {
            return Err(damaged(
                "a file is encrypted or has inline data, which is not supported",
            ));
        }
        if inode.flags & EXTENTS == 0 {
            return self.listed(&inode.map, from);
        }
        let mut node = inode.map.to_vec();
        let (mut depth_max, mut end) = (EXTENT_DEPTH_MAX, u64::from(u32::MAX) + 1);
        loop {
            let (count, depth) = (usize::from(le16(&node, 2)), le16(&node, 6));
            if le16(&node, 0) != EXTENT_MAGIC || depth > depth_max {
                return Err(damaged("a file's extent tree is damaged"));
            }
            let entries: Vec<&[u8]> = node[EXTENT_BYTES..]
                .chunks_exact(EXTENT_BYTES)
                .take(count)
                .collect();
            let begins = |entry: &&[u8]| u64::from(le32(entry, 0));
            let after = entries.partition_point(|entry| begins(entry) <= from);
            end = entries.get(after).map_or(end, begins).max(from + 1);
            let hole = Run {
                at: None,
                count: end - from,
            };
            let Some(entry) = after.checked_sub(1).map(|at| entries[at]) else {
                return Ok(hole);
            };
            if depth == 0 {
                let (told, skipped) = (u64::from(le16(entry, 4)), from - begins(&entry));
                let unwritten = told > EXTENT_WRITTEN_MAX;
                let len = if unwritten {
                    told - EXTENT_WRITTEN_MAX
                } else {
                    told
                };
                let at = u64::from(le32(entry, 8)) | u64::from(le16(entry, 6)) << 32;
                return Ok(match len.checked_sub(skipped) {
                    None | Some(0) => hole,
                    Some(count) => Run {
                        at: (!unwritten).then_some(at + skipped),
                        count,
                    },
                });
            }
            let child = u64::from(le32(entry, 4)) | u64::from(le16(entry, 8)) << 32;
            (node, depth_max) = (self.read_block(child)?, depth - 1);
        }
    }

    /// As [`Self::run`], for a file without extents.
    fn listed(&self, map: &[u8], from: u64) -> io::Result<Run> {
        let a_block = self.block / 4;
        let (mut list, mut index, mut levels) = (map.to_vec(), from, 0);
        if let Some(mut beyond) = from.checked_sub(DIRECT) {
            let mut covered = a_block;
            levels = 1;
            while beyond >= covered {
                beyond -= covered;
                covered *= a_block;
                levels += 1;
                if levels > 3 {
                    return Err(damaged("a file is too large for its block map"));
                }
            }
            index = beyond;
            list = map[usize::try_from((DIRECT + levels - 1) * 4).expect("15 numbers")..].to_vec();
        }
        let number = |list: &[u8], index: u64| usize::try_from(index * 4).map_or(0, |at| le32(list, at));
        let mut at = number(&list, if levels == 0 { index } else { 0 });
        while levels > 0 && at != 0 {
            list = self.read_block(at.into())?;
            levels -= 1;
            let covered = a_block.pow(u32::try_from(levels).expect("three levels"));
            let here = index / covered;
            (at, index) = (
                number(&list, here),
                if levels == 0 { here } else { index % covered },
            );
        }
        if at == 0 {
            return Ok(Run { at: None, count: 1 });
        }
        // The following blocks of the same list are read with it.
        let last = if from < DIRECT { DIRECT } else { a_block };
        let follows = |count: &u64| {
            index + count < last && u64::from(number(&list, index + count)) == u64::from(at) + count
        };
        let count = 1 + (1..last).take_while(follows).count() as u64;
        Ok(Run {
            at: Some(at.into()),
            count,
        })
    }

    /// The content of a file, folder or link of at most `max` bytes.
    fn content(&self, inode: &Inode, max: u64) -> io::Result<Vec<u8>> {
        if inode.bytes > max {
            return Err(damaged(format!(
                "the file has {} bytes, at most {max} are allowed",
                inode.bytes
            )));
        }
        let mut content = vec![0; usize::try_from(inode.bytes).map_err(io::Error::other)?];
        let mut done = 0;
        while done < inode.bytes {
            let run = self.run(inode, done / self.block)?;
            let end = inode
                .bytes
                .min(done.saturating_add(run.count.saturating_mul(self.block)));
            let within = |byte: u64| usize::try_from(byte).expect("its size fits memory");
            if let Some(at) = run.at {
                self.read_blocks(&mut content[within(done)..within(end)], at)?;
            }
            done = end;
        }
        Ok(content)
    }

    /// The names in a folder with their inodes.
    fn entries(&self, folder: &Inode) -> io::Result<Vec<(Vec<u8>, u32)>> {
        let content = self.content(folder, FOLDER_BYTES_MAX)?;
        let mut entries = Vec::new();
        for block in content.chunks(usize::try_from(self.block).expect("a block is at most 64 KiB")) {
            let mut left = block;
            while left.len() >= 8 {
                let (inode, len, name) = (le32(left, 0), usize::from(le16(left, 4)), usize::from(left[6]));
                // 64 KiB does not fit into the field.
                let len = if len == 0 || len == 0xffff {
                    left.len()
                } else {
                    len
                };
                if len < 8 || len > left.len() {
                    return Err(damaged("a folder is damaged"));
                }
                if let Some(name) = left[8..len].get(..name).filter(|_| inode != 0) {
                    entries.push((name.to_vec(), inode));
                }
                left = &left[len..];
            }
        }
        Ok(entries)
    }

    /// Finds `path`, following links. `None`: it does not exist.
    pub fn find(&self, path: &str) -> io::Result<Option<Inode>> {
        let parts = |path: &[u8]| -> Vec<Vec<u8>> {
            path.split(|byte| *byte == b'/')
                .rev()
                .map(<[u8]>::to_vec)
                .collect()
        };
        let (mut left, mut links) = (parts(path.as_bytes()), 0);
        let mut way = vec![self.inode(ROOT)?];
        while let Some(name) = left.pop() {
            if name.is_empty() || name == b"." {
                continue;
            }
            if name == b".." {
                way.truncate((way.len() - 1).max(1));
                continue;
            }
            let folder = way.last().filter(|inode| inode.is_folder());
            let Some(folder) = folder else { return Ok(None) };
            let entries = self.entries(folder)?;
            let Some((_, number)) = entries.into_iter().find(|entry| entry.0 == name) else {
                return Ok(None);
            };
            let inode = self.inode(number)?;
            if !inode.is_link() {
                way.push(inode);
                continue;
            }
            links += 1;
            if links > LINKS_MAX {
                return Err(damaged("too many levels of symbolic links"));
            }
            let target = self.target(&inode)?;
            if target.starts_with(b"/") {
                way.truncate(1);
            }
            left.extend(parts(&target));
        }
        Ok(way.pop())
    }

    fn target(&self, link: &Inode) -> io::Result<Vec<u8>> {
        match usize::try_from(link.bytes) {
            Ok(short) if short < MAP_BYTES && link.flags & EXTENTS == 0 => Ok(link.map[..short].to_vec()),
            _ => self.content(link, LINK_BYTES_MAX),
        }
    }

    /// The content of the file at `path`, at most `max` bytes. `None`: there is no file.
    pub fn read(&self, path: &str, max: u64) -> io::Result<Option<Vec<u8>>> {
        let file = self.find(path)?.filter(Inode::is_file);
        file.map(|file| self.content(&file, max)).transpose()
    }

    /// The names in the folder at `path`; empty if there is no folder.
    pub fn names(&self, path: &str) -> io::Result<Vec<String>> {
        let Some(folder) = self.find(path)?.filter(Inode::is_folder) else {
            return Ok(Vec::new());
        };
        let names = self.entries(&folder)?.into_iter();
        Ok(names
            .filter_map(|(name, _)| String::from_utf8(name).ok())
            .collect())
    }
}

impl Groups {
    /// The block that contains a group's descriptor, and the offset in it.
    fn descriptor(&self, group: u64, block: u64, first_block: u64) -> (u64, u64) {
        let a_block = (block / self.descriptor_bytes).max(1);
        let (list, at) = (group / a_block, group % a_block * self.descriptor_bytes);
        if list < self.first_apart {
            return (first_block + 1 + list, at);
        }
        let group = list * a_block;
        let behind = u64::from(self.has_superblock(group));
        (
            group
                .saturating_mul(self.blocks)
                .saturating_add(first_block + behind),
            at,
        )
    }

    fn has_superblock(&self, group: u64) -> bool {
        let is_power = |of: u64| {
            std::iter::successors(Some(of), |power| power.checked_mul(of))
                .take_while(|power| *power <= group)
                .any(|power| power == group)
        };
        !self.few_superblocks || group <= 1 || [3, 5, 7].into_iter().any(is_power)
    }
}
