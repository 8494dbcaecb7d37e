//! Controllers tell each other their second addresses and which links work, with or without a leader. Each stores the
//! addresses in a file, so that it finds the others after a restart while the first link is lost.
//!
//! The reports also name the witness processes. Two controllers with one address each exchange them after a start or a
//! change, and otherwise rarely.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use drover_pki::{SecondIps, link_report};
use drover_proto::v1::raft_client::RaftClient;
use drover_proto::v1::{ControllerSecondIp, ExchangeLinksRequest, LinkReport};
use drover_state::State;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Consensus;
use super::channels::Channels;
use super::peer::Peer;

/// Interval between link report exchanges, and the timeout of each exchange.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval between exchanges of unchanged reports if both controllers have one address.
const SINGLE_LINK_INTERVAL: Duration = Duration::from_secs(10);
/// A controller that can be reached has sent a report within this time, even if one exchange has failed.
const HEARD_WITHIN: Duration = SINGLE_LINK_INTERVAL.saturating_mul(2);

struct Exchange {
    consensus: Consensus,
    channels: Channels,
    second_ip: Option<IpAddr>,
    file: PathBuf,
    /// The addresses last read from or written to `file`.
    stored: BTreeMap<String, IpAddr>,
    /// When each controller last answered, and the witness addresses that it was sent, by its address.
    delivered: BTreeMap<String, (Instant, Vec<String>)>,
}

impl Consensus {
    /// Reads the second addresses that are stored in `folder`, and returns the task that keeps them current.
    pub(crate) fn exchange_links(
        &self,
        second_ip: Option<IpAddr>,
        witness_addrs: Vec<String>,
        folder: &Path,
    ) -> impl Future<Output = ()> + use<> {
        let file = folder.join(SecondIps::FILE);
        // Without a usable file, the addresses are learned again over the first link.
        let stored = fs::read(&file).unwrap_or_default();
        let stored: BTreeMap<String, IpAddr> = serde_json::from_slice(&stored).unwrap_or_default();
        for (addr, ip) in &stored {
            self.inner.contacts.links.note_stored(addr, *ip);
        }
        self.inner.contacts.links.change_own(&self.me().addr, |own| {
            *own = LinkReport {
                witness_addrs,
                ..link_report(second_ip, [])
            };
        });
        let window = Duration::from_millis(self.inner.tuning.election_max_ms);
        let mut exchange = Exchange {
            consensus: self.clone(),
            channels: Channels::new(self.inner.credentials.clone(), window),
            second_ip,
            file,
            stored,
            delivered: BTreeMap::new(),
        };
        exchange.publish(&self.peers());
        exchange.run()
    }

    /// Sets the addresses of the witness process in this controller's link report.
    pub(crate) fn set_witness_addrs(&self, addrs: Vec<String>) {
        let reports = &self.inner.contacts.links;
        reports.change_own(&self.me().addr, |own| own.witness_addrs = addrs);
    }

    /// Changes this controller's link report. The others get it with the next exchange.
    pub(crate) fn change_link_report(&self, change: impl FnOnce(&mut LinkReport)) {
        self.inner.contacts.links.change_own(&self.me().addr, change);
    }

    /// The other members that this controller reaches, with or without a leader, and their link reports.
    pub(crate) fn heard_peers(&self) -> Vec<(Peer, LinkReport)> {
        let others = self.peers().into_iter().filter(|peer| peer.id != self.me().id);
        let heard = others.filter_map(|peer| {
            let report = self.inner.contacts.links.recent(&peer.addr, HEARD_WITHIN)?;
            Some((peer, report))
        });
        heard.collect()
    }

    /// The second address of the controller at `addr`, if known. Empty: it has none.
    pub(crate) fn second_ip_of(&self, addr: &str) -> Option<String> {
        self.inner.contacts.links.second_ip_of(addr)
    }

    /// The latest link report of the controller at `addr`. `None`: there has been none since this controller started.
    pub(crate) fn link_report(&self, addr: &str) -> Option<LinkReport> {
        self.inner.contacts.links.of(addr)
    }

    /// The second address of each member that has sent a link report; empty for a member with only one address.
    pub(crate) fn second_ips(&self) -> Vec<ControllerSecondIp> {
        let of = |peer: Peer| {
            let second_ip = self.second_ip_of(&peer.addr)?;
            Some(ControllerSecondIp {
                addr: peer.addr,
                second_ip,
            })
        };
        self.peers().into_iter().filter_map(of).collect()
    }
}

impl Exchange {
    async fn run(mut self) {
        loop {
            let (peers, until) = (self.consensus.peers(), Instant::now() + INTERVAL);
            let own = self.publish(&peers);
            self.store();
            self.exchange(&peers, own, until).await;
            sleep_until(until).await;
        }
    }

    /// Passes the known second addresses to the connection layer, and returns this controller's link report.
    fn publish(&mut self, peers: &[Peer]) -> LinkReport {
        let (inner, me) = (&self.consensus.inner, self.consensus.me());
        inner.contacts.links.prefer(peers);
        if self.second_ip.is_some() {
            let mut ips = inner.contacts.links.second_ips();
            ips.retain(|addr, _| peers.iter().any(|peer| peer.addr == *addr));
            ips.extend(self.consensus.read(second_ips_of_hosts));
            inner.credentials.second_ips().replace(ips);
        }
        let mut states = Vec::new();
        for peer in peers
            .iter()
            .filter(|peer| peer.id != me.id && self.second_ip.is_some())
        {
            let state = self.channels.state(peer.id, &peer.address());
            states.extend(state.map(|state| (peer.addr.clone(), state)));
        }
        let (reports, controllers) = (
            &inner.contacts.links,
            link_report(self.second_ip, states).controllers,
        );
        reports.change_own(&me.addr, |own| own.controllers = controllers);
        reports.own()
    }

    fn store(&mut self) {
        let ips = self.consensus.inner.contacts.links.second_ips();
        if ips == self.stored {
            return;
        }
        match write(&self.file, &ips) {
            Ok(()) => self.stored = ips,
            Err(error) => tracing::warn!("cannot write {}: {error}", self.file.display()),
        }
    }

    async fn exchange(&mut self, peers: &[Peer], own: LinkReport, until: Instant) {
        let (inner, me) = (&self.consensus.inner, self.consensus.me());
        let (reports, formation) = (&inner.contacts.links, &inner.formation);
        let known = reports.second_ips();
        self.delivered
            .retain(|_, (at, addrs)| at.elapsed() < SINGLE_LINK_INTERVAL && *addrs == own.witness_addrs);
        let mut calls = Vec::new();
        for peer in peers {
            let is_single_link = self.second_ip.is_none() && !known.contains_key(&peer.addr);
            if peer.id == me.id || (is_single_link && self.delivered.contains_key(&peer.addr)) {
                continue;
            }
            let Ok(link) = self.channels.to(peer.id, &peer.address()) else {
                continue;
            };
            let message = ExchangeLinksRequest {
                addr: me.addr.clone(),
                links: Some(own.clone()),
            };
            let request = formation.call_to(peer.id, message);
            calls.push(async move {
                let mut client = RaftClient::new(link);
                match timeout_at(until, client.exchange_links(request)).await {
                    Ok(Ok(answer)) if formation.check_metadata(answer.metadata()).is_ok() => {
                        reports.note(&peer.addr, answer.into_inner());
                    }
                    _ => return None,
                }
                Some(peer.addr.clone())
            });
        }
        for addr in join_all(calls).await.into_iter().flatten() {
            self.delivered
                .insert(addr, (Instant::now(), own.witness_addrs.clone()));
        }
    }
}

fn second_ips_of_hosts(state: &State) -> Vec<(String, IpAddr)> {
    let specs = state.hosts().filter_map(|host| host.spec.as_ref());
    specs
        .filter_map(|spec| Some((spec.agent_addr.clone(), spec.second_ip.parse().ok()?)))
        .collect()
}

fn write(file: &Path, ips: &BTreeMap<String, IpAddr>) -> io::Result<()> {
    let staged = file.with_extension("new");
    fs::write(&staged, serde_json::to_vec(ips)?)?;
    File::open(&staged)?.sync_all()?;
    fs::rename(&staged, file)
}
