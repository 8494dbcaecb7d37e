//! Lists the host's IPv4 addresses, and adds and removes floating addresses, through rtnetlink.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use futures_util::TryStreamExt;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage, CacheInfo};
use rtnetlink::{AddressMessageBuilder, Handle};
use tokio::task::JoinSet;

/// The kernel removes a floating address this long after its last renewal. An agent restart takes less time.
const LIFETIME_S: u32 = 30;
/// The metric by which agents recognise floating addresses. It has no effect, because a /32 has no subnet route.
const FLOATING_METRIC: u32 = 0x6476;

/// An address of the host.
pub struct Address {
    pub device: u32,
    pub ip: Ipv4Addr,
    pub prefix: u8,
    pub is_floating: bool,
}

impl Address {
    /// Whether `other` is in this address's subnet.
    pub fn is_neighbour(&self, other: Ipv4Addr) -> bool {
        (self.ip.to_bits() ^ other.to_bits()).leading_zeros() >= u32::from(self.prefix)
    }

    /// Whether `other` is the subnet's network address or broadcast address. A /31 has neither (RFC 3021).
    pub fn is_reserved(&self, other: Ipv4Addr) -> bool {
        let host_bits = u32::MAX.checked_shr(self.prefix.into()).unwrap_or(0);
        self.prefix < 31
            && self.is_neighbour(other)
            && [0, host_bits].contains(&(other.to_bits() & host_bits))
    }

    /// Whether this is the floating address `ip` on `device`.
    pub fn floats_at(&self, device: u32, ip: Ipv4Addr) -> bool {
        self.is_floating && self.device == device && self.ip == ip
    }

    fn parse(message: &AddressMessage) -> Option<Self> {
        let ip = message.attributes.iter().find_map(|attribute| match attribute {
            AddressAttribute::Local(IpAddr::V4(ip)) if !ip.is_loopback() => Some(*ip),
            _ => None,
        })?;
        Some(Self {
            device: message.header.index,
            ip,
            prefix: message.header.prefix_len,
            is_floating: message
                .attributes
                .contains(&AddressAttribute::RoutePriority(FLOATING_METRIC)),
        })
    }
}

/// A connection to the kernel.
pub struct Addresses {
    handle: Handle,
    _reader: JoinSet<()>,
}

impl Addresses {
    pub fn connect() -> io::Result<Self> {
        let (connection, handle, _) = rtnetlink::new_connection()?;
        let mut reader = JoinSet::new();
        reader.spawn(connection);
        Ok(Self {
            handle,
            _reader: reader,
        })
    }

    /// Lists all addresses except loopback addresses.
    pub async fn list(&self) -> io::Result<Vec<Address>> {
        let dump = self.handle.address().get().execute().try_collect::<Vec<_>>();
        Ok(dump
            .await
            .map_err(io::Error::other)?
            .iter()
            .filter_map(Address::parse)
            .collect())
    }

    pub async fn holds(&self, device: u32, ip: Ipv4Addr) -> io::Result<bool> {
        let all = self.list().await?;
        Ok(all.iter().any(|own| own.floats_at(device, ip)))
    }

    /// Adds or renews a floating address. As a /32 it is never the source of the host's own connections.
    pub async fn hold(&self, device: u32, ip: Ipv4Addr) -> io::Result<()> {
        let mut lifetime = CacheInfo::default();
        (lifetime.ifa_preferred, lifetime.ifa_valid) = (LIFETIME_S, LIFETIME_S);
        let mut add = self.handle.address().add(device, ip.into(), 32).replace();
        add.message_mut().attributes.extend([
            AddressAttribute::CacheInfo(lifetime),
            AddressAttribute::RoutePriority(FLOATING_METRIC),
        ]);
        add.execute().await.map_err(io::Error::other)
    }

    /// Removes a floating address, if the host holds it.
    pub async fn release(&self, device: u32, ip: Ipv4Addr) -> io::Result<()> {
        if !self.holds(device, ip).await? {
            return Ok(());
        }
        let message = AddressMessageBuilder::<Ipv4Addr>::new()
            .index(device)
            .address(ip, 32);
        self.handle
            .address()
            .del(message.build())
            .execute()
            .await
            .map_err(io::Error::other)
    }
}
