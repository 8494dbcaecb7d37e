//! The leader's next command for the unfinished run. The results of orders advance the run in `apply`; everything that waits
//! for a condition or a time is decided here.

use drover_proto::maintenance::{CLIENT_INTERVAL, CLIENT_TIMEOUT};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AdvanceMaintenance, DrainPhase, DrainPlan, Host, MaintenanceHost, MaintenanceOptions, MaintenanceRun,
    MaintenanceState, MaintenanceStep as Step, Reason, VmState,
};
use drover_proto::version::{PREVIOUS, is_too_old};
use drover_proto::{ApiError, Code};

use super::health::{
    check_ceph_daemons, check_not_shunned, check_offers, check_takes_vms, may_give_back, vm_not_running,
};
use super::safety::{
    check_drained, check_may_drain, check_no_other_out, check_own_cordon, check_up, has_room_for,
    is_left_by_run, is_window_closed, next_host,
};
use super::vmm_upgrades::{Upgrade, next_upgrade};
use crate::fields::listed;
use crate::hosts::{drain_phase, host_name, id_changed};
use crate::scheduling::drain::{self, admit};
use crate::scheduling::drain_waits::{is_restarting, why_off};
use crate::state::{State, is_committed, occupies};

/// Number of hosts that download at a time, to spare the package mirror.
const DOWNLOADS_MAX: usize = 16;
/// How long a condition may last that usually passes by itself, in ms.
const PATIENCE_MS: u64 = 60_000;
/// How long a host's pools, controller and Ceph daemons may take to return after its agent, in ms.
const RETURN_MS: u64 = 4 * 60_000;
/// How long a VM may wait for a host after the maintenance, in ms. It covers the next round of placement.
const PLACEMENT_MS: u64 = 10_000;

/// What the leader knows besides the state.
pub struct Facts<'a> {
    /// The cluster's time, in Unix milliseconds.
    pub now_ms: u64,
    /// How long this controller has led, in ms. No time limit counts from before that.
    pub leading_ms: u64,
    /// The controllers that do not answer.
    pub missing_controllers: Vec<String>,
    /// The hosts on whose machines a controller runs.
    pub controller_hosts: Vec<String>,
    /// The hosts without whose machines the other hosts' leases would expire.
    pub vital_hosts: Vec<String>,
    /// How long the run's client has been silent, in ms.
    pub client_silence_ms: u64,
    /// Whether the leader has heard this host within this many ms.
    pub has_heard: &'a dyn Fn(&str, u64) -> bool,
}

/// The command that the unfinished run needs now.
pub fn plan(state: &State, facts: &Facts<'_>) -> Option<Kind> {
    let run = state.unfinished_maintenance()?;
    let planner = Planner {
        state,
        facts,
        run,
        options: run.options.as_ref()?,
        is_running: run.state() == MaintenanceState::Running,
    };
    planner.plan()
}

/// What a host's step needs. A step that can simply go on has none.
enum Verdict {
    Enter(Step),
    /// The step is held up, and has failed after the given time in ms.
    Wait(ApiError, u64),
    /// Like `Wait`, but the cause is outside the host, so only the run pauses.
    Blocked(ApiError, u64),
    /// The run pauses, and puts the host back into service, because another one is out.
    GiveBack(ApiError),
}

struct Planner<'a> {
    state: &'a State,
    facts: &'a Facts<'a>,
    run: &'a MaintenanceRun,
    options: &'a MaintenanceOptions,
    is_running: bool,
}

impl Planner<'_> {
    fn plan(&self) -> Option<Kind> {
        let (run, now_ms) = (self.run, self.facts.now_ms);
        let count = |step| run.hosts.iter().filter(|entry| entry.step() == step).count();
        let (queued, downloading) = (count(Step::Queued), count(Step::Downloading));
        let is_closed = is_window_closed(run, now_ms);
        let next = next_host(self.state, run, now_ms).filter(|next| {
            self.is_running && queued + downloading == 0 && has_room_for(self.state, run, next)
        });
        let may_download = self.is_running && downloading < DOWNLOADS_MAX && !is_closed;
        for entry in run.hosts.iter().filter(|entry| !entry.step().is_final()) {
            let verdict = match (self.state.host(&entry.host), entry.step()) {
                (None, _) => Some(Verdict::Enter(Step::Skipped)),
                _ if entry.failure.is_some() => continue,
                (Some(host), Step::Queued) if may_download => Some(before_download(host)),
                (Some(host), Step::Ready) if next.is_some_and(|next| next.host == entry.host) => {
                    self.before_drain(entry, host)
                }
                (Some(host), _) => self.examine(entry, host),
            };
            if let Some(command) = self.command_for(entry, verdict) {
                return Some(command);
            }
        }
        let left = || run.hosts.iter().filter(|entry| !entry.step().is_final());
        if left().next().is_none() {
            return self.is_running.then(|| self.finish()).flatten();
        }
        let is_out = |entry: &MaintenanceHost| {
            let is_cordoned = self.state.host(&entry.host).is_some_and(is_left_by_run);
            (entry.step().is_out() && entry.failure.is_none()) || (entry.began_ms != 0 && is_cordoned)
        };
        (is_closed && !left().any(is_out))
            .then(|| self.advance("", |advance| advance.set_end(MaintenanceState::Expired)))
    }

    fn finish(&self) -> Option<Kind> {
        match next_upgrade(self.state, self.run) {
            Upgrade::Begin(_) if is_window_closed(self.run, self.facts.now_ms) => {
                Some(self.advance("", |advance| advance.set_end(MaintenanceState::Expired)))
            }
            Upgrade::Begin(plan) => Some(Kind::PlanMigration(plan)),
            Upgrade::InProgress => None,
            Upgrade::Failed(fault) => Some(self.advance("", |advance| advance.pause = Some(fault.into()))),
            Upgrade::Complete => Some(self.advance("", |advance| advance.set_end(MaintenanceState::Done))),
        }
    }

    /// Turns a verdict into a command. A wait is recorded at once, and pauses the run when it has lasted.
    fn command_for(&self, entry: &MaintenanceHost, verdict: Option<Verdict>) -> Option<Kind> {
        let host = entry.host.as_str();
        let (fault, limit_ms, culprit) = match verdict {
            None => return entry.waits_for.is_some().then(|| self.advance(host, |_| {})),
            Some(Verdict::Enter(step)) => return Some(self.advance(host, |advance| advance.set_enter(step))),
            Some(Verdict::GiveBack(fault)) => {
                return Some(self.advance(host, |advance| {
                    advance.set_enter(Step::Ready);
                    advance.pause = Some(fault.into());
                }));
            }
            Some(Verdict::Wait(fault, limit_ms)) => (fault, limit_ms, host),
            Some(Verdict::Blocked(..)) if !self.is_running => return None,
            Some(Verdict::Blocked(fault, limit_ms)) => (fault, limit_ms, ""),
        };
        let why = Reason::from(fault);
        let is_known = entry
            .waits_for
            .as_ref()
            .is_some_and(|known| known.code == why.code);
        if limit_ms == 0 || (is_known && self.elapsed_ms(entry.waits_since_ms) >= limit_ms) {
            return Some(self.advance(culprit, |advance| advance.pause = Some(why)));
        }
        (!is_known).then(|| self.advance(host, |advance| advance.waits_for = Some(why)))
    }

    fn advance(&self, host: &str, fill: impl FnOnce(&mut AdvanceMaintenance)) -> Kind {
        let mut advance = AdvanceMaintenance {
            run: self.run.number,
            revision: self.run.revision,
            host: host.to_owned(),
            ..AdvanceMaintenance::default()
        };
        fill(&mut advance);
        Kind::AdvanceMaintenance(advance)
    }

    fn elapsed_ms(&self, since_ms: u64) -> u64 {
        (self.facts.now_ms.saturating_sub(since_ms)).min(self.facts.leading_ms)
    }

    /// Fails a step that has exceeded the run's time limit.
    fn overdue(&self, entry: &MaintenanceHost, what: &str) -> Option<Verdict> {
        let limit_s = self.options.timeout_ms.div_ceil(1_000);
        (self.elapsed_ms(entry.step_since_ms) >= self.options.timeout_ms).then(|| {
            let message = format!("{what} within the time limit of {limit_s} s");
            Verdict::Wait(ApiError::new(Code::DeadlineExceeded, message), 0)
        })
    }

    fn examine(&self, entry: &MaintenanceHost, host: &Host) -> Option<Verdict> {
        let has_order = entry.order.is_some();
        if self.is_running
            && matches!(entry.step(), Step::Draining | Step::Updating)
            && let Err(fault) = check_no_other_out(self.state, self.run, true)
                .and_then(|()| self.check_permit_is_free(&entry.host))
        {
            if may_give_back(self.state, entry, host, self.facts.now_ms) {
                return Some(Verdict::GiveBack(fault));
            }
            // The drain may wait for the other host until its deadline.
            if entry.step() == Step::Draining && drain_phase(host) == DrainPhase::Moving {
                return Some(Verdict::Blocked(fault, 0));
            }
        }
        match entry.step() {
            Step::Downloading => match check_up(host) {
                Ok(()) => self.overdue(entry, "the host has not downloaded its updates"),
                Err(fault) => Some(Verdict::Wait(fault, 0)),
            },
            Step::Draining => self.after_drain(host),
            // The client enforces the time limit of its command.
            Step::Updating if self.run.exec => self.lost_client(),
            Step::Updating if has_order => self.overdue(entry, "the host has not installed its updates"),
            Step::Updating => self.after_installation(entry, host),
            Step::Rebooting => self.after_reboot(entry, host),
            Step::Verifying => Some(self.before_refill(entry, host)),
            Step::Refilling => self.after_refill(entry, host),
            _ => None,
        }
    }

    fn before_drain(&self, entry: &MaintenanceHost, host: &Host) -> Option<Verdict> {
        let checked =
            check_may_drain(self.state, self.run, host).and_then(|()| self.check_upgrade_order(entry, host));
        if let Err(fault) = checked {
            return Some(Verdict::Blocked(fault, 0));
        }
        if let Err(fault) = self.check_permit_is_free(&entry.host) {
            return Some(Verdict::Blocked(fault, PATIENCE_MS.min(self.options.timeout_ms)));
        }
        // These checks are slow with many VMs, so they come last.
        match self.disturb(host, Step::Draining)? {
            Verdict::Enter(_) if !self.can_join_others(&entry.host) => None,
            Verdict::Enter(step) if !is_left_by_run(host) => Some(match admit(self.state, &entry.host) {
                Ok(()) => Verdict::Enter(step),
                Err(fault) => Verdict::Blocked(fault, 0),
            }),
            verdict => Some(verdict),
        }
    }

    /// Whether the host's VMs find room while the run has other hosts out.
    fn can_join_others(&self, host: &str) -> bool {
        let out = || self.run.hosts.iter().filter(|entry| entry.step().is_out());
        if out().next().is_none() {
            return true;
        }
        // Another drain may need this host as its target, unless most hosts remain.
        let remain_most = 4 * (out().count() + 1) <= self.state.hosts().count();
        let fits = |plan: DrainPlan| plan.moves.iter().all(|planned| planned.obstacle.is_none());
        (remain_most || out().all(|entry| entry.step() != Step::Draining))
            && drain::plan(self.state, host).is_ok_and(fits)
    }

    /// Refuses to empty a storage host whose drain cannot end, because a skipped host has Ceph's permit, or may go down
    /// without it.
    fn check_permit_is_free(&self, host: &str) -> Result<(), ApiError> {
        if self.options.ignore_ceph || !self.state.is_gated_by_ceph(host) {
            return Ok(());
        }
        let rival = self
            .state
            .ceph_rival(host, |name| self.state.is_gated_by_ceph(name));
        rival.map_or(Ok(()), |rival| {
            let message = format!("Ceph can spare only one host, and {rival}");
            Err(ApiError::new(Code::CephUnsafe, message))
        })
    }

    /// Refuses to give a host Drover's new packages before the controllers that this run cannot upgrade.
    fn check_upgrade_order(&self, entry: &MaintenanceHost, host: &Host) -> Result<(), ApiError> {
        let is_behind = |host: &Host| {
            host.updates
                .as_ref()
                .is_none_or(|updates| updates.drover_packages > 0)
        };
        if !self.options.with_drover
            || self.run.controllers_confirmed
            || entry.has_controller
            || !is_behind(host)
        {
            return Ok(());
        }
        let is_done = |name: &str| {
            self.run
                .host(name)
                .is_some_and(|entry| entry.step() == Step::Done)
        };
        let behind = (self.facts.controller_hosts.iter())
            .filter(|name| !is_done(name) && self.state.host(name).is_some_and(is_behind));
        let names: Vec<String> = behind.chain(&self.run.unpatched_controllers).cloned().collect();
        if names.is_empty() {
            return Ok(());
        }
        let message = format!(
            "all controllers need Drover's new packages before {}, but this run cannot upgrade {}; save the cluster with `ctl cluster backup`, and upgrade them by hand unless that is done",
            entry.host,
            listed(&names)
        );
        Err(ApiError::new(Code::UpgradeOrder, message))
    }

    /// Enters a step that takes the host out or may reboot it, if the rest of the cluster can do without the host.
    fn disturb(&self, host: &Host, step: Step) -> Option<Verdict> {
        if !self.is_running {
            return None;
        }
        if let Err(fault) = check_no_other_out(self.state, self.run, is_left_by_run(host)) {
            return Some(Verdict::Blocked(fault, 0));
        }
        let checked = (self.check_controllers())
            .and_then(|()| self.check_hosts_heard(host_name(host)))
            .and_then(|()| self.check_no_freeze(host_name(host)));
        if let Err(fault) = checked {
            return Some(Verdict::Blocked(fault, PATIENCE_MS.min(self.options.timeout_ms)));
        }
        let is_client_late = u128::from(self.facts.client_silence_ms) > 2 * CLIENT_INTERVAL.as_millis();
        match self.lost_client() {
            None if self.run.exec && is_client_late => None,
            verdict => verdict.or(Some(Verdict::Enter(step))),
        }
    }

    fn lost_client(&self) -> Option<Verdict> {
        let is_silent = u128::from(self.facts.client_silence_ms) >= CLIENT_TIMEOUT.as_millis();
        (self.run.exec && (self.run.client.is_empty() || is_silent)).then(|| {
            let message = "the client that runs the command for each host is gone";
            Verdict::Blocked(ApiError::new(Code::ClientLost, message), 0)
        })
    }

    fn check_controllers(&self) -> Result<(), ApiError> {
        if self.facts.missing_controllers.is_empty() {
            return Ok(());
        }
        let message = format!(
            "not all controllers answer: {}; bring them back, or replace them with `ctl controller replace`",
            listed(&self.facts.missing_controllers)
        );
        Err(ApiError::new(Code::ControllerNeeded, message))
    }

    /// Refuses to go on while a host may have failed. The state shows it as up until its lease has expired.
    fn check_hosts_heard(&self, host: &str) -> Result<(), ApiError> {
        let within_ms = self.state.host_timeout_ms() / 2;
        let is_awaited = |name: &str| {
            !self.options.skip.iter().any(|skipped| skipped == name)
                && (name == host || self.run.host(name).is_none_or(|entry| !entry.step().is_out()))
        };
        let mut hosts = self.state.hosts().map(host_name);
        let silent = hosts.find(|name| !(self.facts.has_heard)(name, within_ms) && is_awaited(name));
        silent.map_or(Ok(()), |name| {
            let message = format!("the leader has no recent heartbeat of {name}");
            Err(ApiError::new(Code::HostUnreachable, message))
        })
    }

    fn check_no_freeze(&self, host: &str) -> Result<(), ApiError> {
        let is_vital = self.facts.vital_hosts.iter().any(|vital| vital == host);
        if !is_vital || !self.state.vms().any(|vm| occupies(vm) && !vm.without_lease) {
            return Ok(());
        }
        let message = format!(
            "a reboot of {host} would freeze the guests that need a lease, because the controllers and the witnesses would lose their majorities; run controllers on three machines, set these VMs to `--restart auto`, or go on without the host with `--skip {host}`"
        );
        Err(ApiError::new(Code::ControllerNeeded, message))
    }

    fn after_drain(&self, host: &Host) -> Option<Verdict> {
        if drain_phase(host) == DrainPhase::Moving {
            return None;
        }
        if let Err(fault) = check_drained(self.state, host) {
            return Some(self.not_drained(host, fault));
        }
        // A guest that the drain has shut down returns later only if it runs elsewhere by then.
        let drain = host.drain.as_ref()?;
        let mut restarting = (drain.vms.iter().filter(|entry| is_restarting(entry)))
            .filter_map(|entry| self.state.vm(&entry.vm));
        if self.elapsed_ms(drain.changed_ms) < PATIENCE_MS
            && restarting.any(|vm| why_off(self.state, vm).is_none())
        {
            return None;
        }
        self.disturb(host, Step::Updating)
    }

    /// Ceph can withdraw its consent to a drain, and give it again.
    fn not_drained(&self, host: &Host, fault: ApiError) -> Verdict {
        let may_pass = fault.code == Code::CephUnsafe && self.state.ceph().has_permit(host_name(host));
        Verdict::Wait(fault, if may_pass { RETURN_MS } else { 0 })
    }

    fn after_installation(&self, entry: &MaintenanceHost, host: &Host) -> Option<Verdict> {
        let Some(updates) = &host.updates else {
            return self.overdue(entry, "the host has not reported whether it needs a reboot");
        };
        if !updates.needs_reboot() {
            return Some(Verdict::Enter(Step::Verifying));
        }
        match check_drained(self.state, host) {
            Ok(()) => self.disturb(host, Step::Rebooting),
            // Somebody has repeated the drain.
            Err(_) if drain_phase(host) == DrainPhase::Moving => None,
            Err(fault) => self.is_running.then(|| self.not_drained(host, fault)),
        }
    }

    fn after_reboot(&self, entry: &MaintenanceHost, host: &Host) -> Option<Verdict> {
        let has_rebooted = host
            .spec
            .as_ref()
            .is_some_and(|spec| id_changed(&entry.boot_id, &spec.boot_id));
        // Only a heartbeat after the time to settle shows that the host has not begun to shut down.
        let settled_ms =
            (self.elapsed_ms(entry.step_since_ms)).checked_sub(self.options.settle_ms.unwrap_or(0));
        let has_settled =
            self.run.exec && settled_ms.is_some_and(|ms| (self.facts.has_heard)(&entry.host, ms));
        if host.is_reachable() && (has_rebooted || has_settled) {
            return Some(Verdict::Enter(Step::Verifying));
        }
        match host.is_reachable() {
            true if self.run.exec => None,
            // The order was withdrawn when the step failed, so the host needs its drain and a new order.
            true if entry.order.is_none() => Some(Verdict::Enter(Step::Ready)),
            true => (self.overdue(entry, "the host has not rebooted"))
                .or_else(|| self.before_late_reboot(entry, host)),
            false => self.overdue(entry, "the host has not returned").or_else(|| {
                let fault = ApiError::new(Code::HostDown, "the host is not back yet");
                self.is_late(entry).then_some(Verdict::Wait(fault, u64::MAX))
            }),
        }
    }

    fn is_late(&self, entry: &MaintenanceHost) -> bool {
        self.facts.now_ms.saturating_sub(entry.step_since_ms) >= PATIENCE_MS
    }

    /// Checks again whether a host may reboot that has not done so yet. It does not get its order while the step waits.
    fn before_late_reboot(&self, entry: &MaintenanceHost, host: &Host) -> Option<Verdict> {
        // At first, the host's own shutdown explains a missing controller or heartbeat.
        let verdict = match self.is_late(entry) {
            true => self.disturb(host, Step::Rebooting),
            false => {
                (check_no_other_out(self.state, self.run, true).err()).map(|fault| Verdict::Blocked(fault, 0))
            }
        };
        verdict.filter(|verdict| matches!(verdict, Verdict::Blocked(..)))
    }

    fn before_refill(&self, entry: &MaintenanceHost, host: &Host) -> Verdict {
        if let Err(fault) = check_own_cordon(host) {
            return Verdict::Wait(fault, 0);
        }
        if let Err(fault) = self.state.check_no_late_reboot(&entry.host, self.facts.now_ms) {
            // That hold ends by itself.
            return Verdict::Wait(fault, u64::MAX);
        }
        let checked = check_up(host)
            .and_then(|()| check_offers(self.state, entry, host))
            .and_then(|()| {
                let is_moving = drain_phase(host) == DrainPhase::Moving;
                match (is_moving, entry.has_controller) {
                    (true, _) => Err(ApiError::new(
                        Code::Maintenance,
                        "the host is being drained again",
                    )),
                    (false, true) => self.check_controllers(),
                    (false, false) => Ok(()),
                }
            });
        match checked {
            Ok(()) => Verdict::Enter(Step::Refilling),
            Err(fault) => Verdict::Wait(fault, RETURN_MS.min(self.options.timeout_ms)),
        }
    }

    fn after_refill(&self, entry: &MaintenanceHost, host: &Host) -> Option<Verdict> {
        if let Err(fault) = check_up(host).and_then(|()| check_takes_vms(self.state, entry)) {
            return Some(Verdict::Wait(fault, 0));
        }
        // A VM has arrived only when its migration has ended, because the host must have run it.
        let mut migrations = self.state.active_migrations();
        let is_arriving = migrations.any(|migration| migration.to == entry.host && is_committed(migration));
        if drain_phase(host) == DrainPhase::Returning || is_arriving {
            return None;
        }
        if let Some((vm, fault)) = vm_not_running(self.state, entry) {
            let limit_ms = match vm.state() {
                VmState::Starting => self.options.timeout_ms,
                _ if why_off(self.state, vm).is_some() => PLACEMENT_MS,
                _ => RETURN_MS,
            };
            return Some(Verdict::Wait(fault, limit_ms));
        }
        let is_repeated = entry.step_since_ms == self.run.resumed_ms;
        if let (Err(fault), false) = (check_not_shunned(self.state, entry), is_repeated) {
            return Some(Verdict::Wait(fault, 0));
        }
        if let Err(fault) = check_ceph_daemons(self.state, entry) {
            return Some(Verdict::Wait(fault, RETURN_MS));
        }
        Some(Verdict::Enter(Step::Done))
    }
}

fn before_download(host: &Host) -> Verdict {
    if let Err(fault) = check_up(host) {
        return Verdict::Wait(fault, 0);
    }
    let version = host.spec.as_ref().map_or("", |spec| spec.version.as_str());
    if version.starts_with(PREVIOUS) || is_too_old(version) {
        let message =
            format!("the agent has version {version}, which cannot install updates; upgrade it by hand");
        return Verdict::Wait(ApiError::new(Code::UpdateFailed, message), 0);
    }
    Verdict::Enter(Step::Downloading)
}
