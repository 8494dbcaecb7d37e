//! Cancels starts that do not complete, so that the VMs can start on other hosts.
//!
//! A start is cancelled at once if its host has reported a cause, and otherwise at a deadline. The deadline doubles with each
//! failed attempt, so that a VM also starts when all hosts are slow. A restore from a snapshot has no deadline, because it
//! copies disks of any size. Each leader counts the time from when it first saw the start.
//!
//! While a start waits for Ceph, its VM says so, and the time begins again afterwards.
//!
//! A start can also wait although its host's check of the pool passes. Then either some placement groups stall, or only this
//! host cannot reach an OSD. The leader cannot tell which, so at the deadline the VM tries another host if there is one, and
//! never fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{CancelStart, NoteStrandedVm, Vm};
use drover_proto::{ApiError, Code};
use drover_state::levels::{HOST_PROBLEMS, POOL_STALLS};
use drover_state::start_queue::{fits_healthy_host, stalled_start_reason, start_obstacle};
use drover_state::{State, awaits_first_report, epoch_of, host_of};

use super::{Clock, Reconciler, starts};
use crate::leader::memory::LeaderMemory;

/// The first start deadline as a multiple of the lease, which is set longer for slow hosts. Two minutes by default.
const DEADLINE_LEASES: u32 = 24;
const DEADLINE_MIN: Duration = Duration::from_secs(120);
const DOUBLINGS_MAX: usize = 3;

pub(super) struct OverdueStarts {
    memory: Arc<LeaderMemory>,
    /// When each start's time began, and whether its agent has reported it as stalled since then, by VM and epoch.
    seen: BTreeMap<(String, u64), (Instant, bool)>,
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
            let (host, start) = (host_of(vm), (spec.name.clone(), epoch_of(vm)));
            let pool_stall = stalls.reason(state, vm, Some(host));
            let is_stalled = state.feature_level() >= POOL_STALLS
                && self
                    .memory
                    .leases
                    .is_start_stalled(host, &spec.name, epoch_of(vm));
            let since = match before.get(&start) {
                Some(&(since, was_stalled)) if pool_stall.is_none() && was_stalled == is_stalled => since,
                _ => now.instant,
            };
            if vm.restore.is_none() {
                self.seen.insert(start, (since, is_stalled));
            }
            let deadline = deadline(state, vm);
            let is_overdue = now.instant.saturating_duration_since(since) >= deadline;
            let seconds = deadline.as_secs();
            let is_alternative = |other: &str| {
                other != host && is_responsive(other) && stalls.reason(state, vm, Some(other)).is_none()
            };
            let cancel = |message: String, stalled: bool| {
                Kind::CancelStart(CancelStart {
                    vm: spec.name.clone(),
                    epoch: epoch_of(vm),
                    message,
                    stalled,
                })
            };
            if let Some(message) = start_obstacle(state, vm, &is_responsive) {
                commands.push(cancel(message, false));
            } else if is_overdue && !is_stalled {
                let message =
                    format!("the VM was not running after {seconds} s; see the log of the host's agent");
                commands.push(cancel(message, false));
            } else if is_overdue && fits_healthy_host(state, vm, &is_alternative) {
                let message = format!("Ceph did not answer for {seconds} s, so the VM tries another host");
                commands.push(cancel(message, true));
            } else if state.feature_level() >= POOL_STALLS {
                let stall = pool_stall.or_else(|| is_stalled.then(|| stalled_start_reason(state, vm)));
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
    use drover_proto::v1::{CreateVm, CreateVolume, PoolStatus, RaiseFeatureLevel, VmDisk, VmRef, Volume};

    use super::*;
    use crate::reconcile::tests_support::{
        apply, cluster, cluster_with_ceph_pool, memory, now, seconds_until_command, vm_spec,
    };

    fn place_on_host1() -> Kind {
        Kind::PlaceVm(drover_proto::v1::PlaceVm {
            vm: "a".into(),
            host: "host1".into(),
            expected_epoch: 0,
        })
    }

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
            place_on_host1(),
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

    /// Lets host1 report the start of `a` as stalled, while its check of the pool passes.
    fn report_stalled_start(state: &mut State, memory: &Arc<LeaderMemory>) -> OverdueStarts {
        let start = VmRef {
            vm: "a".into(),
            epoch: epoch_of(state.vm("a").unwrap()),
            ..VmRef::default()
        };
        memory.leases.note_stalled_starts(1, "host1", &[start]);
        let mut task = OverdueStarts::new(memory.clone());
        for kind in task.plan(state, now()) {
            apply(state, kind);
        }
        task
    }

    fn after(seconds: u64) -> Clock {
        Clock {
            instant: Instant::now() + Duration::from_secs(seconds),
            unix_ms: 0,
        }
    }

    #[test]
    fn a_stalled_start_says_so_and_waits_if_no_other_host_fits() {
        let (mut state, memory) = (starting_on_ceph(), memory());
        let mut task = report_stalled_start(&mut state, &memory);
        let why = state.vm("a").unwrap().reason.clone().unwrap();
        assert_eq!(why.code, "pool_stalled");
        assert!(why.message.contains("pool ceph1"), "{why:?}");
        assert_eq!(seconds_until_command(&mut task, &state, 0..500), None);

        memory.leases.note_stalled_starts(1, "host1", &[]);
        for kind in task.plan(&state, after(500)) {
            apply(&mut state, kind);
        }
        assert_eq!(state.vm("a").unwrap().reason, None);
        assert_eq!(seconds_until_command(&mut task, &state, 500..619), None);
        assert_eq!(task.plan(&state, after(620)).len(), 1);
    }

    #[test]
    fn a_stalled_start_tries_another_host_at_the_deadline() {
        let (mut state, memory) = (starting_on_ceph(), memory());
        let mut other = state.host("host2").unwrap().spec.clone().unwrap();
        other.pools.push("ceph1".into());
        other.device_model = 11;
        apply(&mut state, Kind::RegisterHost(other));
        let mut task = report_stalled_start(&mut state, &memory);
        assert!(task.plan(&state, after(60)).is_empty());
        let commands = task.plan(&state, after(120));
        assert!(
            matches!(commands.as_slice(), [Kind::CancelStart(cancel)] if cancel.stalled),
            "{commands:?}"
        );
    }

    #[test]
    fn a_start_is_cancelled_after_two_minutes_once_all_controllers_support_it() {
        for (level, expected) in [(HOST_PROBLEMS - 1, None), (HOST_PROBLEMS, Some(120))] {
            let mut state = cluster();
            apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
            let spec = Some(vm_spec("a", 16));
            apply(&mut state, Kind::CreateVm(CreateVm { spec, start: true }));
            apply(&mut state, place_on_host1());
            let mut task = OverdueStarts::new(memory());
            assert_eq!(seconds_until_command(&mut task, &state, 0..999), expected);
        }
    }
}
