//! The one queue of VMs that need a host: new starts, restarts and failovers.
//!
//! ```text
//!   claims, by priority ──> each takes capacity in a copy of the state ──> starts, or reasons why VMs wait
//! ```
//!
//! A VM that cannot start yet, such as one that waits for a grace period, also reserves capacity in the copy, so that no
//! lower-priority VM gets it. `claims` lists the VMs, `hosts` chooses a host for one, `room` keeps the copy, and `order`
//! delays lower priorities after a power cut. `gathering` finds a host to which the volumes of a VM can follow it. `stalls`
//! makes VMs wait for Ceph.
//!
//! The queue never stops or moves a running VM to free capacity, and never breaks a required placement rule.

mod claims;
mod gathering;
mod hosts;
mod order;
mod room;
mod stalls;

use std::collections::BTreeMap;

use drover_proto::text::Text;
use drover_proto::v1::{Obstacle, Reason, Vm, VmState};
use drover_proto::{ApiError, Code, text};

use self::claims::{Claim, claims};
pub use self::gathering::GATHERING_PAUSE_MS;
use self::gathering::{Gathering, awaits_volumes, continued, gathering};
pub(crate) use self::hosts::fit_together;
pub use self::hosts::{BOOTS_AT_ONCE_MAX, fits_healthy_host, start_obstacle};
use self::hosts::{Choice, Chooser, choose, choose_sparing_groups, is_free};
use self::order::StartOrder;
use self::room::Room;
pub use self::stalls::{Stalls, stalled_start_reason};
use crate::hosts::cluster_shutdown::check_not_shut_down;
use crate::scheduling::affinity::required_groups;
use crate::scheduling::placement::select_host;
use crate::state::{State, spec_of};
use crate::storage::snapshots::start_purpose;
use crate::vms::checks::priority_rank;
use crate::vms::restore_waits::check_runs_nowhere_else;

/// Maximum number of retries with a reordered queue when VMs of equal priority displace a VM. Each retry replans fully.
const RETRIES_MAX: usize = 4;
/// Maximum reservations per plan; each costs a scan of the hosts. Exceeded only briefly, after an election or mass host
/// loss, and lower priorities then wait. Failed VMs may wait long, so beyond the limit they are skipped.
const RESERVATIONS_MAX: usize = 1_024;

/// The leader's inputs to the planner that are not in the replicated state.
pub struct Situation<'a> {
    /// The cluster's time, Unix milliseconds.
    pub now_ms: u64,
    /// Whether a host has sent a recent heartbeat. The state lists a dead host as up until its lease expires.
    pub is_responsive: &'a dyn Fn(&str) -> bool,
    /// Problems from the hosts' latest heartbeats. The state records them later, or never at a low feature level.
    pub problems: &'a BTreeMap<String, Reason>,
    /// Maximum number of starts in one plan.
    pub starts_max: usize,
}

/// The result of [`plan`].
#[derive(Debug, Default)]
pub struct Plan<'a> {
    /// The VMs that start now, in order, with their hosts.
    pub starts: Vec<(&'a Vm, String)>,
    /// The VMs that cannot start, with the reasons. Omits those that only wait for a busy host.
    pub waiting: Vec<(&'a Vm, ApiError)>,
    /// The waiting VMs whose volumes should begin to move, with the hosts on which they will then start.
    pub gatherings: Vec<(&'a Vm, String)>,
    /// Queue positions of the VMs that fit no host only because earlier VMs took the capacity.
    displaced: Vec<usize>,
}

/// Decides which VMs start now, and where.
pub fn plan<'a>(state: &'a State, situation: &Situation<'_>) -> Plan<'a> {
    plan_with_stalls(state, situation, &Stalls::default())
}

/// [`plan`] while Ceph may not answer some hosts.
pub fn plan_with_stalls<'a>(state: &'a State, situation: &Situation<'_>, stalls: &Stalls) -> Plan<'a> {
    let mut queue = claims(state, situation.now_ms, situation.is_responsive);
    if queue.is_empty() {
        return Plan::default();
    }
    if let Err(fault) = check_not_shut_down(state) {
        let due = queue.iter().filter(|claim| claim.is_due);
        let waiting = due.map(|claim| (claim.vm, fault.clone())).collect();
        return Plan {
            waiting,
            ..Plan::default()
        };
    }
    let state = &with_problems(state, situation);
    let mut best = assign(state, &queue, situation, stalls, choose);
    let mut displaced = best.displaced.clone();
    let mut fewest = count_by_priority(&queue, &displaced);
    // Reordering does not help an affinity group member whose capacity was taken by a higher-priority VM.
    if displaced
        .iter()
        .any(|at| required_groups(queue[*at].vm).next().is_some())
    {
        let plan = assign(state, &queue, situation, stalls, choose_sparing_groups);
        let count = count_by_priority(&queue, &plan.displaced);
        if count < fewest && plan.starts.len() >= best.starts.len() {
            (best, fewest) = (plan, count);
        }
    }
    for _ in 0..RETRIES_MAX {
        if displaced.is_empty() || best.displaced.is_empty() || best.starts.is_empty() {
            break;
        }
        promote(&mut queue, &displaced);
        let plan = assign(state, &queue, situation, stalls, choose);
        displaced.clone_from(&plan.displaced);
        let count = count_by_priority(&queue, &displaced);
        if count < fewest {
            (best, fewest) = (plan, count);
        }
    }
    best
}

/// A copy of the state in which the waiting VMs that start before `vm` have taken their capacity.
pub(crate) fn reserved_before(state: &State, vm: &Vm) -> State {
    let waiting = state.waiting_vms().chain(state.lost_vms());
    let first =
        waiting.filter(|other| priority_rank(other) < priority_rank(vm) && claims::needs_host(state, other));
    let mut later = state.clone();
    for other in first {
        if let Ok(host) = select_host(&later, spec_of(other), start_purpose(state, other)) {
            hosts::put(&mut later, other, &host, VmState::Running);
        }
    }
    later
}

fn with_problems(state: &State, situation: &Situation<'_>) -> State {
    let mut state = state.clone();
    for (name, problem) in situation.problems {
        let host = state.hosts.get_mut(name);
        // Keep a recorded problem: `apply` uses it until the new problem is in the log.
        if let Some(host) = host.filter(|host| host.problem.is_none()) {
            host.problem = Some(problem.clone());
        }
    }
    state.hosts.close();
    state
}

fn count_by_priority(queue: &[Claim<'_>], positions: &[usize]) -> [usize; 3] {
    [0, 1, 2].map(|rank| {
        positions
            .iter()
            .filter(|at| priority_rank(queue[**at].vm) == rank)
            .count()
    })
}

/// Moves the queue entries at the sorted `positions` ahead of all other entries of the same priority.
fn promote(queue: &mut Vec<Claim<'_>>, positions: &[usize]) {
    let mut numbered: Vec<_> = queue.drain(..).enumerate().collect();
    numbered.sort_by_key(|(at, claim)| (priority_rank(claim.vm), positions.binary_search(at).is_err()));
    queue.extend(numbered.into_iter().map(|(_, claim)| claim));
}

/// Assigns hosts and capacity to the VMs in queue order.
fn assign<'a>(
    state: &State,
    queue: &[Claim<'a>],
    situation: &Situation<'_>,
    stalls: &Stalls,
    choose: Chooser,
) -> Plan<'a> {
    let (mut room, mut plan) = (Room::new(state), Plan::default());
    let mut order = StartOrder::new(state, situation.now_ms);
    let (mut is_untouched, mut reservations) = (true, 0);
    // Cached until the next planned start, because only a start makes a host busy.
    let mut has_free_host = None;
    let find_free_host = |later: &State| {
        let mut hosts = later.hosts.keys();
        hosts.any(|host| is_free(later, host, situation.is_responsive))
    };
    let last_unordered = queue
        .iter()
        .rposition(|claim| claim.is_due && !claim.vm.ordered_start);
    for (at, &claim) in queue.iter().enumerate() {
        let Claim { vm, is_due } = claim;
        if let Err(fault) = check_runs_nowhere_else("", vm) {
            plan.waiting.extend(is_due.then_some((vm, fault)));
            continue;
        }
        // Skip the reservation if no later VM can start. The first VMs still reserve, to detect missing capacity.
        if is_due && at >= RESERVATIONS_MAX && Some(at) > last_unordered && order.holds(vm) {
            plan.waiting.push((vm, held(vm)));
            continue;
        }
        reservations += usize::from(!is_due);
        if !is_due && reservations > RESERVATIONS_MAX {
            match vm.state() {
                VmState::Failed => continue,
                _ => break,
            }
        }
        room.turn_to(vm);
        let is_ready = |host: &str| (situation.is_responsive)(host) && stalls.allows(state, vm, host);
        let (host, can_start) = match choose(&room.later, vm, &is_ready) {
            Ok(Choice::Now(host)) => (host, is_due),
            // Stop if all hosts are busy. Planning reruns when a VM finishes starting or a heartbeat arrives.
            Ok(_) if !*has_free_host.get_or_insert_with(|| find_free_host(&room.later)) => break,
            Ok(Choice::Later(host)) => (host, false),
            Ok(Choice::OnlySilentHosts) => {
                // A VM that waits for Ceph keeps its capacity. It delays no other VM, because Ceph may depend on one.
                if let Some(why) = stalls.reason(state, vm, None)
                    && let Ok(Choice::Now(host) | Choice::Later(host)) =
                        choose(&room.later, vm, situation.is_responsive)
                {
                    room.take(claim, &host, false);
                    is_untouched = false;
                    plan.waiting.extend(is_due.then_some((vm, why)));
                }
                continue;
            }
            Err(mut fault) => {
                if !is_untouched && select_host(state, spec_of(vm), start_purpose(state, vm)).is_ok() {
                    plan.displaced.push(at);
                    room.note_displaced(claim);
                    let why = "the free capacity is reserved for waiting VMs that start first";
                    fault = ApiError::typed(
                        fault.code,
                        text![
                            "no suitable host for ",
                            &spec_of(vm).name,
                            ": ",
                            Text::obstacle(Obstacle::Unspecified, why)
                        ],
                    );
                } else if let Some(later) = stalls.after_checks(&room.later, vm, situation.now_ms)
                    && let Ok(Choice::Now(host) | Choice::Later(host)) =
                        choose(&later, vm, situation.is_responsive)
                {
                    room.take(claim, &host, false);
                    is_untouched = false;
                } else if is_due {
                    let found = gathering(&room.later, vm, situation.now_ms, situation.is_responsive);
                    if let Gathering::Begin(host) = &found {
                        plan.gatherings.push((vm, host.clone()));
                    }
                    fault = match found {
                        Gathering::Stay(advice) => continued(fault, advice),
                        Gathering::Begin(host) | Gathering::Running(host) => {
                            room.take(claim, &host, false);
                            is_untouched = false;
                            awaits_volumes(vm, &host)
                        }
                    };
                }
                plan.waiting.extend(is_due.then_some((vm, fault)));
                continue;
            }
        };
        let is_held = can_start && order.holds(vm);
        let starts = can_start && !is_held;
        room.take(claim, &host, starts);
        is_untouched = false;
        order.note(vm, starts);
        has_free_host.take_if(|_| starts);
        plan.waiting.extend(is_held.then(|| (vm, held(vm))));
        plan.starts.extend(starts.then_some((vm, host)));
        if plan.starts.len() == situation.starts_max {
            break;
        }
    }
    plan
}

/// The reason shown for a VM that [`StartOrder`] delays.
fn held(vm: &Vm) -> ApiError {
    let message = format!(
        "{} waits until the VMs of a higher priority have started, and for the start delay",
        spec_of(vm).name
    );
    ApiError::new(Code::StartOrder, message)
}
