//! Rules for what really runs: one runner for each VM, one writer for each volume, and no guest ends without a reason.

use super::deadlines::HANG_TIME;
use super::{Memory, Wanted};
use crate::cluster::cluster;
use crate::kernel::MachineId;
use crate::timeline::violation;
use crate::vmm::{self, Cause, Observed};

/// Whether two machines have had the name of this one's host.
fn was_copied(machine: MachineId) -> bool {
    cluster()
        .server(&machine.name())
        .is_none_or(|server| server.was_copied())
}

fn place(vmm: &Observed) -> String {
    format!("{} with epoch {} on {}", vmm.vm, vmm.epoch, vmm.machine.name())
}

/// The cluster has accepted a BMC's proof that `host` is off. The BMC has no power over a copy of the host.
pub(super) fn check_is_off(host: &str) {
    let is_left = |vmm: &&Observed| {
        (vmm.runs || vmm.is_frozen) && vmm.machine.name() == host && !was_copied(vmm.machine)
    };
    if let Some(vmm) = vmm::observe().iter().find(is_left) {
        violation(
            "off-means-off",
            format!("{host} is confirmed to be off, but {} still exists", place(vmm)),
        );
    }
}

impl Memory {
    pub(super) fn check_runs(&mut self) {
        let mut running = vmm::observe();
        self.check_freezes(&running);
        self.log.maintenance.check_freezes(&running);
        self.check_hosts_down(&running);
        self.check_expired_runs(&running);
        let is_hidden = |vmm: &Observed| {
            self.unreported
                .iter()
                .any(|(vm, epoch)| *vm == vmm.vm && *epoch > vmm.epoch)
        };
        if let Some(vmm) = running.iter().find(|vmm| vmm.is_outdated && !is_hidden(vmm)) {
            violation(
                "guest-continues",
                format!("{} continues a guest that has run on elsewhere", place(vmm)),
            );
        }
        if self.is_recovering {
            // No run begins in a recovery. So a late order of the lost controllers has made this VMM, and its report wins.
            self.at_rest.retain(|vm| running.iter().all(|vmm| vmm.vm != *vm));
            let can_be_reported = |vm: &str, epoch| {
                running
                    .iter()
                    .any(|vmm| vmm.vm == vm && vmm.epoch == epoch && !was_copied(vmm.machine))
            };
            let runs = self
                .newest_runs
                .iter()
                .map(|(vm, (_, epoch))| (vm.clone(), *epoch));
            self.unreported
                .extend(runs.filter(|(vm, epoch)| !can_be_reported(vm, *epoch)));
        }
        // A copy of a host is taken for the restarted host, so its VMs without a lease count as ended (docs/guides/failover.md).
        let excused = running.extract_if(.., |vmm| vmm.without_lease && was_copied(vmm.machine));
        self.excused.extend(excused.flat_map(|vmm| vmm.writes));
        running.retain(|vmm| vmm.runs);
        for (at, vmm) in running.iter().enumerate() {
            for other in &running[..at] {
                if other.vm == vmm.vm {
                    violation(
                        "one-runner",
                        format!("{} runs, and so does {}", place(vmm), place(other)),
                    );
                }
                if let Some(volume) = vmm.writes.iter().find(|volume| other.writes.contains(volume)) {
                    violation(
                        "one-writer",
                        format!("{} and {} both write to {volume}", place(vmm), place(other)),
                    );
                }
            }
            self.check_run(vmm);
        }
    }

    fn check_run(&mut self, vmm: &Observed) {
        let (_, newest) = self.newest_runs.get(&vmm.vm).copied().unwrap_or_default();
        if vmm.epoch < newest && !self.unreported.contains(&(vmm.vm.clone(), newest)) {
            violation(
                "one-runner",
                format!("{} runs after epoch {newest} has", place(vmm)),
            );
        }
        self.newest_runs.insert(vmm.vm.clone(), (vmm.guest, vmm.epoch));
        if vmm.has_stale_disk && !vmm.writes.iter().any(|volume| self.excused.contains(volume)) {
            violation(
                "one-writer",
                format!(
                    "{} continues on a disk that another guest has written to",
                    place(vmm)
                ),
            );
        }
        if self.log.off.contains(&vmm.vm) {
            violation(
                "off-means-off",
                format!("{} runs, but is reported as off", place(vmm)),
            );
        }
        if self.at_rest.contains(&vmm.vm) {
            violation(
                "stopped-vms-stay-stopped",
                format!("{} runs because the backup says so", place(vmm)),
            );
        }
        // If its host were cut off now, it would fail over and run on.
        let wanted = self.wanted.get(&vmm.vm).filter(|run| run.epoch == vmm.epoch);
        // Once the VMM has got the current terms, the agent's report of its lease may arrive at any moment.
        let needs_lease =
            |run: &Wanted| !run.without_lease || run.leased_revision == Some(vmm.lease_revision);
        if vmm.without_lease && !self.is_recovering && wanted.is_some_and(needs_lease) {
            violation(
                "lease-holds",
                format!(
                    "{} runs without a lease, but the cluster may rely on one",
                    place(vmm)
                ),
            );
        }
    }

    pub(super) fn check_endings(&self) {
        for ending in vmm::endings() {
            let Cause::Destroyed(reason) = &ending.cause else {
                continue;
            };
            let (vm, host) = (&ending.vm, ending.machine.name());
            let is_wanted = self.wanted.get(vm).is_some_and(|run| {
                run.host == host
                    && !self.ending.contains(&(vm.clone(), run.epoch))
                    && self.newest_runs.get(vm) == Some(&(ending.guest, run.epoch))
            });
            // The agent's clock may be fast.
            let has_hung = ending.hung_for.is_some_and(|time| time >= HANG_TIME * 9 / 10);
            if is_wanted && !has_hung && !was_copied(ending.machine) {
                let what = format!(
                    "{vm} is to run on {host}, but its guest was destroyed: {}",
                    reason.message
                );
                violation("no-needless-restart", what);
            }
        }
    }
}
