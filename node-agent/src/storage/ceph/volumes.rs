//! Volumes as RBD images, named `drover.<cluster>.<volume>.<content>`.
//!
//! The rules are those of [files](crate::storage::volumes): an image is created only for a volume that was never used, and a copy
//! gets its name only when it is complete. The agent never changes an image after that, because that would take its lock
//! without fencing: the disk's process grows it before a write.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use drover_proto::v1::{
    self, ForeignImage, MeasureContentsRequest, PoolFile, PoolVolume, PrepareAdoptionRequest, Snapshot,
    Volume, VolumeContent, VolumeIdentity,
};
use drover_proto::{ApiError, Code};
use drover_rbd::{Holder, Layout, Pool, Settings};
use drover_vmm_config::served::{DiskName, ServedDisk};

use super::images::{self, ImageContent};
use crate::ceph::calls::PoolAccess;
use crate::config::Config;
use crate::host::copy;
use crate::images::convert::confined::Confinement;
use crate::storage::backend::{Backend, RestoreTarget, kept_volumes, mark_with, restore_by_copy};
use crate::storage::content::{Content, Fill, Sink};
use crate::storage::partial::{Partial, Piped};
use crate::storage::parts::Part;
use crate::storage::snapshots;
use crate::storage::volumes::source::Source;
use crate::storage::volumes::{self, Files};
use crate::vmm::id::VmmId;

/// Time limit for each request of the agent to Ceph.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer time limit for the upload of a snapshot. It needs one, because its VM cannot be evacuated meanwhile.
const UPLOAD_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a move waits for Ceph to time out a lost writer, which takes 30 s by default.
const LOST_WRITER_TIMEOUT: Duration = Duration::from_secs(45);
/// Threads that read the sizes and tokens of images for a listing.
const LISTING_THREADS: usize = 16;

/// A pool on Ceph.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CephPool {
    pub(super) name: String,
    pub(super) settings: Settings,
    pub(super) layout: Layout,
    /// Name prefix of this cluster's images.
    pub(super) prefix: String,
}

impl CephPool {
    /// Creates a handle to `pool` for the Drover cluster `cluster_id`.
    pub fn new(cluster_id: &str, pool: &v1::CephPool) -> Self {
        let v1::CephPool {
            name,
            conf,
            rbd_pool,
            keyring,
            user,
            namespace,
            data_pool,
            side_effects: _,
        } = pool.clone();
        Self {
            name,
            settings: Settings {
                conf,
                keyring,
                user,
                rbd_pool,
            },
            layout: Layout { namespace, data_pool },
            prefix: format!("drover.{cluster_id}."),
        }
    }

    pub(crate) fn into_access(self) -> PoolAccess {
        PoolAccess {
            // No volume has an underscore in its name, so scans and restores ignore these images.
            scratch_prefix: format!("{}fencing_", self.prefix),
            settings: self.settings,
            layout: self.layout,
        }
    }

    /// The RBD image name for `volume` and `content_id`.
    pub fn image(&self, volume: &str, content_id: u64) -> String {
        format!("{}{volume}.{content_id}", self.prefix)
    }

    pub(super) fn image_of(&self, volume: &Volume) -> String {
        self.image(&volume.name, volume.content_id)
    }

    /// Connects and calls `work` with the name of the volume's image. An error names the volume.
    fn with_image<T>(
        &self,
        volume: &Volume,
        work: impl FnOnce(&Pool, &str) -> io::Result<T>,
    ) -> Result<T, ApiError> {
        let failed = self.unusable(&volume.name);
        let pool = self.connect().map_err(&failed)?;
        work(&pool, &self.image_of(volume)).map_err(failed)
    }

    pub(super) fn connect(&self) -> io::Result<Pool> {
        Pool::connect(&self.settings, &self.layout, Some(REQUEST_TIMEOUT))
    }

    /// A connection whose requests have no time limit, so that a copy continues after a stall instead of starting again.
    pub(super) fn connect_for_copy(&self) -> io::Result<Pool> {
        Pool::connect(&self.settings, &self.layout, Some(Duration::ZERO))
    }

    pub(super) fn connect_for_upload(&self) -> io::Result<Pool> {
        Pool::connect(&self.settings, &self.layout, Some(UPLOAD_REQUEST_TIMEOUT))
    }

    /// Size and free space, once an OSD has answered; both 0 if they are unknown.
    pub(super) fn space(&self) -> io::Result<(u64, u64)> {
        let pool = self.connect()?;
        pool.check_replicated()?;
        drover_rbd::last_writer_generation(&pool, &self.prefix).map_err(|error| {
            io::Error::new(error.kind(), format!(
                "cannot read from the Ceph pool {}: {error}; check `ceph health`, and that the user has osd 'profile rbd'",
                self.settings.rbd_pool
            ))
        })?;
        pool.check_layout()?;
        Ok(pool.space()?.unwrap_or_default())
    }

    fn served_path(&self, config: &Config, volume: &Volume, writable: bool) -> PathBuf {
        let disk = ServedDisk {
            folder: config.data_dir.clone(),
            name: DiskName {
                pool: self.name.clone(),
                volume: volume.name.clone(),
                content_id: volume.content_id,
                writable,
            },
        };
        disk.to_string().into()
    }

    pub(super) fn unusable(&self, volume: &str) -> impl Fn(io::Error) -> ApiError {
        let subject = format!("volume {volume} in pool {}", self.name);
        move |error| api_error(Code::DiskUnusable, &subject, &error).field("disks")
    }

    fn snapshot_error(&self, id: &str, code: Code) -> impl Fn(io::Error) -> ApiError {
        let subject = format!("snapshot {id} in pool {}", self.name);
        move |error| api_error(code, &subject, &error)
    }

    /// The error for a snapshot that cannot be read.
    fn unreadable(&self, id: &str, error: io::Error) -> ApiError {
        match error.kind() {
            ErrorKind::Interrupted => volumes::not_desired(),
            ErrorKind::NotFound => self.snapshot_error(id, Code::SnapshotDamaged)(error),
            _ => self.snapshot_error(id, Code::DiskUnusable)(error),
        }
    }

    /// Opens a volume that has no writer; `None` if it was never used. Waits up to `patience` for a lost writer to time out.
    pub(super) fn open_volume(
        &self,
        volume: &Volume,
        patience: Duration,
    ) -> Result<Option<Box<dyn Content>>, ApiError> {
        let (name, failed) = (self.image_of(volume), self.unusable(&volume.name));
        let pool = self.connect_for_copy().map_err(&failed)?;
        let until = Instant::now() + patience;
        // Each attempt waits a second for the lock.
        while let Some(holder) =
            drover_rbd::free_lock(&pool, &name, volume.writer_generation).map_err(&failed)?
        {
            let why = match holder {
                Holder::Connected(_) if Instant::now() < until => continue,
                Holder::Connected(owner) => format!(
                    "is still locked by the Ceph client {owner}; try again in 30 s, and if the lock remains, end that client or switch its host off"
                ),
                Holder::LaterWriter => "is used by a VM that was started meanwhile".to_owned(),
            };
            return Err(ApiError::new(
                Code::DiskLocked,
                format!("volume {} {why}", volume.name),
            ));
        }
        match ImageContent::open(pool, &[(&name, None)]).map_err(&failed)? {
            None if was_used(volume) => Err(failed(missing(&name))),
            content => Ok(content),
        }
    }

    /// Describes the image with this name and id as a volume; `None` if it is not a complete volume content.
    pub(super) fn describe(&self, pool: &Pool, image: &str, id: &str) -> io::Result<Option<PoolVolume>> {
        let content = image
            .strip_prefix(&self.prefix)
            .and_then(|rest| rest.split_once('.'));
        let Some((name, Ok(content_id))) = content.map(|(name, id)| (name, id.parse())) else {
            return Ok(None);
        };
        let Some(size_bytes) = pool.image_bytes(id)? else {
            return Ok(None);
        };
        let writer_generation = drover_rbd::last_writer_generation(pool, image)?;
        if writer_generation == 0 && drover_rbd::is_incomplete_copy(pool, image)? {
            return Ok(None);
        }
        Ok(Some(PoolVolume {
            pool: self.name.clone(),
            name: name.to_owned(),
            files: vec![PoolFile {
                content_id,
                size_bytes,
                identity: pool
                    .identity(image)?
                    .as_deref()
                    .and_then(VolumeIdentity::from_text),
                writer_generation,
            }],
            writer_generation,
        }))
    }

    fn list_volumes(&self) -> io::Result<Vec<PoolVolume>> {
        let pool = self.connect()?;
        let images = pool.find_images(&self.prefix)?;
        let describe = |share: &[(String, String)]| -> io::Result<Vec<Option<PoolVolume>>> {
            share
                .iter()
                .map(|(image, id)| self.describe(&pool, image, id))
                .collect()
        };
        let shares = images.chunks(images.len().div_ceil(LISTING_THREADS).max(1));
        let described: io::Result<Vec<_>> = thread::scope(|scope| {
            let threads: Vec<_> = shares.map(|share| scope.spawn(move || describe(share))).collect();
            let ended = threads.into_iter().map(|thread| thread.join());
            ended
                .map(|ended| ended.expect("a listing does not panic"))
                .collect()
        });
        let mut volumes: BTreeMap<String, PoolVolume> = BTreeMap::new();
        for mut found in described?.into_iter().flatten().flatten() {
            if let Some(other) = volumes.remove(&found.name) {
                found.files.extend(other.files);
                found.files.sort_by_key(|file| file.content_id);
                found.writer_generation = found.writer_generation.max(other.writer_generation);
            }
            volumes.insert(found.name.clone(), found);
        }
        Ok(volumes.into_values().collect())
    }
}

/// Converts an error of Ceph. A timeout says nothing about `subject`, so it gets `pool_stalled` instead of `code`.
fn api_error(code: Code, subject: &str, error: &io::Error) -> ApiError {
    match error.kind() {
        ErrorKind::TimedOut => ApiError::new(
            Code::PoolStalled,
            format!("{subject}: Ceph does not answer; check `ceph health` and the network"),
        ),
        _ => ApiError::new(code, format!("{subject}: {error}")),
    }
}

/// The reverse of [`api_error`].
fn io_error(fault: ApiError) -> io::Error {
    match fault.code {
        Code::PoolStalled => io::Error::new(ErrorKind::TimedOut, fault.message),
        _ => io::Error::other(fault.message),
    }
}

/// Whether the volume's image must exist.
fn was_used(volume: &Volume) -> bool {
    volume.initialized || !volume.image.is_empty()
}

/// Creates an empty image unless it exists. A timeout leaves no incomplete image under its name.
fn create_empty(pool: &Pool, image: &str, host: &str, bytes: u64) -> io::Result<()> {
    let create = || images::create_once(pool, image, host, |part| pool.create(part, bytes));
    match create() {
        // The name is taken by an image that cannot be opened: an earlier release was interrupted while creating it.
        Err(error) if error.kind() == ErrorKind::AlreadyExists && pool.open(image, false)?.is_none() => {
            pool.remove(image).and_then(|()| create())
        }
        created => created,
    }
}

/// Stores the volume's identity, which is optional. Fails only after a timeout: Ceph may answer reads while writes stall.
fn mark_image(pool: &Pool, image: &str, config: &Config, volume: &Volume) -> io::Result<()> {
    let mut answered = Ok(());
    mark_with(config, volume, |identity| {
        match pool.set_identity(image, Some(&identity.to_text())) {
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                answered = Err(error);
                Ok(())
            }
            stored => stored,
        }
    });
    answered
}

fn missing(image: &str) -> io::Error {
    io::Error::other(format!(
        "the RBD image {image} is missing, but the volume was used before: does this host use the right Ceph cluster?"
    ))
}

impl Backend for CephPool {
    fn check(&self) -> Result<(), ApiError> {
        let failed = |error: io::Error| api_error(Code::DiskUnusable, &format!("pool {}", self.name), &error);
        self.space().map(drop).map_err(failed)
    }

    fn list(&self, _: &Config, name: &str) -> Result<(Vec<PoolVolume>, u64), ApiError> {
        let failed = |error: io::Error| api_error(Code::Internal, &format!("pool {name}"), &error);
        Ok((
            self.list_volumes().map_err(failed)?,
            self.last_snapshot().map_err(failed)?,
        ))
    }

    fn foreign_images(&self) -> Result<Vec<ForeignImage>, ApiError> {
        self.list_foreign()
            .map_err(|error| api_error(Code::Internal, &format!("pool {}", self.name), &error))
    }

    fn measure_contents(
        &self,
        request: &MeasureContentsRequest,
    ) -> Result<v1::MeasureContentsResponse, ApiError> {
        self.measure(request)
            .map_err(|error| api_error(Code::Internal, &format!("pool {}", self.name), &error))
    }

    fn snapshot_copies(&self, _: &Config) -> io::Result<Vec<(String, u64)>> {
        self.list_copies()
    }

    fn store_identity(&self, volume: &Volume, identity: &VolumeIdentity) -> io::Result<()> {
        let image = self.image_of(volume);
        self.connect()?.set_identity(&image, Some(&identity.to_text()))
    }

    fn prepare_adoption(&self, request: &PrepareAdoptionRequest) -> Result<PoolVolume, ApiError> {
        let data = request.data.clone().unwrap_or_default();
        self.take_over(&data, request.rename_to.as_ref())
            .map_err(|error| {
                let code = match error.kind() {
                    ErrorKind::NotFound => Code::VolumeNotFound,
                    ErrorKind::ResourceBusy => Code::DiskLocked,
                    _ => Code::DiskUnusable,
                };
                api_error(code, &format!("{data} in pool {}", self.name), &error).field("data")
            })
    }

    fn files(
        &self,
        config: &Config,
        volume: &Volume,
        creator: &VmmId,
        writes: bool,
    ) -> Result<Files, ApiError> {
        let image = self.image_of(volume);
        let pool = self.connect().map_err(self.unusable(&volume.name))?;
        let ensure = || -> io::Result<()> {
            if !was_used(volume) && creator.migration().is_none() {
                create_empty(&pool, &image, &config.name, volume.size_bytes)?;
            }
            let opened = pool.open(&image, false)?.ok_or_else(|| missing(&image))?;
            // If Ceph is slow, the disk's process would refuse the image only after the guest has started or arrived.
            if writes { opened.check_options() } else { Ok(()) }
        };
        ensure().map_err(self.unusable(&volume.name))?;
        if creator.migration().is_none() {
            mark_image(&pool, &image, config, volume).map_err(self.unusable(&volume.name))?;
        }
        Ok(Files {
            content: self.served_path(config, volume, writes),
            fence: None,
            mirror: None,
        })
    }

    /// Fails if the pool rejects writes. RBD supports every volume size, but growing an image writes metadata.
    fn try_size(&self, config: &Config, volume: &Volume, bytes: u64) -> Result<(), ApiError> {
        let scratch = format!("{}.trial.{}", self.image_of(volume), config.name);
        let write = |pool: Pool| {
            drover_rbd::mark_copy(&pool, &scratch, false)?;
            drover_rbd::remove_token(&pool, &scratch)
        };
        self.connect()
            .and_then(write)
            .map_err(|error| match error.kind() {
                ErrorKind::TimedOut => self.unusable(&volume.name)(error),
                _ => crate::storage::sizes::refusal(volume, bytes, &error),
            })
    }

    /// Creates the image under its final name, because the VMM opens it by name. The fencing token records completion.
    fn begin_mirror(&self, config: &Config, volume: &Volume, writes: bool) -> Result<Files, ApiError> {
        self.with_image(volume, |pool, image| {
            drover_rbd::mark_copy(pool, image, false)?;
            pool.create(image, volume.size_bytes)?;
            // Ignore a timeout: a second attempt would fail, because the image exists now.
            let _ = mark_image(pool, image, config, volume);
            Ok(())
        })?;
        Ok(Files {
            content: self.served_path(config, volume, writes),
            fence: None,
            mirror: Some(self.served_path(config, volume, true)),
        })
    }

    fn complete_mirror(&self, volume: &Volume) -> Result<(), ApiError> {
        self.with_image(volume, |pool, image| {
            pool.open(image, false)?.ok_or(ErrorKind::NotFound)?;
            drover_rbd::mark_copy(pool, image, true)
        })
    }

    fn discard_mirror(&self, volume: &Volume) -> Result<(), ApiError> {
        match self.with_image(volume, drover_rbd::is_incomplete_copy)? {
            true => self.remove_content(&volume.name, volume.content_id),
            false => Ok(()),
        }
    }

    fn import_image(
        &self,
        config: &Config,
        volume: &Volume,
        confinement: Confinement,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> Result<(), ApiError> {
        let source = Source::new(config, volume, confinement);
        self.import(config, volume, &source, may_continue)
    }

    fn free_bytes(&self) -> Option<u64> {
        self.connect().ok()?.space().ok()?.map(|(_, free)| free)
    }

    /// A VM may be writing, so this must not free the image's lock as [`Backend::open_content`] does.
    fn content_bytes(&self, volume: &Volume) -> Option<u64> {
        let pool = self.connect().ok()?;
        let name = self.image_of(volume);
        let image = pool.open(&name, false).ok()?;
        match image {
            Some(image) => image.bytes().ok(),
            None => (!was_used(volume)).then_some(0),
        }
    }

    fn used_bytes(&self, volume: &Volume) -> Option<u64> {
        let pool = self.connect().ok()?;
        let image = pool.open(&self.image_of(volume), false).ok()??;
        image.used_bytes().ok()
    }

    fn content_version(&self, volume: &Volume) -> Result<String, ApiError> {
        let generation = self.with_image(volume, drover_rbd::last_writer_generation)?;
        Ok(generation.to_string())
    }

    fn read_content(&self, volume: &Volume, sink: Sink<'_>) -> Result<(), ApiError> {
        let Some(mut content) = self.open_volume(volume, LOST_WRITER_TIMEOUT)? else {
            return Ok(());
        };
        content
            .read_all(volume.size_bytes, sink)
            .map_err(self.unusable(&volume.name))
    }

    fn write_content(&self, config: &Config, volume: &Volume, fill: Fill<'_>) -> Result<(), ApiError> {
        let (name, failed) = (self.image_of(volume), self.unusable(&volume.name));
        let (pool, mut fault) = (self.connect_for_copy().map_err(&failed)?, None);
        let created = images::create_once(&pool, &name, &config.name, |part| {
            images::write(&pool, part, volume.size_bytes, |sink| {
                fill(sink).map_err(|error| {
                    fault = Some(error);
                    copy::stopped()
                })
            })
        });
        created.map_err(|error| fault.unwrap_or_else(|| failed(error)))
    }

    fn open_part(&self, _: &Config, part: &Part) -> Result<Option<Box<dyn Content>>, ApiError> {
        match part {
            Part::Volume(volume) => self.open_volume(volume, LOST_WRITER_TIMEOUT),
            Part::SnapshotFile { id, .. } => {
                let message = format!(
                    "snapshot {id} is in the Ceph pool {}, which it cannot leave",
                    self.name
                );
                Err(ApiError::new(Code::InvalidArgument, message))
            }
        }
    }

    fn receive_part(&self, config: &Config, part: &Part) -> Result<Option<Arc<dyn Partial>>, ApiError> {
        let (pool, config) = (self.clone(), config.clone());
        let piped = match part.clone() {
            Part::Volume(volume) => Piped::start(move |_, fill| pool.write_content(&config, &volume, fill)),
            Part::SnapshotFile { id, name, .. } => {
                let exists = self.has_file(&id, &name);
                if exists.map_err(self.snapshot_error(&id, Code::DiskUnusable))? {
                    return Ok(None);
                }
                Piped::start(move |bytes, fill| {
                    let filled = |sink: Sink<'_>| fill(sink).map_err(io_error);
                    let written = pool.write_file(&config, (id.as_str(), name.as_str()), bytes, filled);
                    written.map_err(pool.snapshot_error(&id, Code::DiskUnusable))
                })
            }
        };
        Ok(Some(Arc::new(piped.within(self.space_for_copies()))))
    }

    fn remove_content(&self, volume: &str, content_id: u64) -> Result<(), ApiError> {
        let image = self.image(volume, content_id);
        let remove = || {
            let pool = self.connect()?;
            images::remove_parts(&pool, &image)?;
            self.remove_image(&pool, &image)?;
            self.release_bases(&pool, Some(content_id))?;
            pool.set_identity(&image, None)?;
            pool.set_tracking_record(&image, None)?;
            drover_rbd::remove_token(&pool, &image)
        };
        remove().map_err(|error| api_error(Code::Internal, &format!("the RBD image {image}"), &error))
    }

    fn open_content(
        &self,
        _: &Config,
        content: &VolumeContent,
    ) -> Result<Option<Box<dyn Content>>, ApiError> {
        let volume = content.volume.clone().unwrap_or_default();
        match content.snapshot.as_str() {
            // Do not wait for a lost writer: the controller's export request would time out first.
            "" => self.open_volume(&volume, Duration::ZERO),
            id => self
                .open_disk(id, content.slot, &volume)
                .map(Some)
                .map_err(|error| self.unreadable(id, error)),
        }
    }

    fn takes_snapshots(&self) -> bool {
        true
    }

    fn create_snapshot(&self, config: &Config, snapshot: &Snapshot) -> Result<PathBuf, ApiError> {
        self.stage(config, snapshot)
            .map_err(self.snapshot_error(&snapshot.id, Code::SnapshotFailed))
    }

    fn save_disk(
        &self,
        config: &Config,
        (snapshot, slot): (&Snapshot, u32),
        (from, volume): (&dyn Backend, &Volume),
        may_continue: &dyn Fn(u64) -> bool,
    ) -> Result<(), ApiError> {
        let id = snapshot.id.as_str();
        let check = |at: u64| may_continue(at).then_some(()).ok_or_else(copy::stopped);
        let saved = check(0).and_then(|()| self.create_index(config, snapshot));
        saved.map_err(self.snapshot_error(id, Code::SnapshotFailed))?;
        let saved = if kept_volumes(snapshot).any(|(kept, _)| kept == slot) {
            // Opening the volume fences a disconnected writer, and fails if a newer writer has the volume.
            drop(self.open_volume(volume, LOST_WRITER_TIMEOUT)?);
            let image = self.image_of(volume);
            // During a stall the snapshot may have ended, and its VM may have started.
            self.connect().and_then(|pool| {
                check(0)?;
                pool.snapshot_idle_image(&image, id)?;
                self.remove_if_orphaned(&pool, &image, id)
            })
        } else {
            let fill = |sink: Sink<'_>| {
                let read = from.read_content(volume, &|data, at| check(at).and_then(|()| sink(data, at)));
                read.map_err(io_error)
            };
            let name = snapshots::disk_name(slot);
            self.write_file(config, (id, name.as_str()), volume.size_bytes, fill)
        };
        saved.map_err(self.snapshot_error(id, Code::SnapshotFailed))
    }

    fn complete_snapshot(&self, config: &Config, id: &str) -> Result<(), ApiError> {
        snapshots::name_manifest(&config.data_dir, &config.cluster_id, id)
            .and_then(|()| self.upload(config, id))
            .map_err(self.snapshot_error(id, Code::SnapshotFailed))
    }

    fn fetch_snapshot(
        &self,
        config: &Config,
        snapshot: &Snapshot,
        restore: u64,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> Result<PathBuf, ApiError> {
        self.download(config, snapshot, restore, may_continue)
            .map_err(|error| self.unreadable(&snapshot.id, error))
    }

    fn restore_content(
        &self,
        config: &Config,
        (snapshot, slot): (&Snapshot, u32),
        target: RestoreTarget<'_>,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> Result<(), ApiError> {
        // Fall back to copying if the volume has moved to another pool, because it cannot be cloned there.
        let kept = kept_volumes(snapshot).find(|(kept, _)| *kept == slot);
        let Some((_, then)) = kept.filter(|_| target.volume.pool == self.name) else {
            return restore_by_copy(config, (self, snapshot, slot), target, may_continue);
        };
        self.clone_volume(config, (&snapshot.id, then), target.volume, may_continue)
            .map_err(|error| self.unreadable(&snapshot.id, error))
    }

    fn remove_snapshot(&self, _: &Config, id: &str) -> Result<(), ApiError> {
        self.remove_index(id)
            .map_err(self.snapshot_error(id, Code::Internal))
    }
}
