//! The hosts' reports about their updates, and the results of orders, from a host or from the run's client.

use drover_proto::maintenance::output_tail;
use drover_proto::v1::{
    CommandResponse, HostUpdates, MaintenanceStep as Step, ReportMaintenanceCommandRequest,
    ReportUpdatesRequest, UpdateResult,
};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx, applied, reason};
use crate::fields::{self, truncate};
use crate::hosts::id_changed;
use crate::limits::TEXT_BYTES_MAX;
use crate::maintenance::safety::is_left_by_run;
use crate::state::State;

/// Maximum size of a kernel's release, in bytes, as in Linux.
const KERNEL_BYTES_MAX: usize = 64;

/// The text without control characters other than line feeds, because administrators read it in terminals.
fn printable(text: &str) -> String {
    text.replace('\t', " ")
        .replace(|character: char| character.is_control() && character != '\n', "")
}

fn bounded_updates(updates: &HostUpdates) -> HostUpdates {
    let mut updates = HostUpdates {
        kernel: printable(&updates.kernel),
        problem: printable(&updates.problem),
        ..*updates
    };
    truncate(&mut updates.kernel, KERNEL_BYTES_MAX);
    truncate(&mut updates.problem, TEXT_BYTES_MAX);
    updates
}

impl State {
    /// The step of the host, if `result` is that of its order in progress. `exec`: whether the result is a client's.
    fn step_awaiting(&self, host: &str, result: Option<&UpdateResult>, exec: bool) -> Option<Step> {
        let entry = self
            .maintenance
            .runs
            .last()
            .filter(|run| run.exec == exec)?
            .host(host)?;
        (entry.order.as_ref()?.id == result?.order).then(|| entry.step())
    }

    /// Whether a host's report would change the state.
    pub fn has_news_of_updates(&self, report: &ReportUpdatesRequest) -> bool {
        let is_new = |updates| {
            self.host(&report.host)
                .is_none_or(|host| host.updates != Some(updates))
        };
        report.updates.as_ref().map(bounded_updates).is_some_and(is_new)
            || self
                .step_awaiting(&report.host, report.result.as_ref(), false)
                .is_some()
    }
}

impl Tx<'_> {
    pub(crate) fn report_updates(&mut self, report: &ReportUpdatesRequest) -> Applied {
        let name = report.host.as_str();
        let host = self.known_host("host", name)?;
        if host
            .spec
            .iter()
            .any(|spec| id_changed(&spec.boot_id, &report.boot_id))
        {
            return Ok(CommandResponse::default());
        }
        let (before, updates) = (host.updates.clone(), report.updates.as_ref().map(bounded_updates));
        if let Some(updates) = &updates {
            host.updates = Some(updates.clone());
            self.note_new_kernel(name, &updates.kernel);
        }
        let Some((step, result)) =
            (self.state.step_awaiting(name, report.result.as_ref(), false)).zip(report.result.as_ref())
        else {
            return Ok(applied());
        };
        let with_drover =
            (self.state.known_maintenance()?.options.as_ref()).is_some_and(|options| options.with_drover);
        let count = |updates: &HostUpdates| updates.package_count(with_drover);
        let problem = updates.as_ref().map_or("", |updates| updates.problem.as_str());
        match (step, updates.as_ref().filter(|_| !result.failed)) {
            (Step::Downloading, Some(updates)) if problem.is_empty() => {
                let is_left = self.state.host(name).is_some_and(is_left_by_run);
                let is_due = count(updates) > 0 || updates.needs_reboot() || is_left;
                self.set_step(name, if is_due { Step::Ready } else { Step::UpToDate });
            }
            (Step::Updating, Some(updates)) if problem.is_empty() => {
                let installed = before.as_ref().map_or(0, count).saturating_sub(count(updates));
                let entry = self.entry_mut(name);
                (entry.order, entry.packages) = (None, entry.packages.saturating_add(installed));
            }
            (Step::Rebooting, _) if !result.failed => {}
            _ => {
                let what = match step {
                    Step::Downloading => "the download of the updates has failed",
                    Step::Updating => "the installation of the updates has failed",
                    _ => "the reboot has failed",
                };
                let output = fields::non_empty_or(output_tail(&result.output), problem);
                self.fail_host(name, &reason(Code::UpdateFailed, what), &printable(output));
            }
        }
        Ok(applied())
    }

    /// Records the kernel into which a host of the last run has rebooted. The host may report it only after it is done.
    fn note_new_kernel(&mut self, name: &str, kernel: &str) {
        let entry = self.state.maintenance.runs.last().and_then(|run| run.host(name));
        if entry.is_some_and(|entry| entry.rebooted && entry.new_kernel.is_empty()) && !kernel.is_empty() {
            kernel.clone_into(&mut self.entry_mut(name).new_kernel);
        }
    }

    pub(crate) fn report_maintenance_command(&mut self, report: &ReportMaintenanceCommandRequest) -> Applied {
        fields::text("failure", &report.failure)?;
        if self.state.maintenance.runs.is_empty() {
            return Err(ApiError::new(
                Code::MaintenanceNotFound,
                "there has been no maintenance run",
            ));
        }
        let (name, result) = (report.host.as_str(), report.result.as_ref());
        match result.filter(|_| self.state.step_awaiting(name, result, true).is_some()) {
            Some(result) if result.failed && self.state.unfinished_maintenance().is_none() => {
                self.entry_mut(name).order = None;
            }
            Some(result) if result.failed => {
                let why = reason(
                    Code::Exec,
                    format!("the command failed ({})", printable(&report.failure)),
                );
                self.fail_host(name, &why, &printable(output_tail(&result.output)));
            }
            Some(_) => {
                self.set_step(name, Step::Rebooting);
            }
            None => {}
        }
        // The state remembers thousands of responses, and a run has one of these for each host.
        let mut response = self.run_response();
        response
            .maintenance_run
            .iter_mut()
            .for_each(|run| run.hosts.clear());
        Ok(response)
    }
}
