//! The pools and guest uplinks that a host has lost: they are configured there, and its agent reports that they do not work.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use drover_proto::Code;
use drover_proto::v1::{Host, HostSpec, Network, NetworkKind, PoolStatus, Reason, Vm, VmSpec};

use crate::conflicts::{Intent, is_free};
use crate::hosts::has_pool;
use crate::networks;
use crate::state::{State, host_of, spec_of};
use crate::storage::volumes;
use crate::vms::checks::is_highly_available;

/// A pool or network uplink that guests need from their host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resource {
    Pool(String),
    /// The uplink of a bridge network and of its VLANs.
    Bridge(String),
    /// The uplink of all VXLAN networks.
    Tunnels,
}

impl Resource {
    pub(crate) fn uplink_of(network: &Network) -> Self {
        match network.kind() {
            _ if !network.trunk.is_empty() => Self::Bridge(network.trunk.clone()),
            NetworkKind::Vxlan => Self::Tunnels,
            _ => Self::Bridge(network.name.clone()),
        }
    }

    pub(crate) fn is_offered_by(&self, host: &HostSpec) -> bool {
        match self {
            Self::Pool(name) => host.pools.contains(name),
            Self::Bridge(name) => host.networks.contains(name),
            Self::Tunnels => !host.vxlan.is_empty(),
        }
    }

    pub(crate) fn is_used_by(&self, state: &State, spec: &VmSpec) -> bool {
        if let Self::Pool(pool) = self {
            return spec
                .disks
                .iter()
                .any(|disk| is_in_pool(state, &disk.volume, pool));
        }
        let nics = spec.nics.iter().filter(|nic| !nic.unplugged);
        let mut networks = nics.filter_map(|nic| state.network(&nic.network));
        networks.any(|network| Self::uplink_of(network) == *self)
    }

    pub(crate) fn code(&self) -> Code {
        match self {
            Self::Pool(_) => Code::PoolLost,
            Self::Bridge(_) | Self::Tunnels => Code::NetworkLost,
        }
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pool(name) => write!(f, "pool {name}"),
            Self::Bridge(name) => write!(f, "the uplink of network {name}"),
            Self::Tunnels => f.write_str("the uplink of VXLAN networks"),
        }
    }
}

/// An agent's report of a lost resource.
pub(crate) struct Problem {
    pub(crate) text: String,
    /// See `PoolStatus.unresponsive`.
    pub(crate) unresponsive: bool,
    /// See `PoolStatus.stalled`.
    pub(crate) stalled: bool,
}

/// The host's lost resources. `pools` is from its last heartbeat; `uplinks` are those of the cluster's networks.
pub(crate) fn lost_resources(
    host: &HostSpec,
    pools: Vec<PoolStatus>,
    uplinks: &BTreeSet<Resource>,
) -> BTreeMap<Resource, Problem> {
    let mut lost = BTreeMap::new();
    for pool in pools.into_iter().filter(|pool| !pool.problem.is_empty()) {
        let (text, unresponsive, stalled) = (pool.problem, pool.unresponsive, pool.stalled);
        lost.insert(
            Resource::Pool(pool.name),
            Problem {
                text,
                unresponsive,
                stalled,
            },
        );
    }
    for (name, text) in host
        .networking
        .split("; ")
        .filter_map(|part| part.split_once(": "))
    {
        let uplink = match name {
            "vxlan" if host.vxlan.is_empty() => Resource::Tunnels,
            _ => Resource::Bridge(name.to_owned()),
        };
        if uplinks.contains(&uplink) && !uplink.is_offered_by(host) {
            let (text, unresponsive, stalled) = (text.to_owned(), false, false);
            lost.insert(
                uplink,
                Problem {
                    text,
                    unresponsive,
                    stalled,
                },
            );
        }
    }
    lost
}

pub(crate) fn is_in_pool(state: &State, volume: &str, pool: &str) -> bool {
    state.volume(volume).is_some_and(|volume| volume.pool == pool)
}

/// Whether a VM's reason was set by an evacuation: a lost pool or network.
pub(crate) fn is_outage(why: &Reason) -> bool {
    why.code == Code::PoolLost.as_str() || why.code == Code::NetworkLost.as_str()
}

/// Whether the host has an outage and cannot serve the VM. The VM's affinity group does not keep it there.
pub(crate) fn must_leave(state: &State, spec: &VmSpec, host: &str) -> bool {
    state.host(host).is_some_and(|host| {
        host.outage.is_some()
            && (volumes::check_pools(state, spec, host).is_err()
                || networks::check_networks(state, spec, host).is_err())
    })
}

/// Whether the replicated state allows ending the VM's run because its host has lost this pool.
pub(crate) fn may_end_run(state: &State, vm: &Vm, pool: &str) -> bool {
    let has_lost_pool = |host: &Host| host.is_reachable() && host.outage.is_some() && !has_pool(host, pool);
    is_highly_available(vm)
        && !vm.without_lease
        && vm.desired_running
        && is_free(Intent::Relocate, vm)
        && state.shutdown().is_none()
        && state.agent_is_reachable(vm)
        && state.host(host_of(vm)).is_some_and(has_lost_pool)
        && Resource::Pool(pool.to_owned()).is_used_by(state, spec_of(vm))
}
