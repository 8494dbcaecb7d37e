//! VMs whose disks were abandoned with a host.
//!
//! Such a VM is stopped, and remembers the names of these disks. It starts again only after a user has attached a volume of
//! each name, or has detached the name. Lost UEFI variables are replaced at the next start, as after a restore of the cluster.

use drover_proto::v1::{DeleteVm, StopVm, Vm, VmState};
use drover_proto::{ApiError, Code};

use crate::apply::Tx;
use crate::fields::listed;
use crate::state::spec_of;

/// Refuses to start a VM that would lack a disk.
pub(crate) fn check_no_lost_volumes(vm: &Vm) -> Result<(), ApiError> {
    let Some(first) = vm.lost_volumes.first() else {
        return Ok(());
    };
    let name = &spec_of(vm).name;
    let message = format!(
        "{name} has disks whose volumes were abandoned or deleted ({}); attach a volume of the same name with `ctl vm attach-disk {name} {first}`, or give the disk up with `ctl vm detach-disk {name} {first}`",
        listed(&vm.lost_volumes)
    );
    Err(ApiError::new(Code::VolumeNotFound, message).field("name"))
}

impl Tx<'_> {
    /// Cancels the pending restore of a VM without a run, if it has one. A clone has no other content, and is deleted.
    pub(crate) fn give_up_restore(&mut self, name: &str) {
        let restore = self.state.vm(name).and_then(|vm| vm.restore.as_ref());
        let name = name.to_owned();
        // Ignore the result: deleting or stopping fails only for an unknown VM.
        let _ = match restore.map(|restore| restore.clone) {
            Some(true) => self.delete_vm(&DeleteVm { name, purge: true }),
            Some(false) => self.stop_vm(&StopVm { name }),
            None => return,
        };
    }

    /// Removes an abandoned volume of the removed `host` from a VM without a run, if it is still attached.
    pub(crate) fn lose_volume(&mut self, name: &str, volume: &str, host: &str) {
        let disks = self.state.vm(name).map_or(&[][..], |vm| &spec_of(vm).disks);
        let disk = disks.iter().find(|disk| disk.volume == volume);
        let Some(is_variables) = disk.map(|disk| disk.uefi_variables) else {
            return;
        };
        let _ = self.stop_vm(&StopVm {
            name: name.to_owned(),
        });
        let why = format!("it was abandoned with {host}");
        self.remove_devices(name, |disk| disk.volume == volume, |_| false, why);
        if !is_variables {
            self.vm_mut(name).lost_volumes.push(volume.to_owned());
            self.explain_lost_volumes(name);
        }
    }

    /// Removes the name from the VM's lost volumes, after a user has attached or detached a volume of that name.
    pub(crate) fn settle_lost_volume(&mut self, name: &str, volume: &str) {
        let lost = &mut self.vm_mut(name).lost_volumes;
        if let Some(at) = lost.iter().position(|lost| lost == volume) {
            lost.remove(at);
            self.explain_lost_volumes(name);
        }
    }

    /// Clears the VM's lost volumes, after a restore or a host's report has replaced all its disks.
    pub(crate) fn forget_lost_volumes(&mut self, name: &str) {
        if !std::mem::take(&mut self.vm_mut(name).lost_volumes).is_empty() {
            self.explain_lost_volumes(name);
        }
    }

    /// Sets the reason of a stopped VM to a message that lists its lost volumes.
    pub(crate) fn explain_lost_volumes(&mut self, name: &str) {
        let vm = self.vm_mut(name);
        if vm.state() == VmState::Stopped {
            let why = check_no_lost_volumes(vm).err().map(|fault| fault.to_reason());
            self.set_vm_state(name, VmState::Stopped, why);
        }
    }
}
