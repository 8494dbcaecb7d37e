//! Selects the network link for migrations and transfers between two hosts when one of their two links is down.

use std::net::{IpAddr, SocketAddr};

use drover_proto::v1::{Host, LostLink};

use crate::state::State;

/// The host's agent's addresses on the first and the second link, if it has both.
fn agent_addrs(host: &Host) -> Option<[SocketAddr; 2]> {
    let spec = host.spec.as_ref()?;
    let first: SocketAddr = spec.agent_addr.parse().ok()?;
    Some([first, SocketAddr::new(spec.second_ip.parse().ok()?, first.port())])
}

impl State {
    /// Whether `link` may be down between two hosts, while their other link works.
    ///
    /// If neither host has a lost link, the controllers' links decide: only they record network-wide outages.
    fn must_avoid(&self, link: LostLink, hosts: [&Host; 2]) -> bool {
        if hosts.into_iter().any(|host| agent_addrs(host).is_none()) {
            return false;
        }
        let mut losses = hosts.map(Host::lost_link).to_vec();
        losses.retain(|lost| *lost != LostLink::Unspecified);
        if losses.is_empty() {
            losses.extend(self.controller_links.values().copied());
        }
        !losses.is_empty() && losses.iter().all(|lost| *lost == link)
    }

    /// The link that carries the target's `migration_ip`, if a migration must avoid it. Other networks are not tracked.
    pub fn lost_migration_link(&self, from: &str, to: &str) -> Option<LostLink> {
        let (source, target) = (self.host(from)?, self.host(to).filter(|_| from != to)?);
        let ip: IpAddr = target.spec.as_ref()?.migration_ip.parse().ok()?;
        let mut links = agent_addrs(target)?
            .into_iter()
            .zip([LostLink::First, LostLink::Second]);
        let (_, link) = links.find(|(addr, _)| addr.ip() == ip)?;
        self.must_avoid(link, [source, target]).then_some(link)
    }

    /// The second address of the agent on `host`, if `caller` must use it.
    pub(crate) fn detour_to(&self, host: &Host, caller: &Host) -> Option<SocketAddr> {
        let [_, second] = agent_addrs(host)?;
        self.must_avoid(LostLink::First, [host, caller]).then_some(second)
    }
}
