//! The leader's commands that advance a run. Each checks again what the planner has checked in the state.

use std::collections::BTreeSet;

use drover_proto::maintenance::CORDON_REASON;
use drover_proto::text::Text;
use drover_proto::v1::{
    AdvanceMaintenance, DrainHostRequest, DrainPhase, Host, MaintenanceRun, MaintenanceState,
    MaintenanceStep as Step, Reason, RestoreHostRequest, UpdateAction, UpdateOrder, Vm, VmState,
};
use drover_proto::{ApiError, Code, text};

use crate::apply::{Applied, Tx, applied, bounded, reason};
use crate::event_kind;
use crate::hosts::{drain_phase, id_changed};
use crate::maintenance::health::{check_offers, may_give_back, offers};
use crate::maintenance::reboots::boot_id;
use crate::maintenance::rotation::can_rotate;
use crate::maintenance::safety::{
    check_drained, check_may_drain, check_no_other_out, check_own_cordon, has_room_for, is_left_by_run,
    next_host,
};
use crate::state::{State, epoch_of, host_of, spec_of};

fn outdated() -> ApiError {
    ApiError::new(Code::Changed, "the maintenance run has changed in the meantime")
}

fn runs(vm: &&Vm) -> bool {
    vm.desired_running && vm.state() == VmState::Running
}

pub(super) fn add_sorted(names: &mut Vec<String>, more: impl IntoIterator<Item = String>) {
    *names = Vec::from_iter(names.drain(..).chain(more).collect::<BTreeSet<String>>());
}

/// Refuses a step that does not follow the host's current one, or that is not safe now.
fn check_step(state: &State, run: &MaintenanceRun, name: &str, step: Step) -> Result<(), ApiError> {
    let entry = run
        .host(name)
        .filter(|entry| !entry.step().is_final())
        .ok_or_else(outdated)?;
    let Some(host) = state.host(name) else {
        return (step == Step::Skipped).then_some(()).ok_or_else(outdated);
    };
    let is_running = run.state() == MaintenanceState::Running;
    match (entry.step(), step) {
        _ if entry.failure.is_some() => Err(outdated()),
        (Step::Queued, Step::Downloading) if is_running => Ok(()),
        (Step::Ready, Step::Draining) if is_running && has_room_for(state, run, entry) => {
            check_may_drain(state, run, host)
        }
        (Step::Draining, Step::Updating) | (Step::Updating, Step::Rebooting)
            if is_running && entry.order.is_none() =>
        {
            check_drained(state, host).and_then(|()| check_no_other_out(state, run, true))
        }
        (Step::Verifying, Step::Refilling) => {
            check_own_cordon(host).and_then(|()| check_offers(state, entry, host))
        }
        (Step::Updating, Step::Verifying) | (Step::Rebooting, Step::Ready) if entry.order.is_none() => Ok(()),
        (Step::Rebooting, Step::Verifying) | (Step::Refilling, Step::Done) => Ok(()),
        _ => Err(outdated()),
    }
}

impl Tx<'_> {
    pub(crate) fn advance_maintenance(&mut self, advance: &AdvanceMaintenance) -> Applied {
        let (name, run) = (advance.host.as_str(), self.state.known_maintenance()?);
        let is_known = name.is_empty() || run.host(name).is_some();
        if (run.number, run.revision) != (advance.run, advance.revision) || !is_known {
            return Err(outdated());
        }
        match (&advance.pause, advance.end(), advance.enter()) {
            (Some(why), ..) if name.is_empty() => self.pause_run(why.clone()),
            (Some(why), _, Step::Ready) => self.give_back(name, why)?,
            (Some(why), ..) => self.fail_step(name, why),
            (None, MaintenanceState::Done, _) if run.hosts.iter().all(|entry| entry.step().is_final()) => {
                self.end_run_as(MaintenanceState::Done, None);
            }
            (None, MaintenanceState::Expired, _) => {
                let pause = (run.reason.as_ref())
                    .map_or_else(Text::default, |why| text![" while it was paused: ", why]);
                let why =
                    text!["its time window has closed", pause].into_reason(Code::DeadlineExceeded.as_str());
                self.end_run_as(MaintenanceState::Expired, Some(why));
            }
            _ if name.is_empty() => return Err(outdated()),
            (None, _, Step::Unspecified) => {
                let (now_ms, why) = (
                    self.now_ms,
                    advance.waits_for.as_ref().map(|why| self.stored(bounded(why))),
                );
                let entry = self.entry_mut(name);
                (entry.waits_for, entry.waits_since_ms) = (why, now_ms);
            }
            (None, _, step) => {
                check_step(self.state, run, name, step)?;
                self.enter(name, step)?;
            }
        }
        Ok(applied())
    }

    /// Pauses the run, and puts its host back into service, because the cluster has lost another one.
    fn give_back(&mut self, name: &str, why: &Reason) -> Result<(), ApiError> {
        let entry = self.state.known_maintenance()?.host(name).ok_or_else(outdated)?;
        if !self
            .state
            .host(name)
            .is_some_and(|host| may_give_back(self.state, entry, host, self.now_ms))
        {
            return Err(outdated());
        }
        self.abort_drain_of_run(name, entry.step());
        self.set_step(name, Step::Ready);
        self.pause_run(why.clone());
        self.restore(name)
    }

    fn restore(&mut self, name: &str) -> Result<(), ApiError> {
        let restore = RestoreHostRequest {
            name: name.to_owned(),
            ..RestoreHostRequest::default()
        };
        self.restore_host(&restore).map(drop)
    }

    /// Fails the host's step. A host that cannot take its VMs is cordoned again, and keeps their list for the next attempt.
    fn fail_step(&mut self, name: &str, why: &Reason) {
        if self.entry_mut(name).step() == Step::Refilling
            && self.state.host(name).map(drain_phase) == Some(DrainPhase::Returning)
        {
            self.cordon(name, CORDON_REASON);
            if let Some(drain) = self.drain_mut(name) {
                drain.set_phase(DrainPhase::Aborted);
            }
            self.set_step(name, Step::Verifying);
        }
        self.fail_host(name, why, "");
    }

    fn enter(&mut self, name: &str, step: Step) -> Result<(), ApiError> {
        let Some(host) = self.state.host(name).cloned() else {
            self.set_step(name, step).failure =
                Some(reason(Code::HostNotFound, "it was removed from the cluster"));
            return Ok(());
        };
        match step {
            Step::Draining => self.begin_drain(name, &host)?,
            Step::Refilling => self.refill(name)?,
            _ => {}
        }
        let entry = self.entry_mut(name);
        entry.rebooted |= id_changed(&entry.boot_id, boot_id(&host));
        if step.is_out() {
            boot_id(&host).clone_into(&mut entry.boot_id);
        }
        if let Some(updates) = host.updates.as_ref().filter(|_| entry.rebooted) {
            updates.kernel.clone_into(&mut entry.new_kernel);
        }
        let summary = self.set_step(name, step).summary();
        match step {
            Step::Downloading => self.order(name, &host, UpdateAction::Download),
            Step::Updating => self.order(name, &host, UpdateAction::Install),
            Step::Rebooting => self.order(name, &host, UpdateAction::Reboot),
            Step::Done => self.host_event(event_kind!("maintenance.host_done"), name, summary),
            _ => {}
        }
        Ok(())
    }

    fn order(&mut self, name: &str, host: &Host, action: UpdateAction) {
        // A host remembers the results of orders, so an ID must not recur after a restore of the cluster either.
        let time_ms = self.state.rising_ms(self.now_ms);
        let run = self.run_mut();
        run.last_order += 1;
        let mut order = UpdateOrder {
            id: format!("{time_ms}-{}-{}", run.number, run.last_order),
            ..UpdateOrder::default()
        };
        if !run.exec {
            order.set_action(action);
            boot_id(host).clone_into(&mut order.boot_id);
            order.with_drover = run.options.as_ref().is_some_and(|options| options.with_drover);
        }
        self.entry_mut(name).order = Some(order);
    }

    /// Drains the host, and records what it has and runs.
    fn begin_drain(&mut self, name: &str, host: &Host) -> Result<(), ApiError> {
        let options = self
            .state
            .known_maintenance()?
            .options
            .clone()
            .unwrap_or_default();
        let away =
            (host.drain.iter().flat_map(|drain| &drain.vms)).filter_map(|entry| self.state.vm(&entry.vm));
        let vms = self.state.vms_on(name).chain(away).filter(runs);
        let vms: Vec<String> = vms.map(|vm| spec_of(vm).name.clone()).collect();
        self.drain_host(&DrainHostRequest {
            name: name.to_owned(),
            reason: CORDON_REASON.to_owned(),
            on_stuck: options.on_stuck,
            ignore_ceph: options.ignore_ceph,
            ..DrainHostRequest::default()
        })?;
        let (now_ms, mut had) = (self.now_ms, offers(self.state, host));
        let earlier = (self.state.maintenance_runs().rev().skip(1))
            .find_map(|run| run.host(name).filter(|entry| entry.began_ms != 0));
        if let Some(earlier) = earlier.filter(|_| is_left_by_run(host)) {
            add_sorted(&mut had, earlier.had.clone());
        }
        let entry = self.entry_mut(name);
        add_sorted(&mut entry.vms, vms);
        entry.stayed.clear();
        if entry.began_ms == 0 {
            (entry.began_ms, entry.had) = (now_ms, had);
            entry.old_kernel = host
                .updates
                .as_ref()
                .map(|updates| updates.kernel.clone())
                .unwrap_or_default();
        }
        Ok(())
    }

    /// Lets the host take VMs again.
    fn refill(&mut self, name: &str) -> Result<(), ApiError> {
        let host = self.state.host(name).ok_or_else(outdated)?;
        if !host.is_reachable() || drain_phase(host) == DrainPhase::Moving {
            return Err(outdated());
        }
        self.state.check_no_late_reboot(name, self.now_ms)?;
        let rotates =
            (self.state.known_maintenance()?.options.as_ref()).is_some_and(|options| options.rotate);
        if rotates && is_left_by_run(host) {
            self.rotate_into(name)?;
        }
        self.entry_mut(name).stayed.clear();
        self.restore(name)
    }

    /// Changes the list of VMs that return to the host: see `maintenance::rotation`.
    fn rotate_into(&mut self, name: &str) -> Result<(), ApiError> {
        let (state, run) = (&*self.state, self.state.known_maintenance()?);
        let is_free = |vm: &&Vm| runs(vm) && can_rotate(state, vm) && host_of(vm) != name;
        let next = next_host(state, run, self.now_ms).filter(|_| run.state() == MaintenanceState::Running);
        let of_next: Vec<&Vm> = (next.into_iter().flat_map(|next| state.vms_on(&next.host)))
            .filter(is_free)
            .collect();
        let listed = state
            .host(name)
            .into_iter()
            .flat_map(|host| &host.drain)
            .flat_map(|drain| &drain.vms);
        let own = listed.filter_map(|entry| state.vm(&entry.vm)).filter(is_free);
        let mut displaced = run.displaced_vms.clone();
        let (coming, staying): (Vec<&Vm>, Vec<String>) = if of_next.is_empty() {
            // The rotation ends here. If it goes on later, the next host is a first one.
            let displaced = std::mem::take(&mut displaced);
            (
                displaced
                    .iter()
                    .filter_map(|vm| state.vm(vm))
                    .filter(is_free)
                    .collect(),
                Vec::new(),
            )
        } else {
            (of_next, own.map(|vm| spec_of(vm).name.clone()).collect())
        };
        if displaced.is_empty() {
            displaced.clone_from(&staying);
        }
        let coming: Vec<(String, String, u64)> = (coming.into_iter())
            .map(|vm| (spec_of(vm).name.clone(), host_of(vm).to_owned(), epoch_of(vm)))
            .collect();
        if let Some(drain) = self.drain_mut(name) {
            drain.vms.retain(|entry| !staying.contains(&entry.vm));
        }
        for (vm, host, epoch) in &coming {
            let entry = self.drained_vm_mut(name, vm);
            if entry.to.is_empty() {
                (entry.to, entry.epoch) = (host.clone(), epoch + 1);
            }
        }
        self.run_mut().displaced_vms = displaced;
        add_sorted(
            &mut self.entry_mut(name).vms,
            coming.into_iter().map(|(vm, ..)| vm),
        );
        Ok(())
    }
}
