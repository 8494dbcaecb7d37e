//! Finds the holes of an image.
//!
//! The exact search asks an OSD about every object, which takes about 70 ms per GiB. Object maps are 500 times faster, and a
//! writer marks an object there before it creates it. Each layer of a clone is asked separately, and from the start of an
//! object: early releases of Ceph 16 answer other questions about object maps wrongly.

use std::io;
use std::ops::Range;
use std::sync::OnceLock;

use super::Image;

/// The largest size of an object, bytes.
const OBJECT_BYTES_MAX: u64 = 32 << 20;
/// Bytes of an image covered by one object map query. Such a query takes a second if the map is invalid.
const MAP_RANGE_BYTES: u64 = 16 << 30;
/// Initial range of an exact search in bytes, and the maximum number of searches per hole.
const SEARCH_BYTES: u64 = 4 << 20;
const SEARCHES_MAX: usize = 9;

/// Sorts ranges, and joins those that touch.
fn merged(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, kept| {
        let touches = next.start <= kept.end;
        if touches {
            kept.end = kept.end.max(next.end);
        }
        touches
    });
    ranges
}

/// The first offset from `at` on that is in one of the merged `ranges`.
fn first_in(ranges: &[Range<u64>], at: u64) -> u64 {
    let next = ranges.get(ranges.partition_point(|range| range.end <= at));
    next.map_or(u64::MAX, |range| range.start.max(at))
}

impl Image<'_> {
    /// The image's own objects in the [`MAP_RANGE_BYTES`] from `start`, which must be object-aligned.
    fn own_objects(&self, start: u64) -> io::Result<Vec<Range<u64>>> {
        self.object_bytes()?;
        let end = self.bytes()?.min(start + MAP_RANGE_BYTES);
        match start < end {
            true => self.differences(start..end, false, true).map(merged),
            false => Ok(Vec::new()),
        }
    }

    /// The ranges in which the image's ancestors may have data, sorted.
    pub(crate) fn inherited(&self) -> io::Result<Vec<Range<u64>>> {
        let mut ranges = Vec::new();
        for ancestor in self.ancestors()? {
            for start in (0..ancestor.bytes()?).step_by(MAP_RANGE_BYTES as usize) {
                ranges.extend(ancestor.own_objects(start)?);
            }
        }
        Ok(merged(ranges))
    }

    /// How many bytes from `at` on are known to be zero. `skip` is [`Holes::skip`] for this image.
    pub(crate) fn hole_length(&self, at: u64, skip: impl Fn(u64) -> u64) -> io::Result<u64> {
        let (bytes, mut start, mut window) = (self.bytes()?, at, SEARCH_BYTES);
        for _ in 0..SEARCHES_MAX {
            let end = start + window;
            if start < bytes
                && let Some(data) = self.extents(start..bytes.min(end))?.first()
            {
                return Ok(data.start.saturating_sub(at));
            }
            start = skip(end);
            if start == end {
                window *= 2;
            }
        }
        Ok(start - at)
    }
}

/// Skips the holes of one image by its object maps.
#[derive(Default)]
pub struct Holes {
    /// The ancestors' data ranges, cached because they never change. `None`: they could not be listed.
    inherited: OnceLock<Option<Vec<Range<u64>>>>,
}

impl Holes {
    /// The end of a zero range that starts at `at`, or `at` if none is known.
    ///
    /// The image must be read-only or locked: later releases of Ceph take the lock for this, without fencing.
    pub fn skip(&self, image: &Image<'_>, at: u64) -> u64 {
        // Check the ancestors first, because concurrent flattening moves data from them into the image.
        let inherited = self.inherited.get_or_init(|| image.inherited().ok());
        let inherited = inherited.as_ref().map_or(at, |ranges| first_in(ranges, at));
        if inherited == at {
            return at;
        }
        let start = at - at % OBJECT_BYTES_MAX;
        let own = image
            .own_objects(start)
            .map_or(at, |ranges| first_in(&ranges, at));
        own.min(inherited).min(start + MAP_RANGE_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ranges_of_several_layers_are_merged_and_searched() {
        let ranges = merged(vec![20..24, 4..16, 8..12, 16..18]);
        assert_eq!(ranges, [4..18, 20..24]);
        let found = [0, 13, 18, 24].map(|at| first_in(&ranges, at));
        assert_eq!(found, [4, 13, 20, u64::MAX]);
    }
}
