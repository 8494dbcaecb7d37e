//! What the agent needs from a pool for its volumes, whether it is a folder or on Ceph ([`super::ceph`]). All calls block on
//! storage.

use std::io;
use std::path::Path;

use drover_proto::v1::{PoolVolume, Volume};
use drover_proto::{ApiError, Code};

use super::convert::confined::Confinement;
use super::pools::Pool;
use super::snapshots;
use super::volumes::{self, Files, mirrors, stream};
use crate::config::Config;
use crate::vmm_id::VmmId;

/// Takes a piece of a volume's data, with its offset. Pieces that it never gets are zero.
pub type Sink<'a> = &'a dyn Fn(&[u8], u64) -> io::Result<()>;
/// Writes all data of a volume to a sink.
pub type Fill<'a> = &'a dyn Fn(Sink<'_>) -> Result<(), ApiError>;

/// The storage of a pool.
pub trait Backend: Send + Sync {
    /// Fails if the storage is not available.
    fn check(&self) -> Result<(), ApiError>;

    /// The volumes, and the highest number of a snapshot.
    fn list(&self, config: &Config, name: &str) -> Result<(Vec<PoolVolume>, u64), ApiError>;

    /// What a VMM opens for the volume. Creates its content if the VMM `creator` may.
    fn files(
        &self,
        config: &Config,
        volume: &Volume,
        creator: &VmmId,
        writes: bool,
    ) -> Result<Files, ApiError>;

    /// Creates the empty content into which a migration mirrors the volume. It is not listed until it is complete.
    fn begin_mirror(&self, config: &Config, volume: &Volume, writes: bool) -> Result<Files, ApiError>;

    /// Marks that content as complete, durably; may be repeated. Fails if it was removed.
    fn complete_mirror(&self, volume: &Volume) -> Result<(), ApiError>;

    /// Removes that content unless it is complete.
    fn discard_mirror(&self, volume: &Volume) -> Result<(), ApiError>;

    /// Creates the volume's content from its image, unless it exists.
    fn import_image(
        &self,
        config: &Config,
        volume: &Volume,
        confinement: Confinement,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> Result<(), ApiError>;

    /// Reads the data of a volume that has no writer.
    fn read_content(&self, volume: &Volume, sink: Sink<'_>) -> Result<(), ApiError>;

    /// Creates the volume's content, unless it exists: complete or not at all.
    fn write_content(&self, config: &Config, volume: &Volume, fill: Fill<'_>) -> Result<(), ApiError>;

    /// Removes a content; succeeds if it does not exist.
    fn remove_content(&self, volume: &str, content_id: u64) -> Result<(), ApiError>;
}

/// Creates the content of `target` from the data of `read`; fails with `vm_stopped` if it is cancelled.
pub fn copy_content(
    config: &Config,
    read: Fill<'_>,
    (to, target): (&dyn Backend, &Volume),
    may_continue: &dyn Fn(u64) -> bool,
) -> Result<(), ApiError> {
    let stopped = std::cell::Cell::new(false);
    let copied = to.write_content(config, target, &|sink| {
        read(&|data, at| {
            stopped.set(!may_continue(at));
            if stopped.get() {
                return Err(super::copy::stopped());
            }
            sink(data, at)
        })
    });
    copied.map_err(|fault| {
        if stopped.get() {
            volumes::not_desired()
        } else {
            fault
        }
    })
}

fn internal(folder: &Path) -> impl Fn(io::Error) -> ApiError {
    move |error| ApiError::new(Code::Internal, format!("{}: {error}", folder.display()))
}

impl Backend for Pool {
    fn check(&self) -> Result<(), ApiError> {
        self.claim(Code::DiskUnusable).map(drop)
    }

    fn list(&self, config: &Config, name: &str) -> Result<(Vec<PoolVolume>, u64), ApiError> {
        let folder = self.claim(Code::Internal)?;
        let last_snapshot = snapshots::last_number(folder, &config.cluster_id).map_err(internal(folder))?;
        Ok((
            volumes::list(folder, name).map_err(internal(folder))?,
            last_snapshot,
        ))
    }

    fn files(
        &self,
        config: &Config,
        volume: &Volume,
        creator: &VmmId,
        writes: bool,
    ) -> Result<Files, ApiError> {
        let folder = self
            .claim(Code::DiskUnusable)
            .map_err(|fault| fault.field("disks"))?;
        volumes::files(folder, volume, &config.name, creator, writes)
    }

    fn begin_mirror(&self, _: &Config, volume: &Volume, writes: bool) -> Result<Files, ApiError> {
        mirrors::begin(self.claim(Code::DiskUnusable)?, volume, writes)
    }

    fn complete_mirror(&self, volume: &Volume) -> Result<(), ApiError> {
        mirrors::complete(self.claim(Code::DiskUnusable)?, volume)
    }

    fn discard_mirror(&self, volume: &Volume) -> Result<(), ApiError> {
        mirrors::discard(self.claim(Code::DiskUnusable)?, volume)
    }

    fn import_image(
        &self,
        config: &Config,
        volume: &Volume,
        confinement: Confinement,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> Result<(), ApiError> {
        let (folder, image) = (
            self.claim(Code::DiskUnusable)?,
            config.images_dir.join(&volume.image),
        );
        volumes::import_image(folder, volume, &image, (&config.name, confinement), may_continue)
    }

    fn read_content(&self, volume: &Volume, sink: Sink<'_>) -> Result<(), ApiError> {
        stream::read_content(self.claim(Code::DiskUnusable)?, volume, sink)
    }

    fn write_content(&self, config: &Config, volume: &Volume, fill: Fill<'_>) -> Result<(), ApiError> {
        stream::write_content(self.claim(Code::DiskUnusable)?, volume, &config.name, fill)
    }

    fn remove_content(&self, volume: &str, content_id: u64) -> Result<(), ApiError> {
        // Without its storage everything would seem to be removed already.
        let folder = self.claim(Code::Internal)?;
        volumes::remove_content(folder, volume, content_id).map_err(internal(folder))
    }
}
