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

/// Whether an unfinished run is updating or rebooting the host, or does so next.
fn is_being_updated(run: &MaintenanceRun, entry: &MaintenanceHost) -> bool {
    // A client that leaves has killed its commands. One that has fallen silent may still run them.
    let is_ordered = entry.order.is_some() && !(run.exec && run.client.is_empty());
    let is_settling = run.exec && entry.step() == Step::Rebooting && entry.failure.is_none();
    matches!(entry.step(), Step::Updating | Step::Rebooting)
        && (is_ordered || is_settling || run.state() == MaintenanceState::Running)
}

fn command_may_run(run: &MaintenanceRun, entry: &MaintenanceHost) -> ApiError {
    let message = format!(
        "the command of maintenance run {} for {} has not reported its end, and may still reboot the host; wait for it, or make sure that it has ended and run `ctl maintenance abort`{}",
        run.number,
        entry.host,
        if run.is_unfinished() { " twice" } else { " again" }
    );
    ApiError::new(Code::Maintenance, message)
}

impl State {
    /// Whether a client's command of the last maintenance run may be running. No scheduled run starts meanwhile.
    pub fn awaits_maintenance_command(&self, now_ms: u64) -> bool {
        self.running_commands(now_ms).next().is_some()
    }

    fn running_commands(&self, now_ms: u64) -> impl Iterator<Item = (&MaintenanceRun, &MaintenanceHost)> {
        let last = self.maintenance.runs.last().into_iter();
        let entries = last.flat_map(|run| run.hosts.iter().map(move |entry| (run, entry)));
        entries.filter(move |(run, entry)| self.may_run_command(run, entry, now_ms))
    }

    fn may_run_command(&self, run: &MaintenanceRun, entry: &MaintenanceHost, now_ms: u64) -> bool {
        let limit_ms = run.options.as_ref().map_or(0, |options| options.timeout_ms);
        let has_left = run.is_unfinished() && run.client.is_empty();
        entry.order.is_some()
            && !has_left
            && now_ms < entry.step_since_ms.saturating_add(limit_ms)
            && !self.has_rebooted(entry)
    }

    fn has_rebooted(&self, entry: &MaintenanceHost) -> bool {
        (self.host(&entry.host)).is_none_or(|host| boot_id(host) != entry.boot_id)
    }
}

impl Tx<'_> {
    /// Refuses to give a host VMs that a run may reboot, or has just told to reboot.
    pub(in crate::apply) fn check_may_refill(&self, name: &str) -> Result<(), ApiError> {
        for run in self.state.maintenance_runs() {
            let Some(entry) = run.host(name) else { continue };
            let number = run.number;
            let message = if run.is_unfinished() {
                if !is_being_updated(run, entry) {
                    continue;
                }
                format!(
                    "maintenance run {number} is updating {name}, and may reboot it; wait for that, or run `ctl maintenance abort`"
                )
            } else if self.caller != "leader" && self.is_about_to_reboot(run, entry) {
                format!(
                    "{name} may still reboot for maintenance run {number}; try again when it is back, or in a minute"
                )
            } else if self.state.may_run_command(run, entry, self.now_ms) {
                return Err(command_may_run(run, entry).field("name"));
            } else {
                continue;
            };
            return Err(ApiError::new(Code::Maintenance, message).field("name"));
        }
        Ok(())
    }

    /// Refuses a new run while a command of the last one may be running, unless the new one `replaces` it on that host.
    pub(super) fn check_commands_have_ended(&self, replaces: impl Fn(&str) -> bool) -> Result<(), ApiError> {
        let mut commands = self.state.running_commands(self.now_ms);
        let held = commands.find(|(_, entry)| !replaces(&entry.host));
        held.map_or(Ok(()), |(run, entry)| Err(command_may_run(run, entry)))
    }

    /// Stops waiting for the commands of the last run, which has ended. Returns whether it had any.
    pub(super) fn forget_commands(&mut self) -> bool {
        let last = self.state.maintenance.runs.last();
        let has_commands = last.is_some_and(|run| run.hosts.iter().any(|entry| entry.order.is_some()));
        if has_commands {
            self.run_mut()
                .hosts
                .iter_mut()
                .for_each(|entry| entry.order = None);
        }
        has_commands
    }

    /// Whether the host may be about to shut down for a run that has ended.
    fn is_about_to_reboot(&self, run: &MaintenanceRun, entry: &MaintenanceHost) -> bool {
        let settle_ms = run.options.as_ref().and_then(|options| options.settle_ms);
        let until_ms = match settle_ms.filter(|_| run.exec) {
            Some(settle_ms) => entry.step_since_ms.saturating_add(settle_ms),
            None => run.changed_ms + REBOOT_START_MS,
        };
        entry.step() == Step::Rebooting
            && entry.failure.is_none()
            && self.now_ms < until_ms
            && !self.state.has_rebooted(entry)
    }
}
