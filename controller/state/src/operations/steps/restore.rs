//! Starting a VM from a snapshot. `StoredStep.number` is the restore's number.
//!
//! The commit point is `BeginRestore`: from then on the guest may have run, so its disks stay, and a VM that fails is only
//! stopped. A restore without memory starts no VM; its commit point is the report of its job.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CloneVmRequest, CommandResponse, DeleteVm, Reason, RestoreVm, StopVm, StoredOperation, StoredStep, Vm,
    VmState, backup_job,
};
use drover_proto::{Code, text};

use super::action::{
    Action, Layer, ProgressSource, Status, Work, add_subject, bind_vm, cancelled, failed, vm_of,
};
use super::snapshots::add_snapshot;
use crate::conflicts::backup_restore_of;
use crate::levels::FINAL_FAILURES;
use crate::state::backups::work_of;
use crate::state::{State, host_of, occupies, spec_of};
use crate::storage::disk_snapshots::{disk_restore_of, restore_host};
use crate::storage::restore_advice::with_disks_only_advice;
use crate::storage::snapshot_moves::can_restore_from;
use crate::vms::checks::has_reason;

pub(crate) struct Restore;

impl Action for Restore {
    fn name(&self) -> &'static str {
        "restore"
    }

    fn title(&self, step: &StoredStep) -> String {
        match step.name.as_str() {
            "" if step.disks_only => "copy the disks of the clone from the snapshot".to_owned(),
            vm if step.disks_only => format!("copy the disks of {vm} from the snapshot"),
            "" => "start the clone from the snapshot".to_owned(),
            vm => format!("start {vm} from the snapshot"),
        }
    }

    fn start(&self, _: &State, operation: &StoredOperation) -> Option<Kind> {
        Some(as_clone(
            clone_request(operation)?,
            &operation.steps.first()?.name,
        ))
    }

    fn bind(&self, state: &State, response: &CommandResponse, operation: &mut StoredOperation, at: usize) {
        let Some(vm) = &response.vm else { return };
        let Some((restore, snapshot)) = state.restore_source(vm) else {
            return;
        };
        add_snapshot(state, snapshot, operation);
        bind_vm(vm, operation, at);
        operation.steps[at].number = restore.number;
        operation.steps[at].disks_only = restore.disks_only;
        for disk in spec_of(vm).disks.iter().filter(|disk| !disk.read_only) {
            add_subject(operation, "volume", &disk.volume);
        }
    }

    fn examine(&self, state: &State, operation: &StoredOperation, step: &StoredStep) -> Status {
        let name = &step.name;
        let Some(vm) = vm_of(state, step).filter(|vm| !vm.deleting) else {
            return cancelled(format!("{name} was deleted"));
        };
        if vm.restored == step.number {
            return match vm.state() {
                VmState::Failed => failed_after_commit(state, vm),
                VmState::Starting | VmState::Unknown => Status::Committed,
                _ => Status::Done,
            };
        }
        if step.committed {
            // The guest has rebooted or failed over.
            return Status::Done;
        }
        if !vm.desired_running && !step.disks_only {
            return cancelled(format!("{name} was stopped"));
        }
        if !is_pending(vm, step) {
            return cancelled(match vm.restore {
                None if step.disks_only => format!("{name} was stopped"),
                _ => format!("another restore of {name} has replaced this one"),
            });
        }
        if let Some(restore) = disk_restore_of(vm) {
            return (restore.failure.as_ref()).map_or(Status::Running, |why| failed(Some(why)));
        }
        if let Some(why) = failure_of_needed_move(state, step) {
            return failed(Some(why));
        }
        let waits_for_host = clone_request(operation).is_none_or(|request| request.waits_for_host);
        match vm.state() {
            VmState::Failed if clone_request(operation).is_none() => {
                failed(advised_reason(state, vm).as_ref())
            }
            VmState::Failed => failed(vm.reason.as_ref()),
            VmState::Pending if !waits_for_host && has_reason(vm, Code::NoHostFits) => {
                failed(vm.reason.as_ref())
            }
            _ => Status::Running,
        }
    }

    fn work(&self, state: &State, step: &StoredStep) -> Work {
        let Some(vm) = vm_of(state, step) else {
            return Work::default();
        };
        if disk_restore_of(vm).is_some() {
            return match restore_host(state, vm) {
                Ok(Some(host)) => Work::on(host, ProgressSource::Content(step.number)),
                Ok(None) => Work::default(),
                Err(fault) => Work::without_host(&fault, &[]),
            };
        }
        if vm.state() == VmState::Unknown {
            let sequel = match vm.restored == step.number {
                true => "; the disks are restored already, and the guest may be running",
                false => "",
            };
            return Work::without_host(format!("host {} is down{sequel}", host_of(vm)), &[]);
        }
        if occupies(vm) {
            return Work::on(host_of(vm), ProgressSource::Content(step.number));
        }
        match state
            .restore_source(vm)
            .map(|(_, snapshot)| snapshot.pool.as_str())
        {
            Some(pool) if state.removal_host(pool, "").is_none() => {
                let message = format!("no host that is up has pool {pool}, which contains the snapshot");
                Work::without_host(message, &[pool])
            }
            _ => Work {
                waits_for: advised_reason(state, vm),
                ..Work::default()
            },
        }
    }

    fn undo(&self, state: &State, step: &StoredStep) -> Option<Kind> {
        let (vm, name) = (vm_of(state, step)?, step.name.clone());
        if !is_pending(vm, step) {
            // Otherwise the restart policy would start the VM of a failed operation.
            let has_failed = vm.restored == step.number && vm.state() == VmState::Failed;
            let stops = has_failed && state.feature_level >= FINAL_FAILURES;
            return stops.then_some(Kind::StopVm(StopVm { name }));
        }
        Some(match vm.restore.as_ref()?.clone {
            // Deleting the VM also deletes its volumes.
            true => Kind::DeleteVm(DeleteVm { name, purge: true }),
            false => Kind::StopVm(StopVm { name }),
        })
    }

    /// `apply::storage::disk_snapshots` withdraws a failed restore without memory.
    fn must_be_undone(&self, state: &State, step: &StoredStep) -> bool {
        state.feature_level >= FINAL_FAILURES && !step.disks_only || is_stranded(state, step)
    }

    fn is_undone(&self, state: &State, step: &StoredStep) -> bool {
        vm_of(state, step)
            .is_none_or(|vm| !is_pending(vm, step) || !vm.deleting && vm.state() != VmState::Stopping)
    }

    fn layer(&self) -> Layer {
        Layer::Vm
    }
}

/// The command that creates the clone from its temporary snapshot.
pub(crate) fn as_clone(request: &CloneVmRequest, snapshot: &str) -> Kind {
    Kind::RestoreVm(RestoreVm {
        vm: request.vm.clone(),
        snapshot: snapshot.to_owned(),
        clone: request.clone.clone(),
        new_addresses: true,
        pool: request.pool.clone(),
        copy_options: request.copy_options.clone(),
        disks_only: false,
    })
}

pub(crate) fn clone_request(operation: &StoredOperation) -> Option<&CloneVmRequest> {
    match operation.request.as_ref()?.kind.as_ref()? {
        Kind::CloneVm(request) => Some(request),
        _ => None,
    }
}

/// The status of a restore whose VM has failed after its disks were replaced.
fn failed_after_commit(state: &State, vm: &Vm) -> Status {
    match &vm.reason {
        Some(why) if state.feature_level >= FINAL_FAILURES => {
            let name = &spec_of(vm).name;
            let sequel = format!("; {name} is stopped, and has the disks of the snapshot already");
            Status::Failed(text![why, sequel].into_reason(&why.code))
        }
        why => failed(why.as_ref()),
    }
}

fn advised_reason(state: &State, vm: &Vm) -> Option<Reason> {
    (vm.reason.clone()).map(|why| with_disks_only_advice(state, why))
}

/// Whether the VM would wait forever, because the move of its snapshot has failed.
pub(super) fn is_stranded(state: &State, step: &StoredStep) -> bool {
    failure_of_needed_move(state, step).is_some()
}

/// The failure of a snapshot move that the waiting VM needs in order to start, whoever requested the move.
fn failure_of_needed_move<'a>(state: &'a State, step: &StoredStep) -> Option<&'a Reason> {
    let vm = vm_of(state, step).filter(|vm| is_pending(vm, step))?;
    let (_, snapshot) = state.restore_source(vm)?;
    let why = snapshot.move_failure.as_ref()?;
    let waits = vm.desired_running && !step.disks_only && !occupies(vm);
    (waits && !can_restore_from(state, vm, &snapshot.pool)).then_some(why)
}

fn is_pending(vm: &Vm, step: &StoredStep) -> bool {
    vm.restore
        .as_ref()
        .is_some_and(|restore| restore.number == step.number)
}

impl State {
    /// The ID of the backup that is replacing the VM's disks; empty if there is none.
    pub fn restoring_backup(&self, vm: &Vm) -> String {
        match backup_restore_of(self, vm).map(work_of) {
            Some(backup_job::Work::Read(read)) => read.backup.clone(),
            _ => String::new(),
        }
    }

    /// The ID of the operation that restores the VM; empty if there is none.
    pub fn operation_of_vm(&self, vm: &Vm) -> String {
        if let Some(task) = backup_restore_of(self, vm) {
            return format!("o{}", task.number);
        }
        let number = vm.restore.as_ref().map_or(vm.restored, |restore| restore.number);
        if number == 0 {
            return String::new();
        }
        let subject = format!("vm/{}", spec_of(vm).name);
        self.operation_with(&subject, |step| {
            step.action == Restore.name() && step.number == number
        })
    }
}
