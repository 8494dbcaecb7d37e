//! Imports images into Ceph. A volume is a clone of a [base](crate::storage::bases), which stays as long as it has clones.
//!
//! A base is `base_<key>.<content>.<host>-<time>` after the cluster's prefix, where `content` is that of the volume for which
//! it was made. Each attempt has its own name, so a base is never renamed or replaced.
//!
//! ```text
//!   create and open ──► write ──► snapshot ──► first clone ──► close … no clones ──► remove the snapshot ──► remove
//! ```
//!
//! Only the snapshot can be cloned, so an incomplete base is never used. Each import and each removal in the pool removes the
//! bases that are not open and have no clones. Ceph decides a race with a new clone: it either refuses the clone, or keeps the
//! snapshot until that clone is gone.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::time::{SystemTime, UNIX_EPOCH};

use drover_proto::ApiError;
use drover_proto::v1::Volume;
use drover_rbd::Pool;

use super::{CephPool, images};
use crate::config::Config;
use crate::host::copy;
use crate::storage::bases::{self, Turn};
use crate::storage::content::{Content, Sink};
use crate::storage::volumes::not_desired;
use crate::storage::volumes::source::Source;

/// Name prefix of a base image. It cannot clash with volume names, which have no underscore.
const BASE: &str = "base_";
/// The RBD snapshot of a complete base.
const SNAPSHOT: &str = "base";

struct Import<'a> {
    pool: &'a Pool,
    host: &'a str,
    volume: &'a Volume,
    /// The name of the volume's RBD image.
    name: String,
    /// Name prefix of the bases of the imported image.
    prefix: String,
    may_continue: &'a dyn Fn(u64) -> bool,
}

impl Import<'_> {
    fn check(&self, done: u64) -> io::Result<()> {
        (self.may_continue)(done).then_some(()).ok_or_else(copy::stopped)
    }

    /// Creates the volume's image as a clone, unless it exists. Fails with `NotFound` if there is no complete base.
    fn clone_base(&self) -> io::Result<()> {
        let (pool, size_bytes) = (self.pool, self.volume.size_bytes);
        images::create_once(pool, &self.name, self.host, |part| {
            for (base, id) in pool.find_images(&self.prefix)? {
                let Some(bytes) = pool.image_bytes(&id)?.filter(|bytes| *bytes <= size_bytes) else {
                    continue;
                };
                match pool.clone_snapshot(&base, SNAPSHOT, part) {
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    cloned => cloned?,
                }
                let clone = pool.open(part, true)?.ok_or(ErrorKind::NotFound)?;
                clone.grow(size_bytes)?;
                return self.check(bytes);
            }
            Err(ErrorKind::NotFound.into())
        })
    }

    fn read(&self, converted: &mut File, sink: Sink<'_>) -> io::Result<()> {
        converted.read_all(u64::MAX, &|data, at| self.check(at).and_then(|()| sink(data, at)))
    }

    /// Creates a base from the converted image, and clones the volume from it.
    fn create_base(&self, converted: &mut File) -> io::Result<()> {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let (prefix, content, host) = (&self.prefix, self.volume.content_id, self.host);
        let name = format!("{prefix}{content}.{host}-{}", since.as_millis());
        // Keep the base open, so that no other host removes it.
        let mut opened = None;
        images::write(self.pool, &name, converted.metadata()?.len(), |sink| {
            opened = self.pool.open(&name, true)?;
            self.read(converted, sink)
        })?;
        let base = opened.ok_or(ErrorKind::NotFound)?;
        base.create_snapshot(SNAPSHOT)?;
        self.clone_base()
    }

    /// Creates the volume's image without a base.
    fn copy(&self, converted: &mut File) -> io::Result<()> {
        images::create_once(self.pool, &self.name, self.host, |part| {
            images::write(self.pool, part, self.volume.size_bytes, |sink| {
                self.read(converted, sink)
            })
        })
    }
}

impl CephPool {
    pub(super) fn bases_prefix(&self) -> String {
        format!("{}{BASE}", self.prefix)
    }

    /// Creates the volume's content from its image, unless it exists.
    pub(super) fn import(
        &self,
        config: &Config,
        volume: &Volume,
        source: &Source,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> Result<(), ApiError> {
        let key = bases::key(&volume.image, &volume.image_blake3);
        let _turn = Turn::wait(&self.name, &key, may_continue).ok_or_else(not_desired)?;
        let pool = self.connect_for_copy().map_err(self.unusable(&volume.name))?;
        let import = Import {
            pool: &pool,
            host: &config.name,
            volume,
            name: self.image_of(volume),
            prefix: format!("{}{key}.", self.bases_prefix()),
            may_continue,
        };
        let imported = self.clone_or_convert(config, source, &import);
        if let Err(error) = self.release_bases(&pool, Some(volume.content_id)) {
            tracing::warn!(
                pool = self.name,
                "an unused base stays until the next removal: {error}"
            );
        }
        imported
    }

    fn clone_or_convert(
        &self,
        config: &Config,
        source: &Source,
        import: &Import<'_>,
    ) -> Result<(), ApiError> {
        let Import {
            volume, may_continue, ..
        } = *import;
        let failed = |error: io::Error| match error.kind() {
            ErrorKind::Interrupted => not_desired(),
            _ => self.unusable(&volume.name)(error),
        };
        match import.clone_base() {
            Err(error) if error.kind() != ErrorKind::Interrupted => {}
            cloned => return cloned.map_err(failed),
        }
        // Convert into a temporary file, because converters cannot write to RBD.
        let disk = source.open(volume, &config.data_dir, may_continue)?;
        let mut converted = tempfile::tempfile_in(&config.data_dir).map_err(failed)?;
        converted.set_len(disk.base_bytes).map_err(failed)?;
        disk.copy_to(&converted, may_continue).map_err(failed)?;
        // Dropping the disk frees its unpacked file.
        drop(disk);
        match import.create_base(&mut converted) {
            // Another host may have removed the base before it was opened, or the pool's settings may forbid the clone.
            Err(error) if !matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::StorageFull) => {
                tracing::warn!(image = volume.image, "copying the image without a base: {error}");
                import.copy(&mut converted).map_err(failed)
            }
            created => created.map_err(failed),
        }
    }

    /// Removes the bases that have no clones and are not being made. Fails if one is still being made for `content`, so that
    /// the removal of that content is retried.
    pub(super) fn release_bases(&self, pool: &Pool, content: Option<u64>) -> io::Result<()> {
        let (prefix, mut released) = (self.bases_prefix(), Ok(()));
        for (base, id) in pool.find_images(&prefix)? {
            if pool.has_clones(&id)? {
                continue;
            }
            let made_for = base[prefix.len()..].split('.').nth(1);
            let is_own = content.is_some() && made_for.and_then(|id| id.parse::<u64>().ok()) == content;
            match remove_base(pool, &base, is_own) {
                // The base was cloned in the meantime.
                Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {}
                Err(error) if error.kind() == ErrorKind::ResourceBusy && !is_own => {}
                removed => released = released.and(removed),
            }
        }
        released
    }
}

/// Removes a base image; fails with `ResourceBusy` if it is open. A base that is still being created cannot be opened,
/// and counts as busy unless `is_own` is set.
fn remove_base(pool: &Pool, base: &str, is_own: bool) -> io::Result<()> {
    let is_busy = match pool.open(base, false)? {
        Some(image) => !image.watchers()?.is_empty(),
        None => !is_own,
    };
    if is_busy {
        return Err(ErrorKind::ResourceBusy.into());
    }
    pool.remove_snapshot(base, SNAPSHOT)?;
    pool.remove(base)
}
