//! Removes images once nothing needs them.
//!
//! An image with snapshots or clones cannot be removed, so a removed content is only renamed to `<volume>.<content>.removed`.
//! Each removal then looks at the images that it may have freed. What an interrupted removal leaves behind is found by a sweep
//! of the whole pool, which is too slow to follow each one. Every step can be repeated, by any host.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use drover_proto::v1::{MeasureContentsRequest, MeasureContentsResponse};
use drover_rbd::{PIN, Pool};

use super::snapshots::{REMOVED, names_of};
use super::{CephPool, images};
use crate::storage::snapshots;

/// Maximum size of a snapshot's index, in bytes.
const INDEX_BYTES_MAX: u64 = 64 << 10;
/// Maximum time of a measurement of contents.
const MEASUREMENT_TIME_MAX: Duration = Duration::from_secs(60);
/// Minimum time between two sweeps, unless a removal has failed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// The snapshots of VMs that contain this image.
fn snapshot_ids(pool: &Pool, image: &str) -> io::Result<Vec<String>> {
    let mut names = pool
        .open(image, false)?
        .map_or(Ok(Vec::new()), |image| image.snapshots())?;
    names.retain(|name| snapshots::is_id(name));
    Ok(names)
}

/// The name that the image's parent had before any removal; `None` if there is no such image, or it is not a clone.
fn parent_of(pool: &Pool, image: &str) -> io::Result<Option<String>> {
    let parent = pool
        .open(image, false)?
        .map_or(Ok(None), |image| image.parent_name())?;
    Ok(parent.map(|name| name.trim_end_matches(REMOVED).to_owned()))
}

impl CephPool {
    /// Serializes removals: concurrent ones would take an image's lock from each other and wait for owners that have
    /// exited. `remove` returns the names of the images that may now be unreferenced.
    fn in_turn(&self, pool: &Pool, remove: impl FnOnce() -> io::Result<Vec<String>>) -> io::Result<()> {
        /// When each pool was last swept. A failure leaves no entry.
        static SWEPT: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());
        let mut swept = SWEPT.lock().unwrap_or_else(PoisonError::into_inner);
        let recently = swept
            .remove(&self.name)
            .filter(|at| at.elapsed() < SWEEP_INTERVAL);
        self.release(pool, remove()?)?;
        if recently.is_none() {
            self.collect(pool)?;
        }
        swept.insert(self.name.clone(), recently.unwrap_or_else(Instant::now));
        Ok(())
    }

    /// Removes a snapshot. The clones of its volumes keep their data.
    pub(super) fn remove_index(&self, id: &str) -> io::Result<()> {
        let (pool, index) = (self.connect()?, self.index(id));
        self.in_turn(&pool, || {
            let mut volumes = Vec::new();
            if let Some(image) = pool.open(&index, false)? {
                let mut text = vec![0; image.bytes()?.min(INDEX_BYTES_MAX) as usize];
                image.read(&mut text, 0)?;
                let text = String::from_utf8_lossy(&text);
                let lines = text.lines().filter(|line| line.starts_with(&self.prefix));
                volumes.extend(lines.map(str::to_owned));
            }
            for image in volumes.iter().flat_map(|volume: &String| names_of(volume)) {
                pool.remove_snapshot(&image, id)?;
            }
            pool.remove(&index)?;
            // A delayed request may have created an RBD snapshot meanwhile. From now on its creator finds no index, and removes it.
            for image in volumes.iter().flat_map(|volume: &String| names_of(volume)) {
                self.remove_if_orphaned(&pool, &image, id)?;
            }
            images::remove_all(&pool, &format!("{index}."))?;
            Ok(volumes)
        })
    }

    /// Removes a volume's RBD image. If it has snapshots or clones, removal is deferred until they are gone.
    pub(super) fn remove_image(&self, pool: &Pool, image: &str) -> io::Result<()> {
        self.in_turn(pool, || {
            let [_, removed] = names_of(image);
            pool.finish_rename(image, &removed)?;
            images::remove_parts(pool, &format!("{image}{PIN}"))?;
            let parent = parent_of(pool, image)?;
            // Check for snapshots first: with `rbd_move_to_trash_on_remove` set, librbd would remove them with the image.
            let removal = match snapshot_ids(pool, image)?.is_empty() {
                true => pool.remove(image),
                false => Err(ErrorKind::DirectoryNotEmpty.into()),
            };
            match removal {
                Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => pool.rename(image, &removed)?,
                removed => removed?,
            }
            Ok(parent.into_iter().chain([image.to_owned()]).collect())
        })
    }

    /// See `Agent.MeasureContents`.
    pub(super) fn measure(&self, request: &MeasureContentsRequest) -> io::Result<MeasureContentsResponse> {
        let deadline = Instant::now() + Duration::from_millis(request.duration_ms).min(MEASUREMENT_TIME_MAX);
        let (pool, mut measured) = (self.connect()?, MeasureContentsResponse::default());
        let freeable_bytes = |content| -> io::Result<u64> {
            let image = pool.open(&self.content_image(content)?, false)?;
            image.map_or(Ok(0), |image| image.freeable_bytes(deadline))
        };
        for content in &request.contents {
            match (Instant::now() < deadline).then(|| freeable_bytes(content)) {
                Some(Ok(bytes)) => measured.freeable_bytes += bytes,
                Some(Err(error)) => {
                    tracing::warn!(volume = content.stored_name, %error, "cannot measure a trash entry");
                    measured.is_partial = true;
                }
                None => measured.is_partial = true,
            }
        }
        Ok(measured)
    }

    /// Removes the pin snapshot of a flattened image, and the ancestor images that are no longer referenced.
    pub(super) fn unpin(&self, image: &str) -> io::Result<()> {
        self.release(&self.connect()?, vec![image.to_owned()])
    }

    fn has_index(&self, pool: &Pool, id: &str) -> io::Result<bool> {
        pool.open(&self.index(id), false).map(|index| index.is_some())
    }

    /// Removes the image's RBD snapshot `id` if it has no index.
    pub(super) fn remove_if_orphaned(&self, pool: &Pool, image: &str, id: &str) -> io::Result<()> {
        if !self.has_index(pool, id)? && snapshot_ids(pool, image)?.iter().any(|name| name == id) {
            pool.remove_snapshot(image, id)?;
        }
        Ok(())
    }

    /// Removes the unreferenced `.removed` images and pins of `contents`, then does the same for their ancestors, and
    /// finally removes unused base images.
    fn release(&self, pool: &Pool, mut contents: Vec<String>) -> io::Result<()> {
        while let Some(content) = contents.pop() {
            if !content.starts_with(&self.prefix) {
                continue;
            }
            let ([image, removed], pin) = (names_of(&content), format!("{content}{PIN}"));
            let parent = parent_of(pool, &removed)?;
            if self.remove_if_unused(pool, &removed)? {
                contents.extend(parent);
            }
            if let Some(pinned) = parent_of(pool, &pin)?
                && parent_of(pool, &image)?.is_none()
                && parent_of(pool, &removed)?.is_none()
            {
                pool.remove(&pin)?;
                contents.push(pinned);
            }
        }
        self.release_bases(pool, None)
    }

    /// Removes the image's orphaned RBD snapshots (no index), then the image if possible. Returns whether the image was removed.
    fn remove_if_unused(&self, pool: &Pool, image: &str) -> io::Result<bool> {
        if pool.open(image, false)?.is_none() {
            return Ok(false);
        }
        let mut is_needed = false;
        for id in snapshot_ids(pool, image)? {
            if self.has_index(pool, &id)? {
                is_needed = true;
            } else {
                pool.remove_snapshot(image, &id)?;
            }
        }
        if is_needed {
            return Ok(false);
        }
        match pool.remove(image) {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(false),
            removed => removed.map(|()| true),
        }
    }

    /// Whether only the sweep finishes an interrupted removal of this image. Removals of contents and indexes are retried by
    /// name instead, because a new image may have reused the name.
    fn is_found_only_by_sweep(&self, image: &str) -> bool {
        image.starts_with(&self.bases_prefix())
            || image.ends_with(REMOVED)
            || image.ends_with(PIN)
            || image[self.prefix.len()..].contains(".part-")
    }

    /// Completes the removals that were interrupted. Their images are in Ceph's trash, and in no listing.
    fn finish_removals(&self, pool: &Pool) -> io::Result<()> {
        let finish = |image: &String| -> io::Result<()> {
            let is_leftover = self.is_found_only_by_sweep(image)
                || match self.snapshot_of(image) {
                    Some(id) => *image != self.index(id) && !self.has_index(pool, id)?,
                    None => false,
                };
            if is_leftover { pool.remove(image) } else { Ok(()) }
        };
        let images = pool.interrupted_removals(&self.prefix)?;
        images.iter().map(finish).fold(Ok(()), Result::and)
    }

    /// Garbage-collects the pool: removes snapshot files without an index, and unreferenced `.removed` images and pins.
    pub(super) fn collect(&self, pool: &Pool) -> io::Result<()> {
        if let Err(error) = self.finish_removals(pool) {
            tracing::warn!(
                pool = self.name,
                "a partly removed image stays until the next sweep: {error}"
            );
        }
        let images: BTreeMap<String, String> = pool.find_images(&self.prefix)?.into_iter().collect();
        for (image, id) in images
            .keys()
            .filter_map(|image| Some((image, self.snapshot_of(image)?)))
        {
            // Keep the temporary image of an index that is still being created.
            let is_file = !image.starts_with(&format!("{}.part-", self.index(id)));
            if is_file && !images.contains_key(&self.index(id)) && !self.has_index(pool, id)? {
                pool.remove(image)?;
            }
        }
        let contents = images
            .keys()
            .filter_map(|image| image.strip_suffix(REMOVED).or(image.strip_suffix(PIN)));
        self.release(pool, contents.map(str::to_owned).collect())
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1;

    use super::*;

    #[test]
    fn trash_sweep_skips_volume_images_and_snapshot_indexes() {
        let pool = CephPool::new("prod", &v1::CephPool::default());
        for (name, expected) in [
            ("web.7.removed", true),
            ("web.7.pin", true),
            ("web.7.part-host1-1", true),
            ("snapshot_s7.memory.part-host1-1", true),
            ("base_0f.7.host1-1", true),
            ("web.7", false),
            ("part-1.7", false),
            ("removed.7", false),
            ("snapshot_s7", false),
        ] {
            let image = format!("drover.prod.{name}");
            assert_eq!(pool.is_found_only_by_sweep(&image), expected, "{name}");
        }
    }
}
