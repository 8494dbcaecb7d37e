//! Finds and takes over images that the cluster does not know. A foreign image becomes a volume's content by a rename.

use std::io::{self, ErrorKind};

use drover_proto::fd_passing::SNAPSHOT_MANIFEST;
use drover_proto::v1::{DataName, ForeignImage, PoolFile, PoolVolume};
use drover_rbd::Pool;

use super::CephPool;
use crate::storage::snapshots::{MANIFEST_HEAD_BYTES, id_in_manifest};
use crate::vmm::id::is_name;

fn not_found() -> io::Error {
    io::Error::new(ErrorKind::NotFound, "not found; see `ctl pool scan`")
}

/// Looks up an image's ID. Unlike opening the image, the lookup ignores a stale name left by an interrupted rename.
fn id_of(pool: &Pool, image: &str) -> io::Result<String> {
    let shorter = image.strip_suffix(|_: char| true).unwrap_or_default();
    let mut images = pool.find_images(shorter)?.into_iter();
    images
        .find(|(name, _)| name == image)
        .map(|(_, id)| id)
        .ok_or_else(not_found)
}

impl CephPool {
    pub(super) fn list_foreign(&self) -> io::Result<Vec<ForeignImage>> {
        let (pool, mut found) = (self.connect()?, Vec::new());
        for (name, id) in pool.find_images("")? {
            if !name.starts_with(&self.prefix) {
                let size_bytes = pool.image_bytes(&id)?;
                found.extend(size_bytes.map(|size_bytes| ForeignImage { name, size_bytes }));
            }
        }
        Ok(found)
    }

    /// The complete snapshots that were moved into the pool: their ids, and the numbers of their images.
    pub(super) fn list_copies(&self) -> io::Result<Vec<(String, u64)>> {
        let (pool, mut found) = (self.connect()?, Vec::new());
        for (index, id) in pool.find_images(&self.index(""))? {
            let files_id = self
                .snapshot_of(&index)
                .filter(|files_id| self.index(files_id) == index);
            let Some(number) = files_id.and_then(|id| id.strip_prefix('s')?.parse::<u64>().ok()) else {
                continue;
            };
            // Recognize a moved snapshot by its one-byte index (an empty line), because opening every manifest would be slow.
            if pool.image_bytes(&id)? != Some(1) {
                continue;
            }
            if let Some(manifest) = pool.open(&format!("{index}.{SNAPSHOT_MANIFEST}"), false)? {
                let mut head = vec![0; manifest.bytes()?.min(MANIFEST_HEAD_BYTES) as usize];
                manifest.read(&mut head, 0)?;
                found.extend(id_in_manifest(&head).map(|id| (id, number)));
            }
        }
        Ok(found)
    }

    pub(super) fn content_image(&self, data: &DataName) -> io::Result<String> {
        let image = is_name(&data.stored_name).then(|| self.image(&data.stored_name, data.content_id));
        image.ok_or_else(not_found)
    }

    /// See `Agent.PrepareAdoption`.
    pub(super) fn take_over(&self, data: &DataName, rename_to: Option<&DataName>) -> io::Result<PoolVolume> {
        let is_foreign = !data.rbd_image.is_empty();
        let name = match is_foreign {
            true if data.rbd_image.starts_with(&self.prefix) => return Err(not_found()),
            true => data.rbd_image.clone(),
            false => self.content_image(data)?,
        };
        let pool = self.connect()?;
        let id = id_of(&pool, &name)?;
        let found = match is_foreign {
            true => PoolVolume {
                pool: self.name.clone(),
                files: vec![PoolFile {
                    size_bytes: pool.image_bytes(&id)?.ok_or_else(not_found)?,
                    ..PoolFile::default()
                }],
                ..PoolVolume::default()
            },
            false => self.describe(&pool, &name, &id)?.ok_or_else(not_found)?,
        };
        {
            let image = pool.open(&name, false)?.ok_or_else(not_found)?;
            image.check_unwatched()?;
            // Rename only standalone images, because snapshots and clones refer to an image by name.
            if is_foreign || rename_to.is_some() {
                image.check_standalone()?;
            }
        }
        let Some(to) = rename_to else {
            return Ok(found);
        };
        let target = self.content_image(to)?;
        pool.finish_rename(&name, &target)?;
        if pool.open(&name, false)?.is_some() {
            pool.rename(&name, &target)?;
        }
        if !is_foreign {
            // Move only the identity. The old name keeps its fencing token, so that earlier writers are still rejected.
            pool.set_identity(&target, pool.identity(&name)?.as_deref())?;
            pool.set_identity(&name, None)?;
            pool.set_tracking_record(&name, None)?;
        }
        // Check again, because a client may have opened the image by its old name just before the rename.
        pool.open(&target, false)?
            .ok_or_else(not_found)?
            .check_unwatched()?;
        self.describe(&pool, &target, &id)?.ok_or_else(not_found)
    }
}
