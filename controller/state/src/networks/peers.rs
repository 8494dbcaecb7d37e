//! The hosts of a VXLAN network: its gateway host, and those that have, or will soon have, a VMM with a NIC in it.

use std::collections::BTreeSet;

use crate::networks::tunnel_of;
use crate::state::index::VmBy;
use crate::state::view_cache::Peers;
use crate::state::{State, second_host, spec_of};

pub(crate) fn peers_of(state: &State, network: &str) -> Peers {
    let placed = state.vms.totals().nics.get(network).cloned().unwrap_or_default();
    let migrating = state.vms.find(VmBy::Migrating, "");
    let second_hosts = migrating
        .filter(|vm| spec_of(vm).nics.iter().any(|nic| nic.network == network))
        .filter_map(|vm| second_host(state.migration(&vm.migration)?));
    let gateway = state.network(network).map(|network| &*network.gateway_host);
    let hosts: BTreeSet<&str> = placed
        .keys()
        .map(String::as_str)
        .chain(second_hosts)
        .chain(gateway)
        .collect();
    let tunnels = hosts.into_iter().filter_map(|host| tunnel_of(state.host(host)?));
    Peers::new(network, tunnels)
}
