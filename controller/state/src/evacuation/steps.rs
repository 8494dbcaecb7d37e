//! The next step for each VM of a host that is being evacuated.
//!
//! A failed pool check does not prove that a guest is affected: open files survive a deleted pool marker, a lazy
//! unmount and a removed keyring. So a restart also requires that the folder hangs, or the VMM cannot reach Ceph.

use std::collections::BTreeMap;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    Command, EvacuateVm, Migration, MigrationNeed, MigrationPhase, NoteStrandedVm, PlanMigration, Reason, Vm,
    VmState,
};
use drover_proto::{ApiError, Code, text};

use crate::apply::apply;
use crate::conflicts::{Intent, is_free};
use crate::hosts::host_name;
use crate::hosts::outages::{Problem, Resource, is_in_pool, is_outage, may_end_run};
use crate::migrations::migration_policy::automatic_plan;
use crate::migrations::preflight::preflight;
use crate::networks::dropped_traffic::is_blocked_on;
use crate::scheduling::admission::restart_order;
use crate::scheduling::affinity::{are_together, group_members};
use crate::scheduling::drain::migrations_at_once;
use crate::scheduling::leaving::assign_to;
use crate::scheduling::placement::select_host_among;
use crate::scheduling::start_queue::reserved_before;
use crate::state::index::By;
use crate::state::{State, epoch_of, host_of, occupies, spec_of};
use crate::vms::checks::{has_disk_problem, priority_rank};
use crate::vms::lost_runs::relies_on_bmc;
use crate::vms::purpose::Purpose;

/// How long a guest's storage must be dead before the VM is restarted, in ms. Storage servers fail over faster.
const RESTART_AFTER_MS: u64 = 60_000;
/// Time for a VMM to exit after its lease has expired, in ms. A VMM blocked on storage in the kernel may never exit.
const EXIT_MS: u64 = 30_000;
/// Retry delay after a refused migration, and after the first aborted one, in ms.
const RETRY_MS: u64 = 5_000;
/// Maximum number of times that the retry delay doubles, to about ten minutes. Each attempt may slow or pause a guest.
const DOUBLINGS_MAX: u32 = 7;

/// The uninterrupted loss of one resource by one host.
pub(super) struct Loss {
    /// The agent's first description of the problem. Later ones are ignored, as each change would need a log entry.
    pub(super) problem: String,
    pub(super) is_widespread: bool,
    /// The host waits for Ceph, and still offers the pool.
    pub(super) is_stall: bool,
    pub(super) since_ms: u64,
    unresponsive_since_ms: Option<u64>,
}

impl Loss {
    /// Resets the timers when a widespread loss ends, so that the last host to recover is not evacuated at once.
    pub(super) fn update(known: Option<Self>, problem: &Problem, is_widespread: bool, now_ms: u64) -> Self {
        let known = known.filter(|known| known.is_widespread == is_widespread);
        let mut loss = known.unwrap_or_else(|| Self {
            problem: problem.text.clone(),
            is_widespread,
            is_stall: false,
            since_ms: now_ms,
            unresponsive_since_ms: None,
        });
        if std::mem::replace(&mut loss.is_stall, problem.stalled) {
            // No outage has recorded the description yet.
            loss.problem.clone_from(&problem.text);
        }
        track(&mut loss.unresponsive_since_ms, problem.unresponsive, now_ms);
        loss
    }
}

/// Records when a condition became true, and clears the time when it is false.
fn track(since_ms: &mut Option<u64>, holds: bool, now_ms: u64) {
    *since_ms = holds.then(|| since_ms.unwrap_or(now_ms));
}

/// The evacuation attempts for one run of a VM.
#[derive(Default)]
pub(super) struct Attempts {
    epoch: u64,
    /// ID of the last migration already counted as an attempt, or of the last migration before the evacuation.
    counted: String,
    aborts: u32,
    /// The target of the last aborted migration.
    failed_target: String,
    next_ms: u64,
    /// Why the last migration was refused or aborted.
    obstacle: Option<Reason>,
    /// The obstacle code last recorded in the VM's reason. Messages are not compared: their numbers keep changing.
    noted_code: String,
    disk_problem_since_ms: Option<u64>,
    stopping_since_ms: Option<u64>,
    /// The host that had capacity when the restart was planned.
    restart_host: Option<String>,
}

impl Attempts {
    fn new(vm: &Vm) -> Self {
        Self {
            epoch: epoch_of(vm),
            counted: match vm.migration.is_empty() {
                true => vm.last_migration.clone(),
                false => String::new(),
            },
            ..Self::default()
        }
    }

    /// Whether the run still exists, and its host has an outage or `stalls`.
    pub(super) fn is_current(&self, state: &State, name: &str, stalls: impl Fn(&str) -> bool) -> bool {
        let vm = state
            .vm(name)
            .filter(|vm| occupies(vm) && epoch_of(vm) == self.epoch);
        let host = vm.and_then(|vm| state.host(host_of(vm)));
        host.is_some_and(|host| host.outage.is_some() || stalls(host_name(host)))
    }

    fn count(&mut self, last: &Migration, now_ms: u64) {
        if last.phase() == MigrationPhase::Aborted && last.id != self.counted {
            self.counted.clone_from(&last.id);
            self.failed_target.clone_from(&last.to);
            self.obstacle.clone_from(&last.reason);
            self.next_ms = now_ms + (RETRY_MS << self.aborts.min(DOUBLINGS_MAX));
            self.aborts += 1;
        }
    }

    /// Whether an obstacle blocks migration. A cancellation or a lost target does not predict another failure.
    fn cannot_migrate(&self) -> bool {
        let unrelated = [Code::Cancelled, Code::TargetDown].map(Code::as_str);
        self.obstacle
            .as_ref()
            .is_some_and(|why| !unrelated.contains(&why.code.as_str()))
    }
}

/// Times the disk problems of a host's VMs in `pools` before the host has an outage.
pub(super) fn track_disks(
    state: &State,
    host: &str,
    pools: &[&str],
    now_ms: u64,
    all: &mut BTreeMap<String, Attempts>,
) {
    for vm in state.vms_on(host).filter(|vm| occupies(vm)) {
        let attempts = all
            .entry(spec_of(vm).name.clone())
            .or_insert_with(|| Attempts::new(vm));
        let has_problem = pools.iter().any(|pool| has_problem_in(state, vm, pool));
        track(&mut attempts.disk_problem_since_ms, has_problem, now_ms);
    }
}

/// A copy of the state in which the VMs that are being restarted use capacity on their next hosts.
pub(super) fn with_restarts(state: &State, attempts: &BTreeMap<String, Attempts>) -> State {
    let mut later = state.clone();
    for (name, attempts) in attempts {
        if let Some(host) = &attempts.restart_host
            && state.vm(name).is_some_and(|vm| vm.state() == VmState::Stopping)
        {
            assign_to(&mut later, name, host);
        }
    }
    later
}

/// One run of the planner for one host.
pub(super) struct Steps<'a> {
    pub(super) host: &'a str,
    pub(super) losses: &'a [(&'a Resource, &'a Loss)],
    pub(super) now_ms: u64,
    /// Whether a host can be a target: it is responsive, and has lost none of the resources that the source lost.
    pub(super) is_target: &'a dyn Fn(&str) -> bool,
}

impl Steps<'_> {
    /// Plans the commands for the host's VMs. `later` is `state` with the capacity used by commands planned so far.
    pub(super) fn plan(
        &self,
        state: &State,
        later: &mut State,
        all: &mut BTreeMap<String, Attempts>,
    ) -> Vec<Kind> {
        let vms = state
            .vms_on(self.host)
            .filter(|vm| occupies(vm) && vm.desired_running);
        let mut vms: Vec<_> = vms.filter_map(|vm| Some((vm, self.cause(state, vm)?))).collect();
        // Sort by abort count, so that every VM is tried once before any VM is retried.
        let aborts = |vm: &Vm| all.get(&spec_of(vm).name).map_or(0, |attempts| attempts.aborts);
        vms.sort_by_key(|&(vm, _)| (aborts(vm), restart_order(vm)));
        // Reserve capacity only once per host, because it may cost a search for each waiting VM.
        if let Some(last) = vms.iter().map(|&(vm, _)| vm).max_by_key(|vm| priority_rank(vm)) {
            *later = reserved_before(later, last);
        }
        let mut commands = Vec::new();
        for (vm, cause) in vms {
            let attempts = all
                .entry(spec_of(vm).name.clone())
                .or_insert_with(|| Attempts::new(vm));
            if let Some(last) = state.migration(&vm.last_migration) {
                attempts.count(last, self.now_ms);
            }
            let has_problem = self.pools().any(|(pool, _)| has_problem_in(state, vm, pool));
            track(&mut attempts.disk_problem_since_ms, has_problem, self.now_ms);
            commands.extend(match vm.state() {
                VmState::Stopping => self.abandon(state, vm, attempts),
                VmState::Running | VmState::Paused if is_free(Intent::Relocate, vm) => self
                    .restart(later, vm, attempts)
                    .or_else(|| self.migrate(later, vm, attempts))
                    .or_else(|| self.explain(vm, cause, attempts)),
                _ => None,
            });
        }
        commands
    }

    /// The lost resource that the VM needs, or for which a member of its affinity group has left.
    fn cause(&self, state: &State, vm: &Vm) -> Option<&Resource> {
        let members = spec_of(vm)
            .rules
            .iter()
            .flat_map(|rule| group_members(state, rule));
        let gone =
            members.filter(|other| occupies(other) && host_of(other) != self.host && are_together(vm, other));
        std::iter::once(vm).chain(gone).find_map(|vm| {
            let mut lost = self.losses.iter().map(|(resource, _)| *resource);
            lost.find(|resource| resource.is_used_by(state, spec_of(vm)))
        })
    }

    fn pools(&self) -> impl Iterator<Item = (&str, &Loss)> {
        self.losses.iter().filter_map(|(resource, loss)| match resource {
            Resource::Pool(pool) => Some((pool.as_str(), *loss)),
            _ => None,
        })
    }

    fn migrate(&self, later: &mut State, vm: &Vm, attempts: &mut Attempts) -> Option<Kind> {
        if self.now_ms < attempts.next_ms || is_busy(later, self.host) {
            return None;
        }
        match self.plan_migration(later, vm, &attempts.failed_target) {
            Ok(plan) => {
                attempts.obstacle = None;
                let command = Command {
                    kind: Some(Kind::PlanMigration(plan?)),
                    ..Command::default()
                };
                apply(later, &command);
                command.kind
            }
            Err(fault) => {
                (attempts.obstacle, attempts.next_ms) = (Some(fault.to_reason()), self.now_ms + RETRY_MS);
                None
            }
        }
    }

    /// Plans the VM's migration, avoiding `failed_target` if possible. `None` if all suitable hosts are busy.
    fn plan_migration(
        &self,
        state: &State,
        vm: &Vm,
        failed_target: &str,
    ) -> Result<Option<PlanMigration>, ApiError> {
        let purpose = Purpose::Migrate { from: self.host };
        // Rather wait for a busy host than move to one that drops the VM's traffic.
        let is_open = |host: &str| (self.is_target)(host) && !is_blocked_on(state, spec_of(vm), host);
        let has_open_host = select_host_among(state, spec_of(vm), purpose, is_open)?.is_some();
        let is_target = |host: &str| is_open(host) || !has_open_host && (self.is_target)(host);
        for avoided in [failed_target, ""] {
            let is_free = |host: &str| host != avoided && !is_busy(state, host) && is_target(host);
            let Some(to) = select_host_among(state, spec_of(vm), purpose, is_free)? else {
                continue;
            };
            let plan = automatic_plan(state, &spec_of(vm).name, to, MigrationNeed::Required);
            return preflight(state, &plan)?
                .refusal()
                .cloned()
                .map_or(Ok(Some(plan)), Err);
        }
        Ok(None)
    }

    fn restart(&self, later: &mut State, vm: &Vm, attempts: &mut Attempts) -> Option<Kind> {
        let (spec, state) = (spec_of(vm), &*later);
        let has_lasted =
            |since_ms: Option<u64>| since_ms.is_some_and(|ms| self.now_ms >= ms + RESTART_AFTER_MS);
        let is_dead = |pool: &str, loss: &Loss| {
            let writes =
                (spec.disks.iter()).any(|disk| !disk.read_only && is_in_pool(state, &disk.volume, pool));
            let problem_since_ms = attempts.disk_problem_since_ms.map(|ms| ms.max(loss.since_ms));
            writes && has_lasted(loss.unresponsive_since_ms)
                || has_problem_in(state, vm, pool) && has_lasted(problem_since_ms)
        };
        let (pool, _) = self
            .pools()
            .find(|(pool, loss)| is_dead(pool, loss) && may_end_run(state, vm, pool))?;
        // If the migration was refused but never attempted, check again: the obstacle may be gone.
        let is_refused = || self.plan_migration(state, vm, "").is_err();
        if !attempts.cannot_migrate() || attempts.aborts == 0 && !is_refused() {
            return None;
        }
        let host = select_host_among(state, spec, Purpose::Start, self.is_target).ok()??;
        assign_to(later, &spec.name, &host);
        attempts.restart_host = Some(host);
        Some(end_run(vm, pool, false))
    }

    /// Gives up on a VMM that does not exit. A stopping VM gets no grants, so its lease expires unless a keeper extends it.
    fn abandon(&self, state: &State, vm: &Vm, attempts: &mut Attempts) -> Option<Kind> {
        let pool = self.pools().find(|(pool, _)| may_end_run(state, vm, pool));
        let pool = pool.filter(|_| state.lease_runs_out(vm));
        track(&mut attempts.stopping_since_ms, pool.is_some(), self.now_ms);
        let due_ms = attempts
            .stopping_since_ms?
            .saturating_add(state.host_timeout_ms())
            .saturating_add(EXIT_MS);
        pool.filter(|_| self.now_ms >= due_ms && !relies_on_bmc(state, vm))
            .map(|(pool, _)| end_run(vm, pool, true))
    }

    fn explain(&self, vm: &Vm, cause: &Resource, attempts: &mut Attempts) -> Option<Kind> {
        let obstacle = attempts
            .obstacle
            .as_ref()
            .filter(|_| vm.state() == VmState::Running)?;
        if vm
            .reason
            .as_ref()
            .is_some_and(|why| !is_outage(why) || attempts.noted_code == obstacle.code)
        {
            return None;
        }
        attempts.noted_code.clone_from(&obstacle.code);
        let (name, host) = (&spec_of(vm).name, self.host);
        let message = text![
            format!("{host} has lost {cause}, and {name} cannot migrate: "),
            obstacle
        ];
        Some(Kind::NoteStrandedVm(NoteStrandedVm {
            vm: name.clone(),
            expected_epoch: epoch_of(vm),
            reason: Some(message.into_reason(cause.code().as_str())),
        }))
    }
}

/// Whether the host takes part in as many migrations as a drain would allow.
fn is_busy(state: &State, host: &str) -> bool {
    state.migrations.tagged(By::Host, host).len() >= migrations_at_once(state, host)
}

/// Whether the VMM reports a disk problem in this Ceph pool. File errors (full pool, failed flush) prove no outage.
fn has_problem_in(state: &State, vm: &Vm, pool: &str) -> bool {
    let mut devices = vm.devices.iter().flat_map(|devices| &devices.devices);
    state.ceph_pools.contains_key(pool)
        && devices.any(|device| has_disk_problem(device) && is_in_pool(state, &device.volume, pool))
}

fn end_run(vm: &Vm, pool: &str, abandon: bool) -> Kind {
    Kind::EvacuateVm(EvacuateVm {
        vm: spec_of(vm).name.clone(),
        expected_epoch: epoch_of(vm),
        pool: pool.to_owned(),
        abandon,
    })
}
