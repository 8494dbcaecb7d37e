//! Tracks the reported runs that a restored cluster refuses, until they have ended.
//!
//! ```text
//!   not adopted, replaced or held ──> stray ──> its agent reports the end, or its host reboots or is confirmed off
//! ```
//!
//! Withheld grants do not stop such a run: its keeper extends the lease, or it has none. So the desired state lists it as
//! stopping, and the VMs with its name or its volumes wait.

use std::collections::BTreeSet;

use drover_proto::v1::{ReportVmRequest, StrayRun, Vm, VmRun, VmSpec, VmState};

use super::conflicts::is_unconfirmed;
use crate::apply::Tx;
use crate::fields;
use crate::levels::{REPORTED_RUNS, WITNESSES};
use crate::state::{epoch_of, host_of, occupies, spec_of};
use crate::vms::uuid::uuid_of;

/// The limit on stray runs per host; higher than the number of VMMs that a host can run.
const STRAY_RUNS_MAX: usize = 2_048;
/// The limit on volumes per stray run; higher than the number of disks that a VM can have.
const STRAY_VOLUMES_MAX: usize = 32;

impl Tx<'_> {
    /// Records a reported run as stray, unless it has become its VM's current run.
    pub(super) fn note_if_refused(&mut self, host: &str, run: &VmRun) {
        let is_current =
            |vm: &Vm| occupies(vm) && !is_unconfirmed(vm) && (host_of(vm), epoch_of(vm)) == (host, run.epoch);
        // An expired run needs no tracking, because a keeper never renews an expired lease.
        if run.running == Some(false) || self.state.vm(&run.vm).is_some_and(is_current) {
            return;
        }
        let spec = run.desired.as_ref().and_then(|desired| desired.spec.as_ref());
        if !self.note_stray_run(host, &run.vm, run.epoch, spec) {
            return;
        }
        // Look the VM up by UUID too, because it may have been renamed.
        let uuid = spec.map_or("", |spec| spec.uuid.as_str());
        let renamed = self
            .state
            .vms()
            .find(|vm| !uuid.is_empty() && uuid_of(vm) == uuid);
        if let Some(name) = renamed.map(|vm| spec_of(vm).name.clone()) {
            self.await_host(&name, host);
        }
    }

    /// Records the adopted run of `vm`, if it has one, as stray. `vm` is the record from before the run is given up.
    pub(super) fn note_abandoned(&mut self, vm: &Vm) {
        // No leases are granted during a recovery, so an expired run is still expired.
        if occupies(vm) && !is_unconfirmed(vm) && !vm.reported_expired {
            let spec = spec_of(vm);
            self.note_stray_run(host_of(vm), &spec.name, epoch_of(vm), Some(spec));
        }
    }

    /// Records the adopted run of the VM, if it has one, as stray before the VM loses that run or its name.
    pub(crate) fn note_unproven_end(&mut self, name: &str) {
        if self.state.feature_level >= REPORTED_RUNS {
            let before = self.vm_mut(name).clone();
            self.note_abandoned(&before);
        }
    }

    /// Adds a run to the host's stray runs. Returns whether the run was added.
    fn note_stray_run(&mut self, host: &str, vm: &str, epoch: u64, spec: Option<&VmSpec>) -> bool {
        let is_name = |name: &str| fields::name("name", name).is_ok();
        if self.state.feature_level < WITNESSES || !is_name(vm) || self.state.has_stray_run(host, vm, epoch) {
            return false;
        }
        let disks = spec.into_iter().flat_map(|spec| &spec.disks);
        let written = disks.filter(|disk| !disk.read_only && is_name(&disk.volume));
        let volumes = written.take(STRAY_VOLUMES_MAX).map(|disk| disk.volume.clone());
        let known = self.state.hosts.get_mut(host);
        let Some(known) = known.filter(|known| known.stray_runs.len() < STRAY_RUNS_MAX) else {
            return false;
        };
        known.stray_runs.push(StrayRun {
            vm: vm.to_owned(),
            epoch,
            volumes: volumes.collect(),
        });
        true
    }

    /// Blocks the VMs that share a name or a volume with a stray run. Any host report can add such VMs or runs.
    pub(super) fn await_stray_runs(&mut self) {
        let mut waits = BTreeSet::new();
        for (name, host) in self.state.hosts.iter() {
            for run in &host.stray_runs {
                let users = run
                    .volumes
                    .iter()
                    .flat_map(|volume| self.state.vms_with_volume(volume));
                let vms = users.chain(self.state.vm(&run.vm));
                let new = vms.filter(|vm| !vm.awaited_hosts.contains(name));
                waits.extend(new.map(|vm| (spec_of(vm).name.clone(), name.clone())));
            }
        }
        for (vm, host) in waits {
            self.await_host(&vm, &host);
        }
    }

    fn await_host(&mut self, vm: &str, host: &str) {
        let hosts = &mut self.vm_mut(vm).awaited_hosts;
        if let Err(at) = hosts.binary_search_by(|awaited| awaited.as_str().cmp(host)) {
            hosts.insert(at, host.to_owned());
        }
    }

    /// Removes a stray run if the report says that it has ended.
    pub(crate) fn on_stray_run_report(&mut self, report: &ReportVmRequest) {
        let has_ended = matches!(report.state(), VmState::Stopped | VmState::Failed);
        if has_ended
            && report.unresponsive.is_none()
            && self.state.has_stray_run(&report.host, &report.vm, report.epoch)
        {
            self.end_stray_runs(&report.host, |run| {
                run.vm == report.vm && run.epoch == report.epoch
            });
        }
    }

    /// Forgets the host's stray runs that have ended. After the last one, no VM waits for the host.
    pub(crate) fn end_stray_runs(&mut self, host: &str, has_ended: impl Fn(&StrayRun) -> bool) {
        if self
            .state
            .host(host)
            .is_none_or(|known| known.stray_runs.is_empty())
        {
            return;
        }
        let Some(known) = self.state.hosts.get_mut(host) else {
            return;
        };
        known.stray_runs.retain(|run| !has_ended(run));
        if !known.stray_runs.is_empty() {
            return;
        }
        let waits = |vm: &&Vm| vm.awaited_hosts.iter().any(|awaited| awaited == host);
        let waiting = self.state.vms().filter(waits);
        let waiting: Vec<String> = waiting.map(|vm| spec_of(vm).name.clone()).collect();
        for name in waiting {
            self.vm_mut(&name).awaited_hosts.retain(|awaited| awaited != host);
        }
    }
}
