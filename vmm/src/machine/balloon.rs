//! The running VM's balloon: its target, and the reported size.
//!
//! A guest can change its balloon's size as often as it likes, and each reported change wakes its agent and becomes
//! an entry in the cluster's log. So a change is reported when the guest has reached its target, once for each
//! target, and otherwise every few seconds.

use std::time::{Duration, Instant};

use drover_proto::v1::{SetMemoryRequest, VmMemory, VmmInfo};
use drover_proto::{ApiError, Code};
use tracing::info;

use super::{Core, Machine};
use crate::config::{PAGES_A_MIB, balloon_pages};
use crate::devices::virtio::balloon::{Level, Target};
use crate::sys::time::boottime_ns;
use crate::vm::Vm;

/// Shortest interval between two reports of a changed size.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The last reported state of the balloon.
#[derive(Debug, Default)]
pub(super) struct BalloonReport {
    actual: u32,
    /// Time of the last change of the report.
    changed_at: Option<Instant>,
    /// The revision of the last target that the guest has reached.
    reached_revision: Option<u64>,
}

impl BalloonReport {
    /// Updates the report from the balloon's current state.
    pub(super) fn update(&mut self, now: Instant, level: Level) {
        let reached = level.actual == level.target.pages;
        let newly_reached = reached && self.reached_revision != Some(level.target.revision);
        let due = |changed_at: Instant| now.saturating_duration_since(changed_at) >= REPORT_INTERVAL;
        if self.actual != level.actual && (newly_reached || self.changed_at.is_none_or(due)) {
            self.actual = level.actual;
            self.changed_at = Some(now);
        }
        if reached {
            self.reached_revision = Some(level.target.revision);
        }
    }
}

impl Machine {
    /// The report about the guest's memory, if it has a balloon.
    pub(super) fn balloon_report(&self, core: &Core, vm: &Vm) -> Option<VmMemory> {
        let level = vm.devices().manager.balloon_level()?;
        // Before the first report: the state of a received VM.
        let told = &core.balloon_report;
        let actual = told.changed_at.map_or(level.actual, |_| told.actual);
        let pages = self.config.memory_mib * PAGES_A_MIB;
        let left = |pages_given: u32| pages.saturating_sub(u64::from(pages_given)) / PAGES_A_MIB;
        Some(VmMemory {
            target_mib: left(level.target.pages),
            revision: level.target.revision,
            actual_mib: left(actual),
            // Filled in on request.
            driver: false,
        })
    }

    /// Sets the guest's memory target. Also possible during a migration before its pause: the target migrates with
    /// the VM.
    pub fn set_memory(&self, request: &SetMemoryRequest) -> Result<VmmInfo, ApiError> {
        let target = Target {
            pages: balloon_pages(self.config.memory_mib, request.target_mib)?,
            revision: request.revision,
        };
        {
            let core = self.core();
            let Some(vm) = self.vm().filter(|_| core.takes_input()) else {
                let state = core.permission.state(boottime_ns()).as_str_name();
                let message = format!("cannot change the memory target of a VM in {state}");
                return Err(ApiError::new(Code::VmState, message));
            };
            vm.devices().manager.set_balloon(target)?;
            info!(
                target_mib = request.target_mib,
                revision = request.revision,
                "new memory target for the guest"
            );
            self.publish(&core);
        }
        Ok(self.info())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_changes_are_reported_rarely_and_a_reached_target_immediately() {
        let (mut told, began) = (BalloonReport::default(), Instant::now());
        let at = |ms: u64| began + Duration::from_millis(ms);
        let level = |pages, revision, actual| Level {
            target: Target { pages, revision },
            actual,
        };
        told.update(at(0), level(100, 1, 40));
        assert_eq!(told.actual, 40, "the first is told at once");
        told.update(at(1000), level(100, 1, 70));
        assert_eq!(told.actual, 40);
        told.update(at(1500), level(100, 1, 100));
        assert_eq!(told.actual, 100, "it has done as asked");
        for (ms, actual) in [(2000, 99), (2500, 100), (3000, 7), (4000, 100), (6000, 8)] {
            told.update(at(ms), level(100, 1, actual));
            assert_eq!(told.actual, 100);
        }
        told.update(at(6500), level(100, 1, 9));
        assert_eq!(told.actual, 9, "five seconds after the last change");
        told.update(at(6600), level(20, 2, 20));
        assert_eq!(told.actual, 20, "of another wish it is told at once again");
    }
}
