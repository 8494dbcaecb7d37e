//! The image from which a volume is created, checked against the digest that the volume names.
//!
//! The image is hashed only if no digest is cached for its current size and timestamps.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use drover_proto::v1::Volume;
use drover_proto::{ApiError, Code};

use super::not_desired;
use crate::config::Config;
use crate::host::copy;
use crate::images::convert::confined::Confinement;
use crate::images::digests::{Digests, Stamp};
use crate::images::disk::{ImageDisk, Opener};

const MIB: u64 = 1 << 20;

/// An image that was not opened yet.
pub(crate) struct Source {
    pub(super) path: PathBuf,
    pub(super) confinement: Confinement,
    /// The agent's data folder, which has the known digests.
    pub(super) data_dir: Option<PathBuf>,
}

/// The disk inside an image whose digest was verified.
pub(crate) struct SourceDisk<'a> {
    /// The base image's size, rounded to whole MiB because reflinks need whole blocks. At most the volume's size.
    pub(crate) base_bytes: u64,
    disk: ImageDisk,
    file: File,
    stamp: Stamp,
    digest: &'a str,
}

impl Source {
    /// The volume's image in the host's images folder.
    pub(crate) fn new(config: &Config, volume: &Volume, confinement: Confinement) -> Self {
        Self {
            path: config.images_dir.join(&volume.image),
            confinement,
            data_dir: Some(config.data_dir.clone()),
        }
    }

    /// Checks and opens the image. A compressed one is unpacked in the folder `scratch`.
    ///
    /// # Errors
    /// `image_unusable`: it has changed, contains no readable disk, or exceeds the volume. `vm_stopped`: it was cancelled.
    pub(crate) fn open<'a>(
        &self,
        volume: &'a Volume,
        scratch: &Path,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> Result<SourceDisk<'a>, ApiError> {
        let unusable = |what: String| {
            let message = format!("image {}: {what}", volume.image);
            ApiError::new(Code::ImageUnusable, message).field("image")
        };
        let failed = |error: io::Error| match error.kind() {
            ErrorKind::Interrupted => not_desired(),
            _ => unusable(format!("{}: {error}", self.path.display())),
        };
        let file = File::open(&self.path).map_err(failed)?;
        let stamp = Stamp::of(&file.metadata().map_err(failed)?);
        let digests = self.data_dir.as_deref().map(Digests::load);
        let known = digests.and_then(|digests| digests.get(&volume.image, stamp));
        if known.as_ref() != Some(&volume.image_blake3) {
            check_digest(&file, &volume.image_blake3, &|| may_continue(0)).map_err(failed)?;
        }
        let opener = Opener {
            confinement: self.confinement,
            scratch: &[scratch],
            may_continue: &|| may_continue(0),
        };
        let disk = opener
            .open(file.try_clone().map_err(failed)?, &volume.image)
            .map_err(failed)?;
        let bytes = disk.bytes().map_err(failed)?;
        if bytes > volume.size_bytes {
            return Err(unusable(format!(
                "the image's disk has {bytes} bytes, but the volume has {}",
                volume.size_bytes
            )));
        }
        Ok(SourceDisk {
            base_bytes: bytes.next_multiple_of(MIB).min(volume.size_bytes),
            disk,
            file,
            stamp,
            digest: &volume.image_blake3,
        })
    }
}

impl SourceDisk<'_> {
    /// See [`ImageDisk::copy_to`]. Also fails if the image was overwritten meanwhile.
    pub(crate) fn copy_to(&self, to: &File, may_continue: &dyn Fn(u64) -> bool) -> io::Result<()> {
        self.disk.copy_to(to, may_continue)?;
        if Stamp::of(&self.file.metadata()?) == self.stamp {
            return Ok(());
        }
        // Compare digests, because deleting or replacing the image changes its timestamps but not the open file's data.
        check_digest(&self.file, self.digest, &|| may_continue(self.base_bytes))
    }
}

fn check_digest(file: &File, digest: &str, may_continue: &dyn Fn() -> bool) -> io::Result<()> {
    let (mut hasher, mut block) = (blake3::Hasher::new(), vec![0; MIB as usize]);
    loop {
        if !may_continue() {
            return Err(copy::stopped());
        }
        match file.read_at(&mut block, hasher.count())? {
            0 => break,
            length => hasher.update(&block[..length]),
        };
    }
    match hasher.finalize().to_hex().as_str() == digest {
        true => Ok(()),
        false => Err(io::Error::other(
            "the image has changed since the volume was created; delete the volume and create it again",
        )),
    }
}
