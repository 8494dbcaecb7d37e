//! Chooses the host for the local volumes of a clone that must run apart from other VMs.
//!
//! Local volumes decide where a VM can start, so placement comes too late to separate clones. Stopped members of a group count
//! here too, on the hosts that have their volumes.

use std::collections::BTreeMap;

use drover_proto::v1::{Host, PlacementRule, PlacementRuleKind, Vm, VmSpec};

use super::affinity::{group_members, has_labels};
use super::placement::{check_feasible_on, check_host};
use crate::hosts::host_name;
use crate::levels::CLONES_APART;
use crate::migrations::following::bound_volumes;
use crate::state::backups::{TaskBy, staged};
use crate::state::{State, host_of, occupies, spec_of};
use crate::storage::local_pools::pool_owner;
use crate::storage::pool_choice::is_open;
use crate::vms::purpose::Purpose;
use crate::vms::uuid::uuid_of;

/// A clone whose volumes are about to be created.
pub(crate) struct NewClone<'a> {
    /// The saved specification.
    pub(crate) spec: &'a VmSpec,
    /// The rules that the clone gets.
    pub(crate) rules: &'a [PlacementRule],
    /// UUID of the original.
    pub(crate) original: &'a str,
    /// The host that would get the volumes without the rules.
    pub(crate) usual_host: &'a str,
}

/// The host that suits the clone's rules better than its usual one. `is_able` says whether a host can receive the volumes.
pub(crate) fn host_apart<'a>(
    state: &'a State,
    clone: &NewClone<'_>,
    is_able: impl Fn(&Host) -> bool,
) -> Option<&'a Host> {
    let requires = |kind: PlacementRuleKind| {
        clone
            .rules
            .iter()
            .any(|rule| rule.kind() == kind && !rule.preferred)
    };
    // A required affinity determines the host in another way.
    if state.feature_level() < CLONES_APART
        || !requires(PlacementRuleKind::AntiAffinity)
        || requires(PlacementRuleKind::Affinity)
    {
        return None;
    }
    let diskless = VmSpec {
        name: String::new(),
        host: String::new(),
        disks: Vec::new(),
        rules: clone.rules.to_vec(),
        ..clone.spec.clone()
    };
    let is_candidate = |host: &&Host| {
        host.is_reachable()
            && is_open(host)
            && has_labels(&diskless, host).is_ok()
            && check_feasible_on(state, &diskless, Purpose::Start, host).is_ok()
            && is_able(host)
    };
    let rivals = rivals_by_host(state, clone);
    let best = state.hosts().filter(is_candidate).min_by_key(|host| {
        let name = host_name(host);
        (
            rivals.get(name).copied().unwrap_or_default(),
            check_host(state, &diskless, Purpose::Start, name).is_err(),
            name != clone.usual_host,
            state.usage(name).memory_mib,
        )
    });
    best.filter(|host| host_name(host) != clone.usual_host)
}

/// The members of the clone's groups that need one host. Less is better.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rivals {
    count: usize,
    /// Whether the stopped original is there. It is not counted, because a template never starts.
    has_stopped_original: bool,
}

fn rivals_by_host<'a>(state: &'a State, clone: &NewClone<'a>) -> BTreeMap<&'a str, Rivals> {
    let mut rivals: BTreeMap<&str, Rivals> = BTreeMap::new();
    let apart = |rule: &&PlacementRule| rule.kind() == PlacementRuleKind::AntiAffinity && !rule.preferred;
    let members = (clone.rules.iter().filter(apart)).flat_map(|rule| group_members(state, rule));
    for vm in members {
        let Some(host) = needed_host(state, vm) else {
            continue;
        };
        let on_host = rivals.entry(host).or_default();
        match uuid_of(vm) == clone.original && !vm.desired_running {
            true => on_host.has_stopped_original = true,
            false => on_host.count += 1,
        }
    }
    // Other clones from the original's backups become VMs only when their volumes are complete.
    let restores = state.backups.tasks.find(TaskBy::Vm, clone.original);
    for task in restores.filter(|task| task.target.is_empty()) {
        let mut volumes = staged(task).into_iter();
        if let Some(host) = volumes.find_map(|(_, volume)| pool_owner(state, &volume.pool)) {
            rivals.entry(host_name(host)).or_default().count += 1;
        }
    }
    rivals
}

/// The host on which the VM runs, or the only one on which it can start.
fn needed_host<'a>(state: &'a State, vm: &'a Vm) -> Option<&'a str> {
    let spec = spec_of(vm);
    if occupies(vm) {
        return Some(host_of(vm));
    }
    if !spec.host.is_empty() {
        return Some(&spec.host);
    }
    let volume = *bound_volumes(state, spec).first()?;
    pool_owner(state, &volume.pool).map(host_name)
}
