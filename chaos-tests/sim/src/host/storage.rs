//! A host's view of the storage: the agent's own file operations, after the delays and faults of [`crate::storage`].
//!
//! Nothing is polled: a lost pool is noticed at once, and only the agent changes its images.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use drover_node_agent::Config;
use drover_node_agent::host::firmware;
use drover_node_agent::images::convert::confined::Confinement;
use drover_node_agent::images::digests::Digests;
use drover_node_agent::images::folder::Images;
use drover_node_agent::storage::content::Content;
use drover_node_agent::storage::linux::LinuxStorage;
use drover_node_agent::storage::partial::Partial;
use drover_node_agent::storage::parts::Part;
use drover_node_agent::storage::pools::PoolMonitor;
use drover_node_agent::storage::volumes::{self, Files};
use drover_node_agent::storage::{MayContinue, Storage};
use drover_node_agent::storage::{Observer, sizes};
use drover_node_agent::vmm::handle::VmmHandle;
use drover_node_agent::vmm::id::VmmId;
use drover_proto::v1::{
    BackupJob, BackupJobResult, CallCephRequest, CallCephResponse, CephAction, CephPool, HostSpec, Image,
    ImportImageRequest, PoolStatus, PoolVolume, PrepareAdoptionRequest, Removal, Snapshot, SnapshotCopy,
    Volume, VolumeContent,
};
use drover_proto::{ApiError, Code};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::defects::{Defect, Defects};
use crate::backups::jobs;
use crate::shape::{has_backups, has_ceph};
use crate::storage::{
    FILE_BYTES_MAX, check_file_size, check_space, delay, folder_of, note_copy, status, writer_generation,
};
use crate::{ceph, pools};

pub struct Folders {
    real: LinuxStorage,
    defects: Defects,
    pools: Vec<String>,
    /// Whether the agent's desired state has [`pools::CEPH`].
    knows_ceph_pool: AtomicBool,
    images_dir: PathBuf,
    firmware: Vec<String>,
    digests: Arc<Digests>,
    /// Also notified when `knows_ceph_pool` changes.
    images: watch::Sender<Vec<Image>>,
}

/// The file of a content, also in another host's pool.
fn path(volume: &Volume) -> PathBuf {
    volumes::path(&folder_of(&volume.pool), volume)
}

impl Folders {
    pub fn new(config: &Config, defects: Defects) -> Self {
        let mut config = config.clone();
        if has_ceph() {
            config
                .pools
                .insert(pools::CEPH.to_owned(), folder_of(pools::CEPH));
        }
        let unwatched = PoolMonitor::start(&config.cluster_id, &BTreeMap::new());
        let folders = Self {
            real: LinuxStorage::start(&config, unwatched, Confinement::default()),
            defects,
            pools: config.pools.keys().cloned().collect(),
            knows_ceph_pool: AtomicBool::new(false),
            images_dir: config.images_dir.clone(),
            firmware: firmware::names(&config.firmware_dirs),
            digests: Arc::new(Digests::load(&config.data_dir)),
            images: watch::Sender::default(),
        };
        folders.scan_images();
        folders
    }

    fn knows_ceph_pool(&self) -> bool {
        self.knows_ceph_pool.load(Ordering::Relaxed)
    }

    fn known_pools(&self) -> impl Iterator<Item = &String> {
        self.pools
            .iter()
            .filter(|pool| *pool != pools::CEPH || self.knows_ceph_pool())
    }

    fn reachable_pools(&self) -> Vec<String> {
        let reachable = self
            .known_pools()
            .filter(|pool| self.check_reachable(pool).is_ok());
        reachable.cloned().collect()
    }

    fn check_reachable(&self, pool: &str) -> Result<(), ApiError> {
        if pool == pools::DEFAULT && self.defects.has(Defect::LostPool) {
            return Err(ApiError::new(
                Code::PoolNotFound,
                format!("pool {pool} does not answer"),
            ));
        }
        Ok(())
    }

    fn scan_images(&self) {
        let mut images = Images::new(
            &self.images_dir,
            &self.images_dir,
            Confinement::default(),
            &self.digests,
        );
        images.scan().expect("the run's folder is readable");
        self.images.send_replace(images.list());
    }
}

#[tonic::async_trait]
impl Storage for Folders {
    async fn describe(&self, spec: &mut HostSpec, _: Instant) {
        spec.images.clone_from(&self.images.borrow());
        spec.pools = self.reachable_pools();
        spec.pool_limits = sizes::limits(spec.pools.iter().map(|pool| status(pool)).collect());
        spec.supports_backups = has_backups();
        spec.supports_backup_options = has_backups();
        spec.supports_growth_trials = true;
        spec.firmware.clone_from(&self.firmware);
    }

    async fn wait_for_change(&self, spec: &HostSpec) {
        let mut images = self.images.subscribe();
        let offers_ceph = spec.pools.iter().any(|pool| pool == pools::CEPH);
        tokio::select! {
            _ = images.wait_for(|images| *images != spec.images || self.knows_ceph_pool() != offers_ceph) => {}
            () = self.defects.until(|| self.reachable_pools() != spec.pools) => {}
        }
    }

    fn set_ceph_pools(&self, wanted: &[CephPool]) {
        let knows = wanted.iter().any(|pool| pool.name == pools::CEPH);
        if self.knows_ceph_pool.swap(knows, Ordering::Relaxed) != knows {
            self.images.send_modify(|_| {});
        }
    }

    async fn call_ceph(&self, request: CallCephRequest) -> Result<CallCephResponse, ApiError> {
        match request.pool.as_str() {
            _ if request.action() == CephAction::Locate => {}
            "" => {}
            pools::CEPH if self.knows_ceph_pool() => {}
            pools::CEPH => return Err(ApiError::new(Code::PoolNotFound, "this host lacks the pool")),
            _ => return Err(ApiError::new(Code::CephUnavailable, "no host reaches this Ceph")),
        }
        ceph::call(request).await
    }

    fn pool_statuses(&self) -> Vec<PoolStatus> {
        let with_problem = |pool: &String| PoolStatus {
            problem: self
                .check_reachable(pool)
                .err()
                .map(|fault| fault.message)
                .unwrap_or_default(),
            unresponsive: self.check_reachable(pool).is_err(),
            ..status(pool)
        };
        self.known_pools().map(with_problem).collect()
    }

    async fn before_data_write(&self) -> io::Result<()> {
        self.defects.until(|| !self.defects.has(Defect::HungDisk)).await;
        if self.defects.has(Defect::FullDisk) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    async fn check_pool(&self, pool: &str) -> Result<(), ApiError> {
        self.check_reachable(pool)
    }

    async fn list_pool(&self, name: &str) -> Result<(Vec<PoolVolume>, u64), ApiError> {
        delay().await;
        let (mut volumes, last_snapshot) = self.real.list_pool(name).await?;
        for volume in &mut volumes {
            volume.writer_generation = writer_generation(name, &volume.name);
        }
        Ok((volumes, last_snapshot))
    }

    async fn list_snapshot_copies(&self, pool: &str) -> Result<Vec<SnapshotCopy>, ApiError> {
        self.real.list_snapshot_copies(pool).await
    }

    async fn prepare_adoption(&self, request: PrepareAdoptionRequest) -> Result<PoolVolume, ApiError> {
        delay().await;
        self.check_reachable(&request.pool)?;
        let pool = request.pool.clone();
        let mut found = self.real.prepare_adoption(request).await?;
        found.writer_generation = writer_generation(&pool, &found.name);
        Ok(found)
    }

    async fn volume_files(&self, volume: &Volume, creator: &VmmId, writes: bool) -> Result<Files, ApiError> {
        delay().await;
        self.check_reachable(&volume.pool)?;
        let mut volume = volume.clone();
        match fs::metadata(path(&volume)) {
            Err(_) => check_file_size(volume.size_bytes)?,
            // The file cannot grow, and is used as it is.
            Ok(file) if volume.size_bytes > FILE_BYTES_MAX => volume.size_bytes = file.len(),
            Ok(_) => {}
        }
        self.real.volume_files(&volume, creator, writes).await
    }

    /// The second delay lets other things happen between the trial and its report.
    async fn try_size(&self, volume: &Volume, bytes: u64) -> Result<(), ApiError> {
        delay().await;
        self.check_reachable(&volume.pool)?;
        let outcome = check_file_size(bytes);
        delay().await;
        outcome
    }

    async fn import_image(&self, volume: &Volume, may_continue: MayContinue) -> Result<(), ApiError> {
        delay().await;
        check_space(Code::DiskUnusable)?;
        self.real.import_image(volume, may_continue).await
    }

    /// The delay comes after the copy, so that VMs can start between the copy and its report.
    async fn copy_content(
        &self,
        volume: &Volume,
        target: Volume,
        may_continue: MayContinue,
    ) -> Result<(), ApiError> {
        check_space(Code::DiskUnusable)?;
        note_copy(&path(volume), &path(&target));
        self.real.copy_content(volume, target, may_continue).await?;
        tokio::time::sleep(crate::kernel::random::millis(1, 6000)).await;
        Ok(())
    }

    /// The second delay lets VMs start, and faults strike, while a volume is on its way.
    async fn open_part(&self, part: &Part) -> Result<Option<Box<dyn Content>>, ApiError> {
        delay().await;
        self.check_reachable(part.pool())?;
        if let Part::Volume(volume) = part
            && let Some(target) = volume.move_target()
        {
            note_copy(&path(volume), &path(&target));
            tokio::time::sleep(crate::kernel::random::millis(1, 3000)).await;
        }
        self.real.open_part(part).await
    }

    async fn receive_part(&self, part: &Part) -> Result<Option<Arc<dyn Partial>>, ApiError> {
        delay().await;
        self.check_reachable(part.pool())?;
        check_space(Code::DiskUnusable)?;
        self.real.receive_part(part).await
    }

    async fn begin_mirror(&self, volume: &Volume, writes: bool) -> Result<Files, ApiError> {
        delay().await;
        check_space(Code::DiskUnusable)?;
        self.real.begin_mirror(volume, writes).await
    }

    async fn complete_mirror(&self, volume: &Volume) -> Result<(), ApiError> {
        delay().await;
        self.real.complete_mirror(volume).await
    }

    async fn discard_mirror(&self, volume: &Volume) -> Result<(), ApiError> {
        delay().await;
        self.real.discard_mirror(volume).await
    }

    async fn restore_content(
        &self,
        volume: &Volume,
        source: (&Snapshot, u32),
        creator: &VmmId,
        may_continue: MayContinue,
    ) -> Result<(), ApiError> {
        delay().await;
        check_space(Code::DiskUnusable)?;
        self.real
            .restore_content(volume, source, creator, may_continue)
            .await
    }

    async fn content_bytes(&self, volume: &Volume) -> Option<u64> {
        self.real.content_bytes(volume).await
    }

    async fn open_content(&self, content: &VolumeContent) -> Result<Option<Box<dyn Content>>, ApiError> {
        self.real.open_content(content).await
    }

    async fn fetch_snapshot(
        &self,
        snapshot: &Snapshot,
        restore: u64,
        may_continue: MayContinue,
    ) -> Result<PathBuf, ApiError> {
        self.real.fetch_snapshot(snapshot, restore, may_continue).await
    }

    async fn create_snapshot(&self, snapshot: &Snapshot) -> Result<PathBuf, ApiError> {
        delay().await;
        check_space(Code::SnapshotFailed)?;
        self.real.create_snapshot(snapshot).await
    }

    /// The second delay lets the VM start between the copy and its report.
    async fn save_disk(
        &self,
        snapshot: &Snapshot,
        disk: (u32, &Volume),
        may_continue: MayContinue,
    ) -> Result<(), ApiError> {
        delay().await;
        self.check_reachable(&disk.1.pool)?;
        check_space(Code::SnapshotFailed)?;
        self.real.save_disk(snapshot, disk, may_continue).await?;
        tokio::time::sleep(crate::kernel::random::millis(1, 3000)).await;
        Ok(())
    }

    async fn complete_snapshot(&self, snapshot: &Snapshot) -> Result<(), ApiError> {
        delay().await;
        self.real.complete_snapshot(snapshot).await
    }

    async fn run_backup_job(
        &self,
        job: &BackupJob,
        vmm: Option<Arc<VmmHandle>>,
        observer: Observer<'_>,
    ) -> Result<BackupJobResult, ApiError> {
        jobs::run(self, job, vmm.as_deref(), observer).await
    }

    async fn remove(&self, removal: &Removal) -> Result<(), ApiError> {
        crate::checks::check_removal(removal);
        delay().await;
        self.real.remove(removal).await
    }

    fn has_image(&self, name: &str) -> bool {
        self.images.borrow().iter().any(|image| image.name == name)
    }

    /// The agent's own code would block a thread while it waits for the network.
    async fn store_image(
        &self,
        first: ImportImageRequest,
        mut pieces: mpsc::Receiver<ImportImageRequest>,
    ) -> Result<bool, ApiError> {
        let (mut content, mut finished) = (Vec::new(), false);
        while !finished {
            let cut_off = || ApiError::new(Code::Cancelled, "the import ended before the image was complete");
            let piece = pieces.recv().await.ok_or_else(cut_off)?;
            content.extend_from_slice(&piece.data);
            finished = piece.finished;
        }
        let path = self.images_dir.join(&first.name);
        match fs::read(&path) {
            Ok(existing) if existing == content => return Ok(true),
            Ok(_) if !first.replace => {
                let message = format!("another file is named {}", first.name);
                return Err(ApiError::new(Code::ImageUnusable, message).field("replace"));
            }
            _ => {}
        }
        fs::write(path, content).expect("the run's folder is writable");
        // The file's real times may be the same as before, which must not decide anything.
        self.digests.update(Vec::new(), |name| name != first.name);
        self.scan_images();
        Ok(false)
    }

    async fn remove_image(&self, name: &str) -> Result<bool, ApiError> {
        let existed = fs::remove_file(self.images_dir.join(name)).is_ok();
        self.scan_images();
        Ok(existed)
    }
}
