//! Reads the small files that options name. Errors never quote the content, which may be secret.

use std::borrow::Cow;
use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::path::Path;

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
