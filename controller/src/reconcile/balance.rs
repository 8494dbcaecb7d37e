//! Balances load across hosts if the policy enables it, moving one VM at a time from the plan that `ctl balance` shows.
//!
//! Pauses while a host is down or drained, because that changes the load anyway.

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{Host, MigrationNeed};
use drover_state::State;
use drover_state::migration_policy::automatic_plan;

use super::{Clock, Reconciler};
use crate::leader::memory::LeaderMemory;

/// Balancing pauses while at least this many migrations are active.
const AT_ONCE_MAX: usize = 2;
/// Minimum time between two comparisons of the load.
const INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Balance {
    /// When host loads were last compared. Used to avoid a comparison at every state change.
    last: Option<Instant>,
    memory: Arc<LeaderMemory>,
}

impl Balance {
    pub(super) fn new(memory: Arc<LeaderMemory>) -> Self {
        Self { last: None, memory }
    }
}

impl Reconciler for Balance {
    const NAME: &'static str = "balance";
    const IN_SHUTDOWN: bool = false;
    const PERIOD: Duration = Duration::from_secs(5);

    /// Waits for the hosts' load reports: without them a busy host looks like a good target.
    fn begin(&mut self, _term: u64) {
        self.last = Some(Instant::now());
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        let is_quiet = |host: &Host| host.is_reachable() && host.drain.is_none();
        let is_due = |last: Instant| now.instant.saturating_duration_since(last) >= INTERVAL;
        let due = state.policy().balance
            && self.last.is_none_or(is_due)
            && state.active_migrations().count() < AT_ONCE_MAX
            && state.hosts().all(is_quiet);
        if !due {
            return Vec::new();
        }
        self.last = Some(now.instant);
        let cpu = self.memory.loads.cpu_uses(state, now.instant);
        let next = drover_state::balance::next(state, cpu, now.unix_ms).map(|next| {
            Kind::PlanMigration(automatic_plan(state, &next.vm, next.to, MigrationNeed::Optional))
        });
        next.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{
        CreateVm, Load, LoadReport, Policy, ReportVmRequest, RunLoad, SetPolicyRequest, VmState,
    };

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, now, vm_spec};

    /// Three VMs on host1, none on the others.
    fn uneven(memory_mib: u64) -> State {
        let mut state = cluster();
        for name in ["a", "b", "c"] {
            let mut spec = vm_spec(name, memory_mib);
            spec.host = "host1".into();
            let create = CreateVm {
                spec: Some(spec),
                start: true,
            };
            apply(&mut state, Kind::CreateVm(create));
            let place = drover_proto::v1::PlaceVm {
                vm: name.into(),
                host: "host1".into(),
                expected_epoch: 0,
            };
            apply(&mut state, Kind::PlaceVm(place));
            let mut report = ReportVmRequest {
                host: "host1".into(),
                vm: name.into(),
                epoch: 1,
                ..ReportVmRequest::default()
            };
            report.set_state(VmState::Running);
            apply(&mut state, Kind::ReportVm(report));
            let unpin = drover_proto::v1::ChangeVmRequest {
                vm: name.into(),
                host: Some(String::new()),
                ..Default::default()
            };
            apply(&mut state, Kind::ChangeVm(unpin));
        }
        state
    }

    #[test]
    fn load_reports_move_a_vm_after_five_minutes_of_contention() {
        let mut state = uneven(16);
        let mut set = SetPolicyRequest::default();
        set.policy.get_or_insert_default().balance = true;
        apply(&mut state, Kind::SetPolicy(set));
        let load = |cpu_millicores, cpu_wait_millicores| {
            Some(Load {
                cpus: 2,
                cpu_millicores,
                cpu_wait_millicores,
                ..Load::default()
            })
        };
        let run = |vm: &str| RunLoad {
            vm: vm.into(),
            epoch: 1,
            load: load(666, 333),
            firewall: None,
        };
        let busy = LoadReport {
            host: load(2_000, 1_000),
            runs: ["a", "b", "c"].map(run).into(),
            connections: None,
        };
        let idle = LoadReport {
            host: load(0, 0),
            runs: Vec::new(),
            connections: None,
        };
        let (mut balance, mut clock) = (Balance::new(Arc::default()), now());
        let moves = [(); 6].map(|()| {
            clock.instant += INTERVAL;
            balance.memory.loads.note(&state, "host1", &busy, clock.instant);
            balance.memory.loads.note(&state, "host3", &idle, clock.instant);
            balance.plan(&state, clock).len()
        });
        assert_eq!(moves, [0, 0, 0, 0, 0, 1]);
    }

    #[test]
    fn balancing_obeys_policy_and_concurrency_limit_and_never_reverses() {
        let mut state = uneven(300);
        let mut balance = Balance::new(Arc::default());
        let mut later = Clock {
            unix_ms: now().unix_ms + 86_400_000,
            ..now()
        };
        assert!(
            Balance::plan(&mut balance, &state, later).is_empty(),
            "nobody has asked for it"
        );
        let policy = Some(Policy {
            balance: true,
            ..Policy::default()
        });
        let set = SetPolicyRequest {
            policy,
            ..SetPolicyRequest::default()
        };
        apply(&mut state, Kind::SetPolicy(set));
        balance.begin(1);
        assert!(balance.plan(&state, later).is_empty(), "a new leader waits");
        later.instant = Instant::now() + INTERVAL;
        let mut moved = Vec::new();
        while let Some(kind) = Balance::plan(&mut balance, &state, later).pop() {
            assert!(
                Balance::plan(&mut balance, &state, later).is_empty(),
                "it has just looked"
            );
            later.instant += INTERVAL;
            let Kind::PlanMigration(plan) = &kind else {
                panic!("{kind:?}")
            };
            moved.push((plan.vm.clone(), plan.to.clone()));
            apply(&mut state, kind);
        }
        let moved: Vec<_> = moved.iter().map(|(vm, to)| (vm.as_str(), to.as_str())).collect();
        assert_eq!(moved, [("a", "host2"), ("b", "host3")]);
    }

    #[test]
    fn balancing_migrations_are_marked_optional() {
        let mut state = uneven(300);
        let level = drover_state::levels::MIGRATION_POLICIES;
        apply(
            &mut state,
            Kind::RaiseFeatureLevel(drover_proto::v1::RaiseFeatureLevel { level }),
        );
        let mut set = SetPolicyRequest::default();
        set.policy.get_or_insert_default().balance = true;
        apply(&mut state, Kind::SetPolicy(set));
        let mut later = now();
        later.unix_ms += 86_400_000;
        let planned = Balance::new(Arc::default()).plan(&state, later);
        assert!(
            matches!(&planned[..], [Kind::PlanMigration(plan)] if plan.need() == MigrationNeed::Optional),
            "{planned:?}"
        );
    }
}
