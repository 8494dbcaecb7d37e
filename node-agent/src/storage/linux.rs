//! [`Storage`] on Linux: finds the folders, and runs the file operations of [`crate::storage`] on threads, because storage may
//! hang.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use drover_backup_protocol::tracking::{BackupInstant, ChangedBlocks, Record};
use drover_proto::v1::{
    self, BackupJob, BackupJobResult, ForeignImage, HostDesired, HostSpec, Image, ImportImageRequest,
    PoolStatus, PoolVolume, PrepareAdoptionRequest, ProbeBackupStoreRequest, Removal, Snapshot, SnapshotCopy,
    StoreFinding, Volume, VolumeContent,
};
use drover_proto::{ApiError, Code};
use tokio::sync::{Mutex, OnceCell, mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout_at};

use super::backend::{self, Backend, RestoreTarget, mark};
use super::backups::Backups;
use super::ceph::{self, CephPool, CephPools, staging};
use super::content::{Content, Sink};
use super::partial::Partial;
use super::parts::Part;
use super::pools::{Pool, PoolMonitor};
use super::tracking::{self, RecordStore};
use super::volumes::{self, Files};
use super::{MayContinue, Observer, Storage, bases, sizes, stalls};
use crate::ceph::calls;
use crate::config::Config;
use crate::host::background::blocking;
use crate::host::file_watch::{FileWatch, POLL_INTERVAL};
use crate::host::{firmware, store};
use crate::images::convert::confined::Confinement;
use crate::images::digests::Digests;
use crate::images::folder::{Images, scanned_paths};
use crate::images::writer;
use crate::util::error_logger::ErrorLogger;
use crate::util::files::path_error;
use crate::util::pause::pause_point;
use crate::vmm::handle::VmmHandle;
use crate::vmm::id::VmmId;

/// Timeout of an image scan. The images may be on a hung pool, and the host must still report that pool's loss.
const IMAGES_SCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a call to Ceph waits for new client files. The deadline of a change allows for this.
const CLIENT_FILES_TIMEOUT: Duration = Duration::from_secs(2);

/// Storage in the configured folders and Ceph pools.
pub struct LinuxStorage {
    config: Arc<Config>,
    confinement: Confinement,
    pools: PoolMonitor,
    ceph: CephPools,
    /// The local files of snapshots on Ceph that must be kept.
    staged: watch::Sender<staging::InUse>,
    /// Tasks that accept connections for served disks, write Ceph's client files, and remove unused staged files and bases.
    tasks: JoinSet<()>,
    images: Arc<Mutex<(Images, ErrorLogger)>>,
    digests: Arc<Digests>,
    /// Set once incomplete images of an earlier agent are removed; imports wait for it.
    images_cleaned: Arc<OnceCell<()>>,
    backups: Backups,
    /// Watches the image files. File watches start lazily, so they never start in a simulation.
    image_files: OnceLock<FileWatch>,
    software_files: OnceLock<FileWatch>,
}

/// Removes the incomplete images that an earlier agent left behind, once.
async fn remove_leftovers(config: Arc<Config>, cleaned: Arc<OnceCell<()>>) {
    let remove = move || {
        if let Err(error) = writer::remove_leftovers(&config.images_dir, &config.name) {
            let dir = config.images_dir.display();
            tracing::warn!("cannot remove incomplete images from {dir}: {error}");
        }
    };
    cleaned
        .get_or_init(|| async { drop(spawn_blocking(remove).await) })
        .await;
}

impl LinuxStorage {
    /// Starts to remove incomplete images. `pools` tells which pools are usable; `confinement` is for programs that read
    /// images.
    pub fn start(config: &Config, pools: PoolMonitor, confinement: Confinement) -> Self {
        let (config, images_cleaned) = (Arc::new(config.clone()), Arc::new(OnceCell::new()));
        tokio::spawn(remove_leftovers(config.clone(), images_cleaned.clone()));
        let digests = Arc::new(Digests::load(&config.data_dir));
        let images = Images::new(&config.images_dir, &config.data_dir, confinement, &digests);
        Self {
            confinement,
            pools,
            ceph: CephPools::default(),
            staged: watch::Sender::default(),
            tasks: JoinSet::new(),
            images: Arc::new(Mutex::new((images, ErrorLogger::new("images folder")))),
            digests,
            images_cleaned,
            backups: Backups::new(config.clone()),
            image_files: OnceLock::new(),
            software_files: OnceLock::new(),
            config,
        }
    }

    /// Also serves disks to VMMs. The caller must have locked the data folder.
    pub fn serving_disks(mut self) -> Self {
        match ceph::disks::listen(&self.config.data_dir, self.ceph.clone()) {
            Ok(accept) => drop(self.tasks.spawn(accept)),
            Err(error) => tracing::error!("cannot serve disks on Ceph: {error}"),
        }
        self.tasks
            .spawn(staging::clean(self.config.clone(), self.staged.subscribe()));
        self.tasks.spawn(self.ceph.remember_offers(&self.config.data_dir));
        let files = self.ceph.client_files.clone();
        self.tasks.spawn(files.keep_written(self.config.data_dir.clone()));
        for (name, folder) in &self.config.pools {
            let pool = Pool::new(&self.config.cluster_id, name, folder);
            let clean = bases::clean(pool, self.config.name.clone(), self.digests.clone());
            self.tasks.spawn(clean);
        }
        self
    }

    /// The backend of the pool `name`. `owner` names the pool's user in error messages.
    fn backend(&self, name: &str, owner: &str) -> Result<Box<dyn Backend>, ApiError> {
        Ok(match self.ceph.get(name) {
            Some(pool) => Box::new(pool),
            None => Box::new(self.pool(name, owner)?),
        })
    }

    fn backend_of(&self, volume: &Volume) -> Result<Box<dyn Backend>, ApiError> {
        self.backend(&volume.pool, &format!("volume {}", volume.name))
    }

    fn record_store(&self, volume: &Volume) -> Result<Box<dyn RecordStore + Send>, ApiError> {
        Ok(match self.ceph.get(&volume.pool) {
            Some(pool) => Box::new(pool),
            None => Box::new(self.pool(&volume.pool, &format!("volume {}", volume.name))?),
        })
    }

    /// Runs `work` on a thread, with the volume and the pool that has its record of changed blocks.
    async fn with_record<T: Send + 'static>(
        &self,
        volume: &Volume,
        work: impl FnOnce(&dyn RecordStore, &Volume) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T, ApiError> {
        let (pool, volume) = (self.record_store(volume)?, volume.clone());
        let failed = |error: std::io::Error| ApiError::new(Code::DiskUnusable, error.to_string());
        blocking(move || work(&*pool, &volume).map_err(failed)).await
    }

    fn backend_of_part(&self, part: &Part) -> Result<Box<dyn Backend>, ApiError> {
        self.backend(part.pool(), "the data to move")
    }

    /// The names of the pools that can be used, sorted.
    fn offered(&self) -> Vec<String> {
        let statuses = self.ceph.statuses().into_iter();
        let mut names = self.pools.offered();
        names.extend(statuses.filter(stalls::is_offered).map(|pool| pool.name));
        names.sort_unstable();
        names
    }

    /// The folder pool `name`. `owner` names the pool's user in error messages.
    fn pool(&self, name: &str, owner: &str) -> Result<Pool, ApiError> {
        let folder = self.config.pools.get(name).ok_or_else(|| {
            let message = format!("{} does not have pool {name:?} of {owner}", self.config.name);
            ApiError::new(Code::PoolNotFound, message)
        })?;
        Ok(Pool::new(&self.config.cluster_id, name, folder))
    }

    fn backend_of_snapshot(&self, snapshot: &Snapshot) -> Result<Box<dyn Backend>, ApiError> {
        self.backend(&snapshot.pool, &format!("snapshot {}", snapshot.id))
    }

    async fn wait_for_other_images(&self, spec: &HostSpec) {
        let dir = self.config.images_dir.clone();
        let files = self
            .image_files
            .get_or_init(|| FileWatch::start(move || scanned_paths(&dir)));
        // Rate-limit scans: a file being written differs at every scan, and each registration adds a log entry.
        sleep(POLL_INTERVAL).await;
        loop {
            let change = files.next_change();
            match self.scan_images().await {
                Some(images) if images != spec.images => return,
                Some(_) if self.images.try_lock().is_ok_and(|images| images.0.is_settled()) => change.await,
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn wait_for_other_pools(&self, spec: &HostSpec) {
        let (mut folders, mut ceph) = (self.pools.updates(), self.ceph.updates());
        while self.offered() == spec.pools && sizes::limits(self.pools.statuses()) == spec.pool_limits {
            tokio::select! {
                _ = folders.changed() => {}
                _ = ceph.changed() => {}
            }
        }
    }

    /// Waits until firmware, the backup worker or restic is installed or removed.
    async fn wait_for_other_software(&self, spec: &HostSpec) {
        let files = self.software_files.get_or_init(|| {
            let paths = [self.config.firmware_dirs.clone(), self.backups.programs()].concat();
            FileWatch::start(move || paths.clone())
        });
        let differs = || {
            firmware::names(&self.config.firmware_dirs) != spec.firmware
                || self.backups.support() != (spec.supports_backups, spec.lacks_restic)
        };
        files.until(differs).await;
    }

    /// Scans the images folder. Returns the previous list if the folder is unreadable, and `None` on timeout.
    async fn scan_images(&self) -> Option<Vec<Image>> {
        let (config, deadline) = (self.config.clone(), Instant::now() + IMAGES_SCAN_TIMEOUT);
        // A scan that hangs keeps the lock, so it blocks only one thread.
        let mut images = timeout_at(deadline, self.images.clone().lock_owned())
            .await
            .ok()?;
        let scan = move || {
            let (images, errors) = &mut *images;
            let unreadable = path_error(Code::Internal, &config.images_dir);
            errors.log(images.scan().map_err(unreadable).as_ref().map(|_| ()));
            images.list()
        };
        let scanned = timeout_at(deadline, spawn_blocking(scan)).await.ok()?;
        Some(scanned.expect("scanning does not panic and the runtime is running"))
    }
}

#[tonic::async_trait]
impl Storage for LinuxStorage {
    async fn describe(&self, spec: &mut HostSpec, complete_by: Instant) {
        if let Some(images) = self.scan_images().await {
            spec.images = images;
        }
        spec.firmware = firmware::names(&self.config.firmware_dirs);
        // A pool that has not answered by `complete_by` is registered later.
        let _ = timeout_at(complete_by, self.pools.checked()).await;
        let _ = timeout_at(complete_by, self.ceph.checked()).await;
        spec.pools = self.offered();
        spec.pool_limits = sizes::limits(self.pools.statuses());
        spec.supports_growth_trials = true;
        (spec.supports_backups, spec.lacks_restic) = self.backups.support();
        spec.supports_backup_options = spec.supports_backups;
    }

    async fn wait_for_change(&self, spec: &HostSpec) {
        tokio::select! {
            () = self.wait_for_other_images(spec) => {}
            () = self.wait_for_other_pools(spec) => {}
            () = self.wait_for_other_software(spec) => {}
        }
    }

    fn set_ceph_client(&self, client: Option<&v1::CephClient>) {
        if let Some(client) = client {
            self.ceph.client_files.set(client);
        }
    }

    async fn call_ceph(&self, request: v1::CallCephRequest) -> Result<v1::CallCephResponse, ApiError> {
        let files = &self.ceph.client_files;
        files.wait_until_written(CLIENT_FILES_TIMEOUT).await;
        let pool = self.ceph.get(&request.pool).map(CephPool::into_access);
        calls::execute(&self.config.data_dir, pool, request).await
    }

    fn set_ceph_pools(&self, pools: &[v1::CephPool]) {
        // A folder pool of the same name takes precedence, because it may already hold volumes.
        let pools = pools
            .iter()
            .filter(|pool| !self.config.pools.contains_key(&pool.name));
        self.ceph
            .set(pools.map(|pool| CephPool::new(&self.config.cluster_id, pool)));
    }

    fn note_shared_stalls(&self, pools: &[String]) {
        self.ceph.note_shared_stalls(pools);
    }

    fn keep_files_for(&self, desired: Option<&HostDesired>) {
        let in_use = desired.map(staging::in_use);
        if *self.staged.borrow() != in_use {
            self.staged.send_replace(in_use);
        }
    }

    async fn probe_data_folder(&self) -> std::io::Result<()> {
        let config = self.config.clone();
        spawn_blocking(move || store::probe(&config.data_dir)).await?
    }

    fn pool_statuses(&self) -> Vec<PoolStatus> {
        let mut statuses = [self.pools.statuses(), self.ceph.statuses()].concat();
        statuses.sort_by(|one, other| one.name.cmp(&other.name));
        statuses
    }

    async fn check_pool(&self, name: &str) -> Result<(), ApiError> {
        let Ok(pool) = self.backend(name, "") else {
            return Ok(());
        };
        blocking(move || pool.check()).await
    }

    async fn list_pool(&self, name: &str) -> Result<(Vec<PoolVolume>, u64), ApiError> {
        let pool = self.backend(name, "this cluster")?;
        let (config, name) = (self.config.clone(), name.to_owned());
        blocking(move || pool.list(&config, &name)).await
    }

    async fn list_foreign_images(&self, name: &str) -> Result<Vec<ForeignImage>, ApiError> {
        let pool = self.backend(name, "this cluster")?;
        blocking(move || pool.foreign_images()).await
    }

    async fn measure_contents(
        &self,
        request: v1::MeasureContentsRequest,
    ) -> Result<v1::MeasureContentsResponse, ApiError> {
        let pool = self.backend(&request.pool, "the trash")?;
        blocking(move || pool.measure_contents(&request)).await
    }

    async fn list_loose_files(&self, name: &str) -> Result<Vec<String>, ApiError> {
        let (pool, config) = (self.backend(name, "this cluster")?, self.config.clone());
        blocking(move || {
            let Some(pool) = pool.as_folder() else {
                return Ok(Vec::new());
            };
            let folder = pool.claim(Code::Internal)?;
            volumes::loose_files::list(folder, &config.images_dir).map_err(path_error(Code::Internal, folder))
        })
        .await
    }

    async fn list_snapshot_copies(&self, name: &str) -> Result<Vec<SnapshotCopy>, ApiError> {
        let (pool, config) = (self.backend(name, "this cluster")?, self.config.clone());
        let failed = |error: std::io::Error| ApiError::new(Code::Internal, error.to_string());
        let copies = blocking(move || pool.snapshot_copies(&config).map_err(failed)).await?;
        let copy = |(id, number)| SnapshotCopy {
            pool: name.to_owned(),
            id,
            number,
        };
        Ok(copies.into_iter().map(copy).collect())
    }

    async fn prepare_adoption(&self, request: PrepareAdoptionRequest) -> Result<PoolVolume, ApiError> {
        let pool = self.backend(&request.pool, "the data to adopt")?;
        let renames = request.rename_to.is_some();
        let found = blocking(move || pool.prepare_adoption(&request)).await;
        if renames {
            pause_point("agent.after_adoption_rename").await;
        }
        found
    }

    async fn volume_files(&self, volume: &Volume, creator: &VmmId, writes: bool) -> Result<Files, ApiError> {
        let pool = self.backend_of(volume).map_err(|fault| fault.field("disks"))?;
        let (config, volume, creator) = (self.config.clone(), volume.clone(), creator.clone());
        blocking(move || pool.files(&config, &volume, &creator, writes)).await
    }

    async fn try_size(&self, volume: &Volume, bytes: u64) -> Result<(), ApiError> {
        let (pool, config, volume) = (self.backend_of(volume)?, self.config.clone(), volume.clone());
        let outcome = blocking(move || pool.try_size(&config, &volume, bytes)).await;
        pause_point("agent.after_size_trial").await;
        outcome
    }

    async fn content_bytes(&self, volume: &Volume) -> Option<u64> {
        let (pool, volume) = (self.backend_of(volume).ok()?, volume.clone());
        blocking(move || Ok(pool.content_bytes(&volume))).await.ok()?
    }

    async fn import_image(&self, volume: &Volume, may_continue: MayContinue) -> Result<(), ApiError> {
        let pool = self.backend_of(volume)?;
        let (config, volume, confinement) = (self.config.clone(), volume.clone(), self.confinement);
        blocking(move || {
            pool.import_image(&config, &volume, confinement, &*may_continue)
                .inspect(|()| mark(&*pool, &config, &volume))
        })
        .await
    }

    async fn copy_content(
        &self,
        volume: &Volume,
        target: Volume,
        may_continue: MayContinue,
    ) -> Result<(), ApiError> {
        let (config, volume) = (self.config.clone(), volume.clone());
        let (from, to) = (self.backend_of(&volume)?, self.backend_of(&target)?);
        let records = (self.record_store(&volume)?, self.record_store(&target)?);
        blocking(move || {
            let marked = |_: &()| {
                mark(&*to, &config, &target);
                if let Err(error) = tracking::copy((&*records.0, &volume), (&*records.1, &target)) {
                    tracing::warn!(volume = volume.name, "cannot move its changed blocks: {error}");
                }
            };
            let (Some(from), Some(to)) = (from.as_folder(), to.as_folder()) else {
                // Called only if the copy does not exist yet.
                let read = |sink: Sink<'_>| {
                    if let Some((space, needed)) = to.space_for_copies().zip(from.used_bytes(&volume)) {
                        let checked = space.check(needed);
                        checked.map_err(|shortage| shortage.to_error(&format!("pool {}", target.pool)))?;
                    }
                    from.read_content(&volume, sink)
                };
                return backend::copy_content(&config, &read, (&*to, &target), &*may_continue)
                    .inspect(marked);
            };
            let source = (from.claim(Code::DiskUnusable)?, &volume);
            let target = (to.claim(Code::DiskUnusable)?, &target);
            volumes::moves::copy_content(source, target, &config.name, &*may_continue).inspect(marked)
        })
        .await
    }

    async fn open_part(&self, part: &Part) -> Result<Option<Box<dyn Content>>, ApiError> {
        // Reads have no time limit, so each retry of a remote caller would leave a thread behind.
        self.ceph.check_answers(part.pool())?;
        let (pool, config, part) = (self.backend_of_part(part)?, self.config.clone(), part.clone());
        blocking(move || pool.open_part(&config, &part)).await
    }

    async fn receive_part(&self, part: &Part) -> Result<Option<Arc<dyn Partial>>, ApiError> {
        let (pool, config, part) = (self.backend_of_part(part)?, self.config.clone(), part.clone());
        blocking(move || {
            let partial = pool.receive_part(&config, &part)?;
            if let Part::Volume(volume) = &part {
                mark(&*pool, &config, volume);
            }
            Ok(partial)
        })
        .await
    }

    async fn begin_mirror(&self, volume: &Volume, writes: bool) -> Result<Files, ApiError> {
        let (pool, volume) = (self.backend_of(volume)?, volume.clone());
        let config = self.config.clone();
        blocking(move || pool.begin_mirror(&config, &volume, writes)).await
    }

    async fn complete_mirror(&self, volume: &Volume) -> Result<(), ApiError> {
        let (pool, volume) = (self.backend_of(volume)?, volume.clone());
        // Run with the agent's priority, because the guest is paused.
        let completed = spawn_blocking(move || pool.complete_mirror(&volume)).await;
        completed.map_err(|error| ApiError::new(Code::Internal, error.to_string()))?
    }

    async fn discard_mirror(&self, volume: &Volume) -> Result<(), ApiError> {
        let (pool, volume) = (self.backend_of(volume)?, volume.clone());
        blocking(move || pool.discard_mirror(&volume)).await
    }

    async fn restore_content(
        &self,
        volume: &Volume,
        (snapshot, slot): (&Snapshot, u32),
        creator: &VmmId,
        may_continue: MayContinue,
    ) -> Result<(), ApiError> {
        let (from, to) = (self.backend_of_snapshot(snapshot)?, self.backend_of(volume)?);
        let (config, volume) = (self.config.clone(), volume.clone());
        let (snapshot, creator) = (snapshot.clone(), creator.clone());
        blocking(move || {
            let target = RestoreTarget {
                pool: &*to,
                volume: &volume,
                creator: &creator,
            };
            from.restore_content(&config, (&snapshot, slot), target, &*may_continue)
                .inspect(|()| mark(&*to, &config, &volume))
        })
        .await
    }

    async fn open_content(&self, content: &VolumeContent) -> Result<Option<Box<dyn Content>>, ApiError> {
        let volume = content.volume.clone().unwrap_or_default();
        self.ceph.check_answers(&volume.pool)?;
        let pool = self.backend_of(&volume)?;
        let (config, content) = (self.config.clone(), content.clone());
        blocking(move || pool.open_content(&config, &content)).await
    }

    async fn load_tracking(&self, volume: &Volume) -> Option<Record> {
        let loaded = self.with_record(volume, tracking::load).await;
        loaded
            .inspect_err(|fault| {
                tracing::warn!(volume = volume.name, "cannot read its changed blocks: {fault}")
            })
            .ok()?
    }

    async fn store_tracking(&self, volume: &Volume, record: Record) -> Result<(), ApiError> {
        self.with_record(volume, move |pool, volume| tracking::store(pool, volume, record))
            .await
    }

    async fn begin_backup_instant(
        &self,
        volume: &Volume,
        instant: BackupInstant,
    ) -> Result<ChangedBlocks, String> {
        let begun = self.with_record(volume, move |pool, volume| {
            Ok(tracking::begin_instant(pool, volume, &instant))
        });
        begun.await.map_err(|fault| fault.message)?
    }

    async fn fetch_snapshot(
        &self,
        snapshot: &Snapshot,
        restore: u64,
        may_continue: MayContinue,
    ) -> Result<PathBuf, ApiError> {
        let (pool, config, snapshot) = (
            self.backend_of_snapshot(snapshot)?,
            self.config.clone(),
            snapshot.clone(),
        );
        blocking(move || pool.fetch_snapshot(&config, &snapshot, restore, &*may_continue)).await
    }

    fn uncopied_slots(&self, snapshot: &Snapshot) -> Vec<u32> {
        let takes = self
            .backend_of_snapshot(snapshot)
            .is_ok_and(|pool| pool.takes_snapshots());
        backend::kept_volumes(snapshot)
            .filter(|_| takes)
            .map(|(slot, _)| slot)
            .collect()
    }

    async fn create_snapshot(&self, snapshot: &Snapshot) -> Result<PathBuf, ApiError> {
        let (pool, config, snapshot) = (
            self.backend_of_snapshot(snapshot)?,
            self.config.clone(),
            snapshot.clone(),
        );
        blocking(move || pool.create_snapshot(&config, &snapshot)).await
    }

    async fn save_disk(
        &self,
        snapshot: &Snapshot,
        disk: (u32, &Volume),
        may_continue: MayContinue,
    ) -> Result<(), ApiError> {
        let (slot, volume) = (disk.0, disk.1.clone());
        let (from, to) = (self.backend_of(&volume)?, self.backend_of_snapshot(snapshot)?);
        let (config, snapshot) = (self.config.clone(), snapshot.clone());
        blocking(move || {
            let saved = to.save_disk(&config, (&snapshot, slot), (&*from, &volume), &*may_continue);
            // A cancellation can surface as any error.
            saved.map_err(|fault| {
                if may_continue(0) {
                    fault
                } else {
                    volumes::not_desired()
                }
            })
        })
        .await
    }

    async fn complete_snapshot(&self, snapshot: &Snapshot) -> Result<(), ApiError> {
        let (pool, config, id) = (
            self.backend_of_snapshot(snapshot)?,
            self.config.clone(),
            snapshot.id.clone(),
        );
        blocking(move || pool.complete_snapshot(&config, &id)).await
    }

    async fn run_backup_job(
        &self,
        job: &BackupJob,
        vmm: Option<Arc<VmmHandle>>,
        observer: Observer<'_>,
    ) -> Result<BackupJobResult, ApiError> {
        // Clean up incomplete images first, because a restore may write new images.
        if matches!(job.work, Some(v1::backup_job::Work::Read(_))) {
            remove_leftovers(self.config.clone(), self.images_cleaned.clone()).await;
        }
        let backend_of = |volume: &Volume| self.backend_of(volume);
        self.backups.run(self, &backend_of, job, vmm, observer).await
    }

    async fn check_backup_store(
        &self,
        request: ProbeBackupStoreRequest,
    ) -> Result<Vec<StoreFinding>, ApiError> {
        self.backups.check_store(request).await
    }

    async fn remove(&self, removal: &Removal) -> Result<(), ApiError> {
        let (config, order) = (self.config.clone(), removal.clone());
        let pool = self.backend(&order.pool, "the data to remove")?;
        blocking(move || match order.snapshot.as_str() {
            "" => pool.remove_content(&order.volume, order.content_id),
            id => pool.remove_snapshot(&config, id),
        })
        .await
    }

    fn has_image(&self, name: &str) -> bool {
        self.config.images_dir.join(name).is_file()
    }

    async fn store_image(
        &self,
        first: ImportImageRequest,
        pieces: mpsc::Receiver<ImportImageRequest>,
    ) -> Result<bool, ApiError> {
        remove_leftovers(self.config.clone(), self.images_cleaned.clone()).await;
        let (config, digests, confinement) = (self.config.clone(), self.digests.clone(), self.confinement);
        // The thread outlives this future, and must not replace an image after a cancel.
        let caller = Arc::new(());
        let watched = Arc::downgrade(&caller);
        blocking(move || {
            let is_awaited = || watched.strong_count() > 0;
            writer::store(
                &config.images_dir,
                &config.name,
                &digests,
                confinement,
                &first,
                pieces,
                &is_awaited,
            )
        })
        .await
    }

    async fn remove_image(&self, name: &str) -> Result<bool, ApiError> {
        let (config, name) = (self.config.clone(), name.to_owned());
        blocking(move || writer::remove(&config.images_dir, &name)).await
    }
}
