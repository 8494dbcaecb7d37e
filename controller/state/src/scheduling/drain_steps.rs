//! The next command of each drain, and of each return after maintenance. The leader proposes them.
//!
//! A few VMs migrate at a time: a single one would leave the network idle during its preparation, and too many would
//! slow each other down: see [`migrations_at_once`]. Data moves only while no VM does; `drain_data` decides where.

use drover_proto::text::Text;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    Drain, DrainPhase, DrainedVm, EndDrain, ForceOffVm, Migration, MigrationNeed, MigrationPhase,
    MigrationPolicy, NoteDataObstacle, NoteDrain, OnStuck, PlanMigration, Reason, RestoreHostRequest, Vm,
    VmState,
};
use drover_proto::{ApiError, Code, text};

use crate::conflicts::can_relocate;
use crate::hosts::{drain_phase, id_changed};
use crate::limits::SHUTDOWN_MS;
use crate::migrations::migration_policy::automatic_plan;
use crate::migrations::preflight::preflight;
use crate::scheduling::cordons::is_rebooting;
use crate::scheduling::drain::{leave_order, migrations_at_once};
use crate::scheduling::drain_advice;
use crate::scheduling::drain_attempts::{Attempts, may_be_targets_fault};
use crate::scheduling::drain_data::{DataDrain, Outlook};
use crate::scheduling::drain_end::{check_ceph_agrees, migration_involving};
use crate::scheduling::drain_waits::waits;
use crate::state::{State, epoch_of, host_of, occupies};
use crate::storage::host_data::{describe_data_on, has_files};
use crate::vms::checks::stays_running;

/// Time allowed after a guest's shutdown timeout for the force-off and the agent's report, in ms.
pub const FORCE_OFF_MS: u64 = 30_000;
/// After this many aborted migrations a VM is stuck, until its migration policy changes. Aborts that their targets may have
/// caused count only when no other suitable host is left.
pub const ATTEMPTS_MAX: usize = 3;
/// Backoff after an aborted migration, in ms, multiplied by the number of aborts.
const RETRY_BACKOFF_MS: u64 = 2_000;
/// Time after which an obstacle is treated as permanent, in ms.
pub const STUCK_AFTER_MS: u64 = 10_000;

/// The next command of each host's drain at the cluster's time `now_ms`.
pub fn plan(state: &State, now_ms: u64) -> Vec<Kind> {
    let looks = state.hosts_with_drains().filter_map(|host| {
        let (spec, drain) = (host.spec.as_ref()?, host.drain.as_ref()?);
        let host_drain = HostDrain {
            state,
            host: &spec.name,
            is_up: host.is_reachable(),
            drain,
            cordoned_by: host
                .cordon
                .as_ref()
                .map_or("", |cordon| cordon.requested_by.as_str()),
            now_ms,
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
    /// The VM cannot migrate, and waiting will not help.
    Stuck(Reason),
    /// Try again later.
    Later,
    /// The target is at its limit of concurrent migrations. Later VMs wait too, to preserve the order.
    TargetBusy,
}

impl HostDrain<'_> {
    /// Plans the next step of a drain. Steps are planned one at a time, because each changes the free capacity.
    fn plan_drain(&self) -> Option<Kind> {
        if let Err(fault) = self.state.check_not_unreachable(self.host) {
            return self.end(Some(fault));
        }
        if !self.is_up {
            return self.end(Some(ApiError::new(Code::HostDown, "the host was lost")));
        }
        let vms = leave_order(self.state, self.host);
        if vms.is_empty() && self.state.drain_awaits_only_ceph(self.host) {
            return self.plan_end();
        }
        let has_data = self.drain.with_data && has_files(self.state, self.host);
        let awaited = self.state.check_drain_may_end(self.host).err().map(Reason::from);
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
            let on_host = self.state.vms_on(self.host);
            let rebooting = on_host.filter(|vm| is_rebooting(self.state, vm, self.host));
            let late: Vec<&Vm> = vms.into_iter().chain(rebooting).collect();
            return self.end(Some(ApiError::new(
                Code::DeadlineExceeded,
                self.explain_delay(&late, migration_involving(self.state, self.host)),
            )));
        }
        // Without data, the only obstacle is the list of awaited operations. Update the list when operations end.
        if !self.drain.with_data
            && self.drain.data_obstacle.is_some()
            && let Some(note) = self.note_obstacle(awaited.as_ref())
        {
            return Some(note);
        }
        self.plan_moves(&vms, has_data, awaited)
    }

    /// Ends the drain of an empty host once Ceph agrees, or fails it at its deadline.
    fn plan_end(&self) -> Option<Kind> {
        let Err(fault) = check_ceph_agrees(self.state, self.host) else {
            return self.end(None);
        };
        // A host whose guests are shut down at the deadline becomes empty only after it. The gate may then use the rest of the
        // guests' time, until it lets them start again or releases the permit.
        let is_deciding =
            self.drain.vms.iter().any(|entry| entry.stopped) || self.state.ceph().has_permit(self.host);
        if self.now_ms < self.drain.deadline_ms || (is_deciding && self.awaits_shutdowns()) {
            return self.note_obstacle(None);
        }
        self.end(Some(fault))
    }

    /// Plans the next migration, or else the next data move, or else handles stuck VMs and data. `awaited` names the
    /// operations that need the host. Data moves wait for these operations, which may add or replace volumes.
    fn plan_moves(&self, vms: &[&Vm], has_data: bool, awaited: Option<Reason>) -> Option<Kind> {
        let leaving = vms.iter().filter(|vm| !vm.migration.is_empty()).count();
        let at_once = migrations_at_once(self.state, self.host);
        if leaving >= at_once {
            return None;
        }
        let failed = Attempts::new(self.state, self.host, self.drain.started_ms);
        let stops = |vm: &Vm| self.drain.on_stuck() == OnStuck::Stop && vm.desired_running;
        let mut stuck: Vec<(&Vm, Reason)> = Vec::new();
        for vm in vms.iter().copied().filter(|vm| can_relocate(vm)) {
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
            if !self.is_lasting(entry.map(|entry| entry.since_ms)) {
                continue;
            }
            // A stopped VM starts again only at the end of the drain, so it is stopped last.
            if stops(vm) && !has_data && awaited.is_none() {
                return self.note(vm, None, true);
            }
            stuck.push((vm, why));
        }
        if awaited.is_some() && (has_data || vms.is_empty() || stuck.iter().any(|(vm, _)| stops(vm))) {
            return self.note_obstacle(awaited.as_ref());
        }
        let mut data_obstacle = None;
        if has_data {
            if leaving > 0 {
                return None;
            }
            let data = DataDrain::new(self.state, self.host, &self.drain.data, self.now_ms);
            let (is_busy, obstacle) = match data.outlook(at_once) {
                Outlook::Move(next) => return Some(Kind::DrainData(next)),
                Outlook::Full => return None,
                Outlook::Idle { is_busy, obstacle } => (is_busy, obstacle),
            };
            let noted = self.drain.data_obstacle.as_ref();
            if let Some(note) = self.note_obstacle(obstacle.as_ref()) {
                return Some(note);
            }
            // Wait for active moves, because moving the volumes of one VM may unblock another VM.
            if is_busy {
                return None;
            }
            if let Some((vm, _)) = stuck.iter().find(|(vm, _)| stops(vm)) {
                return self.note(vm, None, true);
            }
            data_obstacle = obstacle.filter(|_| self.is_lasting(noted.map(|noted| noted.since_ms)));
        }
        let gives_up = match self.drain.on_stuck() {
            OnStuck::Fail => stuck.len() == vms.len(),
            // Shutting VMs down does not unblock stuck data.
            OnStuck::Stop => vms.is_empty(),
            _ => false,
        };
        let reasons = stuck.iter().map(|(vm, why)| text![name_of(vm), ": ", why]);
        let reasons: Vec<Text> = reasons.chain(data_obstacle.iter().map(Text::from)).collect();
        if !gives_up || reasons.is_empty() {
            return None;
        }
        self.end(Some(ApiError::new(
            Code::NoHostFits,
            Text::join(reasons, "; ").full().to_owned(),
        )))
    }

    /// Records why the host's data cannot leave, unless the drain has that reason already.
    fn note_obstacle(&self, why: Option<&Reason>) -> Option<Kind> {
        let noted = self.drain.data_obstacle.as_ref();
        (words(noted.and_then(|noted| noted.reason.as_ref())) != words(why)).then(|| {
            Kind::NoteDataObstacle(NoteDataObstacle {
                host: self.host.to_owned(),
                reason: why.cloned(),
            })
        })
    }

    /// Whether an obstacle first recorded at `since_ms` has lasted long enough to be treated as permanent.
    fn is_lasting(&self, since_ms: Option<u64>) -> bool {
        since_ms.is_some_and(|since_ms| self.now_ms.saturating_sub(since_ms) >= STUCK_AFTER_MS)
    }

    /// Describes the VMs, migration, operations or data that remain on the host at the deadline.
    fn explain_delay(&self, vms: &[&Vm], under_way: Option<&Migration>) -> String {
        if !vms.is_empty() {
            let names: Vec<&str> = vms.iter().map(|vm| name_of(vm)).collect();
            let mut parts = vec![format!("VMs that did not leave in time: {}", names.join(", "))];
            parts.extend(
                vms.iter()
                    .filter_map(|vm| drain_advice::for_own_policy(self.state, vm)),
            );
            let waits = waits(self.state, self.host, self.drain);
            parts.extend(waits.iter().map(|why| Text::from(why).full().to_owned()));
            return parts.join("; ");
        }
        if let Some(migration) = under_way {
            let Migration { id, vm, to, .. } = migration;
            return match migration.phase() {
                MigrationPhase::PostCopy => format!(
                    "{vm} runs on {to}, but post-copy {id} still sends its memory, so the host must stay on"
                ),
                _ => format!("it is still needed by migration {id} of {vm}"),
            };
        }
        if let Err(fault) = self.state.check_drain_may_end(self.host) {
            return Text::from(&fault).full().to_owned();
        }
        let data = describe_data_on(self.state, self.host);
        let noted = self.drain.data_obstacle.as_ref();
        match words(noted.and_then(|noted| noted.reason.as_ref())) {
            _ if data.is_empty() => {
                "files are still being copied into its pools or removed from them".to_owned()
            }
            Some(why) => format!("data that did not leave in time: {data}; {why}"),
            None => format!("data that did not leave in time: {data}"),
        }
    }

    /// A VM to shut down because the deadline has passed. Each VM is chosen only once, so that the drain ends even if a
    /// user starts the VM again.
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

    /// Whether a user-requested shutdown has exceeded the time that the drain's own shutdown would have allowed. A
    /// user-requested restart does not replace the drain's shutdown.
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

    /// Whether the host has reached its limit of concurrent incoming migrations.
    fn is_busy(&self, target: &str) -> bool {
        let arrives = |migration: &&Migration| migration.to == target && !migration.is_upgrade();
        self.state.active_migrations().filter(arrives).count() >= migrations_at_once(self.state, target)
    }

    /// Plans the next step in returning VMs to the host after maintenance.
    fn plan_return(&self) -> Option<Kind> {
        let is_late = self.now_ms >= self.drain.deadline_ms;
        if !is_late && (!self.is_up || self.is_busy(self.host)) {
            return None;
        }
        let failed = Attempts::new(self.state, self.host, self.drain.started_ms);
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
            let vm = self
                .state
                .vm(&entry.vm)
                .filter(|vm| stays_running(self.state, vm));
            // Skip a VM that was deleted, is stopped, or has already returned.
            let Some(vm) = vm.filter(|vm| host_of(vm) != self.host) else {
                return stays(None);
            };
            if is_late {
                let why = ApiError::new(Code::DeadlineExceeded, "it could not be migrated in time");
                return stays(Some(why.into()));
            }
            if !can_relocate(vm) {
                continue;
            }
            // A VM that has failed permanently, or has no host, must not delay completion until the deadline.
            let next = match occupies(vm) {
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

    /// Ends the maintenance of a host that drained itself and has rebooted, so that its VMs return.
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

    fn plan_move(&self, vm: &Vm, to: &str, failed: &Attempts<'_>) -> Next {
        let name = name_of(vm);
        if vm.state() != VmState::Running {
            return Next::Later;
        }
        let (untried, need) = match to {
            "" => (failed.untried_target(vm), MigrationNeed::Required),
            _ => (None, MigrationNeed::Optional),
        };
        let attempts = failed.of(name);
        let counts = |attempt: &&&Migration| untried.is_none() || !may_be_targets_fault(attempt);
        let count = attempts.iter().filter(counts).count();
        let plan = automatic_plan(self.state, name, untried.unwrap_or_else(|| to.to_owned()), need);
        if let Some(last) = attempts.first() {
            if count >= ATTEMPTS_MAX && !self.has_other_policy(&plan, last) {
                let why = last.reason.clone().unwrap_or_default();
                return Next::Stuck(match need {
                    MigrationNeed::Required if may_be_targets_fault(last) => {
                        drain_advice::after_refusals(&failed.suspects(name), &why)
                    }
                    MigrationNeed::Required => drain_advice::after_aborts(self.state, vm, why),
                    _ => why,
                });
            }
            let backoff_ms = RETRY_BACKOFF_MS.saturating_mul(count.max(1) as u64);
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

    /// Whether the plan passes preflight, and its policy differs from that of the aborted migration.
    fn has_other_policy(&self, plan: &PlanMigration, aborted: &Migration) -> bool {
        let tried = MigrationPolicy::from(aborted.options.unwrap_or_default());
        preflight(self.state, plan)
            .is_ok_and(|found| found.refusal().is_none() && MigrationPolicy::from(found.options) != tried)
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

    fn end(&self, why: Option<ApiError>) -> Option<Kind> {
        Some(Kind::EndDrain(EndDrain {
            host: self.host.to_owned(),
            reason: why.map(Into::into),
        }))
    }
}

/// Whether the reason differs from the recorded one.
fn is_new_reason(entry: Option<&DrainedVm>, why: &Reason) -> bool {
    let known = entry.and_then(|entry| entry.reason.as_ref());
    known.is_none_or(|known| known.code != why.code)
}

fn words(why: Option<&Reason>) -> Option<String> {
    why.map(|why| Text::from(why).full().to_owned())
}

fn name_of(vm: &Vm) -> &str {
    vm.spec.as_ref().map_or("", |spec| spec.name.as_str())
}
