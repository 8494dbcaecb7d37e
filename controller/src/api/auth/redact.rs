//! Removes other teams' VMs, and the capacity of hosts, from the answers to callers whose roles are for some VMs only.
//!
//! Every response and error of a handler passes through [`Shared::redact`] on the responding controller, for gRPC, REST
//! and Redfish alike. List handlers only select the rows, using [`Visible`].

use std::any::Any;

use drover_proto::ApiError;
use drover_proto::side_effects::SUBJECTS_MAX;
use drover_proto::text::{Text, messages_of};
use drover_proto::v1::{
    ListSnapshotsResponse, ListVmsResponse, ListVolumesResponse, MigrationForecast, PlacementExplanation,
    PreflightCheck, Role, SideEffect, Snapshot, Vm, Volume,
};

use super::access::Reader;
use super::render::{rendered, rendered_with};
use super::visible::Visible;
use crate::api::Shared;

impl Shared {
    /// Removes data that `reader` may not see from a response or error.
    pub(crate) fn redact<T: Any>(
        &self,
        reader: &Reader,
        mut answer: Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        if !reader.permissions.may(Role::Viewer, None) {
            let user = reader.caller.audit_name();
            self.read_for(&reader.caller, |state| {
                redact_answer(
                    &mut answer,
                    &Visible::new(state, &reader.permissions).for_user(&user),
                );
            });
        }
        answer
    }
}

fn redact_answer<T: Any>(answer: &mut Result<T, ApiError>, visible: &Visible<'_>) {
    match answer {
        Ok(response) => redact_response(response, visible),
        Err(fault) => {
            let reason = fault.to_reason();
            fault.message = rendered(&reason.code, &Text::from(&reason), visible);
            fault.details = None;
        }
    }
}

/// Redacts all messages in a response and clears their details. The types listed below have further fields to redact.
/// All other types need a cluster-wide role, or describe only the caller and its guests.
fn redact_response(response: &mut dyn Any, visible: &Visible<'_>) {
    if let Some(messages) = messages_of(response) {
        messages.visit_side_effects(&mut |effects| effects.retain_mut(|effect| narrow(effect, visible)));
        messages.visit_messages(&mut |found| {
            let text = Text::decode(found.message, found.details);
            *found.message = rendered(found.code, &text, visible);
            found.details.clear();
        });
    }
    macro_rules! responses {
        ($($response:ty),*) => {
            $(if let Some(response) = response.downcast_mut::<$response>() {
                response.redact(visible);
            })*
        };
    }
    responses!(
        Vm,
        Volume,
        Snapshot,
        MigrationForecast,
        PlacementExplanation,
        ListVmsResponse,
        ListVolumesResponse,
        ListSnapshotsResponse
    );
}

/// Leaves only the caller's part of a side effect, and returns whether that has a subject.
fn narrow(effect: &mut SideEffect, visible: &Visible<'_>) -> bool {
    let audiences = std::mem::take(&mut effect.audiences);
    let (mut subjects, mut count, mut uuids) = (Vec::new(), 0_u32, Vec::new());
    for audience in audiences.into_iter().filter(|audience| visible.is_in(audience)) {
        subjects.extend(audience.subjects);
        count = count.saturating_add(audience.subject_count);
        uuids.extend(audience.vm_uuids);
    }
    subjects.sort();
    subjects.dedup();
    subjects.truncate(SUBJECTS_MAX);
    (effect.subjects, effect.subject_count) = (subjects, count.min(effect.subject_count));
    let shown = rendered_with("", &Text::from(&*effect), visible, &uuids);
    (effect.message, effect.details) = Text::from(shown).encode();
    !effect.subjects.is_empty()
}

/// Redacts fields other than message texts.
trait Redact {
    fn redact(&mut self, visible: &Visible<'_>);
}

impl<T: Redact> Redact for Option<T> {
    fn redact(&mut self, visible: &Visible<'_>) {
        if let Some(part) = self {
            part.redact(visible);
        }
    }
}

impl<T: Redact> Redact for Vec<T> {
    fn redact(&mut self, visible: &Visible<'_>) {
        for part in self {
            part.redact(visible);
        }
    }
}

/// Implements `Redact`. Each row lists a type and its fields to redact.
macro_rules! redact_fields {
    ($($object:ty: $($field:ident),+;)*) => {
        $(impl Redact for $object {
            fn redact(&mut self, visible: &Visible<'_>) {
                $(self.$field.redact(visible);)+
            }
        })*
    };
}

redact_fields! {
    ListSnapshotsResponse: snapshots;
    ListVmsResponse: vms;
    ListVolumesResponse: volumes;
    MigrationForecast: findings;
}

impl Redact for Snapshot {
    fn redact(&mut self, visible: &Visible<'_>) {
        self.volumes.redact(visible);
        self.former_labels = None;
        self.clone_team.clear();
    }
}

impl Redact for Vm {
    fn redact(&mut self, visible: &Visible<'_>) {
        if !self.broken_rules.is_empty() {
            self.broken_rules = broken_rules(self, visible);
        }
    }
}

impl Redact for PlacementExplanation {
    fn redact(&mut self, visible: &Visible<'_>) {
        let vm = visible.state.vm(&self.vm).filter(|vm| visible.has_vm(vm));
        self.broken_rules = vm.map(|vm| broken_rules(vm, visible)).unwrap_or_default();
        // The name of the host stays, because a migration needs it.
        for fit in &mut self.hosts {
            (fit.memory_free_permille, fit.vcpus_free, fit.capacity_hidden) = (0, 0, true);
        }
    }
}

/// Recomputes and redacts the VM's broken placement rules, because responses hold them only as plain strings.
fn broken_rules(vm: &Vm, visible: &Visible<'_>) -> Vec<String> {
    let texts = drover_state::broken_rule_texts(visible.state, vm);
    texts.iter().map(|text| rendered("", text, visible)).collect()
}

impl Redact for Volume {
    fn redact(&mut self, visible: &Visible<'_>) {
        self.vms.retain(|name| visible.has_vm_named(name));
        if !visible.has(&self.kept_for) {
            self.kept_for.clear();
        }
        if !visible.has_vm_named(&self.variables_of) {
            self.variables_of.clear();
        }
        if let Some(moving) = &mut self.moving {
            let is_visible = |name: &String| {
                let volume = visible.state.volume(name);
                volume.is_some_and(|volume| visible.has_volume(volume))
            };
            if !is_visible(&moving.copy_of) {
                moving.copy_of.clear();
            }
            if let Some(group) = &mut moving.group {
                group.volumes.retain(is_visible);
            }
        }
    }
}

impl Redact for PreflightCheck {
    fn redact(&mut self, _: &Visible<'_>) {
        if self.passed && matches!(self.check.as_str(), "memory" | "vcpus") {
            "the target has enough".clone_into(&mut self.message);
        }
    }
}

#[cfg(test)]
mod tests;
