//! The IP address by which daemons are found to share a machine.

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
    fn all_forms_of_an_address_name_one_machine() {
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
