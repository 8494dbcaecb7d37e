//! Suggests the few migrations that balance the hosts best.
//!
//! Each step repairs a placement rule, or else relieves a host with contended CPUs, or else evens out the assigned
//! memory. A VM that has moved stays for an hour, and does not return for a week. These cooldowns derive from the
//! stored migrations, so they survive elections and ignore measurements.

mod cpu;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use drover_proto::Code;
use drover_proto::v1::{BalanceMove, BalancePlan, Vm, VmState};

pub use self::cpu::{CpuUse, CpuUses, SUSTAINED_MINUTES};
use crate::backups::tasks::is_being_backed_up;
use crate::conflicts::{Intent, is_free};
use crate::networks::dropped_traffic::is_blocked_on;
use crate::scheduling::affinity::broken_rules;
use crate::scheduling::leaving::assign_to;
use crate::scheduling::placement;
use crate::state::{State, forbids_return, host_of, is_committed, is_ended, spec_of};
use crate::storage::local_pools::has_local_disks;
use crate::vms::purpose::Purpose;

/// Maximum number of migrations in one plan.
const MOVES_MAX: usize = 8;
/// Minimum difference in memory load at which two hosts are unbalanced, in permille.
const IMBALANCE_PERMILLE_MIN: u64 = 200;
/// A VM does not move again within this time.
const MOVE_COOLDOWN_MS: u64 = 3_600_000;
/// Cooldown after a migration that did not converge. The busiest VM would be chosen again, and each attempt adds load.
const DIVERGED_COOLDOWN_MS: u64 = 24 * MOVE_COOLDOWN_MS;
/// Delay until the CPU measurements of both hosts reflect a migration, in ms.
const MEASURED_AFTER_MS: u64 = 30_000;
/// Minimum CPU demand of a VM that is worth moving, in thousandths of a CPU.
const RELIEF_MILLICORES_MIN: u64 = 100;
/// Maximum number of (VM, target) pairs that one search checks. Bounds the search time if no target is suitable.
const CPU_CANDIDATES_MAX: usize = 20_000;

/// Used and total memory of a host.
#[derive(Clone, Copy)]
struct Load {
    used: u64,
    total: u64,
}

impl Load {
    fn with(self, more: u64) -> Self {
        Self {
            used: self.used.saturating_add(more),
            ..self
        }
    }

    fn without(self, less: u64) -> Self {
        Self {
            used: self.used.saturating_sub(less),
            ..self
        }
    }

    fn permille(self) -> u64 {
        self.used.saturating_mul(1_000) / self.total.max(1)
    }
}

fn loads(state: &State) -> Vec<(String, Load)> {
    let mut usages = state.usages();
    // A migrating VM counts only on its target.
    for migration in state
        .active_migrations()
        .filter(|migration| !migration.is_upgrade() && !is_committed(migration))
    {
        let memory_mib = state.vm(&migration.vm).map_or(0, |vm| spec_of(vm).memory_mib);
        if let Some(usage) = usages.get_mut(migration.from.as_str()) {
            usage.memory_mib = usage.memory_mib.saturating_sub(memory_mib);
        }
    }
    let open = state
        .hosts()
        .filter(|host| host.is_reachable() && host.cordon.is_none() && host.quarantined_ms == 0);
    let mut loads: Vec<(String, Load)> = open
        .filter_map(|host| {
            let spec = host.spec.as_ref()?;
            let load = Load {
                used: usages.get(spec.name.as_str()).map_or(0, |usage| usage.memory_mib),
                total: host.guest_capacity().memory_mib,
            };
            Some((spec.name.clone(), load))
        })
        .collect();
    loads.sort_by_key(|(_, load)| load.permille());
    loads
}

fn move_to(vm: &Vm, to: &str, reason: String) -> BalanceMove {
    BalanceMove {
        vm: spec_of(vm).name.clone(),
        from: host_of(vm).to_owned(),
        to: to.to_owned(),
        reason,
    }
}

fn breaks_more_rules(state: &State, vm: &Vm, to: &str) -> bool {
    let mut later = state.clone();
    assign_to(&mut later, &spec_of(vm).name, to);
    let broken = |state: &State| {
        state
            .vm(&spec_of(vm).name)
            .map_or(0, |vm| broken_rules(state, vm).len())
    };
    broken(&later) > broken(state)
}

/// The cluster as it will be after the moves that are planned so far.
struct Planner {
    state: State,
    cpu: CpuUses,
    now_ms: u64,
    /// VMs that have moved recently.
    resting: BTreeSet<String>,
    /// (VM, host) pairs for which a move back to the host is forbidden.
    left: BTreeSet<(String, String)>,
}

impl Planner {
    fn new(state: &State, mut cpu: CpuUses, now_ms: u64) -> Self {
        let (mut resting, mut left) = (BTreeSet::new(), BTreeSet::new());
        for migration in state.migrations() {
            if migration.is_upgrade() || state.vm_of_migration(migration).is_none() {
                continue;
            }
            let age_ms = now_ms.saturating_sub(migration.changed_ms);
            let cooldown_ms = match &migration.reason {
                Some(reason) if reason.code == Code::NoConvergence.as_str() => DIVERGED_COOLDOWN_MS,
                _ => MOVE_COOLDOWN_MS,
            };
            if age_ms < cooldown_ms {
                resting.insert(migration.vm.clone());
            }
            if forbids_return(migration, now_ms) {
                left.insert((migration.vm.clone(), migration.from.clone()));
            }
            if !is_ended(migration) || (is_committed(migration) && age_ms < MEASURED_AFTER_MS) {
                cpu.shift(&migration.vm, &migration.from, &migration.to);
            }
        }
        Self {
            state: state.clone(),
            now_ms,
            cpu,
            resting,
            left,
        }
    }

    fn may_move(&self, vm: &Vm) -> bool {
        let spec = spec_of(vm);
        vm.state() == VmState::Running
            && vm.desired_running
            && is_free(Intent::Migrate, vm)
            && !is_being_backed_up(&self.state, vm)
            && spec.host.is_empty()
            && !has_local_disks(&self.state, spec)
            && !self.resting.contains(&spec.name)
    }

    fn may_move_to(&self, vm: &Vm, to: &str) -> bool {
        let (spec, from) = (spec_of(vm), host_of(vm));
        !self.left.contains(&(spec.name.clone(), to.to_owned()))
            && self
                .cpu
                .hosts
                .get(to)
                .is_none_or(|target| target.has_room_for(self.cpu.of_vm(&spec.name)))
            && placement::check_host(&self.state, spec, Purpose::Migrate { from }, to).is_ok()
            && !is_blocked_on(&self.state, spec, to)
            && (spec.rules.is_empty() || !breaks_more_rules(&self.state, vm, to))
    }

    /// Moves the busiest VM that fits elsewhere from the most contended host to the least busy one.
    fn cpu_move(&self, open: &[(String, Load)]) -> Option<BalanceMove> {
        let measured = open
            .iter()
            .filter_map(|(host, _)| self.cpu.hosts.get_key_value(host));
        let (mut sources, mut targets): (Vec<_>, Vec<_>) =
            measured.partition(|(_, host)| host.is_contended());
        sources.sort_by_key(|(_, host)| Reverse(host.percent(host.sustained_wait)));
        targets.sort_by_key(|(_, host)| host.percent(host.peak_demand));
        let search = |skipped: usize| {
            let vms = sources
                .iter()
                .skip(skipped)
                .flat_map(|(from, _)| self.busy_vms(from));
            let candidates = vms.flat_map(|(vm, used)| {
                let with_room = targets
                    .iter()
                    .filter(move |(_, target)| target.has_room_for(used));
                with_room.map(move |&(to, target)| (vm, used, to, target))
            });
            candidates
                .take(CPU_CANDIDATES_MAX)
                .find(|(vm, _, to, _)| self.may_move_to(vm, to))
        };
        // Unplaceable VMs may use up the first search's budget, so retry from a source host that rotates each minute.
        let turn = ((self.now_ms / 60_000) as usize).checked_rem(sources.len())?;
        let (vm, used, to, target) = search(0).or_else(|| search(turn))?;
        let from = host_of(vm);
        let source = self.cpu.hosts.get(from)?;
        let reason = format!(
            "{from} has had {} % CPU wait for {SUSTAINED_MINUTES} minutes; CPU demand is {} % there and {} % on {to}; afterwards {} % and {} %",
            source.percent(source.sustained_wait),
            source.percent(source.sustained_demand),
            target.percent(target.peak_demand),
            source.percent(source.sustained_demand.saturating_sub(used.sustained_demand)),
            target.percent(target.peak_demand + used.peak_demand),
        );
        Some(move_to(vm, to, reason))
    }

    /// The VMs whose move would relieve the host, the busiest first.
    fn busy_vms(&self, host: &str) -> Vec<(&Vm, CpuUse)> {
        let mut vms: Vec<_> = (self.state.vms_on(host))
            .map(|vm| (vm, self.cpu.of_vm(&spec_of(vm).name)))
            .filter(|(vm, used)| used.sustained_demand >= RELIEF_MILLICORES_MIN && self.may_move(vm))
            .collect();
        vms.sort_by_key(|(_, used)| Reverse(used.sustained_demand));
        vms
    }

    /// Plans the move that best evens out memory load between the fullest host and a target, if the gain is enough.
    fn memory_move(&self, loads: &[(String, Load)]) -> Option<BalanceMove> {
        let (from, full) = loads.last()?;
        let mut found: Option<(u64, BalanceMove)> = None;
        for vm in self.state.vms_on(from).filter(|vm| self.may_move(vm)) {
            let spec = spec_of(vm);
            for (to, empty) in loads.iter().take_while(|(to, _)| to != from) {
                if full.permille() - empty.permille() < IMBALANCE_PERMILLE_MIN {
                    break;
                }
                let (after_from, after_to) = (full.without(spec.memory_mib), empty.with(spec.memory_mib));
                let higher = after_from.permille().max(after_to.permille());
                // The peak load must drop by at least a quarter of the imbalance threshold.
                let gains = full.permille().saturating_sub(higher) >= IMBALANCE_PERMILLE_MIN / 4;
                if !gains || found.as_ref().is_some_and(|(least, _)| *least <= higher) {
                    continue;
                }
                if !self.may_move_to(vm, to) {
                    continue;
                }
                let percent = |load: Load| load.permille() / 10;
                let reason = format!(
                    "{from} uses {} % of its memory and {to} {} %; afterwards {} % and {} %",
                    percent(*full),
                    percent(*empty),
                    percent(after_from),
                    percent(after_to)
                );
                found = Some((higher, move_to(vm, to, reason)));
            }
        }
        found.map(|(_, best)| best)
    }

    fn rule_fix(&self) -> Option<BalanceMove> {
        let state = &self.state;
        let may_move = |vm: &&Vm| !spec_of(vm).rules.is_empty() && self.may_move(vm);
        state.vms().filter(may_move).find_map(|vm| {
            let reason = broken_rules(state, vm).into_iter().next()?;
            let (spec, from) = (spec_of(vm), host_of(vm));
            let to = placement::select_host(state, spec, Purpose::Migrate { from }).ok()?;
            let mut later = state.clone();
            assign_to(&mut later, &spec.name, &to);
            let mends = broken_rules(&later, later.vm(&spec.name)?).len() < broken_rules(state, vm).len();
            (mends && !is_blocked_on(state, spec, &to)).then(|| move_to(vm, &to, reason))
        })
    }
}

impl Iterator for Planner {
    type Item = BalanceMove;

    fn next(&mut self) -> Option<BalanceMove> {
        let loads = loads(&self.state);
        let next = self
            .rule_fix()
            .or_else(|| self.cpu_move(&loads))
            .or_else(|| self.memory_move(&loads))?;
        assign_to(&mut self.state, &next.vm, &next.to);
        self.cpu.shift(&next.vm, &next.from, &next.to);
        self.resting.insert(next.vm.clone());
        Some(next)
    }
}

/// The first migration of [`plan`].
pub fn next(state: &State, cpu: CpuUses, now_ms: u64) -> Option<BalanceMove> {
    Planner::new(state, cpu, now_ms).next()
}

/// Plans migrations that balance the hosts.
pub fn plan(state: &State, cpu: CpuUses, now_ms: u64) -> BalancePlan {
    BalancePlan {
        moves: Planner::new(state, cpu, now_ms).take(MOVES_MAX).collect(),
    }
}
