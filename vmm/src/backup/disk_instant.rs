//! One disk as it was at a backup's instant: copy-before-write into the scratch file.
//!
//! **A block that is still to be sent does not change before it is in the set `preserved`, or the backup is stopped.** So the
//! guest's threads and the sender read the disk without a lock, and check afterwards: if the block is still not in the set,
//! they have read its content of the instant. Otherwise they drop what they have read. No write waits for the sender, its
//! socket or another write, and the mutex is never held during IO.
//!
//! The sender holds no [`IoPermit`](crate::run::gate::IoPermit), because a migration would wait for its read. Instead a read
//! counts only if the devices' gate was open before it and after it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use drover_backup_protocol::stream::DiskHeader;
use drover_backup_protocol::tracking::ChangedBlocks;
use drover_proto::v1::AuditSlice;
use drover_proto::{ApiError, Code};

use super::scratch::Scratch;
use super::stop::{Stop, interrupted};
use crate::block::disk::{ChangeObserver, Disk};
use crate::run::gate::IoGate;
use crate::snapshot::format::is_zero;

/// Most bytes of one read, unless a block is larger.
const CHUNK_BYTES: u64 = 1 << 20;
/// Time limit for queueing one chunk, for which a request of the guest waits.
const SCRATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// What the disks of one backup share.
#[derive(Clone)]
pub(super) struct Shared {
    pub stop: Arc<Stop>,
    pub scratch: Arc<Scratch>,
    pub gate: Arc<IoGate>,
}

struct State {
    /// The sender needs no block before this one from the disk.
    sent: u64,
    /// Blocks that may have changed since the instant. Those without an entry in `offsets` were zero.
    preserved: ChangedBlocks,
    /// Offsets in the scratch file, by block.
    offsets: BTreeMap<u64, u64>,
}

/// A disk at the instant. Its blocks are taken once, in ascending order.
pub(crate) struct DiskInstant {
    pub(super) header: DiskHeader,
    /// The blocks that have changed since the base. Empty if that is unknown.
    pub(super) marked: ChangedBlocks,
    /// The part of the disk whose other blocks are sent too.
    pub(super) unmarked_part: AuditSlice,
    disk: Arc<Disk>,
    shared: Shared,
    state: Mutex<State>,
}

impl DiskInstant {
    /// It has to observe the disk from the instant on.
    pub(super) fn new(
        disk: Arc<Disk>,
        header: DiskHeader,
        marked: ChangedBlocks,
        unmarked_part: AuditSlice,
        shared: Shared,
    ) -> Self {
        Self {
            state: Mutex::new(State {
                sent: 0,
                preserved: ChangedBlocks::new(header.size_bytes),
                offsets: BTreeMap::new(),
            }),
            header,
            marked,
            unmarked_part,
            disk,
            shared,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of this lock panics")
    }

    pub(super) fn block_bytes(&self) -> u64 {
        self.marked.block_bytes()
    }

    /// The number of blocks.
    fn blocks(&self) -> u64 {
        self.header.size_bytes.div_ceil(self.block_bytes())
    }

    /// The most blocks of one read.
    pub(super) fn chunk_blocks(&self) -> u64 {
        CHUNK_BYTES.div_ceil(self.block_bytes())
    }

    /// The offset and length of `blocks`, in bytes.
    pub(super) fn place(&self, blocks: &Range<u64>) -> (u64, u64) {
        let offset = |block: u64| (block * self.block_bytes()).min(self.header.size_bytes);
        (offset(blocks.start), offset(blocks.end) - offset(blocks.start))
    }

    fn check_readable(&self) -> Result<(), ApiError> {
        self.shared.stop.check()?;
        if !self.shared.gate.admits_requests() {
            return Err(interrupted("the VM's lease has expired"));
        }
        Ok(())
    }

    /// Reads the current content of `blocks` into `buffer`.
    fn read(&self, blocks: &Range<u64>, buffer: &mut Vec<u8>) -> Result<(), ApiError> {
        let (at, len) = self.place(blocks);
        buffer.resize(len as usize, 0);
        self.check_readable()?;
        self.disk.read_at(buffer, at).map_err(|error| {
            let path = self.disk.path().display();
            let message = format!("disk {path} cannot be read at offset {at} for its backup: {error}");
            ApiError::new(Code::DiskUnusable, message)
        })?;
        self.check_readable()
    }

    /// The blocks at the start of `blocks` that are now in a hole.
    fn find_hole(&self, blocks: &Range<u64>) -> Result<Range<u64>, ApiError> {
        let (at, len) = self.place(blocks);
        self.check_readable()?;
        let hole_bytes = self.disk.hole_length(at);
        self.check_readable()?;
        if hole_bytes >= len {
            return Ok(blocks.clone());
        }
        Ok(blocks.start..blocks.start + hole_bytes / self.block_bytes())
    }

    /// Takes the blocks at the start of `blocks` that are known to have been zero without a read. There may be none.
    pub(super) fn take_hole(&self, blocks: &Range<u64>) -> Result<Range<u64>, ApiError> {
        let hole = self.find_hole(blocks)?;
        let mut state = self.state();
        let discarded = state.offsets.range(hole.clone()).next();
        let end = discarded.map_or(hole.end, |(block, _)| *block);
        state.sent = end;
        Ok(hole.start..end)
    }

    /// Takes the content that `blocks` had at the instant.
    pub(super) fn take_data(&self, blocks: &Range<u64>, buffer: &mut Vec<u8>) -> Result<(), ApiError> {
        self.read(blocks, buffer)?;
        let mut changed = Vec::new();
        let mut state = self.state();
        state.sent = blocks.end;
        for (block, content) in blocks.clone().zip(buffer.chunks_mut(self.block_bytes() as usize)) {
            if state.preserved.contains(block) {
                changed.push((state.offsets.remove(&block), content));
            }
        }
        drop(state);
        for (offset, content) in changed {
            match offset {
                Some(offset) => self.shared.scratch.take(offset, content)?,
                None => content.fill(0),
            }
        }
        Ok(())
    }

    /// Whether the block's only copy is on the disk, and is still to be sent.
    fn is_needed(&self, state: &State, block: u64) -> bool {
        let is_in_stream =
            self.marked.contains(block) || self.unmarked_part.contains(block * self.block_bytes());
        is_in_stream && block >= state.sent && !state.preserved.contains(block)
    }

    /// The first needed blocks within `blocks`, at most a chunk.
    fn next_needed(&self, blocks: Range<u64>) -> Option<Range<u64>> {
        let state = self.state();
        let start =
            (blocks.start.max(state.sent)..blocks.end).find(|block| self.is_needed(&state, *block))?;
        let limit = blocks.end.min(start + self.chunk_blocks());
        let end = (start..limit).find(|block| !self.is_needed(&state, *block));
        Some(start..end.unwrap_or(limit))
    }

    fn preserve(&self, at: u64, len: u64) -> Result<(), ApiError> {
        let end = self
            .blocks()
            .min(at.saturating_add(len).div_ceil(self.block_bytes()));
        let (mut next, mut buffer) = (at / self.block_bytes(), Vec::new());
        while let Some(needed) = self.next_needed(next..end) {
            // On Ceph, the search for a hole takes longer than a short read.
            if end - needed.start > self.chunk_blocks() {
                let hole = self.find_hole(&(needed.start..end))?;
                if !hole.is_empty() {
                    let (at, len) = self.place(&hole);
                    self.state().preserved.mark(at, len);
                    next = hole.end;
                    continue;
                }
            }
            self.preserve_chunk(&needed, &mut buffer)?;
            next = needed.end;
        }
        Ok(())
    }

    fn preserve_chunk(&self, blocks: &Range<u64>, buffer: &mut Vec<u8>) -> Result<(), ApiError> {
        self.read(blocks, buffer)?;
        // A write must not wait here beyond the lease, after which another host may have the disk.
        let until = Instant::now() + SCRATCH_TIMEOUT.min(self.shared.gate.time_left());
        for (block, content) in blocks.clone().zip(buffer.chunks(self.block_bytes() as usize)) {
            let data = (!is_zero(content)).then(|| Arc::<[u8]>::from(content));
            if data.is_some() {
                self.shared.scratch.await_room(until)?;
            }
            let mut state = self.state();
            if self.is_needed(&state, block) {
                if let Some(data) = data {
                    state.offsets.insert(block, self.shared.scratch.put(data)?);
                }
                state.preserved.mark(block * self.block_bytes(), 1);
            }
        }
        Ok(())
    }
}

impl ChangeObserver for DiskInstant {
    fn before_change(&self, at: u64, len: u64) {
        if let Err(fault) = self.preserve(at, len) {
            self.shared.stop.set(fault);
        }
    }
}
