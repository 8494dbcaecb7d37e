//! Resolves conflicts between VMs after a cluster restore: a backup and the reports of hosts are from
//! different times, so two VMs can claim one volume or address.
//!
//! ```text
//!   known only from the backup ── a host reports its run ──> running
//!                              └─ no host does ────────────> held ── a user starts it ──> pending
//!   reported, but outdated by another report ──────────────> held
//! ```
//!
//! A held VM is FAILED with the code `held`, and is not restarted. The loser of a conflict also loses the disk or NIC, so
//! that each belongs to one VM again. Writer generations show which run had a volume last.

use std::collections::BTreeSet;

use drover_proto::text::Text;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{Vm, VmDisk, VmNic, VmState};
use drover_proto::{ApiError, Code, text};

use crate::apply::Tx;
use crate::apply::hosts::leases::never_fails_over;
use crate::event_kind;
use crate::levels::{SAFE_RESTORES, WITNESSES};
use crate::reasons::vm_name;
use crate::state::{State, epoch_of, occupies, spec_of, specs_of};
use crate::vms::checks::{is_permanent, may_restart};
use crate::vms::disk_order;
use crate::vms::slots::assign_slots;

/// Whether the VM is known only from the backup, or from an outdated report.
pub(crate) fn is_unconfirmed(vm: &Vm) -> bool {
    vm.adoptable_epoch != 0
}

/// Whether the VM's adopted run is still frozen, waiting for the final confirmation of the cluster restore. Until then, a
/// late host report can show that the run is outdated.
pub(crate) fn has_not_resumed(vm: &Vm) -> bool {
    vm.awaits_confirmation && (vm.state() == VmState::Running || has_lost_host(vm))
}

/// Whether the VM's host has been lost since it reported the run. The VM would resume there, or start on another host.
fn has_lost_host(vm: &Vm) -> bool {
    matches!(vm.state(), VmState::Unknown | VmState::Pending) && !is_unconfirmed(vm)
}

/// Whether a reported VM would keep running if it were not held.
fn would_continue(state: &State, vm: &Vm) -> bool {
    vm.state() == VmState::Running || state.feature_level >= WITNESSES && has_lost_host(vm)
}

/// Whether conflict resolution after a cluster restore is enabled.
pub(super) fn keeps_vms_apart(state: &State) -> bool {
    state.feature_level >= SAFE_RESTORES && !drover_failpoints::seeded_bug("restore-revives-vms")
}

/// Whether `other` has the disk's volume too, and one of the two writes to it.
fn contests_disk(other: &Vm, disk: &VmDisk) -> bool {
    let mut disks = specs_of(other).flat_map(|spec| &spec.disks);
    disks.any(|has| has.volume == disk.volume && !(has.read_only && disk.read_only))
}

/// Whether `other` has the NIC's MAC or IP address too.
fn contests_nic(other: &Vm, nic: &VmNic) -> bool {
    let same_ip = |has: &VmNic| !nic.ip.is_empty() && (&has.network, &has.ip) == (&nic.network, &nic.ip);
    let mut nics = specs_of(other).flat_map(|spec| &spec.nics);
    !nic.unplugged && nics.any(|has| !has.unplugged && (has.mac == nic.mac || same_ip(has)))
}

/// Ranks the claim of `vm` to a device that `other` also has. Each `true` is evidence that the report of `vm` is newer.
fn claim(vm: &Vm, other: &Vm, recovery_since_ms: u64) -> [bool; 6] {
    let spec = spec_of(vm);
    let disks = || spec.disks.iter().filter(|disk| contests_disk(other, disk));
    let mut nics = spec.nics.iter().filter(|nic| contests_nic(other, nic));
    [
        vm.state() == VmState::Running,
        disks().any(|disk| disk.detach_revision == 0) || nics.any(|nic| nic.detach_revision == 0),
        // The VM's run permission was still valid.
        !vm.awaits_confirmation,
        // A read-only VM that knows the writer's generation started after the writing VM.
        disks().any(|disk| disk.read_only),
        // A VM without a lease cannot have been replaced while its host was cut off.
        never_fails_over(vm),
        // The VM was created after the backup.
        vm.created_ms >= recovery_since_ms,
    ]
}

impl Tx<'_> {
    /// Ends the VM's run or start, and leaves the next start to a user.
    fn hold(&mut self, name: &str, why: impl Into<Text>) {
        let message = text![name, " is held: ", why, ". To start it: ctl vm start ", name];
        let held = self.stored(ApiError::typed(Code::Held, &message).into());
        self.end_run_tasks(name, message.clone(), &held);
        self.set_vm_state(name, VmState::Failed, Some(held));
        self.vm_event(event_kind!("vm.held"), name, message);
    }

    /// Holds a VM whose reported run must not continue.
    pub(crate) fn hold_reported(&mut self, name: &str, why: impl Into<Text>) {
        let before = self.vm_mut(name).clone();
        if would_continue(self.state, &before) {
            self.vm_mut(name).adoptable_epoch = epoch_of(&before) + 1;
            self.note_abandoned(&before);
            self.hold(name, why);
        }
    }

    /// Holds the unreported VMs that were running at the time of the backup or would start automatically. A VM
    /// that may still be running without a lease waits for its host first.
    pub(super) fn hold_unconfirmed(&mut self) {
        let state = &*self.state;
        let is_due = |vm: &Vm| match vm.state() {
            VmState::Unknown => !vm.without_lease,
            VmState::Failed => {
                let ran = vm.adoptable_epoch == epoch_of(vm);
                (ran || may_restart(state, vm)) && !vm.reason.as_ref().is_some_and(is_permanent)
            }
            _ => !occupies(vm),
        };
        let due = state
            .vms()
            .filter(|vm| is_unconfirmed(vm) && vm.desired_running && is_due(vm));
        let due: Vec<String> = due.map(|vm| spec_of(vm).name.clone()).collect();
        for name in due {
            self.hold_if_unsafe(&name);
        }
    }

    /// Holds the VM if starting it would be unsafe. Returns whether the VM was held.
    pub(crate) fn hold_if_unsafe(&mut self, name: &str) -> bool {
        let state = &*self.state;
        let Some(vm) = state.vm(name).filter(|_| keeps_vms_apart(state)) else {
            return false;
        };
        let in_use = |disk: &VmDisk| {
            let mut others = state
                .vms_with_volume(&disk.volume)
                .filter(|other| spec_of(other).name != name);
            let other = others.find(|other| occupies(other) && contests_disk(other, disk))?;
            Some(text![
                "VM ",
                vm_name(other),
                " uses its volume ",
                &disk.volume,
                "; detach the volume from one of them"
            ])
        };
        let why: Option<Text> = if is_unconfirmed(vm) {
            Some("no host has reported it since the cluster was restored. It may have been stopped or deleted after the backup, or run on a host that has not reported".into())
        } else {
            spec_of(vm).disks.iter().find_map(in_use)
        };
        why.inspect(|why| self.hold(name, why)).is_some()
    }

    /// Records a user's command for a VM. The command overrides both the backup and late host reports.
    pub(crate) fn note_decision(&mut self, kind: Option<&Kind>) {
        // Starting a VM on a lost host has no effect, so it does not count as a user's decision.
        let is_lost = |name| {
            self.state
                .vm(name)
                .is_some_and(|vm| vm.state() == VmState::Unknown)
        };
        let name = match kind {
            Some(Kind::StartVm(start)) if !is_lost(&start.name) => &start.name,
            Some(Kind::StopVm(stop)) => &stop.name,
            Some(Kind::ShutdownVm(shutdown)) => &shutdown.name,
            Some(Kind::DeleteVm(delete)) => &delete.name,
            Some(Kind::RestoreVm(restore)) if restore.clone.is_empty() => &restore.vm,
            _ => return,
        };
        if let Some(vm) = self.state.vms.get_mut(name) {
            vm.adoptable_epoch = 0;
        }
    }

    /// Handles a reported run whose `volumes` were later written by another run. The guest's memory is then
    /// inconsistent with these volumes, unless the guest had released them.
    pub(super) fn supersede(&mut self, name: &str, volumes: &BTreeSet<String>) {
        let released = |disk: &VmDisk| disk.detach_revision > 0 && volumes.contains(&disk.volume);
        self.remove_devices(name, released, |_| false, "it had released it");
        let mut disks = spec_of(self.vm_mut(name)).disks.iter();
        if let Some(disk) = disks.find(|disk| volumes.contains(&disk.volume)) {
            let why = format!("a later run has had its volume {}", disk.volume);
            self.hold_reported(name, &why);
        }
    }

    /// Supersedes the reported runs of other VMs, because a new report shows later writers of their `volumes`. After
    /// the recovery, runs that have already resumed are kept.
    pub(super) fn supersede_users(&mut self, volumes: &BTreeSet<String>, except: &str) {
        if volumes.is_empty() || !keeps_vms_apart(self.state) {
            return;
        }
        let uses = |vm: &Vm| {
            spec_of(vm)
                .disks
                .iter()
                .any(|disk| volumes.contains(&disk.volume))
        };
        let in_recovery = self.state.recovery.is_some();
        let can_yield = |vm: &Vm| in_recovery && would_continue(self.state, vm) || has_not_resumed(vm);
        let users = self.state.vms.iter();
        let users = users.filter(|(name, vm)| *name != except && can_yield(vm) && uses(vm));
        let users: Vec<String> = users.map(|(name, _)| name.clone()).collect();
        for name in users {
            self.supersede(&name, volumes);
        }
    }

    /// Assigns each volume and address that both the reported VM and another VM claim to exactly one of them.
    pub(super) fn resolve_conflicts(&mut self, name: &str) {
        let vm = self.vm_mut(name).clone();
        let spec = spec_of(&vm);
        let since_ms = self.state.recovery.as_ref().map(|recovery| recovery.since_ms);
        let (mut winners, mut others) = (Vec::new(), Vec::new());
        for (other_name, other) in self.state.vms.iter().filter(|(other, _)| *other != name) {
            let contests = spec.disks.iter().any(|disk| contests_disk(other, disk))
                || spec.nics.iter().any(|nic| contests_nic(other, nic));
            if !contests {
                continue;
            }
            // After the recovery, a late report cannot reclaim volumes or addresses that other VMs now use.
            let is_stronger = |since_ms| claim(other, &vm, since_ms) >= claim(&vm, other, since_ms);
            let since_ms = since_ms.or(has_not_resumed(other).then_some(0));
            if !is_unconfirmed(other) && since_ms.is_none_or(is_stronger) {
                winners.push(other_name.clone());
            } else {
                others.push(other_name.clone());
            }
        }
        for winner in winners {
            self.take_contested(name, &winner);
        }
        for other in others {
            if is_unconfirmed(self.vm_mut(name)) {
                self.take_contested(name, &other);
            } else {
                self.take_contested(&other, name);
            }
        }
    }

    /// Removes the devices of `loser` that conflict with `winner`. A guest that still uses such a device is held.
    fn take_contested(&mut self, loser: &str, winner: &str) {
        let (before, other) = (self.vm_mut(loser).clone(), self.vm_mut(winner).clone());
        let lost = self.remove_devices(
            loser,
            |disk| contests_disk(&other, disk),
            |nic| contests_nic(&other, nic),
            text!["VM ", vm_name(&other), " has it now"],
        );
        if let Some(device) = lost {
            self.note_abandoned(&before);
            self.hold_reported(loser, text!["VM ", vm_name(&other), " has ", device, " now"]);
        }
    }

    /// Removes disks and NICs without asking the guest. Returns a removed device that was not being detached, if any.
    pub(crate) fn remove_devices(
        &mut self,
        name: &str,
        is_lost_disk: impl Fn(&VmDisk) -> bool,
        is_lost_nic: impl Fn(&VmNic) -> bool,
        why: impl Into<Text>,
    ) -> Option<String> {
        let why: Text = why.into();
        disk_order::keep_places(self.state.feature_level, self.vm_mut(name), &is_lost_disk);
        let spec = self.vm_mut(name).spec.get_or_insert_default();
        if !spec.disks.iter().any(&is_lost_disk) && !spec.nics.iter().any(&is_lost_nic) {
            return None;
        }
        // Make the slots explicit first, so that the remaining devices keep their slots.
        assign_slots(spec);
        let disks = spec.disks.extract_if(.., |disk| is_lost_disk(disk));
        let disks = disks.map(|disk| (format!("volume {}", disk.volume), disk.detach_revision));
        let nics = spec.nics.extract_if(.., |nic| is_lost_nic(nic));
        let nics = nics.map(|nic| {
            let address = if nic.ip.is_empty() { nic.mac } else { nic.ip };
            let device = format!("the NIC with {address} in {}", nic.network);
            (device, nic.detach_revision)
        });
        let removed: Vec<(String, u64)> = disks.chain(nics).collect();
        for (device, _) in &removed {
            self.vm_event(
                event_kind!("vm.detached"),
                name,
                text![device, " was detached from ", name, ": ", &why],
            );
        }
        let in_use = removed
            .into_iter()
            .find(|(_, detach_revision)| *detach_revision == 0);
        in_use.map(|(device, _)| device)
    }
}
