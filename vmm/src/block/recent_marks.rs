//! The blocks of a disk that were changed since its sets were last brought up to date.
//!
//! Marking takes no lock and allocates nothing, and for a block that is marked already it only reads. A second level of bits
//! says which words have marks, so collecting them in a blackout does not scan the whole bitmap.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use drover_backup_protocol::block_bytes;
use drover_backup_protocol::tracking::{WORD_BLOCKS, words_of};

/// Words that share one word of the second level.
const GROUP_WORDS: usize = 64;
/// Groups in a chunk, which has 32 KiB and covers 16 GiB of a disk with the smallest blocks.
const CHUNK_GROUPS: usize = 64;
const CHUNK_WORDS: usize = CHUNK_GROUPS * GROUP_WORDS;
/// Enough for the 2^24 blocks of any disk.
const CHUNKS: usize = 64;
const BLOCKS_MAX: u64 = (CHUNKS * CHUNK_WORDS) as u64 * WORD_BLOCKS;

struct Chunk {
    words: Vec<AtomicU64>,
    /// A bit for each word that may have marks. It is set after the word, and cleared before it.
    groups: Vec<AtomicU64>,
}

impl Chunk {
    fn new() -> Self {
        let zeros = |count: usize| (0..count).map(|_| AtomicU64::new(0)).collect();
        Self {
            words: zeros(CHUNK_WORDS),
            groups: zeros(CHUNK_GROUPS),
        }
    }
}

/// A bitmap that many threads mark.
#[derive(Default)]
pub(super) struct RecentMarks {
    /// The binary logarithm of the block size. 0: nothing is marked.
    block_shift: AtomicU32,
    /// Allocated when the disk is first tracked, as far as its size requires.
    chunks: OnceLock<Vec<OnceLock<Chunk>>>,
}

impl RecentMarks {
    /// Begins to mark the changes in the first `disk_bytes`, in the blocks of a disk of that size.
    pub(super) fn start(&self, disk_bytes: u64) {
        let chunks = (self.chunks).get_or_init(|| (0..CHUNKS).map(|_| OnceLock::new()).collect());
        let block = block_bytes(disk_bytes);
        let needed = disk_bytes.div_ceil(block * WORD_BLOCKS * CHUNK_WORDS as u64);
        for chunk in chunks.iter().take(needed as usize) {
            chunk.get_or_init(Chunk::new);
        }
        self.block_shift.store(block.ilog2(), Ordering::SeqCst);
    }

    /// Ends the marking.
    pub(super) fn stop(&self) {
        self.block_shift.store(0, Ordering::SeqCst);
    }

    /// Whether changes are marked.
    pub(super) fn is_started(&self) -> bool {
        self.block_shift.load(Ordering::SeqCst) != 0
    }

    fn chunk(&self, number: usize) -> Option<&Chunk> {
        self.chunks.get()?.get(number)?.get()
    }

    /// Marks the blocks of `len` bytes at offset `at`.
    pub(super) fn mark(&self, at: u64, len: u64) {
        let shift = self.block_shift.load(Ordering::SeqCst);
        if shift == 0 || len == 0 {
            return;
        }
        let end = (at.saturating_add(len - 1) >> shift) + 1;
        for (index, bits) in words_of((at >> shift)..end.min(BLOCKS_MAX)) {
            // Beyond the chunks the disk has grown, and the sets get that whole range.
            let Some(chunk) = self.chunk(index / CHUNK_WORDS) else {
                return;
            };
            let index = index % CHUNK_WORDS;
            let word = &chunk.words[index];
            if (word.load(Ordering::SeqCst) & bits) != bits && word.fetch_or(bits, Ordering::SeqCst) == 0 {
                chunk.groups[index / GROUP_WORDS].fetch_or(1 << (index % GROUP_WORDS), Ordering::SeqCst);
            }
        }
    }

    /// Removes and returns the words with marks. A mark that is being made may be left for the next call.
    pub(super) fn take(&self) -> Vec<(usize, u64)> {
        let mut taken = Vec::new();
        for (number, chunk) in (0..CHUNKS).map_while(|number| Some((number, self.chunk(number)?))) {
            for (group, members) in chunk.groups.iter().enumerate() {
                if members.load(Ordering::SeqCst) == 0 {
                    continue;
                }
                let mut members = members.swap(0, Ordering::SeqCst);
                while members != 0 {
                    let index = group * GROUP_WORDS + members.trailing_zeros() as usize;
                    members &= members - 1;
                    taken.push((
                        number * CHUNK_WORDS + index,
                        chunk.words[index].swap(0, Ordering::SeqCst),
                    ));
                }
            }
        }
        if drover_failpoints::seeded_bug("changed-block-lost") {
            taken.pop();
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    const BLOCK: u64 = 64 << 10;

    #[test]
    fn a_disk_that_is_not_tracked_has_no_bitmap() {
        let marks = RecentMarks::default();
        marks.mark(0, 1 << 30);
        assert!(marks.take().is_empty() && marks.chunks.get().is_none());
    }

    #[test]
    fn the_last_block_of_the_largest_disks_is_marked() {
        for disk_bytes in [1 << 40, 64 << 40] {
            let marks = RecentMarks::default();
            marks.start(disk_bytes);
            marks.mark(disk_bytes - 1, u64::MAX);
            assert_eq!(marks.take(), [((1 << 18) - 1, 1 << 63)]);
            assert!(marks.take().is_empty());
        }
    }

    #[test]
    fn no_mark_is_lost_while_marks_are_taken() {
        const BLOCKS: u64 = 1 << 16;
        let (marks, mut words) = (RecentMarks::default(), vec![0; (BLOCKS / WORD_BLOCKS) as usize]);
        marks.start(BLOCKS * BLOCK);
        let marks = &marks;
        let mut collect = || {
            marks
                .take()
                .into_iter()
                .for_each(|(index, bits)| words[index] |= bits)
        };
        thread::scope(|scope| {
            let write = |first: u64| {
                scope.spawn(move || {
                    (first..BLOCKS)
                        .step_by(2)
                        .for_each(|block| marks.mark(block * BLOCK, 1))
                })
            };
            let writers = [write(0), write(1)];
            while !writers.iter().all(|writer| writer.is_finished()) {
                collect();
            }
        });
        collect();
        assert!(words.iter().all(|word| *word == u64::MAX));
    }
}
