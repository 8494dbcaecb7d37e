//! Reads and writes the small files that options name. Errors never quote the content, which may be secret.

use std::borrow::Cow;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

use tempfile::NamedTempFile;

use crate::failure::{CliError, Result};

/// Keys, credentials, address lists and a few certificates are far smaller.
const BYTES_MAX: u64 = 1 << 20;

/// The first bytes of a gzip file, which is not text.
pub const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// Reads the file as text.
pub fn read(path: &Path) -> Result<String> {
    decode(path.display(), &read_bytes(path)?)
}

/// The text in `bytes`, which were read from `source`.
pub fn decode(source: impl Display, bytes: &[u8]) -> Result<String> {
    drover_text::decode(bytes)
        .map(Cow::into_owned)
        .map_err(|error| CliError::usage(format!("{source}: {error}")))
}

/// Reads the file without decoding it.
pub fn read_bytes(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| CliError::io(format!("cannot read {}", path.display()), &error))?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(CliError::usage(format!(
            "{} is larger than 1 MiB",
            path.display()
        )));
    }
    Ok(bytes)
}

/// Creates a file durably, readable only by its owner. A failed write leaves no file, and no file is replaced.
pub fn write_new(path: &Path, content: &[u8]) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    let folder = folder.unwrap_or(Path::new("."));
    // A temporary file has mode 0600.
    let mut staged = NamedTempFile::new_in(folder)?;
    staged.write_all(content)?;
    staged.as_file().sync_all()?;
    if let Err(refusal) = staged.persist_noclobber(path) {
        if path.symlink_metadata().is_ok() {
            return Err(refusal.error);
        }
        // Some FUSE file systems have neither hard links nor an exclusive rename.
        refusal.file.persist(path)?;
    }
    match File::open(folder) {
        // A folder may be writable without being readable.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        opened => opened?.sync_all(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_write_leaves_no_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("backup");
        write_new(&path, b"first").unwrap();
        assert!(write_new(&path, b"second").is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"first");
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
