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
        /// Whether it has no memory, and so needs no userfaultfd.
        disks_only: bool,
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
