//! The order of starts after a power cut or a cluster shutdown. It concerns only VMs with `Vm.ordered_start`.
//!
//! Such a VM waits for VMs of a higher priority:
//!
//! - that have a host and are about to start;
//! - whose host may still return: during the grace period, and with a start delay for up to [`BOOT_WAIT_MS`];
//! - that have started less than the start delay ago.
//!
//! A VM that fits no host, or whose start has failed, delays no other VM.

use std::cell::OnceCell;

use drover_proto::v1::{Vm, VmState};

use crate::limits::BOOT_WAIT_MS;
use crate::state::{State, occupies};
use crate::vms::checks::{fails_over, has_autostart, is_highly_available, priority_rank};

/// Tracks the highest priority rank that other VMs must wait for; `u8::MAX` if there is none.
pub(super) struct StartOrder<'a> {
    state: &'a State,
    now_ms: u64,
    /// Highest priority rank among lost or recently started VMs. Lazy, because it may require a scan of all VMs.
    in_state: OnceCell<u8>,
    /// Highest priority rank among the VMs passed to [`StartOrder::note`].
    in_plan: u8,
}

impl<'a> StartOrder<'a> {
    pub(super) fn new(state: &'a State, now_ms: u64) -> Self {
        Self {
            state,
            now_ms,
            in_state: OnceCell::new(),
            in_plan: u8::MAX,
        }
    }

    /// Whether the VM must wait for higher-priority VMs to start.
    pub(super) fn holds(&self, vm: &Vm) -> bool {
        vm.ordered_start
            && !drover_failpoints::seeded_bug("low-priority-takes-room")
            && self.in_plan.min(*self.in_state.get_or_init(|| self.awaited())) < priority_rank(vm)
    }

    /// Records that the plan has found a host for the VM. `starts` is true if the VM starts now.
    pub(super) fn note(&mut self, vm: &Vm, starts: bool) {
        let has_delay = self.state.settings.start_delay_ms > 0;
        if vm.ordered_start && (if starts { has_delay } else { !occupies(vm) }) {
            self.in_plan = self.in_plan.min(priority_rank(vm));
        }
    }

    fn awaited(&self) -> u8 {
        let (state, delay_ms) = (self.state, self.state.settings.start_delay_ms);
        let age_ms = |time_ms| self.now_ms.saturating_sub(time_ms);
        let returns_with_host = |vm: &Vm| is_highly_available(vm) || has_autostart(vm);
        let may_return = |vm: &&Vm| match state.grace_period() {
            Some(_) => returns_with_host(vm),
            None => {
                delay_ms > 0
                    && !fails_over(vm)
                    && returns_with_host(vm)
                    && age_ms(vm.changed_ms) < BOOT_WAIT_MS
            }
        };
        let boots =
            |vm: &&Vm| occupies(vm) && vm.state() != VmState::Unknown && age_ms(vm.started_ms) < delay_ms;
        let booting = state.vms().take_while(|_| delay_ms > 0).filter(boots);
        let awaited = state.lost_vms().filter(may_return).chain(booting);
        awaited
            .filter(|vm| vm.ordered_start)
            .map(priority_rank)
            .min()
            .unwrap_or(u8::MAX)
    }
}
