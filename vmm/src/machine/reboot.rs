//! Reboots a guest within its run when no controller answers. [`drover_migration::reboot`] decides when.
//!
//! The VM stays paused, with its disks and taps, from the guest's reset until the new guest is loaded. A thread of its own
//! does the reset, because it reads from storage. The run keeps its CPU features, device model and firmware.

use std::sync::Arc;

use drover_migration::reboot::Step;
use drover_proto::{ApiError, Code};
use tracing::{error, info};

use super::{Core, Machine};
use crate::boot::{self, BootDisks};
use crate::config::Config;
use crate::run::guest_end::GuestEnd;
use crate::sandbox::{self, Thread};
use crate::sys::time::boottime_ns;
use crate::vm::Vm;

impl Machine {
    /// The guest has ended: its run ends too, or it waits for its reboot.
    pub(super) fn on_guest_end(&self, core: &mut Core, end: GuestEnd) {
        self.end_connections(core);
        let can_boot = self.config.firmware.is_some() || self.images.is_some();
        let restarts = core.permission.restarts_after_crash();
        let waits = can_boot
            && core.permission.is_live()
            && matches!(&end, GuestEnd::Failed(cause) if core.reboots.on_guest_end(cause, restarts, boottime_ns()));
        if !waits {
            return Self::note_end(core, end);
        }
        Self::interrupt_tasks(core);
        self.apply_run_permission(core);
        self.built().forget_reset();
    }

    /// Ends the run of a waiting guest, if the cluster has answered or the guest is to stay off.
    pub(super) fn end_run_if_decided(core: &mut Core) {
        match core.reboots.next(boottime_ns(), false) {
            Some(Step::EndRun(cause)) => Self::note_end(core, GuestEnd::Failed(cause)),
            Some(Step::PowerOff) => Self::note_end(core, GuestEnd::Exited),
            Some(Step::Reset(_)) | None => {}
        }
    }

    /// Begins the reset of a guest that has waited long enough.
    pub(super) fn advance_reboot(self: &Arc<Self>, core: &mut Core) {
        if !core.reboots.is_active() {
            return;
        }
        let now_ns = boottime_ns();
        let can_reset = core.permission.may_run(now_ns)
            && !core.engine_busy
            && core.snapshots.newest.refuse_if_active().is_ok()
            && self.built().can_reset();
        match core.reboots.next(now_ns, can_reset) {
            None => {}
            Some(Step::EndRun(cause)) => Self::note_end(core, GuestEnd::Failed(cause)),
            Some(Step::PowerOff) => Self::note_end(core, GuestEnd::Exited),
            Some(Step::Reset(cause)) => {
                info!(%cause, "no controller answers: the guest is rebooted in this run");
                let (machine, own_cause) = (self.clone(), cause.clone());
                let thread = std::thread::Builder::new().name("reboot".to_owned());
                if let Err(error) = thread.spawn(move || machine.reboot(own_cause)) {
                    error!(%error, "cannot start a thread for the reboot");
                    Self::note_end(core, GuestEnd::Failed(cause));
                }
            }
        }
    }

    /// The main function of the reboot's thread.
    fn reboot(&self, cause: ApiError) {
        sandbox::apply_seccomp(Thread::Device);
        let reset = self.reset(self.built());
        let mut core = self.core();
        core.reboots.done();
        if let Err(fault) = reset {
            error!(%fault, "the guest cannot be rebooted in this run; it waits for the controllers");
            Self::note_end(&mut core, GuestEnd::Failed(cause));
        } else if let Some(crash) = &mut core.crashes.report {
            crash.rebooted = true;
        }
        self.apply_run_permission(&mut core);
    }

    fn reset(&self, vm: &Vm) -> Result<(), ApiError> {
        vm.reset()?;
        let mut config = Config {
            vcpus: vm.present_vcpus().unwrap_or(self.config.vcpus),
            device_model: Some(vm.device_model()),
            ..self.config.clone()
        };
        let devices = vm.devices();
        let disks = devices.manager.disks();
        let present: Vec<u32> = disks.keys().copied().collect();
        let configured: Vec<u32> = config.disks.iter().filter_map(|disk| disk.slot).collect();
        if let (Some(firmware), Some(chipset)) = (&mut config.firmware, &devices.chipset) {
            if !firmware.reboot_slots.is_empty() {
                firmware.reboot_slots = with_added_disks(&firmware.reboot_slots, &configured, &present);
            }
            return boot::firmware::reload(&config, vm.memory(), chipset, &devices.manager.list());
        }
        let no_images = || ApiError::new(Code::ImageNotFound, "this host lacks the VM's kernel");
        let images = self.images.as_ref().ok_or_else(no_images)?;
        let on_bus = config.disks.iter().filter(|disk| !disk.uefi_variables);
        let order: Vec<u32> = on_bus.filter_map(|disk| disk.slot).collect();
        let with_slot = |slot| Some((Some(slot as usize), &**disks.get(&slot)?));
        let disks = BootDisks {
            disks: (with_added_disks(&order, &configured, &present).into_iter())
                .filter_map(with_slot)
                .collect(),
            cd: None,
        };
        let entry = super::load_kernel(vm, &config, &images.read_from(&config, &disks)?)?;
        vm.enter(entry)
    }
}

/// A boot order of slots with the `present` disks that are not among the `configured` ones. They replace the first disk that
/// has been detached, or else come last.
fn with_added_disks(order: &[u32], configured: &[u32], present: &[u32]) -> Vec<u32> {
    let is_gone = |slot: &u32| configured.contains(slot) && !present.contains(slot);
    let (before, after) = order.split_at(order.iter().position(is_gone).unwrap_or(order.len()));
    let added = present.iter().filter(|slot| !configured.contains(slot));
    before.iter().chain(added).chain(after).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attached_disk_replaces_a_detached_one_in_the_boot_order() {
        let (order, configured) = ([26, 4, 1], [4, 1, 2]);
        assert_eq!(with_added_disks(&order, &configured, &[1, 2, 4]), order);
        assert_eq!(
            with_added_disks(&order, &configured, &[1, 2, 3, 4]),
            [26, 4, 1, 3]
        );
        assert_eq!(with_added_disks(&order, &configured, &[1, 2, 3]), [26, 3, 4, 1]);
    }
}
