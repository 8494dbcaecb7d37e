//! Reads and writes a volume's file piece by piece, for copies to and from pools of another kind.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use drover_proto::ApiError;
use drover_proto::v1::Volume;

use super::{
    content_exists, create, data_file, finish_copy, last_writer_generation, moves, open_content, path,
    unusable,
};
use crate::host::copy;
use crate::storage::content::{Content, Fill, Sink};
use crate::util::files::create_private_folder;

/// Opens the file of a volume that has no writer; `None` if it was never used.
pub(crate) fn open_idle(pool: &Path, volume: &Volume) -> Result<Option<File>, ApiError> {
    let file = open_content(pool, volume)?;
    if let Some(file) = &file {
        moves::check_no_writer(file, pool, volume)?;
    }
    Ok(file)
}

/// A version string that changes when a VM takes the volume, or any program writes to its file.
pub(crate) fn version(pool: &Path, volume: &Volume) -> Result<String, ApiError> {
    // Open the file, so that NFS fetches fresh timestamps from the server.
    let Some(file) = open_content(pool, volume)? else {
        return Ok(String::new());
    };
    let found = file
        .metadata()
        .and_then(|metadata| Ok((metadata.len(), metadata.modified()?)));
    let (bytes, modified) =
        found.map_err(|error| unusable(volume, &path(pool, volume), &error.to_string()))?;
    let generation = last_writer_generation(&pool.join(&volume.name));
    Ok(format!("{generation:?} {bytes} {modified:?}"))
}

/// Creates the destination folder of a volume move, and returns the path of the destination file.
pub(crate) fn prepare_copy(pool: &Path, volume: &Volume) -> Result<PathBuf, ApiError> {
    let path = path(pool, volume);
    content_exists(volume, &path, "the move has no content id")?;
    create_private_folder(&pool.join(&volume.name))
        .and_then(|()| File::open(pool)?.sync_all())
        .map_err(|error| unusable(volume, &path, &error.to_string()))?;
    Ok(path)
}

/// Gives the volume's data to `sink`.
pub fn read_content(pool: &Path, volume: &Volume, sink: Sink<'_>) -> Result<(), ApiError> {
    let Some(mut file) = open_idle(pool, volume)? else {
        return Ok(());
    };
    file.read_all(u64::MAX, sink)
        .map_err(|error| unusable(volume, &path(pool, volume), &format!("cannot be copied: {error}")))
}

/// Creates the volume's file from the data of `fill`, unless it exists.
pub fn write_content(pool: &Path, volume: &Volume, host: &str, fill: Fill<'_>) -> Result<(), ApiError> {
    let path = path(pool, volume);
    let failed = |error: io::Error| unusable(volume, &path, &error.to_string());
    let exists = || content_exists(volume, &path, "the move has no content id");
    if !exists()? {
        let fault = Cell::new(None);
        let temp_name = format!(".{}.{host}.move", data_file(volume.content_id));
        let created = create(pool, volume, &temp_name, |file| {
            let writer = copy::GuardedWriter::default();
            let filled = fill(&|data, at| writer.write(file, data, at));
            filled.map_err(|error| {
                fault.set(Some(error));
                copy::stopped()
            })
        });
        // Judge success by the final file, because a host that finished first removes this host's temporary file.
        if !exists()? {
            let error = created.err().unwrap_or_else(|| io::ErrorKind::NotFound.into());
            return Err(fault.take().unwrap_or_else(|| failed(error)));
        }
    }
    finish_copy(pool, volume).map_err(failed)
}
