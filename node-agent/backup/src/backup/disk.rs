//! Backs up one disk: several threads hash, compress and encrypt its pieces, which are then added to the trees in order.

use std::collections::VecDeque;
use std::rc::Rc;

use drover_proto::ApiError;
use drover_proto::v1::BackupDisk;

use super::earlier::Trees;
use super::trees::{TreeBuilder, is_increment};
use crate::format::id::Id;
use crate::format::pack::BlobKind;
use crate::format::seal::{Cipher, SealedBlob};
use crate::layout::Level;
use crate::tasks::Task;
use crate::writer::Writer;

/// Bytes per task, unless a block is larger. The segment size is a multiple of it.
const TASK_BYTES: u64 = 512 << 10;
/// Limits on queued pieces. While a piece is queued, its segment's trees are prefetched from earlier snapshots.
const PENDING_BYTES_MAX: usize = 16 << 20;
const PENDING_PIECES_MAX: usize = 256;

enum Block {
    Zero,
    /// The blob is already in an earlier snapshot.
    Known(Id),
    New(SealedBlob),
}

enum Content {
    Data { blocks: Task<Vec<Block>>, bytes: usize },
    Zeros { end: u64 },
}

struct Piece {
    offset: u64,
    marked: bool,
    content: Content,
}

pub struct DiskWriter {
    description: BackupDisk,
    builder: TreeBuilder,
    trees: Rc<Trees>,
    cipher: Cipher,
    pending: VecDeque<Piece>,
    pending_bytes: usize,
}

impl DiskWriter {
    pub fn new(description: BackupDisk, builder: TreeBuilder, trees: Rc<Trees>, cipher: Cipher) -> Self {
        Self {
            description,
            builder,
            trees,
            cipher,
            pending: VecDeque::new(),
            pending_bytes: 0,
        }
    }

    pub fn add_data(
        &mut self,
        writer: &mut Writer,
        mut offset: u64,
        mut data: &[u8],
        marked: bool,
    ) -> Result<(), ApiError> {
        let block_bytes = self.builder.geometry.span(Level::Block);
        let task_bytes = TASK_BYTES.max(block_bytes);
        while !data.is_empty() {
            let bytes = data.len().min((task_bytes - offset % task_bytes) as usize);
            let earlier = [
                self.builder.base.blocks(offset)?,
                self.builder.checkpoint.blocks(offset)?,
            ];
            let (cipher, copy) = (self.cipher.clone(), data[..bytes].to_vec());
            let blocks = self.trees.computing.spawn(move || {
                let known: Vec<_> = earlier
                    .iter()
                    .flatten()
                    .map(Task::wait)
                    .collect::<Result<_, _>>()?;
                let blocks = copy.chunks(block_bytes as usize);
                blocks.map(|block| examine(block, &known, &cipher)).collect()
            });
            self.pending_bytes += bytes;
            self.queue(writer, offset, marked, Content::Data { blocks, bytes })?;
            (offset, data) = (offset + bytes as u64, &data[bytes..]);
        }
        Ok(())
    }

    pub fn add_zeros(
        &mut self,
        writer: &mut Writer,
        offset: u64,
        length: u64,
        marked: bool,
    ) -> Result<(), ApiError> {
        let end = offset + length;
        for edge in [offset, end] {
            if is_increment(self.builder.extent) && self.builder.geometry.start(Level::Segment, edge) != edge
            {
                self.builder.base.blocks(edge)?;
            }
        }
        self.queue(writer, offset, marked, Content::Zeros { end })
    }

    fn queue(
        &mut self,
        writer: &mut Writer,
        offset: u64,
        marked: bool,
        content: Content,
    ) -> Result<(), ApiError> {
        self.pending.push_back(Piece {
            offset,
            marked,
            content,
        });
        self.build_pending(writer, PENDING_PIECES_MAX)
    }

    fn build_pending(&mut self, writer: &mut Writer, left: usize) -> Result<(), ApiError> {
        while (self.pending.len() > left || self.pending_bytes > PENDING_BYTES_MAX)
            && let Some(piece) = self.pending.pop_front()
        {
            self.builder.skip_to(writer, piece.offset)?;
            match piece.content {
                Content::Zeros { end } => self.builder.add_zeros(writer, end, piece.marked)?,
                Content::Data { blocks, bytes } => {
                    self.pending_bytes -= bytes;
                    for block in blocks.wait()? {
                        self.build_block(writer, block, piece.marked)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn build_block(&mut self, writer: &mut Writer, block: &Block, marked: bool) -> Result<(), ApiError> {
        let builder = &mut self.builder;
        match block {
            Block::Zero => {
                let end = builder.offset + builder.geometry.length(Level::Block, builder.offset);
                builder.add_zeros(writer, end, marked)
            }
            Block::Known(id) => builder.add_block(writer, *id, marked),
            Block::New(blob) => {
                writer.add_sealed(BlobKind::Data, blob)?;
                builder.add_block(writer, blob.id, marked)
            }
        }
    }

    /// Stores a tree for the data received so far.
    pub fn store(&mut self, writer: &mut Writer) -> Result<(BackupDisk, Id), ApiError> {
        self.build_pending(writer, 0)?;
        self.description.untracked_blocks = self.builder.untracked_blocks;
        Ok((self.description.clone(), self.builder.store(writer)?))
    }

    /// Stores the tree of the whole disk.
    pub fn finish(mut self, writer: &mut Writer) -> Result<(BackupDisk, Id), ApiError> {
        self.build_pending(writer, 0)?;
        self.builder.skip_to(writer, self.description.size_bytes)?;
        self.store(writer)
    }
}

fn examine(block: &[u8], known: &[&Vec<Id>], cipher: &Cipher) -> Result<Block, ApiError> {
    static ZEROS: [u8; 4096] = [0; 4096];
    if block
        .chunks(ZEROS.len())
        .all(|chunk| *chunk == ZEROS[..chunk.len()])
    {
        return Ok(Block::Zero);
    }
    let id = Id::of(block);
    if known.iter().any(|blocks| blocks.contains(&id)) {
        return Ok(Block::Known(id));
    }
    cipher.seal_blob(id, block).map(Block::New)
}
