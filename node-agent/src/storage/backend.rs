//! The interface to a pool's volumes and snapshots, in a folder or on Ceph ([`super::ceph`]). All calls block on
//! storage.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

use drover_proto::space::Space;
use drover_proto::v1::{
    ForeignImage, MeasureContentsRequest, MeasureContentsResponse, PoolVolume, PrepareAdoptionRequest,
    Snapshot, Volume, VolumeContent, VolumeIdentity,
};
use drover_proto::{ApiError, Code};

use super::content::{Content, Fill, Sink};
use super::partial::{Partial, PartialFile};
use super::parts::{Part, no_transfers};
use super::pools::{self, Pool};
use super::volumes::source::Source;
use super::volumes::{self, Files, identity, imports, mirrors, stream};
use super::{idle_disks, sizes, snapshots};
use crate::config::Config;
use crate::images::convert::confined::Confinement;
use crate::util::files::path_error;
use crate::vmm::id::VmmId;

/// Finds the storage of a volume's pool.
pub(super) type BackendOf<'a> = &'a (dyn Fn(&Volume) -> Result<Box<dyn Backend>, ApiError> + Sync);

/// The storage of a pool.
pub trait Backend: Send + Sync {
    /// Fails if the storage is not available.
    fn check(&self) -> Result<(), ApiError>;

    /// Lists the pool's volumes, and returns its highest snapshot number.
    fn list(&self, config: &Config, name: &str) -> Result<(Vec<PoolVolume>, u64), ApiError>;

    /// The RBD images that are not this cluster's.
    fn foreign_images(&self) -> Result<Vec<ForeignImage>, ApiError> {
        Ok(Vec::new())
    }

    /// See `Agent.MeasureContents`.
    fn measure_contents(
        &self,
        _request: &MeasureContentsRequest,
    ) -> Result<MeasureContentsResponse, ApiError> {
        Ok(MeasureContentsResponse::default())
    }

    /// See [`snapshots::copies`].
    fn snapshot_copies(&self, _config: &Config) -> io::Result<Vec<(String, u64)>> {
        Ok(Vec::new())
    }

    /// Stores the identity of the volume's content.
    fn store_identity(&self, _volume: &Volume, _identity: &VolumeIdentity) -> io::Result<()> {
        Ok(())
    }

    /// See [`super::Storage::prepare_adoption`].
    fn prepare_adoption(&self, _request: &PrepareAdoptionRequest) -> Result<PoolVolume, ApiError> {
        Err(no_adoption())
    }

    /// Returns the volume's files for a VMM, and creates the data file if `creator` is allowed to. Stores the volume's
    /// identity, unless the migration source has already stored it.
    fn files(
        &self,
        config: &Config,
        volume: &Volume,
        creator: &VmmId,
        writes: bool,
    ) -> Result<Files, ApiError>;

    /// Fails if the volume could not grow to `bytes`. Does not change it.
    fn try_size(&self, _config: &Config, _volume: &Volume, _bytes: u64) -> Result<(), ApiError> {
        Ok(())
    }

    /// Creates the empty content into which a migration mirrors the volume, with its identity. It is not listed until it is complete.
    fn begin_mirror(&self, config: &Config, volume: &Volume, writes: bool) -> Result<Files, ApiError>;

    /// Durably marks the mirrored content as complete; idempotent. Fails if it was removed.
    fn complete_mirror(&self, volume: &Volume) -> Result<(), ApiError>;

    /// Removes the mirrored content unless it is complete.
    fn discard_mirror(&self, volume: &Volume) -> Result<(), ApiError>;

    /// Creates the volume's content from its image, unless it exists.
    fn import_image(
        &self,
        config: &Config,
        volume: &Volume,
        confinement: Confinement,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> Result<(), ApiError>;

    /// The free space, if it is known.
    fn free_bytes(&self) -> Option<u64>;

    /// The pool's free space and the reserve that copies must leave, if known.
    fn space_for_copies(&self) -> Option<Space> {
        match self.as_folder() {
            Some(pool) => Space::of_folder(pool.claim(Code::DiskUnusable).ok()?),
            None => self.free_bytes().map(Space::with_fixed_reserve),
        }
    }

    /// See [`super::Storage::content_bytes`].
    fn content_bytes(&self, _volume: &Volume) -> Option<u64> {
        None
    }

    /// The space that the volume's content takes, if it is known.
    fn used_bytes(&self, volume: &Volume) -> Option<u64>;

    /// A version string that changes when a VM gets the volume for writing.
    fn content_version(&self, _volume: &Volume) -> Result<String, ApiError> {
        Err(no_backups())
    }

    /// Reads the data of a volume that has no writer.
    fn read_content(&self, volume: &Volume, sink: Sink<'_>) -> Result<(), ApiError>;

    /// Atomically creates the volume's content, unless it exists.
    fn write_content(&self, config: &Config, volume: &Volume, fill: Fill<'_>) -> Result<(), ApiError>;

    /// See [`super::Storage::open_part`].
    fn open_part(&self, _: &Config, _: &Part) -> Result<Option<Box<dyn Content>>, ApiError> {
        Err(no_transfers())
    }

    /// See [`super::Storage::receive_part`].
    fn receive_part(&self, _: &Config, _: &Part) -> Result<Option<Arc<dyn Partial>>, ApiError> {
        Err(no_transfers())
    }

    /// Removes one version of a volume's data; succeeds if it does not exist.
    fn remove_content(&self, volume: &str, content_id: u64) -> Result<(), ApiError>;

    /// Opens a volume, or its content in a snapshot; `None` if the volume was never used.
    fn open_content(
        &self,
        config: &Config,
        content: &VolumeContent,
    ) -> Result<Option<Box<dyn Content>>, ApiError>;

    /// Whether the storage takes the snapshots of [its own volumes](kept_volumes), so that the VMM does not copy them.
    fn takes_snapshots(&self) -> bool {
        false
    }

    /// Creates the folder to which a VMM writes the snapshot, unless it exists.
    fn create_snapshot(&self, config: &Config, snapshot: &Snapshot) -> Result<PathBuf, ApiError>;

    /// Copies an idle volume from the pool `source.0` into a snapshot in this pool; idempotent.
    fn save_disk(
        &self,
        config: &Config,
        target: (&Snapshot, u32),
        source: (&dyn Backend, &Volume),
        may_continue: &dyn Fn(u64) -> bool,
    ) -> Result<(), ApiError>;

    /// Completes a snapshot from the files that the VMM has written; idempotent.
    fn complete_snapshot(&self, config: &Config, id: &str) -> Result<(), ApiError>;

    /// Returns the folder from which a VMM reads the snapshot during the given restore.
    fn fetch_snapshot(
        &self,
        config: &Config,
        snapshot: &Snapshot,
        restore: u64,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> Result<PathBuf, ApiError>;

    /// Creates the content of `target` from the disk in `slot` of a snapshot in this pool, unless it exists.
    fn restore_content(
        &self,
        config: &Config,
        source: (&Snapshot, u32),
        target: RestoreTarget<'_>,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> Result<(), ApiError>;

    /// Removes a snapshot; succeeds if it does not exist.
    fn remove_snapshot(&self, config: &Config, id: &str) -> Result<(), ApiError>;

    /// The pool as a folder pool, or `None`. Reflinks are possible only between two folder pools.
    fn as_folder(&self) -> Option<&Pool> {
        None
    }
}

pub(super) fn no_backups() -> ApiError {
    ApiError::new(Code::BackupUnsupported, "this storage does not support backups")
}

pub(super) fn no_adoption() -> ApiError {
    ApiError::new(
        Code::ProtocolVersion,
        "this storage does not support adopting volumes",
    )
}

/// Stores the identity metadata of a volume whose data exists or is being copied. It is optional, so a failure is only logged.
pub(super) fn mark(pool: &dyn Backend, config: &Config, volume: &Volume) {
    mark_with(config, volume, |identity| pool.store_identity(volume, identity));
}

/// Like [`mark`], for a caller that has a connection to the storage.
pub(super) fn mark_with(
    config: &Config,
    volume: &Volume,
    store: impl FnOnce(&VolumeIdentity) -> io::Result<()>,
) {
    if let Some(identity) = volume.identity(&config.cluster_id)
        && let Err(error) = store(&identity)
    {
        tracing::warn!(volume = volume.name, "cannot store its identity: {error}");
    }
}

/// The destination of a volume restore.
pub struct RestoreTarget<'a> {
    /// The pool that receives the restored volume.
    pub pool: &'a dyn Backend,
    /// The volume, with its new content id.
    pub volume: &'a Volume,
    /// The VMM that will use the restored volume.
    pub creator: &'a VmmId,
}

/// The writable volumes that are in the snapshot's own pool, with their slots. Empty for a moved snapshot, which stores files.
pub fn kept_volumes(snapshot: &Snapshot) -> impl Iterator<Item = (u32, &Volume)> {
    snapshot.saved_volumes().filter(|(_, volume)| {
        // A volume of a stopped VM may have no content yet.
        let has_content = !snapshot.of_stopped_vm || volume.initialized || !volume.image.is_empty();
        has_content && volume.pool == snapshot.pool && snapshot.copy_number == 0
    })
}

/// Creates the content of `target` as a copy of the disk in `slot` of a snapshot in the pool `from`.
pub fn restore_by_copy(
    config: &Config,
    (from, snapshot, slot): (&dyn Backend, &Snapshot, u32),
    RestoreTarget { pool, volume, .. }: RestoreTarget<'_>,
    may_continue: &dyn Fn(u64) -> bool,
) -> Result<(), ApiError> {
    // A storage-level snapshot is found by the content ID that the volume had when the snapshot was taken.
    let kept = kept_volumes(snapshot).find(|(kept, _)| *kept == slot);
    let content = VolumeContent {
        volume: Some(kept.map_or(volume, |(_, then)| then).clone()),
        snapshot: snapshot.id.clone(),
        slot,
    };
    let read = |sink: Sink<'_>| {
        let Some(mut content) = from.open_content(config, &content)? else {
            return Ok(());
        };
        content.read_all(volume.size_bytes, sink).map_err(|error| {
            let message = format!(
                "volume {} cannot be restored from {}: {error}",
                volume.name, snapshot.id
            );
            ApiError::new(Code::DiskUnusable, message).field("disks")
        })
    };
    copy_content(config, &read, (pool, volume), may_continue)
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
                return Err(crate::host::copy::stopped());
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

impl Backend for Pool {
    fn check(&self) -> Result<(), ApiError> {
        self.claim(Code::DiskUnusable).map(drop)
    }

    fn list(&self, config: &Config, name: &str) -> Result<(Vec<PoolVolume>, u64), ApiError> {
        let folder = self.claim(Code::Internal)?;
        let failed = path_error(Code::Internal, folder);
        let last_snapshot = snapshots::last_number(folder, &config.cluster_id).map_err(failed)?;
        Ok((volumes::list(folder, name).map_err(failed)?, last_snapshot))
    }

    fn snapshot_copies(&self, config: &Config) -> io::Result<Vec<(String, u64)>> {
        snapshots::copies(&self.folder, &config.cluster_id)
    }

    fn store_identity(&self, volume: &Volume, stored: &VolumeIdentity) -> io::Result<()> {
        identity::write(&self.folder, volume, stored)
    }

    fn prepare_adoption(&self, request: &PrepareAdoptionRequest) -> Result<PoolVolume, ApiError> {
        identity::prepare_adoption(self.claim(Code::DiskUnusable)?, request)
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
        let files = volumes::files(folder, volume, &config.name, creator, writes)?;
        if creator.migration().is_none() {
            mark(self, config, volume);
            if writes && let Err(error) = identity::note_writer(folder, volume) {
                tracing::warn!(volume = volume.name, "cannot record its writer: {error}");
            }
        }
        Ok(files)
    }

    fn try_size(&self, config: &Config, volume: &Volume, bytes: u64) -> Result<(), ApiError> {
        sizes::try_file_size(self.claim(Code::DiskUnusable)?, &config.name, bytes)
            .map_err(|error| sizes::refusal(volume, bytes, &error))
    }

    fn begin_mirror(&self, config: &Config, volume: &Volume, writes: bool) -> Result<Files, ApiError> {
        mirrors::begin(self.claim(Code::DiskUnusable)?, volume, writes)
            .inspect(|_| mark(self, config, volume))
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
        let folder = self.claim(Code::DiskUnusable)?;
        let source = Source::new(config, volume, confinement);
        imports::import(folder, volume, (&source, &config.name), may_continue)
    }

    fn free_bytes(&self) -> Option<u64> {
        pools::free_bytes(self.claim(Code::DiskUnusable).ok()?).ok()
    }

    fn content_bytes(&self, volume: &Volume) -> Option<u64> {
        match volumes::open_content(self.claim(Code::DiskUnusable).ok()?, volume).ok()? {
            Some(file) => Content::bytes(&file).ok(),
            None => Some(0),
        }
    }

    fn used_bytes(&self, volume: &Volume) -> Option<u64> {
        let file = volumes::path(self.claim(Code::DiskUnusable).ok()?, volume);
        Some(file.metadata().ok()?.blocks().saturating_mul(512))
    }

    fn content_version(&self, volume: &Volume) -> Result<String, ApiError> {
        stream::version(self.claim(Code::DiskUnusable)?, volume)
    }

    fn read_content(&self, volume: &Volume, sink: Sink<'_>) -> Result<(), ApiError> {
        stream::read_content(self.claim(Code::DiskUnusable)?, volume, sink)
    }

    fn write_content(&self, config: &Config, volume: &Volume, fill: Fill<'_>) -> Result<(), ApiError> {
        stream::write_content(self.claim(Code::DiskUnusable)?, volume, &config.name, fill)
    }

    fn open_part(&self, config: &Config, part: &Part) -> Result<Option<Box<dyn Content>>, ApiError> {
        let pool = self.claim(Code::DiskUnusable)?;
        let file = match part {
            Part::Volume(volume) => stream::open_idle(pool, volume)?,
            Part::SnapshotFile { id, name, .. } => snapshots::folder(pool, &config.cluster_id, id)
                .and_then(|folder| File::open(folder.join(name)))
                .map(Some)
                .map_err(|error| {
                    let message = format!("{name} of {id} in {}: {error}", pool.display());
                    ApiError::new(Code::SnapshotDamaged, message)
                })?,
        };
        Ok(file.map(|file| Box::new(file) as _))
    }

    fn receive_part(&self, config: &Config, part: &Part) -> Result<Option<Arc<dyn Partial>>, ApiError> {
        let pool = self.claim(Code::DiskUnusable)?;
        let path = match part {
            Part::Volume(volume) => stream::prepare_copy(pool, volume)?,
            Part::SnapshotFile { id, name, .. } => snapshots::make(pool, &config.cluster_id, id)
                .map_err(path_error(Code::Internal, pool))?
                .join(name),
        };
        Ok(PartialFile::open(&path, &config.name)?.map(|file| Arc::new(file) as _))
    }

    fn remove_content(&self, volume: &str, content_id: u64) -> Result<(), ApiError> {
        // Check that the pool is mounted, because otherwise every file would appear to be removed already.
        let folder = self.claim(Code::Internal)?;
        volumes::remove_content(folder, volume, content_id).map_err(path_error(Code::Internal, folder))
    }

    fn open_content(
        &self,
        config: &Config,
        content: &VolumeContent,
    ) -> Result<Option<Box<dyn Content>>, ApiError> {
        let (pool, volume) = (
            self.claim(Code::DiskUnusable)?,
            content.volume.clone().unwrap_or_default(),
        );
        let file = match content.snapshot.as_str() {
            "" => volumes::open_content(pool, &volume)?,
            id => snapshots::folder(pool, &config.cluster_id, id)
                .and_then(|folder| snapshots::open_disk(&folder, content.slot, volume.size_bytes))
                .map(Some)
                .map_err(|error| ApiError::new(Code::SnapshotDamaged, error.to_string()))?,
        };
        Ok(file.map(|file| Box::new(file) as _))
    }

    fn create_snapshot(&self, config: &Config, snapshot: &Snapshot) -> Result<PathBuf, ApiError> {
        let pool = self.claim(Code::SnapshotFailed)?;
        snapshots::make(pool, &config.cluster_id, &snapshot.id)
            .map_err(path_error(Code::SnapshotFailed, pool))
    }

    fn save_disk(
        &self,
        config: &Config,
        (snapshot, slot): (&Snapshot, u32),
        (from, volume): (&dyn Backend, &Volume),
        may_continue: &dyn Fn(u64) -> bool,
    ) -> Result<(), ApiError> {
        let from = from.as_folder().ok_or_else(|| {
            let message = format!("volume {} is on Ceph, but its snapshot is not", volume.name);
            ApiError::new(Code::SnapshotFailed, message)
        })?;
        let from = from.claim(Code::SnapshotFailed)?;
        let path = self
            .create_snapshot(config, snapshot)?
            .join(snapshots::disk_name(slot));
        idle_disks::save((from, volume), &path, snapshot.linked, may_continue)
    }

    fn complete_snapshot(&self, config: &Config, id: &str) -> Result<(), ApiError> {
        snapshots::name_manifest(&self.folder, &config.cluster_id, id).map_err(|error| {
            let message = format!("the manifest of {id} in {}: {error}", self.folder.display());
            ApiError::new(Code::SnapshotFailed, message)
        })
    }

    fn fetch_snapshot(
        &self,
        config: &Config,
        snapshot: &Snapshot,
        _: u64,
        _: &dyn Fn(u64) -> bool,
    ) -> Result<PathBuf, ApiError> {
        snapshots::folder(&self.folder, &config.cluster_id, &snapshot.id)
            .map_err(path_error(Code::Internal, &self.folder))
    }

    fn restore_content(
        &self,
        config: &Config,
        (snapshot, slot): (&Snapshot, u32),
        target: RestoreTarget<'_>,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> Result<(), ApiError> {
        let Some(to) = target.pool.as_folder() else {
            return restore_by_copy(config, (self, snapshot, slot), target, may_continue);
        };
        let source = self
            .fetch_snapshot(config, snapshot, 0, may_continue)?
            .join(snapshots::disk_name(slot));
        let (to, by) = (
            to.claim(Code::DiskUnusable)?,
            (config.name.as_str(), target.creator),
        );
        volumes::restore_content(to, target.volume, &source, by, may_continue).map(drop)
    }

    fn remove_snapshot(&self, config: &Config, id: &str) -> Result<(), ApiError> {
        let folder = self.claim(Code::Internal)?;
        snapshots::remove(folder, &config.cluster_id, id).map_err(path_error(Code::Internal, folder))
    }

    fn as_folder(&self) -> Option<&Pool> {
        Some(self)
    }
}
