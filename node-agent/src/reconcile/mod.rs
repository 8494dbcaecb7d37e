//! Compares the desired with the observed state of this host and returns the next actions. Does no I/O.
//!
//! [`reconcile`] runs after every change of either state. Actions may be lost or repeated: the next call sees their effect.
//! Each VMM gets one action at a time.
//!
//! ```text
//!   desired                      no VMM here                 a VMM here
//!   ─────────────────────────    ─────────────────────────   ─────────────────────────────────────────────
//!   RUN, booted for its epoch    start it, once an epoch;    keep it running; StartOutgoing in PRE_COPY;
//!                                else report FAILED          Outcome (aborted) until its info no longer
//!   RUN, arrived by a migration  report FAILED               names an aborted migration; when it ends: report,
//!                                                            then destroy. Also reconciles its hot-plugged
//!                                                            devices (`devices`) and snapshots (`snapshots`)
//!   INCOMING                     start it in PREPARING,      wait for the source; abort if the VMM ended
//!                                once; else abort. During a
//!                                VMM upgrade, the source
//!                                keeps running beside it
//!   SERVING (post-copy source)   report that it has ended    deliver the commit, then let it send its pages
//!   not desired                  –                           destroy it; Outcome (committed) if HANDED_OVER
//!   stopping                     report STOPPED              destroy it, then report STOPPED
//! ```
//!
//! Two rules keep guests safe:
//! - A VMM is destroyed only if its absence from the desired state is certain: a leader has confirmed that state
//!   ([`Observed::confirmed`]), or the state contains a higher epoch of the same VM. Without a desired state nothing happens.
//! - No VMM is started for an epoch that already had one, or for an epoch below the highest one that this host has seen.
//!
//! Only the desired state decides which VMM belongs to a run: `e<epoch>-M` if `started_by_migration` is M, else `e<epoch>-start`. The
//! VMM's own answers and the VM's newest migration do not matter here. If a desired state is wrong, the store still refuses a
//! second VMM for the epoch (see [`crate::host::store`]).

pub mod action;
mod devices;
#[cfg(test)]
mod devices_model;
mod jobs;
pub mod observed;
mod snapshots;

pub(crate) use devices::disks_of;
pub use devices::{target_mib, with_slots};
pub use snapshots::progress as progress_of;

use drover_proto::Code;
use drover_proto::v1::{
    HostDesired, Migration, MigrationPhase, Reason, StartOutgoingRequest, VmDesired, VmRole, VmState,
    VmmState,
};

use self::action::{Action, reason};
use self::observed::{Observed, ObservedVmm, ProcessState, VmmStatus};
use crate::vmm::id::{Kind, VmmId, migration_number};

/// Returns all actions that are due now.
pub fn reconcile(desired: &HostDesired, observed: &Observed) -> Vec<Action> {
    let mut actions: Vec<Action> = observed
        .vmms
        .iter()
        .filter_map(|vmm| step_for_vmm(desired, observed, vmm))
        .collect();
    actions.extend(
        desired
            .vms
            .iter()
            .filter_map(|desired_vm| step_without_vmm(observed, desired_vm)),
    );
    actions.extend(jobs::due(desired, observed));
    for stopping in &desired.stopping {
        let has_vmm = observed
            .vmms
            .iter()
            .any(|vmm| vmm.id.vm == stopping.vm && vmm.id.epoch == stopping.epoch);
        if !has_vmm && !observed.reported.contains(&(stopping.vm.clone(), stopping.epoch)) {
            let reason = reason(Code::VmStopped, "the host has no VMM for this epoch");
            let (vm, epoch) = (stopping.vm.clone(), stopping.epoch);
            actions.push(Action::ReportMissing {
                vm,
                epoch,
                state: VmState::Stopped,
                reason,
            });
        }
    }
    actions
}

/// The role of one VMM in the desired state.
enum DesiredRole<'a> {
    Run(&'a VmDesired),
    Incoming(&'a VmDesired),
    PostCopySource(&'a VmDesired),
    NotDesired { confirmed: bool },
}

/// Whether `desired_vm` refers to the VMM `id`, by the rule in the module documentation.
fn matches(id: &VmmId, desired_vm: &VmDesired) -> bool {
    if id.vm != desired_vm.vm || id.epoch != desired_vm.epoch {
        return false;
    }
    match (desired_vm.role(), &id.kind) {
        (VmRole::Run, Kind::Start) => desired_vm.started_by_migration.is_empty(),
        (VmRole::Run, Kind::Incoming(migration)) => desired_vm.started_by_migration == *migration,
        (VmRole::Incoming, Kind::Incoming(id)) => desired_vm
            .migration
            .as_ref()
            .is_some_and(|migration| migration.id == *id),
        (VmRole::PostCopySource, _) => true,
        (VmRole::Incoming, Kind::Start) | (VmRole::Unspecified, _) => false,
    }
}

fn desired_role<'a>(desired: &'a HostDesired, observed: &Observed, vmm: &ObservedVmm) -> DesiredRole<'a> {
    match desired.vms.iter().find(|desired_vm| matches(&vmm.id, desired_vm)) {
        Some(desired_vm) if desired_vm.role() == VmRole::Run => DesiredRole::Run(desired_vm),
        Some(desired_vm) if desired_vm.role() == VmRole::PostCopySource => {
            DesiredRole::PostCopySource(desired_vm)
        }
        Some(desired_vm) => DesiredRole::Incoming(desired_vm),
        None => {
            let higher = desired
                .vms
                .iter()
                .any(|other| other.vm == vmm.id.vm && other.epoch > vmm.id.epoch);
            DesiredRole::NotDesired {
                confirmed: observed.confirmed || higher,
            }
        }
    }
}

fn step_for_vmm(desired: &HostDesired, observed: &Observed, vmm: &ObservedVmm) -> Option<Action> {
    let id = vmm.id.clone();
    let role = desired_role(desired, observed, vmm);
    if let DesiredRole::NotDesired { confirmed: false } = role {
        return Some(Action::Confirm);
    }
    match (&vmm.process, role) {
        (ProcessState::Exited(exit_reason), role) => step_after_exit(vmm, exit_reason, role),
        (ProcessState::Starting | ProcessState::Unresponsive, DesiredRole::NotDesired { .. }) => {
            Some(destroy_undesired(id))
        }
        (ProcessState::Starting | ProcessState::Unresponsive, _) => None,
        (ProcessState::Responsive(_), _) if vmm.commit_refused => Some(Action::Destroy {
            id,
            reason: reason(Code::MigrationEnded, "the migration was aborted"),
        }),
        (ProcessState::Responsive(status), DesiredRole::Run(desired_vm)) => {
            step_for_run(observed, vmm, status, desired_vm)
        }
        (ProcessState::Responsive(status), DesiredRole::Incoming(desired_vm)) => match status.state {
            VmmState::Failed | VmmState::Exited => Some(abort(desired_vm, final_state(status).1)),
            _ => None,
        },
        (ProcessState::Responsive(status), DesiredRole::PostCopySource(desired_vm)) => {
            step_for_post_copy_source(id, status, desired_vm)
        }
        (ProcessState::Responsive(status), DesiredRole::NotDesired { .. }) => {
            let stopping = desired
                .stopping
                .iter()
                .any(|vm| vm.vm == id.vm && vm.epoch == id.epoch);
            match &status.outgoing {
                Some(migration) if status.state == VmmState::HandedOver && !stopping => {
                    Some(Action::Outcome {
                        id,
                        migration: migration.clone(),
                        committed: true,
                    })
                }
                _ => Some(destroy_undesired(id)),
            }
        }
    }
}

/// After a post-copy hand-over, only the source VMM of that migration is kept.
fn step_for_post_copy_source(id: VmmId, status: &VmmStatus, desired_vm: &VmDesired) -> Option<Action> {
    let migration = desired_vm
        .migration
        .as_ref()
        .map_or("", |migration| &migration.id);
    let is_source = status.outgoing.as_deref() == Some(migration);
    match status.state {
        VmmState::PostCopySource if is_source => None,
        VmmState::HandedOver if is_source => Some(Action::CommitPostCopy {
            id,
            migration: migration.to_owned(),
        }),
        _ => Some(destroy_undesired(id)),
    }
}

fn destroy_undesired(id: VmmId) -> Action {
    let reason = reason(Code::VmStopped, "not desired on this host");
    Action::Destroy { id, reason }
}

fn abort(desired_vm: &VmDesired, reason: Reason) -> Action {
    let migration = desired_vm.migration.clone().unwrap_or_default();
    let phase = migration.phase();
    Action::Abort {
        migration: migration.id,
        reason,
        phase,
    }
}

fn step_after_exit(vmm: &ObservedVmm, exit_reason: &Reason, role: DesiredRole<'_>) -> Option<Action> {
    let id = vmm.id.clone();
    match role {
        // The exit was already reported; wait for the new desired state.
        DesiredRole::Run(_) if vmm.end_reported => None,
        DesiredRole::Run(_) => Some(Action::ReportEnd {
            id,
            state: VmState::Failed,
            reason: exit_reason.clone(),
        }),
        DesiredRole::Incoming(desired_vm) => Some(abort(desired_vm, exit_reason.clone())),
        DesiredRole::PostCopySource(_) => Some(Action::Forget { id }),
        DesiredRole::NotDesired { .. } => {
            if !vmm.epoch_confirmed || vmm.end_reported || vmm.commit_delivered {
                return Some(Action::Forget { id });
            }
            let reason = reason(Code::VmStopped, "the VMM has ended, as desired");
            Some(Action::ReportEnd {
                id,
                state: VmState::Stopped,
                reason,
            })
        }
    }
}

/// The VM state and reason to report for a VMM that has ended.
fn final_state(status: &VmmStatus) -> (VmState, Reason) {
    let reason_or = |code, message: &str| status.reason.clone().unwrap_or_else(|| reason(code, message));
    match status.state {
        VmmState::Failed => (
            VmState::Failed,
            reason_or(Code::Internal, "the VMM failed without a reason"),
        ),
        _ => (
            VmState::Stopped,
            reason_or(Code::VmStopped, "the guest shut itself down"),
        ),
    }
}

fn step_for_run(
    observed: &Observed,
    vmm: &ObservedVmm,
    status: &VmmStatus,
    desired_vm: &VmDesired,
) -> Option<Action> {
    // Finish a running snapshot before device changes, which may never succeed. Start a new snapshot after them.
    let snapshot = snapshots::next(observed, vmm, status, desired_vm);
    let (first, last) = match snapshot {
        Some(Action::TakeSnapshot { .. }) => (None, snapshot),
        ends => (ends, None),
    };
    let own = step_for_role(observed, vmm, status, desired_vm).filter(|action| {
        // Cancel a snapshot first, because the VMM refuses to migrate while taking a snapshot.
        !matches!(action, Action::StartOutgoing { .. }) || first.is_none()
    });
    own.or(first)
        .or_else(|| devices::next(observed, vmm, status, desired_vm))
        .or(last)
}

fn step_for_role(
    observed: &Observed,
    vmm: &ObservedVmm,
    status: &VmmStatus,
    desired_vm: &VmDesired,
) -> Option<Action> {
    let id = vmm.id.clone();
    if matches!(status.state, VmmState::Failed | VmmState::Exited) {
        let (state, reason) = final_state(status);
        return Some(match vmm.end_reported {
            false => Action::ReportEnd { id, state, reason },
            true => Action::Destroy { id, reason },
        });
    }
    if !vmm.epoch_confirmed {
        let Some(restore) = &desired_vm.restore else {
            return Some(Action::ConfirmEpoch { id });
        };
        // In `Waiting`, the VMM has verified the whole snapshot, and the guest has not run yet.
        let restore = restore.number;
        return (status.state == VmmState::Waiting).then_some(Action::BeginRestore { id, restore });
    }
    let migration = desired_vm.migration.as_ref();
    let is_sending =
        |m: &Migration| status.outgoing.as_ref() == Some(&m.id) && m.phase() != MigrationPhase::Aborted;
    if status.state == VmmState::PostCopySource && !migration.is_some_and(is_sending) {
        // Destroy the source, which can never resume. Only a cluster restored from a backup can have lost the commit.
        let why = "the cluster was restored during a post-copy, after the guest had left this host";
        return Some(Action::Destroy {
            id,
            reason: reason(Code::PostCopyLost, why),
        });
    }
    if let Some(incoming) = migration.filter(|m| m.phase() == MigrationPhase::PostCopy && m.source_ended) {
        // Resend the outcome until the post-copy has ended with a receipt or a failure.
        return Some(Action::Outcome {
            id,
            migration: incoming.id.clone(),
            committed: false,
        });
    }
    let migration =
        migration.filter(|m| m.from == observed.host && m.epoch == desired_vm.epoch.saturating_add(1))?;
    if let Some(outgoing) = &status.outgoing
        && is_aborted(outgoing, migration)
    {
        // Resend the abort until the VMM's info no longer lists the migration.
        return Some(Action::Outcome {
            id,
            migration: outgoing.clone(),
            committed: false,
        });
    }
    let is_running = matches!(status.state, VmmState::Running | VmmState::Frozen);
    let is_started = [&status.outgoing, &vmm.outgoing_started]
        .into_iter()
        .flatten()
        .any(|id| *id == migration.id);
    let is_target_ready = migration.phase() == MigrationPhase::PreCopy && !migration.target_addr.is_empty();
    if !is_running || !is_target_ready {
        return None;
    }
    if !is_started {
        if let Some(why) = devices::obstacle_to_moves(status, desired_vm, &migration.disks) {
            return Some(abort(desired_vm, why));
        }
        return Some(Action::StartOutgoing {
            id,
            request: outgoing_request(migration),
        });
    }
    let switch = migration.post_copy_wanted && vmm.switch_requested.as_ref() != Some(&migration.id);
    switch.then(|| Action::SwitchToPostCopy {
        id,
        migration: migration.id.clone(),
    })
}

/// Whether the migration `outgoing` was aborted. `newest` is the latest migration of a run that is still placed here.
/// True if `newest` is `outgoing` and is aborted, or if `newest` is a later migration, because a migration is planned
/// only after the previous migration has ended.
fn is_aborted(outgoing: &str, newest: &Migration) -> bool {
    if outgoing == newest.id {
        return newest.phase() == MigrationPhase::Aborted;
    }
    migration_number(outgoing) < migration_number(&newest.id)
}

fn outgoing_request(migration: &Migration) -> StartOutgoingRequest {
    StartOutgoingRequest {
        migration: migration.id.clone(),
        target_addr: migration.target_addr.clone(),
        target_host: migration.to.clone(),
        target_epoch: migration.epoch,
        options: migration.options,
        disk_slots: migration.disks.iter().map(|disk| disk.slot).collect(),
    }
}

/// The next step for a desired VM that has no VMM here.
fn step_without_vmm(observed: &Observed, desired_vm: &VmDesired) -> Option<Action> {
    if observed.vmms.iter().any(|vmm| matches(&vmm.id, desired_vm)) {
        return None;
    }
    let is_leftover = |vmm: &&ObservedVmm| vmm.id.vm == desired_vm.vm && !is_upgrade_source(vmm, desired_vm);
    if observed
        .vmms
        .iter()
        .filter(is_leftover)
        .any(|vmm| !matches!(vmm.process, ProcessState::Exited(_)))
    {
        // Remove the VMM of an earlier run first: the host may not have memory for both.
        return None;
    }
    match desired_vm.role() {
        VmRole::Run => start_run(observed, desired_vm),
        VmRole::Incoming => Some(start_incoming(observed, desired_vm)),
        VmRole::PostCopySource => {
            // Report the missing source: the target may be waiting for it to reconnect.
            let is_news = desired_vm.migration.as_ref().is_some_and(|m| !m.source_ended);
            is_news.then(|| {
                abort(
                    desired_vm,
                    reason(Code::PostCopyLost, "the source's VMM has ended"),
                )
            })
        }
        VmRole::Unspecified => None,
    }
}

/// Whether `vmm` is the source of a VMM upgrade whose target is `desired_vm`. Both run until the commit or abort.
fn is_upgrade_source(vmm: &ObservedVmm, desired_vm: &VmDesired) -> bool {
    let is_upgrade = desired_vm.migration.as_ref().is_some_and(Migration::is_upgrade);
    let is_source = vmm.epoch_confirmed && vmm.id.epoch.checked_add(1) == Some(desired_vm.epoch);
    desired_vm.role() == VmRole::Incoming && is_upgrade && is_source
}

fn start_run(observed: &Observed, desired_vm: &VmDesired) -> Option<Action> {
    let (vm, epoch) = (desired_vm.vm.clone(), desired_vm.epoch);
    if observed.reported.contains(&(vm.clone(), epoch)) {
        return None;
    }
    let id = VmmId::start(&vm, epoch);
    let failed = |code, message: String| {
        Some(Action::ReportMissing {
            vm: vm.clone(),
            epoch,
            state: VmState::Failed,
            reason: reason(code, message),
        })
    };
    if !desired_vm.started_by_migration.is_empty() {
        return failed(
            Code::VmmDied,
            format!(
                "the VMM that received it in {} has exited",
                desired_vm.started_by_migration
            ),
        );
    }
    if observed.markers.contains(&id) {
        return failed(
            Code::VmmDied,
            format!("the VMM for epoch {epoch} was already started and has exited"),
        );
    }
    match observed.highest.get(&vm) {
        Some(&highest) if epoch < highest => failed(
            Code::VmmStartFailed,
            format!("epoch {epoch} is too low: this host has already seen {highest}"),
        ),
        _ if !id.is_well_formed() => failed(Code::VmmStartFailed, format!("invalid VM name {vm:?}")),
        _ => Some(Action::StartVmm {
            id,
            desired: Box::new(desired_vm.clone()),
        }),
    }
}

fn start_incoming(observed: &Observed, desired_vm: &VmDesired) -> Action {
    let migration = desired_vm.migration.clone().unwrap_or_default();
    let id = VmmId::incoming(&desired_vm.vm, desired_vm.epoch, &migration.id);
    let refused = |code, message: String| abort(desired_vm, reason(code, message));
    if observed.markers.contains(&id) {
        return refused(
            Code::VmmDied,
            "the target's VMM was already started and has exited".to_owned(),
        );
    }
    if migration.phase() != MigrationPhase::Preparing {
        return refused(Code::TargetFailed, "the target's VMM has exited".to_owned());
    }
    match observed.highest.get(&desired_vm.vm) {
        Some(&highest) if desired_vm.epoch < highest => refused(
            Code::StaleEpoch,
            format!(
                "epoch {} is too low: the target host has already seen {highest}",
                desired_vm.epoch
            ),
        ),
        _ if !id.is_well_formed() => refused(Code::VmmStartFailed, format!("invalid VM or migration {id}")),
        _ => Action::StartVmm {
            id,
            desired: Box::new(desired_vm.clone()),
        },
    }
}

#[cfg(test)]
mod tests;
