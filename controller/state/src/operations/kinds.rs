//! The kinds of operations, and the commands that start them.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{CommandResponse, Role, StoredOperation, StoredStep};

use super::steps::created::CLIENT_STEPS;
use super::steps::{Action, backups, restore, snapshot_moves, snapshots, vm_moves, volumes};
use crate::fields::listed;
use crate::requests::subjects::vm_of_backups;
use crate::state::State;
use crate::storage::volume_moves::group_of;

pub(crate) struct OperationKind {
    pub(crate) name: &'static str,
    /// The steps in order; the initial command starts the first step. Empty for client-driven operations.
    pub(crate) steps: &'static [&'static dyn Action],
    /// The role needed to cancel the operation: the same as to start it.
    pub(crate) role: Role,
    /// Whether the object is kept after the operation has failed or was cancelled. Clients that start these kinds of
    /// operation read the outcome from the object.
    pub(crate) keeps_failed: bool,
}

const fn kind(name: &'static str, steps: &'static [&'static dyn Action]) -> OperationKind {
    OperationKind {
        name,
        steps,
        role: Role::Operator,
        keeps_failed: true,
    }
}

pub(crate) const CLONE: OperationKind = OperationKind {
    keeps_failed: false,
    ..kind(
        "clone",
        &[&snapshots::Take, &restore::Restore, &snapshots::Delete],
    )
};
const SNAPSHOT: OperationKind = OperationKind {
    role: Role::VmUser,
    ..kind("snapshot", &[&snapshots::Take])
};
pub(crate) const SNAPSHOT_DELETION: OperationKind = kind("snapshot-deletion", &[&snapshots::Delete]);
const RESTORE: OperationKind = kind("restore", &[&restore::Restore]);
/// A restore whose snapshot must move first. It is stored as a [`RESTORE`] with an extra step.
const RESTORE_AFTER_MOVE: OperationKind = kind("restore", &[&snapshot_moves::Move, &restore::Restore]);
pub(crate) const SNAPSHOT_MOVE: OperationKind = kind("snapshot-move", &[&snapshot_moves::Move]);
const VOLUME_CREATION: OperationKind = kind("volume-creation", &[&volumes::Fill]);
const VOLUME_MOVE: OperationKind = kind("volume-move", &[&volumes::Move]);
pub(crate) const VM_MOVE: OperationKind = OperationKind {
    keeps_failed: false,
    ..kind("vm-move", &[&vm_moves::MoveDisks])
};
pub(crate) const DISK_ATTACHMENT: OperationKind = OperationKind {
    keeps_failed: false,
    ..kind("disk-attachment", &[&vm_moves::MoveDisks, &vm_moves::Attach])
};

const fn of_backups(name: &'static str, steps: &'static [&'static dyn Action]) -> OperationKind {
    OperationKind {
        keeps_failed: false,
        ..kind(name, steps)
    }
}

const BACKUP: OperationKind = of_backups("backup", &[&backups::TAKE]);
const BACKUP_RESTORE: OperationKind = of_backups("backup-restore", &[&backups::READ, &backups::Commit]);
const BACKUP_ATTACHMENT: OperationKind = of_backups("backup-attachment", &[&backups::READ, &backups::Attach]);
const BACKUP_MAINTENANCE: OperationKind = of_backups("backup-maintenance", &[&backups::MAINTAIN]);
const BACKUP_VERIFICATION: OperationKind = of_backups("backup-verification", &[&backups::MAINTAIN]);
const BACKUP_DELETION: OperationKind = OperationKind {
    role: Role::Admin,
    ..of_backups("backup-deletion", &[&backups::MAINTAIN])
};
const BACKUP_PRUNING: OperationKind = OperationKind {
    name: "backup-pruning",
    ..BACKUP_DELETION
};
const BACKUP_PROTECTION: OperationKind = OperationKind {
    name: "backup-protection",
    ..BACKUP_DELETION
};

pub(crate) const VM_IMPORT: OperationKind = kind("vm-import", &[]);
pub(crate) const VM_CREATION: OperationKind = kind("vm-creation", &[]);
pub(crate) const VALIDATION: OperationKind = kind("validation", &[]);

const KINDS: &[OperationKind] = &[
    CLONE,
    SNAPSHOT,
    SNAPSHOT_DELETION,
    SNAPSHOT_MOVE,
    RESTORE,
    VOLUME_CREATION,
    VOLUME_MOVE,
    VM_MOVE,
    DISK_ATTACHMENT,
    BACKUP,
    BACKUP_RESTORE,
    BACKUP_ATTACHMENT,
    BACKUP_MAINTENANCE,
    BACKUP_VERIFICATION,
    BACKUP_DELETION,
    BACKUP_PRUNING,
    BACKUP_PROTECTION,
    VM_IMPORT,
    VM_CREATION,
    VALIDATION,
];

pub(crate) fn kind_named(name: &str) -> Option<&'static OperationKind> {
    KINDS.iter().find(|kind| kind.name == name)
}

pub(crate) fn kind_of(operation: &StoredOperation) -> &'static OperationKind {
    kind_named(&operation.kind).expect("the state has only operations of known kinds")
}

pub(crate) fn action_named(name: &str) -> Option<&'static dyn Action> {
    let actions = KINDS.iter().flat_map(|kind| kind.steps).chain(CLIENT_STEPS);
    actions.copied().find(|action| action.name() == name)
}

pub(crate) fn action_of(step: &StoredStep) -> &'static dyn Action {
    action_named(&step.action).expect("the state has only steps with known actions")
}

/// The kind and the title of the operation that an accepted command starts.
pub(crate) fn started_by(
    state: &State,
    command: &Kind,
    response: &CommandResponse,
) -> Option<(OperationKind, String)> {
    let snapshot = || {
        let snapshot = response.snapshot.as_ref()?;
        Some(format!("snapshot {} of {}", snapshot.name, snapshot.vm))
    };
    let restore = match response.snapshot {
        Some(_) => RESTORE_AFTER_MOVE,
        None => RESTORE,
    };
    Some(match command {
        Kind::CloneVm(of) => (CLONE, format!("clone {} as {}", of.vm, of.clone)),
        Kind::CreateSnapshot(_) => (SNAPSHOT, format!("take {}", snapshot()?)),
        Kind::DeleteSnapshot(_) => (SNAPSHOT_DELETION, format!("delete {}", snapshot()?)),
        Kind::MoveSnapshot(of) => (SNAPSHOT_MOVE, format!("move {} to pool {}", snapshot()?, of.pool)),
        Kind::DrainData(of) => match of.subject.strip_prefix("volume/") {
            Some(name) => (VOLUME_MOVE, format!("move volume {name} to pool {}", of.pool)),
            None => (SNAPSHOT_MOVE, format!("move {} to pool {}", snapshot()?, of.pool)),
        },
        Kind::RestoreVm(of) if of.clone.is_empty() => (
            restore,
            format!("restore {} from snapshot {}", of.vm, of.snapshot),
        ),
        Kind::RestoreVm(of) => {
            let title = format!("restore snapshot {} of {} as {}", of.snapshot, of.vm, of.clone);
            (restore, title)
        }
        Kind::CreateVolume(_) => {
            let volume = response.volume.as_ref().filter(|volume| volume.importing)?;
            let title = format!("create volume {} from image {}", volume.name, volume.image);
            (VOLUME_CREATION, title)
        }
        Kind::MoveVm(of) => {
            let group = response.volume.as_deref().and_then(group_of);
            let host = group.map_or(&of.to, |group| &group.host);
            (VM_MOVE, format!("move {} to {host}", of.vm))
        }
        Kind::GatherVolumes(of) => (VM_MOVE, format!("gather the volumes of {} on {}", of.vm, of.host)),
        Kind::AttachDisk(of) => {
            let title = format!("attach volume {} to {}", response.volume.as_ref()?.name, of.vm);
            (DISK_ATTACHMENT, title)
        }
        Kind::MoveVolume(of) => (
            VOLUME_MOVE,
            format!("move volume {} to pool {}", of.name, of.pool),
        ),
        _ => return started_by_backup(state, command),
    })
}

fn started_by_backup(state: &State, command: &Kind) -> Option<(OperationKind, String)> {
    let vm = vm_of_backups(state, command);
    Some(match command {
        Kind::CreateVmBackup(of) => (BACKUP, format!("back up {}", of.vm)),
        Kind::ScheduleBackup(of) if of.policy.is_empty() => {
            (BACKUP_MAINTENANCE, format!("maintain the backups of {}", of.vm))
        }
        Kind::ScheduleBackup(of) => (BACKUP, format!("back up {} for policy {}", of.vm, of.policy)),
        Kind::VerifyVmBackups(_) => (BACKUP_VERIFICATION, format!("verify the backups of {}", vm?)),
        Kind::DeleteVmBackup(of) => {
            let id = &of.backup.as_ref()?.id;
            (BACKUP_DELETION, format!("delete backup {id} of {}", vm?))
        }
        Kind::PruneVmBackups(_) => (BACKUP_PRUNING, format!("prune the backups of {}", vm?)),
        Kind::ProtectVmBackup(of) => {
            let (id, asked) = (&of.backup.as_ref()?.id, of.asked.as_ref()?);
            let verb = if asked.protected { "protect" } else { "unprotect" };
            (BACKUP_PROTECTION, format!("{verb} backup {id} of {}", vm?))
        }
        Kind::RestoreVmBackup(of) => {
            let (id, asked) = (&of.source.as_ref()?.backup.as_ref()?.id, of.asked.as_ref()?);
            let title = match asked.new_name.as_str() {
                "" if !asked.volumes.is_empty() => {
                    format!("restore {} of {} from backup {id}", listed(&asked.volumes), vm?)
                }
                "" => format!("restore {} from backup {id}", vm?),
                name => format!("restore backup {id} of {} as {name}", vm?),
            };
            (BACKUP_RESTORE, title)
        }
        Kind::AttachVmBackup(of) => {
            let (id, asked) = (&of.source.as_ref()?.backup.as_ref()?.id, of.asked.as_ref()?);
            (
                BACKUP_ATTACHMENT,
                format!("attach backup {id} of {} to {}", vm?, asked.to),
            )
        }
        _ => return None,
    })
}
