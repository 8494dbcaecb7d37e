//! Drains hosts, and brings the VMs back after maintenance. [`drain_steps`] makes the decisions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{DrainPhase, Migration, PlanMigration};
use drover_state::{State, Topic, drain_phase, drain_steps, host_of};

use super::drain_pace::{Ended, Pace};
use super::{Clock, Reconciler};
use crate::leader::memory::LeaderMemory;

pub(super) struct Drains {
    memory: Arc<LeaderMemory>,
    /// By the name of each host whose VMs are leaving or returning.
    paces: BTreeMap<String, Pace>,
}

impl Drains {
    pub(super) fn new(memory: Arc<LeaderMemory>) -> Self {
        Self {
            memory,
            paces: BTreeMap::new(),
        }
    }

    /// Gives each host's [`Pace`] the progress of its migrations.
    fn measure(&mut self, state: &State, now: Instant) {
        let bytes_sent = |migration: &Migration| {
            let progress = self
                .memory
                .progress
                .merge(migration.clone())
                .progress
                .unwrap_or_default();
            [
                progress.disks.map_or(0, |disks| disks.bytes_done),
                progress.bytes_sent,
            ]
        };
        let mut before = std::mem::take(&mut self.paces);
        for host in state.hosts_with_drains() {
            let name = host.spec.as_ref().map_or("", |spec| spec.name.as_str());
            let end: fn(&Migration) -> &str = match drain_phase(host) {
                DrainPhase::Moving => |migration| &migration.from,
                DrainPhase::Returning => |migration| &migration.to,
                _ => continue,
            };
            let own = (state.active_migrations())
                .filter(|migration| end(migration) == name && !migration.is_upgrade());
            let sent = own.map(|migration| (migration.id.clone(), bytes_sent(migration)));
            let mut pace = before.remove(name).unwrap_or_default();
            pace.observe(now, sent.collect(), |id| ended(state, id).unwrap_or_default());
            self.paces.insert(name.to_owned(), pace);
        }
    }

    /// Whether the migration may begin now, as far as it leaves a draining host or goes to one whose VMs return.
    fn has_room_for(&self, state: &State, plan: &PlanMigration) -> bool {
        let from = state.vm(&plan.vm).map_or("", host_of);
        [
            (from, DrainPhase::Moving),
            (plan.to.as_str(), DrainPhase::Returning),
        ]
        .into_iter()
        .filter(|(name, phase)| state.host(name).map(drain_phase) == Some(*phase))
        .all(|(name, _)| self.paces.get(name).is_none_or(Pace::has_room))
    }
}

/// What the receipt of the migration says, if it has one.
fn ended(state: &State, id: &str) -> Option<Ended> {
    const PAGES_PER_MIB: u64 = 256;
    let migration = state.migration(id)?;
    let receipt = migration.receipt.as_ref()?;
    let spec = state.vm(&migration.vm).and_then(|vm| vm.spec.as_ref());
    let memory_pages = spec.map_or(u64::MAX, |spec| spec.memory_mib * PAGES_PER_MIB);
    Some(Ended {
        sent: [receipt.disks.map_or(0, |disks| disks.bytes), receipt.bytes],
        pages: receipt.pages,
        resent_pages: (receipt.pages.saturating_add(receipt.zero_pages)).saturating_sub(memory_pages),
    })
}

impl Reconciler for Drains {
    const NAME: &'static str = "drains";
    const IN_SHUTDOWN: bool = false;
    const PERIOD: Duration = Duration::from_secs(1);
    const TOPIC: Option<Topic> = Some(Topic::Drains);

    fn begin(&mut self, _term: u64) {
        self.paces.clear();
    }

    fn is_idle(&self, state: &State) -> bool {
        state.hosts_with_drains().next().is_none()
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        self.measure(state, now.instant);
        let mut commands = drain_steps::plan(state, now.unix_ms);
        commands.retain(|command| match command {
            Kind::EndDrain(end) if end.reason.is_none() => {
                !self
                    .memory
                    .ceph
                    .planner
                    .lock()
                    .holds_drain(state, &end.host, now.instant)
            }
            Kind::PlanMigration(plan) => self.has_room_for(state, plan),
            _ => true,
        });
        commands
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{
        AbortMigrationRequest, AdvanceMigration, CommitHandoverRequest, CreateVm, DrainHostRequest,
        FinishMigration, HostDown, MigrationPhase, MigrationPolicy, MigrationPolicyChange, OnStuck, PlaceVm,
        RaiseFeatureLevel, Receipt, ReportVmRequest, RestoreHostRequest, ShutdownVm, UpdateVmRequest,
        VmState,
    };
    use drover_proto::{ApiError, Code};
    use drover_state::drain_steps::{ATTEMPTS_MAX, FORCE_OFF_MS, STUCK_AFTER_MS};
    use drover_state::levels::{DRAINS, MIGRATION_POLICIES};
    use drover_state::limits::SHUTDOWN_MS;

    use super::*;
    use crate::reconcile::tests_support::{
        apply, cluster, cluster_with_ceph_pool, now, seconds_until_command, vm_spec,
    };

    fn task() -> Drains {
        Drains::new(Arc::default())
    }

    fn at(unix_ms: u64) -> Clock {
        Clock { unix_ms, ..now() }
    }

    /// A cluster in which host1 is being drained and runs these VMs, given as (name, memory in MiB).
    fn draining(vms: &[(&str, u64)], on_stuck: OnStuck) -> State {
        let mut state = cluster();
        apply(
            &mut state,
            Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: DRAINS }),
        );
        for (name, memory_mib) in vms {
            let spec = Some(vm_spec(name, *memory_mib));
            apply(&mut state, Kind::CreateVm(CreateVm { spec, start: true }));
            apply(
                &mut state,
                Kind::PlaceVm(PlaceVm {
                    vm: (*name).into(),
                    host: "host1".into(),
                    expected_epoch: 0,
                }),
            );
            let mut report = ReportVmRequest {
                host: "host1".into(),
                vm: (*name).into(),
                epoch: 1,
                ..ReportVmRequest::default()
            };
            report.set_state(VmState::Running);
            apply(&mut state, Kind::ReportVm(report));
        }
        let mut drain = DrainHostRequest {
            name: "host1".into(),
            ..DrainHostRequest::default()
        };
        drain.set_on_stuck(on_stuck);
        apply(&mut state, Kind::DrainHost(drain));
        state
    }

    /// Carries out the newest migration.
    fn carry_out(state: &mut State) {
        let migration = state.migrations().next_back().unwrap().clone();
        complete(state, migration, None);
    }

    fn complete(state: &mut State, migration: Migration, receipt: Option<Receipt>) {
        let id = migration.id.clone();
        for (phase, target_addr) in [
            (MigrationPhase::Preparing, ""),
            (MigrationPhase::PreCopy, "127.0.0.1:1"),
        ] {
            apply(
                state,
                Kind::AdvanceMigration(AdvanceMigration {
                    id: id.clone(),
                    phase: phase.into(),
                    target_addr: target_addr.into(),
                }),
            );
        }
        let commit = CommitHandoverRequest {
            host: migration.to,
            vm: migration.vm,
            migration: id.clone(),
            epoch: migration.epoch,
            ..CommitHandoverRequest::default()
        };
        apply(state, Kind::CommitHandover(commit));
        let next = task().plan(state, at(0));
        assert!(
            !matches!(next[..], [Kind::EndDrain(_)]),
            "its source may still be needed"
        );
        apply(state, Kind::FinishMigration(FinishMigration { id, receipt }));
    }

    fn phase(state: &State) -> DrainPhase {
        drain_phase(state.host("host1").unwrap())
    }

    #[test]
    fn drain_moves_the_largest_vm_first_and_ends_with_an_empty_host() {
        let mut state = draining(&[("small", 100), ("large", 400)], OnStuck::Fail);
        let mut moved = Vec::new();
        while phase(&state) == DrainPhase::Moving {
            let [next] = &task().plan(&state, at(0))[..] else {
                panic!("nothing is left to do")
            };
            let next = next.clone();
            apply(&mut state, next.clone());
            if let Kind::PlanMigration(plan) = next {
                moved.push(plan.vm);
                carry_out(&mut state);
            }
        }
        assert_eq!(
            (phase(&state), moved),
            (DrainPhase::Empty, vec!["large".into(), "small".into()])
        );
        assert!(task().plan(&state, at(0)).is_empty());
    }

    #[test]
    fn drain_retries_a_stuck_vm_when_its_migration_policy_changes() {
        let mut state = draining(&[("web", 100)], OnStuck::Wait);
        let level = MIGRATION_POLICIES;
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        // Aborts each migration until none is planned; returns their throttles.
        let attempts = |state: &mut State| {
            let mut throttles = Vec::new();
            while let Some(plan @ Kind::PlanMigration(_)) = task().plan(state, at(60_000)).pop() {
                apply(state, plan);
                let migration = state.migrations().next_back().unwrap().clone();
                throttles.push(migration.options.unwrap().max_throttle_percent);
                let abort = AbortMigrationRequest {
                    migration: migration.id,
                    ..AbortMigrationRequest::default()
                };
                apply(state, Kind::AbortMigration(abort));
            }
            throttles
        };
        assert_eq!(attempts(&mut state), [99; ATTEMPTS_MAX]);
        let mut change = MigrationPolicyChange::default();
        change.set.get_or_insert_default().max_throttle_percent = Some(50);
        let update = UpdateVmRequest {
            vm: "web".into(),
            migration_policy: Some(change),
            ..UpdateVmRequest::default()
        };
        apply(&mut state, Kind::UpdateVm(update));
        assert_eq!(attempts(&mut state), [50]);
    }

    /// host1 is being drained of the VM web, which has this policy.
    fn draining_with(policy: MigrationPolicy) -> State {
        let mut state = draining(&[("web", 100)], OnStuck::Wait);
        let level = MIGRATION_POLICIES;
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        let update = UpdateVmRequest {
            vm: "web".into(),
            migration_policy: Some(MigrationPolicyChange {
                set: Some(policy),
                ..MigrationPolicyChange::default()
            }),
            ..UpdateVmRequest::default()
        };
        apply(&mut state, Kind::UpdateVm(update));
        state
    }

    #[test]
    fn stuck_reason_of_a_non_converging_vm_suggests_a_command() {
        let reason_with = |max_downtime_ms, max_throttle_percent| {
            let mut state = draining_with(MigrationPolicy {
                max_downtime_ms,
                max_throttle_percent,
                ..MigrationPolicy::default()
            });
            for _ in 0..ATTEMPTS_MAX {
                let plan = task().plan(&state, at(60_000)).remove(0);
                apply(&mut state, plan);
                let abort = AbortMigrationRequest {
                    migration: state.vm("web").unwrap().migration.clone(),
                    reason: Some(ApiError::new(Code::NoConvergence, "too busy").into()),
                    ..AbortMigrationRequest::default()
                };
                apply(&mut state, Kind::AbortMigration(abort));
            }
            let Kind::NoteDrain(note) = task().plan(&state, at(60_000)).remove(0) else {
                panic!("the VM is not stuck")
            };
            note.reason.unwrap().message
        };
        assert_eq!(
            reason_with(Some(1), Some(0)),
            "too busy; the migration policy of web is stricter than the cluster's: run `ctl vm set web --reset-migration-policy downtime,throttle`"
        );
        assert_eq!(
            reason_with(Some(500), None),
            format!("too busy; {}", drover_views::convergence_advice("web"))
        );
    }

    #[test]
    fn drain_timeout_caused_by_a_bandwidth_limit_suggests_commands() {
        let mut state = draining_with(MigrationPolicy {
            bandwidth_mib_s: Some(1),
            ..MigrationPolicy::default()
        });
        let plan = task().plan(&state, at(0)).remove(0);
        apply(&mut state, plan);
        let deadline_ms = state.host("host1").unwrap().drain.as_ref().unwrap().deadline_ms;
        let Kind::EndDrain(end) = task().plan(&state, at(deadline_ms)).remove(0) else {
            panic!("the drain goes on")
        };
        let message = end.reason.unwrap().message;
        let commands = "`ctl vm set web --reset-migration-policy bandwidth`, then `ctl migration cancel m1`";
        assert!(message.ends_with(commands), "{message}");
    }

    #[test]
    fn failed_vm_does_not_block_restoring_a_drained_host() {
        let mut state = draining(&[("web", 100)], OnStuck::Fail);
        let step = |state: &mut State, unix_ms| {
            let next = task().plan(state, at(unix_ms)).remove(0);
            apply(state, next);
        };
        step(&mut state, 0);
        carry_out(&mut state);
        step(&mut state, 0);
        let mut report = ReportVmRequest {
            host: host_of(state.vm("web").unwrap()).into(),
            vm: "web".into(),
            epoch: 2,
            ..ReportVmRequest::default()
        };
        report.set_state(VmState::Failed);
        apply(&mut state, Kind::ReportVm(report));
        let restore = RestoreHostRequest {
            name: "host1".into(),
            ..RestoreHostRequest::default()
        };
        apply(&mut state, Kind::RestoreHost(restore));
        assert_eq!(phase(&state), DrainPhase::Returning);
        step(&mut state, 0);
        step(&mut state, STUCK_AFTER_MS);
        assert_ne!(phase(&state), DrainPhase::Returning);
    }

    #[test]
    fn drain_fails_with_a_reason_if_the_host_goes_down() {
        let mut state = draining(&[("small", 100), ("large", 400)], OnStuck::Wait);
        let first = task().plan(&state, at(0)).remove(0);
        apply(&mut state, first);
        carry_out(&mut state);
        apply(&mut state, Kind::HostDown(HostDown { host: "host1".into() }));
        for next in task().plan(&state, at(0)) {
            apply(&mut state, next);
        }
        let drain = state.host("host1").unwrap().drain.clone().unwrap();
        assert_eq!(drain.phase(), DrainPhase::Failed);
        assert_eq!(drain.reason.unwrap().code, Code::HostDown.as_str());
    }

    #[test]
    fn drain_forces_off_a_guest_that_ignores_a_user_shutdown() {
        for is_stuck in [true, false] {
            let mut state = draining(&[("deaf", 400)], OnStuck::Stop);
            for host in ["host2", "host3"] {
                apply(&mut state, Kind::HostDown(HostDown { host: host.into() }));
            }
            let mut since_ms = state.host("host1").unwrap().drain.as_ref().unwrap().deadline_ms;
            if is_stuck {
                let noted = task().plan(&state, at(0)).remove(0);
                apply(&mut state, noted);
                since_ms = STUCK_AFTER_MS;
            }
            let (name, force_after_ms) = ("deaf".to_owned(), 0);
            apply(&mut state, Kind::ShutdownVm(ShutdownVm { name, force_after_ms }));
            assert_eq!(task().plan(&state, at(since_ms + SHUTDOWN_MS - 1)), []);
            let force = task().plan(&state, at(since_ms + SHUTDOWN_MS)).remove(0);
            apply(&mut state, force);
            assert_eq!(state.vm("deaf").unwrap().state(), VmState::Stopping);
        }
    }

    #[test]
    fn drain_stops_a_guest_that_ignores_a_restart_request() {
        let mut state = draining(&[("deaf", 400)], OnStuck::Stop);
        let restart = drover_proto::v1::RestartVmRequest {
            name: "deaf".into(),
            ..Default::default()
        };
        apply(&mut state, Kind::RestartVm(restart));
        let deadline_ms = state.host("host1").unwrap().drain.as_ref().unwrap().deadline_ms;
        let next = task().plan(&state, at(deadline_ms + SHUTDOWN_MS));
        assert!(
            matches!(&next[..], [Kind::NoteDrain(note)] if note.stops),
            "{next:?}"
        );
    }

    #[test]
    fn drain_applies_the_on_stuck_policy_to_an_unplaceable_vm() {
        for on_stuck in [OnStuck::Fail, OnStuck::Stop, OnStuck::Wait] {
            let mut state = draining(&[("wide", 400)], on_stuck);
            for host in ["host2", "host3"] {
                apply(&mut state, Kind::HostDown(HostDown { host: host.into() }));
            }
            let noted = task().plan(&state, at(0));
            assert!(
                matches!(&noted[..], [Kind::NoteDrain(note)] if note.reason.is_some()),
                "{noted:?}"
            );
            apply(&mut state, noted[0].clone());
            assert!(task().plan(&state, at(STUCK_AFTER_MS - 1)).is_empty());
            let next = task().plan(&state, at(STUCK_AFTER_MS));
            let is_right = match (on_stuck, &next[..]) {
                (OnStuck::Fail, [Kind::EndDrain(end)]) => {
                    end.reason.as_ref().unwrap().message.contains("wide")
                }
                (OnStuck::Stop, [Kind::NoteDrain(note)]) => note.stops,
                (OnStuck::Wait, []) => true,
                _ => false,
            };
            assert!(is_right, "{on_stuck:?}: {next:?}");
            let late = task().plan(
                &state,
                at(state.host("host1").unwrap().drain.as_ref().unwrap().deadline_ms),
            );
            let fails = matches!(&late[..], [Kind::EndDrain(end)] if end.reason.is_some());
            assert_eq!(fails, on_stuck != OnStuck::Stop, "{late:?}");
        }
    }

    #[test]
    fn stop_policy_aborts_migrations_at_deadline_and_waits_for_force_off() {
        let mut state = draining(&[("moving", 400), ("waiting", 100)], OnStuck::Stop);
        let first = task().plan(&state, at(0)).remove(0);
        apply(&mut state, first);
        assert_eq!(state.active_migrations().count(), 1);
        // Advance well past the deadline, as if a new leader took over late.
        let now_ms = state.host("host1").unwrap().drain.as_ref().unwrap().deadline_ms + 60_000;
        for _ in 0..2 {
            let stop = drover_proto::v1::Command {
                now_ms,
                kind: task().plan(&state, at(now_ms)).pop(),
                ..Default::default()
            };
            drover_state::into_result(drover_state::apply(&mut state, &stop).0).unwrap();
        }
        assert_eq!(state.active_migrations().count(), 0);
        assert!(
            state
                .vms()
                .all(|vm| !vm.desired_running && vm.force_after_ms == SHUTDOWN_MS)
        );
        let end_ms = now_ms + SHUTDOWN_MS + FORCE_OFF_MS;
        assert!(task().plan(&state, at(end_ms - 1)).is_empty());
        let late = task().plan(&state, at(end_ms));
        assert!(
            matches!(&late[..], [Kind::EndDrain(end)] if end.reason.is_some()),
            "{late:?}"
        );
    }

    #[test]
    fn drain_begins_with_two_migrations_and_may_add_more_up_to_the_limits_of_the_cpus() {
        let vms = ["a", "b", "c", "d", "e"].map(|name| (name, 100));
        // Each of the two target hosts accepts two concurrent migrations.
        for (cpus, at_once) in [(2, 2), (12, 3), (64, 4)] {
            let mut state = draining(&vms, OnStuck::Fail);
            let mut spec = state.host("host1").unwrap().spec.clone().unwrap();
            spec.capacity.as_mut().unwrap().cpus = cpus;
            apply(&mut state, Kind::RegisterHost(spec));
            while let Some(next) = task().plan(&state, at(0)).pop() {
                apply(&mut state, next);
            }
            assert_eq!(state.active_migrations().count(), 2, "{cpus} processors");
            // Migrations that make no progress leave the link to others.
            let (mut task, start) = (task(), at(0));
            for seconds in 0..60 {
                let instant = start.instant + Duration::from_secs(seconds);
                while let Some(next) = task.plan(&state, Clock { instant, ..start }).pop() {
                    apply(&mut state, next);
                }
            }
            assert_eq!(state.active_migrations().count(), at_once, "{cpus} processors");
        }
    }

    #[test]
    fn guests_that_resend_much_move_one_by_one() {
        let names: Vec<String> = (0..12).map(|number| format!("vm{number}")).collect();
        let vms: Vec<_> = names.iter().map(|name| (name.as_str(), 64)).collect();
        let (mut state, mut task, start) = (draining(&vms, OnStuck::Fail), task(), at(0));
        let plan_all = |task: &mut Drains, state: &mut State, seconds| {
            let instant = start.instant + Duration::from_secs(seconds);
            while let Some(next) = task.plan(state, Clock { instant, ..start }).pop() {
                apply(state, next);
            }
            state.active_migrations().cloned().collect::<Vec<_>>()
        };
        // The link carries 200 MiB in four seconds, however many migrations share it.
        for seconds in [0, 4] {
            let running = plan_all(&mut task, &mut state, seconds);
            let receipt = Receipt {
                bytes: (200 << 20) / running.len() as u64,
                pages: 2 * 64 * 256,
                ..Receipt::default()
            };
            for migration in running {
                complete(&mut state, migration, Some(receipt.clone()));
            }
        }
        assert_eq!(plan_all(&mut task, &mut state, 8).len(), 1);
    }

    #[test]
    fn only_a_self_drained_host_is_uncordoned_after_reboot() {
        for (by, opens) in [("host/host1", 1), ("user/admin", 0)] {
            let mut state = cluster();
            apply(
                &mut state,
                Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: DRAINS }),
            );
            let boots = |boot_id: &str| {
                let mut spec = cluster().host("host1").unwrap().spec.clone().unwrap();
                spec.boot_id = boot_id.into();
                Kind::RegisterHost(spec)
            };
            apply(&mut state, boots("one"));
            let drain = drover_proto::v1::Command {
                caller: by.into(),
                kind: Some(Kind::DrainHost(DrainHostRequest {
                    name: "host1".into(),
                    ..DrainHostRequest::default()
                })),
                ..Default::default()
            };
            drover_state::into_result(drover_state::apply(&mut state, &drain).0).unwrap();
            let emptied = task().plan(&state, at(0));
            apply(&mut state, emptied[0].clone());
            assert!(task().plan(&state, at(0)).is_empty());
            apply(&mut state, boots("two"));
            assert_eq!(task().plan(&state, at(0)).len(), opens, "{by}");
        }
    }

    #[test]
    fn drain_waits_30_seconds_for_the_search_for_ceph_daemons() {
        for (ignore_ceph, seconds) in [(false, 30), (true, 0)] {
            let mut state = cluster_with_ceph_pool("host2");
            let drain = DrainHostRequest {
                name: "host1".into(),
                ignore_ceph,
                ..DrainHostRequest::default()
            };
            apply(&mut state, Kind::DrainHost(drain));
            assert_eq!(seconds_until_command(&mut task(), &state, 0..99), Some(seconds));
        }
    }
}
