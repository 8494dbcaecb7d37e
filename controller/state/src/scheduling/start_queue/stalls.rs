//! The hosts that offer a Ceph pool but get no answer from it. No VM with a volume in that pool starts there.
//!
//! A VM with `Vm.ordered_start` waits until no host is stalled. Hosts notice Ceph's return one after the other, and the first
//! would otherwise get all VMs. That wait is short, because a host that stalls alone withdraws the pool.
//!
//! A host that has lost its record of the Ceph pools, as in a power cut, offers them only after a new check. A VM that fits
//! only such a host keeps its capacity there meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{Host, PoolStatus, Vm};
use drover_proto::{ApiError, Code};

use crate::hosts::outages::is_in_pool;
use crate::hosts::{has_pool, host_name};
use crate::levels::POOL_STALLS;
use crate::limits::BOOT_WAIT_MS;
use crate::state::{State, spec_of};

/// The state of the Ceph pools on each host, from its last heartbeat.
#[derive(Debug, Default)]
pub struct Stalls {
    /// The stalled hosts of each pool.
    stalled: BTreeMap<String, BTreeSet<String>>,
    /// Hosts, each with a pool that it neither offers nor reports as broken.
    unchecked: Vec<(String, String)>,
}

impl Stalls {
    /// `pools` returns the pools in a host's last heartbeat, or `None` if the host is silent.
    pub fn new(state: &State, pools: impl Fn(&str) -> Option<Vec<PoolStatus>>) -> Self {
        let mut stalls = Self::default();
        if state.ceph_pools.is_empty() {
            return stalls;
        }
        for host in state.hosts() {
            let name = host_name(host);
            let Some(reported) = pools(name) else { continue };
            let is_broken = |pool: &str| {
                let mut statuses = reported.iter();
                statuses.any(|status| status.name == pool && !status.stalled && !status.problem.is_empty())
            };
            let unchecked =
                (state.ceph_pools.keys()).filter(|pool| !has_pool(host, pool) && !is_broken(pool));
            (stalls.unchecked).extend(unchecked.map(|pool| (name.to_owned(), pool.clone())));
            for pool in reported.into_iter().filter(|pool| pool.stalled) {
                stalls
                    .stalled
                    .entry(pool.name)
                    .or_default()
                    .insert(name.to_owned());
            }
        }
        stalls
    }

    /// The state in which the hosts that have just returned offer the VM's unchecked pools; `None` if there are none.
    pub(super) fn after_checks(&self, state: &State, vm: &Vm, now_ms: u64) -> Option<State> {
        let mut later = None;
        for (name, pool) in &self.unchecked {
            let has_returned = |host: &Host| now_ms.saturating_sub(host.changed_ms) < BOOT_WAIT_MS;
            if uses_pool(state, vm, pool) && state.host(name).is_some_and(has_returned) {
                let hosts = &mut later.get_or_insert_with(|| state.clone()).hosts;
                hosts.get_mut(name)?.spec.as_mut()?.pools.push(pool.clone());
                hosts.close();
            }
        }
        later
    }

    /// Why the VM's start waits on `host`, or with `None` on some host.
    pub fn reason(&self, state: &State, vm: &Vm, host: Option<&str>) -> Option<ApiError> {
        let pool = self.pool(state, vm, host)?;
        Some(waits_for_ceph(state, vm, Some(pool)))
    }

    /// Whether the VM may be placed on the host.
    pub(super) fn allows(&self, state: &State, vm: &Vm, host: &str) -> bool {
        self.pool(state, vm, (!vm.ordered_start).then_some(host))
            .is_none()
    }

    fn pool(&self, state: &State, vm: &Vm, host: Option<&str>) -> Option<&str> {
        let stalled = self
            .stalled
            .iter()
            .filter(|(_, hosts)| host.is_none_or(|host| hosts.contains(host)));
        stalled
            .map(|(pool, _)| pool.as_str())
            .find(|pool| uses_pool(state, vm, pool))
    }
}

/// The reason for a start that its agent reports as stalled. It names the VM's Ceph pool if there is only one.
pub fn stalled_start_reason(state: &State, vm: &Vm) -> ApiError {
    let mut pools = state.ceph_pools.keys().filter(|pool| uses_pool(state, vm, pool));
    match (pools.next(), pools.next()) {
        (Some(pool), None) => waits_for_ceph(state, vm, Some(pool.as_str())),
        _ => waits_for_ceph(state, vm, None),
    }
}

fn waits_for_ceph(state: &State, vm: &Vm, pool: Option<&str>) -> ApiError {
    let name = &spec_of(vm).name;
    let for_pool = pool.map_or_else(String::new, |pool| format!(" for pool {pool}"));
    let message = format!("{name} waits for Ceph to answer{for_pool}, and then starts by itself");
    // Older controllers would store an unknown code as `internal`, and then disagree about whether the reason changes.
    let code = match state.feature_level() >= POOL_STALLS {
        true => Code::PoolStalled,
        false => Code::PoolNotFound,
    };
    ApiError::new(code, message)
}

fn uses_pool(state: &State, vm: &Vm, pool: &str) -> bool {
    let mut disks = spec_of(vm).disks.iter();
    disks.any(|disk| is_in_pool(state, &disk.volume, pool))
}
