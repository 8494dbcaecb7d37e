//! Manages the host's storage pools, volumes and snapshots.
//!
//! The agent's tasks, such as the [`jobs`], use storage through [`Storage`], which [`linux`] implements with a [`backend`] for
//! each pool: a folder ([`pools`], [`volumes`], [`snapshots`]) or [`ceph`].

pub mod backend;
mod backups;
mod bases;
pub mod ceph;
pub mod content;
mod idle_disks;
pub mod jobs;
pub mod linux;
pub(crate) mod packed_pieces;
pub mod partial;
pub mod parts;
pub mod pools;
pub mod qcow2_export;
pub mod sizes;
pub mod snapshots;
pub(crate) mod stalls;
pub mod tracking;
pub mod volumes;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use drover_backup_protocol::tracking::{BackupInstant, ChangedBlocks, Record};
use drover_proto::ApiError;
use drover_proto::v1::{
    BackupJob, BackupJobResult, CallCephRequest, CallCephResponse, CephClient, ForeignImage, HostDesired,
    HostSpec, ImportImageRequest, MeasureContentsRequest, MeasureContentsResponse, PoolStatus, PoolVolume,
    PrepareAdoptionRequest, ProbeBackupStoreRequest, Removal, Snapshot, SnapshotCopy, SnapshotProgress,
    StoreFinding, Volume, VolumeContent,
};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::content::Content;
use self::partial::Partial;
use self::parts::Part;
use self::volumes::Files;
use crate::ceph::client_files::all_pools;
use crate::vmm::handle::VmmHandle;
use crate::vmm::id::VmmId;

/// Gets the number of bytes that a copy has processed, and returns false to cancel it.
pub type MayContinue = Arc<dyn Fn(u64) -> bool + Send + Sync>;

/// Gets the progress of a backup job at short intervals, and returns false to cancel the job.
pub type Observer<'a> = &'a (dyn Fn(SnapshotProgress) -> bool + Sync);

/// Passes the Ceph settings of the desired state to `storage`.
pub(crate) fn configure_ceph(storage: &dyn Storage, desired: &HostDesired, data_dir: &Path) {
    // The client comes first, so that the check of a new pool waits for its files.
    storage.set_ceph_client(desired.ceph.as_ref());
    storage.set_ceph_pools(&all_pools(desired, data_dir));
}

/// The pools with their volumes and snapshots, and the images.
#[tonic::async_trait]
pub trait Storage: Send + Sync {
    /// Adds the images, firmware and usable pools to `spec`. Omits pools that have not answered by `complete_by`.
    async fn describe(&self, spec: &mut HostSpec, complete_by: Instant);

    /// Waits until [`Storage::describe`] would change `spec`.
    async fn wait_for_change(&self, spec: &HostSpec);

    /// Sets how this host reaches the managed Ceph. `None` keeps the last settings, and an empty key keeps the last key.
    fn set_ceph_client(&self, _client: Option<&CephClient>) {}

    /// Executes `Agent.CallCeph`. The caller checks the action and the boot, limits the time, and adds the host's clock.
    async fn call_ceph(&self, _request: CallCephRequest) -> Result<CallCephResponse, ApiError> {
        let message = "this storage cannot use Ceph";
        Err(ApiError::new(drover_proto::Code::CephUnavailable, message))
    }

    /// Sets the cluster's pools on Ceph. Storage that cannot use Ceph ignores them.
    fn set_ceph_pools(&self, _pools: &[drover_proto::v1::CephPool]) {}

    /// Gets `HeartbeatResponse.shared_stalls` of each answered heartbeat. Other stalled pools are withdrawn after a while.
    fn note_shared_stalls(&self, _pools: &[String]) {}

    /// Sets the desired state whose snapshots and restores may still need temporary files; `None`: unknown.
    fn keep_files_for(&self, _desired: Option<&HostDesired>) {}

    /// Awaited before each durable write to the data folder. A simulated disk hangs or fails here.
    async fn before_data_write(&self) -> io::Result<()> {
        Ok(())
    }

    /// Makes a durable test write to the data folder.
    async fn probe_data_folder(&self) -> io::Result<()> {
        self.before_data_write().await
    }

    /// The last known state of each pool.
    fn pool_statuses(&self) -> Vec<PoolStatus>;

    /// Fails if the host has this pool, but its storage is not mounted.
    async fn check_pool(&self, name: &str) -> Result<(), ApiError>;

    /// Lists the volumes of the pool `name`, and returns its highest snapshot number.
    async fn list_pool(&self, name: &str) -> Result<(Vec<PoolVolume>, u64), ApiError>;

    /// The RBD images in this pool that are not this cluster's.
    async fn list_foreign_images(&self, _pool: &str) -> Result<Vec<ForeignImage>, ApiError> {
        Ok(Vec::new())
    }

    /// See `Agent.MeasureContents`.
    async fn measure_contents(
        &self,
        _request: MeasureContentsRequest,
    ) -> Result<MeasureContentsResponse, ApiError> {
        Ok(MeasureContentsResponse::default())
    }

    /// The names of the entries of this pool's folder that Drover has not created.
    async fn list_loose_files(&self, _pool: &str) -> Result<Vec<String>, ApiError> {
        Ok(Vec::new())
    }

    /// The snapshots that were moved into this pool.
    async fn list_snapshot_copies(&self, _pool: &str) -> Result<Vec<SnapshotCopy>, ApiError> {
        Ok(Vec::new())
    }

    /// Checks that existing data is unused and can be adopted as a volume, renames it if requested, and describes it.
    async fn prepare_adoption(&self, _request: PrepareAdoptionRequest) -> Result<PoolVolume, ApiError> {
        Err(backend::no_adoption())
    }

    /// The volume's files; creates or grows them if the VMM `creator` is allowed to. See [`volumes::files`].
    async fn volume_files(&self, volume: &Volume, creator: &VmmId, writes: bool) -> Result<Files, ApiError>;

    /// Fails if the volume's pool would not let it grow to `bytes`. Does not change the volume.
    async fn try_size(&self, _volume: &Volume, _bytes: u64) -> Result<(), ApiError> {
        Ok(())
    }

    /// The size of the volume's content: 0 if it was never used, `None` if it is unknown. Never disturbs a writer.
    async fn content_bytes(&self, _volume: &Volume) -> Option<u64> {
        None
    }

    /// Creates the volume's content from its image, unless it exists; fails with `vm_stopped` if it is cancelled.
    async fn import_image(&self, volume: &Volume, may_continue: MayContinue) -> Result<(), ApiError>;

    /// Creates the content of `target` as a copy of the volume's, unless it exists; fails with `vm_stopped` if it is cancelled.
    async fn copy_content(
        &self,
        volume: &Volume,
        target: Volume,
        may_continue: MayContinue,
    ) -> Result<(), ApiError>;

    /// Opens a file that a transfer reads; `None` for a volume that was never used.
    async fn open_part(&self, _part: &Part) -> Result<Option<Box<dyn Content>>, ApiError> {
        Err(parts::no_transfers())
    }

    /// Opens the incomplete copy of a file that a transfer writes, or begins one; `None` if the file is complete.
    async fn receive_part(&self, _part: &Part) -> Result<Option<Arc<dyn Partial>>, ApiError> {
        Err(parts::no_transfers())
    }

    /// Creates the files into which an incoming VMM receives the volume.
    async fn begin_mirror(&self, volume: &Volume, writes: bool) -> Result<Files, ApiError>;

    /// Makes the received copy the volume's content, durably; idempotent.
    async fn complete_mirror(&self, volume: &Volume) -> Result<(), ApiError>;

    /// Removes the received copy, unless it was completed.
    async fn discard_mirror(&self, volume: &Volume) -> Result<(), ApiError>;

    /// Creates the volume's content from the disk in a slot of a snapshot, unless it exists; fails with `vm_stopped` if it is
    /// cancelled.
    async fn restore_content(
        &self,
        volume: &Volume,
        source: (&Snapshot, u32),
        creator: &VmmId,
        may_continue: MayContinue,
    ) -> Result<(), ApiError>;

    /// Opens a volume, or its content in a snapshot, for reading; `None` if the volume was never used.
    async fn open_content(&self, content: &VolumeContent) -> Result<Option<Box<dyn Content>>, ApiError>;

    /// Loads the volume's change-tracking record for its next writer: the changed blocks, or the reason they were lost.
    /// `None` if there is no record. Call this before growing the volume's file.
    async fn load_tracking(&self, _volume: &Volume) -> Option<Record> {
        None
    }

    /// Stores the changed blocks from the volume's last writer.
    async fn store_tracking(&self, _volume: &Volume, _record: Record) -> Result<(), ApiError> {
        Ok(())
    }

    /// Starts change tracking for a new backup of an idle volume. Returns the blocks changed since the base backup, or
    /// the reason for a full read. Call this before reading the volume.
    async fn begin_backup_instant(
        &self,
        _volume: &Volume,
        _instant: BackupInstant,
    ) -> Result<ChangedBlocks, String> {
        Err("this storage does not track changes".to_owned())
    }

    /// Returns the folder from which a VMM reads the snapshot during the given restore.
    async fn fetch_snapshot(
        &self,
        snapshot: &Snapshot,
        restore: u64,
        may_continue: MayContinue,
    ) -> Result<PathBuf, ApiError>;

    /// The slots of the disks that the storage snapshots natively. The VMM copies all other disks.
    fn uncopied_slots(&self, _snapshot: &Snapshot) -> Vec<u32> {
        Vec::new()
    }

    /// Creates the snapshot's folder unless it exists.
    async fn create_snapshot(&self, snapshot: &Snapshot) -> Result<PathBuf, ApiError>;

    /// Saves a stopped VM's volume to a slot of the snapshot, unless already saved; fails with `vm_stopped` if it is
    /// cancelled.
    async fn save_disk(
        &self,
        _snapshot: &Snapshot,
        _disk: (u32, &Volume),
        _may_continue: MayContinue,
    ) -> Result<(), ApiError> {
        let message = "this storage does not support snapshots of stopped VMs";
        Err(ApiError::new(drover_proto::Code::ProtocolVersion, message))
    }

    /// Completes a snapshot from the files that a VMM has written; idempotent.
    async fn complete_snapshot(&self, snapshot: &Snapshot) -> Result<(), ApiError>;

    /// Runs one attempt at a backup job; safe to retry. `vmm`: for the backup of a running VM, its VMM if the host has it.
    async fn run_backup_job(
        &self,
        _job: &BackupJob,
        _vmm: Option<Arc<VmmHandle>>,
        _observer: Observer<'_>,
    ) -> Result<BackupJobResult, ApiError> {
        Err(backend::no_backups())
    }

    /// Tests a backup store from this host.
    async fn check_backup_store(
        &self,
        _request: ProbeBackupStoreRequest,
    ) -> Result<Vec<StoreFinding>, ApiError> {
        Err(backend::no_backups())
    }

    /// Removes a volume's content or a snapshot; succeeds if it does not exist.
    async fn remove(&self, removal: &Removal) -> Result<(), ApiError>;

    /// Whether the images folder contains this file.
    fn has_image(&self, name: &str) -> bool;

    /// Stores an uploaded image under the name in `first`. Returns whether an identical image already existed.
    async fn store_image(
        &self,
        first: ImportImageRequest,
        pieces: mpsc::Receiver<ImportImageRequest>,
    ) -> Result<bool, ApiError>;

    /// Removes an image; returns whether it existed.
    async fn remove_image(&self, name: &str) -> Result<bool, ApiError>;
}
