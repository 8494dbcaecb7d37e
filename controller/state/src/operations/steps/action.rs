//! The interface between the operation engine and a step.

use std::collections::BTreeSet;

use drover_proto::text::Text;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{CommandResponse, OperationVm, Reason, StepState, StoredOperation, StoredStep, Vm};
use drover_proto::{ApiError, Code};

use crate::requests::subjects::debug_assert_filterable;
use crate::state::{State, spec_of};
use crate::vms::uuid::uuid_of;

/// The behaviour of a step. No method may scan a table: the engine calls them whenever a subject has changed.
pub(crate) trait Action {
    /// The action's name. It is stored in `StoredStep.action`, so it must never change.
    fn name(&self) -> &'static str;

    fn title(&self, step: &StoredStep) -> String;

    /// The command that starts a step other than the first; `None` if there is nothing to do.
    fn start(&self, _state: &State, _operation: &StoredOperation) -> Option<Kind> {
        None
    }

    /// Records the object that the step's command returned. Every object that `examine` reads must become a subject.
    fn bind(&self, state: &State, response: &CommandResponse, operation: &mut StoredOperation, at: usize);

    fn examine(&self, _state: &State, _operation: &StoredOperation, _step: &StoredStep) -> Status {
        Status::Done
    }

    /// Whether the step only cleans up. Such a step needs no user permissions, and cannot fail the operation.
    fn is_clean_up(&self) -> bool {
        false
    }

    /// The host that executes the running step, or the reason why the step waits.
    fn work(&self, _state: &State, _step: &StoredStep) -> Work {
        Work::default()
    }

    /// The state that clients see.
    fn shown_state(&self, _operation: &StoredOperation, step: &StoredStep) -> StepState {
        step.state()
    }

    /// Whether the operation still owns the object of a finished step.
    fn claim(&self, _state: &State, _own: &OwnVms, _step: &StoredStep) -> Claim {
        Claim::Own
    }

    /// The command that undoes the step; `None` if there is nothing to undo. It must check the object's identity.
    fn undo(&self, _state: &State, _step: &StoredStep) -> Option<Kind> {
        None
    }

    /// All commands that undo the step, for a step that needs more than the one of [`Self::undo`].
    fn undo_all(&self, state: &State, _operation: &StoredOperation, step: &StoredStep) -> Vec<Kind> {
        Vec::from_iter(self.undo(state, step))
    }

    /// For a step that the leader undoes: returns the transient error that undoing it now would cause, if any.
    fn check_undo(&self, _state: &State, _step: &StoredStep) -> Result<(), ApiError> {
        Ok(())
    }

    /// Whether the failed step's object would wait forever, or continue by itself. The step is then undone even with
    /// `keeps_failed`.
    fn must_be_undone(&self, _state: &State, _step: &StoredStep) -> bool {
        false
    }

    /// Whether the hosts have finished undoing the step.
    fn is_undone(&self, _state: &State, _step: &StoredStep) -> bool {
        true
    }

    fn layer(&self) -> Layer;
}

/// Undo order: an object is removed before the objects that it may depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Layer {
    Vm,
    Snapshot,
    Volume,
    Network,
    Image,
}

pub(crate) enum Status {
    Running,
    /// Running, and the operation can no longer be cancelled.
    Committed,
    Done,
    /// The step failed. A reason with the code `cancelled` marks the operation as cancelled instead.
    Failed(Reason),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    Own,
    /// The object was deleted, and its name may be used again.
    Gone,
    /// A VM from outside the operation uses the object.
    Taken,
}

/// The UUIDs of the VMs that an operation owns. Objects that only these VMs use remain owned by the operation.
pub(crate) struct OwnVms(BTreeSet<String>);

impl OwnVms {
    pub(crate) fn of(operation: &StoredOperation) -> Self {
        let steps = operation.steps.iter();
        let own = steps.filter(|step| !step.kept && !step.uuid.is_empty());
        Self(own.map(|step| step.uuid.clone()).collect())
    }

    pub(crate) fn contains(&self, vm: &Vm) -> bool {
        self.0.contains(uuid_of(vm))
    }
}

/// The key under which the leader keeps a step's progress in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProgressSource {
    /// The ID of a snapshot.
    Snapshot(String),
    /// The content ID of a volume that is being filled, or the number of a restore.
    Content(u64),
    /// The ID of a migration.
    Migration(String),
    /// The ID of a `BackupJob`.
    BackupJob(String),
}

#[derive(Default)]
pub(crate) struct Work {
    pub(crate) host: String,
    pub(crate) progress: Option<ProgressSource>,
    pub(crate) waits_for: Option<Reason>,
    /// Whether the wait has a timeout, after which the step fails.
    pub(crate) is_limited: bool,
    /// The pools that the step waits for.
    pub(crate) pools: Vec<String>,
}

impl Work {
    pub(crate) fn on(host: &str, progress: ProgressSource) -> Self {
        Self {
            host: host.to_owned(),
            progress: Some(progress),
            ..Self::default()
        }
    }

    /// A wait because no host that is up can execute the step.
    pub(crate) fn without_host(message: impl Into<Text>, pools: &[&str]) -> Self {
        Self {
            waits_for: Some(Text::into_reason(message.into(), Code::HostDown.as_str())),
            is_limited: true,
            pools: pools.iter().map(|pool| (*pool).to_owned()).collect(),
            ..Self::default()
        }
    }
}

/// Whether a removal failed for a transient reason: a restore, move or image import in progress.
pub(crate) fn is_temporary(code: Code) -> bool {
    matches!(
        code,
        Code::SnapshotInUse | Code::VolumeMoving | Code::VolumeNotReady
    )
}

pub(crate) fn cancelled(message: String) -> Status {
    Status::Failed(ApiError::new(Code::Cancelled, message).to_reason())
}

/// A failed status with the reason that the step's object has recorded.
pub(crate) fn failed(why: Option<&Reason>) -> Status {
    let unknown = || Reason::from(ApiError::new(Code::Internal, "no reason was recorded"));
    Status::Failed(why.cloned().unwrap_or_else(unknown))
}

pub(crate) fn add_subject(operation: &mut StoredOperation, kind: &str, name: &str) {
    let subject = format!("{kind}/{name}");
    if !operation.subjects.contains(&subject) {
        debug_assert_filterable(&subject);
        operation.subjects.push(subject);
    }
}

/// Adds a VM to the operation's subjects. A team needs access to that VM to see the operation.
pub(crate) fn add_vm(operation: &mut StoredOperation, name: &str, uuid: &str, labels: &[String]) {
    add_subject(operation, "vm", name);
    if operation.vms.iter().all(|vm| vm.uuid != uuid) {
        operation.vms.push(OperationVm {
            name: name.to_owned(),
            uuid: uuid.to_owned(),
            labels: labels.to_vec(),
        });
    }
}

/// Makes `vm` the object of a step.
pub(crate) fn bind_vm(vm: &Vm, operation: &mut StoredOperation, at: usize) {
    let spec = spec_of(vm);
    add_vm(operation, &spec.name, &spec.uuid, &spec.labels);
    operation.steps[at].name.clone_from(&spec.name);
    operation.steps[at].uuid.clone_from(&spec.uuid);
}

/// The step's VM. The UUID check excludes a newer VM with the same name.
pub(crate) fn vm_of<'a>(state: &'a State, step: &StoredStep) -> Option<&'a Vm> {
    state.vm(&step.name).filter(|vm| uuid_of(vm) == step.uuid)
}
