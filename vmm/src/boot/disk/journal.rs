//! The journal of an ext3 or ext4 file system: finds the blocks that have newer content in the journal.
//!
//! A killed guest has not written back its metadata, perhaps not even that of a kernel it has just installed. Its own
//! kernel replays the journal when it mounts the file system; here nothing is written, and reads are redirected to
//! the journal instead. Source: Linux, Documentation/filesystems/ext4/journal.rst.
//!
//! ```text
//!   superblock ─► descriptor, copies… ─► revocations ─► commit ─► descriptor, … ─► (older content, or nothing)
//!                 └──────── one transaction: valid only with its commit ┘
//! ```
//!
//! The log is a ring. A revoked block has been reused since then: copies up to that transaction are ignored.
//! Checksums are not verified: a commit is written only after everything before it is on the storage. Fast commits,
//! which follow the ring, are ignored.

use std::collections::BTreeMap;
use std::io;

use super::ext::{Copied, Ext, Inode, Run};
use crate::block::storage::damaged;

const MAGIC: u32 = 0xc03b_3998;
const HEADER_BYTES: usize = 12;

const DESCRIPTOR: u32 = 1;
const COMMIT: u32 = 2;
const SUPERBLOCKS: [u32; 2] = [3, 4];
const REVOCATIONS: u32 = 5;

const WIDE: u32 = 0x2;
const CHECKSUM_2: u32 = 0x8;
const CHECKSUM_3: u32 = 0x10;
const FAST_COMMITS: u32 = 0x20;
const FAST_COMMIT_BLOCKS: u32 = 256;

const ESCAPED: u32 = 0x1;
const SAME_UUID: u32 = 0x2;
const LAST_TAG: u32 = 0x8;
const UUID_BYTES: usize = 16;

fn be32(bytes: &[u8], at: usize) -> u32 {
    let found = bytes.get(at..).and_then(|bytes| bytes.first_chunk());
    u32::from_be_bytes(found.copied().unwrap_or_default())
}

/// The type of a journal block, if it belongs to this transaction.
fn kind(block: &[u8], sequence: u32) -> Option<u32> {
    (be32(block, 0) == MAGIC && be32(block, 8) == sequence).then(|| be32(block, 4))
}

/// Returns `ext` with its journal applied. A damaged one is ignored: other boot loaders never see more than what was
/// written back.
pub fn applied(mut ext: Ext<'_>) -> Ext<'_> {
    let copied = ext.journal().and_then(|inode| match inode {
        Some(inode) => replay(&ext, &inode),
        None => Ok(BTreeMap::new()),
    });
    match copied {
        Ok(copied) => ext.redirect(copied),
        Err(error) => tracing::warn!(%error, "the journal of a file system is ignored"),
    }
    ext
}

/// Returns the blocks that have newer content in the journal, whose file is `inode`.
fn replay(ext: &Ext<'_>, inode: &Inode) -> io::Result<BTreeMap<u64, Copied>> {
    let mut log = Log::open(ext, inode)?;
    let (mut copies, mut revoked) = (Vec::new(), BTreeMap::new());
    while let Some(transaction) = log.transaction()? {
        copies.extend(
            transaction
                .copies
                .into_iter()
                .map(|copy| (transaction.number, copy)),
        );
        revoked.extend(
            transaction
                .revoked
                .into_iter()
                .map(|block| (block, transaction.number)),
        );
    }
    // Later copies replace earlier ones.
    let counts =
        |(number, (block, _)): &(u64, (u64, Copied))| revoked.get(block).is_none_or(|since| since < number);
    Ok(copies.into_iter().filter(counts).map(|(_, copy)| copy).collect())
}

/// The format of the log.
#[derive(Clone, Copy)]
struct Form {
    features: u32,
}

impl Form {
    fn has(self, feature: u32) -> bool {
        self.features & feature != 0
    }

    /// Size of a tag without what follows it.
    fn tag_bytes(self) -> usize {
        let narrow = if self.has(CHECKSUM_2) { 10 } else { 8 };
        match (self.has(CHECKSUM_3), self.has(WIDE)) {
            (true, _) => 16,
            (false, true) => narrow + 4,
            (false, false) => narrow,
        }
    }

    /// The blocks whose copies follow a descriptor, and whether they are escaped.
    fn tags(self, descriptor: &[u8]) -> Vec<(u64, bool)> {
        let mut tags = Vec::new();
        let mut left = &descriptor[HEADER_BYTES..];
        while left.len() >= self.tag_bytes() {
            // The older format has a 16-bit checksum in the upper half of the word.
            let flags = if self.has(CHECKSUM_3) {
                be32(left, 4)
            } else {
                be32(left, 4) & 0xffff
            };
            let upper = if self.has(WIDE) { be32(left, 8) } else { 0 };
            tags.push((
                u64::from(be32(left, 0)) | u64::from(upper) << 32,
                flags & ESCAPED != 0,
            ));
            let uuid = if flags & SAME_UUID == 0 { UUID_BYTES } else { 0 };
            left = left.get(self.tag_bytes() + uuid..).unwrap_or_default();
            if flags & LAST_TAG != 0 {
                break;
            }
        }
        tags
    }

    fn revoked(self, block: &[u8]) -> Vec<u64> {
        let end = usize::try_from(be32(block, HEADER_BYTES)).map_or(0, |end| end.min(block.len()));
        let list = block.get(HEADER_BYTES + 4..end).unwrap_or_default();
        if self.has(WIDE) {
            let wide = list.chunks_exact(8);
            return wide
                .map(|number| u64::from(be32(number, 0)) << 32 | u64::from(be32(number, 4)))
                .collect();
        }
        list.chunks_exact(4)
            .map(|number| be32(number, 0).into())
            .collect()
    }
}

#[derive(Default)]
struct Transaction {
    /// Counted from the first transaction in the log, since sequence numbers wrap around.
    number: u64,
    copies: Vec<(u64, Copied)>,
    revoked: Vec<u64>,
}

struct Log<'a> {
    ext: &'a Ext<'a>,
    inode: &'a Inode,
    form: Form,
    /// The ring: its first block, and the one after its last.
    ring: (u64, u64),
    /// The next block; none: the log is empty.
    next: Option<u64>,
    /// Location of the journal's blocks from this one on, as last looked up.
    known: (u64, Run),
    /// Number of blocks read: none is read twice.
    read: u64,
    sequence: u32,
    number: u64,
}

impl<'a> Log<'a> {
    fn open(ext: &'a Ext<'a>, inode: &'a Inode) -> io::Result<Self> {
        let at = ext.run(inode, 0)?.at;
        let superblock =
            ext.read_block(at.ok_or_else(|| damaged("the journal has an unallocated block"))?)?;
        if be32(&superblock, 0) != MAGIC || !SUPERBLOCKS.contains(&be32(&superblock, 4)) {
            return Err(damaged("the journal has no superblock"));
        }
        // The first form has no features.
        let features = if be32(&superblock, 4) == SUPERBLOCKS[0] {
            0
        } else {
            be32(&superblock, 40)
        };
        let form = Form { features };
        let fast = match be32(&superblock, 84) {
            _ if !form.has(FAST_COMMITS) => 0,
            0 => FAST_COMMIT_BLOCKS,
            told => told,
        };
        let blocks = u64::from(be32(&superblock, 16)).min(inode.bytes / ext.block);
        let ring = (
            u64::from(be32(&superblock, 20)),
            blocks.saturating_sub(fast.into()),
        );
        let start = u64::from(be32(&superblock, 28));
        if ring.0 == 0 || (start != 0 && !(ring.0..ring.1).contains(&start)) {
            return Err(damaged("the journal begins beyond its end"));
        }
        Ok(Self {
            ext,
            inode,
            form,
            ring,
            next: (start != 0).then_some(start),
            known: (0, Run { at: None, count: 0 }),
            read: 0,
            sequence: be32(&superblock, 24),
            number: 0,
        })
    }

    /// The location of the next block. `None`: the whole ring was read.
    fn step(&mut self) -> io::Result<Option<u64>> {
        let Some(next) = self.next.filter(|_| self.read < self.ring.1 - self.ring.0) else {
            return Ok(None);
        };
        self.read += 1;
        self.next = Some(if next + 1 == self.ring.1 {
            self.ring.0
        } else {
            next + 1
        });
        if !(self.known.0..self.known.0 + self.known.1.count).contains(&next) {
            self.known = (next, self.ext.run(self.inode, next)?);
        }
        let (from, run) = self.known;
        Ok(run.at.map(|at| at + (next - from)))
    }

    /// The next committed transaction.
    fn transaction(&mut self) -> io::Result<Option<Transaction>> {
        let mut transaction = Transaction {
            number: self.number,
            ..Transaction::default()
        };
        while let Some(at) = self.step()? {
            let block = self.ext.read_block(at)?;
            match kind(&block, self.sequence) {
                Some(DESCRIPTOR) => {
                    for (of, escaped) in self.form.tags(&block) {
                        let Some(at) = self.step()? else { return Ok(None) };
                        // A block that begins like one of the journal's own has these bytes cleared in it.
                        let first_bytes = escaped.then(|| MAGIC.to_be_bytes());
                        transaction.copies.push((of, Copied { at, first_bytes }));
                    }
                }
                Some(REVOCATIONS) => transaction.revoked.extend(self.form.revoked(&block)),
                Some(COMMIT) => {
                    self.sequence = self.sequence.wrapping_add(1);
                    self.number += 1;
                    return Ok(Some(transaction));
                }
                _ => return Ok(None),
            }
        }
        Ok(None)
    }
}
