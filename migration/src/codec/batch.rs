//! The sender's buffer for one batch of pages. Guest memory is copied once, directly into the frame buffer; zero pages
//! are removed from the buffer and sent as runs. There is no allocation per page.

use std::ops::{Deref, DerefMut};

use drover_proto::ApiError;

use super::encoded::DELTA_PREFIX;
use super::page_list::{PAGE_LIST_PAYLOAD_MAX, PAGE_LIST_PREFIX, content_hash};
use super::pages::{PAGES_PREFIX, RUN_BYTES, ZEROS_PREFIX};
use super::{BATCH_PAGES, HEADER_BYTES, Kind, seal};
use crate::encode::cache::{Cache, CacheUpdate};
use crate::encode::compress::{Compressor, Level, Method};
use crate::encode::packer::Packer;
use crate::pages::{PAGE_SIZE, Run, push_run};
use crate::zero::is_zero;

/// Number of pages read and scanned per step. Small enough that the pages are still in the CPU cache during the zero
/// scan.
const STEP_PAGES: usize = 16;
const DATA_AT: usize = HEADER_BYTES + PAGES_PREFIX;
/// Offset of the page content in `pages_frame`. Leaves space for a `Pages` header or a `PageList` frame.
const CONTENT_AT: usize = (HEADER_BYTES + PAGE_LIST_PAYLOAD_MAX).next_multiple_of(CACHE_LINE);
const CACHE_LINE: usize = 64;
/// Minimum average run length, in pages, that justifies one read per run at the target.
const LONG_RUN_PAGES: usize = 8;

/// A buffer that starts on a cache line, which makes the copy and the checksum a tenth faster.
#[derive(Debug)]
struct Aligned {
    bytes: Vec<u8>,
    start: usize,
}

impl Aligned {
    fn zeroed(length_min: usize) -> Self {
        let bytes = vec![0; length_min + CACHE_LINE];
        let start = bytes.as_ptr().align_offset(CACHE_LINE);
        Self { bytes, start }
    }
}

impl Deref for Aligned {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.start..]
    }
}

impl DerefMut for Aligned {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..]
    }
}

/// Up to [`BATCH_PAGES`] pages that are being encoded as frames.
#[derive(Debug)]
pub struct Batch {
    /// Frames for encoded pages; allocated when they are first needed.
    compressed_frame: Vec<u8>,
    compressed: Option<(Method, usize)>,
    deltas_frame: Vec<u8>,
    delta_runs: Vec<Run>,
    deltas: usize,
    round: u32,
    pages_frame: Aligned,
    zeros_frame: Vec<u8>,
    pages: usize,
    seen: usize,
    known_zeros: u64,
    runs: Vec<Run>,
    zeros: Vec<Run>,
}

impl Default for Batch {
    fn default() -> Self {
        Self {
            compressed_frame: Vec::new(),
            compressed: None,
            deltas_frame: Vec::new(),
            delta_runs: Vec::new(),
            deltas: 0,
            round: 0,
            pages_frame: Aligned::zeroed(CONTENT_AT + Kind::Pages.payload_max()),
            zeros_frame: vec![0; HEADER_BYTES + Kind::Zeros.payload_max()],
            pages: 0,
            seen: 0,
            known_zeros: 0,
            runs: Vec::with_capacity(BATCH_PAGES),
            zeros: Vec::with_capacity(BATCH_PAGES),
        }
    }
}

impl Batch {
    /// Empties the batch for pages of `round`.
    pub fn begin(&mut self, round: u32) {
        self.round = round;
        self.pages = 0;
        self.seen = 0;
        self.known_zeros = 0;
        self.runs.clear();
        self.zeros.clear();
        self.compressed = None;
        self.delta_runs.clear();
        self.deltas = 0;
    }

    /// Adds the pages of `run`, which come after all that were added before. `read(first, out)` fills `out` with the
    /// content of the pages from `first` on. A batch takes at most [`BATCH_PAGES`] pages that are read.
    pub fn add(&mut self, run: Run, mut read: impl FnMut(u64, &mut [u8])) {
        let mut page = run.first;
        while page < run.end() {
            let step = usize::try_from(run.end() - page)
                .unwrap_or(STEP_PAGES)
                .min(STEP_PAGES);
            self.count(step);
            let from = CONTENT_AT + self.pages * PAGE_SIZE;
            read(page, &mut self.pages_frame[from..from + step * PAGE_SIZE]);
            for at in (from..).step_by(PAGE_SIZE).take(step) {
                if is_zero(&self.pages_frame[at..at + PAGE_SIZE]) {
                    push_run(&mut self.zeros, page, 1);
                } else {
                    let to = CONTENT_AT + self.pages * PAGE_SIZE;
                    if to != at {
                        self.pages_frame.copy_within(at..at + PAGE_SIZE, to);
                    }
                    push_run(&mut self.runs, page, 1);
                    self.pages += 1;
                }
                page += 1;
            }
        }
    }

    /// As [`Batch::add`] without a copy, for the pages of `content` from `first` on. The parts that are not zero are added
    /// to `parts`, which follow [`Batch::seal_page_list_only`] on the stream.
    pub(crate) fn add_borrowed<'a>(&mut self, first: u64, content: &'a [u8], parts: &mut Vec<&'a [u8]>) {
        self.count(content.len() / PAGE_SIZE);
        let mut part_begins = 0;
        for (page, at) in (first..).zip((0..content.len()).step_by(PAGE_SIZE)) {
            if is_zero(&content[at..at + PAGE_SIZE]) {
                push_run(&mut self.zeros, page, 1);
                parts.extend(Some(&content[part_begins..at]).filter(|part| !part.is_empty()));
                part_begins = at + PAGE_SIZE;
            } else {
                push_run(&mut self.runs, page, 1);
                self.pages += 1;
            }
        }
        parts.extend(Some(&content[part_begins..]).filter(|part| !part.is_empty()));
    }

    /// Adds pages that are known to be zero, any number of them.
    pub fn add_zeros(&mut self, run: Run) {
        if run.count > 0 {
            self.known_zeros = self.known_zeros.saturating_add(run.count);
            push_run(&mut self.zeros, run.first, run.count);
        }
    }

    fn count(&mut self, pages: usize) {
        self.seen = self.seen.saturating_add(pages);
        assert!(
            self.seen <= BATCH_PAGES,
            "a batch has an invalid size of {} pages",
            self.seen
        );
    }

    /// Number of non-zero pages, including pages sent as deltas.
    pub fn pages(&self) -> u64 {
        (self.pages + self.deltas) as u64
    }

    /// Number of pages sent as deltas.
    pub fn delta_pages(&self) -> u64 {
        self.deltas as u64
    }

    /// Number of zero pages.
    pub fn zero_pages(&self) -> u64 {
        self.known_zeros + (self.seen - self.pages - self.deltas) as u64
    }

    /// The content of all non-zero pages that are not sent as deltas.
    pub fn content(&self) -> &[u8] {
        &self.pages_frame[CONTENT_AT..CONTENT_AT + self.pages * PAGE_SIZE]
    }

    /// Encodes pages as deltas if they differ little from their version in `cache`. Call after adding all pages.
    /// Returns the number of cache hits and the number of deltas.
    pub fn encode_deltas(&mut self, cache: &Cache) -> (u64, u64) {
        for page in self.zeros.iter().flat_map(|run| run.first..run.end()) {
            cache.forget(page);
        }
        self.deltas_frame.clear();
        self.deltas_frame.resize(DATA_AT, 0);
        let (runs, mut kept, mut known) = (std::mem::take(&mut self.runs), 0, 0);
        let pages = runs.iter().flat_map(|run| run.first..run.end());
        for (page, at) in pages.zip((CONTENT_AT..).step_by(PAGE_SIZE)) {
            let begin = self.deltas_frame.len();
            self.deltas_frame.resize(begin + DELTA_PREFIX, 0);
            let content = &self.pages_frame[at..at + PAGE_SIZE];
            let cached = cache.update(page, self.round, content, &mut self.deltas_frame);
            known += u64::from(cached != CacheUpdate::New);
            if let CacheUpdate::Delta(crc) = cached {
                let length = self.deltas_frame.len() - begin - DELTA_PREFIX;
                let prefix = &mut self.deltas_frame[begin..begin + DELTA_PREFIX];
                prefix[..4].copy_from_slice(&crc.to_le_bytes());
                write_u32s(&mut prefix[4..], [length]);
                push_run(&mut self.delta_runs, page, 1);
                self.deltas += 1;
                continue;
            }
            self.deltas_frame.truncate(begin);
            let to = CONTENT_AT + kept * PAGE_SIZE;
            if to != at {
                self.pages_frame.copy_within(at..at + PAGE_SIZE, to);
            }
            push_run(&mut self.runs, page, 1);
            kept += 1;
        }
        self.pages = kept;
        (known, self.deltas as u64)
    }

    /// Compresses [`Batch::content`]; returns the length, or `None` if it does not get smaller and is sent
    /// uncompressed.
    pub fn compress(&mut self, level: Level, packer: &mut Packer) -> Result<Option<usize>, ApiError> {
        let content = &self.pages_frame[CONTENT_AT..CONTENT_AT + self.pages * PAGE_SIZE];
        let output_max = Compressor::max_output_size(content.len());
        let needed = DATA_AT + output_max + RUN_BYTES * BATCH_PAGES;
        if self.compressed_frame.len() < needed {
            self.compressed_frame.resize(needed, 0);
        }
        let length = packer.pack(
            level,
            content,
            &mut self.compressed_frame[DATA_AT..DATA_AT + output_max],
        )?;
        self.compressed = length.map(|length| (level.method(), length));
        Ok(length)
    }

    /// The frame with the deltas, if there are any.
    pub fn seal_deltas(&mut self, sequence: u64) -> Result<Option<&[u8]>, ApiError> {
        if self.delta_runs.is_empty() {
            return Ok(None);
        }
        let table = self.deltas_frame.len();
        self.deltas_frame
            .resize(table + self.delta_runs.len() * RUN_BYTES, 0);
        let numbers = [self.round as usize, self.deltas, self.delta_runs.len(), 0];
        write_u32s(&mut self.deltas_frame[HEADER_BYTES..], numbers);
        write_runs(&mut self.deltas_frame[table..], &self.delta_runs);
        seal(&mut self.deltas_frame, Kind::Deltas, sequence)?;
        Ok(Some(&self.deltas_frame))
    }

    /// The frame with the compressed pages; `None` if the batch was not compressed.
    pub fn seal_compressed(&mut self, sequence: u64) -> Result<Option<&[u8]>, ApiError> {
        let Some((method, length)) = self.compressed else {
            return Ok(None);
        };
        let table = DATA_AT + length;
        let frame = &mut self.compressed_frame[..table + self.runs.len() * RUN_BYTES];
        let numbers = [self.round as usize, self.pages, self.runs.len(), method as usize];
        write_u32s(&mut frame[HEADER_BYTES..], numbers);
        write_runs(&mut frame[table..], &self.runs);
        seal(frame, Kind::CompressedPages, sequence)?;
        Ok(Some(frame))
    }

    /// The frame with the unencoded non-zero pages, if there are any.
    pub fn seal_pages(&mut self, sequence: u64) -> Result<Option<&[u8]>, ApiError> {
        self.seal_pages_as(Kind::Pages, sequence)
    }

    /// Like [`Batch::seal_pages`], but builds a [`Kind::PagesWithoutCrc`] frame.
    pub fn seal_pages_without_crc(&mut self, sequence: u64) -> Result<Option<&[u8]>, ApiError> {
        self.seal_pages_as(Kind::PagesWithoutCrc, sequence)
    }

    fn seal_pages_as(&mut self, kind: Kind, sequence: u64) -> Result<Option<&[u8]>, ApiError> {
        if self.runs.is_empty() || self.compressed.is_some() {
            return Ok(None);
        }
        let table = DATA_AT + self.pages * PAGE_SIZE;
        let frame = &mut self.pages_frame[CONTENT_AT - DATA_AT..][..table + self.runs.len() * RUN_BYTES];
        write_u32s(
            &mut frame[HEADER_BYTES..],
            [self.round as usize, self.pages, self.runs.len(), 0],
        );
        write_runs(&mut frame[table..], &self.runs);
        seal(frame, kind, sequence)?;
        Ok(Some(frame))
    }

    /// Whether the runs of non-zero pages are long enough that a [`Kind::PageList`] is the faster frame.
    pub fn has_long_runs(&self) -> bool {
        self.pages >= self.runs.len() * LONG_RUN_PAGES
    }

    /// The unencoded pages as a [`Kind::PageList`] plus content. Set `with_hash` if the stream has no integrity check.
    pub fn seal_page_list(&mut self, sequence: u64, with_hash: bool) -> Result<Option<&[u8]>, ApiError> {
        if self.runs.is_empty() || self.compressed.is_some() {
            return Ok(None);
        }
        let hash = if with_hash {
            content_hash(self.content())
        } else {
            0
        };
        let table = HEADER_BYTES + PAGE_LIST_PREFIX;
        let begin = CONTENT_AT - table - self.runs.len() * RUN_BYTES;
        let frame = &mut self.pages_frame[begin..CONTENT_AT];
        write_u32s(&mut frame[HEADER_BYTES..], [self.round as usize, self.runs.len()]);
        frame[table - 8..table].copy_from_slice(&hash.to_le_bytes());
        write_runs(&mut frame[table..], &self.runs);
        seal(frame, Kind::PageList, sequence)?;
        Ok(Some(
            &self.pages_frame[begin..CONTENT_AT + self.pages * PAGE_SIZE],
        ))
    }

    /// The [`Kind::PageList`] of pages that were added by [`Batch::add_borrowed`], without hash and content.
    pub(crate) fn seal_page_list_only(&mut self, sequence: u64) -> Result<Option<&[u8]>, ApiError> {
        let content_bytes = self.pages * PAGE_SIZE;
        let frame = self.seal_page_list(sequence, false)?;
        Ok(frame.map(|frame| &frame[..frame.len() - content_bytes]))
    }

    /// The frame with the zero pages, if there are any.
    pub fn seal_zeros(&mut self, sequence: u64) -> Result<Option<&[u8]>, ApiError> {
        if self.zeros.is_empty() {
            return Ok(None);
        }
        let table = HEADER_BYTES + ZEROS_PREFIX;
        let frame = &mut self.zeros_frame[..table + self.zeros.len() * RUN_BYTES];
        write_u32s(
            &mut frame[HEADER_BYTES..],
            [self.round as usize, self.zeros.len()],
        );
        write_runs(&mut frame[table..], &self.zeros);
        seal(frame, Kind::Zeros, sequence)?;
        Ok(Some(frame))
    }
}

fn write_u32s<const N: usize>(out: &mut [u8], numbers: [usize; N]) {
    for (slot, number) in out.chunks_exact_mut(4).zip(numbers) {
        let number = u32::try_from(number).expect("a batch's counts are small");
        slot.copy_from_slice(&number.to_le_bytes());
    }
}

fn write_runs(out: &mut [u8], runs: &[Run]) {
    for (slot, run) in out.chunks_exact_mut(RUN_BYTES).zip(runs) {
        slot[..8].copy_from_slice(&run.first.to_le_bytes());
        slot[8..].copy_from_slice(&run.count.to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Frame, decode};
    use super::*;

    /// Page `n` is zero when `n` is divisible by 3, else filled with its number.
    fn read(first: u64, out: &mut [u8]) {
        for (page, bytes) in (first..).zip(out.chunks_exact_mut(PAGE_SIZE)) {
            bytes.fill(if page % 3 == 0 {
                0
            } else {
                u8::try_from(page % 251).unwrap() | 1
            });
        }
    }

    #[test]
    fn borrowed_and_copied_pages_encode_identically() {
        for (first, count) in [(0, 1), (1, 1), (3, 7), (10, 200)] {
            let (mut copied, mut borrowed) = (Batch::default(), Batch::default());
            copied.add(Run { first, count }, read);
            let (mut memory, mut parts) = (vec![0; usize::try_from(count).unwrap() * PAGE_SIZE], Vec::new());
            read(first, &mut memory);
            borrowed.add_borrowed(first, &memory, &mut parts);
            let list = borrowed.seal_page_list_only(0).unwrap();
            assert_eq!(
                list.map(|list| [list, &parts.concat()].concat()).as_deref(),
                copied.seal_page_list(0, false).unwrap()
            );
            assert_eq!(borrowed.seal_zeros(1).unwrap(), copied.seal_zeros(1).unwrap());
        }
    }

    #[test]
    fn batch_encodes_each_page_exactly_once() {
        let mut batch = Batch::default();
        for _ in 0..2 {
            batch.begin(5);
            batch.add(
                Run {
                    first: 10,
                    count: 100,
                },
                read,
            );
            batch.add(
                Run {
                    first: 300,
                    count: 155,
                },
                read,
            );
            batch.add_zeros(Run { first: 456, count: 1 });
            let mut seen = std::collections::BTreeSet::new();
            let bytes = batch.seal_pages(0).unwrap().unwrap().to_vec();
            let (Frame::Pages(pages), []) = decode(&bytes, 0).unwrap() else {
                panic!("no pages frame")
            };
            let mut data = pages.data.chunks_exact(PAGE_SIZE);
            for page in pages.runs.iter().flat_map(|run| run.first..run.end()) {
                let mut expected = [0; PAGE_SIZE];
                read(page, &mut expected);
                assert_eq!(data.next(), Some(&expected[..]), "page {page}");
                assert!(seen.insert(page));
            }
            let bytes = batch.seal_zeros(1).unwrap().unwrap().to_vec();
            let (Frame::Zeros(zeros), []) = decode(&bytes, 1).unwrap() else {
                panic!("no zeros frame")
            };
            assert!(
                zeros
                    .runs
                    .iter()
                    .flat_map(|run| run.first..run.end())
                    .all(|page| page % 3 == 0 && seen.insert(page))
            );
            assert_eq!(seen, (10..110).chain(300..455).chain([456]).collect());
            assert_eq!((zeros.round, batch.pages() + batch.zero_pages()), (5, 256));
        }
    }

    #[test]
    fn seal_pages_without_crc_checksums_only_the_metadata() {
        let mut batch = Batch::default();
        batch.begin(1);
        batch.add(Run { first: 7, count: 3 }, |_, out| out.fill(9));
        let bytes = batch.seal_pages_without_crc(0).unwrap().unwrap().to_vec();
        let content = DATA_AT..DATA_AT + 3 * PAGE_SIZE;
        for at in (0..bytes.len()).filter(|at| at % 97 == 0 || !content.contains(at)) {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            let noticed = decode(&changed, 0).is_err();
            assert_eq!(noticed, !content.contains(&at), "byte {at}");
        }
    }

    #[test]
    fn batch_encodes_zero_pages_as_one_range_without_data() {
        let mut batch = Batch::default();
        batch.begin(1);
        batch.add(Run { first: 0, count: 256 }, |_, out| out.fill(0));
        assert_eq!(batch.seal_pages(0).unwrap(), None);
        let bytes = batch.seal_zeros(0).unwrap().unwrap().to_vec();
        let (Frame::Zeros(zeros), []) = decode(&bytes, 0).unwrap() else {
            panic!("no zeros frame")
        };
        assert_eq!(
            zeros.runs.iter().collect::<Vec<_>>(),
            [Run { first: 0, count: 256 }]
        );
    }
}
