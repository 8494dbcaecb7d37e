//! Proposes the starts, failovers and moves of volumes that [`drover_state::start_queue`] plans, or records why VMs wait.
//!
//! Only hosts that have sent a heartbeat lately are considered. After a power failure all hosts are recorded as up until
//! their leases expire, one after the other, and a VM would be sent from one dead host to the next.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{FailOverVm, GatherVolumes, PlaceVm, Reason, Vm, VmPending, VmState};
use drover_state::limits::REASON_BYTES_MAX;
use drover_state::start_queue::{self, Situation, Stalls};
use drover_state::{State, Topic, epoch_of};

use super::{COMMANDS_AT_ONCE_MAX, Clock, Reconciler};
use crate::leader::memory::LeaderMemory;

/// Lower bound on the time without a heartbeat after which a host gets no new VMs.
const SILENT_MIN: Duration = Duration::from_secs(1);

/// Whether a host can start VMs: it has sent a heartbeat within three quarters of a lease. So hosts that fail together
/// are all excluded before the first of them is declared down.
pub(super) fn is_responsive<'a>(
    memory: &'a Arc<LeaderMemory>,
    state: &State,
    now: Clock,
) -> impl Fn(&str) -> bool + use<'a> {
    let within = Duration::from_millis(state.settings().lease_ms / 4 * 3).max(SILENT_MIN);
    move |host| memory.leases.is_responsive(host, within, now.instant)
}

/// The stalled Ceph pools of the responsive hosts.
pub(super) fn stalls(memory: &Arc<LeaderMemory>, state: &State, now: Clock) -> Stalls {
    let is_responsive = is_responsive(memory, state, now);
    Stalls::new(state, |host| {
        is_responsive(host).then(|| memory.leases.pools(host))
    })
}

pub(super) struct Starts {
    memory: Arc<LeaderMemory>,
}

impl Starts {
    pub(super) fn new(memory: Arc<LeaderMemory>) -> Self {
        Self { memory }
    }
}

impl Reconciler for Starts {
    const NAME: &'static str = "starts";
    const PERIOD: Duration = Duration::from_secs(1);
    const TOPIC: Option<Topic> = Some(Topic::Starts);

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        let situation = Situation {
            now_ms: now.unix_ms,
            is_responsive: &is_responsive(&self.memory, state, now),
            problems: &self.memory.host_problems.all(state),
            starts_max: COMMANDS_AT_ONCE_MAX,
        };
        let plan = start_queue::plan_with_stalls(state, &situation, &stalls(&self.memory, state, now));
        if !plan.starts.is_empty() {
            return plan
                .starts
                .into_iter()
                .map(|(vm, host)| command(vm, Ok(host)))
                .collect();
        }
        let reasons = plan
            .waiting
            .into_iter()
            .map(|(vm, fault)| (vm, fault.to_reason()));
        let new = reasons.filter(|(vm, reason)| {
            vm.state() == VmState::Stopped || vm.reason.as_ref().map(obstacles) != Some(obstacles(reason))
        });
        let gatherings = plan.gatherings.into_iter().map(|(vm, host)| {
            let vm = name_of(vm);
            Kind::GatherVolumes(GatherVolumes { vm, host })
        });
        gatherings
            .chain(new.map(|(vm, reason)| command(vm, Err(reason))))
            .collect()
    }
}

fn name_of(vm: &Vm) -> String {
    vm.spec.as_ref().map(|spec| spec.name.clone()).unwrap_or_default()
}

/// The command that starts the VM on `host`, or that records why no host is available. A VM whose state is unknown was on
/// a host that is down, and fails over.
fn command(vm: &Vm, host: Result<String, Reason>) -> Kind {
    let (state, expected_epoch, vm) = (vm.state(), epoch_of(vm), name_of(vm));
    match (state, host) {
        (VmState::Unknown, host) => Kind::FailOverVm(FailOverVm {
            vm,
            expected_epoch,
            reason: host.as_ref().err().cloned(),
            host: host.unwrap_or_default(),
        }),
        (_, Ok(host)) => Kind::PlaceVm(PlaceVm {
            vm,
            host,
            expected_epoch,
        }),
        (_, Err(reason)) => Kind::VmPending(VmPending {
            vm,
            reason: Some(reason),
        }),
    }
}

/// A reason without its amounts of free memory and vCPUs ("N of"), which every start and stop changes.
fn obstacles(reason: &Reason) -> (&str, String) {
    let parts = reason
        .message
        .split(" of ")
        .map(|part| part.trim_end_matches(|c: char| c.is_ascii_digit()));
    // Ignore the tail of a long message too, because the amounts shift the point at which the message is truncated.
    (
        &reason.code,
        parts
            .flat_map(str::chars)
            .take(REASON_BYTES_MAX / 4 * 3)
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{
        CreateVm, HostDown, HostUp, PlaceVm, RaiseFeatureLevel, ReportVmRequest, RestartPolicy, VmPriority,
        VmSpec,
    };
    use drover_proto::{ApiError, Code};
    use drover_state::levels::FAILOVER;
    use drover_state::limits::RESET_INTERVAL_MS;
    use drover_state::start_queue::BOOTS_AT_ONCE_MAX;

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, memory, now, vm_spec};

    #[test]
    fn starts_are_limited_per_host_and_queued_vms_get_no_pending_reason() {
        let mut state = cluster();
        for host in ["host1", "host2", "host3"] {
            let mut spec = state.host(host).unwrap().spec.clone().unwrap();
            spec.capacity.get_or_insert_default().cpus = 8;
            apply(&mut state, Kind::RegisterHost(spec));
        }
        let count = 3 * BOOTS_AT_ONCE_MAX + 1;
        for number in 0..count {
            let mut spec = vm_spec(&format!("vm{number}"), 16);
            spec.host = format!("host{}", number % 3 + 1);
            let create = CreateVm {
                spec: Some(spec),
                start: true,
            };
            apply(&mut state, Kind::CreateVm(create));
        }
        let pending = |state: &State| {
            let pending = state.vms().filter(|vm| vm.state() == VmState::Pending);
            pending.cloned().collect::<Vec<_>>()
        };
        let mut placed = 0;
        while let Some(kind) = Starts::new(memory()).plan(&state, now()).pop() {
            apply(&mut state, kind);
            placed += 1;
        }
        assert_eq!(placed, 3 * BOOTS_AT_ONCE_MAX);
        assert_eq!(pending(&state).len(), 1);
    }

    #[test]
    fn host_without_a_heartbeat_gets_no_vm() {
        let mut state = cluster();
        let create = CreateVm {
            spec: Some(vm_spec("a", 16)),
            start: true,
        };
        apply(&mut state, Kind::CreateVm(create));
        let memory = Arc::new(LeaderMemory::default());
        let now = now();
        let planned = |memory: &Arc<LeaderMemory>, now| Starts::new(memory.clone()).plan(&state, now);
        assert!(planned(&memory, now).is_empty());
        memory.leases.note(1, "host3", now.instant);
        let host = "host3".to_owned();
        assert_eq!(
            planned(&memory, now),
            [Kind::PlaceVm(PlaceVm {
                vm: "a".into(),
                host,
                expected_epoch: 0
            })]
        );
        let later = Clock {
            instant: now.instant + Duration::from_secs(60),
            ..now
        };
        assert!(planned(&memory, later).is_empty(), "it has been silent since");
    }

    #[test]
    fn waiting_vms_are_placed_together_and_spread_over_the_hosts() {
        let mut state = cluster();
        for name in ["a", "b", "c"] {
            apply(
                &mut state,
                Kind::CreateVm(CreateVm {
                    spec: Some(vm_spec(name, 400)),
                    start: true,
                }),
            );
        }
        let mut hosts = Vec::new();
        for command in Starts::new(memory()).plan(&state, now()) {
            let Kind::PlaceVm(place) = &command else {
                panic!("not a placement: {command:?}")
            };
            hosts.push(place.host.clone());
            apply(&mut state, command);
        }
        assert_eq!(hosts, ["host1", "host2", "host3"]);
        assert!(Starts::new(memory()).plan(&state, now()).is_empty());
    }

    #[test]
    fn rebooting_guest_is_placed_again_and_reboot_loops_are_throttled() {
        let mut state = cluster();
        let spec = Some(vm_spec("a", 400));
        apply(&mut state, Kind::CreateVm(CreateVm { spec, start: true }));
        let placed = Starts::new(memory()).plan(&state, now());
        apply(&mut state, placed[0].clone());
        let mut report = ReportVmRequest {
            host: "host1".into(),
            vm: "a".into(),
            epoch: 1,
            reason: Some(ApiError::new(Code::GuestReset, "it restarted itself").into()),
            ..ReportVmRequest::default()
        };
        report.set_state(VmState::Failed);
        apply(&mut state, Kind::ReportVm(report));
        let started_ms = state.vm("a").unwrap().started_ms;
        for (after_ms, places) in [(RESET_INTERVAL_MS - 1, 0), (RESET_INTERVAL_MS, 1)] {
            let now = Clock {
                unix_ms: started_ms + after_ms,
                ..now()
            };
            assert_eq!(Starts::new(memory()).plan(&state, now).len(), places);
        }
    }

    #[test]
    fn pending_reason_is_not_rewritten_when_only_free_memory_changes() {
        let mut state = cluster();
        let mut commands_after = |name, memory_mib| {
            let spec = Some(vm_spec(name, memory_mib));
            apply(&mut state, Kind::CreateVm(CreateVm { spec, start: true }));
            let mut count = 0;
            while let Some(kind) = Starts::new(memory()).plan(&state, now()).pop() {
                apply(&mut state, kind);
                count += 1;
            }
            count
        };
        for (name, memory_mib) in [("a", 600), ("b", 600), ("c", 600), ("waits", 600), ("small", 16)] {
            assert_eq!(commands_after(name, memory_mib), 1, "{name}");
        }
        assert_eq!(state.vm("waits").unwrap().state(), VmState::Pending);
    }

    #[test]
    fn pending_reason_of_an_unplaceable_vm_is_recorded_once() {
        let mut state = cluster();
        apply(
            &mut state,
            Kind::CreateVm(CreateVm {
                spec: Some(vm_spec("a", 400)),
                start: true,
            }),
        );
        for host in ["host1", "host2", "host3"] {
            apply(&mut state, Kind::HostDown(HostDown { host: host.into() }));
        }
        let commands = Starts::new(memory()).plan(&state, now());
        let [Kind::VmPending(pending)] = commands.as_slice() else {
            panic!("not one reason: {commands:?}")
        };
        let reason = pending.reason.clone().unwrap();
        assert_eq!(reason.code, "no_host_fits");
        assert!(reason.message.contains("host3: down"), "{}", reason.message);
        apply(&mut state, commands[0].clone());
        assert!(
            Starts::new(memory()).plan(&state, now()).is_empty(),
            "the same reason is not written twice"
        );
    }

    /// `a` (highly available) and `b` run on host1, which is then declared down.
    fn host1_is_lost(memory_mib: u64, level: u32) -> State {
        lost_with(
            [highly_available("a", memory_mib), vm_spec("b", memory_mib)],
            level,
        )
    }

    fn highly_available(name: &str, memory_mib: u64) -> VmSpec {
        VmSpec {
            restart: RestartPolicy::OnFailure.into(),
            ..vm_spec(name, memory_mib)
        }
    }

    fn lost_with(specs: impl IntoIterator<Item = VmSpec>, level: u32) -> State {
        let mut state = cluster();
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        for spec in specs {
            let vm = &spec.name.clone();
            let create = CreateVm {
                spec: Some(spec),
                start: true,
            };
            apply(&mut state, Kind::CreateVm(create));
            let place = PlaceVm {
                vm: vm.into(),
                host: "host1".into(),
                expected_epoch: 0,
            };
            apply(&mut state, Kind::PlaceVm(place));
            let mut report = ReportVmRequest {
                host: "host1".into(),
                vm: vm.into(),
                epoch: 1,
                ..Default::default()
            };
            report.set_state(VmState::Running);
            apply(&mut state, Kind::ReportVm(report));
        }
        let host = "host1".to_owned();
        apply(&mut state, Kind::HostDown(HostDown { host }));
        state
    }

    #[test]
    fn only_highly_available_vms_fail_over_and_the_old_run_never_resumes() {
        let mut state = host1_is_lost(64, FAILOVER);
        let commands = Starts::new(memory()).plan(&state, now());
        let [Kind::FailOverVm(fail_over)] = commands.as_slice() else {
            panic!("not one failover: {commands:?}")
        };
        assert_eq!((fail_over.vm.as_str(), fail_over.host.as_str()), ("a", "host2"));
        apply(&mut state, commands[0].clone());
        let vm = state.vm("a").unwrap();
        assert_eq!((vm.state(), drover_state::epoch_of(vm)), (VmState::Starting, 2));
        assert_eq!(vm.started_because, "its host host1 was lost");
        assert!(Starts::new(memory()).plan(&state, now()).is_empty());

        apply(
            &mut state,
            Kind::HostUp(HostUp {
                host: "host1".into(),
                ..HostUp::default()
            }),
        );
        let runs_there = drover_state::grants(&state, "host1");
        let names: Vec<&str> = runs_there.iter().map(|run| run.vm.as_str()).collect();
        assert_eq!(names, ["b"], "the host that is back may run what was left alone");
    }

    #[test]
    fn vm_without_a_failover_target_waits_and_resumes_when_its_host_returns() {
        let mut state = host1_is_lost(400, FAILOVER);
        for host in ["host2", "host3"] {
            apply(&mut state, Kind::HostDown(HostDown { host: host.into() }));
        }
        let commands = Starts::new(memory()).plan(&state, now());
        let [Kind::FailOverVm(waits)] = commands.as_slice() else {
            panic!("not one reason: {commands:?}")
        };
        let why = waits.reason.clone().unwrap_or_default().message;
        assert!(why.contains("host2: down"), "{why}");
        apply(&mut state, commands[0].clone());
        assert!(
            Starts::new(memory()).plan(&state, now()).is_empty(),
            "the same is not written twice"
        );
        apply(
            &mut state,
            Kind::HostUp(HostUp {
                host: "host1".into(),
                ..HostUp::default()
            }),
        );
        let vm = state.vm("a").unwrap();
        assert_eq!((vm.state(), drover_state::epoch_of(vm)), (VmState::Running, 1));
    }

    #[test]
    fn vms_start_by_their_priority() {
        let specs = [
            ("a", VmPriority::Low),
            ("b", VmPriority::High),
            ("c", VmPriority::default()),
        ];
        let specs = specs.map(|(name, priority)| VmSpec {
            priority: priority.into(),
            ..highly_available(name, 64)
        });
        let (mut state, mut started) = (lost_with(specs, FAILOVER), Vec::new());
        while let Some(Kind::FailOverVm(next)) = Starts::new(memory()).plan(&state, now()).into_iter().next()
        {
            started.push(next.vm.clone());
            apply(&mut state, Kind::FailOverVm(next));
        }
        assert_eq!(started, ["b", "c", "a"]);
    }

    #[test]
    fn failover_requires_its_feature_level() {
        assert!(
            Starts::new(memory())
                .plan(&host1_is_lost(64, 0), now())
                .is_empty()
        );
    }
}
