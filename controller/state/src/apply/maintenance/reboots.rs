//! Keeps VMs off a host that a run may still reboot, also after the run has ended.
//!
//! An abort does not end a client's command. So the command's order stays in the ended run until the client reports its result.

use drover_proto::v1::{MaintenanceHost, MaintenanceRun, MaintenanceState, MaintenanceStep as Step};
use drover_proto::{ApiError, Code};

use super::steps::boot_id;
use crate::apply::Tx;
use crate::state::State;

/// Time within which a host that was told to reboot begins to shut down, in ms. From then on, it drains itself.
const REBOOT_START_MS: u64 = 60_000;

/// Whether the host has an order that it, or the run's client, may be carrying out.
fn has_live_order(run: &MaintenanceRun, entry: &MaintenanceHost) -> bool {
    // A client that leaves has killed its commands. One that has fallen silent may still run them.
    let has_left = run.exec && run.is_unfinished() && run.client.is_empty();
    entry.order.is_some() && !has_left
}

fn awaits_reboot(entry: &MaintenanceHost) -> bool {
    entry.step() == Step::Rebooting && entry.failure.is_none()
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
    pub(super) fn check_no_reboot_pending(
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

    fn check_command_has_ended(
        &self,
        run: &MaintenanceRun,
        entry: &MaintenanceHost,
        now_ms: u64,
    ) -> Result<(), ApiError> {
        let limit_ms = run.options.as_ref().map_or(0, |options| options.timeout_ms);
        let is_killed = now_ms >= entry.step_since_ms.saturating_add(limit_ms);
        if !has_live_order(run, entry) || is_killed || self.has_rebooted(entry) {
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
        // A command's result can arrive after the run has ended.
        let since_ms = run.changed_ms.max(entry.step_since_ms);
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

impl Tx<'_> {
    /// Refuses to give a host VMs that a run may reboot, or has just told to reboot.
    pub(in crate::apply) fn check_may_refill(&self, name: &str) -> Result<(), ApiError> {
        let mut entries = (self.state.maintenance_runs()).filter_map(|run| Some((run, run.host(name)?)));
        let checked = entries.try_for_each(|(run, entry)| self.check_run_spares(run, entry));
        checked.map_err(|fault| fault.field("name"))
    }

    fn check_run_spares(&self, run: &MaintenanceRun, entry: &MaintenanceHost) -> Result<(), ApiError> {
        if !run.is_unfinished() {
            // The leader refills a host only for a later run, which has waited for this one or was asked to replace it.
            if self.caller != "leader" {
                self.state.check_reboot_is_overdue(run, entry, self.now_ms)?;
            }
            return self.state.check_command_has_ended(run, entry, self.now_ms);
        }
        if !is_being_updated(run, entry) {
            return Ok(());
        }
        let message = format!(
            "maintenance run {} is updating {}, and may reboot it; wait for that, or run `ctl maintenance abort`",
            run.number, entry.host
        );
        Err(ApiError::new(Code::Maintenance, message))
    }

    /// Stops waiting for the commands of the last run, which has ended. Returns whether it had any.
    pub(super) fn forget_commands(&mut self) -> bool {
        let has_commands = self.state.has_maintenance_orders();
        if has_commands {
            for entry in &mut self.run_mut().hosts {
                entry.order = None;
            }
        }
        has_commands
    }
}
