//! Common file operations and their errors.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use drover_proto::{ApiError, Code};

/// Turns a "not found" error into `None`.
pub(crate) fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Ignores an "already exists" error.
pub(crate) fn unless_exists(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// Options that open a file for writing and keep its content. A missing file is created with mode 0600.
pub(crate) fn private_options() -> OpenOptions {
    let mut options = File::options();
    options.write(true).create(true).truncate(false).mode(0o600);
    options
}

/// Creates a file with mode 0600. Fails if it exists.
pub(crate) fn create_private(path: &Path) -> io::Result<File> {
    private_options().create_new(true).open(path)
}

/// Creates a folder with mode 0700 unless it exists. Its parent must exist.
pub(crate) fn create_private_folder(path: &Path) -> io::Result<()> {
    unless_exists(DirBuilder::new().mode(0o700).create(path))
}

pub(crate) fn remove_if_present(path: &Path) -> io::Result<()> {
    unless_missing(fs::remove_file(path)).map(drop)
}

/// Removes the files in `folder` whose names start with `prefix`.
pub(crate) fn remove_with_prefix(folder: &Path, prefix: &str) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(prefix) {
            remove_if_present(&entry.path())?;
        }
    }
    Ok(())
}

pub(crate) fn read_at_most(source: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Converts an I/O error to an API error that names `path`.
pub(crate) fn path_error(code: Code, path: &Path) -> impl Fn(io::Error) -> ApiError + Copy {
    move |error| ApiError::new(code, format!("{}: {error}", path.display()))
}

/// The path as a string for a request. Fails with `code` if it is not UTF-8.
pub(crate) fn path_text(code: Code, path: &Path) -> Result<String, ApiError> {
    let invalid = || ApiError::new(code, format!("{} is not valid UTF-8", path.display()));
    path.to_str().map(str::to_owned).ok_or_else(invalid)
}
