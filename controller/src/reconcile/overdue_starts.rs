//! Cancels starts that do not complete, so that the VMs can start on other hosts.
//!
//! A start is cancelled at once if its host has reported a cause, and otherwise at a deadline. The deadline doubles with each
//! failed attempt, so that a VM also starts when all hosts are slow. A restore from a snapshot has no deadline, because it
//! copies disks of any size. Each leader counts the time from when it first saw the start.
//!
//! While a start waits for Ceph, its VM says so, and the time begins again afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{CancelStart, NoteStrandedVm, Vm};
use drover_proto::{ApiError, Code};
use drover_state::levels::{HOST_PROBLEMS, POOL_STALLS};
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
        let stalls = starts::stalls(&self.memory, state, now);
        let mut commands = Vec::new();
        // Skip VMs on unresponsive hosts, because failover handles those VMs.
        for vm in state
            .starting_vms()
            .filter(|vm| awaits_first_report(vm) && is_responsive(host_of(vm)))
        {
            let Some(spec) = &vm.spec else { continue };
            let start = (spec.name.clone(), epoch_of(vm));
            let stall = stalls.reason(state, vm, Some(host_of(vm)));
            let since = before
                .get(&start)
                .filter(|_| stall.is_none())
                .copied()
                .unwrap_or(now.instant);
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
            } else if state.feature_level() >= POOL_STALLS {
                commands.extend(note_stall(vm, stall));
            }
        }
        commands
    }
}

/// The command that makes the VM's reason show `stall`, unless it does or the VM has another reason.
fn note_stall(vm: &Vm, stall: Option<ApiError>) -> Option<Kind> {
    let is_outdated = match &vm.reason {
        Some(why) => why.code == Code::PoolStalled.as_str() && stall.is_none(),
        None => stall.is_some(),
    };
    let spec = vm.spec.as_ref().filter(|_| is_outdated)?;
    Some(Kind::NoteStrandedVm(NoteStrandedVm {
        vm: spec.name.clone(),
        expected_epoch: epoch_of(vm),
        reason: stall.map(Into::into),
    }))
}

fn deadline(state: &State, vm: &Vm) -> Duration {
    let first = DEADLINE_MIN.max(Duration::from_millis(state.settings().lease_ms) * DEADLINE_LEASES);
    let failures = vm.failed_hosts.len().saturating_add(vm.restarts as usize);
    first * (1 << failures.min(DOUBLINGS_MAX))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{CreateVm, CreateVolume, PoolStatus, RaiseFeatureLevel, VmDisk, Volume};

    use super::*;
    use crate::reconcile::placement;
    use crate::reconcile::tests_support::{
        apply, cluster, cluster_with_ceph_pool, memory, now, seconds_until_command, vm_spec,
    };

    /// The VM `a` is starting on host1, with a volume in the pool `ceph1`.
    fn starting_on_ceph() -> State {
        let mut state = cluster_with_ceph_pool("host1");
        let mut host = state.host("host1").unwrap().spec.clone().unwrap();
        host.device_model = 11;
        let volume = Some(Volume {
            name: "root".into(),
            pool: "ceph1".into(),
            size_bytes: 1 << 20,
            ..Volume::default()
        });
        let mut spec = vm_spec("a", 16);
        spec.disks.push(VmDisk {
            volume: "root".into(),
            ..VmDisk::default()
        });
        for kind in [
            Kind::RegisterHost(host),
            Kind::CreateVolume(CreateVolume { volume }),
            Kind::CreateVm(CreateVm {
                spec: Some(spec),
                start: true,
            }),
            placement::command("a".into(), 0, Ok("host1".into())),
        ] {
            apply(&mut state, kind);
        }
        state
    }

    #[test]
    fn a_start_that_waits_for_ceph_says_so_and_has_no_deadline() {
        let (mut state, memory) = (starting_on_ceph(), memory());
        for (stalled, code, deadline) in [(true, "pool_stalled", None), (false, "", Some(120))] {
            let pool = PoolStatus {
                name: "ceph1".into(),
                stalled,
                ..PoolStatus::default()
            };
            memory.leases.note_pools(1, "host1", &[pool]);
            let mut task = OverdueStarts::new(memory.clone());
            for kind in task.plan(&state, now()) {
                apply(&mut state, kind);
            }
            assert_eq!(
                state.vm("a").unwrap().reason.clone().unwrap_or_default().code,
                code
            );
            task.begin(1);
            assert_eq!(seconds_until_command(&mut task, &state, 0..999), deadline);
        }
    }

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
