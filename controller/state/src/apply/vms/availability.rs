//! High availability (the restart policies `on-failure` and `auto`): restart VMs that fail, and start them on another host
//! if theirs is lost.
//!
//! Behaviour that came with [`FAILOVER`] begins with the entry that raises the feature level, so that older controllers
//! apply all earlier entries in the same way.

use drover_proto::text::Text;
use drover_proto::v1::{FailOverVm, Reason, RestartPolicy, SetVmAvailabilityRequest, Vm, VmState};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx, reason};
use crate::conflicts::{Intent, check_free};
use crate::event_kind;
use crate::fields;
use crate::levels::FAILOVER;
use crate::limits::{HEALTHY_MS, LOCK_PAUSE_MS, RESTART_PAUSE_MS, RESTART_PAUSE_MS_MAX};
use crate::requests::validate;
use crate::state::{epoch_of, host_of, spec_of};
use crate::vms::checks::{
    has_autostart, is_disk_locked, is_highly_available, is_permanent, stale_epoch, wrong_vm_state,
};
use crate::vms::lost_runs::needs_failover;
use crate::vms::own_host::own_host_only;

impl Tx<'_> {
    /// Ends the VM's run on a host whose lease has expired, and begins the next run. One log entry does both steps.
    pub(crate) fn fail_over_vm(&mut self, fail_over: &FailOverVm) -> Applied {
        let name = &fail_over.vm;
        let vm = self.known_vm("vm", name)?;
        if epoch_of(vm) != fail_over.expected_epoch {
            return Err(stale_epoch("expected_epoch", fail_over.expected_epoch, vm));
        }
        if !needs_failover(self.state, vm) {
            return Err(wrong_vm_state(
                name,
                vm,
                "only highly available VMs whose host is down can fail over",
            ));
        }
        if fail_over.host.is_empty() {
            let why = fail_over.reason.as_ref().map(|why| self.proposed(why));
            if vm.reason != why {
                let message = why.as_ref().map_or_else(Text::default, Text::from);
                self.vm_mut(name).reason = why;
                self.vm_event(event_kind!("vm.waits"), name, message);
            }
            return Ok(self.vm_response(name, true));
        }
        let (lost, to) = (host_of(vm).to_owned(), &fail_over.host);
        let spec = spec_of(vm).clone();
        self.check_start_on(name, to, &spec)?;
        let because = format!("its host {lost} was lost");
        let why = reason(Code::HostDown, format!("{name} is restarted: {because}"));
        self.end_run_tasks(name, because.clone(), &why);
        self.set_vm_state(name, VmState::Pending, Some(why));
        self.vm_event(
            event_kind!("vm.failover"),
            name,
            format!("{name} starts on {to}: {because}"),
        );
        let spec = spec_of(self.vm_mut(name)).clone();
        // If the start is rejected, the VM stays pending until placement finds a host.
        if self.start_on(name, to, &spec).is_ok() {
            self.vm_mut(name).started_because = because;
        }
        Ok(self.vm_response(name, true))
    }

    pub(crate) fn set_vm_availability(&mut self, set: &SetVmAvailabilityRequest) -> Applied {
        let name = &set.vm;
        check_free(Intent::Change, "vm", self.known_vm("vm", name)?)?;
        check_availability(self.state.feature_level, set.restart, set.priority)?;
        self.store_availability(name, set.restart(), set.priority);
        Ok(self.vm_response(name, true))
    }

    /// Stores `restart` and `priority`, which [`check_availability`] has validated. Unspecified values are skipped.
    pub(super) fn store_availability(&mut self, name: &str, restart: RestartPolicy, priority: i32) {
        let (now_ms, was_returning) = (self.now_ms, self.returns_after_reboot(name));
        let vm = self.vm_mut(name);
        let spec = vm.spec.get_or_insert_default();
        let before = (spec.restart, spec.priority);
        if restart != RestartPolicy::Unspecified {
            spec.set_restart(restart);
        }
        if priority != 0 {
            spec.priority = priority;
            if let Some(before_restore) = &mut vm.spec_before_restore {
                before_restore.priority = priority;
            }
        }
        if before != (spec.restart, spec.priority) {
            vm.changed_ms = now_ms;
            // The new policy ends the current backoff.
            vm.next_start_ms = 0;
            let caller = self.caller;
            let message = format!("{caller} changed the availability of {name}");
            self.vm_event(event_kind!("vm.availability"), name, message);
            self.note_local_disks(name);
        }
        if was_returning {
            self.keep_autostart(name);
        }
        if restart != RestartPolicy::Unspecified {
            let spec = self.state.vm(name).map(spec_of);
            let stays = spec.is_some_and(|spec| own_host_only(self.state, spec).is_some());
            self.leave_alone(name, stays || restart == RestartPolicy::Never);
        }
    }

    /// Shortens the restart backoff, because the host probably caused the failure.
    pub(super) fn shorten_backoff(&mut self, name: &str) {
        if let Some(vm) = self.state.vms.get_mut(name) {
            vm.next_start_ms = vm.next_start_ms.min(self.now_ms.saturating_add(RESTART_PAUSE_MS));
        }
    }

    /// Schedules the restart of a failed VM, if the VM is to be restarted.
    pub(super) fn plan_restart(&mut self, name: &str, why: &Reason) {
        if self.state.feature_level < FAILOVER {
            return;
        }
        let now_ms = self.now_ms;
        let vm = self.vm_mut(name);
        if now_ms.saturating_sub(vm.started_ms) >= HEALTHY_MS {
            vm.restarts = 0;
        }
        let tries_again =
            is_highly_available(vm) && !is_permanent(why) || is_disk_locked(why) && waits_for_locks(vm);
        let pause_ms = if is_disk_locked(why) {
            LOCK_PAUSE_MS
        } else {
            restart_pause_ms(vm.restarts)
        };
        vm.next_start_ms = if tries_again {
            now_ms.saturating_add(pause_ms)
        } else {
            0
        };
    }
}

pub(super) fn check_availability(level: u32, restart: i32, priority: i32) -> Result<(), ApiError> {
    fields::priority("priority", priority)?;
    validate::restart_policy(level, "restart", restart)
}

fn restart_pause_ms(restarts: u32) -> u64 {
    let doubled = RESTART_PAUSE_MS.checked_shl(restarts).filter(|_| restarts < 32);
    doubled.unwrap_or(u64::MAX).min(RESTART_PAUSE_MS_MAX)
}

/// Whether the VM retries while its disk is locked. After a power cut the storage server may still hold the old locks.
pub(super) fn waits_for_locks(vm: &Vm) -> bool {
    is_highly_available(vm) || has_autostart(vm)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_backoff_doubles_from_one_second_to_five_minutes() {
        let pauses: Vec<u64> = [0, 1, 2, 8, 9, 40, u32::MAX].map(restart_pause_ms).to_vec();
        assert_eq!(pauses, [1_000, 2_000, 4_000, 256_000, 300_000, 300_000, 300_000]);
    }
}
