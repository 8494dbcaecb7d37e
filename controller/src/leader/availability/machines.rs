//! Finds the daemons that share a machine, and so fail together.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use drover_proto::v1::Member;
use drover_state::State;

use crate::machine_ip::{host_ips, identifying_ip};

/// Minimum number of machines needed to tolerate the loss of one.
pub(super) const MACHINES_MIN: usize = 3;

/// Maps daemons to machines by IP address. Each daemon on a loopback address counts as a separate machine.
pub(super) struct Machines<'a> {
    /// Machine names by IP address. A machine is named after its first host, or else its first controller.
    names: BTreeMap<IpAddr, &'a str>,
    /// Number of machines, without those on loopback addresses.
    pub(super) count: usize,
}

impl<'a> Machines<'a> {
    pub(super) fn new(state: &'a State, members: &'a [Member]) -> Self {
        let specs = state.hosts().filter_map(|host| host.spec.as_ref());
        let hosts = specs.map(|spec| (spec.name.as_str(), host_ips(spec).collect()));
        let controllers = members
            .iter()
            .map(|member| (member.name.as_str(), Vec::from_iter(identifying_ip(&member.addr))));
        let mut names: BTreeMap<IpAddr, &'a str> = BTreeMap::new();
        let mut distinct = BTreeSet::new();
        for (name, ips) in hosts.chain(controllers) {
            let name = ips.iter().find_map(|ip| names.get(ip).copied()).unwrap_or(name);
            for ip in ips {
                names.entry(ip).or_insert(name);
                distinct.insert(name);
            }
        }
        Self {
            names,
            count: distinct.len(),
        }
    }

    /// The name of the machine on which the daemon `name` listens at `addr`.
    pub(super) fn of(&self, name: &'a str, addr: Option<&String>) -> &'a str {
        let machine = addr.and_then(|addr| self.names.get(&identifying_ip(addr)?).copied());
        machine.unwrap_or(name)
    }
}
