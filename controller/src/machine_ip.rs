//! Canonical IP addresses, used to detect daemons that run on the same machine.

use std::net::{IpAddr, SocketAddr};

/// The IP address in `ip` or `ip:port`. An IPv4-mapped address becomes its IPv4 address. Host names are not resolved.
pub(crate) fn machine_ip(addr: &str) -> Option<IpAddr> {
    let ip = addr.parse::<SocketAddr>().map(|addr| addr.ip());
    let ip = ip.or_else(|_| addr.parse::<IpAddr>()).ok()?;
    Some(ip.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_address_forms_yield_the_same_ip() {
        for addr in [
            "10.0.0.1",
            "10.0.0.1:7001",
            "::ffff:10.0.0.1",
            "[::ffff:10.0.0.1]:7001",
        ] {
            assert_eq!(machine_ip(addr), Some(IpAddr::from([10, 0, 0, 1])), "{addr}");
        }
        assert_eq!(machine_ip("host1:7001"), None);
    }
}
