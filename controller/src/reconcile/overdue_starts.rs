//! Cancels starts that do not complete, so that the VMs can start on other hosts.
//!
//! A start is cancelled at once if its host has reported a cause, and otherwise at a deadline. The deadline doubles with each
//! failed attempt, so that a VM also starts when all hosts are slow. A restore from a snapshot has no deadline, because it
//! copies disks of any size. Each leader counts the time from when it first saw the start.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{CancelStart, Vm};
use drover_state::levels::HOST_PROBLEMS;
use drover_state::start_queue::start_obstacle;
use drover_state::{State, awaits_first_report, epoch_of, host_of};

use super::{Clock, Reconciler, starts};
use crate::api::memory::leader_memory::LeaderMemory;

/// The first start deadline as a multiple of the lease, which is set longer for slow hosts. Two minutes by default.
const DEADLINE_LEASES: u32 = 24;
const DEADLINE_MIN: Duration = Duration::from_secs(120);
const DOUBLINGS_MAX: usize = 3;

pub(super) struct OverdueStarts {
    memory: Arc<LeaderMemory>,
    /// When each start was first seen, by VM and epoch.
    seen: BTreeMap<(String, u64), Instant>,
}

impl OverdueStarts {
    pub(super) fn new(memory: Arc<LeaderMemory>) -> Self {
        Self {
            memory,
            seen: BTreeMap::new(),
        }
    }
}

impl Reconciler for OverdueStarts {
    const NAME: &'static str = "overdue_starts";
    const PERIOD: Duration = Duration::from_secs(1);

    fn begin(&mut self, _term: u64) {
        self.seen.clear();
    }

    fn is_idle(&self, state: &State) -> bool {
        state.starting_vms().next().is_none()
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        if state.feature_level() < HOST_PROBLEMS || drover_failpoints::seeded_bug("broken-host-attracts-vms")
        {
            return Vec::new();
        }
        let before = std::mem::take(&mut self.seen);
        let is_responsive = starts::is_responsive(&self.memory, state, now);
        let mut commands = Vec::new();
        // Skip VMs on unresponsive hosts, because failover handles those VMs.
        for vm in state
            .starting_vms()
            .filter(|vm| awaits_first_report(vm) && is_responsive(host_of(vm)))
        {
            let Some(spec) = &vm.spec else { continue };
            let start = (spec.name.clone(), epoch_of(vm));
            let since = before.get(&start).copied().unwrap_or(now.instant);
            if vm.restore.is_none() {
                self.seen.insert(start, since);
            }
            let deadline = deadline(state, vm);
            let overdue = (now.instant.saturating_duration_since(since) >= deadline).then(|| {
                format!(
                    "the VM was not running after {} s; see the log of the host's agent",
                    deadline.as_secs()
                )
            });
            if let Some(message) = start_obstacle(state, vm, &is_responsive).or(overdue) {
                commands.push(Kind::CancelStart(CancelStart {
                    vm: spec.name.clone(),
                    epoch: epoch_of(vm),
                    message,
                }));
            }
        }
        commands
    }
}

fn deadline(state: &State, vm: &Vm) -> Duration {
    let first = DEADLINE_MIN.max(Duration::from_millis(state.settings().lease_ms) * DEADLINE_LEASES);
    let failures = vm.failed_hosts.len().saturating_add(vm.restarts as usize);
    first * (1 << failures.min(DOUBLINGS_MAX))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{CreateVm, RaiseFeatureLevel};

    use super::*;
    use crate::reconcile::placement;
    use crate::reconcile::tests_support::{apply, cluster, memory, seconds_until_command, vm_spec};

    #[test]
    fn a_start_is_cancelled_after_two_minutes_once_all_controllers_support_it() {
        for (level, expected) in [(HOST_PROBLEMS - 1, None), (HOST_PROBLEMS, Some(120))] {
            let mut state = cluster();
            apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
            let spec = Some(vm_spec("a", 16));
            apply(&mut state, Kind::CreateVm(CreateVm { spec, start: true }));
            apply(&mut state, placement::command("a".into(), 0, Ok("host1".into())));
            let mut task = OverdueStarts::new(memory());
            assert_eq!(seconds_until_command(&mut task, &state, 0..999), expected);
        }
    }
}
