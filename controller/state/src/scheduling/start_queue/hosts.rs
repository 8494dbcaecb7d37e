//! Chooses the host for one VM of the queue. Beyond `placement`, it considers the VM's affinity group, the host that the VM
//! had before a power cut, and how many VMs each host is starting.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::ApiError;
use drover_proto::v1::{FailoverObstacle, Host, Vm, VmState};

use super::claims::needs_host;
use crate::scheduling::affinity::{group_members, required_groups};
use crate::scheduling::placement::{check_data_folder, check_host, risk, select_host_among};
use crate::state::{State, epoch_of, host_of, occupies, spec_of};
use crate::storage::snapshots::start_purpose;
use crate::storage::volumes::check_pools;
use crate::vms::checks::{awaits_first_report, is_highly_available};

/// Maximum number of concurrent boots per host. Starting all VMs together is slower, and delays high-priority VMs.
/// Restores may take long, so they are not counted.
pub const BOOTS_AT_ONCE_MAX: usize = 16;

pub(super) enum Choice {
    /// The VM can start on this host now.
    Now(String),
    /// The VM should start on this host, which is busy.
    Later(String),
    /// All suitable hosts are unresponsive and may be down.
    OnlySilentHosts,
}

/// Whether the host can begin another start now.
pub(super) fn is_free(state: &State, host: &str, is_responsive: &dyn Fn(&str) -> bool) -> bool {
    state.boots_on(host) < BOOTS_AT_ONCE_MAX && is_responsive(host)
}

/// A way to choose the host for a VM: [`choose`] or [`choose_sparing_groups`].
pub(super) type Chooser = fn(&State, &Vm, &dyn Fn(&str) -> bool) -> Result<Choice, ApiError>;

/// Like [`choose`], but avoids capacity that the waiting members of an affinity group need, if the VM can start now on
/// an equally safe host. Those members can start only on their group's host.
pub(super) fn choose_sparing_groups(
    state: &State,
    vm: &Vm,
    is_responsive: &dyn Fn(&str) -> bool,
) -> Result<Choice, ApiError> {
    let best = choose(state, vm, is_responsive)?;
    let needed = match &best {
        Choice::Now(host) | Choice::Later(host) if splits_group(state, vm, host) => host,
        _ => return Ok(best),
    };
    let risk_of = |host: &str| {
        state
            .host(host)
            .map_or(0, |host| risk(state, spec_of(vm), Some(vm), host))
    };
    let other = choose(state, vm, &|host| {
        host != needed && risk_of(host) <= risk_of(needed) && is_free(state, host, is_responsive)
    })?;
    Ok(if matches!(other, Choice::Now(_)) {
        other
    } else {
        best
    })
}

/// Whether the VM would use the capacity that the waiting members of another affinity group need on the host.
fn splits_group(state: &State, vm: &Vm, host: &str) -> bool {
    let mut seen = BTreeSet::new();
    let mut members = state
        .vms_on(host)
        .filter(|other| occupies(other) && !needs_host(state, other));
    members.any(|member| {
        if required_groups(member).all(|rule| !seen.insert(&rule.name)) {
            return false;
        }
        let mut followers = group_of(state, member);
        followers.retain(|other| needs_host(state, other));
        followers
            .iter()
            .all(|other| spec_of(other).name != spec_of(vm).name)
            && !takes_all(state, vm, &followers, host)
            && takes_all(state, member, &followers, host)
    })
}

/// # Errors
/// `no_host_fits`, with the reason of every host.
pub(super) fn choose(
    state: &State,
    vm: &Vm,
    is_responsive: &dyn Fn(&str) -> bool,
) -> Result<Choice, ApiError> {
    let (spec, purpose) = (spec_of(vm), start_purpose(state, vm));
    let select = |allows: &dyn Fn(&str) -> bool| select_host_among(state, spec, purpose, allows);
    let risk_of = |host: &str| {
        state
            .host(host)
            .map_or(0, |host| risk(state, spec_of(vm), Some(vm), host))
    };
    let is_free = |host: &str| is_free(state, host, is_responsive);
    let choice = |host: String| {
        if is_free(&host) {
            Choice::Now(host)
        } else {
            Choice::Later(host)
        }
    };
    let group = group_of(state, vm);
    let followers: Vec<&Vm> = group
        .iter()
        .copied()
        .filter(|other| needs_host(state, other))
        .collect();
    let takes_group = |host: &str| is_responsive(host) && takes_all(state, vm, &followers, host);

    // After a power cut, prefer the previous host: all VMs fitted there, and some can run nowhere else.
    let own = host_of(vm);
    if vm.next_host.is_empty()
        && (vm.ordered_start && risk_of(own) == 0 || restarts_on_own_host(state, vm))
        && check_host(state, spec, purpose, own).is_ok()
        && takes_group(own)
    {
        return Ok(choice(own.to_owned()));
    }
    let Some(best) = select(&takes_group)? else {
        // No host fits the whole group. Start part of it, preferring a host that fits its highly available members.
        let vital: Vec<&Vm> = followers
            .iter()
            .copied()
            .filter(|other| is_highly_available(other))
            .collect();
        let host = select(&|host| is_responsive(host) && takes_all(state, vm, &vital, host))?;
        return Ok(host
            .or(select(is_responsive)?)
            .map_or(Choice::OnlySilentHosts, choice));
    };
    // A member whose start is being cancelled must not pull the others back to its host.
    if risk_of(&best) > 0
        && group
            .iter()
            .any(|other| other.state() == VmState::Stopping && other.desired_running)
    {
        return Ok(Choice::Later(best));
    }
    if is_free(&best) || best == vm.next_host {
        return Ok(choice(best));
    }
    // Do not fall back to a riskier host: a broken host that starts no VMs always appears free.
    let other = select(&|host| is_free(host) && takes_group(host))?;
    Ok(other
        .filter(|host| risk_of(host) <= risk_of(&best))
        .map_or(Choice::Later(best), Choice::Now))
}

/// Whether the VM restarts only on its own host, and its guest has failed there. A host on which the VM could not even start,
/// or which has a problem, is left like any other.
fn restarts_on_own_host(state: &State, vm: &Vm) -> bool {
    let is_healthy = |host: &Host| risk(state, spec_of(vm), None, host) == 0;
    vm.own_host_only() != FailoverObstacle::Unspecified
        && vm.restarts > 0
        && vm.seen_epoch == epoch_of(vm)
        && state.host(host_of(vm)).is_some_and(is_healthy)
}

/// The other VMs that must share the VM's host, including transitively through members that need a host.
fn group_of<'a>(state: &'a State, vm: &'a Vm) -> Vec<&'a Vm> {
    let mut rules: Vec<_> = required_groups(vm).collect();
    let (mut members, mut next) = (BTreeMap::new(), 0);
    while let Some(&rule) = rules.get(next) {
        for member in
            group_members(state, rule).filter(|member| required_groups(member).any(|own| own == rule))
        {
            members.insert(&spec_of(member).name, member);
            for other in required_groups(member).filter(|_| needs_host(state, member)) {
                if !rules.contains(&other) {
                    rules.push(other);
                }
            }
        }
        next += 1;
    }
    members.remove(&spec_of(vm).name);
    members.into_values().collect()
}

/// Whether the host could take all `followers` after `first`.
fn takes_all(state: &State, first: &Vm, followers: &[&Vm], host: &str) -> bool {
    if followers.is_empty() {
        return true;
    }
    let mut later = state.clone();
    put(&mut later, first, host, VmState::Running);
    followers.iter().all(|vm| {
        let fits = check_host(&later, spec_of(vm), start_purpose(state, vm), host).is_ok();
        put(&mut later, vm, host, VmState::Running);
        fits
    })
}

/// Whether one host could start `first` and all `followers`, once their runs have ended.
pub(crate) fn fit_together(state: &State, first: &Vm, followers: &[&Vm]) -> bool {
    let mut later = state.clone();
    for vm in followers {
        put(&mut later, vm, host_of(vm), VmState::Pending);
    }
    let takes_group = |host: &str| takes_all(&later, first, followers, host);
    select_host_among(&later, spec_of(first), start_purpose(state, first), takes_group)
        .is_ok_and(|host| host.is_some())
}

/// Puts the VM on the host in a copy of the state.
pub(super) fn put(later: &mut State, vm: &Vm, host: &str, state: VmState) {
    if let Some(vm) = later.vms.get_mut(&spec_of(vm).name) {
        vm.set_state(state);
        vm.migration.clear();
        host.clone_into(&mut vm.placement.get_or_insert_default().host);
    }
    later.vms.close();
}

/// The reason to cancel the VM's start on its host before the deadline, if any.
pub fn start_obstacle(state: &State, vm: &Vm, is_responsive: &dyn Fn(&str) -> bool) -> Option<String> {
    let host = state.host(host_of(vm))?;
    if let Err(fault) = check_data_folder(host) {
        return Some(fault.message);
    }
    // A restore may itself slow the data folder down, by copying the guest's memory into it.
    let boots = vm.restore.is_none() && vm.restored == 0;
    let problem = host
        .problem
        .as_ref()
        .filter(|_| boots)
        .map(|why| why.message.clone());
    let obstacle = problem.or_else(|| Some(check_pools(state, spec_of(vm), host).err()?.message))?;
    // The start may still succeed, so cancel it only if a healthy host can take the VM.
    fits_healthy_host(state, vm, is_responsive).then_some(obstacle)
}

/// Whether a healthy host among the `candidates` could take the VM if its start were cancelled.
pub fn fits_healthy_host(state: &State, vm: &Vm, candidates: &dyn Fn(&str) -> bool) -> bool {
    let mut later = state.clone();
    for member in group_of(state, vm)
        .into_iter()
        .filter(|member| awaits_first_report(member) || member.state() == VmState::Stopping)
    {
        put(&mut later, member, "", VmState::Pending);
    }
    let is_healthy =
        |other: &str| candidates(other) && state.host(other).is_some_and(|other| other.problem.is_none());
    select_host_among(&later, spec_of(vm), start_purpose(state, vm), is_healthy)
        .is_ok_and(|host| host.is_some())
}
