//! The machine below the agent: its hardware, VMM processes, storage and network devices.
//!
//! The rest of the agent uses only clocks, its data folder and connections to controllers, so it also runs on a simulated
//! machine. [`Machine::linux`] is the real one.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use drover_pki::{Link, TlsFiles};
use drover_proto::ApiError;
use drover_proto::dedicated_connection::DedicatedConnection;
use drover_proto::nbd::Export;
use drover_proto::v1::{
    HostCapacity, HostCheck, HostDesired, HostSpec, ImportImageRequest, LookAtExportResponse, PoolStatus,
    PoolVolume, ProbeHostRequest, Reason, Removal, Snapshot, StartOutgoingRequest, Volume, VolumeContent,
};
use drover_vmm_config::{Config as VmmConfig, SandboxConfig};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::hardware;
use super::meter::Meter;
use super::process::ExitedVmmLock;
use crate::checks::LinuxInspector;
use crate::config::Config;
use crate::images::convert::confined::Confinement;
use crate::network::Networks;
use crate::storage::content::Content;
use crate::storage::linux::LinuxStorage;
use crate::storage::pools::PoolMonitor;
use crate::storage::volumes::Files;
use crate::vmm::handle::VmmHandle;
use crate::vmm::id::VmmId;
use crate::vmm::processes::linux::LinuxProcesses;
use crate::vmm::sandbox::{self, SandboxMode};

/// A function that returns KVM's capabilities, such as [`hardware::kvm_caps`].
pub type KvmQuery = fn() -> Result<Vec<String>, kvm_ioctls::Error>;

/// Gets the number of bytes that a copy has processed, and returns false to cancel it.
pub type MayContinue = Arc<dyn Fn(u64) -> bool + Send + Sync>;

/// A machine on which an agent runs.
pub struct Machine {
    /// Its hardware.
    pub hardware: Hardware,
    /// Its VMM processes.
    pub processes: Arc<dyn Processes>,
    /// Its pools and images.
    pub storage: Arc<dyn Storage>,
    /// Its networks.
    pub networks: Networks,
    /// Its checks.
    pub inspector: Arc<dyn Inspector>,
    /// Its counters; without them the agent reports no load.
    pub meter: Option<Meter>,
}

/// The properties of a machine that do not change while an agent runs.
pub struct Hardware {
    /// CPUs and memory for guests.
    pub capacity: HostCapacity,
    /// The CPU's features and its vendor, sorted.
    pub cpu_features: Vec<String>,
    /// KVM's capabilities, sorted.
    pub kvm_caps: Vec<String>,
    /// The kernel's boot id.
    pub boot_id: String,
}

/// Why a machine cannot run VMs.
#[derive(Debug)]
pub enum MachineError {
    /// Its CPU or memory could not be determined.
    Measure(io::Error),
    /// KVM is not available.
    Kvm(kvm_ioctls::Error),
    /// The user for VMMs and converters could not be looked up.
    User(String),
}

impl Machine {
    /// The machine on which this process runs. The caller must hold the data folder.
    pub async fn linux(config: &Config, kvm_caps: KvmQuery) -> Result<Self, MachineError> {
        let hardware = Hardware {
            capacity: hardware::capacity(config.memory_mib, config.cpus).map_err(MachineError::Measure)?,
            cpu_features: hardware::cpu_features().map_err(MachineError::Measure)?,
            kvm_caps: kvm_caps().map_err(MachineError::Kvm)?,
            boot_id: hardware::boot_id().map_err(MachineError::Measure)?,
        };
        let user = sandbox::user(config.vmm_user.as_deref()).map_err(MachineError::User)?;
        // Programs that read images are confined also if VMMs are not.
        let confinement = Confinement {
            user,
            needs_landlock: config.sandbox == SandboxMode::Required,
        };
        let pools = PoolMonitor::start(&config.cluster_id, &config.pools);
        Ok(Self {
            hardware,
            processes: Arc::new(LinuxProcesses::start(config, user)),
            storage: Arc::new(LinuxStorage::start(config, pools, confinement).serving_disks()),
            networks: Networks::new(config).await,
            inspector: Arc::new(LinuxInspector::new(config, kvm_caps)),
            meter: Some(Meter { proc: "/proc".into() }),
        })
    }
}

/// What a new VMM's configuration must know about the installed program.
pub struct Installed {
    /// The newest device model that it supports.
    pub device_model: u32,
    /// The CPU features that it can show to guests beyond their CPU profile.
    pub cpu_features: Vec<String>,
    /// Its sandbox, if it gets one.
    pub sandbox: Option<SandboxConfig>,
}

/// The end of a VMM's process.
pub struct Exit {
    /// The reason to report if the end was unexpected.
    pub reason: Reason,
    /// Its lock, if it was not a child of this agent.
    pub lock: Option<ExitedVmmLock>,
}

/// Descriptors that a sandboxed VMM cannot open itself.
#[derive(Clone, Copy)]
pub enum Descriptors<'a> {
    /// A disk's file or fencing token, or a CD's image.
    File {
        /// The path, as in the call that needs it.
        path: &'a str,
        /// Whether it is opened only for reading.
        read_only: bool,
    },
    /// A connection to the NBD export with this URI.
    Export(&'a str),
    /// This many descriptors that can become TAP queues.
    Tun(usize),
    /// The sockets and the certificate for an outgoing migration.
    Migration(&'a TlsFiles, &'a StartOutgoingRequest),
    /// The files of a snapshot.
    Snapshot {
        /// The snapshot's folder.
        folder: &'a Path,
        /// The slots of its disks.
        slots: &'a [u32],
    },
}

/// The installed VMM program and its processes, which outlive the agent.
#[tonic::async_trait]
pub trait Processes: Send + Sync {
    /// Enters the program's version and features. After `complete_by`, waits only for those that VMs need to start.
    async fn describe(&self, spec: &mut HostSpec, complete_by: Instant);

    /// Waits until [`Processes::describe`] would change `spec`.
    async fn wait_for_change(&self, spec: &HostSpec);

    /// Waits until enough is known about the program to configure a VMM.
    async fn installed(&self) -> Result<Installed, ApiError>;

    /// Size and mode of an NBD export, as a VMM would find it.
    async fn probe_export(&self, export: &Export) -> Result<LookAtExportResponse, ApiError>;

    /// Executes the program. The VMM's folder must contain its marker and `config`.
    fn start(&self, vmm: &VmmHandle, config: &VmmConfig) -> Result<(), ApiError>;

    /// Looks for a VMM of an earlier agent; returns its exit if it no longer runs.
    fn adopt(&self, vmm: &VmmHandle) -> Option<Exit>;

    /// Waits until a started or adopted VMM has exited.
    async fn wait_for_exit(&self, vmm: &VmmHandle) -> Exit;

    /// Kills a VMM, and returns the id that its process had.
    async fn kill(&self, vmm: &VmmHandle) -> io::Result<u32>;

    /// Whether a thread of the VMM runs or waits for a processor.
    async fn is_runnable(&self, _vmm: &VmmHandle) -> bool {
        false
    }

    /// A link to the socket in a VMM's folder, which connects on the first call. With `line`, it closes with that.
    fn link(&self, folder: &Path, line: Option<&DedicatedConnection>) -> Link;

    /// Whether the VMM is sandboxed.
    fn is_sandboxed(&self, vmm: &VmmHandle) -> bool;

    /// Passes descriptors to the VMM in `folder`, if it is sandboxed.
    async fn pass(&self, folder: &Path, descriptors: Descriptors<'_>) -> Result<(), ApiError>;
}

/// Looks for what is wrong or slow on a machine, and changes nothing.
#[tonic::async_trait]
pub trait Inspector: Send + Sync {
    /// Checks the kernel's settings, the firewall, and how these pools are mounted.
    async fn inspect(&self, pools: Vec<PoolStatus>) -> Vec<HostCheck>;

    /// Listens for the probes of other hosts for some seconds; returns the TCP port at the migration address.
    async fn listen(&self) -> io::Result<u16>;

    /// Probes another host.
    async fn probe(&self, request: &ProbeHostRequest) -> Result<Vec<HostCheck>, ApiError>;
}

/// The pools with their volumes and snapshots, and the images.
#[tonic::async_trait]
pub trait Storage: Send + Sync {
    /// Enters the images, the firmware and the usable pools. Leaves out pools that have not answered by `complete_by`.
    async fn describe(&self, spec: &mut HostSpec, complete_by: Instant);

    /// Waits until [`Storage::describe`] would change `spec`.
    async fn wait_for_change(&self, spec: &HostSpec);

    /// Sets the cluster's pools on Ceph. Storage that cannot use Ceph ignores them.
    fn set_ceph_pools(&self, _pools: &[drover_proto::v1::CephPool]) {}

    /// Says which snapshots and restores may still need temporary files; `None`: that is uncertain.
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

    /// The volumes in this pool, and the highest number of a snapshot there.
    async fn list_pool(&self, name: &str) -> Result<(Vec<PoolVolume>, u64), ApiError>;

    /// The volume's files; creates or grows them if the VMM `creator` may. See [`crate::storage::volumes::files`].
    async fn volume_files(&self, volume: &Volume, creator: &VmmId, writes: bool) -> Result<Files, ApiError>;

    /// Creates the volume's content from its image, unless it exists; fails with `vm_stopped` if it is cancelled.
    async fn import_image(&self, volume: &Volume, may_continue: MayContinue) -> Result<(), ApiError>;

    /// Creates the content of `target` as a copy of the volume's, unless it exists; fails with `vm_stopped` if it is cancelled.
    async fn copy_content(
        &self,
        volume: &Volume,
        target: Volume,
        may_continue: MayContinue,
    ) -> Result<(), ApiError>;

    /// Creates the files into which an incoming VMM receives the volume.
    async fn begin_mirror(&self, volume: &Volume, writes: bool) -> Result<Files, ApiError>;

    /// Makes the received copy the volume's content, durably; may be repeated.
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

    /// The folder from which a VMM reads the snapshot, for the restore with this number.
    async fn fetch_snapshot(
        &self,
        snapshot: &Snapshot,
        restore: u64,
        may_continue: MayContinue,
    ) -> Result<PathBuf, ApiError>;

    /// The slots of the disks whose storage takes their snapshot. The VMM copies the others.
    fn uncopied_slots(&self, _snapshot: &Snapshot) -> Vec<u32> {
        Vec::new()
    }

    /// Creates the snapshot's folder unless it exists.
    async fn create_snapshot(&self, snapshot: &Snapshot) -> Result<PathBuf, ApiError>;

    /// Makes the files that a VMM has written a complete snapshot; may be repeated.
    async fn complete_snapshot(&self, snapshot: &Snapshot) -> Result<(), ApiError>;

    /// Removes a volume's content or a snapshot; succeeds if it does not exist.
    async fn remove(&self, removal: &Removal) -> Result<(), ApiError>;

    /// Whether the images folder contains this file.
    fn has_image(&self, name: &str) -> bool;

    /// Stores the image that `first` names from its pieces; returns whether the same one existed already.
    async fn store_image(
        &self,
        first: ImportImageRequest,
        pieces: mpsc::Receiver<ImportImageRequest>,
    ) -> Result<bool, ApiError>;

    /// Removes an image; returns whether it existed.
    async fn remove_image(&self, name: &str) -> Result<bool, ApiError>;
}
