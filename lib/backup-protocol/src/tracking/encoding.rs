//! The bytes of a disk's sets, for records and migrations.
//!
//! ```text
//!   tracking = disk size (8), reason of the last loss (text), number of sets (1), sets
//!   set      = store (text), instant (text), slot (4), words
//!   words    = their number (4), and for each its index (4) and its bits (8)
//!   text     = length (1), bytes
//! ```
//!
//! Numbers are little-endian, and words without a mark are left out.

use super::{ChangedBlocks, SETS_MAX, Set, Tracking};
use crate::DISK_BYTES_MAX;

const WORD_BYTES: usize = 12;

/// What the source of a migration tells its target about one disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update {
    /// Replaces the disk's sets.
    Whole(Tracking),
    /// Adds these [words](super::words_of) to all sets.
    Marks(Vec<(usize, u64)>),
}

impl Update {
    /// Encodes the update of the disk in `slot`.
    pub fn encode(&self, slot: u32) -> Vec<u8> {
        let mut out = slot.to_le_bytes().to_vec();
        match self {
            Self::Whole(tracking) => {
                out.push(1);
                put_tracking(&mut out, tracking);
            }
            Self::Marks(words) => {
                out.push(2);
                put_words(&mut out, words.iter().copied());
            }
        }
        out
    }

    /// The slot and its update; `None` if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Option<(u32, Self)> {
        let mut input = Input(bytes);
        let slot = u32::from_le_bytes(input.array()?);
        let update = match input.array::<1>()? {
            [1] => Self::Whole(input.tracking()?),
            [2] => Self::Marks(input.words()?.collect()),
            _ => return None,
        };
        input.0.is_empty().then_some((slot, update))
    }
}

/// Appends the first 255 bytes of `text`.
pub(super) fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    let length = u8::try_from(text.len()).unwrap_or(u8::MAX);
    out.push(length);
    out.extend(&text[..usize::from(length)]);
}

fn put_words(out: &mut Vec<u8>, words: impl Iterator<Item = (usize, u64)>) {
    let (start, mut count) = (out.len(), 0_u32);
    out.extend(count.to_le_bytes());
    for (index, bits) in words {
        out.extend((index as u32).to_le_bytes());
        out.extend(bits.to_le_bytes());
        count += 1;
    }
    out[start..start + 4].copy_from_slice(&count.to_le_bytes());
}

pub(super) fn put_tracking(out: &mut Vec<u8>, tracking: &Tracking) {
    out.extend(tracking.disk_bytes.to_le_bytes());
    put_text(out, tracking.loss.as_bytes());
    out.push(tracking.sets.len() as u8);
    for set in &tracking.sets {
        put_text(out, set.store.as_bytes());
        put_text(out, set.instant.as_bytes());
        out.extend(set.slot.to_le_bytes());
        put_words(out, set.changed.words());
    }
}

/// The bytes that are not decoded yet. Each method returns `None` if they are malformed.
pub(super) struct Input<'a>(pub(super) &'a [u8]);

impl<'a> Input<'a> {
    fn bytes(&mut self, length: usize) -> Option<&'a [u8]> {
        let (first, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(first)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    pub(super) fn number(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    pub(super) fn text(&mut self) -> Option<&'a [u8]> {
        let [length] = self.array::<1>()?;
        self.bytes(usize::from(length))
    }

    fn string(&mut self) -> Option<String> {
        String::from_utf8(self.text()?.to_vec()).ok()
    }

    fn words(&mut self) -> Option<impl Iterator<Item = (usize, u64)> + use<'a>> {
        let count = u32::from_le_bytes(self.array()?) as usize;
        let words = self.bytes(count.checked_mul(WORD_BYTES)?)?;
        Some(words.chunks_exact(WORD_BYTES).filter_map(|word| {
            let mut word = Input(word);
            Some((u32::from_le_bytes(word.array()?) as usize, word.number()?))
        }))
    }

    pub(super) fn tracking(&mut self) -> Option<Tracking> {
        let (disk_bytes, loss, [count]) = (self.number()?, self.string()?, self.array::<1>()?);
        if usize::from(count) > SETS_MAX || (count > 0 && disk_bytes > DISK_BYTES_MAX) {
            return None;
        }
        let mut sets = Vec::new();
        for _ in 0..count {
            let mut set = Set {
                store: self.string()?,
                instant: self.string()?,
                slot: u32::from_le_bytes(self.array()?),
                changed: ChangedBlocks::new(disk_bytes),
            };
            self.words()?
                .for_each(|(index, bits)| set.changed.add_word(index, bits));
            sets.push(set);
        }
        Some(Tracking {
            disk_bytes,
            sets,
            loss,
        })
    }
}
