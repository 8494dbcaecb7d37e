//! Events that the other tasks send to the supervisor.

use drover_proto::v1::{HostDesired, Reason, VmDevices};

use crate::vmm::id::VmmId;
use crate::vmm::processes::Exit;

/// An event for the supervisor.
pub enum Event {
    /// A new desired state.
    Desired {
        /// The desired state.
        desired: HostDesired,
        /// When the agent received the state, in ns of `CLOCK_BOOTTIME`.
        received_ns: u64,
    },
    /// A VMM has changed.
    Vmm {
        /// The VMM.
        id: VmmId,
        /// The change.
        event: VmmEvent,
    },
    /// The retry backoff of a failed device has ended. The string is the device's volume name or MAC.
    BackoffEnded(VmmId, String),
    /// An action has finished.
    Done {
        /// The action's slot: actions with the same slot run one at a time.
        slot: String,
        /// The action's effect; `None` if it failed.
        effect: Option<Effect>,
        /// When the agent received the desired state that caused the action.
        received_ns: u64,
    },
}

/// An event that a VMM's task sends to the supervisor.
pub enum VmmEvent {
    /// The VMM's info or `epoch_confirmed` has changed.
    Changed,
    /// The controllers answered the commit with an abort.
    CommitRefused(Reason),
    /// The process has exited or could not be started.
    Exited(Exit),
}

/// The effect of a finished action.
pub enum Effect {
    /// No state change to record.
    Nothing,
    /// The VMM accepted `StartOutgoing` for this migration.
    OutgoingStarted(VmmId, String),
    /// The VMM accepted `SwitchToPostCopy` for this migration.
    SwitchRequested(VmmId, String),
    /// The VMM received the commit of its outgoing migration.
    CommitDelivered(VmmId),
    /// The end of the VMM was reported.
    EndReported(VmmId),
    /// An attach or resize has finished. Holds the device's volume name or MAC, and the error if it failed.
    Attached(VmmId, String, Option<Reason>),
    /// The VMM's devices were reported.
    DevicesReported(VmmId, VmDevices),
    /// The VMM has started a snapshot.
    SnapshotStarted(VmmId, String),
    /// The result of a snapshot was reported.
    SnapshotReported(VmmId, String),
    /// The end of a run without a VMM was reported (VM, epoch), or a job has finished (job id, 0).
    Reported(String, u64),
}
