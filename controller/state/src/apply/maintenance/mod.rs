//! The commands of maintenance runs. `crate::maintenance` explains the steps, and has the rules.

mod reports;
mod runs;
mod steps;

use drover_proto::text::Text;
use drover_proto::v1::{
    CommandResponse, Host, MaintenanceHost, MaintenanceRun, MaintenanceState, MaintenanceStep, Reason,
};
use drover_proto::{ApiError, Code, text};

use crate::apply::{Tx, bounded, reason};
use crate::event_kind;
use crate::fields::listed;
use crate::maintenance::safety::is_left_by_run;
use crate::notifications::EventKind;
use crate::state::State;

impl State {
    fn known_maintenance(&self) -> Result<&MaintenanceRun, ApiError> {
        self.unfinished_maintenance().ok_or_else(|| {
            let message =
                "no maintenance run is in progress or paused; `ctl maintenance list` shows the earlier ones";
            ApiError::new(Code::MaintenanceNotFound, message)
        })
    }
}

impl Tx<'_> {
    /// The newest run, which the caller is about to change.
    fn run_mut(&mut self) -> &mut MaintenanceRun {
        let runs = &mut self.state.maintenance.runs;
        let number = runs.last().map(|run| run.number);
        let run = number.and_then(|number| runs.get_mut(&number));
        let run = run.expect("the caller has checked that there is a run");
        run.revision += 1;
        if run.is_unfinished() {
            run.changed_ms = self.now_ms;
        }
        run
    }

    fn entry_mut(&mut self, host: &str) -> &mut MaintenanceHost {
        let entry = self.run_mut().hosts.iter_mut().find(|entry| entry.host == host);
        entry.expect("the caller has checked that the run has the host")
    }

    /// Begins a step of the host, and withdraws the order of the previous one.
    fn set_step(&mut self, host: &str, step: MaintenanceStep) -> &mut MaintenanceHost {
        let now_ms = self.now_ms;
        let entry = self.entry_mut(host);
        entry.set_step(step);
        (entry.step_since_ms, entry.order) = (now_ms, None);
        (entry.waits_for, entry.waits_since_ms, entry.failure, entry.output) = Default::default();
        if step.is_final() {
            (entry.boot_id, entry.vms) = Default::default();
        }
        if step == MaintenanceStep::Done {
            entry.had = Vec::new();
        }
        entry
    }

    /// Pauses the run. A later cause replaces only a user's pause, so that the first failure stays in view.
    fn pause_run(&mut self, why: Reason) {
        let why = self.stored(bounded(&why));
        let run = self.run_mut();
        if (run.reason.as_ref()).is_some_and(|known| known.code != Code::Cancelled.as_str()) {
            return;
        }
        run.set_state(MaintenanceState::Paused);
        run.reason = Some(why.clone());
        let message = text![format!("maintenance run {} is paused: ", run.number), &why];
        self.run_event(event_kind!("maintenance.paused"), message);
    }

    /// Fails the host's step, withdraws its order, and pauses the run.
    fn fail_host(&mut self, host: &str, why: &Reason, output: &str) {
        let why = self.stored(bounded(why));
        let entry = self.entry_mut(host);
        (entry.order, entry.waits_for, entry.failure) = (None, None, Some(why.clone()));
        output.clone_into(&mut entry.output);
        self.pause_run(text![host, ": ", &why].into_reason(&why.code));
    }

    /// Ends the run, and reports its result in one event.
    fn end_run_as(&mut self, state: MaintenanceState, why: Option<Reason>) {
        let entries = self
            .state
            .unfinished_maintenance()
            .into_iter()
            .flat_map(|run| &run.hosts);
        let left = entries
            .filter(|entry| entry.began_ms != 0 && self.state.host(&entry.host).is_some_and(is_left_by_run));
        let left: Vec<String> = left.map(|entry| entry.host.clone()).collect();
        let cordoned = format!("still cordoned until `ctl host restore`: {}", listed(&left));
        let why = match why {
            why if left.is_empty() => why,
            Some(why) => Some(text![&why, "; ", cordoned].into_reason(&why.code)),
            None => Some(reason(Code::Cordoned, cordoned)),
        };
        let why = why.map(|why| self.stored(bounded(&why)));
        let run = self.run_mut();
        run.set_state(state);
        let may_have_commands = run.exec && !run.client.is_empty();
        (run.reason, run.client, run.displaced_vms) = (why, String::new(), Vec::new());
        for entry in &mut run.hosts {
            (entry.waits_for, entry.vms) = Default::default();
            entry.order.take_if(|_| !may_have_commands);
            // The next run must not take a host that this one has broken for a healthy one.
            if !left.contains(&entry.host) {
                entry.had = Vec::new();
            }
        }
        let cause = (run.reason.as_ref()).map_or_else(Text::default, |why| text!["; ", why]);
        let message = text![run.summary(), cause];
        self.run_event(event_kind!("maintenance.ended"), message);
    }

    fn run_event(&mut self, kind: EventKind, message: impl Into<Text>) {
        self.event(kind, format!("cluster/{}", self.state.cluster_id), message);
    }

    fn run_response(&self) -> CommandResponse {
        CommandResponse {
            maintenance_run: self.state.maintenance.runs.last().cloned().map(Box::new),
            current: true,
            ..CommandResponse::default()
        }
    }

    /// Removes the cordon of a run, which a user is about to replace. No run lifts that one.
    pub(super) fn take_cordon_from_run(&mut self, name: &str) {
        let is_runs = |host: &Host| {
            is_left_by_run(host) && host.cordon.iter().all(|cordon| cordon.requested_by == "leader")
        };
        if self.caller.starts_with("user/")
            && self.state.host(name).is_some_and(is_runs)
            && let Some(host) = self.state.hosts.get_mut(name)
        {
            host.cordon = None;
        }
    }

    /// Records a VM that cannot return to a host of the run.
    pub(super) fn note_staying_vm(&mut self, host: &str, vm: &str) {
        let entry = self.state.unfinished_maintenance().and_then(|run| run.host(host));
        if entry.is_some_and(|entry| entry.step().is_out()) {
            steps::add_sorted(&mut self.entry_mut(host).stayed, [vm.to_owned()]);
        }
    }

    /// Keeps a rotation from moving a VM that a user has placed.
    pub(super) fn forget_displaced_vm(&mut self, vm: &str) {
        let is_listed = |run: &MaintenanceRun| run.displaced_vms.iter().any(|name| name == vm);
        if self.state.unfinished_maintenance().is_some_and(is_listed) {
            self.run_mut().displaced_vms.retain(|name| name != vm);
        }
    }

    /// Removes a deleted VM from the run, so that it leaves a new VM of this name alone.
    pub(super) fn forget_maintained_vm(&mut self, vm: &str) {
        self.forget_displaced_vm(vm);
        let mut entries = self
            .state
            .unfinished_maintenance()
            .into_iter()
            .flat_map(|run| &run.hosts);
        if entries.any(|entry| entry.vms.iter().any(|name| name == vm)) {
            for entry in &mut self.run_mut().hosts {
                entry.vms.retain(|name| name != vm);
            }
        }
    }
}
