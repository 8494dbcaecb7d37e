//! Cordons, drains and their plans.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::reason::ReasonView;
use crate::wire::some;

/// Why a host gets no VMs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct CordonView {
    /// As it was given.
    pub reason: Option<String>,
    /// Who wants it.
    pub requested_by: String,
    /// Unix milliseconds.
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

/// How far a host's drain is, or the return of its VMs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DrainView {
    /// `moving`, `empty`, `failed`, `aborted` or `returning`.
    pub phase: &'static str,
    /// `fail`, `wait` or `stop`.
    pub on_stuck: &'static str,
    /// Unix milliseconds.
    pub deadline_ms: u64,
    /// Unix milliseconds.
    pub started_ms: u64,
    /// Who wants it.
    pub requested_by: String,
    /// Why it failed.
    pub reason: Option<ReasonView>,
    /// VMs that have moved, were shut down, or cannot be moved.
    pub vms: Vec<DrainedVmView>,
}

/// One VM of a drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DrainedVmView {
    /// Its name.
    pub vm: String,
    /// Where it has moved.
    pub to: Option<String>,
    /// Whether its guest was shut down for the drain.
    pub stopped: bool,
    /// Why it cannot be moved.
    pub reason: Option<ReasonView>,
}

impl DrainedVmView {
    /// One line for people.
    pub fn line(&self) -> String {
        match (&self.to, &self.reason) {
            (Some(to), _) => format!("{} migrated to {to}", self.vm),
            _ if self.stopped => format!("{} was shut down", self.vm),
            (None, Some(why)) => format!("{} cannot be migrated: {}", self.vm, why.line()),
            (None, None) => format!("{} is waiting for its migration", self.vm),
        }
    }
}

impl From<v1::DrainedVm> for DrainedVmView {
    fn from(vm: v1::DrainedVm) -> Self {
        Self {
            vm: vm.vm,
            to: some(vm.to),
            stopped: vm.stopped,
            reason: ReasonView::from_proto(vm.reason),
        }
    }
}

impl From<v1::Drain> for DrainView {
    fn from(drain: v1::Drain) -> Self {
        let phase = match drain.phase() {
            v1::DrainPhase::Unspecified => "unspecified",
            v1::DrainPhase::Moving => "moving",
            v1::DrainPhase::Empty => "empty",
            v1::DrainPhase::Failed => "failed",
            v1::DrainPhase::Aborted => "aborted",
            v1::DrainPhase::Returning => "returning",
        };
        let on_stuck = match drain.on_stuck() {
            v1::OnStuck::Unspecified | v1::OnStuck::Fail => "fail",
            v1::OnStuck::Wait => "wait",
            v1::OnStuck::Stop => "stop",
        };
        Self {
            phase,
            on_stuck,
            deadline_ms: drain.deadline_ms,
            started_ms: drain.started_ms,
            requested_by: drain.requested_by,
            reason: ReasonView::from_proto(drain.reason),
            vms: drain.vms.into_iter().map(DrainedVmView::from).collect(),
        }
    }
}

/// What a drain would do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DrainPlanView {
    /// The host.
    pub host: String,
    /// Its VMs, in the order in which they would leave it.
    pub moves: Vec<PlannedMoveView>,
    /// Of all moves; null: no VM can move.
    pub expected_ms: Option<u64>,
    /// What the cluster could not bear after that.
    pub no_spare: Option<ReasonView>,
    /// Whether the times are assumed, because no migration has been measured yet.
    pub times_assumed: bool,
}

/// One VM of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PlannedMoveView {
    /// Its name.
    pub vm: String,
    /// Where it would go.
    pub to: Option<String>,
    /// How long that would take.
    pub expected_ms: Option<u64>,
    /// How long its guest would stand still.
    pub expected_blackout_us: Option<u64>,
    /// Why it cannot be moved.
    pub obstacle: Option<ReasonView>,
}

impl From<v1::PlannedMove> for PlannedMoveView {
    fn from(planned: v1::PlannedMove) -> Self {
        Self {
            vm: planned.vm,
            to: some(planned.to),
            expected_ms: some(planned.expected_ms),
            expected_blackout_us: some(planned.expected_blackout_us),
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
        }
    }
}
