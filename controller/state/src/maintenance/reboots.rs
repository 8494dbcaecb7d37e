//! Keeps VMs off a host that a run may still reboot, also after the run has ended.
//!
//! An abort does not end a client's command. So the command's order stays in the ended run until the client reports its result.
//! A skipped host keeps its boot ID in the run only if it may still reboot.

use drover_proto::v1::{Host, MaintenanceHost, MaintenanceRun, MaintenanceState, MaintenanceStep as Step};
use drover_proto::{ApiError, Code};

use crate::state::State;

/// Time within which a host that was told to reboot begins to shut down, in ms. From then on, it drains itself.
const REBOOT_START_MS: u64 = 60_000;

pub(crate) fn boot_id(host: &Host) -> &str {
    host.spec.as_ref().map_or("", |spec| spec.boot_id.as_str())
}

/// Whether the host has an order that it, or the run's client, may be carrying out.
fn has_live_order(run: &MaintenanceRun, entry: &MaintenanceHost) -> bool {
    // A client that leaves has killed its commands. One that has fallen silent may still run them.
    let has_left = run.exec && run.is_unfinished() && run.client.is_empty();
    entry.order.is_some() && !has_left
}

fn awaits_reboot(entry: &MaintenanceHost) -> bool {
    match entry.step() {
        Step::Rebooting => entry.failure.is_none(),
        Step::Skipped => !entry.boot_id.is_empty(),
        _ => false,
    }
}

/// Whether the host may reboot although the run leaves it now.
pub(crate) fn may_reboot(run: &MaintenanceRun, entry: &MaintenanceHost) -> bool {
    awaits_reboot(entry) || (run.exec && has_live_order(run, entry))
}

/// Whether an unfinished run is updating or rebooting the host, or does so next.
fn is_being_updated(run: &MaintenanceRun, entry: &MaintenanceHost) -> bool {
    matches!(entry.step(), Step::Updating | Step::Rebooting)
        && (has_live_order(run, entry)
            || (run.exec && awaits_reboot(entry))
            || run.state() == MaintenanceState::Running)
}

impl State {
    /// Whether the last maintenance run may still reboot a host. No scheduled run starts meanwhile.
    pub fn awaits_maintenance_reboot(&self, now_ms: u64) -> bool {
        self.check_no_reboot_pending(now_ms, |_| false).is_err()
    }

    /// Whether the last maintenance run has an order. An ended one keeps those of the commands that its client has not reported.
    pub fn has_maintenance_orders(&self) -> bool {
        let last = self.maintenance.runs.last();
        last.is_some_and(|run| run.hosts.iter().any(|entry| entry.order.is_some()))
    }

    /// Refuses a new run while the last one may still reboot a host, unless the new one `replaces` it on that host.
    pub(crate) fn check_no_reboot_pending(
        &self,
        now_ms: u64,
        replaces: impl Fn(&str) -> bool,
    ) -> Result<(), ApiError> {
        let Some(run) = self.maintenance.runs.last() else {
            return Ok(());
        };
        let mut others = run.hosts.iter().filter(|entry| !replaces(&entry.host));
        others.try_for_each(|entry| {
            self.check_command_has_ended(run, entry, now_ms)?;
            // A host that has gone down needs no more time to begin its reboot.
            match self.host_is_reachable(&entry.host) {
                true => self.check_reboot_is_overdue(run, entry, now_ms),
                false => Ok(()),
            }
        })
    }

    /// Refuses to give a host VMs that a run may reboot, or has just told to reboot.
    pub(crate) fn check_may_refill(&self, name: &str, now_ms: u64) -> Result<(), ApiError> {
        let run = self.unfinished_maintenance();
        if let Some(run) = run.filter(|run| run.host(name).is_some_and(|entry| is_being_updated(run, entry)))
        {
            let message = format!(
                "maintenance run {} is updating {name}, and may reboot it; wait for that, or run `ctl maintenance abort`",
                run.number
            );
            return Err(ApiError::new(Code::Maintenance, message).field("name"));
        }
        (self.check_no_late_reboot(name, now_ms)).map_err(|fault| fault.field("name"))
    }

    /// Refuses while a host may still reboot for a run that has ended, or has skipped it.
    pub(crate) fn check_no_late_reboot(&self, name: &str, now_ms: u64) -> Result<(), ApiError> {
        let entries = (self.maintenance_runs()).filter_map(|run| Some((run, run.host(name)?)));
        let mut left = entries.filter(|(run, entry)| !run.is_unfinished() || entry.step() == Step::Skipped);
        left.try_for_each(|(run, entry)| {
            self.check_reboot_is_overdue(run, entry, now_ms)?;
            self.check_command_has_ended(run, entry, now_ms)
        })
    }

    /// Refuses to skip a host that is up while its command may be running, because the run would not learn of its end.
    pub(crate) fn check_may_skip(&self, names: &[String], now_ms: u64) -> Result<(), ApiError> {
        let run = self.unfinished_maintenance();
        let entries = run
            .into_iter()
            .flat_map(|run| run.hosts.iter().map(move |entry| (run, entry)));
        entries
            .filter(|(_, entry)| names.contains(&entry.host) && self.host_is_reachable(&entry.host))
            .try_for_each(|(run, entry)| self.check_command_has_ended(run, entry, now_ms))
            .map_err(|fault| fault.field("skip"))
    }

    fn check_command_has_ended(
        &self,
        run: &MaintenanceRun,
        entry: &MaintenanceHost,
        now_ms: u64,
    ) -> Result<(), ApiError> {
        let limit_ms = run.options.as_ref().map_or(0, |options| options.timeout_ms);
        let is_killed = now_ms >= entry.step_since_ms.saturating_add(limit_ms);
        if !run.exec || !has_live_order(run, entry) || is_killed || self.has_rebooted(entry) {
            return Ok(());
        }
        let message = format!(
            "the command of maintenance run {} for {} has not reported its end, and may still reboot the host; wait for it, or make sure that it has ended and run `ctl maintenance abort`{}",
            run.number,
            entry.host,
            if run.is_unfinished() { " twice" } else { " again" }
        );
        Err(ApiError::new(Code::Maintenance, message))
    }

    /// Refuses while a host that was told to reboot, or whose command has succeeded, may be about to shut down.
    fn check_reboot_is_overdue(
        &self,
        run: &MaintenanceRun,
        entry: &MaintenanceHost,
        now_ms: u64,
    ) -> Result<(), ApiError> {
        let settle_ms = (run.options.as_ref().filter(|_| run.exec)).and_then(|options| options.settle_ms);
        let since_ms = match entry.step() {
            Step::Skipped => entry.step_since_ms,
            // A command's result can arrive after the run has ended.
            _ => run.changed_ms.max(entry.step_since_ms),
        };
        let until_ms = since_ms.saturating_add(REBOOT_START_MS.max(settle_ms.unwrap_or(0)));
        if !awaits_reboot(entry) || now_ms >= until_ms || self.has_rebooted(entry) {
            return Ok(());
        }
        let message = format!(
            "{} may still reboot for maintenance run {}; try again when it is back, or in {} s",
            entry.host,
            run.number,
            (until_ms - now_ms).div_ceil(1_000)
        );
        Err(ApiError::new(Code::Maintenance, message))
    }

    fn has_rebooted(&self, entry: &MaintenanceHost) -> bool {
        (self.host(&entry.host)).is_none_or(|host| boot_id(host) != entry.boot_id)
    }
}
