//! VMs that are frozen because neither a heartbeat nor their host's keeper extended their lease. Kept only in the
//! leader's memory: the next heartbeat unfreezes them, and log entries for a thousand VMs would delay that heartbeat.
//!
//! Reports can be delayed and arrive out of order or through an earlier leader. The highest sequence number of the VMM
//! counts, and a new term starts with an empty table.

use std::collections::BTreeMap;

use drover_proto::v1::{Reason, Vm, VmState};
use drover_state::limits::VMS_MAX;
use drover_state::{State, epoch_of};
use parking_lot::Mutex;

/// The newest reports by VM.
#[derive(Debug, Default)]
pub struct Freezes(Mutex<FreezeTable>);

#[derive(Debug, Default)]
struct FreezeTable {
    term: u64,
    vms: BTreeMap<String, FreezeReport>,
}

#[derive(Debug)]
struct FreezeReport {
    /// Epoch and the VMM's sequence number.
    at: (u64, u64),
    frozen: bool,
    /// Boxed, because every running VM has a report and few have a reason.
    reason: Option<Box<Reason>>,
}

impl Freezes {
    /// Records an agent's report of whether the VM is frozen. `seq` is 0 for older agents, whose reports are applied in
    /// the order of arrival.
    pub(crate) fn note(
        &self,
        term: u64,
        vm: &str,
        (epoch, seq): (u64, u64),
        frozen: bool,
        reason: Option<Reason>,
    ) {
        let mut table = self.0.lock();
        if table.term != term {
            table.vms.clear();
            table.term = term;
        }
        if !frozen && drover_failpoints::seeded_bug("freezes-never-end") {
            return;
        }
        // Ignore reports with a lower epoch or sequence number.
        let is_late = |known: &FreezeReport| known.at.1 > 0 && known.at > (epoch, seq);
        if table.vms.get(vm).is_some_and(is_late) {
            return;
        }
        if table.vms.len() >= VMS_MAX && !table.vms.contains_key(vm) {
            table.vms.retain(|_, known| known.frozen);
        }
        let newest = FreezeReport {
            at: (epoch, seq),
            frozen,
            reason: reason.map(Box::new),
        };
        table.vms.insert(vm.to_owned(), newest);
    }

    /// Returns `vm`, marked as paused if it was reported frozen in `term`.
    pub(crate) fn merge(&self, term: Option<u64>, mut vm: Vm) -> Vm {
        if let Some(freeze) = self.0.lock().freeze_of(term, &vm) {
            vm.set_state(VmState::Paused);
            vm.reason = freeze.reason.as_deref().cloned();
        }
        vm
    }

    /// The names of the VMs that [`Self::merge`] would mark as paused.
    pub(crate) fn frozen_vms(&self, term: Option<u64>, state: &State) -> Vec<String> {
        let table = self.0.lock();
        let reported = table.vms.iter().filter(|(_, report)| report.frozen);
        reported
            .filter(|(name, _)| {
                state
                    .vm(name)
                    .is_some_and(|vm| table.freeze_of(term, vm).is_some())
            })
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// The VM's state as [`Self::merge`] would return it.
    pub(crate) fn state_of(&self, term: Option<u64>, vm: &Vm) -> VmState {
        match self.0.lock().freeze_of(term, vm) {
            Some(_) => VmState::Paused,
            None => vm.state(),
        }
    }
}

impl FreezeTable {
    fn freeze_of(&self, term: Option<u64>, vm: &Vm) -> Option<&FreezeReport> {
        let name = vm.spec.as_ref().map_or("", |spec| spec.name.as_str());
        self.vms.get(name).filter(|newest| {
            term == Some(self.term)
                && newest.frozen
                && newest.at.0 == epoch_of(vm)
                && matches!(vm.state(), VmState::Running | VmState::Starting)
        })
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{Placement, VmSpec};

    use super::*;

    const TERM: u64 = 7;

    fn at(epoch: u64) -> Vm {
        let mut vm = Vm {
            spec: Some(VmSpec {
                name: "vm1".into(),
                ..VmSpec::default()
            }),
            placement: Some(Placement {
                epoch,
                ..Placement::default()
            }),
            ..Vm::default()
        };
        vm.set_state(VmState::Running);
        vm
    }

    #[test]
    fn frozen_vm_is_shown_as_paused_until_epoch_or_term_changes() {
        let freezes = Freezes::default();
        freezes.note(TERM, "vm1", (3, 5), true, None);
        assert_eq!(freezes.merge(Some(TERM), at(3)).state(), VmState::Paused);
        assert_eq!(freezes.state_of(Some(TERM), &at(3)), VmState::Paused);
        assert_eq!(freezes.merge(Some(TERM), at(4)).state(), VmState::Running);
        assert_eq!(freezes.merge(Some(TERM + 1), at(3)).state(), VmState::Running);
        assert_eq!(freezes.merge(None, at(3)).state(), VmState::Running);
        freezes.note(TERM, "vm1", (3, 6), false, None);
        assert_eq!(freezes.merge(Some(TERM), at(3)).state(), VmState::Running);
    }

    #[test]
    fn out_of_order_report_is_ignored() {
        let freezes = Freezes::default();
        freezes.note(TERM, "vm1", (3, 6), false, None);
        freezes.note(TERM, "vm1", (3, 5), true, None);
        freezes.note(TERM, "vm1", (2, 9), true, None);
        assert_eq!(freezes.merge(Some(TERM), at(3)).state(), VmState::Running);
        // An agent without sequence numbers.
        freezes.note(TERM, "vm1", (4, 0), true, None);
        assert_eq!(freezes.merge(Some(TERM), at(4)).state(), VmState::Paused);
        freezes.note(TERM, "vm1", (4, 0), false, None);
        assert_eq!(freezes.merge(Some(TERM), at(4)).state(), VmState::Running);
    }
}
