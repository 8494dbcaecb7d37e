//! The cached parts of the hosts' desired states. `desired::host_view` computes them, and invalidates them when a log
//! entry affects them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use drover_proto::v1::{Job, NetworkPeers, VmRef};
use prost::Message;

use crate::state::collections::Map;
use crate::state::digest::digest;

/// Lazily computed values, by name. Copies of the state share a cell until it is invalidated.
pub(crate) type Cells<T> = Map<String, Arc<OnceLock<Arc<T>>>>;

#[derive(Clone, Debug, Default)]
pub(crate) struct ViewCache {
    pub(crate) bases: Cells<Base>,
    pub(crate) peers: Cells<Peers>,
    /// Cached groups, by network.
    pub(crate) groups: Map<String, Arc<Groups>>,
}

/// Caches are ignored when states are compared.
impl PartialEq for ViewCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

pub(crate) fn cached<T>(cells: &Cells<T>, name: &str, compute: impl FnOnce() -> T) -> Arc<T> {
    match cells.get(name) {
        Some(cell) => cell.get_or_init(|| Arc::new(compute())).clone(),
        None => Arc::new(compute()),
    }
}

pub(crate) fn empty_caches<'a, T: Default>(names: impl Iterator<Item = &'a String>) -> Map<String, Arc<T>> {
    names.map(|name| (name.clone(), Arc::default())).collect()
}

pub(crate) fn reset<T>(cells: &mut Cells<T>, name: &str, exists: bool) {
    match exists {
        true => cells.insert(name.to_owned(), Arc::default()),
        false => drop(cells.remove(name)),
    }
}

/// The part of a host's desired state that heartbeats and reports need.
#[derive(Debug)]
pub(crate) struct Base {
    pub(crate) revision: u64,
    pub(crate) grants: Vec<VmRef>,
    pub(crate) jobs: Vec<Job>,
    pub(crate) tunnel: Option<IpAddr>,
    /// The host's VXLAN networks.
    pub(crate) networks: BTreeSet<String>,
    /// Network and selector of the host's groups.
    pub(crate) groups: BTreeSet<(String, String)>,
}

/// The members of a group, with their digest.
pub(crate) type Group = Arc<(NetworkPeers, u64)>;

/// The cached groups of one network, by selector. Filled on demand, because there are too many possible selectors.
#[derive(Debug, Default)]
pub(crate) struct Groups(Mutex<Map<String, Group>>);

impl Groups {
    fn lock(&self) -> MutexGuard<'_, Map<String, Group>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self, selector: &str, compute: impl FnOnce() -> NetworkPeers) -> Group {
        let known = self.lock().get(selector).cloned();
        known.unwrap_or_else(|| {
            let members = compute();
            let revision = digest(&members.encode_to_vec());
            let group = Arc::new((members, revision));
            self.lock().insert(selector.to_owned(), group.clone());
            group
        })
    }

    pub(crate) fn without(&self, selector: &str) -> Self {
        let mut rest = self.lock().clone();
        rest.remove(selector);
        Self(Mutex::new(rest))
    }
}

/// The tunnel endpoints of one network. All its hosts share this list.
#[derive(Debug)]
pub(crate) struct Peers {
    /// Each host's tunnel address with its text form, sorted.
    addresses: Vec<(IpAddr, String)>,
    pub(crate) digest: u64,
}

impl Peers {
    pub(crate) fn new(network: &str, tunnels: impl Iterator<Item = IpAddr>) -> Self {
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
