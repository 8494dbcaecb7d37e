//! Which messages a fault strikes: all, those on one link, or some of the service `Witness`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The links. An address is on the link whose number is its second byte.
pub const LINKS: [u8; 2] = [0, 1];

/// What a call is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// `Witness.Hear`.
    Hear,
    /// `Witness.QuerySilence`.
    Query,
    /// `Witness.Probe`.
    Probe,
    /// Any other service.
    Other,
}

impl Topic {
    pub(super) fn of(path: &str) -> Self {
        match path.strip_prefix("/drover.v1.Witness/") {
            Some("Hear") => Self::Hear,
            Some("QuerySilence") => Self::Query,
            Some(_) => Self::Probe,
            None => Self::Other,
        }
    }
}

/// The kind of a call and of its answer.
#[derive(Clone, Copy)]
pub(super) struct Channel {
    pub(super) topic: Topic,
    pub(super) link: Option<u8>,
}

impl Channel {
    /// Unix sockets, and the migration network.
    pub(super) const WITHOUT_LINK: Self = Self {
        topic: Topic::Other,
        link: None,
    };

    pub(super) fn on_link(topic: Topic, link: u8) -> Self {
        let link = Some(link);
        Self { topic, link }
    }
}

/// The messages that a fault strikes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All.
    All,
    /// Those on one of [`LINKS`].
    Link(u8),
    /// Those of the service `Witness`.
    Witnesses,
    /// All others.
    ExceptWitnesses,
    /// The calls of one method.
    Calls(Topic),
    /// Its answers.
    Answers(Topic),
}

impl Scope {
    /// Only the fault of a method strikes messages that stay on their machine: it stands for a slow process.
    pub(super) fn covers(self, channel: Channel, is_call: bool, is_local: bool) -> bool {
        match self {
            Self::Calls(topic) => is_call && channel.topic == topic,
            Self::Answers(topic) => !is_call && channel.topic == topic,
            _ if is_local => false,
            Self::All => true,
            Self::Link(link) => channel.link == Some(link),
            Self::Witnesses => channel.topic != Topic::Other,
            Self::ExceptWitnesses => channel.topic == Topic::Other,
        }
    }
}

/// The address on `link` of the machine that has the address `ip`.
pub fn on_link(ip: Ipv4Addr, link: u8) -> Ipv4Addr {
    let [network, _, kind, number] = ip.octets();
    Ipv4Addr::new(network, link, kind, number)
}

/// The same port on the first link, and the link of `addr`.
pub(super) fn split(addr: SocketAddr) -> (SocketAddr, u8) {
    match addr.ip() {
        IpAddr::V4(ip) => ((on_link(ip, 0), addr.port()).into(), ip.octets()[1]),
        IpAddr::V6(_) => (addr, 0),
    }
}
