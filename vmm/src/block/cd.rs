//! The image of a CD. It is only read, so it needs no lock and no fencing token. Each host opens its own copy.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use drover_proto::{ApiError, Code};

use super::storage::Storage;
use crate::sandbox;

/// Size of a CD's block.
pub const BLOCK_BYTES: u64 = 2048;

/// An ISO image.
#[derive(Debug)]
pub struct Cd {
    path: PathBuf,
    file: File,
    blocks: u32,
}

impl Cd {
    /// Opens the image at `path`.
    pub fn open(path: &Path) -> Result<Self, ApiError> {
        let unusable = |what: &dyn std::fmt::Display| {
            ApiError::new(Code::ImageUnusable, format!("CD {}: {what}", path.display())).field("cdrom")
        };
        let file = sandbox::open_file(path, true).map_err(|error| unusable(&error))?;
        let about = file.metadata().map_err(|error| unusable(&error))?;
        let blocks = u32::try_from(about.len() / BLOCK_BYTES).ok();
        let Some(blocks) = blocks.filter(|blocks| about.is_file() && *blocks > 0) else {
            return Err(unusable(&"not a file of 2 KiB to 8 TiB; insert an ISO image"));
        };
        let path = path.to_owned();
        Ok(Self { path, file, blocks })
    }

    /// The image's file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Its size in blocks of [`BLOCK_BYTES`].
    pub(crate) fn blocks(&self) -> u32 {
        self.blocks
    }

    /// The file's name, which is the same on all hosts.
    pub fn name(&self) -> String {
        self.path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    }
}

impl Storage for Cd {
    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        self.file.read_exact_at(out, at)
    }

    fn bytes(&self) -> u64 {
        u64::from(self.blocks) * BLOCK_BYTES
    }
}
