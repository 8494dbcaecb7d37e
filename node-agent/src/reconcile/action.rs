//! The actions that [`super::reconcile`] returns.

use drover_proto::v1::{
    CancelDetachRequest, DetachDiskRequest, DetachNicRequest, Job, MigrationPhase, Network, Reason,
    ReportSnapshotRequest, SetMemoryRequest, Snapshot, StartOutgoingRequest, VmDesired, VmDevices, VmDisk,
    VmNic, VmState, Volume,
};
use drover_proto::{ApiError, Code};

use crate::vmm::id::VmmId;

/// A device that can be attached while the VM runs, with its slot and backend.
#[derive(Clone, Debug, PartialEq)]
pub enum HotplugDevice {
    /// A disk.
    Disk(VmDisk, Volume),
    /// A NIC.
    Nic(VmNic, Network),
}

impl HotplugDevice {
    /// The disk's volume, or the NIC's MAC.
    pub fn name(&self) -> &str {
        match self {
            Self::Disk(disk, _) => &disk.volume,
            Self::Nic(nic, _) => &nic.mac,
        }
    }
}

/// A request to detach a device.
#[derive(Clone, Debug, PartialEq)]
pub enum Detach {
    /// A disk.
    Disk(DetachDiskRequest),
    /// A NIC.
    Nic(DetachNicRequest),
}

/// The next step for a VMM, a VM or the host.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Write the marker and start a VMM.
    StartVmm {
        /// The new VMM.
        id: VmmId,
        /// The VM's desired state.
        desired: Box<VmDesired>,
    },
    /// Make the source VMM connect to the target.
    StartOutgoing {
        /// The source's VMM.
        id: VmmId,
        /// The target and the migration's options.
        request: StartOutgoingRequest,
    },
    /// Tell the source VMM the outcome of its migration.
    Outcome {
        /// The source's VMM.
        id: VmmId,
        /// The migration.
        migration: String,
        /// Whether the hand-over is committed.
        committed: bool,
    },
    /// Make the source VMM switch to post-copy.
    SwitchToPostCopy {
        /// The source's VMM.
        id: VmmId,
        /// The migration.
        migration: String,
    },
    /// Tell a post-copy source that the hand-over is committed; it runs until the target has all pages.
    CommitPostCopy {
        /// The source's VMM.
        id: VmmId,
        /// The migration.
        migration: String,
    },
    /// Attach a device to a running VM.
    Attach {
        /// The VMM.
        id: VmmId,
        /// The specification's device revision.
        revision: u64,
        /// The device.
        device: HotplugDevice,
    },
    /// Ask the guest to release a device.
    Detach {
        /// The VMM.
        id: VmmId,
        /// The disk's volume or the NIC's MAC.
        name: String,
        /// The request for the VMM.
        request: Detach,
    },
    /// Withdraw the request to release a device that the specification has again.
    CancelDetach {
        /// The VMM.
        id: VmmId,
        /// The volume's name or the NIC's MAC.
        name: String,
        /// The request for the VMM.
        request: CancelDetachRequest,
    },
    /// Remove the TAP of a NIC that the VMM no longer has.
    RemoveTap {
        /// The VMM.
        id: VmmId,
        /// The TAP's name.
        tap: String,
    },
    /// Grow a volume's file and tell the guest.
    ResizeDisk {
        /// The VMM.
        id: VmmId,
        /// The disk's slot.
        slot: u32,
        /// The volume with its new size.
        volume: Volume,
        /// The disk's path in the VMM.
        path: String,
    },
    /// Insert or eject the CD.
    SetCd {
        /// The VMM.
        id: VmmId,
        /// The specification's revision of the CD.
        revision: u64,
        /// The CD's image; empty to eject.
        image: String,
    },
    /// Press the power button.
    PressPowerButton {
        /// The VMM.
        id: VmmId,
        /// The number of the shutdown request.
        request: u64,
    },
    /// Send a non-maskable interrupt.
    InjectNmi {
        /// The VMM.
        id: VmmId,
        /// The sequence number of the NMI request.
        request: u64,
    },
    /// Add vCPUs.
    AddVcpus {
        /// The VMM.
        id: VmmId,
        /// The number of vCPUs afterwards.
        vcpus: u32,
    },
    /// Set the balloon's target.
    SetMemory {
        /// The VMM.
        id: VmmId,
        /// The target and its revision.
        request: SetMemoryRequest,
    },
    /// Report the devices of a running VM.
    ReportDevices {
        /// The VMM.
        id: VmmId,
        /// The devices.
        devices: VmDevices,
    },
    /// Start a snapshot of a running VM.
    TakeSnapshot {
        /// The VMM.
        id: VmmId,
        /// The snapshot.
        snapshot: Box<Snapshot>,
        /// The slots of the writable disks.
        disks: Vec<u32>,
    },
    /// Cancel a snapshot that is no longer desired.
    CancelSnapshot {
        /// The VMM.
        id: VmmId,
        /// The snapshot's id.
        snapshot: String,
    },
    /// Rename the manifest of a sandboxed VMM's finished snapshot to its final name, then report the snapshot.
    CompleteSnapshot {
        /// The VMM.
        id: VmmId,
        /// The snapshot.
        snapshot: Box<Snapshot>,
        /// The report.
        report: Box<ReportSnapshotRequest>,
    },
    /// Report the result of a snapshot.
    ReportSnapshot {
        /// The VMM.
        id: VmmId,
        /// The result.
        report: Box<ReportSnapshotRequest>,
    },
    /// Ask the controllers whether a restored VM may run.
    BeginRestore {
        /// The VMM.
        id: VmmId,
        /// The restore's number.
        restore: u64,
    },
    /// Run a job of the host.
    RunJob {
        /// The job.
        job: Box<Job>,
    },
    /// Allow grants for a target VMM, because its hand-over is committed.
    ConfirmEpoch {
        /// The target's VMM.
        id: VmmId,
    },
    /// Destroy a VMM.
    Destroy {
        /// The VMM.
        id: VmmId,
        /// The reason, for the VMM's log.
        reason: Reason,
    },
    /// Report the end of a VMM.
    ReportEnd {
        /// The VMM.
        id: VmmId,
        /// FAILED or STOPPED.
        state: VmState,
        /// Why the VMM ended.
        reason: Reason,
    },
    /// Report the end of a run that has no VMM here.
    ReportMissing {
        /// The VM.
        vm: String,
        /// The run's epoch.
        epoch: u64,
        /// FAILED or STOPPED.
        state: VmState,
        /// Why the run ended.
        reason: Reason,
    },
    /// Ask the controllers to abort a migration whose target VMM is lost.
    Abort {
        /// The migration.
        migration: String,
        /// The abort reason.
        reason: Reason,
        /// The phase in which the target was lost.
        phase: MigrationPhase,
    },
    /// Remove all files of a VMM except its marker and log.
    Forget {
        /// The VMM.
        id: VmmId,
    },
    /// Ask a leader to confirm the desired state.
    Confirm,
}

/// The key under which a failed CD change is recorded. It contains the revision, so a later change skips the backoff.
pub fn cd_change_name(revision: u64) -> String {
    format!("CD {revision}")
}

pub(super) fn reason(code: Code, message: impl Into<String>) -> Reason {
    ApiError::new(code, message).into()
}
