//! Creates a volume's file from an image: as a reflink of its [base](crate::storage::bases), or else by converting it.
//!
//! A new base is a reflink of the converted file, made before any guest can write to that. Until it is complete it is a temporary
//! file of the volume's content, so whatever a killed agent leaves behind is removed with the others.

use std::fs::File;
use std::io;
use std::path::Path;

use drover_proto::v1::Volume;
use drover_proto::{ApiError, Code};
use rustix::fs::ioctl_ficlone;

use super::source::Source;
use super::{
    content_exists, create_by_copy, create_temp, data_file, finish_copy, not_desired, path, unusable,
};
use crate::host::copy;
use crate::storage::bases::{self, Turn};
use crate::util::files::remove_if_present;

/// See [`super::import_image`].
pub(crate) fn import(
    pool: &Path,
    volume: &Volume,
    (source, host): (&Source, &str),
    may_continue: &dyn Fn(u64) -> bool,
) -> Result<(), ApiError> {
    let path = path(pool, volume);
    let exists = || content_exists(volume, &path, "it is not created from an image");
    // Ignore a failure if the file exists by then: a host that finished first removes this host's temporary file.
    if !exists()?
        && let Err(fault) = clone_or_convert(pool, volume, (source, host), may_continue)
        && !exists()?
    {
        return Err(fault);
    }
    finish_copy(pool, volume).map_err(|error| unusable(volume, &path, &error.to_string()))
}

fn clone_or_convert(
    pool: &Path,
    volume: &Volume,
    (source, host): (&Source, &str),
    may_continue: &dyn Fn(u64) -> bool,
) -> Result<(), ApiError> {
    let key = bases::key(&volume.image, &volume.image_blake3);
    let temp_name = format!(".{}.{host}.fill", data_file(volume.content_id));
    // Cache base images only with reflinks, because a full copy would double the first volume's space and writes.
    let keeps_bases = copy::supports_reflinks(pool).unwrap_or(false);
    let wait = || Turn::wait(&pool.to_string_lossy(), &key, may_continue).ok_or_else(not_desired);
    let _turn = keeps_bases.then(wait).transpose()?;
    let fits = |base: &File| base.metadata().is_ok_and(|base| base.len() <= volume.size_bytes);
    if let Some(base) = bases::open(pool, &key).filter(fits) {
        let cloned = create_by_copy(pool, volume, &temp_name, may_continue, |to, go_on| {
            copy::copy_thin(&base, to, go_on)
        });
        match cloned {
            // Fall back to converting, because on NFS an open base becomes unreadable when another host removes it.
            Err(fault) if fault.code != Code::VmStopped => {
                tracing::warn!("converting the image, because its base cannot be cloned: {fault}");
            }
            cloned => return cloned,
        }
    }
    let disk = source.open(volume, pool, may_continue)?;
    create_by_copy(pool, volume, &temp_name, may_continue, |to, go_on| {
        disk.copy_to(to, go_on)?;
        if keeps_bases {
            // Sync first, so that a write error fails the import instead of only the optional caching of the base.
            to.sync_all()?;
            if let Err(error) = keep_base(pool, volume, (&key, host), to, disk.base_bytes) {
                tracing::warn!(image = volume.image, "cannot keep the converted image: {error}");
            }
        }
        Ok(())
    })
}

/// Caches the first `bytes` of the converted file as a base image.
fn keep_base(
    pool: &Path,
    volume: &Volume,
    (key, host): (&str, &str),
    converted: &File,
    bytes: u64,
) -> io::Result<()> {
    let folder = pool.join(&volume.name);
    let temp = folder.join(format!(".{}.{host}.base", data_file(volume.content_id)));
    let keep = || {
        let base = create_temp(&folder, &temp)?;
        ioctl_ficlone(&base, converted)?;
        base.set_len(bytes)?;
        base.sync_all()?;
        bases::add(pool, (key, host), &temp)
    };
    keep().and(remove_if_present(&temp))
}
