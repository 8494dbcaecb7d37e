//! The hosts of a VXLAN network: its gateway host, and those that have, or will soon have, a VMM with a NIC in it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use drover_proto::v1::{Migration, MigrationPhase};

use crate::networks::tunnel_of;
use crate::state::digest::digest;
use crate::state::index::VmBy;
use crate::state::{State, is_committed, is_ended, spec_of};

/// The host with the migration's VMM that does not own the run: the prepared target, or the source of a post-copy.
pub(crate) fn second_host(migration: &Migration) -> Option<&str> {
    match migration.phase() {
        MigrationPhase::PostCopy => Some(&migration.from),
        phase if phase < MigrationPhase::Preparing || is_committed(migration) || is_ended(migration) => None,
        _ => Some(&migration.to),
    }
}

/// The tunnel endpoints of one network. All its hosts share this list.
#[derive(Debug)]
pub(crate) struct Peers {
    /// One for each host, sorted, with its text.
    addresses: Vec<(IpAddr, String)>,
    pub(crate) digest: u64,
}

impl Peers {
    pub(crate) fn of(state: &State, network: &str) -> Self {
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
        let mut addresses: Vec<_> = tunnels.map(|address| (address, address.to_string())).collect();
        addresses.sort_unstable();
        let words: Vec<&str> = addresses
            .iter()
            .map(|(_, text)| &**text)
            .chain([network])
            .collect();
        Self {
            digest: digest(words.join(" ").as_bytes()),
            addresses,
        }
    }

    /// The other hosts' addresses that the host with the address `own` can reach.
    pub(crate) fn seen_from(&self, own: Option<IpAddr>) -> Vec<String> {
        let Some(own) = own else { return Vec::new() };
        let distinct = self.addresses.chunk_by(|one, next| one.0 == next.0);
        let others = distinct
            .filter(|same| same[0].0.is_ipv4() == own.is_ipv4() && (same[0].0 != own || same.len() > 1));
        others.map(|same| same[0].1.clone()).collect()
    }
}
