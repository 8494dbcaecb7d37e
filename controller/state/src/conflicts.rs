//! The conflict table: whether a VM or a volume is too busy for a change.
//!
//! The activities are read from the objects, not from stored operations, so the table holds at every feature level. Its
//! decisions are part of the replicated state: changing a row, or the order within one, needs a new level.
//! `operations::command_conflicts` adds the conflicts with operations that the records of VMs and volumes do not show.

use drover_proto::v1::{BackupTask, Snapshot, Vm, VmDevice, VmDeviceState, VmDisk, VmState, Volume};
use drover_proto::{ApiError, Code, text};

use crate::reasons::vm_name;
use crate::state::backups::{MAINTAIN_STEP, TAKE_STEP, TaskBy};
use crate::state::index::{By, READS_VOLUMES_TASK};
use crate::state::{State, spec_of};
use crate::vms::restore_waits::check_runs_nowhere_else;
use crate::vms::uuid::uuid_of;

/// An activity in progress on a VM or a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    Deletion,
    Migration,
    Snapshot,
    Restore,
    /// A device is being attached or detached.
    DeviceChange,
    /// An image import into the volume is in progress or has failed.
    Import,
    Move,
    /// The VM may run on a machine that a restored cluster does not control.
    UnknownRun,
}

/// A requested action, to be checked against the activities in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intent<'a> {
    /// Starting or shutting down a VM, or changing its settings.
    Change,
    ChangeDevices,
    /// Changing the named settings, which take effect only in the next run.
    ChangeNextRun(&'a str),
    /// Replacing a VM's lost UEFI variables with new ones.
    ReplaceVariables,
    /// Changing the memory target of a VM whose specification a restore has replaced.
    ChangeRestoredMemory,
    Restart,
    Migrate,
    /// Choosing a VM for a drain or an evacuation. The preflight of its migration follows.
    Relocate,
    Snapshot,
    /// Taking a snapshot of a stopped VM.
    SnapshotStopped,
    /// Recording the devices of a running VM in its snapshot.
    SnapshotDevices,
    /// Reading the disks for a backup.
    BackUp,
    /// Attaching disks once a migration or snapshot in progress has finished.
    AwaitDevices,
    /// Moving a snapshot to another pool.
    MoveSnapshot,
    /// Restoring a clone in place.
    RestoreClone,
    /// Resizing the named volume. Checked for each VM that uses it.
    ResizeShared(&'a str),
    /// Resizing a volume. Checked only for the volume's first VM, because no other VM can be a writer.
    ResizeWritten,
    /// Moving one of the VM's volumes without migrating the VM.
    MoveDisk,
    /// Moving a stopped VM to another host.
    MoveVm,
    /// Moving a disk as part of a migration.
    MigrateDisk,
    /// Exporting a volume that the VM writes to. The volumes of a new clone have no files until its restore has begun.
    ExportDisk,
    /// Attaching, exporting, resizing or moving a volume.
    UseVolume,
    /// Detaching or deleting a volume, or moving it as part of a migration.
    ReleaseVolume,
    /// Protecting a VM, or a volume that it writes to.
    Protect,
    /// Renaming a VM or a volume, or changing a volume's data. Also checked for each VM that uses the volume.
    Rename,
}

impl Intent<'_> {
    /// The activities that conflict with this intent. The first one found determines the error.
    fn conflicts(self) -> &'static [Activity] {
        use Activity::{Deletion, DeviceChange, Import, Migration, Move, Restore, Snapshot, UnknownRun};
        match self {
            Self::Change => &[Deletion],
            Self::Protect => &[Deletion, Restore],
            Self::ChangeDevices => &[Deletion, Migration, Snapshot, Restore],
            Self::Restart | Self::MoveVm => &[Deletion, Restore, UnknownRun],
            Self::Migrate | Self::Snapshot => &[Migration, Snapshot, UnknownRun],
            Self::BackUp => &[Migration, Snapshot, Restore, UnknownRun],
            Self::AwaitDevices => &[Migration, Snapshot],
            Self::MoveSnapshot => &[Move],
            Self::Relocate | Self::ResizeShared(_) => &[Migration],
            Self::ResizeWritten => &[Snapshot, Restore, UnknownRun],
            Self::ChangeRestoredMemory
            | Self::ChangeNextRun(_)
            | Self::ReplaceVariables
            | Self::RestoreClone
            | Self::ExportDisk => &[Restore],
            Self::SnapshotStopped | Self::MoveDisk => &[Restore, UnknownRun],
            Self::SnapshotDevices | Self::MigrateDisk => &[DeviceChange],
            Self::UseVolume => &[Import, Move],
            Self::ReleaseVolume => &[Move],
            Self::Rename => &[Deletion, Migration, Snapshot, Restore, Import, Move, UnknownRun],
        }
    }
}

/// An object that can be busy.
pub(crate) trait Busy {
    /// Refuses `intent` if the object has this activity.
    fn check_without(&self, activity: Activity, intent: Intent<'_>, field: &str) -> Result<(), ApiError>;
}

/// Each activity of the object that prevents `intent`, with an error that names `field`.
pub(crate) fn conflicts(intent: Intent<'_>, field: &str, object: &impl Busy) -> Vec<(Activity, ApiError)> {
    let refusal =
        |activity: &Activity| Some((*activity, object.check_without(*activity, intent, field).err()?));
    intent.conflicts().iter().filter_map(refusal).collect()
}

/// Refuses `intent` if the object is busy.
pub(crate) fn check_free(intent: Intent<'_>, field: &str, object: &impl Busy) -> Result<(), ApiError> {
    let mut activities = intent.conflicts().iter();
    activities.try_for_each(|activity| object.check_without(*activity, intent, field))
}

pub(crate) fn is_free(intent: Intent<'_>, object: &impl Busy) -> bool {
    check_free(intent, "", object).is_ok()
}

/// Refuses an object that an active operation works on, because its steps refer to it by name.
pub(crate) fn check_no_operation(state: &State, code: Code, subject: &str) -> Result<(), ApiError> {
    let id = state.operation_with(subject, |step| {
        ![TAKE_STEP, MAINTAIN_STEP].contains(&step.action.as_str())
    });
    if id.is_empty() {
        return Ok(());
    }
    let message = format!("operation {id} works on {subject}; wait until it has ended, or cancel it");
    Err(ApiError::new(code, message).field("name"))
}

/// Rejects a stopped VM's volume while a snapshot or clone is still copying it, because a change would make the copy
/// fail. Such copies do not appear in the VM's record.
pub(crate) fn check_not_being_copied(state: &State, field: &str, volume: &Volume) -> Result<(), ApiError> {
    let mut readers = state.snapshots.find(By::Task, READS_VOLUMES_TASK);
    if !readers.any(|snapshot| snapshot.saved_volumes().any(|(_, then)| then.name == volume.name)) {
        return Ok(());
    }
    let message = format!(
        "volume {} is being copied for a snapshot or a clone; wait until this is complete, or cancel its operation",
        volume.name
    );
    Err(ApiError::new(Code::SnapshotActive, message).field(field))
}

/// The task that restores the VM in place from a backup.
pub(crate) fn backup_restore_of<'a>(state: &'a State, vm: &Vm) -> Option<&'a BackupTask> {
    if state.backups.tasks.is_empty() {
        return None;
    }
    let mut restores = state.backups.tasks.find(TaskBy::Restores, &spec_of(vm).name);
    restores.find(|task| task.target == uuid_of(vm))
}

/// Refuses a VM whose disks are being restored from a backup.
pub(crate) fn check_not_being_restored(state: &State, field: &str, vm: &Vm) -> Result<(), ApiError> {
    backup_restore_of(state, vm).map_or(Ok(()), |task| {
        Err(being_restored(&spec_of(vm).name, task).field(field))
    })
}

pub(crate) fn being_restored(object: &str, task: &BackupTask) -> ApiError {
    let message = format!(
        "{object} is being restored from a backup; wait until operation o{} has ended, or cancel it",
        task.number
    );
    ApiError::new(Code::RestoreActive, message)
}

/// Refuses the name of a VM that a restore from a backup creates or replaces.
pub(crate) fn check_name_not_restored(state: &State, field: &str, name: &str) -> Result<(), ApiError> {
    let Some(task) = state.backups.tasks.find(TaskBy::Restores, name).next() else {
        return Ok(());
    };
    let message = format!(
        "operation o{} is restoring {name}; wait for it, or cancel it",
        task.number
    );
    Err(ApiError::new(Code::OperationConflict, message).field(field))
}

/// Whether a drain may choose the VM for its next migration.
pub fn can_relocate(vm: &Vm) -> bool {
    is_free(Intent::Relocate, vm)
}

impl Busy for Vm {
    fn check_without(&self, activity: Activity, intent: Intent<'_>, field: &str) -> Result<(), ApiError> {
        match activity {
            Activity::Deletion => check_not_deleting(field, self),
            Activity::Migration => check_no_migration(intent, field, self),
            Activity::Snapshot => check_no_snapshot(field, self),
            Activity::Restore => check_not_restoring(intent, field, self),
            Activity::DeviceChange => check_no_device_change(field, self),
            Activity::UnknownRun => check_runs_nowhere_else(field, self),
            Activity::Import | Activity::Move => Ok(()),
        }
    }
}

impl Busy for Volume {
    fn check_without(&self, activity: Activity, _: Intent<'_>, field: &str) -> Result<(), ApiError> {
        match activity {
            Activity::Import => check_filled(field, self),
            Activity::Move => check_not_moving(field, self),
            _ => Ok(()),
        }
    }
}

impl Busy for Snapshot {
    fn check_without(&self, activity: Activity, _: Intent<'_>, field: &str) -> Result<(), ApiError> {
        let Some(moving) = self.moving.as_ref().filter(|_| activity == Activity::Move) else {
            return Ok(());
        };
        let message = format!(
            "snapshot {} is being moved to pool {}; wait until this is complete, or cancel its operation",
            self.name, moving.pool
        );
        Err(ApiError::new(Code::SnapshotInUse, message).field(field))
    }
}

/// A volume as the disk of a VM.
pub(crate) struct AttachedVolume<'a> {
    pub(crate) vm: &'a str,
    pub(crate) disk: &'a VmDisk,
    pub(crate) volume: &'a Volume,
    /// Whether the VM's agent can migrate the disk while it is being detached.
    pub(crate) moves_detaching: bool,
}

impl Busy for AttachedVolume<'_> {
    fn check_without(&self, activity: Activity, _: Intent<'_>, field: &str) -> Result<(), ApiError> {
        let is_changing = self.disk.detach_revision > 0 && !self.moves_detaching || !self.volume.initialized;
        if activity != Activity::DeviceChange || !is_changing {
            return Ok(());
        }
        let remedy = match self.volume.initialized {
            true => "upgrade the agent of its host",
            false => "detach the volume",
        };
        let message = format!(
            "volume {} is being attached to or detached from {}; wait until this is complete, or {remedy}",
            self.volume.name, self.vm
        );
        Err(ApiError::new(Code::DeviceBusy, message).field(field))
    }
}

fn check_not_deleting(field: &str, vm: &Vm) -> Result<(), ApiError> {
    if !vm.deleting {
        return Ok(());
    }
    let message = format!("{} is being deleted", spec_of(vm).name);
    Err(ApiError::new(Code::VmState, message).field(field))
}

fn check_no_snapshot(field: &str, vm: &Vm) -> Result<(), ApiError> {
    if vm.snapshot.is_empty() {
        return Ok(());
    }
    let message = text![
        "snapshot ",
        &vm.snapshot,
        " of ",
        vm_name(vm),
        " is being taken; wait until it is complete, or delete it"
    ];
    Err(ApiError::typed(Code::SnapshotActive, message).field(field))
}

fn check_no_restore(field: &str, vm: &Vm) -> Result<(), ApiError> {
    let Some(restore) = &vm.restore else { return Ok(()) };
    let name = vm_name(vm);
    let remedy = match restore.clone {
        // A restore without memory starts no VM.
        _ if restore.disks_only => text!["wait for the restore, or cancel it"],
        true if !vm.desired_running || vm.state() == VmState::Failed => {
            text!["continue with `ctl vm start ", &name, "`, or delete the VM"]
        }
        true => text!["wait until it has started, or run `ctl vm delete ", &name, "`"],
        false => text!["wait until it has started, or run `ctl vm stop ", &name, "`"],
    };
    let message = text![
        name,
        " is being restored from snapshot ",
        &restore.snapshot,
        "; ",
        remedy
    ];
    Err(ApiError::typed(Code::RestoreActive, message).field(field))
}

fn check_not_restoring(intent: Intent<'_>, field: &str, vm: &Vm) -> Result<(), ApiError> {
    match intent {
        Intent::ChangeNextRun(settings) if vm.restore.is_some() => {
            let name = &spec_of(vm).name;
            let message = format!(
                "{name} is being restored from a snapshot and keeps its {settings}; change it after it has started"
            );
            Err(ApiError::new(Code::VmState, message).field(field))
        }
        _ => check_no_restore(field, vm),
    }
}

fn check_no_device_change(field: &str, vm: &Vm) -> Result<(), ApiError> {
    let Some(what) = pending_device_change(vm) else {
        return Ok(());
    };
    let name = &spec_of(vm).name;
    let message = format!(
        "{what} is being attached to {name} or detached from it; wait until this is complete, or repeat a pending detach to ask the guest again; a guest without a driver for hot-unplug needs a restart"
    );
    Err(ApiError::new(Code::DeviceBusy, message).field(field))
}

/// A hot-plug or hot-unplug that the VMM has not confirmed yet.
fn pending_device_change(vm: &Vm) -> Option<String> {
    let devices = vm.devices.as_ref().map_or(&[][..], |devices| &devices.devices);
    let has = |is_it: &dyn Fn(&VmDevice) -> bool| {
        let mut those = devices.iter().filter(|device| is_it(device));
        those.any(|device| device.state() == VmDeviceState::Attached)
    };
    let spec = spec_of(vm);
    let disk = spec.disks.iter().find(|disk| {
        let here = || has(&|device| device.volume == disk.volume);
        disk.detach_revision > 0 || disk.attach_revision > vm.started_devices_revision && !here()
    });
    let nic = spec.nics.iter().find(|nic| {
        // Older VMMs do not report NICs by MAC; a reported slot means that the NIC is plugged in.
        let here = || {
            has(&|device| {
                device.mac == nic.mac
                    || device.mac.is_empty() && device.volume.is_empty() && device.slot == nic.slot
            })
        };
        nic.detach_revision > 0 || nic.attach_revision > vm.started_devices_revision && !here()
    });
    let disk = disk.map(|disk| format!("volume {}", disk.volume));
    disk.or_else(|| nic.map(|nic| format!("the NIC {} in {}", nic.mac, nic.network)))
}

fn check_no_migration(intent: Intent<'_>, field: &str, vm: &Vm) -> Result<(), ApiError> {
    let (name, migration) = (&spec_of(vm).name, &vm.migration);
    if migration.is_empty() {
        return Ok(());
    }
    let message = match intent {
        Intent::ChangeDevices => {
            format!("{name} is being migrated by {migration}; make this change before or after it")
        }
        Intent::Snapshot => {
            format!(
                "{name} is being migrated by {migration}; take the snapshot before or after the migration"
            )
        }
        Intent::BackUp => format!("{name} is being migrated by {migration}"),
        Intent::ResizeShared(volume) => {
            let rest = format!(
                " has volume {volume} and is being migrated by {migration}; resize it after the migration"
            );
            return Err(ApiError::typed(Code::MigrationActive, text!["VM ", vm_name(vm), rest]).field(field));
        }
        _ => format!("{name} is already being migrated by {migration}"),
    };
    Err(ApiError::new(Code::MigrationActive, message).field(field))
}

fn check_filled(field: &str, volume: &Volume) -> Result<(), ApiError> {
    if !volume.importing {
        return Ok(());
    }
    let Volume { name, image, .. } = volume;
    let message = match &volume.reason {
        None => text![format!(
            "image {image} is still being imported into volume {name}; wait until this is complete"
        )],
        Some(reason) => text![
            format!("importing image {image} into volume {name} failed ("),
            reason,
            format!("): delete the volume and create it again, beginning with `ctl volume delete {name}`")
        ],
    };
    Err(ApiError::typed(Code::VolumeNotReady, message).field(field))
}

pub(crate) fn check_not_moving(field: &str, volume: &Volume) -> Result<(), ApiError> {
    let Some(moving) = &volume.moving else {
        return Ok(());
    };
    let message = format!(
        "volume {0} is being moved to pool {1}; wait until this is complete, or run `ctl volume move {0} --cancel`",
        volume.name, moving.pool
    );
    Err(ApiError::new(Code::VolumeMoving, message).field(field))
}
