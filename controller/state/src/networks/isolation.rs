//! The cluster's public addresses, which isolated networks may not reach. Gateways always block the private ranges.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use crate::networks::addresses::machine_addresses;
use crate::state::State;
use crate::state::index::By;
use crate::storage::ceph::all_daemons;

/// The public addresses of hosts, controllers, BMCs, NBD servers, backup stores and recorded Ceph daemons, sorted. The
/// state cannot resolve a server's name, and does not know the other servers behind a pool.
pub(crate) fn cluster_addresses(state: &State) -> Vec<String> {
    let bmcs = state
        .hosts()
        .filter_map(|host| host.bmc.as_ref())
        .map(|bmc| &bmc.url);
    let exports = state.volumes.find(By::Export, "").map(|volume| &volume.export);
    let stores = state.backup_stores().map(|store| &store.url);
    let servers = bmcs.chain(exports).chain(stores).filter_map(|url| server_of(url));
    let daemons = all_daemons(state.ceph()).filter_map(|daemon| daemon.address.parse::<Ipv4Addr>().ok());
    let all = servers.chain(daemons).chain(machine_addresses(state));
    let public: BTreeSet<Ipv4Addr> = all.filter(|ip| !ip.is_private() && !ip.is_loopback()).collect();
    public.iter().map(ToString::to_string).collect()
}

fn server_of(url: &str) -> Option<Ipv4Addr> {
    url.split_once("://")?.1.split([':', '/']).next()?.parse().ok()
}
