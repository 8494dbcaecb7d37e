//! The observed state of the host, which [`super::reconcile`] compares with the desired state.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{Reason, VmDevices, VmmDevices, VmmSnapshot, VmmState};

use crate::network::plan::Nic;
use crate::vmm::id::VmmId;

/// The observed state of the host.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// The host's name.
    pub host: String,
    /// The VMMs on this host, including exited ones that are not yet reported and cleaned up.
    pub vmms: Vec<ObservedVmm>,
    /// All VMMs that were ever started here and still have a marker, including those in `vmms`.
    pub markers: BTreeSet<VmmId>,
    /// The highest epoch for which a VMM was started, by VM.
    pub highest: BTreeMap<String, u64>,
    /// Whether a leader with a quorum has confirmed the desired state since the agent received it.
    pub confirmed: bool,
    /// Runs without a VMM whose end was reported under this desired state, as `(vm, epoch)`; finished jobs are
    /// `(id, 0)`.
    pub reported: BTreeSet<(String, u64)>,
}

/// Progress of a VMM's hot-plugged devices.
#[derive(Clone, Debug, Default)]
pub struct HotplugStatus {
    /// The last error of each failed attach, resize or CD change, keyed by volume name, MAC or `cd_change_name`.
    pub failed: BTreeMap<String, Reason>,
    /// Failed devices that must wait before the next attempt.
    pub backing_off: BTreeSet<String>,
    /// The devices that were last reported to a controller.
    pub reported: Option<VmDevices>,
}

/// The observed state of one VMM.
#[derive(Clone, Debug)]
pub struct ObservedVmm {
    /// The VMM's id.
    pub id: VmmId,
    /// The state of the VMM's process.
    pub process: ProcessState,
    /// Whether the epoch is known to belong to this VMM: it booted here, or its hand-over is committed.
    pub epoch_confirmed: bool,
    /// The controllers answered `CommitHandover` with an abort.
    pub commit_refused: bool,
    /// The migration for which the VMM accepted `StartOutgoing`.
    pub outgoing_started: Option<String>,
    /// The migration for which the VMM accepted `SwitchToPostCopy`.
    pub switch_requested: Option<String>,
    /// The VMM has received the commit of its outgoing migration.
    pub commit_delivered: bool,
    /// A controller has acknowledged the report of the VMM's exit.
    pub end_reported: bool,
    /// Progress of the VMM's hot-plugged devices.
    pub hotplug: HotplugStatus,
    /// The snapshot that the VMM was asked to take.
    pub snapshot_started: Option<String>,
    /// The snapshot whose result was reported to a controller.
    pub snapshot_reported: Option<String>,
    /// The NICs for which the host keeps TAPs.
    pub nics: Vec<Nic>,
    /// The IP addresses that the guest was seen to use, by MAC.
    pub addresses: BTreeMap<String, Vec<String>>,
}

/// The state of a VMM's process.
#[derive(Clone, Debug)]
pub enum ProcessState {
    /// The agent is starting the process.
    Starting,
    /// The process is alive but has not answered yet.
    Unresponsive,
    /// The process is alive and has reported its status.
    Responsive(VmmStatus),
    /// The process has exited or could not be started.
    Exited(Reason),
}

/// The status that a VMM reports.
#[derive(Clone, Debug)]
pub struct VmmStatus {
    /// The VMM's state.
    pub state: VmmState,
    /// Why the VMM failed or ended.
    pub reason: Option<Reason>,
    /// The outgoing migration, in progress or finished.
    pub outgoing: Option<String>,
    /// The VM's devices, once its VM is built.
    pub devices: Option<VmmDevices>,
    /// The newest snapshot, in progress or finished.
    pub snapshot: Option<VmmSnapshot>,
}
