//! Applies the commands of an evacuation, other than its migrations. `evacuation` plans these commands.

use drover_proto::Code;
use drover_proto::v1::{EvacuateVm, NoteOutage, NoteStrandedVm, Reason, Vm, VmState};

use crate::apply::vms::restarts::explain_restart;
use crate::apply::{Applied, Tx, bounded, reason};
use crate::event_kind;
use crate::hosts::outages::{is_outage, may_end_run};
use crate::levels::POOL_STALLS;
use crate::scheduling::placement::select_host;
use crate::state::{epoch_of, host_of, spec_of};
use crate::storage::snapshots::start_purpose;
use crate::vms::checks::{awaits_first_report, stale_epoch, wrong_vm_state};
use crate::vms::lost_runs::relies_on_bmc;

impl Tx<'_> {
    pub(crate) fn note_outage(&mut self, note: &NoteOutage) -> Applied {
        let level = self.state.feature_level;
        let (name, outage) = (&note.host, note.outage.as_ref().map(bounded));
        let host = self.known_host("host", name)?;
        if host.outage == outage {
            return Ok(self.host_response(name));
        }
        host.outage.clone_from(&outage);
        match outage {
            Some(why) => self.host_event(event_kind!("host.outage"), name, why.message),
            None => {
                let message = format!("{name} no longer reports a lost pool or uplink");
                self.host_event(event_kind!("host.outage_ended"), name, message);
            }
        }
        // Clear the outage reasons of the host's VMs, because they describe the previous outage.
        for vm in self.vms_on(name) {
            let vm = self.vm_mut(&vm);
            if vm.state() == VmState::Running && vm.reason.take_if(|why| is_outage(why)).is_some() {
                explain_restart(level, vm);
            }
        }
        Ok(self.host_response(name))
    }

    /// Records why a running VM cannot leave its host, or whether a starting VM waits for Ceph.
    pub(crate) fn note_stranded_vm(&mut self, note: &NoteStrandedVm) -> Applied {
        let name = &note.vm;
        let vm = self.vm_at_epoch(name, note.expected_epoch)?;
        if self.state.feature_level >= POOL_STALLS && awaits_first_report(vm) {
            let is_stall = |why: &Reason| why.code == Code::PoolStalled.as_str();
            if vm.reason.iter().chain(&note.reason).all(is_stall) {
                let why = note.reason.as_ref().map(|why| self.proposed(why));
                self.vm_mut(name).reason = why;
            }
            return Ok(self.vm_response(name, true));
        }
        let has_outage = self
            .state
            .host(host_of(vm))
            .is_some_and(|host| host.outage.is_some());
        if has_outage
            && vm.state() == VmState::Running
            && let Some(why) = note.reason.as_ref().map(|why| self.proposed(why))
            && vm
                .reason
                .as_ref()
                .is_none_or(|known| is_outage(known) && *known != why)
        {
            self.vm_event(event_kind!("vm.not_evacuated"), name, &why);
            self.vm_mut(name).reason = Some(why);
        }
        Ok(self.vm_response(name, true))
    }

    /// Ends the VM's run but leaves `desired_running` set, so that placement starts the VM again.
    pub(crate) fn evacuate_vm(&mut self, evacuate: &EvacuateVm) -> Applied {
        let (name, pool) = (&evacuate.vm, &evacuate.pool);
        let vm = self.vm_at_epoch(name, evacuate.expected_epoch)?;
        let is_due = match vm.state() {
            VmState::Running | VmState::Paused => !evacuate.abandon,
            VmState::Stopping => {
                evacuate.abandon && self.state.lease_runs_out(vm) && !relies_on_bmc(self.state, vm)
            }
            _ => false,
        };
        if !is_due || !may_end_run(self.state, vm, pool) {
            let rule = "only a highly available VM whose host has lost its pool is restarted elsewhere";
            return Err(wrong_vm_state(name, vm, rule));
        }
        let host = host_of(vm).to_owned();
        if evacuate.abandon {
            let why = format!("its lease has expired, although its VMM on {host} has not exited");
            self.finish_run(name, &why);
            return Ok(self.vm_response(name, true));
        }
        select_host(self.state, spec_of(vm), start_purpose(self.state, vm))?;
        let remedy = match relies_on_bmc(self.state, vm) {
            true => format!(". If its VMM cannot exit, repair the pool or switch {host} off"),
            false => String::new(),
        };
        let message = format!(
            "{name} is restarted on another host: {host} has lost pool {pool}, and the VM cannot migrate{remedy}"
        );
        self.vm_event(event_kind!("vm.evacuating"), name, message.clone());
        self.force_restart(name);
        let why = self.stored(reason(Code::PoolLost, message));
        self.vm_mut(name).reason = Some(why);
        Ok(self.vm_response(name, true))
    }

    fn vm_at_epoch(&self, name: &str, epoch: u64) -> Result<&Vm, drover_proto::ApiError> {
        let vm = self.known_vm("vm", name)?;
        if epoch_of(vm) != epoch {
            return Err(stale_epoch("expected_epoch", epoch, vm));
        }
        Ok(vm)
    }
}
