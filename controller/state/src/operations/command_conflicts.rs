//! Declares the preconditions of each command while operations, drains and cluster shutdowns are in progress.
//!
//! A command is refused with the operation's ID, waits, or still has its effect when the operation has ended. `apply`
//! checks each `Need` before it calls the handler. The handler uses `conflicts` to check for busy VMs and volumes.

use std::collections::BTreeSet;

use drover_proto::text::Text;
use drover_proto::v1::command::Kind as K;
use drover_proto::v1::{Command, RestoreVmBackup, StoredOperation, UpdateVmRequest};
use drover_proto::{ApiError, Code, text};

use super::kinds::{SNAPSHOT_DELETION, SNAPSHOT_MOVE};
use super::table::{id_of, is_background};
use crate::backups::saved::source_uuid;
use crate::conflicts::{
    being_restored, check_name_not_restored, check_not_being_copied, check_not_being_restored,
};
use crate::fields::listed;
use crate::hosts::cluster_shutdown::check_not_shut_down;
use crate::levels::ALL_CONFLICTS;
use crate::state::backups::TaskBy;
use crate::state::{State, spec_of};
use crate::storage::disk_snapshots::written_volumes;

#[derive(Clone, Copy)]
enum Need<'a> {
    /// The cluster is not shut down.
    ClusterOn,
    /// Only the handler checks the VM. The IDs of the VM's operations are added to the handler's error.
    Vm(&'a str),
    /// No restore is about to replace the VM's disks and hardware.
    Guest(&'a str),
    /// No snapshot or clone still reads the VM's disks.
    Overwrite(&'a str),
    /// No restore is about to replace the volume's content.
    Volume(&'a str),
    /// No snapshot or clone still reads the volume.
    Resize(&'a str),
    /// No restore is creating a VM of this name. The first value is the request's field.
    NewName(&'static str, &'a str),
    /// No operation copies data from or into the pool.
    Pool(&'a str),
    /// No operation needs the host, unless the host is lost.
    Host(&'a str),
    /// The host's drain has no operation to wait for.
    DrainedHost(&'a str),
}

/// The preconditions of a command. The match has no default arm, so a new command does not compile without a row.
#[rustfmt::skip]
fn needs<'a>(state: &'a State, command: &'a K) -> Vec<Need<'a>> {
    use Need::{ClusterOn, DrainedHost, Guest, Host, NewName, Overwrite, Pool, Resize, Vm, Volume};
    match command {
        K::CreateVm(of) => vec![NewName("spec.name", of.spec.as_ref().map_or("", |spec| &spec.name))],
        K::RenameVm(of) => vec![Vm(&of.name), NewName("new_name", &of.new_name)],
        K::StartVm(of) => vec![Vm(&of.name)],
        K::RestartVm(of) => vec![ClusterOn, Vm(&of.name)],
        K::SendNmi(of) => vec![Vm(&of.name)],
        K::PlanMigration(of) => vec![Vm(&of.vm)],
        K::AddPortForward(of) => vec![Vm(of.forward.as_ref().map_or("", |forward| &forward.vm))],
        K::UpdateVm(of) if outlasts_restore(of) => vec![Vm(&of.vm)],
        K::UpdateVm(of) => vec![Guest(&of.vm)],
        K::ChangeVm(of) if of.vcpus == 0 && of.memory_mib == 0 => vec![Vm(&of.vm)],
        K::ChangeVm(of) => vec![Guest(&of.vm)],
        K::SetVmMemory(of) => vec![Guest(&of.vm)],
        K::AttachNic(of) => vec![Guest(&of.vm)],
        K::DetachNic(of) => vec![Guest(&of.vm)],
        K::SetNic(of) => vec![Guest(&of.vm)],
        K::AttachDisk(of) => vec![Guest(&of.vm), Volume(of.disk.as_ref().map_or("", |disk| &disk.volume))],
        K::DetachDisk(of) => vec![Guest(&of.vm), Volume(&of.volume)],
        K::MoveVm(of) => vec![Guest(&of.vm)],
        K::GatherVolumes(of) => vec![Guest(&of.vm)],
        K::CreateSnapshot(of) => vec![ClusterOn, Guest(&of.vm)],
        K::DeleteSnapshot(of) => vec![Vm(&of.vm)],
        K::MoveSnapshot(of) => vec![Vm(&of.vm)],
        K::CloneVm(of) => vec![Guest(&of.vm), NewName("clone", &of.clone)],
        K::RestoreVm(of) if of.clone.is_empty() => vec![Guest(&of.vm), Overwrite(&of.vm)],
        K::RestoreVm(of) => vec![Vm(&of.vm), NewName("clone", &of.clone)],
        K::RestoreVmBackup(of) => Vec::from_iter(replaced_vm(state, of).map(Overwrite)),
        K::AttachVmBackup(of) => vec![Guest(of.asked.as_ref().map_or("", |asked| &asked.to))],
        K::ResizeVolume(of) => vec![Volume(&of.name), Resize(&of.name)],
        K::MoveVolume(of) => vec![Volume(&of.name)],
        K::RenameVolume(of) => vec![Volume(&of.name)],
        K::SetVolumeProtection(of) => vec![Volume(&of.name)],
        K::DeleteVolume(of) => vec![Volume(&of.name)],
        K::AdoptVolume(of) => vec![Volume(&of.name)],
        K::DrainData(of) => Vec::from_iter(of.subject.strip_prefix("volume/").map(Volume)),
        K::RemovePool(of) => vec![Pool(&of.name)],
        K::RemoveHost(of) if !of.abandon_data && !of.keep_record => vec![Host(&of.name)],
        K::EndDrain(of) if of.reason.is_none() => vec![DrainedHost(&of.host)],
        K::FailOverVm(of) if !of.host.is_empty() => vec![ClusterOn],
        K::PlaceVm(_) | K::DrainHost(_) | K::StartMaintenance(_) | K::AdvanceMaintenance(_) => vec![ClusterOn],
        // These commands are always allowed. An operation that they interrupt ends with a reason.
        K::StopVm(_) | K::ShutdownVm(_) | K::DeleteVm(_) | K::RemoveHost(_) | K::FenceHost(_) | K::ConfirmHostOff(_)
        | K::AbortDrain(_) | K::AbortMigration(_) | K::CancelVolumeMove(_) | K::CancelOperation(_)
        | K::EndOperation(_)
        | K::WithdrawPublication(_)
        // These commands queue work that waits for other operations.
        | K::ShutdownCluster(_) | K::CreateVmBackup(_) | K::DeleteVmBackup(_) | K::VerifyVmBackups(_)
        | K::PruneVmBackups(_) | K::ProtectVmBackup(_)
        // The handlers of these commands refuse an object that is in use.
        | K::DeleteNetwork(_) | K::RemoveBackupStore(_) | K::BeginOperation(_) | K::RestoreCluster(_)
        | K::RestoreFromTrash(_)
        // No operation undoes these changes.
        | K::Publish(_) | K::EmptyTrash(_) | K::TrimTrash(_)
        | K::ReleaseHost(_) | K::CordonHost(_) | K::UncordonHost(_) | K::RestoreHost(_) | K::SetHostLabels(_)
        | K::SetPolicy(_) | K::AddController(_) | K::ForgetController(_) | K::EndRecovery(_) | K::SetAuthority(_)
        | K::RevokeCertificates(_) | K::RevokeController(_) | K::SetHostBmc(_) | K::SetHostBandwidth(_)
        | K::SetNetwork(_) | K::CreateUser(_) | K::ChangeUser(_) | K::DeleteUser(_) | K::SetQuota(_)
        | K::DeleteQuota(_) | K::CreateToken(_) | K::RevokeToken(_) | K::CreateJoinToken(_) | K::UpdateSettings(_)
        | K::SetNotifyTarget(_) | K::RemoveNotifyTarget(_) | K::SetSilence(_) | K::DeleteSilences(_)
        | K::StartCluster(_) | K::SetVmAvailability(_) | K::RequestPostCopy(_) | K::AddPool(_) | K::CreateVolume(_)
        | K::CreateNetwork(_) | K::AddBackupStore(_) | K::SetBackupPolicy(_) | K::DeleteBackupPolicy(_)
        | K::CreateFirewallPolicy(_) | K::SetFirewallPolicy(_) | K::DeleteFirewallPolicy(_) | K::RemovePortForward(_)
        | K::SetHostBridges(_) | K::SetVolumeBackup(_) | K::JoinCeph(_) | K::RemoveCephDisk(_)
        | K::PauseMaintenance(_) | K::ResumeMaintenance(_) | K::AbortMaintenance(_) | K::SetMaintenanceSchedule(_)
        | K::ReportMaintenanceCommand(_)
        // Reports of hosts and steps of the leader, which advance the operations.
        | K::InitCluster(_) | K::RegisterHost(_) | K::UpdateHost(_) | K::HostDown(_) | K::HostUp(_)
        | K::NoteUnreachable(_) | K::RaiseFeatureLevel(_) | K::Batch(_) | K::NoteDrain(_) | K::NoteDataObstacle(_)
        | K::StopLeasedVms(_) | K::AdmitController(_) | K::AdoptHost(_) | K::EndSwitchOff(_) | K::OrderSwitchOff(_)
        | K::EndSwitchOn(_) | K::NoteBmcCheck(_) | K::NoteOutage(_) | K::NoteStrandedVm(_) | K::EvacuateVm(_)
        | K::BeginGracePeriod(_) | K::EndGracePeriod(_) | K::NoteControllers(_) | K::UseJoinToken(_)
        | K::NoteAction(_) | K::SetClock(_) | K::EndLeaseChange(_) | K::SetWitnesses(_) | K::OfferTerms(_)
        | K::ConfirmTerms(_) | K::AdvanceShutdown(_) | K::NoteHostProblem(_) | K::NotePoolSpace(_)
        | K::NoteHostLink(_) | K::NoteControllerLink(_) | K::CancelStart(_) | K::VmPending(_) | K::ReportVm(_)
        | K::AdvanceMigration(_) | K::CommitHandover(_) | K::FinishMigration(_) | K::ForceOffVm(_)
        | K::EndSnapshotMove(_) | K::ReportSnapshot(_) | K::BeginRestore(_) | K::ReportVolume(_)
        | K::ExpireOperation(_) | K::RecordImage(_) | K::ReportImageRemoval(_) | K::NoteClusterBackup(_)
        | K::AdvanceBackupPolicy(_) | K::ScheduleBackup(_) | K::StartBackupTask(_) | K::ReportBackupJob(_)
        | K::EndBackupTask(_) | K::EndDrain(_) | K::FailOverVm(_) | K::ExpireRuns(_) | K::NoteBackupStore(_)
        | K::AnnounceBackupProblems(_) | K::NoteCeph(_) | K::AdvanceCephGate(_) | K::RecordNotice(_)
        | K::RecordDelivery(_) | K::ReportUpdates(_)
        => Vec::new(),
    }
}

/// Whether the request changes only settings that an in-place restore keeps. New fields count as overwritten by restores.
fn outlasts_restore(asked: &UpdateVmRequest) -> bool {
    let mut rest = asked.clone();
    (rest.request_id, rest.vm, rest.set_labels, rest.remove_labels) = Default::default();
    (rest.host, rest.rules, rest.clear_rules, rest.migration_policy) = Default::default();
    (rest.restart, rest.priority, rest.autostart, rest.note) = Default::default();
    (rest.boot_order, rest.boot_once, rest.io_limits) = Default::default();
    rest == UpdateVmRequest::default()
}

/// The VM that the command asks to restore in place. `None` for the commit of a restore.
fn replaced_vm<'a>(state: &'a State, restore: &RestoreVmBackup) -> Option<&'a str> {
    let vm = state.vm_with_uuid(source_uuid(restore.source.as_ref()))?;
    (restore.task == 0 && restore.asked.as_ref()?.new_name.is_empty()).then_some(&spec_of(vm).name)
}

/// Refuses a command whose needs are not met.
pub(crate) fn check_command(state: &State, command: &K) -> Result<(), ApiError> {
    needs(state, command).into_iter().try_for_each(|need| match need {
        Need::ClusterOn => check_not_shut_down(state),
        _ if state.feature_level < ALL_CONFLICTS || state.active_operations() == 0 => Ok(()),
        Need::Guest(name) => (state.vm(name)).map_or(Ok(()), |vm| check_not_being_restored(state, "vm", vm)),
        Need::Overwrite(name) => (state.vm(name).into_iter())
            .flat_map(|vm| written_volumes(state, vm))
            .try_for_each(|volume| check_not_being_copied(state, "vm", volume)),
        Need::Volume(name) => {
            let mut tasks = state.backups.tasks.find(TaskBy::Volume, name);
            let task = tasks.find(|task| task.replaced.iter().any(|volume| volume.name == name));
            task.map_or(Ok(()), |task| {
                Err(being_restored(&format!("volume {name}"), task).field("name"))
            })
        }
        Need::Resize(name) => {
            (state.volume(name)).map_or(Ok(()), |volume| check_not_being_copied(state, "name", volume))
        }
        Need::NewName(field, name) if state.vm(name).is_none() => check_name_not_restored(state, field, name),
        Need::Pool(name) => state.check_pool_idle(name),
        Need::Host(name) if state.host_is_reachable(name) => state.check_host_idle(name),
        Need::DrainedHost(name) => state.check_drain_may_end(name),
        Need::Vm(_) | Need::NewName(..) | Need::Host(_) => Ok(()),
    })
}

/// The subjects whose operations can conflict with a `Need`: a VM and its volumes, or a volume and the VM that writes it.
fn subjects(state: &State, need: Need<'_>) -> Vec<String> {
    match need {
        Need::Vm(name) | Need::Guest(name) | Need::Overwrite(name) => {
            let disks = state.vm(name).into_iter().flat_map(|vm| &spec_of(vm).disks);
            let volumes = disks.map(|disk| format!("volume/{}", disk.volume));
            volumes.chain([format!("vm/{name}")]).collect()
        }
        Need::Volume(name) => {
            let first = state.vms_with_volume(name).take(1);
            let writer = first.filter(|vm| written_volumes(state, vm).any(|volume| volume.name == name));
            let writer = writer.map(|vm| format!("vm/{}", spec_of(vm).name));
            writer.chain([format!("volume/{name}")]).collect()
        }
        _ => Vec::new(),
    }
}

/// The errors that an operation on the command's objects can cause.
const BUSY: [Code; 11] = [
    Code::DeviceBusy,
    Code::MigrationActive,
    Code::RestoreActive,
    Code::SnapshotActive,
    Code::SnapshotInUse,
    Code::SnapshotNotReady,
    Code::VmState,
    Code::VolumeChanged,
    Code::VolumeInUse,
    Code::VolumeMoving,
    Code::VolumeNotReady,
];

/// Whether the operation can cause a refusal with `code`. Moving or deleting a snapshot does not keep its VM busy.
fn can_cause(operation: &StoredOperation, code: Code) -> bool {
    use Code::{SnapshotActive, SnapshotInUse, SnapshotNotReady, VolumeInUse};
    if [SNAPSHOT_DELETION.name, SNAPSHOT_MOVE.name].contains(&operation.kind.as_str()) {
        return [SnapshotActive, SnapshotInUse, SnapshotNotReady, VolumeInUse].contains(&code);
    }
    !is_background(operation)
}

/// Adds the IDs of the operations on the command's objects to its refusal, unless the refusal names them already.
pub(crate) fn with_operation_ids(state: &State, command: &Command, fault: ApiError) -> ApiError {
    if !BUSY.contains(&fault.code) {
        return fault;
    }
    let needs = command.kind.iter().flat_map(|kind| needs(state, kind));
    let subjects: Vec<String> = needs.flat_map(|need| subjects(state, need)).collect();
    let operations = subjects.iter().flat_map(|subject| state.operations_on(subject));
    let mut ids: BTreeSet<String> = operations
        .filter(|found| can_cause(found, fault.code))
        .map(id_of)
        .collect();
    let message = Text::from(&fault);
    ids.retain(|id| *id != command.operation && !message.full().contains(&format!("operation {id} ")));
    if ids.is_empty() {
        return fault;
    }
    let ids = listed(&Vec::from_iter(ids));
    ApiError::typed(fault.code, text![message, " (in progress: operation ", ids, ")"]).field(fault.field)
}
