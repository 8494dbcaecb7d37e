//! The pages that the VMM itself has written, as a bitmap with a summary. `vm-memory`'s own bitmap takes a locked
//! instruction for every word when it is fetched, also for the empty ones.
//!
//! **Why no mark is lost.** A writer sets the page's bit and then the summary's. A fetch clears the summary's bit and
//! then the page's. So a page's bit that a fetch leaves behind has its summary bit set once its writer returns.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use drover_migration::vm::PAGE_SIZE;
use vm_memory::bitmap::{Bitmap, NewBitmap, RefSlice, WithBitmapSlice};

/// One mark for each page of a mapping. Offsets beyond the mapping are ignored.
#[derive(Debug, Default)]
pub struct WriteMarks {
    pages: usize,
    words: Vec<AtomicU64>,
    /// One bit for each of `words` that may have a mark.
    summary: Vec<AtomicU64>,
}

impl WriteMarks {
    /// Clears the marks of the pages that `len` bytes from `offset` on touch.
    pub fn reset_addr_range(&self, offset: usize, len: usize) {
        self.for_words(offset, len, |at, bits| {
            self.words[at].fetch_and(!bits, SeqCst);
        });
    }

    /// Clears all marks, and passes them to `take` in words of 64 pages, each with the number of its first page.
    pub(super) fn drain(&self, mut take: impl FnMut(u64, u64)) {
        let summary = self.summary.iter().enumerate();
        for (index, entries) in summary.filter(|(_, entries)| entries.load(SeqCst) != 0) {
            let mut entries = entries.swap(0, SeqCst);
            while entries != 0 {
                let at = index * 64 + entries.trailing_zeros() as usize;
                take(at as u64 * 64, self.words[at].swap(0, SeqCst));
                entries &= entries - 1;
            }
        }
    }

    fn for_words(&self, offset: usize, len: usize, change: impl Fn(usize, u64)) {
        let end = offset.saturating_add(len).div_ceil(PAGE_SIZE).min(self.pages);
        let mut page = offset / PAGE_SIZE;
        while len > 0 && page < end {
            let count = (64 - page % 64).min(end - page);
            change(page / 64, (u64::MAX >> (64 - count)) << (page % 64));
            page += count;
        }
    }
}

impl<'a> WithBitmapSlice<'a> for WriteMarks {
    type S = RefSlice<'a, Self>;
}

impl Bitmap for WriteMarks {
    fn mark_dirty(&self, offset: usize, len: usize) {
        self.for_words(offset, len, |at, bits| {
            self.words[at].fetch_or(bits, SeqCst);
            let (entries, entry) = (&self.summary[at / 64], 1 << (at % 64));
            // Many threads share this cache line, so it is written only if necessary.
            if entries.load(SeqCst) & entry == 0 {
                entries.fetch_or(entry, SeqCst);
            }
        });
    }

    fn dirty_at(&self, offset: usize) -> bool {
        let page = offset / PAGE_SIZE;
        page < self.pages && self.words[page / 64].load(SeqCst) >> (page % 64) & 1 == 1
    }

    fn slice_at(&self, offset: usize) -> RefSlice<'_, Self> {
        RefSlice::new(self, offset)
    }
}

impl NewBitmap for WriteMarks {
    fn with_len(len: usize) -> Self {
        let bitmap = |bits: usize| (0..bits.div_ceil(64)).map(|_| AtomicU64::new(0)).collect();
        let pages = len.div_ceil(PAGE_SIZE);
        Self {
            pages,
            words: bitmap(pages),
            summary: bitmap(pages.div_ceil(64)),
        }
    }
}

#[cfg(test)]
mod tests {
    use vm_memory::bitmap::AtomicBitmap;

    use super::*;

    const BYTES: usize = 9000 * PAGE_SIZE;

    fn drained(marks: &WriteMarks) -> Vec<(u64, u64)> {
        let mut words = Vec::new();
        marks.drain(|first, word| words.push((first, word)));
        words
    }

    #[test]
    fn marks_equal_those_of_vm_memory() {
        let (marks, reference) = (WriteMarks::with_len(BYTES), AtomicBitmap::with_len(BYTES));
        let edges = [
            0,
            1,
            4095,
            4096,
            4097,
            63 << 12,
            64 << 12,
            (4096 << 12) - 1,
            BYTES - 1,
            BYTES,
            usize::MAX,
        ];
        for (offset, len) in edges
            .into_iter()
            .flat_map(|offset| edges.map(|len| (offset, len)))
        {
            marks.mark_dirty(offset, len);
            reference.mark_dirty(offset, len);
            marks.reset_addr_range(60 << 12, 2 << 12);
            reference.reset_addr_range(60 << 12, 2 << 12);
            assert_eq!(
                edges.map(|at| marks.dirty_at(at)),
                edges.map(|at| reference.dirty_at(at))
            );
            let words = (0..).step_by(64).zip(reference.get_and_reset());
            let occupied: Vec<_> = words.filter(|(_, word)| *word != 0).collect();
            assert_eq!(drained(&marks), occupied, "{len} bytes at {offset}");
        }
    }

    #[test]
    fn a_mark_set_during_a_fetch_is_in_the_next_one() {
        let marks = WriteMarks::with_len(BYTES);
        marks.mark_dirty(0, 1);
        marks.drain(|_, _| marks.mark_dirty(PAGE_SIZE, 1));
        assert_eq!(drained(&marks), [(0, 2)]);
    }
}
