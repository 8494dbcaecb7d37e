//! Drains hosts, and brings the VMs back after maintenance.
//!
//! A few VMs migrate at a time: a single one would leave the network idle during its preparation, and too many would
//! slow each other down: see [`migrations_at_once`].

use std::collections::BTreeMap;
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    Drain, DrainPhase, DrainedVm, EndDrain, ForceOffVm, HostState, Migration, MigrationNeed, MigrationPhase,
    MigrationPolicy, NoteDrain, OnStuck, PlanMigration, Reason, RestoreHostRequest, Vm, VmState,
};
use drover_proto::{ApiError, Code};
use drover_state::drain::{leave_order, migrations_at_once};
use drover_state::limits::SHUTDOWN_MS;
use drover_state::migration_policy::automatic_plan;
use drover_state::placement::{Purpose, select_host_among};
use drover_state::preflight::preflight;
use drover_state::{State, Topic, drain_phase, epoch_of, host_of, id_changed};

use super::{Clock, Reconciler, drain_advice};

/// After a guest's time to shut down, for the force-off and the agent's report of it.
const FORCE_OFF_MS: u64 = 30_000;
/// After this many aborted migrations a VM is stuck, until its migration policy changes.
const ATTEMPTS_MAX: usize = 3;
/// Backoff after an aborted migration, times their number.
const RETRY_BACKOFF_MS: u64 = 2_000;
/// An obstacle that lasts this long is not temporary.
const STUCK_AFTER_MS: u64 = 10_000;

pub(super) struct Drains;

impl Reconciler for Drains {
    const NAME: &'static str = "drains";
    const IN_SHUTDOWN: bool = false;
    const PERIOD: Duration = Duration::from_secs(1);
    const TOPIC: Option<Topic> = Some(Topic::Drains);

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        let looks = state.hosts_with_drains().filter_map(|host| {
            let (spec, drain) = (host.spec.as_ref()?, host.drain.as_ref()?);
            let host_drain = HostDrain {
                state,
                host: &spec.name,
                is_up: host.state() == HostState::Up,
                drain,
                cordoned_by: host
                    .cordon
                    .as_ref()
                    .map_or("", |cordon| cordon.requested_by.as_str()),
                now_ms: now.unix_ms,
            };
            match drain_phase(host) {
                DrainPhase::Moving => host_drain.plan_drain(),
                DrainPhase::Returning => host_drain.plan_return(),
                DrainPhase::Empty | DrainPhase::Failed => host_drain.plan_reopen(&spec.boot_id),
                _ => None,
            }
        });
        looks.collect()
    }
}

/// The drain of one host.
struct HostDrain<'a> {
    state: &'a State,
    host: &'a str,
    is_up: bool,
    drain: &'a Drain,
    cordoned_by: &'a str,
    now_ms: u64,
}

/// The next step for one VM.
enum Next {
    Move(PlanMigration),
    /// It cannot migrate, and that will not change by itself.
    Stuck(Reason),
    /// Try again later.
    Later,
    /// Its target receives enough migrations already. The VMs behind it wait too, so that the order is kept.
    TargetBusy,
}

impl HostDrain<'_> {
    /// The next step of a drain. One at a time, because each changes the free capacity.
    fn plan_drain(&self) -> Option<Kind> {
        if !self.is_up {
            return self.end(Some((Code::HostDown, "the host was lost".to_owned())));
        }
        let vms = leave_order(self.state, self.host);
        // A VM may be migrating to this host, or still need its pages.
        let touches = |migration: &&Migration| migration.from == self.host || migration.to == self.host;
        let under_way = self.state.active_migrations().find(touches);
        if vms.is_empty() && under_way.is_none() {
            return self.end(None);
        }
        if let Some(vm) = vms.iter().find(|vm| self.has_ignored_users_shutdown(vm)) {
            return Some(Kind::ForceOffVm(ForceOffVm {
                vm: name_of(vm).to_owned(),
                epoch: epoch_of(vm),
                shutdown: vm.shutdown,
            }));
        }
        if self.now_ms >= self.drain.deadline_ms {
            if let Some(vm) = self.late_vm(&vms) {
                return self.note(vm, None, true);
            }
            if self.awaits_shutdowns() {
                return None;
            }
            let names: Vec<&str> = vms.iter().map(|vm| name_of(vm)).collect();
            let what = match under_way {
                Some(migration) if names.is_empty() && migration.phase() == MigrationPhase::PostCopy => {
                    let Migration { id, vm, to, .. } = migration;
                    format!(
                        "{vm} runs on {to}, but post-copy {id} still sends its memory, so the host must stay on"
                    )
                }
                Some(migration) if names.is_empty() => {
                    format!(
                        "it is still needed by migration {} of {}",
                        migration.id, migration.vm
                    )
                }
                _ => {
                    let mut parts = vec![format!("VMs that did not leave in time: {}", names.join(", "))];
                    parts.extend(
                        vms.iter()
                            .filter_map(|vm| drain_advice::for_own_policy(self.state, vm)),
                    );
                    parts.join("; ")
                }
            };
            return self.end(Some((Code::DeadlineExceeded, what)));
        }
        if vms.is_empty() {
            return None;
        }
        let leaving = vms.iter().filter(|vm| !vm.migration.is_empty()).count();
        if leaving >= migrations_at_once(self.state, self.host) {
            return None;
        }
        let failed = self.failed();
        let mut stuck = Vec::new();
        for vm in vms.iter().filter(|vm| drover_state::can_relocate(vm)) {
            let why = match self.plan_move(vm, "", &failed) {
                Next::Move(plan) => return Some(Kind::PlanMigration(plan)),
                Next::Later => continue,
                Next::TargetBusy => return None,
                Next::Stuck(why) => why,
            };
            let entry = self.entry(name_of(vm));
            if is_new_reason(entry, &why) {
                return self.note(vm, Some(why), false);
            }
            let since_ms = entry.map_or(self.now_ms, |entry| entry.since_ms);
            if self.now_ms.saturating_sub(since_ms) < STUCK_AFTER_MS {
                continue;
            }
            if self.drain.on_stuck() == OnStuck::Stop && vm.desired_running {
                return self.note(vm, None, true);
            }
            stuck.push(format!("{}: {}", name_of(vm), why.message));
        }
        if self.drain.on_stuck() == OnStuck::Fail && stuck.len() == vms.len() {
            return self.end(Some((Code::NoHostFits, stuck.join("; "))));
        }
        None
    }

    /// A VM to shut down because the deadline has passed. Each only once, so that the drain ends even if a user starts
    /// the VM again.
    fn late_vm<'a>(&self, vms: &[&'a Vm]) -> Option<&'a Vm> {
        if self.drain.on_stuck() != OnStuck::Stop {
            return None;
        }
        let was_stopped = |vm: &Vm| {
            self.entry(name_of(vm))
                .is_some_and(|entry| entry.stopped && entry.since_ms >= self.drain.deadline_ms)
        };
        vms.iter()
            .copied()
            .find(|vm| vm.desired_running && !was_stopped(vm))
    }

    /// A user's shutdown takes the place of the drain's, but gives the guest no more time than that would have. A restart
    /// does not.
    fn has_ignored_users_shutdown(&self, vm: &Vm) -> bool {
        let stuck = self.entry(name_of(vm)).filter(|entry| entry.reason.is_some());
        let stuck_ms = stuck.map_or(u64::MAX, |entry| entry.since_ms.saturating_add(STUCK_AFTER_MS));
        self.drain.on_stuck() == OnStuck::Stop
            && vm.shutdown != 0
            && !vm.restarting
            && vm.force_after_ms != SHUTDOWN_MS
            && vm.state() != VmState::Stopping
            && self.now_ms >= stuck_ms.min(self.drain.deadline_ms).saturating_add(SHUTDOWN_MS)
    }

    /// Whether guests still have time to shut down. The end of the drain would start them again and cancel the force-off.
    fn awaits_shutdowns(&self) -> bool {
        let stopped = self.drain.vms.iter().filter(|entry| entry.stopped);
        let last_ms = stopped
            .map(|entry| entry.since_ms)
            .fold(self.drain.deadline_ms, u64::max);
        self.drain.on_stuck() == OnStuck::Stop
            && self.now_ms < last_ms.saturating_add(SHUTDOWN_MS + FORCE_OFF_MS)
    }

    /// Whether the host receives as many migrations as it may.
    fn is_busy(&self, target: &str) -> bool {
        let arrives = |migration: &&Migration| migration.to == target && !migration.is_upgrade();
        self.state.active_migrations().filter(arrives).count() >= migrations_at_once(self.state, target)
    }

    /// The next VM that returns.
    fn plan_return(&self) -> Option<Kind> {
        let is_late = self.now_ms >= self.drain.deadline_ms;
        if !is_late && (!self.is_up || self.is_busy(self.host)) {
            return None;
        }
        let failed = self.failed();
        for entry in &self.drain.vms {
            let stays = |reason| {
                Some(Kind::NoteDrain(NoteDrain {
                    host: self.host.to_owned(),
                    vm: entry.vm.clone(),
                    reason,
                    stays: true,
                    ..NoteDrain::default()
                }))
            };
            let vm = self.state.vm(&entry.vm).filter(|vm| vm.desired_running);
            // Deleted, stopped, or already here.
            let Some(vm) = vm.filter(|vm| host_of(vm) != self.host) else {
                return stays(None);
            };
            if is_late {
                let why = ApiError::new(Code::DeadlineExceeded, "it could not be migrated in time");
                return stays(Some(why.into()));
            }
            if !drover_state::can_relocate(vm) {
                continue;
            }
            // One that has failed for good, or finds no host, must not hold the end up until the deadline.
            let next = match drover_state::occupies(vm) {
                true => self.plan_move(vm, self.host, &failed),
                false => Next::Stuck(ApiError::new(Code::VmState, "it does not run").into()),
            };
            match next {
                Next::Move(plan) => return Some(Kind::PlanMigration(plan)),
                Next::Later | Next::TargetBusy => {}
                Next::Stuck(why) if is_new_reason(Some(entry), &why) => {
                    return self.note(vm, Some(why), false);
                }
                Next::Stuck(why) if self.now_ms.saturating_sub(entry.since_ms) >= STUCK_AFTER_MS => {
                    return stays(Some(why));
                }
                Next::Stuck(_) => {}
            }
        }
        None
    }

    /// A host that drained itself for a reboot gets its VMs back after it.
    fn plan_reopen(&self, boot_id: &str) -> Option<Kind> {
        let own = format!("host/{}", self.host);
        // If someone else cordoned the host first, they decide when it takes VMs again.
        let by_itself = self.drain.requested_by == own && self.cordoned_by == own;
        (by_itself && self.is_up && id_changed(&self.drain.boot_id, boot_id)).then(|| {
            Kind::RestoreHost(RestoreHostRequest {
                name: self.host.to_owned(),
                ..RestoreHostRequest::default()
            })
        })
    }

    fn plan_move(&self, vm: &Vm, to: &str, failed: &BTreeMap<&str, (usize, &Migration)>) -> Next {
        let name = name_of(vm);
        if vm.state() != VmState::Running {
            return Next::Later;
        }
        let (to, need) = match to {
            "" => (self.other_target(vm).unwrap_or_default(), MigrationNeed::Required),
            home => (home.to_owned(), MigrationNeed::Optional),
        };
        let plan = automatic_plan(self.state, name, to, need);
        if let Some((count, last)) = failed.get(name) {
            if *count >= ATTEMPTS_MAX && !self.has_other_policy(&plan, last) {
                let why = last.reason.clone().unwrap_or_default();
                return Next::Stuck(match need {
                    MigrationNeed::Required => drain_advice::after_aborts(self.state, vm, why),
                    _ => why,
                });
            }
            let backoff_ms = RETRY_BACKOFF_MS.saturating_mul(*count as u64);
            if self.now_ms.saturating_sub(last.changed_ms) < backoff_ms {
                return Next::Later;
            }
        }
        let passing = [
            Code::MigrationActive,
            Code::SnapshotActive,
            Code::VmState,
            Code::HostDown,
        ];
        let Ok(found) = preflight(self.state, &plan) else {
            return Next::Later;
        };
        match found.refusal() {
            None if self.is_busy(&found.to) => Next::TargetBusy,
            None => Next::Move(plan),
            Some(fault) if !passing.contains(&fault.code) => Next::Stuck(fault.clone().into()),
            Some(_) => Next::Later,
        }
    }

    /// Whether the plan would be accepted with another policy than the aborted migration had.
    fn has_other_policy(&self, plan: &PlanMigration, aborted: &Migration) -> bool {
        let tried = MigrationPolicy::from(aborted.options.unwrap_or_default());
        preflight(self.state, plan)
            .is_ok_and(|found| found.refusal().is_none() && MigrationPolicy::from(found.options) != tried)
    }

    /// The best host for a VM whose disks some hosts could not take during this drain; placement knows nothing of free space.
    fn other_target(&self, vm: &Vm) -> Option<String> {
        let recent = self.state.migrations().rev();
        let recent = recent.take_while(|migration| migration.created_ms >= self.drain.started_ms);
        let is_refused = |migration: &&Migration| {
            let code = migration.reason.as_ref().map(|why| why.code.as_str());
            migration.vm == name_of(vm)
                && !migration.disks.is_empty()
                && code == Some(Code::DiskUnusable.as_str())
        };
        let refused: Vec<&str> = recent
            .filter(is_refused)
            .map(|migration| &*migration.to)
            .collect();
        let spec = vm.spec.as_ref().filter(|_| !refused.is_empty())?;
        let purpose = Purpose::Migrate { from: host_of(vm) };
        select_host_among(self.state, spec, purpose, |host| !refused.contains(&host)).ok()?
    }

    /// Aborted migrations of each VM since the drain began: their number and the last one.
    fn failed(&self) -> BTreeMap<&str, (usize, &Migration)> {
        let mut failed: BTreeMap<&str, (usize, &Migration)> = BTreeMap::new();
        let all = self.state.migrations().rev();
        for migration in all.take_while(|migration| migration.created_ms >= self.drain.started_ms) {
            let touches = migration.from == self.host || migration.to == self.host;
            // An earlier VM may have had this name.
            let is_same_vm = self.state.vm_of_migration(migration).is_some();
            if touches && is_same_vm && migration.phase() == MigrationPhase::Aborted {
                failed.entry(&migration.vm).or_insert((0, migration)).0 += 1;
            }
        }
        failed
    }

    fn entry(&self, vm: &str) -> Option<&DrainedVm> {
        self.drain.vms.iter().find(|entry| entry.vm == vm)
    }

    fn note(&self, vm: &Vm, reason: Option<Reason>, stops: bool) -> Option<Kind> {
        Some(Kind::NoteDrain(NoteDrain {
            host: self.host.to_owned(),
            vm: name_of(vm).to_owned(),
            reason,
            stops,
            ..NoteDrain::default()
        }))
    }

    fn end(&self, why: Option<(Code, String)>) -> Option<Kind> {
        Some(Kind::EndDrain(EndDrain {
            host: self.host.to_owned(),
            reason: why.map(|(code, message)| ApiError::new(code, message).into()),
        }))
    }
}

/// Whether the reason differs from the recorded one.
fn is_new_reason(entry: Option<&DrainedVm>, why: &Reason) -> bool {
    let known = entry.and_then(|entry| entry.reason.as_ref());
    known.is_none_or(|known| known.code != why.code)
}

fn name_of(vm: &Vm) -> &str {
    vm.spec.as_ref().map_or("", |spec| spec.name.as_str())
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{
        AbortMigrationRequest, AdvanceMigration, CommitHandoverRequest, CreateVm, DrainHostRequest,
        FinishMigration, HostDown, MigrationPolicyChange, PlaceVm, RaiseFeatureLevel, ReportVmRequest,
        ShutdownVm, UpdateVmRequest,
    };
    use drover_state::levels::{DRAINS, MIGRATION_POLICIES};

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, now, vm_spec};

    fn at(unix_ms: u64) -> Clock {
        Clock { unix_ms, ..now() }
    }

    /// host1 with these VMs (name, MiB), being drained.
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
        let next = Drains.plan(state, at(0));
        assert!(
            !matches!(next[..], [Kind::EndDrain(_)]),
            "its source may still be needed"
        );
        apply(
            state,
            Kind::FinishMigration(FinishMigration { id, receipt: None }),
        );
    }

    fn phase(state: &State) -> DrainPhase {
        drain_phase(state.host("host1").unwrap())
    }

    #[test]
    fn the_largest_leaves_first_and_the_host_is_empty_once_all_have() {
        let mut state = draining(&[("small", 100), ("large", 400)], OnStuck::Fail);
        let mut moved = Vec::new();
        while phase(&state) == DrainPhase::Moving {
            let [next] = &Drains.plan(&state, at(0))[..] else {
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
        assert!(Drains.plan(&state, at(0)).is_empty());
    }

    #[test]
    fn a_stuck_vm_gets_another_attempt_when_its_policy_changes() {
        let mut state = draining(&[("web", 100)], OnStuck::Wait);
        let level = MIGRATION_POLICIES;
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        // Aborts each migration until none is planned; returns their throttles.
        let attempts = |state: &mut State| {
            let mut throttles = Vec::new();
            while let Some(plan @ Kind::PlanMigration(_)) = Drains.plan(state, at(60_000)).pop() {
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
    fn a_vm_that_does_not_converge_is_stuck_with_the_command_that_helps() {
        let reason_with = |max_downtime_ms, max_throttle_percent| {
            let mut state = draining_with(MigrationPolicy {
                max_downtime_ms,
                max_throttle_percent,
                ..MigrationPolicy::default()
            });
            for _ in 0..ATTEMPTS_MAX {
                let plan = Drains.plan(&state, at(60_000)).remove(0);
                apply(&mut state, plan);
                let abort = AbortMigrationRequest {
                    migration: state.vm("web").unwrap().migration.clone(),
                    reason: Some(ApiError::new(Code::NoConvergence, "too busy").into()),
                    ..AbortMigrationRequest::default()
                };
                apply(&mut state, Kind::AbortMigration(abort));
            }
            let Kind::NoteDrain(note) = Drains.plan(&state, at(60_000)).remove(0) else {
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
    fn a_drain_that_a_slow_policy_has_made_late_names_the_commands_that_help() {
        let mut state = draining_with(MigrationPolicy {
            bandwidth_mib_s: Some(1),
            ..MigrationPolicy::default()
        });
        let plan = Drains.plan(&state, at(0)).remove(0);
        apply(&mut state, plan);
        let deadline_ms = state.host("host1").unwrap().drain.as_ref().unwrap().deadline_ms;
        let Kind::EndDrain(end) = Drains.plan(&state, at(deadline_ms)).remove(0) else {
            panic!("the drain goes on")
        };
        let message = end.reason.unwrap().message;
        let commands = "`ctl vm set web --reset-migration-policy bandwidth`, then `ctl migration cancel m1`";
        assert!(message.ends_with(commands), "{message}");
    }

    #[test]
    fn a_vm_that_has_failed_elsewhere_does_not_hold_up_the_return() {
        let mut state = draining(&[("web", 100)], OnStuck::Fail);
        let step = |state: &mut State, unix_ms| {
            let next = Drains.plan(state, at(unix_ms)).remove(0);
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
    fn the_drain_of_a_host_that_dies_halfway_fails_and_says_so() {
        let mut state = draining(&[("small", 100), ("large", 400)], OnStuck::Wait);
        let first = Drains.plan(&state, at(0)).remove(0);
        apply(&mut state, first);
        carry_out(&mut state);
        apply(&mut state, Kind::HostDown(HostDown { host: "host1".into() }));
        for next in Drains.plan(&state, at(0)) {
            apply(&mut state, next);
        }
        let drain = state.host("host1").unwrap().drain.clone().unwrap();
        assert_eq!(drain.phase(), DrainPhase::Failed);
        assert_eq!(drain.reason.unwrap().code, Code::HostDown.as_str());
    }

    #[test]
    fn a_guest_that_ignores_its_users_shutdown_is_forced_off_like_any_other() {
        for is_stuck in [true, false] {
            let mut state = draining(&[("deaf", 400)], OnStuck::Stop);
            for host in ["host2", "host3"] {
                apply(&mut state, Kind::HostDown(HostDown { host: host.into() }));
            }
            let mut since_ms = state.host("host1").unwrap().drain.as_ref().unwrap().deadline_ms;
            if is_stuck {
                let noted = Drains.plan(&state, at(0)).remove(0);
                apply(&mut state, noted);
                since_ms = STUCK_AFTER_MS;
            }
            let (name, force_after_ms) = ("deaf".to_owned(), 0);
            apply(&mut state, Kind::ShutdownVm(ShutdownVm { name, force_after_ms }));
            assert_eq!(Drains.plan(&state, at(since_ms + SHUTDOWN_MS - 1)), []);
            let force = Drains.plan(&state, at(since_ms + SHUTDOWN_MS)).remove(0);
            apply(&mut state, force);
            assert_eq!(state.vm("deaf").unwrap().state(), VmState::Stopping);
        }
    }

    #[test]
    fn a_guest_that_ignores_its_restart_is_shut_down_by_the_drain() {
        let mut state = draining(&[("deaf", 400)], OnStuck::Stop);
        let restart = drover_proto::v1::RestartVmRequest {
            name: "deaf".into(),
            ..Default::default()
        };
        apply(&mut state, Kind::RestartVm(restart));
        let deadline_ms = state.host("host1").unwrap().drain.as_ref().unwrap().deadline_ms;
        let next = Drains.plan(&state, at(deadline_ms + SHUTDOWN_MS));
        assert!(
            matches!(&next[..], [Kind::NoteDrain(note)] if note.stops),
            "{next:?}"
        );
    }

    #[test]
    fn what_fits_nowhere_ends_the_drain_is_stopped_or_waits_as_was_asked() {
        for on_stuck in [OnStuck::Fail, OnStuck::Stop, OnStuck::Wait] {
            let mut state = draining(&[("wide", 400)], on_stuck);
            for host in ["host2", "host3"] {
                apply(&mut state, Kind::HostDown(HostDown { host: host.into() }));
            }
            let noted = Drains.plan(&state, at(0));
            assert!(
                matches!(&noted[..], [Kind::NoteDrain(note)] if note.reason.is_some()),
                "{noted:?}"
            );
            apply(&mut state, noted[0].clone());
            assert!(Drains.plan(&state, at(STUCK_AFTER_MS - 1)).is_empty());
            let next = Drains.plan(&state, at(STUCK_AFTER_MS));
            let is_right = match (on_stuck, &next[..]) {
                (OnStuck::Fail, [Kind::EndDrain(end)]) => {
                    end.reason.as_ref().unwrap().message.contains("wide")
                }
                (OnStuck::Stop, [Kind::NoteDrain(note)]) => note.stops,
                (OnStuck::Wait, []) => true,
                _ => false,
            };
            assert!(is_right, "{on_stuck:?}: {next:?}");
            let late = Drains.plan(
                &state,
                at(state.host("host1").unwrap().drain.as_ref().unwrap().deadline_ms),
            );
            let fails = matches!(&late[..], [Kind::EndDrain(end)] if end.reason.is_some());
            assert_eq!(fails, on_stuck != OnStuck::Stop, "{late:?}");
        }
    }

    #[test]
    fn at_the_deadline_stop_aborts_migrations_and_fails_only_after_the_force_off() {
        let mut state = draining(&[("moving", 400), ("waiting", 100)], OnStuck::Stop);
        let first = Drains.plan(&state, at(0)).remove(0);
        apply(&mut state, first);
        assert_eq!(state.active_migrations().count(), 1);
        // A new leader may come well after the deadline.
        let now_ms = state.host("host1").unwrap().drain.as_ref().unwrap().deadline_ms + 60_000;
        for _ in 0..2 {
            let stop = drover_proto::v1::Command {
                now_ms,
                kind: Drains.plan(&state, at(now_ms)).pop(),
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
        assert!(Drains.plan(&state, at(end_ms - 1)).is_empty());
        let late = Drains.plan(&state, at(end_ms));
        assert!(
            matches!(&late[..], [Kind::EndDrain(end)] if end.reason.is_some()),
            "{late:?}"
        );
    }

    #[test]
    fn more_processors_move_more_vms_at_a_time_as_far_as_the_targets_take_them() {
        let vms = ["a", "b", "c", "d", "e"].map(|name| (name, 100));
        // Each of the two targets takes two.
        for (cpus, at_once) in [(2, 2), (12, 3), (64, 4)] {
            let mut state = draining(&vms, OnStuck::Fail);
            let mut spec = state.host("host1").unwrap().spec.clone().unwrap();
            spec.capacity.as_mut().unwrap().cpus = cpus;
            apply(&mut state, Kind::RegisterHost(spec));
            while let Some(next) = Drains.plan(&state, at(0)).pop() {
                apply(&mut state, next);
            }
            assert_eq!(state.active_migrations().count(), at_once, "{cpus} processors");
        }
    }

    #[test]
    fn a_host_that_was_emptied_for_its_own_restart_is_given_back_after_it_and_no_other_is() {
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
            let emptied = Drains.plan(&state, at(0));
            apply(&mut state, emptied[0].clone());
            assert!(Drains.plan(&state, at(0)).is_empty());
            apply(&mut state, boots("two"));
            assert_eq!(Drains.plan(&state, at(0)).len(), opens, "{by}");
        }
    }
}
