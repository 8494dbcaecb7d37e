//! The steps of backups. `StoredStep.number` is the number of the task, which `crate::backups::tasks` describes.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BackupTask, CommandResponse, DetachDisk, EndBackupTask, StepState, StoredOperation, StoredStep, Vm,
    VmDeviceState, VmDisk,
};
use drover_proto::{ApiError, Code, text};

use super::action::{
    Action, Claim, Layer, OwnVms, ProgressSource, Status, Work, add_subject, add_vm, bind_vm, cancelled,
    vm_of,
};
use crate::backups::problems::store_failure;
use crate::backups::tasks::{host_for, is_passing};
use crate::conflicts::{Intent, is_free};
use crate::levels::FINAL_FAILURES;
use crate::state::backups::{MAINTAIN_STEP, TAKE_STEP, awaits_commit, is_read, job_id, staged};
use crate::state::{State, host_of, occupies, spec_of};

/// A step that runs a backup task.
pub(crate) struct Task {
    name: &'static str,
    title: &'static str,
}

pub(crate) const TAKE: Task = Task {
    name: TAKE_STEP,
    title: "copy the disks to the store",
};
pub(crate) const MAINTAIN: Task = Task {
    name: MAINTAIN_STEP,
    title: "maintain the VM's repository",
};
pub(crate) const READ: Task = Task {
    name: "read-backup",
    title: "copy the disks from the store",
};

fn task_of<'a>(state: &'a State, step: &StoredStep) -> Option<&'a BackupTask> {
    state.backups.tasks.get(&step.number)
}

impl Action for Task {
    fn name(&self) -> &'static str {
        self.name
    }

    fn title(&self, _: &StoredStep) -> String {
        self.title.to_owned()
    }

    fn bind(&self, state: &State, _: &CommandResponse, operation: &mut StoredOperation, at: usize) {
        // The task has the operation's number, which is not assigned yet and will be `last_operation + 1`.
        operation.steps[at].number = state.last_operation + 1;
        let Some(task) = task_of(state, &operation.steps[at]) else {
            return;
        };
        for uuid in [&task.uuid, &task.target] {
            if let Some((name, labels)) = state.backup_owner(uuid) {
                add_vm(operation, name, uuid, labels);
            }
        }
        if !task.restored_vm.is_empty() {
            add_subject(operation, "vm", &task.restored_vm);
        }
        add_subject(operation, "backup-store", &task.store);
        for (_, volume) in staged(task) {
            add_subject(operation, "volume", &volume.name);
        }
    }

    fn examine(&self, state: &State, _: &StoredOperation, step: &StoredStep) -> Status {
        let Some(task) = task_of(state, step) else {
            return Status::Done;
        };
        // If a migration or snapshot has started meanwhile, attaching the disks waits for it to finish.
        let is_ready = || {
            let vm = state.vm_with_uuid(&task.target);
            vm.is_none_or(|vm| is_free(Intent::AwaitDevices, vm))
        };
        match &task.failure {
            Some(why) => Status::Failed(why.clone()),
            None if awaits_commit(task) && is_ready() => Status::Done,
            None => Status::Running,
        }
    }

    fn work(&self, state: &State, step: &StoredStep) -> Work {
        let Some(task) = task_of(state, step).filter(|task| !awaits_commit(task)) else {
            return Work::default();
        };
        if !task.host.is_empty() {
            // A restore's worker waits for a store that is away, without ending its attempt.
            let store = state.backups.store(&task.store).filter(|_| is_read(task));
            let outage = store.and_then(|store| store.failure.as_ref());
            return Work {
                waits_for: outage.map(|why| store_failure(&task.store, why)),
                ..Work::on(&task.host, ProgressSource::BackupJob(job_id(task).to_owned()))
            };
        }
        let obstacle = host_for(state, task).err();
        Work {
            is_limited: obstacle.as_ref().is_some_and(|fault| !is_passing(fault)),
            waits_for: (obstacle.map(|fault| fault.to_reason())).or_else(|| task.interruption.clone()),
            ..Work::default()
        }
    }

    /// Restored data that has been committed belongs to its VM and is not undone.
    fn claim(&self, state: &State, _: &OwnVms, step: &StoredStep) -> Claim {
        task_of(state, step).map_or(Claim::Taken, |_| Claim::Own)
    }

    fn undo(&self, state: &State, step: &StoredStep) -> Option<Kind> {
        let task = task_of(state, step)?;
        // A task without a recorded failure has timed out, so report the reason for its wait.
        let failure = task.failure.clone().or_else(|| self.work(state, step).waits_for);
        Some(Kind::EndBackupTask(EndBackupTask {
            task: task.number,
            failure: failure.filter(|_| step.state() == StepState::Failed),
        }))
    }

    fn layer(&self) -> Layer {
        Layer::Volume
    }
}

/// Assigns the restored volumes to their VM in one log entry. Access and quotas are checked again.
pub(crate) struct Commit;

impl Action for Commit {
    fn name(&self) -> &'static str {
        "commit-backup"
    }

    fn title(&self, _: &StoredStep) -> String {
        "give the disks to the VM".to_owned()
    }

    fn start(&self, _: &State, operation: &StoredOperation) -> Option<Kind> {
        let mut kind = operation.request.as_ref()?.kind.clone()?;
        match &mut kind {
            Kind::RestoreVmBackup(restore) => restore.task = operation.number,
            Kind::AttachVmBackup(attach) => attach.task = operation.number,
            _ => return None,
        }
        Some(kind)
    }

    fn bind(&self, _: &State, _: &CommandResponse, _: &mut StoredOperation, _: usize) {}

    fn layer(&self) -> Layer {
        Layer::Vm
    }
}

/// Like [`Commit`], then waits until the disks are hot-plugged if the VM is running. If the hot-plug fails, they are
/// detached, so that the guest does not get them at its next start.
pub(crate) struct Attach;

/// The VM's disks that the operation has attached, except those that are being detached.
fn copies<'a>(vm: &'a Vm, operation: &'a StoredOperation) -> impl Iterator<Item = &'a VmDisk> {
    let is_copy = move |disk: &VmDisk| operation.subjects.contains(&format!("volume/{}", disk.volume));
    (spec_of(vm).disks.iter()).filter(move |disk| is_copy(disk) && disk.detach_revision == 0)
}

/// The end of a message about a hot-plug that has failed, or may time out.
fn fate_of_copies(state: &State, step: &StoredStep) -> String {
    match state.feature_level >= FINAL_FAILURES {
        true => {
            "after a failure the copies are detached, and stay as volumes until you delete them".to_owned()
        }
        false => format!("{} keeps the copies until you detach them", step.name),
    }
}

impl Action for Attach {
    fn name(&self) -> &'static str {
        "attach-backup"
    }

    fn title(&self, _: &StoredStep) -> String {
        "attach the disks to the VM".to_owned()
    }

    fn start(&self, state: &State, operation: &StoredOperation) -> Option<Kind> {
        Commit.start(state, operation)
    }

    fn bind(&self, _: &State, response: &CommandResponse, operation: &mut StoredOperation, at: usize) {
        let Some(vm) = &response.vm else { return };
        bind_vm(vm, operation, at);
        // Refresh the subjects, because a restored copy is renamed if a user has taken its planned name meanwhile.
        operation
            .subjects
            .retain(|subject| !subject.starts_with("volume/"));
        for volume in response.answers.iter().flat_map(|answer| &answer.volume) {
            add_subject(operation, "volume", &volume.name);
        }
    }

    fn examine(&self, state: &State, operation: &StoredOperation, step: &StoredStep) -> Status {
        let Some(vm) = vm_of(state, step).filter(|vm| !vm.deleting) else {
            return cancelled(format!("{} was deleted", step.name));
        };
        let awaited = copies(vm, operation).filter(|_| occupies(vm));
        let mut status = Status::Done;
        for disk in awaited {
            let mut devices = vm.devices.iter().flat_map(|devices| &devices.devices);
            let device = devices.find(|device| device.volume == disk.volume);
            match device.map(|device| (device.state(), &device.reason)) {
                Some((VmDeviceState::Attached, _)) => {}
                Some((VmDeviceState::Failed, Some(why))) => {
                    let message = text![
                        format!("the hot-plug of volume {} has failed: ", disk.volume),
                        why,
                        format!("; {}", fate_of_copies(state, step))
                    ];
                    return Status::Failed(message.into_reason(&why.code));
                }
                _ => status = Status::Committed,
            }
        }
        status
    }

    fn work(&self, state: &State, step: &StoredStep) -> Work {
        let Some(vm) = vm_of(state, step) else {
            return Work::default();
        };
        let message = format!(
            "the hot-plug on {} is pending; {}",
            host_of(vm),
            fate_of_copies(state, step)
        );
        Work {
            host: host_of(vm).to_owned(),
            waits_for: Some(ApiError::new(Code::DeviceBusy, message).to_reason()),
            is_limited: true,
            ..Work::default()
        }
    }

    fn undo_all(&self, state: &State, operation: &StoredOperation, step: &StoredStep) -> Vec<Kind> {
        let vm = vm_of(state, step).filter(|vm| !vm.deleting && state.feature_level >= FINAL_FAILURES);
        let detach = |disk: &VmDisk| {
            Kind::DetachDisk(DetachDisk {
                vm: step.name.clone(),
                volume: disk.volume.clone(),
            })
        };
        vm.into_iter()
            .flat_map(|vm| copies(vm, operation))
            .map(detach)
            .collect()
    }

    fn layer(&self) -> Layer {
        Layer::Vm
    }
}
