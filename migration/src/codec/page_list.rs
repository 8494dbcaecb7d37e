//! The frame that names pages whose content follows it. The target knows where the content belongs before it reads it, and so
//! reads it straight into the guest's memory.
//!
//! ```text
//!  PageList:  round u32 | runs u32 | hash u64 | runs × { first u64, count u64 }      then, outside the frame: pages × 4096 bytes
//! ```
//!
//! `hash` is the 64-bit XXH3 of the content, which takes a third of the time of a CRC-32. It is 0 and is not checked on a stream
//! with TLS, which detects changed bytes itself.

use std::hash::Hasher;

use drover_proto::ApiError;
use twox_hash::XxHash3_64;

use super::pages::{RUN_BYTES, u32_at, u64_at};
use super::{BATCH_PAGES, RUNS_MAX, Runs, bad_frame};
use crate::pages::PAGE_SIZE;

pub(super) const PAGE_LIST_PREFIX: usize = 16;
pub(super) const PAGE_LIST_PAYLOAD_MAX: usize = PAGE_LIST_PREFIX + RUNS_MAX * RUN_BYTES;

/// Pages whose content comes next on the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageList<'a> {
    /// The round that the frame belongs to.
    pub round: u32,
    /// The page numbers as runs, at most [`BATCH_PAGES`] pages.
    pub runs: Runs<'a>,
    hash: u64,
}

impl<'a> PageList<'a> {
    pub(super) fn decode(payload: &'a [u8]) -> Result<Self, ApiError> {
        let Some((prefix, table)) = payload.split_at_checked(PAGE_LIST_PREFIX) else {
            return Err(bad_frame(format!(
                "a PageList frame has {} bytes, expected at least {PAGE_LIST_PREFIX}",
                payload.len()
            )));
        };
        let runs = Runs::decode(table, u32_at(prefix, 4) as usize)?;
        if runs.pages() > BATCH_PAGES as u64 {
            return Err(bad_frame(format!(
                "a PageList frame announces {} pages, 1 to {BATCH_PAGES} are allowed",
                runs.pages()
            )));
        }
        Ok(Self {
            round: u32_at(prefix, 0),
            runs,
            hash: u64_at(prefix, 8),
        })
    }

    /// Length of the content that follows the frame.
    pub fn content_bytes(&self) -> usize {
        usize::try_from(self.runs.pages()).expect("at most a batch") * PAGE_SIZE
    }

    /// Returns a hash verifier, to which the caller adds the content as it arrives.
    pub fn content_check(&self) -> ContentCheck {
        ContentCheck {
            hash: PartialHash::Empty(self.content_bytes()),
            announced: self.hash,
        }
    }
}

/// Compares the content of a [`PageList`] with its hash.
pub struct ContentCheck {
    hash: PartialHash,
    announced: u64,
}

/// The hash of the content so far.
enum PartialHash {
    /// No content was added yet. Holds the expected length in bytes.
    Empty(usize),
    /// The hash of content that arrived in one part, the usual case. One-shot hashing takes half the time.
    Whole(u64),
    Parts(Box<XxHash3_64>),
}

impl ContentCheck {
    /// Adds the next part of the content.
    pub fn add(&mut self, part: &[u8]) {
        match &mut self.hash {
            PartialHash::Empty(bytes) if part.len() == *bytes => {
                self.hash = PartialHash::Whole(content_hash(part));
            }
            PartialHash::Parts(hasher) => hasher.write(part),
            PartialHash::Whole(_) if part.is_empty() => {}
            PartialHash::Empty(_) | PartialHash::Whole(_) => {
                let mut hasher = Box::new(XxHash3_64::new());
                hasher.write(part);
                self.hash = PartialHash::Parts(hasher);
            }
        }
    }

    /// Verifies the hash. Call after adding all content.
    pub fn finish(self) -> Result<(), ApiError> {
        let found = match self.hash {
            PartialHash::Empty(_) => content_hash(&[]),
            PartialHash::Whole(hash) => hash,
            PartialHash::Parts(hasher) => hasher.finish(),
        };
        if found != self.announced {
            return Err(bad_frame(format!(
                "the content of a PageList frame has the checksum {found:016x}, the frame announces {:016x}",
                self.announced
            )));
        }
        Ok(())
    }
}

pub(super) fn content_hash(content: &[u8]) -> u64 {
    XxHash3_64::oneshot(content)
}

#[cfg(test)]
mod tests {
    use drover_proto::Code;
    use proptest::prelude::*;

    use super::super::{Batch, Frame, Run, decode};
    use super::*;

    /// The frame and the content of pages that are filled with their number plus 1.
    fn listed(runs: &[Run]) -> Vec<u8> {
        let mut batch = Batch::default();
        batch.begin(3);
        for run in runs {
            batch.add(*run, |first, out| {
                for (page, content) in (first..).zip(out.chunks_mut(PAGE_SIZE)) {
                    content.fill(u8::try_from(page % 255 + 1).unwrap());
                }
            });
        }
        batch.seal_page_list(7, true).unwrap().unwrap().to_vec()
    }

    fn check(bytes: &[u8], part_bytes: usize) -> Result<Vec<Run>, ApiError> {
        let (Frame::PageList(list), content) = decode(bytes, 7)? else {
            panic!("another kind of frame");
        };
        assert_eq!((list.round, list.content_bytes()), (3, content.len()));
        let mut check = list.content_check();
        content.chunks(part_bytes).for_each(|part| check.add(part));
        check.finish().map(|()| list.runs.iter().collect())
    }

    fn any_runs() -> impl Strategy<Value = Vec<Run>> {
        prop::collection::vec((1_u64..1000, 1_u64..5), 1..60).prop_map(|steps| {
            let mut end = 0;
            let next = |(gap, count)| {
                end += gap + count;
                Run {
                    first: end - count,
                    count,
                }
            };
            steps.into_iter().map(next).collect()
        })
    }

    #[test]
    fn a_full_batch_of_single_page_runs_fits_one_frame() {
        let runs: Vec<Run> = (0..BATCH_PAGES as u64)
            .map(|index| Run {
                first: 2 * index,
                count: 1,
            })
            .collect();
        assert_eq!(check(&listed(&runs), PAGE_SIZE), Ok(runs));
    }

    #[test]
    fn page_list_rejects_more_pages_than_the_batch_limit() {
        let payload = |count: u64| [1_u64 << 32, 0, 0, count].map(u64::to_le_bytes).concat();
        assert!(PageList::decode(&payload(BATCH_PAGES as u64)).is_ok());
        for count in [0, BATCH_PAGES as u64 + 1, u64::MAX] {
            assert_eq!(
                PageList::decode(&payload(count)).unwrap_err().code,
                Code::BadFrame
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn content_verifies_in_chunks_of_any_size(runs in any_runs(), part_bytes in 500_usize..100_000) {
            prop_assert_eq!(check(&listed(&runs), usize::MAX), Ok(runs.clone()));
            prop_assert_eq!(check(&listed(&runs), part_bytes), Ok(runs));
        }

        #[test]
        fn page_list_hash_detects_a_flipped_bit(runs in any_runs(), from_end in 1..=PAGE_SIZE, bit in 0_u8..8) {
            let mut bytes = listed(&runs);
            let at = bytes.len() - from_end;
            bytes[at] ^= 1_u8 << bit;
            for part_bytes in [PAGE_SIZE, usize::MAX] {
                prop_assert_eq!(check(&bytes, part_bytes).unwrap_err().code, Code::BadFrame);
            }
        }

        #[test]
        fn decode_handles_arbitrary_payloads_without_panic(payload in prop::collection::vec(0_u8..3, 0..64)) {
            if let Ok(list) = PageList::decode(&payload) {
                prop_assert!((PAGE_SIZE..=BATCH_PAGES * PAGE_SIZE).contains(&list.content_bytes()));
            }
        }
    }
}
