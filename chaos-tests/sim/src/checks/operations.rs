//! Rules for the operations of a cluster at rest: each has ended, says why if it did not succeed, and has left nothing behind.
//!
//! The rules do not read the operations' own records of what they have created, whose mistakes they are to find.

use std::collections::BTreeSet;

use drover_proto::Code;
use drover_proto::v1::{Host, OperationRecord, OperationState, Snapshot, StepState, VmSpec, VmState};
use drover_state::State;
use drover_state::limits::OPERATION_WAIT_MS;

use super::room::spec_of;
use crate::cluster::cluster;

/// The start of the name of every snapshot that a user takes. Any other snapshot is a clone's temporary one.
pub const USER_SNAPSHOT: &str = "snap";

const LEAVES_NOTHING: &str = "operation-leaves-nothing";

/// A broken rule, and what is wrong.
pub type Unsettled = (&'static str, String);

/// A kind of object that a client can create within an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Object {
    /// The VM of a validation.
    Vm,
    /// A volume.
    Volume,
    /// A network.
    Network,
    /// A snapshot.
    Snapshot,
    /// An image.
    Image,
}

/// What operations must remove.
#[derive(Default)]
pub struct Temporaries {
    /// The objects that clients have asked for within operations, and that nothing else has used so far.
    objects: BTreeSet<(Object, String)>,
    /// Those of them that the last state had, except images.
    existing: BTreeSet<(Object, String)>,
    /// The IDs of the snapshots that a clone may leave, because they come from a backup.
    kept_snapshots: BTreeSet<String>,
    /// The number of hosts in the last state.
    hosts: usize,
}

impl Temporaries {
    pub fn insert(&mut self, object: Object, name: String) {
        self.objects.insert((object, name));
    }

    /// Forgets the objects that are used or protected. They may stay, also after that use has ended.
    pub fn follow(&mut self, state: &State) {
        self.follow_snapshots(state);
        self.forget_deleted(state);
        // A host that is removed takes its images along, and may join again.
        let hosts = state.hosts().count();
        let has_lost_host = hosts < std::mem::replace(&mut self.hosts, hosts);
        let vms = self.objects.iter().filter(|(object, _)| *object == Object::Vm);
        let own_vms: Vec<String> = vms.map(|(_, name)| name.clone()).collect();
        let has_volume = |spec: &VmSpec, name: &str| spec.disks.iter().any(|disk| disk.volume == name);
        let has_network = |spec: &VmSpec, name: &str| spec.nics.iter().any(|nic| nic.network == name);
        self.objects.retain(|(object, name)| {
            // A validation's VM has the name of its volume and its network, and goes with them.
            let is_own = |spec: &VmSpec| spec.name == *name && own_vms.contains(name);
            let of_vms = state.vms().map(spec_of).filter(|spec| !is_own(spec));
            let mut specs = of_vms.chain(state.snapshots().filter_map(|snapshot| snapshot.spec.as_ref()));
            let is_used = match object {
                Object::Volume => specs.any(|spec| has_volume(spec, name)),
                Object::Network => specs.any(|spec| has_network(spec, name)),
                Object::Snapshot => state
                    .vms()
                    .filter_map(|vm| state.snapshot(&vm.restore.as_ref()?.snapshot))
                    .any(|snapshot| snapshot.name == *name),
                Object::Image => has_lost_host,
                Object::Vm => false,
            };
            // A protected VM stays, and with it its volume and its network.
            let protected_vm = state.vm(name).map(spec_of).filter(|spec| spec.protected);
            let is_protected = match object {
                Object::Vm => protected_vm.is_some(),
                Object::Volume => {
                    state.volume(name).is_some_and(|volume| volume.protected)
                        || protected_vm.is_some_and(|spec| has_volume(spec, name))
                }
                Object::Network => protected_vm.is_some_and(|spec| has_network(spec, name)),
                Object::Snapshot | Object::Image => false,
            };
            !is_used && !is_protected
        });
    }

    /// The restore of a backup may create another object with the name of a deleted one.
    fn forget_deleted(&mut self, state: &State) {
        let existing = self
            .objects
            .iter()
            .filter(|(object, name)| *object != Object::Image && exists(state, *object, name));
        let before = std::mem::replace(&mut self.existing, existing.cloned().collect());
        for deleted in before.difference(&self.existing) {
            self.objects.remove(deleted);
        }
    }

    fn follow_snapshots(&mut self, state: &State) {
        if state.recovery().is_some() {
            self.kept_snapshots
                .extend(state.snapshots().map(|snapshot| snapshot.id.clone()));
        }
    }

    /// The first broken rule. `operations` are all that the cluster lists.
    pub fn unsettled(&self, state: &State, operations: &[OperationRecord]) -> Option<Unsettled> {
        let mut of_operations = operations
            .iter()
            .filter_map(|one| unsettled_operation(state, one));
        of_operations
            .next()
            .or_else(|| temporary_snapshot(state, operations, &self.kept_snapshots))
            .or_else(|| {
                let (object, name) = self.objects.iter().find(|(object, name)| {
                    exists(state, *object, name)
                        && !(*object == Object::Image && names_left_image(operations, name))
                })?;
                let what =
                    format!("{name} ({object:?}) has outlived its operation, although nothing has used it");
                Some((LEAVES_NOTHING, what))
            })
    }
}

fn exists(state: &State, object: Object, name: &str) -> bool {
    // Only one of the machines with the name of a copied host has got the order to delete.
    let has_image = |host: &Host| {
        host.spec.as_ref().is_some_and(|spec| {
            spec.images.iter().any(|image| image.name == name)
                && cluster()
                    .server(&spec.name)
                    .is_some_and(|server| !server.was_copied())
        })
    };
    match object {
        Object::Vm => state.vm(name).is_some(),
        Object::Volume => state.volume(name).is_some(),
        Object::Network => state.network(name).is_some(),
        Object::Snapshot => state.snapshots().any(|snapshot| snapshot.name == name),
        Object::Image => state.hosts().any(has_image),
    }
}

/// Whether an operation says that a host has not deleted the image. That it was still in use is no excuse.
fn names_left_image(operations: &[OperationRecord], name: &str) -> bool {
    let title = format!("import image {name}");
    let steps = operations.iter().flat_map(|operation| &operation.steps);
    steps
        .filter(|step| step.title == title && step.state() == StepState::Failed)
        .filter_map(|step| step.waits_for.as_ref())
        .any(|why| !matches!(Code::parse(&why.code), Some(Code::VmState | Code::VolumeNotReady)))
}

pub(super) fn is_active(operation: &OperationRecord) -> bool {
    matches!(
        operation.state(),
        OperationState::Running | OperationState::Undoing
    )
}

fn concerns(operation: &OperationRecord, vm: &str) -> bool {
    operation.subjects.contains(&format!("vm/{vm}"))
}

/// Whether it says that it waits, and a restore that no host fits explains that.
fn waits_for_host(state: &State, operation: &OperationRecord) -> bool {
    let is_blocked = state.vms().any(|vm| {
        vm.state() == VmState::Pending && vm.restore.is_some() && concerns(operation, &spec_of(vm).name)
    });
    is_blocked
        && ["clone", "restore"].contains(&operation.kind.as_str())
        && operation.steps.iter().any(|step| step.waits_for.is_some())
}

/// Whether it says that a restore keeps it from deleting this snapshot.
fn names_restored_snapshot(operation: &OperationRecord, id: &str) -> bool {
    let mut reasons = operation.steps.iter().filter_map(|step| step.waits_for.as_ref());
    operation.subjects.contains(&format!("snapshot/{id}"))
        && reasons.any(|why| why.code == Code::SnapshotInUse.as_str())
}

/// Whether it waits to delete a snapshot that a VM is still to be restored from.
fn waits_for_restore(state: &State, operation: &OperationRecord) -> bool {
    let mut restores = state.vms().filter_map(|vm| vm.restore.as_ref());
    restores.any(|restore| names_restored_snapshot(operation, &restore.snapshot))
}

/// Whether backup work waits for the pool of a removed host, or for a restore that no host fits. Its limit is longer than a run.
fn backup_waits(state: &State, operation: &OperationRecord) -> bool {
    let reasons = operation.steps.iter().filter_map(|step| step.waits_for.as_ref());
    let mut codes = reasons.filter_map(|why| Code::parse(&why.code));
    let limited = state.operations_with_limited_waits();
    operation.kind.starts_with("backup")
        && codes.any(|code| matches!(code, Code::PoolNotFound | Code::RestoreActive))
        && limited.iter().any(|(id, _)| *id == operation.id)
}

fn unsettled_operation(state: &State, operation: &OperationRecord) -> Option<Unsettled> {
    let reason = operation.reason.as_ref();
    let has_reason = reason.is_some_and(|reason| !reason.code.is_empty() && !reason.message.is_empty());
    let rule = match operation.state() {
        OperationState::Succeeded => return None,
        OperationState::Failed | OperationState::Cancelled if has_reason => return None,
        OperationState::Failed | OperationState::Cancelled => "operation-says-why",
        _ if is_active(operation) && waits_for_host(state, operation) => return None,
        _ if is_active(operation) && waits_for_restore(state, operation) => return None,
        _ if is_active(operation) && backup_waits(state, operation) => return None,
        _ => "operation-ends",
    };
    Some((rule, format!("{}: {operation:?}", operation.title)))
}

fn temporary_snapshot(
    state: &State,
    operations: &[OperationRecord],
    kept: &BTreeSet<String>,
) -> Option<Unsettled> {
    let is_needed = |snapshot: &Snapshot| {
        let mut clones = operations
            .iter()
            .filter(|one| one.kind == "clone" && is_active(one));
        clones.any(|clone| concerns(clone, &snapshot.vm))
    };
    let is_given_up = |snapshot: &Snapshot| {
        operations.iter().any(|one| {
            one.changed_ms.saturating_sub(one.created_ms) >= OPERATION_WAIT_MS
                && names_restored_snapshot(one, &snapshot.id)
        })
    };
    let left = state
        .snapshots()
        .filter(|snapshot| !kept.contains(&snapshot.id) && !is_given_up(snapshot))
        .find(|snapshot| !snapshot.name.starts_with(USER_SNAPSHOT) && !is_needed(snapshot))?;
    let what = format!("{} still has the temporary snapshot {}", left.vm, left.id);
    Some((LEAVES_NOTHING, what))
}

#[cfg(test)]
mod tests {
    use drover_proto::ApiError;
    use drover_proto::v1::{OperationStep, Reason};

    use super::*;

    fn broken_rule(state: OperationState, reason: Option<Reason>) -> Option<&'static str> {
        let operation = OperationRecord {
            kind: "clone".to_owned(),
            state: state.into(),
            steps: vec![OperationStep {
                waits_for: reason.clone(),
                ..OperationStep::default()
            }],
            reason,
            ..OperationRecord::default()
        };
        let found = Temporaries::default().unsettled(&State::default(), &[operation]);
        found.map(|(rule, _)| rule)
    }

    #[test]
    fn only_a_failed_deletion_of_the_same_image_excuses_it() {
        let failed = |code| {
            [OperationRecord {
                steps: vec![OperationStep {
                    title: "import image t1".to_owned(),
                    state: StepState::Failed.into(),
                    waits_for: Some(ApiError::new(code, "not deleted").into()),
                    ..OperationStep::default()
                }],
                ..OperationRecord::default()
            }]
        };
        assert!(names_left_image(&failed(Code::HostDown), "t1"));
        assert!(!names_left_image(&failed(Code::HostDown), "t2"));
        assert!(!names_left_image(&failed(Code::VmState), "t1"));
    }

    #[test]
    fn an_operation_must_end_and_say_why() {
        let reason = || Some(Reason::from(ApiError::new(Code::NoHostFits, "no host fits")));
        assert_eq!(broken_rule(OperationState::Succeeded, None), None);
        for ended in [OperationState::Failed, OperationState::Cancelled] {
            assert_eq!(broken_rule(ended, reason()), None);
            assert_eq!(broken_rule(ended, None), Some("operation-says-why"));
        }
        for active in [OperationState::Running, OperationState::Undoing] {
            assert_eq!(
                broken_rule(active, reason()),
                Some("operation-ends"),
                "no VM waits"
            );
        }
    }
}
