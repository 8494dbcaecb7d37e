//! Finds which addresses belong to this host. Sends nothing, and needs no netlink, which the agent's unit may forbid.

use std::io;
use std::net::{IpAddr, Ipv6Addr, UdpSocket};

/// Connecting a UDP socket only chooses its route, so any port will do.
const PORT: u16 = 9;

/// Those of `addresses` that identify this host. Loopback addresses and malformed ones never do.
pub(super) fn own(addresses: &[String]) -> io::Result<Vec<String>> {
    let mut own = Vec::new();
    for address in addresses {
        if let Ok(ip) = address.parse::<IpAddr>()
            && is_own(ip.to_canonical())?
        {
            own.push(address.clone());
        }
    }
    Ok(own)
}

fn is_own(ip: IpAddr) -> io::Result<bool> {
    if ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() {
        return Ok(false);
    }
    // With `ip_nonlocal_bind`, any address can be bound. IPv4 still refuses to connect from a foreign one. IPv6 does not,
    // but it chooses a local destination as the source, where IPv4 would choose the subnet's primary address.
    let source = match ip {
        IpAddr::V4(_) => ip,
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    match UdpSocket::bind((source, 0)) {
        Ok(socket) => Ok(socket.connect((ip, PORT)).is_ok() && socket.local_addr()?.ip() == ip),
        Err(error) => match error.raw_os_error() {
            Some(libc::EADDRNOTAVAIL | libc::EAFNOSUPPORT) => Ok(false),
            _ => Err(error),
        },
    }
}
