//! The two frames with encoded guest memory. Like plain pages they are read in place.
//!
//! ```text
//!  CompressedPages: round u32 | pages u32 | runs u32 | method u32 | compressed content                  | runs × { first u64, count u64 }
//!  Deltas:          round u32 | pages u32 | runs u32 | 0 u32      | pages × { crc u32, length u32, delta } | runs × { first u64, count u64 }
//! ```
//!
//! Compressed content must be shorter than the pages, or the frame is refused. See [`crate::encode`] for the
//! encodings.

use drover_proto::ApiError;

use super::pages::{PAGES_PREFIX, RUN_BYTES, Runs, u32_at};
use super::{BATCH_PAGES, RUNS_MAX, bad_frame};
use crate::encode::compress::Method;
use crate::encode::delta::DELTA_BYTES_MAX;
use crate::pages::PAGE_SIZE;

/// Length of the header of each delta.
pub(super) const DELTA_PREFIX: usize = 8;
pub(super) const DELTAS_PAYLOAD_MAX: usize =
    PAGES_PREFIX + BATCH_PAGES * (DELTA_PREFIX + DELTA_BYTES_MAX) + RUNS_MAX * RUN_BYTES;

/// Pages with content, compressed together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompressedPages<'a> {
    /// The round that the frame belongs to.
    pub round: u32,
    /// The page numbers, as runs.
    pub runs: Runs<'a>,
    /// The compression method.
    pub method: Method,
    /// The compressed content of all pages, in the order of the runs.
    pub data: &'a [u8],
}

/// Pages encoded as deltas against their previously sent content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deltas<'a> {
    /// The round that the frame belongs to.
    pub round: u32,
    /// The page numbers, as runs.
    pub runs: Runs<'a>,
    data: &'a [u8],
}

/// Splits a payload into the prefix's four numbers, the data, and the runs, which must contain the announced number
/// of pages.
fn parts<'a>(kind: &str, payload: &'a [u8]) -> Result<([u32; 4], &'a [u8], Runs<'a>), ApiError> {
    let Some((prefix, rest)) = payload.split_at_checked(PAGES_PREFIX) else {
        return Err(bad_frame(format!(
            "a {kind} frame has {} bytes, expected at least {PAGES_PREFIX}",
            payload.len()
        )));
    };
    let numbers = [0, 4, 8, 12].map(|at| u32_at(prefix, at));
    let (pages, runs) = (numbers[1] as usize, numbers[2] as usize);
    let table = runs.saturating_mul(RUN_BYTES);
    let Some(at) = rest
        .len()
        .checked_sub(table)
        .filter(|_| (1..=BATCH_PAGES).contains(&pages))
    else {
        return Err(bad_frame(format!(
            "a {kind} frame announces {pages} pages (1 to {BATCH_PAGES} are allowed) in {runs} runs and has {} bytes",
            rest.len()
        )));
    };
    let (data, table) = rest.split_at(at);
    let found = Runs::decode(table, runs)?;
    if found.pages() != pages as u64 {
        return Err(bad_frame(format!(
            "a {kind} frame announces {pages} pages, its runs hold {}",
            found.pages()
        )));
    }
    Ok((numbers, data, found))
}

impl<'a> CompressedPages<'a> {
    pub(super) fn decode(payload: &'a [u8]) -> Result<Self, ApiError> {
        let ([round, pages, _, method], data, runs) = parts("Packed", payload)?;
        let Some(method) = Method::from_wire(method) else {
            return Err(bad_frame(format!(
                "pages are compressed by the unknown method {method}"
            )));
        };
        if data.is_empty() || data.len() >= pages as usize * PAGE_SIZE {
            return Err(bad_frame(format!(
                "{pages} pages are compressed to {} bytes, expected more than 0 and less than their uncompressed size",
                data.len()
            )));
        }
        Ok(Self {
            round,
            runs,
            method,
            data,
        })
    }

    /// Length of the content, in bytes.
    pub fn content_bytes(&self) -> usize {
        usize::try_from(self.runs.pages()).expect("a frame has few pages") * PAGE_SIZE
    }
}

impl<'a> Deltas<'a> {
    pub(super) fn decode(payload: &'a [u8]) -> Result<Self, ApiError> {
        let ([round, pages, _, zero], data, runs) = parts("Deltas", payload)?;
        let mut rest = data;
        for _ in 0..pages {
            let Some((_, _, after)) = next(rest) else {
                return Err(bad_frame(format!(
                    "a Deltas frame announces {pages} deltas, one of them is cut off or above {DELTA_BYTES_MAX} bytes"
                )));
            };
            rest = after;
        }
        if !rest.is_empty() || zero != 0 {
            return Err(bad_frame(format!(
                "a Deltas frame has {} bytes after its {pages} deltas",
                rest.len()
            )));
        }
        Ok(Self { round, runs, data })
    }

    /// Each page's number, its delta, and the checksum of the result.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &'a [u8], u32)> + use<'a> {
        let mut rest = self.data;
        let pages = self.runs.iter().flat_map(|run| run.first..run.end());
        pages.map_while(move |page| {
            let (crc, delta, after) = next(rest)?;
            rest = after;
            Some((page, delta, crc))
        })
    }
}

/// Splits the first delta off `data`. Returns its checksum, the delta and the remaining bytes.
fn next(data: &[u8]) -> Option<(u32, &[u8], &[u8])> {
    let (prefix, rest) = data.split_at_checked(DELTA_PREFIX)?;
    let (crc, length) = (u32_at(prefix, 0), u32_at(prefix, 4) as usize);
    let (delta, after) = rest
        .split_at_checked(length)
        .filter(|_| length <= DELTA_BYTES_MAX)?;
    Some((crc, delta, after))
}
