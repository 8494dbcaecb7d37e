//! Stores the latest firewall report of each running VM.

use std::collections::HashMap;
use std::time::Instant;

use drover_proto::v1::{FirewallReport, RunLoad, Vm};
use drover_state::epoch_of;
use parking_lot::Mutex;

use super::load_series::CURRENT_FOR;

const PROBLEM_CHARS_MAX: usize = 500;
/// Expired reports are dropped whenever the table size reaches a multiple of this number.
const ADDED_PER_SWEEP: usize = 1_024;

/// Epoch, time of arrival and report, by the VM's name.
#[derive(Debug, Default)]
pub(crate) struct FirewallReports(Mutex<HashMap<String, (u64, Instant, FirewallReport)>>);

impl FirewallReports {
    pub(super) fn note(&self, run: &RunLoad, now: Instant) {
        let mut reports = self.0.lock();
        let Some(mut report) = run.firewall.clone() else {
            reports.remove(&run.vm);
            return;
        };
        let printable = report.problem.replace(char::is_control, " ");
        report.problem = printable.chars().take(PROBLEM_CHARS_MAX).collect();
        let is_new = reports.insert(run.vm.clone(), (run.epoch, now, report)).is_none();
        if is_new && reports.len().is_multiple_of(ADDED_PER_SWEEP) {
            reports.retain(|_, (_, at, _)| now.duration_since(*at) < CURRENT_FOR);
        }
    }

    /// The report of the VM's current run, if it is recent.
    pub(crate) fn of(&self, vm: &Vm, now: Instant) -> Option<FirewallReport> {
        let reports = self.0.lock();
        let (epoch, at, report) = reports.get(&vm.spec.as_ref()?.name)?;
        (*epoch == epoch_of(vm) && now.duration_since(*at) < CURRENT_FOR).then(|| report.clone())
    }
}
