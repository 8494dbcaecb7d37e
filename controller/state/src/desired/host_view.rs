//! Computes revisions of the hosts' desired states, and builds responses that omit the parts an agent already has.
//!
//! A desired state has three parts: a *base*, which depends only on the host's VMs and jobs, the *peers* of each
//! network, and the *groups* of VMs that firewall rules and name servers need. Their digests are cached from first use
//! until a log entry invalidates them, so a heartbeat does not compute a desired state.

use std::sync::Arc;

use drover_proto::v1::job::Work;
use drover_proto::v1::{HostDesired, NetworkKind, NetworkPeers, VmRef, WatchDesiredRequest};
use prost::Message;

use crate::desired::touched::Topic;
use crate::desired::{grants, without_peers};
use crate::firewall::groups::{NAMES, members, needed_by};
use crate::networks::peers::peers_of;
use crate::networks::tunnel_of;
use crate::state::State;
use crate::state::digest::digest;
use crate::state::view_cache::{Base, Group, Peers, ViewCache, cached, empty_caches, reset};

impl State {
    /// Drops the cached values of a topic.
    pub(crate) fn invalidate(&mut self, topic: &Topic) {
        let ViewCache { bases, peers, groups } = &mut self.views;
        match topic {
            Topic::Everything => {
                *bases = empty_caches(self.hosts.keys());
                *peers = empty_caches(self.networks.keys());
                self.forget_groups();
            }
            Topic::Group(network, selector) if self.networks.contains_key(network) => {
                let rest = groups.get(network).map(|known| known.without(selector));
                groups.insert(network.clone(), Arc::new(rest.unwrap_or_default()));
            }
            Topic::Group(network, _) => drop(groups.remove(network)),
            Topic::Host(name) => reset(bases, name, self.hosts.contains_key(name)),
            Topic::Peers(name) => reset(peers, name, self.networks.contains_key(name)),
            _ => {}
        }
    }
}

fn base_of(state: &State, host: &str, desired: &HostDesired) -> Base {
    let networks = desired
        .vms
        .iter()
        .flat_map(|vm| &vm.networks)
        .chain(&desired.gateways);
    let networks = networks.filter(|network| network.kind() == NetworkKind::Vxlan);
    Base {
        revision: digest(&desired.encode_to_vec()).max(1),
        grants: grants(state, host),
        jobs: desired.jobs.clone(),
        tunnel: state.host(host).and_then(tunnel_of),
        networks: networks.map(|network| network.name.clone()).collect(),
        groups: needed_by(state, host, desired),
    }
}

/// The desired state of one host, from which responses to its agent are built.
pub struct HostView<'a> {
    state: &'a State,
    host: &'a str,
    base: Arc<Base>,
    /// The desired state without peers, if it was already computed to get the base revision.
    computed: Option<HostDesired>,
}

impl<'a> HostView<'a> {
    /// The view of `host`.
    pub fn new(state: &'a State, host: &'a str) -> Self {
        let mut computed = None;
        let base = cached(&state.views.bases, host, || {
            base_of(state, host, computed.insert(without_peers(state, host)))
        });
        Self {
            state,
            host,
            base,
            computed,
        }
    }

    /// The host's cached [`grants`]. A change of any input (host, VMs, recovery) invalidates the cache.
    pub fn grants(&self) -> Vec<VmRef> {
        debug_assert_eq!(self.base.grants, grants(self.state, self.host));
        self.base.grants.clone()
    }

    /// The work specification of the host's job `id`.
    pub fn job(&self, id: &str) -> Option<Work> {
        self.base.jobs.iter().find(|job| job.id == id)?.work.clone()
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
            .chain(self.groups().map(|group| group.1))
            .chain([self.base.revision]);
        digest(&parts.flat_map(u64::to_le_bytes).collect::<Vec<u8>>()).max(1)
    }

    /// The topics to watch for changes of the host's network peers and VM groups.
    pub fn peer_topics(&self) -> impl Iterator<Item = Topic> {
        let groups = self.base.groups.iter().cloned();
        let groups = groups.map(|(network, selector)| Topic::Group(network, selector));
        self.base.networks.iter().cloned().map(Topic::Peers).chain(groups)
    }

    fn groups(&self) -> impl Iterator<Item = Group> {
        self.base.groups.iter().filter_map(move |(network, selector)| {
            let known = self.state.views.groups.get(network).cloned().unwrap_or_default();
            let group = known.get(selector, || members(self.state, network, selector));
            // Omit an empty name list: the agent would mistake it for a list of tunnel endpoints.
            (selector != NAMES || !group.0.names.is_empty()).then_some(group)
        })
    }

    fn peers(&self) -> impl Iterator<Item = (&String, u64, Arc<Peers>)> {
        let own = self
            .base
            .tunnel
            .map_or(0, |own| digest(own.to_string().as_bytes()));
        self.base.networks.iter().map(move |network| {
            let peers = cached(&self.state.views.peers, network, || peers_of(self.state, network));
            (network, peers.digest ^ own, peers)
        })
    }

    /// The desired state, without the parts whose revisions the agent already has.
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
                        ..NetworkPeers::default()
                    },
                });
        }
        for group in self.groups() {
            let (entry, revision) = &*group;
            desired.peer_revisions.push(*revision);
            desired
                .peers
                .push(match request.seen_peer_revisions.contains(revision) {
                    true => NetworkPeers::default(),
                    false => entry.clone(),
                });
        }
        desired
    }
}

/// The whole desired state of a host: its VMMs, the VMs that are stopping there, its jobs, and the peers of its networks.
pub fn desired(state: &State, host: &str) -> HostDesired {
    HostView::new(state, host).answer(&WatchDesiredRequest::default())
}
