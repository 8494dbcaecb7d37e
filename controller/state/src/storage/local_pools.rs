//! Determines which pools are local to one host. `pool_choice` selects among these pools.
//!
//! An agent declares its local pools, and only declared pools are chosen automatically for volumes. Any other folder
//! pool configured on just one host would also be lost with that host. So its existing data is treated as local:
//! migrations move the data, and it blocks failover and the host's removal.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::pool_mark::kind_and_host;
use drover_proto::v1::{Host, HostSpec, HostState, VmSpec};

use crate::hosts::{has_pool, host_name};
use crate::levels::{CEPH_ON_HOSTS, LOCAL_POOLS};
use crate::state::State;

/// The local pools that the host has declared and can use.
pub(crate) fn local_pools(host: &Host) -> impl Iterator<Item = &str> {
    let declared = host.spec.iter().flat_map(HostSpec::local_pools);
    declared.filter(move |pool| has_pool(host, pool))
}

pub(crate) fn local_pool(host: &Host) -> Option<&str> {
    local_pools(host).next()
}

/// Whether a host has declared the pool as local.
pub(crate) fn is_local(state: &State, pool: &str) -> bool {
    declaring_host(state, pool).is_some()
}

fn declaring_host<'a>(state: &'a State, pool: &str) -> Option<&'a Host> {
    let host = state.host(kind_and_host(pool)?.1)?;
    let declares = host.spec.as_ref()?.local_pools().any(|own| own == pool);
    declares.then_some(host)
}

/// The only host that has the pool; `None` for a shared pool.
pub(crate) fn pool_owner<'a>(state: &'a State, pool: &str) -> Option<&'a Host> {
    if let Some(host) = declaring_host(state, pool) {
        return Some(host);
    }
    if state.feature_level() < LOCAL_POOLS || state.ceph_pools.contains_key(pool) {
        return None;
    }
    let facts = state.hosts.totals();
    let only = facts.pool_hosts.get_or_init(|| only_hosts(state)).get(pool)?;
    state.host(only.as_deref()?)
}

/// All pools that have a [`pool_owner`].
pub(crate) fn owned_pools(state: &State) -> BTreeSet<String> {
    let facts = state.hosts.totals();
    let pools = facts.pool_hosts.get_or_init(|| only_hosts(state)).keys();
    pools
        .filter(|pool| pool_owner(state, pool).is_some())
        .cloned()
        .collect()
}

fn only_hosts(state: &State) -> BTreeMap<String, Option<String>> {
    let mut hosts: BTreeMap<String, Option<String>> = BTreeMap::new();
    for host in state.hosts() {
        for pool in named_pools(host) {
            let only = (!hosts.contains_key(pool)).then(|| host_name(host).to_owned());
            hosts.insert(pool.to_owned(), only);
        }
    }
    for host in state.hosts() {
        for pool in &host.dropped_pools {
            let owner = || Some(host_name(host).to_owned());
            hosts.entry(pool.clone()).or_insert_with(owner);
        }
    }
    hosts
}

/// The pool's owner, if its agent is no longer configured with the pool. Waiting will not bring the pool back.
pub(crate) fn dropped_by<'a>(state: &'a State, pool: &str) -> Option<&'a str> {
    let has_dropped = |owner: &&Host| owner.dropped_pools.iter().any(|dropped| dropped == pool);
    pool_owner(state, pool).filter(has_dropped).map(host_name)
}

/// All pools of the host, including currently unusable ones, so that an outage cannot make a shared pool look local.
pub(crate) fn named_pools(host: &Host) -> BTreeSet<&str> {
    let mut pools = BTreeSet::new();
    if let Some(spec) = &host.spec {
        pools.extend(spec.local_pools());
        pools.extend(
            spec.pools
                .iter()
                .chain(&spec.configured_pools)
                .map(String::as_str),
        );
    }
    pools
}

/// Whether the host offers `pool` without having such a folder. In a restored cluster, this is a Ceph pool that the backup
/// lacks. Older agents do not list their folders.
pub(crate) fn offers_forgotten_pool(state: &State, host: &Host, pool: &str) -> bool {
    let lacks_folder = |spec: &HostSpec| {
        spec.supports_transfers && spec.configured_pools.iter().all(|folder| folder != pool)
    };
    state.feature_level() >= CEPH_ON_HOSTS
        && state.lineage.restores > 0
        && has_pool(host, pool)
        && !is_local(state, pool)
        && host.spec.as_ref().is_some_and(lacks_folder)
}

/// The pools that would be lost with the host, usable or not.
pub(crate) fn pools_lost_with<'a>(state: &'a State, name: &str) -> BTreeSet<&'a str> {
    let mut pools = state.host(name).map(named_pools).unwrap_or_default();
    let dropped = state.host(name).into_iter().flat_map(|host| &host.dropped_pools);
    pools.extend(dropped.map(String::as_str));
    pools.retain(|pool| pool_owner(state, pool).is_some_and(|owner| host_name(owner) == name));
    pools
}

/// Why the pool's only host cannot reach it; `None` if it can, or if the pool is shared.
pub(crate) fn unavailable_reason(state: &State, pool: &str) -> Option<String> {
    let owner = pool_owner(state, pool)?;
    let problem = match owner.state() {
        _ if owner.unreachable.is_some() => "is unreachable",
        HostState::Up if has_pool(owner, pool) => return None,
        _ if dropped_by(state, pool).is_some() => "is no longer configured with it",
        HostState::Up => "cannot use it",
        _ => "is down",
    };
    Some(format!(
        "{}, the only host with pool {pool}, {problem}",
        host_name(owner)
    ))
}

/// Whether the VM has disks that would have to move with it.
pub(crate) fn has_local_disks(state: &State, spec: &VmSpec) -> bool {
    let mut volumes = spec.disks.iter().filter_map(|disk| state.volume(&disk.volume));
    volumes.any(|volume| pool_owner(state, &volume.pool).is_some())
}
