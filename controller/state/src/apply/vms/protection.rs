//! Protected VMs and volumes.
//!
//! | protected | refused |
//! | --- | --- |
//! | a volume | deleting it, and replacing or abandoning its data |
//! | a VM | deleting it, restoring it in place, and replacing or abandoning the data of its writable disks |
//!
//! Each command is checked when it is requested. That is enough, because nothing can become protected while a restore, a
//! deletion or a migration that could destroy it is in progress. Nothing is protected below feature level 5, so the checks need
//! no level.

use drover_proto::text::Text;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{AdoptVolume, RestoreVm, SetVolumeProtectionRequest, Vm, Volume};
use drover_proto::{ApiError, Code, text};

use crate::apply::migrations::own_copies;
use crate::apply::storage::volumes::answer;
use crate::apply::{Applied, Tx};
use crate::conflicts::{Intent, check_free, check_not_being_restored, check_not_moving};
use crate::event_kind;
use crate::reasons::vm_name;
use crate::state::{State, spec_of};
use crate::storage::host_data::{Item, belongs_to, data_on};
use crate::vms::copies::settled_spec;

/// Refuses a command that would delete or overwrite something protected. The restore of a backup calls
/// [`check_restore_in_place`] itself, when it knows the volumes that it replaces.
pub(crate) fn check_unprotected(state: &State, command: &Kind) -> Result<(), ApiError> {
    let (field, checked) = match command {
        Kind::DeleteVm(of) => ("name", check_vm_deletion(state, &of.name)),
        Kind::DeleteVolume(of) => ("name", check_volume_deletion(state, &of.name)),
        Kind::RestoreVm(of) if of.clone.is_empty() => ("vm", check_snapshot_restore(state, of)),
        Kind::AdoptVolume(of) => ("name", check_adoption(state, of)),
        Kind::RemoveHost(of) if of.abandon_data => ("abandon_data", check_abandonment(state, &of.name)),
        _ => return Ok(()),
    };
    checked.map_err(|fault| fault.field(field))
}

/// Refuses to restore a protected VM in place, or to replace protected `volumes`. A restore of the whole VM also replaces or
/// deletes its UEFI variables.
pub(crate) fn check_restore_in_place<'a>(
    state: &'a State,
    vm: &Vm,
    volumes: impl IntoIterator<Item = &'a Volume>,
    is_whole: bool,
) -> Result<(), ApiError> {
    const ACTION: &str = "overwritten by a restore";
    let variables = variables_of(state, vm).filter(|_| is_whole);
    let mut volumes = volumes.into_iter().chain(variables);
    check_vm(vm, ACTION)
        .and_then(|()| volumes.try_for_each(|volume| check_volume(volume, ACTION)))
        .map_err(|fault| {
            let message = text![&fault, ", or restore a copy with `--as NAME`"];
            ApiError::typed(fault.code, message).field("vm")
        })
}

/// Refuses to protect a VM, or one of its disks, that a restore is about to overwrite.
pub(super) fn check_can_protect(state: &State, field: &str, vm: &Vm) -> Result<(), ApiError> {
    check_free(Intent::Protect, field, vm)?;
    check_not_being_restored(state, field, vm)
}

fn refusal(message: Text) -> Result<(), ApiError> {
    Err(ApiError::typed(Code::Protected, message))
}

fn check_vm(vm: &Vm, action: &str) -> Result<(), ApiError> {
    if !spec_of(vm).protected {
        return Ok(());
    }
    let name = vm_name(vm);
    let rule = format!(" is protected and cannot be {action}; end its protection with `ctl vm set ");
    refusal(text!["VM ", &name, rule, &name, " --no-protect`"])
}

fn check_volume(volume: &Volume, action: &str) -> Result<(), ApiError> {
    // An unfinished import has no data to protect, and cancelling it deletes the volume.
    if !volume.protected || volume.importing {
        return Ok(());
    }
    let name = &volume.name;
    refusal(Text::from(format!(
        "volume {name} is protected and cannot be {action}; end its protection with `ctl volume set {name} --no-protect`"
    )))
}

/// Checks the volume, and the VM that writes to it.
pub(crate) fn check_data(state: &State, volume: &Volume, action: &str) -> Result<(), ApiError> {
    check_volume(volume, action)?;
    let loss = format!("left without the data of {}", volume.name);
    writers(state, &volume.name).try_for_each(|vm| check_vm(vm, &loss))
}

/// The VMs that write to the volume, now or after their pending restore.
fn writers<'a>(state: &'a State, volume: &'a str) -> impl Iterator<Item = &'a Vm> {
    state.vms_with_volume(volume).filter(move |vm| {
        let mut disks = spec_of(vm).disks.iter().chain(&settled_spec(vm).disks);
        disks.any(|disk| disk.volume == volume && !disk.read_only)
    })
}

fn variables_of<'a>(state: &'a State, vm: &Vm) -> Option<&'a Volume> {
    state.volume(settled_spec(vm).variables_volume()?)
}

fn check_vm_deletion(state: &State, name: &str) -> Result<(), ApiError> {
    let Some(vm) = state.vm(name) else { return Ok(()) };
    check_vm(vm, "deleted")?;
    variables_of(state, vm).map_or(Ok(()), |volume| check_volume(volume, "deleted with its VM"))
}

fn check_volume_deletion(state: &State, name: &str) -> Result<(), ApiError> {
    (state.volume(name)).map_or(Ok(()), |volume| check_volume(volume, "deleted"))
}

fn check_snapshot_restore(state: &State, asked: &RestoreVm) -> Result<(), ApiError> {
    let snapshot = state.snapshot_of(&asked.vm, &asked.snapshot, "snapshot").ok();
    let Some((snapshot, vm)) = snapshot.zip(state.vm(&asked.vm)) else {
        return Ok(());
    };
    let replaced = snapshot
        .saved_volumes()
        .filter_map(|(_, then)| state.volume(&then.name));
    check_restore_in_place(state, vm, replaced, true)
}

fn check_adoption(state: &State, adopt: &AdoptVolume) -> Result<(), ApiError> {
    let Some(asked) = &adopt.asked else { return Ok(()) };
    if let Some(volume) = state.volume(&adopt.name).filter(|_| asked.replace) {
        check_data(state, volume, "given other data")?;
    }
    (state.vm(&asked.variables_of)).map_or(Ok(()), |vm| check_vm(vm, "given other UEFI variables"))
}

fn check_abandonment(state: &State, host: &str) -> Result<(), ApiError> {
    data_on(state, host).into_iter().try_for_each(|item| match item {
        Item::Volume(volume) if belongs_to(state, &volume.pool, host) => {
            check_data(state, volume, "abandoned")
        }
        _ => Ok(()),
    })
}

impl Tx<'_> {
    pub(crate) fn set_volume_protection(&mut self, asked: &SetVolumeProtectionRequest) -> Applied {
        let name = asked.name.as_str();
        let mut volume = self.known_volume(name)?.clone();
        if volume.protected == asked.protected {
            return Ok(answer(volume));
        }
        if asked.protected {
            // The abort of its migration would delete the copy.
            if own_copies::is_unfinished(&volume) {
                check_not_moving("name", &volume)?;
            }
            // Of its volumes, the deletion of a VM destroys only the UEFI variables.
            let is_at_risk = |vm: &&Vm| {
                !vm.deleting || vm.restore.is_some() || spec_of(vm).variables_volume() == Some(name)
            };
            for vm in writers(self.state, name).filter(is_at_risk) {
                check_can_protect(self.state, "name", vm)?;
            }
        }
        volume.protected = asked.protected;
        let message = match asked.protected {
            true => format!("{} protected {name}", self.caller),
            false => format!("{} ended the protection of {name}", self.caller),
        };
        Ok(self.record_volume(event_kind!("volume.protection_changed"), volume, message))
    }
}
