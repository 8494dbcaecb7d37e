//! Reads and creates whole images.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::time::{SystemTime, UNIX_EPOCH};

use drover_migration::zero::is_zero;
use drover_proto::space::{Guard, Space};
use drover_rbd::{Holes, Pool, Reader};

use crate::storage::content::{Content, PIECE_BYTES, Sink};

/// Bytes of an image covered by one extent query. Limits the query's memory use and duration.
const EXTENTS_RANGE_BYTES: u64 = 256 << 20;
/// Granularity of zero detection, in bytes. All-zero chunks are not written.
const SPARSE_BYTES: usize = 1 << 20;

/// An image or an RBD snapshot that is being read.
pub struct ImageContent {
    reader: Reader,
    holes: Holes,
    /// The byte range of the last extent query, and the data extents found in it.
    listed: (Range<u64>, Vec<Range<u64>>),
    /// Read cache: the offset and data of the last Ceph read. Avoids small requests, which are slow.
    buffer: (u64, Vec<u8>),
}

impl ImageContent {
    /// Opens the first of these images that exists, at the given snapshot if any.
    pub fn open(pool: Pool, images: &[(&str, Option<&str>)]) -> io::Result<Option<Box<dyn Content>>> {
        let Some(reader) = pool.into_reader(images)? else {
            return Ok(None);
        };
        Ok(Some(Box::new(Self {
            reader,
            holes: Holes::default(),
            listed: Default::default(),
            buffer: Default::default(),
        })))
    }
}

impl Content for ImageContent {
    fn bytes(&self) -> io::Result<u64> {
        self.reader.with(|image| image.bytes())
    }

    fn next_data(&mut self, at: u64, end: u64) -> io::Result<Option<(u64, u64)>> {
        if at >= end {
            return Ok(None);
        }
        if !self.listed.0.contains(&at) {
            let hole_end = self.reader.with(|image| self.holes.skip(image, at));
            self.listed = if hole_end > at {
                (at..end.min(hole_end), Vec::new())
            } else {
                let range = at..end.min(at + EXTENTS_RANGE_BYTES);
                (range.clone(), self.reader.with(|image| image.extents(range))?)
            };
        }
        let (range, extents) = &self.listed;
        // If the range has no data, return its last byte, so that the caller can report progress or stop.
        let next = extents.iter().find(|extent| extent.end > at);
        let next = next.cloned().unwrap_or(range.end - 1..range.end);
        Ok(Some((next.start.max(at), next.end.min(end))))
    }

    fn read(&mut self, out: &mut [u8], at: u64) -> io::Result<()> {
        let ((start, data), end) = (&mut self.buffer, at + out.len() as u64);
        if at < *start || end > *start + data.len() as u64 {
            let extent = self
                .listed
                .1
                .iter()
                .find(|extent| extent.end > at && extent.start < end);
            let end = extent.map_or(end, |extent| extent.end.min(at + PIECE_BYTES).max(end));
            let mut piece = vec![0; (end - at) as usize];
            self.reader.with(|image| image.read(&mut piece, at))?;
            (*start, *data) = (at, piece);
        }
        out.copy_from_slice(&data[(at - *start) as usize..][..out.len()]);
        Ok(())
    }
}

/// Atomically creates an image unless it exists. `create` receives the temporary name.
pub fn create_once(
    pool: &Pool,
    name: &str,
    host: &str,
    create: impl FnOnce(&str) -> io::Result<()>,
) -> io::Result<()> {
    let exists = || pool.open(name, false).map(|image| image.is_some());
    // A killed agent's temporary image cannot be removed for 30 s, so each attempt uses a unique name.
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let (part, mut created) = (format!("{name}.part-{host}-{}", since.as_millis()), Ok(()));
    if !exists()? {
        created = create(&part).and_then(|()| pool.rename(&part, name));
    }
    let removed = if exists()? {
        // Another host may have created the image first, which counts as success.
        created = pool
            .finish_rename(&part, name)
            .and_then(|()| finish_renames(pool, name));
        remove_parts(pool, name)
    } else {
        // Remove only this attempt's temporary image: another host may be about to rename its own into place.
        pool.remove(&part)
    };
    if let Err(error) = removed {
        tracing::warn!(
            image = name,
            "an incomplete copy stays until the image is removed: {error}"
        );
    }
    created
}

/// Creates a thin image with the data of `fill`; fails before it would use the pool's reserve.
pub fn write(
    pool: &Pool,
    name: &str,
    bytes: u64,
    fill: impl FnOnce(Sink<'_>) -> io::Result<()>,
) -> io::Result<()> {
    pool.create(name, bytes)?;
    let image = pool.open(name, true)?.ok_or(ErrorKind::NotFound)?;
    let guard = Guard::for_copy();
    let measure = || {
        pool.space()
            .ok()?
            .map(|(_, free)| Space::with_fixed_reserve(free))
    };
    fill(&|data, at| {
        let pieces = data.chunks(SPARSE_BYTES).zip((at..).step_by(SPARSE_BYTES));
        let mut pieces = pieces.filter(|(piece, _)| !is_zero(piece));
        pieces.try_for_each(|(piece, at)| {
            guard.admit(piece.len() as u64, measure)?;
            image.write(piece, at)
        })
    })
}

/// Removes the incomplete copies of an image, of all hosts. Those that are being written cannot be removed.
pub fn remove_parts(pool: &Pool, image: &str) -> io::Result<()> {
    finish_renames(pool, image)?;
    remove_all(pool, &format!("{image}.part-"))
}

/// Completes interrupted renames. They leave both names, so removing the temporary name would delete the final image.
fn finish_renames(pool: &Pool, image: &str) -> io::Result<()> {
    let parts = pool.find_images(&format!("{image}.part-"))?;
    parts
        .iter()
        .try_for_each(|(part, _)| pool.finish_rename(part, image))
}

/// Removes the images whose names begin with `prefix`.
pub fn remove_all(pool: &Pool, prefix: &str) -> io::Result<()> {
    let images = pool.find_images(prefix)?.into_iter();
    images
        .map(|(image, _)| pool.remove(&image))
        .fold(Ok(()), Result::and)
}
