//! Manages the file into which a migration target receives a volume. The file has a temporary name until it is
//! complete, so a file with the final name is never partial. Each file is written by only one VMM.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use drover_proto::ApiError;
use drover_proto::v1::Volume;

use super::{Files, content_exists, create_temp, data_file, fence, identity, path, unusable};
use crate::util::files::remove_if_present;

const NO_CONTENT_ID: &str = "the move has no content id";

fn temp_path(pool: &Path, volume: &Volume) -> PathBuf {
    let name = format!(".{}.mirror", data_file(volume.content_id));
    pool.join(&volume.name).join(name)
}

/// Creates the file, sparse and with the volume's size, and the fencing token's file if the VM `writes`; blocks on storage.
///
/// # Errors
/// `disk_unusable`, with the reason.
pub fn begin(pool: &Path, volume: &Volume, writes: bool) -> Result<Files, ApiError> {
    let (content, temp) = (path(pool, volume), temp_path(pool, volume));
    if content_exists(volume, &content, NO_CONTENT_ID)? {
        return Err(unusable(volume, &content, "the file exists already"));
    }
    let create = || {
        let file = create_temp(&pool.join(&volume.name), &temp)?;
        file.set_len(volume.size_bytes)?;
        file.sync_all()?;
        File::open(pool)?.sync_all()
    };
    create().map_err(|error| unusable(volume, &temp, &error.to_string()))?;
    Ok(Files {
        content,
        fence: writes.then(|| fence(pool, volume)).transpose()?,
        mirror: Some(temp),
    })
}

/// Gives the complete file its final name, durably; idempotent. Blocks on storage.
///
/// # Errors
/// `disk_unusable`, also if the file was removed because the move has ended.
pub fn complete(pool: &Path, volume: &Volume) -> Result<(), ApiError> {
    let content = path(pool, volume);
    let failed = |error: io::Error| unusable(volume, &content, &error.to_string());
    if !content_exists(volume, &content, NO_CONTENT_ID)? {
        fs::rename(temp_path(pool, volume), &content).map_err(failed)?;
    }
    let folder = File::open(pool.join(&volume.name));
    folder.and_then(|folder| folder.sync_all()).map_err(failed)
}

/// Removes the file and its identity unless it is complete; blocks on storage.
///
/// # Errors
/// `disk_unusable`, with the reason.
pub fn discard(pool: &Path, volume: &Volume) -> Result<(), ApiError> {
    let temp = temp_path(pool, volume);
    let remove_identity = |()| match path(pool, volume).try_exists()? {
        true => Ok(()),
        false => remove_if_present(&identity::file(&pool.join(&volume.name), volume.content_id)),
    };
    let removed = match crate::vmm::id::is_name(&volume.name) {
        true => remove_if_present(&temp).and_then(remove_identity),
        false => Err(ErrorKind::InvalidInput.into()),
    };
    removed.map_err(|error| unusable(volume, &temp, &error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::super::{list, remove_content};
    use super::*;

    fn volume() -> Volume {
        Volume {
            name: "data".into(),
            size_bytes: 1 << 20,
            content_id: 7,
            ..Volume::default()
        }
    }

    #[test]
    fn only_a_complete_mirror_is_listed_and_survives_discard() {
        let pool = tempfile::tempdir().unwrap();
        let files = || list(pool.path(), "fast").unwrap()[0].files.len();
        begin(pool.path(), &volume(), true).unwrap();
        assert_eq!(files(), 0);
        complete(pool.path(), &volume()).unwrap();
        complete(pool.path(), &volume()).unwrap();
        discard(pool.path(), &volume()).unwrap();
        assert_eq!(files(), 1);
        begin(pool.path(), &volume(), true).unwrap_err();
    }

    #[test]
    fn discard_removes_the_identity_file_only_of_an_incomplete_mirror() {
        for is_complete in [false, true] {
            let pool = tempfile::tempdir().unwrap();
            let identity = identity::file(&pool.path().join("data"), 7);
            begin(pool.path(), &volume(), false).unwrap();
            fs::write(&identity, "").unwrap();
            if is_complete {
                complete(pool.path(), &volume()).unwrap();
            }
            discard(pool.path(), &volume()).unwrap();
            assert_eq!(identity.exists(), is_complete);
        }
    }

    #[test]
    fn completing_a_removed_mirror_fails() {
        let pool = tempfile::tempdir().unwrap();
        begin(pool.path(), &volume(), false).unwrap();
        remove_content(pool.path(), "data", 7).unwrap();
        complete(pool.path(), &volume()).unwrap_err();
        assert_eq!(fs::read_dir(pool.path().join("data")).unwrap().count(), 0);
    }
}
