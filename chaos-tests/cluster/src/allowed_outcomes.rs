//! How a migration and its VM may end after a fault: the table of ARCHITECTURE §3 as functions. Pure.

use crate::points::{Stage, stage};

/// The process that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "named after the processes of a migration")]
pub enum FaultTarget {
    Leader,
    SourceVmm,
    TargetVmm,
    SourceAgent,
    TargetAgent,
}

/// How a migration and its VM can end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum VmOutcome {
    /// Aborted; the VM runs on where it was.
    Stayed,
    /// Done; the VM runs on the target.
    Moved,
    /// Aborted, and the VM failed with its source's VMM.
    LostWithSource,
    /// Done, and the VM failed with its target's VMM.
    LostWithTarget,
}

/// Points at which the target or its agent can continue to the commit while another process waits at the point.
pub const UNDECIDED: [&str; 5] = [
    "source.after_state",
    "source.ready_received",
    "target.after_ready",
    "agent.before_commit",
    "controller.before_commit_propose",
];

/// Points of [`UNDECIDED`] for which the commit does not wait: the migration can be done before a slow process gets there.
pub const OVERTAKABLE: [&str; 3] = [
    "source.after_state",
    "source.ready_received",
    "target.after_ready",
];

/// Points at which the target has all it needs but has not reported it yet.
pub const COMPLETE: [&str; 3] = [
    "target.after_last_pages",
    "target.before_restore",
    "target.before_ready",
];

/// The allowed outcomes if `target` is killed at `point`.
pub fn after_kill(target: FaultTarget, point: &str) -> &'static [VmOutcome] {
    use VmOutcome::{LostWithSource, LostWithTarget, Moved, Stayed};
    let committed = stage(point) == Stage::Committed;
    let undecided = UNDECIDED.contains(&point);
    match target {
        FaultTarget::Leader if committed => &[Moved],
        FaultTarget::Leader if stage(point) == Stage::BeforePause => &[Moved],
        // The source stays paused until a leader decides; the next one may find that it took too long.
        FaultTarget::Leader => &[Moved, Stayed],
        FaultTarget::SourceVmm if committed => &[Moved],
        FaultTarget::SourceVmm if undecided || COMPLETE.contains(&point) => &[LostWithSource, Moved],
        FaultTarget::SourceVmm => &[LostWithSource],
        FaultTarget::TargetVmm if committed => &[LostWithTarget],
        FaultTarget::TargetVmm if undecided => &[Stayed, LostWithTarget],
        FaultTarget::TargetVmm => &[Stayed],
        FaultTarget::SourceAgent | FaultTarget::TargetAgent if committed => &[Moved],
        FaultTarget::SourceAgent | FaultTarget::TargetAgent => &[Moved, Stayed],
    }
}

/// The allowed outcomes if `target` is killed at an unknown step.
pub fn after_kill_anywhere(target: FaultTarget) -> &'static [VmOutcome] {
    use VmOutcome::{LostWithSource, LostWithTarget, Moved, Stayed};
    match target {
        FaultTarget::Leader | FaultTarget::SourceAgent | FaultTarget::TargetAgent => &[Moved, Stayed],
        FaultTarget::SourceVmm => &[LostWithSource, Moved],
        FaultTarget::TargetVmm => &[Stayed, LostWithTarget],
    }
}

/// The allowed outcomes if the link between the two hosts is cut at `point`.
pub fn after_cut(point: &str) -> &'static [VmOutcome] {
    use VmOutcome::{Moved, Stayed};
    match stage(point) {
        Stage::Committed => &[Moved],
        Stage::Paused if UNDECIDED.contains(&point) || COMPLETE.contains(&point) => &[Moved, Stayed],
        Stage::BeforePause | Stage::Paused => &[Stayed],
    }
}

/// Whether `target` exists at `point`: the target's VMM starts with the preparation, and the source's VMM may have ended at the end.
pub fn exists_at(target: FaultTarget, point: &str) -> bool {
    match target {
        FaultTarget::TargetVmm => !["controller.before_prepare", "agent.before_prepare"].contains(&point),
        FaultTarget::SourceVmm => point != "controller.before_finish",
        _ => true,
    }
}
