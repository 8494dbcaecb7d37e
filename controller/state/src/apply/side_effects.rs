//! Decides which states `crate::side_effects` compares, and where the result is stored.
//!
//! | change | its effects go to |
//! | --- | --- |
//! | a user's command | the response, and the operation or drain that the command starts or is a part of |
//! | the command of a later step | that step |
//! | a report that commits or ends a step | that step |
//!
//! Other commands are not compared, and neither are clean-ups, which remove only an operation's own objects.

use drover_proto::side_effects::{bounded, merge};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    Command, CommandResponse, DrainHostRequest, DrainPlan, OnStuck, OperationState, SideEffect,
    SideEffectKind, StepState, StoredOperation,
};

use super::{Tx, apply_one};
use crate::levels::SIDE_EFFECTS;
use crate::networks::gateway_choice::gateways_in_use;
use crate::operations::kinds::action_of;
use crate::operations::table::is_client_driven;
use crate::side_effects::{Change, declared, side_effects};
use crate::state::State;
use crate::storage::host_data::Item;

/// Maximum number of an operation's steps that store effects. Only a client's operation has more steps.
const STEPS_WITH_EFFECTS_MAX: usize = 4;

impl Tx<'_> {
    /// A copy of the state for a later comparison, if one `is_wanted` and the feature level allows it.
    pub(crate) fn state_before(&self, is_wanted: bool) -> Option<State> {
        (is_wanted && self.state.feature_level >= SIDE_EFFECTS).then(|| self.state.clone())
    }

    /// The effects of the changes since `before`.
    pub(crate) fn side_effects_since(&self, before: &State, command: Option<&Kind>) -> Vec<SideEffect> {
        side_effects(Change {
            before,
            after: &*self.state,
            command,
        })
    }

    /// Adds the effects of a user's accepted command to its response, and to its operation or drain.
    pub(crate) fn note_user_effects(
        &mut self,
        before: &State,
        command: &Command,
        response: &mut CommandResponse,
    ) {
        response.side_effects = self.side_effects_since(before, command.kind.as_ref());
        let effects = &response.side_effects;
        let steps_in = |state: &State, id: &str| state.stored_operation(id).map(|found| found.steps.len());
        // A command may start an operation, and also add steps to a client's operation.
        for id in [&response.operation, &command.operation] {
            let Some(operation) = self.state.stored_operation(id) else {
                continue;
            };
            let (number, is_new) = (operation.number, steps_in(before, id).is_none());
            let has_grown = steps_in(before, id) != Some(operation.steps.len());
            if has_grown && let Some(operation) = self.state.operations.get_mut(&number) {
                // The comparison includes the steps of a new operation that have run already.
                for step in operation.steps.iter_mut().filter(|_| is_new) {
                    step.side_effects.clear();
                }
                add_to_current_step(operation, effects.clone());
            }
        }
        if let Some(Kind::DrainHost(drain)) = &command.kind {
            self.add_to_drain(&drain.name, effects.clone());
        }
    }

    /// Adds the effects of a report to the operations among `numbers` that are waiting for a step.
    pub(crate) fn note_report_effects(&mut self, before: &State, mut numbers: Vec<u64>) {
        numbers.retain(|number| self.state.operations.get(number).is_some_and(awaits_report));
        if numbers.is_empty() {
            return;
        }
        let effects = self.side_effects_since(before, None);
        for number in numbers.iter().filter(|_| !effects.is_empty()) {
            if let Some(operation) = self.state.operations.get_mut(number) {
                add_to_current_step(operation, effects.clone());
            }
        }
    }

    /// Records in the host's drain that it shuts a VM down.
    pub(crate) fn note_drain_stop(&mut self, host: &str, vm: &str) {
        if self.state.feature_level >= SIDE_EFFECTS {
            self.add_to_drain(host, stops(vec![format!("vm/{vm}")]));
        }
    }

    /// Removes a VM whose shutdown was withdrawn from the effect that [`Self::note_drain_stop`] has recorded.
    pub(crate) fn forget_drain_stop(&mut self, host: &str, vm: &str) {
        let Some(drain) = self.drain_mut(host) else {
            return;
        };
        let subject = format!("vm/{vm}");
        drain.side_effects.retain_mut(|effect| {
            if effect.kind() != SideEffectKind::VmsStopped {
                return true;
            }
            // A long list names only its first subjects, but counts all.
            let has_unlisted =
                usize::try_from(effect.subject_count).is_ok_and(|all| all > effect.subjects.len());
            if has_unlisted || effect.subjects.contains(&subject) {
                effect.subjects.retain(|listed| *listed != subject);
                effect.subject_count = effect.subject_count.saturating_sub(1);
            }
            effect.subject_count > 0
        });
    }

    fn add_to_drain(&mut self, host: &str, effects: Vec<SideEffect>) {
        if let Some(drain) = self
            .state
            .hosts
            .get_mut(host)
            .and_then(|host| host.drain.as_mut())
        {
            add(&mut drain.side_effects, effects);
        }
    }
}

/// Whether the command may commit or end a step. Reports of runs and migrations do that without any side effect.
pub(crate) fn is_step_report(kind: Option<&Kind>) -> bool {
    matches!(
        kind,
        Some(
            Kind::BeginRestore(_)
                | Kind::EndBackupTask(_)
                | Kind::EndSnapshotMove(_)
                | Kind::ReportBackupJob(_)
                | Kind::ReportSnapshot(_)
                | Kind::ReportVolume(_)
        )
    )
}

fn awaits_report(operation: &StoredOperation) -> bool {
    let mut steps = operation.steps.iter();
    operation.state() == OperationState::Running
        && !is_client_driven(operation)
        && steps.any(|step| step.state() == StepState::Running && !action_of(step).is_clean_up())
}

/// Adds effects to the latest step that has begun.
pub(crate) fn add_to_current_step(operation: &mut StoredOperation, effects: Vec<SideEffect>) {
    let steps = &mut operation.steps;
    let with_effects = steps.iter().filter(|step| !step.side_effects.is_empty()).count();
    let step = steps
        .iter_mut()
        .rfind(|step| match with_effects < STEPS_WITH_EFFECTS_MAX {
            true => step.state() != StepState::Pending,
            false => !step.side_effects.is_empty(),
        });
    if let Some(step) = step {
        add(&mut step.side_effects, effects);
    }
}

/// Removes the effects of the steps that a failed or cancelled operation has rolled back.
pub(crate) fn forget_undone_effects(operation: &mut StoredOperation) {
    let has_failed = operation.reason.is_some();
    for step in operation.steps.iter_mut().filter(|_| has_failed) {
        let is_undone = step.state() == StepState::Undone || !step.kept;
        if is_undone && step.settled && !step.committed && step.problem.is_none() {
            step.side_effects.clear();
        }
    }
}

fn add(all: &mut Vec<SideEffect>, more: Vec<SideEffect>) {
    merge(all, more);
    *all = bounded(std::mem::take(all));
}

fn stops(vms: Vec<String>) -> Vec<SideEffect> {
    let message = "The drain shuts down the VMs that cannot be migrated. They start again on another host, or here after the maintenance.";
    declared(SideEffectKind::VmsStopped, vms, message)
}

/// The effect of the gateways that the host's drain could not move. A real drain has `Drain.gateway_warning` instead.
fn stranded_gateways(state: &State, host: &str) -> Vec<SideEffect> {
    // A refused drain has not tried to move them.
    if state.host(host).is_none_or(|found| found.drain.is_none()) {
        return Vec::new();
    }
    let networks = gateways_in_use(state, host);
    let subjects = networks.iter().map(|name| format!("network/{name}"));
    let message = format!(
        "No other host can be the NAT gateway of these networks, so NAT and port forwards stop while {host} is off."
    );
    declared(SideEffectKind::GatewayMoved, subjects.collect(), &message)
}

/// The side effects that a user's drain would have. `plan` is the plan for this `request`.
pub fn drain_side_effects(state: &State, request: &DrainHostRequest, plan: &DrainPlan) -> Vec<SideEffect> {
    if state.feature_level < SIDE_EFFECTS {
        return Vec::new();
    }
    let command = Command {
        caller: "user/dry-run".to_owned(),
        kind: Some(Kind::DrainHost(request.clone())),
        ..Command::default()
    };
    let mut drained = state.clone();
    let mut effects = apply_one(&mut drained, &command).0.side_effects;
    effects.extend(stranded_gateways(&drained, &request.name));
    if request.on_stuck() == OnStuck::Stop {
        let stuck = plan.moves.iter().filter(|planned| planned.obstacle.is_some());
        effects.extend(stops(stuck.map(|planned| format!("vm/{}", planned.vm)).collect()));
    }
    let left = plan
        .data
        .iter()
        .filter(|data| !request.with_data || data.obstacle.is_some());
    let subjects = left.map(|data| match Item::find(state, &data.subject) {
        Some(Item::Snapshot(snapshot)) => format!("snapshot/{}/{}", snapshot.vm, snapshot.name),
        _ => data.subject.clone(),
    });
    let remedy = match request.with_data {
        true => "The plan shows why it cannot move.",
        false => "A drain with --with-data moves it.",
    };
    let host = &plan.host;
    let message = format!("Data stays on {host}, and is unavailable while that host is off. {remedy}");
    effects.extend(declared(SideEffectKind::DataKept, subjects.collect(), &message));
    effects
}
