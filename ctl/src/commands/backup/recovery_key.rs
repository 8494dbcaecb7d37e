//! The file with a store's recovery key: 64 hexadecimal digits on one line.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use tempfile::NamedTempFile;

use super::text_file;
use crate::client::random_bytes;
use crate::failure::{CliError, Result};

const KEY_BYTES: usize = 32;

/// Writes a new key durably, readable only by its owner. Returns false, and changes nothing, if the file exists.
pub fn create(path: &Path) -> Result<bool> {
    if path.exists() {
        return Ok(false);
    }
    let digits = random_bytes::<KEY_BYTES>()?.map(|byte| format!("{byte:02x}"));
    write_new(path, &format!("{}\n", digits.concat()))
        .map_err(|error| CliError::io(format!("cannot write {}", path.display()), &error))?;
    Ok(true)
}

fn write_new(path: &Path, text: &str) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    let folder = folder.unwrap_or(Path::new("."));
    // A temporary file has mode 0600.
    let mut staged = NamedTempFile::new_in(folder)?;
    staged.write_all(text.as_bytes())?;
    staged.as_file().sync_all()?;
    staged.persist_noclobber(path)?;
    File::open(folder)?.sync_all()
}

/// Reads a key, and returns it in lower case.
pub fn read(path: &Path) -> Result<String> {
    let key = text_file::read(path)?.trim().to_ascii_lowercase();
    if key.len() == 2 * KEY_BYTES && key.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(key);
    }
    Err(CliError::usage(format!(
        "{} is not a recovery key, expected one line of 64 hexadecimal digits",
        path.display()
    )))
}
