//! Revisions of the hosts' desired states, and answers that omit what an agent already has.
//!
//! A desired state has a *base*, which only its own VMs and tasks change, and the *peers* of each network. The digests of both
//! are computed at their first use, and kept until an entry touches them. So a heartbeat does not compute a desired state.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use drover_proto::v1::{HostDesired, NetworkKind, NetworkPeers, VmRef, WatchDesiredRequest};
use prost::Message;

use crate::desired::touched::Topic;
use crate::desired::{grants, without_peers};
use crate::networks::peers::Peers;
use crate::networks::tunnel_of;
use crate::state::State;
use crate::state::collections::Map;
use crate::state::digest::digest;

/// Values by name. Copies of the state share a cell as long as its value is the same for them.
type Cells<T> = Map<String, Arc<OnceLock<Arc<T>>>>;

#[derive(Clone, Debug, Default)]
pub(crate) struct ViewCache {
    bases: Cells<Base>,
    peers: Cells<Peers>,
}

/// A cache is no part of the state's value.
impl PartialEq for ViewCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

fn cached<T>(cells: &Cells<T>, name: &str, compute: impl FnOnce() -> T) -> Arc<T> {
    match cells.get(name) {
        Some(cell) => cell.get_or_init(|| Arc::new(compute())).clone(),
        None => Arc::new(compute()),
    }
}

fn reset<T>(cells: &mut Cells<T>, name: &str, exists: bool) {
    match exists {
        true => cells.insert(name.to_owned(), Arc::default()),
        false => drop(cells.remove(name)),
    }
}

impl State {
    /// Drops the cached values of a topic.
    pub(crate) fn invalidate(&mut self, topic: &Topic) {
        let ViewCache { bases, peers } = &mut self.views;
        match topic {
            Topic::Everything => {
                *bases = self
                    .hosts
                    .keys()
                    .map(|name| (name.clone(), Arc::default()))
                    .collect();
                *peers = self
                    .networks
                    .keys()
                    .map(|name| (name.clone(), Arc::default()))
                    .collect();
            }
            Topic::Host(name) => reset(bases, name, self.hosts.contains_key(name)),
            Topic::Peers(name) => reset(peers, name, self.networks.contains_key(name)),
            _ => {}
        }
    }
}

#[derive(Debug)]
struct Base {
    revision: u64,
    grants: Vec<VmRef>,
    tunnel: Option<IpAddr>,
    /// The host's VXLAN networks.
    networks: BTreeSet<String>,
}

impl Base {
    fn of(state: &State, host: &str, desired: &HostDesired) -> Self {
        let networks = desired
            .vms
            .iter()
            .flat_map(|vm| &vm.networks)
            .chain(&desired.gateways);
        let networks = networks.filter(|network| network.kind() == NetworkKind::Vxlan);
        Self {
            revision: digest(&desired.encode_to_vec()).max(1),
            grants: grants(state, host),
            tunnel: state.host(host).and_then(tunnel_of),
            networks: networks.map(|network| network.name.clone()).collect(),
        }
    }
}

/// The desired state of one host, before it is put into an answer.
pub struct HostView<'a> {
    state: &'a State,
    host: &'a str,
    base: Arc<Base>,
    /// The base's content, if it had to be computed for its revision.
    computed: Option<HostDesired>,
}

impl<'a> HostView<'a> {
    /// The view of `host`.
    pub fn new(state: &'a State, host: &'a str) -> Self {
        let mut computed = None;
        let base = cached(&state.views.bases, host, || {
            Base::of(state, host, computed.insert(without_peers(state, host)))
        });
        Self {
            state,
            host,
            base,
            computed,
        }
    }

    /// The host's [`grants`]. They depend only on the host, its VMs and a recovery, all of which reset its base.
    pub fn grants(&self) -> Vec<VmRef> {
        debug_assert_eq!(self.base.grants, grants(self.state, self.host));
        self.base.grants.clone()
    }

    /// A digest of everything except the peers; never 0.
    pub fn base_revision(&self) -> u64 {
        self.base.revision
    }

    /// A digest of the whole desired state; never 0.
    pub fn revision(&self) -> u64 {
        let parts = self
            .peers()
            .map(|(_, revision, _)| revision)
            .chain([self.base.revision]);
        digest(&parts.flat_map(u64::to_le_bytes).collect::<Vec<u8>>()).max(1)
    }

    /// The topics of the host's peers.
    pub fn peer_topics(&self) -> impl Iterator<Item = Topic> {
        self.base.networks.iter().cloned().map(Topic::Peers)
    }

    fn peers(&self) -> impl Iterator<Item = (&String, u64, Arc<Peers>)> {
        let own = self
            .base
            .tunnel
            .map_or(0, |own| digest(own.to_string().as_bytes()));
        self.base.networks.iter().map(move |network| {
            let peers = cached(&self.state.views.peers, network, || {
                Peers::of(self.state, network)
            });
            (network, peers.digest ^ own, peers)
        })
    }

    /// The desired state, without the parts that the request names as seen.
    pub fn answer(mut self, request: &WatchDesiredRequest) -> HostDesired {
        let mut desired = match request.seen_base_revision == self.base.revision {
            true => HostDesired::default(),
            false => self
                .computed
                .take()
                .unwrap_or_else(|| without_peers(self.state, self.host)),
        };
        (desired.revision, desired.base_revision) = (self.revision(), self.base.revision);
        for (network, revision, peers) in self.peers() {
            desired.peer_revisions.push(revision);
            desired
                .peers
                .push(match request.seen_peer_revisions.contains(&revision) {
                    true => NetworkPeers::default(),
                    false => NetworkPeers {
                        network: network.clone(),
                        addresses: peers.seen_from(self.base.tunnel),
                    },
                });
        }
        desired
    }
}

/// The whole desired state of a host: its VMMs, the VMs that are stopping there, its tasks, and the peers of its networks.
pub fn desired(state: &State, host: &str) -> HostDesired {
    HostView::new(state, host).answer(&WatchDesiredRequest::default())
}
