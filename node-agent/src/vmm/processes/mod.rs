//! The installed VMM program and its processes.

pub(crate) mod linux;

use std::io;
use std::path::Path;

use drover_pki::{Link, TlsFiles};
use drover_proto::ApiError;
use drover_proto::dedicated_connection::DedicatedConnection;
use drover_proto::nbd::Export;
use drover_proto::v1::{HostSpec, LookAtExportResponse, Reason, StartOutgoingRequest};
use drover_vmm_config::{Config as VmmConfig, SandboxConfig};
use tokio::time::Instant;

use super::handle::VmmHandle;
use crate::host::process::ExitedVmmLock;

/// The properties of the installed program that are needed to configure a new VMM.
pub struct Installed {
    /// The newest device model that the program supports.
    pub device_model: u32,
    /// The CPU features that the program can expose to guests beyond their CPU profile.
    pub cpu_features: Vec<String>,
    /// The sandbox configuration; `None` if the sandbox is off.
    pub sandbox: Option<SandboxConfig>,
}

/// The end of a VMM's process.
pub struct Exit {
    /// The reason to report if the exit was unexpected.
    pub reason: Reason,
    /// The VMM's lock, if the VMM was not a child of this agent.
    pub lock: Option<ExitedVmmLock>,
}

/// Descriptors that a sandboxed VMM cannot open itself.
#[derive(Clone, Copy)]
pub enum Descriptors<'a> {
    /// A disk's file or fencing token, or a CD's image.
    File {
        /// The path, exactly as in the VMM call that uses the file.
        path: &'a str,
        /// Whether the file is opened read-only.
        read_only: bool,
    },
    /// A connection to the NBD export with this URI.
    Export(&'a str),
    /// The given number of TUN descriptors, for use as TAP queues.
    Tun(usize),
    /// The sockets and the certificate for an outgoing migration.
    Migration(&'a TlsFiles, &'a StartOutgoingRequest),
    /// The files of a snapshot.
    Snapshot {
        /// The snapshot's folder.
        folder: &'a Path,
        /// The slots of the snapshot's disks.
        slots: &'a [u32],
        /// Whether the snapshot excludes guest memory, and so needs no userfaultfd.
        disks_only: bool,
    },
}

/// The installed VMM program and its processes, which outlive the agent.
#[tonic::async_trait]
pub trait Processes: Send + Sync {
    /// Writes the program's version and features to `spec`. After `complete_by`, waits only for features needed to start VMs.
    async fn describe(&self, spec: &mut HostSpec, complete_by: Instant);

    /// Waits until [`Processes::describe`] would change `spec`.
    async fn wait_for_change(&self, spec: &HostSpec);

    /// Waits until enough is known about the program to configure a VMM.
    async fn installed(&self) -> Result<Installed, ApiError>;

    /// Size and mode of an NBD export, as a VMM would find it.
    async fn probe_export(&self, export: &Export) -> Result<LookAtExportResponse, ApiError>;

    /// Executes the program. The VMM's folder must contain its marker and `config`.
    fn start(&self, vmm: &VmmHandle, config: &VmmConfig) -> Result<(), ApiError>;

    /// Adopts a VMM that an earlier agent started. Returns the VMM's exit if it is no longer running.
    fn adopt(&self, vmm: &VmmHandle) -> Option<Exit>;

    /// Waits until a started or adopted VMM has exited.
    async fn wait_for_exit(&self, vmm: &VmmHandle) -> Exit;

    /// Kills a VMM, and returns the id that its process had.
    async fn kill(&self, vmm: &VmmHandle) -> io::Result<u32>;

    /// Whether a thread of the VMM is in one of `states`, which are the letters of `proc_pid_stat`(5).
    async fn has_thread_in(&self, _vmm: &VmmHandle, _states: &'static [char]) -> bool {
        false
    }

    /// A lazily connected link to the socket in a VMM's folder. If `line` is given, dropping it closes the connection.
    fn link(&self, folder: &Path, line: Option<&DedicatedConnection>) -> Link;

    /// Passes descriptors to the VMM in `folder`, if it is sandboxed.
    async fn pass(&self, folder: &Path, descriptors: Descriptors<'_>) -> Result<(), ApiError>;
}
