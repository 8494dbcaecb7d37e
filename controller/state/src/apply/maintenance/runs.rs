//! Users' commands for maintenance runs and their schedule, and the start of a scheduled run.

use drover_proto::v1::{
    AbortDrainRequest, AbortMaintenanceRequest, CommandResponse, Drain, DrainPhase, MaintenanceClient,
    MaintenanceOptions, MaintenanceRun, MaintenanceScheduleChange, MaintenanceState, MaintenanceStep as Step,
    PauseMaintenanceRequest, ResumeMaintenanceRequest, SetMaintenanceScheduleRequest, StartMaintenance,
};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx, reason};
use crate::event_kind;
use crate::fields::{check_count, check_size, invalid, listed};
use crate::hosts::{drain_phase, is_drained, is_own_drain};
use crate::limits::{HOSTS_MAX, MAINTENANCE_RUNS_MAX};
use crate::maintenance::reboots::may_reboot;
use crate::maintenance::safety::{check_no_other_out, check_own_cordon};
use crate::maintenance::selection::{
    check_hosts_exist, check_names, checked_options, checked_schedule, entries, excuse_others, skip_cordoned,
};

/// After a longer pause, the same command may be meant as a new run, which must skip no host.
const IDLE_MS_MAX: u64 = 24 * 3_600_000;
/// Maximum size of a client's ID and of its command's digest, in bytes.
const CLIENT_TEXT_BYTES_MAX: usize = 64;

fn check_client(client: &MaintenanceClient, options: &MaintenanceOptions) -> Result<(), ApiError> {
    for (field, text) in [
        ("client.id", &client.id),
        ("client.command_digest", &client.command_digest),
    ] {
        check_size(field, text.len(), "bytes", CLIENT_TEXT_BYTES_MAX)?;
        if text.is_empty() {
            return Err(invalid(
                field,
                format!("{field} is empty, expected a unique text"),
            ));
        }
    }
    if options.with_drover {
        let message = "with_drover cannot be combined with a client's command, which decides what is updated";
        return Err(invalid("with_drover", message.to_owned()));
    }
    Ok(())
}

/// The refusal of a second run.
fn unfinished(run: &MaintenanceRun) -> ApiError {
    let remedy = match run.remedy() {
        Some(remedy) => format!("{remedy}, and --anew replaces it"),
        None => "`ctl maintenance status` shows it, and `ctl maintenance abort` ends it".to_owned(),
    };
    let message = format!("{}. Only one run is allowed at a time: {remedy}", run.summary());
    ApiError::new(Code::Maintenance, message)
}

impl Tx<'_> {
    pub(crate) fn start_maintenance(&mut self, start: &StartMaintenance) -> Applied {
        if start.scheduled_ms != 0 {
            return self.start_scheduled(start);
        }
        let asked = start.asked.clone().unwrap_or_default();
        let options = checked_options(asked.options.as_ref())?;
        (asked.client.iter()).try_for_each(|client| check_client(client, &options))?;
        if let Some(run) = self.state.unfinished_maintenance() {
            let own_id = asked.client.as_ref().map_or("", |client| client.id.as_str());
            let is_same = |client: &&MaintenanceClient| {
                let has_same_hosts =
                    |known: &MaintenanceOptions| known.hosts == options.hosts && known.label == options.label;
                run.exec
                    && client.command_digest == self.state.maintenance.command_digest
                    && run.options.as_ref().is_some_and(has_same_hosts)
            };
            let heir = asked.client.as_ref().filter(|_| !asked.anew).filter(is_same);
            let is_replaced = asked.anew && (run.exec || run.state() == MaintenanceState::Paused);
            if heir.is_none() && !is_replaced {
                return Err(unfinished(run));
            }
            if !["", own_id, start.gone_client.as_str()].contains(&run.client.as_str()) {
                let message = format!(
                    "maintenance run {} of {} is in progress, and its client is still there; see `ctl maintenance status`",
                    run.number, run.requested_by
                );
                return Err(ApiError::new(Code::ClientActive, message));
            }
            if let Some(client) = heir {
                return self.take_over(client, options);
            }
        }
        check_hosts_exist(self.state, &options)?;
        let run = self.new_run(start, options, asked.client.as_ref());
        let maintains = |host: &str| run.host(host).is_some_and(|entry| !entry.step().is_final());
        (self.state).check_no_reboot_pending(self.now_ms, |host| asked.anew && maintains(host))?;
        check_no_other_out(self.state, &run, true)?;
        let due = run.hosts.iter().filter(|entry| !entry.step().is_final());
        (due.filter_map(|entry| self.state.host(&entry.host))).try_for_each(check_own_cordon)?;
        if self.state.unfinished_maintenance().is_some() {
            self.abort_run(&format!("{} has replaced it with a new run", self.caller));
        }
        self.insert_run(
            run,
            asked
                .client
                .map(|client| client.command_digest)
                .unwrap_or_default(),
        );
        Ok(self.run_response())
    }

    /// Starts the run of the schedule. Unlike a user's, it is not refused for a host that is down: it pauses, which is a problem.
    fn start_scheduled(&mut self, start: &StartMaintenance) -> Applied {
        if let Some(run) = self.state.unfinished_maintenance() {
            return Err(unfinished(run));
        }
        self.state.check_no_reboot_pending(self.now_ms, |_| false)?;
        let schedule = (self.state.maintenance.schedule.as_mut())
            .filter(|schedule| schedule.since_ms < start.scheduled_ms)
            .ok_or_else(|| ApiError::new(Code::Changed, "the schedule has changed in the meantime"))?;
        schedule.since_ms = start.scheduled_ms;
        let (options, window_ms) = (schedule.options.clone().unwrap_or_default(), schedule.window_ms);
        let mut run = self.new_run(start, options, None);
        skip_cordoned(self.state, run.options.get_or_insert_default(), &mut run.hosts);
        run.window_end_ms = start.scheduled_ms.saturating_add(window_ms);
        "schedule".clone_into(&mut run.requested_by);
        self.insert_run(run, String::new());
        Ok(self.run_response())
    }

    fn new_run(
        &self,
        start: &StartMaintenance,
        mut options: MaintenanceOptions,
        client: Option<&MaintenanceClient>,
    ) -> MaintenanceRun {
        let first = if client.is_some() {
            Step::Ready
        } else {
            Step::Queued
        };
        let mut hosts = entries(self.state, &options, &start.controller_hosts, first);
        for entry in &mut hosts {
            entry.step_since_ms = self.now_ms;
        }
        excuse_others(self.state, &mut options, &hosts);
        MaintenanceRun {
            number: self
                .state
                .maintenance
                .runs
                .last()
                .map_or(1, |last| last.number + 1),
            revision: 1,
            state: MaintenanceState::Running.into(),
            options: Some(options),
            exec: client.is_some(),
            client: client.map(|client| client.id.clone()).unwrap_or_default(),
            requested_by: self.caller.to_owned(),
            started_ms: self.now_ms,
            changed_ms: self.now_ms,
            resumed_ms: self.now_ms,
            hosts,
            unpatched_controllers: start.unpatched_controllers.clone(),
            ..MaintenanceRun::default()
        }
    }

    fn insert_run(&mut self, run: MaintenanceRun, command_digest: String) {
        let names: Vec<String> = run.hosts.iter().map(|entry| entry.host.clone()).collect();
        let message = format!(
            "{} started maintenance run {} for {}",
            run.requested_by,
            run.number,
            listed(&names)
        );
        self.forget_commands();
        self.state.maintenance.command_digest = command_digest;
        self.state
            .maintenance
            .runs
            .push(run.number, run, MAINTENANCE_RUNS_MAX);
        self.run_event(event_kind!("maintenance.started"), message);
    }

    /// Gives the unfinished run to a client with the same command, and resumes it with that client's options.
    fn take_over(&mut self, client: &MaintenanceClient, mut options: MaintenanceOptions) -> Applied {
        let run = self.state.known_maintenance()?;
        let has_progress = run
            .hosts
            .iter()
            .any(|entry| (Step::Rebooting..=Step::Done).contains(&entry.step()));
        if has_progress && self.now_ms.saturating_sub(run.changed_ms) > IDLE_MS_MAX {
            let message = format!(
                "{}. It has been idle for over a day: start again with --anew, or run `ctl maintenance resume` and repeat this command to do only its remaining hosts",
                run.summary()
            );
            return Err(ApiError::new(Code::Maintenance, message));
        }
        let known = run.options.iter().flat_map(|known| known.skip.clone()).collect();
        let mut skip = std::mem::replace(&mut options.skip, known);
        skip.retain(|name| !options.skip.contains(name));
        check_names(self.state, "skip", &skip)?;
        self.state.check_may_skip(&skip, self.now_ms)?;
        let is_new = run.client != client.id;
        let run = self.run_mut();
        run.options = Some(options);
        client.id.clone_into(&mut run.client);
        self.resume(&skip, is_new);
        Ok(self.run_response())
    }

    pub(crate) fn pause_maintenance(&mut self, pause: &PauseMaintenanceRequest) -> Applied {
        let run = self.state.known_maintenance()?;
        let is_running = run.state() == MaintenanceState::Running;
        if pause.client.is_empty() && is_running {
            self.pause_run(reason(
                Code::Cancelled,
                format!("{} has paused the run", self.caller),
            ));
        } else if !pause.client.is_empty() && pause.client == run.client {
            self.run_mut().client.clear();
            self.pause_run(reason(
                Code::ClientLost,
                "the client that runs the command for each host has left",
            ));
        }
        Ok(self.run_response())
    }

    pub(crate) fn resume_maintenance(&mut self, asked: &ResumeMaintenanceRequest) -> Applied {
        let run = self.state.known_maintenance()?;
        check_count("skip", asked.skip.len(), HOSTS_MAX)?;
        check_names(self.state, "skip", &asked.skip)?;
        self.state.check_may_skip(&asked.skip, self.now_ms)?;
        let has_lost_client = run.exec && run.client.is_empty();
        self.resume(&asked.skip, has_lost_client);
        Ok(self.run_response())
    }

    /// Skips hosts, and repeats the steps that have failed. With `has_new_client`, the previous one's commands are repeated too.
    fn resume(&mut self, skip: &[String], has_new_client: bool) {
        let (now_ms, caller) = (self.now_ms, self.caller);
        let run = self.run_mut();
        let was_paused = run.state() == MaintenanceState::Paused;
        let why = run.reason.take();
        run.controllers_confirmed |= why.is_some_and(|why| why.code == Code::UpgradeOrder.as_str());
        run.set_state(MaintenanceState::Running);
        run.resumed_ms = now_ms;
        let skipped = &mut run.options.get_or_insert_default().skip;
        for name in skip {
            if !skipped.contains(name) {
                skipped.push(name.clone());
            }
        }
        let (number, exec, hosts) = (run.number, run.exec, run.hosts.clone());
        for entry in hosts.into_iter().filter(|entry| !entry.step().is_final()) {
            let (name, step) = (entry.host.as_str(), entry.step());
            if skip.contains(&entry.host) {
                self.abort_drain_of_run(name, step);
                let may_reboot = may_reboot(self.run_mut(), &entry);
                let skipped = self.set_step(name, Step::Skipped);
                skipped.failure = entry.failure;
                if may_reboot {
                    skipped.boot_id = entry.boot_id;
                }
                continue;
            }
            let is_drained = self.state.host(name).is_some_and(is_drained);
            let next = match (step, entry.failure.is_some()) {
                (Step::Downloading, true) => Step::Queued,
                (Step::Draining | Step::Updating, true) => Step::Ready,
                (Step::Updating, false) if exec && (has_new_client || !is_drained) => Step::Ready,
                (Step::Draining | Step::Updating, false) if entry.order.is_none() && !is_drained => {
                    Step::Ready
                }
                (_, true) => step,
                _ => {
                    self.entry_mut(name).waits_for = None;
                    continue;
                }
            };
            self.set_step(name, next);
        }
        if was_paused {
            self.run_event(
                event_kind!("maintenance.resumed"),
                format!("{caller} resumed maintenance run {number}"),
            );
        }
    }

    pub(crate) fn abort_maintenance(&mut self, _: &AbortMaintenanceRequest) -> Applied {
        match self.state.known_maintenance() {
            Ok(_) => self.abort_run(&format!("{} has aborted it", self.caller)),
            Err(fault) => self.forget_commands().then_some(()).ok_or(fault)?,
        }
        Ok(self.run_response())
    }

    /// Stops waiting for the commands of the last run, which has ended. Returns whether it had any.
    fn forget_commands(&mut self) -> bool {
        let has_commands = self.state.has_maintenance_orders();
        if has_commands {
            for entry in &mut self.run_mut().hosts {
                entry.order = None;
            }
        }
        has_commands
    }

    /// Ends the run of a restored backup, whose hosts may have been maintained since.
    pub(crate) fn end_restored_maintenance(&mut self) {
        if self.state.unfinished_maintenance().is_some() {
            self.abort_run("the cluster was restored from a backup");
        }
    }

    fn abort_run(&mut self, why: &str) {
        for entry in self.run_mut().hosts.clone() {
            self.abort_drain_of_run(&entry.host, entry.step());
        }
        self.end_run_as(MaintenanceState::Aborted, Some(reason(Code::Cancelled, why)));
        // A scheduled time that has passed in the meantime must not start the next run at once.
        if self.state.maintenance.schedule.is_some()
            && let Some(schedule) = self.state.maintenance.schedule.as_mut()
        {
            schedule.since_ms = schedule.since_ms.max(self.now_ms);
        }
    }

    /// Aborts the host's drain if the run is waiting for it.
    pub(super) fn abort_drain_of_run(&mut self, name: &str, step: Step) {
        let host = self
            .state
            .host(name)
            .filter(|host| drain_phase(host) == DrainPhase::Moving);
        // A host that shuts down has taken the drain over, and still needs it.
        let is_own = |drain: &Drain| is_own_drain(name, drain);
        if step == Step::Draining && host.is_some_and(|host| !host.drain.iter().any(is_own)) {
            let abort = AbortDrainRequest {
                name: name.to_owned(),
                ..AbortDrainRequest::default()
            };
            // Ignore the error: the abort is refused only for a drain that is not in progress.
            let _ = self.abort_drain(&abort);
        }
    }

    pub(crate) fn set_maintenance_schedule(&mut self, asked: &SetMaintenanceScheduleRequest) -> Applied {
        let checked = asked
            .schedule
            .as_ref()
            .map(|schedule| checked_schedule(self.state, schedule));
        let mut schedule = checked.transpose()?;
        let caller = self.caller;
        let message = match &mut schedule {
            Some(schedule) => {
                schedule.since_ms = self.now_ms;
                let days = match schedule.days.is_empty() {
                    true => "every day".to_owned(),
                    false => schedule.days.join(", "),
                };
                let (time, zone) = (&schedule.time, &schedule.time_zone);
                format!("{caller} scheduled maintenance runs for {time} {zone}, {days}")
            }
            None => format!("{caller} removed the schedule of maintenance runs"),
        };
        if schedule.is_some() || self.state.maintenance.schedule.is_some() {
            self.run_event(event_kind!("maintenance.schedule"), message);
        }
        self.state.maintenance.schedule = schedule.clone().into();
        let change = MaintenanceScheduleChange {
            schedule,
            ..MaintenanceScheduleChange::default()
        };
        Ok(CommandResponse {
            maintenance_schedule_change: Some(Box::new(change)),
            ..CommandResponse::default()
        })
    }
}
