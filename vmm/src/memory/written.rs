//! The marks of the pages that the VMM wrote, and the pieces of memory whose dirty logs need not be read.
//!
//! Reading a piece's marks takes a locked instruction for each word, and KVM copies its whole log, however few pages are
//! dirty. `vm-memory` has no hook for a summary of the marks, but the memory's file is one: every write allocates its page,
//! whoever makes it. A piece is *untouched* if it is one hole, and nothing in it was punched since
//! [`Memory::forget_written`]. It has then been zero all that time, and both logs of it are skipped.
//!
//! A piece's bitmap has one more bit than pages, the *touched flag*. It is kept there because devices that punch holes have
//! only the mapping. It is set after every punch and when the piece is found to have content, and stays set until
//! [`Memory::forget_written`].
//!
//! **Why no write is lost.** Skipping a piece clears nothing, so it can only delay a page to a later fetch. Take a fetch that
//! begins after a write and all punches of its piece have returned, as the one in the pause does. Either the page is still
//! allocated, which the kernel reports, or a punch has freed it and then set the flag. The flag is set with a sequentially
//! consistent operation and loaded with acquire ordering. It is set after the punch, not before: otherwise
//! `forget_written` could clear it between the two.

use drover_migration::codec::Run;
use drover_migration::vm::{PAGE_SIZE, PageSet};
use vm_memory::GuestRegionMmap;
use vm_memory::bitmap::{AtomicBitmap, NewBitmap};

use super::backing::PAGE;
use super::{Memory, holes};

/// The bitmap for a piece of `bytes`, with space for the touched flag.
pub(super) fn new_bitmap(bytes: usize) -> AtomicBitmap {
    AtomicBitmap::with_len(bytes + PAGE_SIZE)
}

fn flag_index(region: &GuestRegionMmap<AtomicBitmap>) -> usize {
    region.size() / PAGE_SIZE
}

fn has_touched_flag(region: &GuestRegionMmap<AtomicBitmap>) -> bool {
    region.bitmap().is_bit_set(flag_index(region))
}

/// Sets the touched flag of a piece.
pub(super) fn set_touched(region: &GuestRegionMmap<AtomicBitmap>) {
    region.bitmap().set_bit(flag_index(region));
}

impl Memory {
    /// Clears the marks of pages written by the VMM.
    pub fn forget_written(&self) {
        for region in self.regions() {
            region.bitmap().reset();
        }
    }

    /// Adds to `into` the pages written by the VMM since the last call or [`Self::forget_written`], and clears their
    /// marks.
    pub fn fetch_written(&self, into: &mut PageSet) {
        for (piece, pages) in self.touched_pieces() {
            into.merge_at(pages.first, &self.take_written(piece), pages.count);
        }
    }

    /// Ascending ranges that contain every page that was fetched as dirty since [`Self::forget_written`], whether the VMM
    /// or a vCPU wrote it. Before Linux 6.5 they cover all memory after the first fetch.
    ///
    /// It does not query the kernel, because a fetch reads only pieces whose flag it leaves set.
    pub fn touched_ranges(&self) -> Vec<Run> {
        self.piece_ranges()
            .filter(|(piece, _)| has_touched_flag(self.region(*piece)))
            .map(|(_, pages)| pages)
            .collect()
    }

    /// The index and the pages of each of [`Self::pieces`] that is not untouched.
    pub(super) fn touched_pieces(&self) -> impl Iterator<Item = (usize, Run)> {
        self.piece_ranges()
            .filter(|(piece, pages)| self.is_touched(*piece, *pages))
    }

    fn piece_ranges(&self) -> impl Iterator<Item = (usize, Run)> {
        let all = self.pieces.iter().scan(0, |next, piece| {
            let (first, count) = (*next, piece.len / PAGE);
            *next += count;
            Some(Run { first, count })
        });
        all.enumerate()
    }

    /// Whether the piece with this index and these pages may have been written.
    pub(super) fn is_touched(&self, piece: usize, pages: Run) -> bool {
        let region = self.region(piece);
        if !has_touched_flag(region) && !holes::is_large_known_hole(self.file(), pages.first, pages.count) {
            set_touched(region);
        }
        // Loaded after the query, which may have seen the hole of a new punch.
        has_touched_flag(region)
    }

    /// Returns the marks of one of [`Self::touched_pieces`] as a bitmap, and clears them. Bits after the piece's last page
    /// must be ignored.
    pub(super) fn take_written(&self, piece: usize) -> Vec<u64> {
        let region = self.region(piece);
        let marks = region.bitmap().get_and_reset();
        // That cleared the flag too, possibly one for a punch whose marks came too late for this pass.
        set_touched(region);
        marks
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::thread;

    use drover_migration::vm::Region;
    use proptest::prelude::*;
    use vm_memory::{Bytes, GuestAddress};

    use super::*;
    use crate::memory::backing;
    use crate::memory::reclaim::release_pages;

    const PIECES: u64 = 8;
    /// A whole huge page, because some hosts give those to every memfd.
    const PIECE_PAGES: u64 = backing::HUGE_PAGE / PAGE;

    /// Memory with small pieces, in which a page's address follows from its number.
    fn small_pieces() -> Memory {
        let len = PIECE_PAGES * PAGE;
        let layout = (0..PIECES).map(|piece| Region {
            gpa: piece * len,
            len,
        });
        let file = backing::create(PIECES * len, false).unwrap();
        Memory::map_file(&file, layout.collect(), false).unwrap()
    }

    /// Sets the first byte of a page as a device does. For 0, the page is released.
    fn write(memory: &Memory, page: u64, byte: u8) {
        match byte {
            0 => release_pages(memory.mapped(), page * PAGE, PAGE).unwrap(),
            _ => memory
                .mapped()
                .write_obj(byte, GuestAddress(page * PAGE))
                .unwrap(),
        }
    }

    /// The first byte of a page. A hole stays one.
    fn read(memory: &Memory, page: u64) -> u8 {
        let mut content = [0; PAGE_SIZE];
        memory.read_file(page, &mut content).unwrap();
        content[0]
    }

    /// Fetches the written pages, and checks that the touched ranges contain them.
    fn fetch(memory: &Memory) -> Vec<u64> {
        let mut written = PageSet::empty(memory.pages());
        memory.fetch_written(&mut written);
        let pages = written.next_pages(&mut 0, usize::MAX);
        for range in memory.touched_ranges() {
            written.remove(range);
        }
        assert_eq!(written.count(), 0, "{pages:?}");
        pages
    }

    #[test]
    fn only_pieces_with_content_or_punches_are_touched() {
        let memory = small_pieces();
        let has_cachestat = holes::is_known_hole(memory.file(), 0, 1);
        let assert_touched = |expected: &[u64]| {
            fetch(&memory);
            let ranges = memory.touched_ranges();
            let touched = ranges.iter().map(|range| range.first / PIECE_PAGES);
            let expected = (0..PIECES).filter(|piece| expected.contains(piece) || !has_cachestat);
            assert_eq!(Vec::from_iter(touched), Vec::from_iter(expected));
        };
        assert_touched(&[]);
        // Leaves no mark, like the write of a vCPU.
        std::os::unix::fs::FileExt::write_all_at(memory.file(), &[1], (3 * PIECE_PAGES - 1) * PAGE).unwrap();
        write(&memory, 5 * PIECE_PAGES, 0);
        assert_touched(&[2, 5]);
        memory.forget_written();
        assert_touched(&[2]);
    }

    #[test]
    fn a_page_that_is_written_and_released_between_two_fetches_is_found() {
        let (memory, page) = (small_pieces(), 2 * PIECE_PAGES - 1);
        write(&memory, page, 7);
        write(&memory, page, 0);
        assert_eq!(fetch(&memory), [page]);
        assert_eq!(fetch(&memory), [0; 0]);
    }

    proptest! {
        /// Two devices write and release their own page of each piece, while a pre-copy fetches and reads.
        #[test]
        fn a_copy_made_during_concurrent_writes_equals_a_plain_model(
            scripts in prop::collection::vec(
                prop::collection::vec((0..PIECES, prop_oneof![Just(0_u8), 1_u8..=255]), 0..40),
                2,
            ),
            unsent in prop::collection::vec((0..PIECES, 0_u64..2), 0..60),
        ) {
            let page_of = |piece: u64, device: u64| piece * PIECE_PAGES + device * (PIECE_PAGES - 1);
            let (memory, start) = (&small_pieces(), &Barrier::new(3));
            let mut model = vec![0_u8; (PIECES * PIECE_PAGES) as usize];
            let mut copy = model.clone();
            let mut send = |page: u64| copy[page as usize] = read(memory, page);
            thread::scope(|scope| {
                for (device, script) in (0..).zip(&scripts) {
                    for &(piece, byte) in script {
                        model[page_of(piece, device) as usize] = byte;
                    }
                    scope.spawn(move || {
                        start.wait();
                        for &(piece, byte) in script {
                            write(memory, page_of(piece, device), byte);
                        }
                    });
                }
                start.wait();
                for batch in unsent.chunks(6) {
                    for &(piece, device) in batch {
                        send(page_of(piece, device));
                    }
                    fetch(memory).into_iter().for_each(&mut send);
                }
            });
            fetch(memory).into_iter().for_each(send);
            prop_assert_eq!(copy, model);
        }
    }
}
