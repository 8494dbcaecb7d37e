//! Cordons, drains and their plans.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;
use crate::reason::ReasonView;
use crate::side_effect::SideEffectView;
use crate::text::prefixed;
use crate::wire::some;

/// A cordon: no new VMs are placed on the host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct CordonView {
    /// Reason given for the cordon; null if none was given.
    pub reason: Option<String>,
    /// Identity that requested the cordon, such as `user/admin`.
    pub requested_by: String,
    /// Time at which the host was cordoned, in Unix milliseconds.
    pub since_ms: u64,
}

impl From<v1::Cordon> for CordonView {
    fn from(cordon: v1::Cordon) -> Self {
        Self {
            reason: some(cordon.reason),
            requested_by: cordon.requested_by,
            since_ms: cordon.since_ms,
        }
    }
}

view_enum! {
    /// Phase of a drain.
    DrainPhase from DrainPhase {
        /// VMs are being migrated away from the host.
        Moving = "moving",
        /// The host has no VMs. It is safe to reboot, unless it runs Ceph and the drain has `ignore_ceph`.
        Empty = "empty",
        /// The drain failed; migrated VMs stay on their new hosts.
        Failed = "failed",
        /// A user aborted the drain; migrated VMs stay on their new hosts.
        Aborted = "aborted",
        /// The host accepts VMs again, and its VMs are being migrated back.
        Returning = "returning",
        /// A value that this version does not know.
        Unspecified = "unspecified",
    }
}

view_enum! {
    /// Action of a drain for a VM that cannot be migrated.
    OnStuck from OnStuck {
        /// Migrate the other VMs, then fail the drain.
        Fail | Unspecified = "fail",
        /// Retry until the deadline.
        Wait = "wait",
        /// Shut the guest down and start the VM on another host.
        Stop = "stop",
    }
}

/// The progress of a drain, or of the return of the VMs after it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DrainView {
    /// Current phase of the drain.
    pub phase: DrainPhase,
    /// Action for a VM that cannot be migrated.
    pub on_stuck: OnStuck,
    /// Time at which the drain fails unless it has finished, in Unix milliseconds.
    pub deadline_ms: u64,
    /// Time at which the drain or the return of the VMs began, in Unix milliseconds.
    pub started_ms: u64,
    /// Identity that requested the drain, such as `user/admin`.
    pub requested_by: String,
    /// Reason why the drain failed; null if it did not fail.
    pub reason: Option<ReasonView>,
    /// VMs that were migrated, were shut down, or cannot be migrated, sorted by name.
    pub vms: Vec<DrainedVmView>,
    /// In the phase `moving`: what holds the drain up besides its stuck VMs, with the remedies.
    pub waits: Vec<ReasonView>,
    /// Whether the drain also moves the volumes and snapshots in pools that only this host has.
    pub with_data: bool,
    /// Reason why some of these cannot be moved, or the operations that the drain waits for; null if there is no obstacle.
    pub data_obstacle: Option<ReasonView>,
    /// Human-readable list of the volumes and snapshots that were still on the host when the drain ended; null if there
    /// were none. The drain plan lists them individually.
    pub remaining_data: Option<String>,
    /// Side effects of the drain so far.
    pub side_effects: Vec<SideEffectView>,
    /// In the phase `empty`: which NAT gateways could not leave, and which port forwards have moved besides those in
    /// `side_effects`; null if there are none.
    pub gateway_warning: Option<String>,
    /// Whether the drain ends without asking Ceph.
    pub ignore_ceph: bool,
    /// Reason why Ceph still needs the host; null if there is no known obstacle, or the drain has ended.
    pub ceph_obstacle: Option<ReasonView>,
}

view_enum! {
    /// How far a drain is with one VM.
    DrainedVmStep {
        /// The VM is on the host, and waits for its migration.
        Waiting = "waiting",
        /// The VM is on the host, and cannot be migrated.
        Stuck = "stuck",
        /// The guest was asked to shut down, and is still on the host.
        ShuttingDown = "shutting-down",
        /// The guest has shut down. The VM starts again when the drain ends.
        ShutDown = "shut-down",
        /// The drain has ended, and the VM that it shut down does not run again yet.
        Restarting = "restarting",
        /// The VM has moved to another host.
        Moved = "moved",
    }
}

impl DrainedVmStep {
    fn of(vm: &v1::DrainedVm) -> Self {
        if !vm.to.is_empty() && !vm.still_here {
            Self::Moved
        } else if vm.was_stopped && vm.to.is_empty() {
            Self::Restarting
        } else if vm.stopped && vm.still_here {
            Self::ShuttingDown
        } else if vm.stopped {
            Self::ShutDown
        } else if vm.reason.is_some() {
            Self::Stuck
        } else {
            Self::Waiting
        }
    }
}

/// The result of a drain for one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DrainedVmView {
    /// Name of the VM.
    pub vm: String,
    /// How far the drain is with the VM.
    pub step: DrainedVmStep,
    /// Name of the host to which the VM was migrated, or on which it has started again; null if there is none yet.
    pub to: Option<String>,
    /// Whether the drain has asked the guest to shut down. `step` says whether it has done so.
    pub stopped: bool,
    /// Whether the guest was shut down for the drain, which has ended, and the VM does not run again yet.
    pub restarting: bool,
    /// Reason why the VM cannot be migrated, or with `restarting` why it does not run again; null if there is no obstacle.
    pub reason: Option<ReasonView>,
}

impl DrainedVmView {
    /// One line for people.
    pub fn line(&self) -> String {
        let (vm, to) = (&self.vm, self.to.as_deref().unwrap_or_default());
        let why = prefixed(": ", self.reason.as_ref().map(ReasonView::line));
        match self.step {
            DrainedVmStep::Waiting => format!("{vm} is waiting for its migration"),
            DrainedVmStep::Stuck => format!("{vm} cannot be migrated{why}"),
            DrainedVmStep::ShuttingDown => format!("{vm} is shutting down"),
            DrainedVmStep::Restarting if self.reason.is_some() => {
                format!("{vm} was shut down, and does not run again{why}")
            }
            DrainedVmStep::ShutDown | DrainedVmStep::Restarting => format!("{vm} was shut down"),
            DrainedVmStep::Moved if self.stopped => format!("{vm} was shut down, and has moved to {to}"),
            DrainedVmStep::Moved => format!("{vm} migrated to {to}"),
        }
    }
}

impl From<v1::DrainedVm> for DrainedVmView {
    fn from(vm: v1::DrainedVm) -> Self {
        Self {
            step: DrainedVmStep::of(&vm),
            vm: vm.vm,
            restarting: vm.was_stopped && vm.to.is_empty(),
            to: some(vm.to),
            stopped: vm.stopped || vm.was_stopped,
            reason: ReasonView::from_proto(vm.reason),
        }
    }
}

impl From<v1::Drain> for DrainView {
    fn from(drain: v1::Drain) -> Self {
        Self {
            phase: drain.phase().into(),
            on_stuck: drain.on_stuck().into(),
            deadline_ms: drain.deadline_ms,
            started_ms: drain.started_ms,
            requested_by: drain.requested_by,
            reason: ReasonView::from_proto(drain.reason),
            vms: drain.vms.into_iter().map(DrainedVmView::from).collect(),
            waits: ReasonView::list(drain.waits),
            with_data: drain.with_data,
            data_obstacle: ReasonView::from_proto(drain.data_obstacle.and_then(|noted| noted.reason)),
            remaining_data: some(drain.remaining_data),
            side_effects: SideEffectView::list(drain.side_effects),
            gateway_warning: some(drain.gateway_warning),
            ignore_ceph: drain.ignore_ceph,
            ceph_obstacle: ReasonView::from_proto(drain.ceph_obstacle),
        }
    }
}

/// The migrations that a drain would perform now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DrainPlanView {
    /// Name of the host to drain.
    pub host: String,
    /// VMs of the host, in the order in which they would be migrated.
    pub moves: Vec<PlannedMoveView>,
    /// Estimated duration of the whole drain, in milliseconds; null if no VM would be migrated.
    pub expected_ms: Option<u64>,
    /// Reason why some VMs could not restart if further hosts failed after the drain; null if all could.
    pub no_spare: Option<ReasonView>,
    /// Whether the estimates use default values, because no migration has been measured yet.
    pub times_assumed: bool,
    /// Volumes and snapshots in pools that only this host has, except for the disks that move with a VM. They stay on
    /// the host unless the drain has `with_data`.
    pub data: Vec<PlannedDataView>,
    /// Side effects that the drain would have.
    pub side_effects: Vec<SideEffectView>,
    /// Reason why the drain would wait for Ceph; null if there is no known obstacle.
    pub ceph_obstacle: Option<ReasonView>,
}

/// A volume or a snapshot of a host that is to be drained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PlannedDataView {
    /// `volume/NAME` or `snapshot/ID`.
    pub subject: String,
    /// Human-readable name, such as `snapshot nightly of web`.
    pub description: String,
    /// Name of its pool.
    pub pool: String,
    /// Size in bytes. The holes of a volume are not copied.
    pub size_bytes: u64,
    /// Name of the target pool; null if it stays, or if its target is chosen later.
    pub to_pool: Option<String>,
    /// Reason why a drain with `with_data` cannot move it; null if there is no obstacle.
    pub obstacle: Option<ReasonView>,
}

impl From<v1::PlannedData> for PlannedDataView {
    fn from(planned: v1::PlannedData) -> Self {
        Self {
            subject: planned.subject,
            description: planned.description,
            pool: planned.pool,
            size_bytes: planned.size_bytes,
            to_pool: some(planned.to_pool),
            obstacle: ReasonView::from_proto(planned.obstacle),
        }
    }
}

/// The planned migration of one VM in a drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PlannedMoveView {
    /// Name of the VM.
    pub vm: String,
    /// Name of the target host; null if the VM cannot be migrated.
    pub to: Option<String>,
    /// Estimated duration of the migration, in milliseconds; null if the VM cannot be migrated.
    pub expected_ms: Option<u64>,
    /// Estimated blackout, in microseconds; null if the VM cannot be migrated.
    pub expected_blackout_us: Option<u64>,
    /// Size of the volumes that move with the VM, in bytes. Their holes are not copied.
    pub disk_bytes: u64,
    /// Reason why the VM cannot be migrated; null if it can.
    pub obstacle: Option<ReasonView>,
}

impl From<v1::PlannedMove> for PlannedMoveView {
    fn from(planned: v1::PlannedMove) -> Self {
        Self {
            vm: planned.vm,
            to: some(planned.to),
            expected_ms: some(planned.expected_ms),
            expected_blackout_us: some(planned.expected_blackout_us),
            disk_bytes: planned.disk_bytes,
            obstacle: ReasonView::from_proto(planned.obstacle),
        }
    }
}

impl From<v1::DrainPlan> for DrainPlanView {
    fn from(plan: v1::DrainPlan) -> Self {
        Self {
            host: plan.host,
            moves: plan.moves.into_iter().map(PlannedMoveView::from).collect(),
            expected_ms: some(plan.expected_ms),
            no_spare: ReasonView::from_proto(plan.no_spare),
            times_assumed: plan.times_assumed,
            data: plan.data.into_iter().map(PlannedDataView::from).collect(),
            side_effects: SideEffectView::list(plan.side_effects),
            ceph_obstacle: ReasonView::from_proto(plan.ceph_obstacle),
        }
    }
}
