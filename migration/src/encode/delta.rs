//! Deltas between two versions of a page, as ranges of new content.
//!
//! ```text
//!  { gap u16, length u16, `length` bytes of new content }*      gap: unchanged bytes since the end of the range before
//! ```
//!
//! The purpose is that of QEMU's XBZRLE (docs/devel/migration, "xbzrle"), the format differs: a range holds the new
//! bytes instead of their difference to the old ones, which makes it cheap to apply. A delta is only valid for the
//! content it was computed from; therefore the sender adds a checksum of the result ([`checksum`]), which the
//! receiver compares.

use drover_proto::{ApiError, Code};

use crate::pages::PAGE_SIZE;

/// Maximum delta size in bytes. A larger delta saves too little for its CPU cost, so the whole page is sent.
pub const DELTA_BYTES_MAX: usize = PAGE_SIZE / 4;

const PIECE_HEADER: usize = 4;
const WORD: usize = 8;

/// The checksum of a page that is sent with its delta: CRC-32 (IEEE 802.3).
pub fn checksum(page: &[u8]) -> u32 {
    crc32fast::hash(page)
}

/// Appends the delta from `old` to `new` to `out`. Returns false, and leaves `out` unchanged, if it needs more than
/// [`DELTA_BYTES_MAX`] bytes. Both are whole pages.
pub fn diff(old: &[u8], new: &[u8], out: &mut Vec<u8>) -> bool {
    let start = out.len();
    let words = || old.chunks_exact(WORD).zip(new.chunks_exact(WORD)).enumerate();
    let mut end_before = 0;
    let mut differing = words()
        .filter(|(_, (old, new))| old != new)
        .map(|(at, _)| at)
        .peekable();
    while let Some(first) = differing.next() {
        // Include a single unchanged word in the range, because starting a new range would take more bytes.
        let mut last = first;
        while let Some(next) = differing.next_if(|next| *next <= last + 2) {
            last = next;
        }
        let (from, to) = (first * WORD, (last + 1) * WORD);
        if out.len() - start + PIECE_HEADER + to - from > DELTA_BYTES_MAX {
            out.truncate(start);
            return false;
        }
        for number in [from - end_before, to - from] {
            let number = u16::try_from(number).expect("a page has no more than 4096 bytes");
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&new[from..to]);
        end_before = to;
    }
    true
}

/// Applies a delta to the page it was made against. `expected`: the checksum that the result must have.
///
/// Errors: `bad_frame` if the delta is truncated or exceeds the page; `digest_mismatch` if the checksum differs because
/// `page` was not the sender's base version. After an error the content of `page` is invalid.
pub fn patch(page: &mut [u8], delta: &[u8], expected: u32) -> Result<(), ApiError> {
    let (mut rest, mut at) = (delta, 0_usize);
    while !rest.is_empty() {
        let Some((header, after)) = rest.split_first_chunk::<PIECE_HEADER>() else {
            return Err(ApiError::new(
                Code::BadFrame,
                format!(
                    "a page delta is truncated in the header of a piece, at byte {}",
                    rest.len()
                ),
            ));
        };
        let [g0, g1, l0, l1] = *header;
        let (gap, length) = (u16::from_le_bytes([g0, g1]), u16::from_le_bytes([l0, l1]));
        let (from, length) = (at + usize::from(gap), usize::from(length));
        let piece = after.split_at_checked(length);
        let Some((slot, (content, after))) = page.get_mut(from..from + length).zip(piece) else {
            return Err(ApiError::new(
                Code::BadFrame,
                format!(
                    "a page delta has a piece of {length} bytes at offset {from} that exceeds the page or \
                     the remaining {} bytes",
                    after.len()
                ),
            ));
        };
        slot.copy_from_slice(content);
        (at, rest) = (from + length, after);
    }
    let found = checksum(page);
    if found != expected {
        return Err(ApiError::new(
            Code::DigestMismatch,
            format!("a page has checksum {found:08x} after its delta, the source's has {expected:08x}"),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn changed(seed: u8, changes: &[(usize, Vec<u8>)]) -> (Vec<u8>, Vec<u8>) {
        let old: Vec<u8> = (0..PAGE_SIZE).map(|at| (at as u8).wrapping_mul(seed)).collect();
        let mut new = old.clone();
        for (at, bytes) in changes {
            let end = (at + bytes.len()).min(PAGE_SIZE);
            new[*at..end].copy_from_slice(&bytes[..end - at]);
        }
        (old, new)
    }

    proptest! {
        #[test]
        fn a_delta_applies_only_to_its_base_page(
            seed in any::<u8>(),
            changes in prop::collection::vec((0..PAGE_SIZE, prop::collection::vec(any::<u8>(), 1..200)), 0..12),
        ) {
            let (old, new) = changed(seed, &changes);
            let mut delta = vec![7; 3];
            if diff(&old, &new, &mut delta) {
                prop_assert!(delta.len() - 3 <= DELTA_BYTES_MAX);
                let mut page = old.clone();
                patch(&mut page, &delta[3..], checksum(&new)).unwrap();
                prop_assert!(page == new);
                // The delta is rejected on a page that differs outside the patched ranges.
                let mut other = new.iter().map(|byte| !byte).collect::<Vec<_>>();
                let code = patch(&mut other, &delta[3..], checksum(&new)).unwrap_err().code;
                prop_assert_eq!(code, Code::DigestMismatch);
            } else {
                prop_assert_eq!(delta, [7; 3]);
                let differing = old.iter().zip(&new).filter(|(old, new)| old != new).count();
                prop_assert!(differing * 25 > DELTA_BYTES_MAX, "{differing} bytes were too many");
            }
        }

        #[test]
        fn arbitrary_deltas_are_rejected_without_panic(delta in prop::collection::vec(any::<u8>(), 0..64)) {
            let mut page = vec![1; PAGE_SIZE];
            let result = patch(&mut page, &delta, 0);
            prop_assert!(result.is_err() && page.len() == PAGE_SIZE);
        }
    }

    #[test]
    fn diff_is_empty_for_equal_pages_and_fails_for_rewritten_pages() {
        let (old, new) = changed(3, &[]);
        let mut out = Vec::new();
        assert!(diff(&old, &new, &mut out) && out.is_empty());
        assert!(!diff(&old, &vec![0xee; PAGE_SIZE], &mut out) && out.is_empty());
    }

    #[test]
    fn a_delta_range_beyond_the_page_is_rejected() {
        let mut page = vec![0; PAGE_SIZE];
        for (gap, length, content) in [
            (4090_u16, 8_u16, 8),
            (u16::MAX, 8, 8),
            (0, 16, 8),
            (0, u16::MAX, 8),
        ] {
            let mut delta = Vec::new();
            delta.extend_from_slice(&gap.to_le_bytes());
            delta.extend_from_slice(&length.to_le_bytes());
            delta.resize(4 + content, 1);
            assert_eq!(
                patch(&mut page, &delta, 0).unwrap_err().code,
                Code::BadFrame,
                "{gap} {length}"
            );
        }
        assert_eq!(patch(&mut page, &[0, 0, 1], 0).unwrap_err().code, Code::BadFrame);
    }
}
