//! Canonical IP addresses, used to detect daemons that run on the same machine.

use std::net::{IpAddr, SocketAddr};

use drover_proto::v1::HostSpec;

/// The IP address in `ip` or `ip:port`. An IPv4-mapped address becomes its IPv4 address. Host names are not resolved.
pub(crate) fn machine_ip(addr: &str) -> Option<IpAddr> {
    let ip = addr.parse::<SocketAddr>().map(|addr| addr.ip());
    let ip = ip.or_else(|_| addr.parse::<IpAddr>()).ok()?;
    Some(ip.to_canonical())
}

/// Like [`machine_ip`], but without loopback addresses, which do not identify a machine.
pub(crate) fn identifying_ip(addr: &str) -> Option<IpAddr> {
    machine_ip(addr).filter(|ip| !ip.is_loopback())
}

/// The addresses that identify the host's machine.
pub(crate) fn host_ips(spec: &HostSpec) -> impl Iterator<Item = IpAddr> {
    let addrs = [&spec.agent_addr, &spec.migration_ip];
    let addrs = addrs.into_iter().chain(&spec.witness_addrs);
    addrs.filter_map(|addr| identifying_ip(addr))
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
