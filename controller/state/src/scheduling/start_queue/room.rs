//! Tracks the hosts' remaining capacity while starts are planned.
//!
//! A VM's reservation is dropped if its host returns. A VM displaced by that reservation then fits, unless smaller,
//! lower-priority VMs have taken the capacity. So a displaced VM blocks its candidate host for lower priorities.

use drover_proto::v1::{Vm, VmState};

use super::claims::Claim;
use super::hosts::put;
use crate::scheduling::placement::select_host;
use crate::state::{State, spec_of};
use crate::storage::snapshots::start_purpose;
use crate::vms::checks::priority_rank;

pub(super) struct Room<'a> {
    /// The state with all starts and reservations so far.
    pub(super) later: State,
    /// Like `later`, but without tentative reservations. `None` until the first tentative reservation.
    certain: Option<State>,
    /// VMs of the current priority that fit only if tentative reservations are dropped, with their candidate hosts.
    next_in_line: Vec<(&'a Vm, String)>,
}

impl<'a> Room<'a> {
    pub(super) fn new(state: &State) -> Self {
        Self {
            later: state.clone(),
            certain: None,
            next_in_line: Vec::new(),
        }
    }

    /// Reserves capacity for displaced VMs of a higher priority. Call it before choosing a host for `vm`.
    pub(super) fn turn_to(&mut self, vm: &Vm) {
        let is_higher = |(other, _): &(&Vm, String)| priority_rank(other) < priority_rank(vm);
        if self.next_in_line.first().is_some_and(is_higher) {
            for (other, host) in self.next_in_line.drain(..) {
                put(&mut self.later, other, &host, VmState::Running);
            }
        }
    }

    /// Gives the VM capacity on the host. Unless the VM `starts`, it does not count as a boot.
    pub(super) fn take(&mut self, Claim { vm, is_due }: Claim<'_>, host: &str, starts: bool) {
        // A failed VM's reservation is not tentative, because the VM always starts after its backoff.
        if !is_due && vm.state() != VmState::Failed {
            self.certain.get_or_insert_with(|| self.later.clone());
        } else if let Some(certain) = &mut self.certain {
            put(certain, vm, host, VmState::Running);
        }
        let state = if starts {
            VmState::Starting
        } else {
            VmState::Running
        };
        put(&mut self.later, vm, host, state);
    }

    /// Records that the VM fits no host because of earlier VMs in the queue.
    pub(super) fn note_displaced(&mut self, Claim { vm, is_due }: Claim<'a>) {
        let Some(certain) = &mut self.certain else {
            return;
        };
        if let Ok(host) = select_host(certain, spec_of(vm), start_purpose(certain, vm)) {
            if is_due {
                put(certain, vm, &host, VmState::Running);
            }
            self.next_in_line.push((vm, host));
        }
    }
}
