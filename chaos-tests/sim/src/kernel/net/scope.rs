//! Which messages a fault strikes: all, those on one link or to certain ports, or some of the service `Witness`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The links. An address is on the link whose number is its second byte.
pub const LINKS: [u8; 2] = [0, 1];
/// The port of a keeper's witness.
pub const KEEPER_PORT: u16 = 7003;
/// The port of a controller's witness process.
pub const WITNESS_PORT: u16 = 7004;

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
    is_witness_port: bool,
}

impl Channel {
    /// Unix sockets, and the migration network.
    pub(super) const WITHOUT_LINK: Self = Self {
        topic: Topic::Other,
        link: None,
        is_witness_port: false,
    };

    /// The calls of controllers and agents on one link.
    pub(super) fn on_link(link: u8) -> Self {
        Self {
            link: Some(link),
            ..Self::WITHOUT_LINK
        }
    }

    pub(super) fn to(addr: SocketAddr, topic: Topic) -> Self {
        Self {
            topic,
            link: Some(split(addr).1),
            is_witness_port: [KEEPER_PORT, WITNESS_PORT].contains(&addr.port()),
        }
    }
}

/// The messages that a fault strikes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All.
    All,
    /// Those on one of [`LINKS`].
    Link(u8),
    /// Those of the ports of keepers and witness processes.
    WitnessPorts,
    /// All others, including the queries that a controller relays.
    OtherPorts,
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
            Self::WitnessPorts => channel.is_witness_port,
            Self::OtherPorts => !channel.is_witness_port,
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
